//! Simulates a cloud's disks with loop devices. Each disk starts blank, and is attached to nodes.
//!
//! | file | what it is |
//! |---|---|
//! | `volumes/ID` | the content of a disk |
//! | `records/ID` | the history of the disk's format state, one line per state |
//! | `devices/NODE/ID` | a symlink to the device of an attached disk, as udev creates one |

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use csi_node::{Disk, NodeVolume, Record, Source, Storage, run};
use tonic::Status;

#[derive(Clone)]
pub(crate) struct Disks {
    pub(crate) dir: PathBuf,
    pub(crate) node: String,
}

#[tonic::async_trait]
impl Storage for Disks {
    async fn find(&self, id: &str) -> Result<Option<Source>, Status> {
        // Tests kill the driver shortly after this line.
        tracing::info!(volume = id, "looking for disk");
        Ok(Some(Disk::at(self.links(&self.node).join(id)).serial(id).into()))
    }

    async fn record(&self, volume: &NodeVolume) -> Result<Record, Status> {
        let states = match fs::read_to_string(self.dir.join("records").join(&volume.id)) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            states => states?,
        };
        Ok(match states.lines().last() {
            Some("Blank") => Record::Blank,
            Some("Formatting") => Record::Formatting,
            _ => Record::Used,
        })
    }

    async fn set_record(&self, volume: &NodeVolume, record: Record) -> Result<(), Status> {
        self.write_record(&volume.id, record)
    }
}

impl Disks {
    pub(crate) fn create(&self, id: &str, size: u64) -> Result<(), Status> {
        let image = File::options().create(true).append(true).open(self.image(id))?;
        // A repeated call must not make a used disk blank again.
        if image.metadata()?.len() == 0 {
            self.write_record(id, Record::Blank)?;
            image.set_len(size)?;
        }
        Ok(())
    }

    pub(crate) fn plug(&self, id: &str, node: &str) -> Result<(), Status> {
        let link = self.links(node).join(id);
        if !link.is_symlink() {
            fs::create_dir_all(self.links(node))?;
            // Each node gets its own device, so two mounts at once would corrupt the filesystem.
            let device =
                run(Command::new("losetup").args(["--find", "--show"]).arg(self.image(id)))?;
            symlink(device, link)?;
        }
        Ok(())
    }

    pub(crate) fn unplug(&self, id: &str, node: &str) -> Result<(), Status> {
        let link = self.links(node).join(id);
        let device = match fs::read_link(&link) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            device => device?,
        };
        fs::remove_file(link)?;
        run(Command::new("losetup").arg("--detach").arg(device)).map(drop)
    }

    fn write_record(&self, id: &str, record: Record) -> Result<(), Status> {
        let records = self.dir.join("records");
        fs::create_dir_all(&records)?;
        let mut file = File::options().create(true).append(true).open(records.join(id))?;
        file.write_all(format!("{record:?}\n").as_bytes())?;
        Ok(file.sync_all()?)
    }

    fn image(&self, id: &str) -> PathBuf {
        self.dir.join("volumes").join(id)
    }

    fn links(&self, node: &str) -> PathBuf {
        self.dir.join("devices").join(node)
    }
}
