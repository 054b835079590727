//! Stores volumes, attachments and snapshots as files, and returns the errors that a test has set.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::time::SystemTime;

use csi_volumes::*;
use tonic::{Code, Status};

use crate::disks::Disks;

/// Arbitrary parameters. The driver accepts any, because tests also use other drivers' classes.
type Any = HashMap<String, String>;

#[derive(Clone)]
pub(crate) struct Driver {
    pub(crate) dir: PathBuf,
    pub(crate) disks: Option<Disks>,
}

impl Driver {
    /// Appends the call to the file `calls`. Returns the gRPC error in the file `answers/CALL` if
    /// the test has created that file, and `answer` otherwise.
    pub(crate) fn answer<T>(&self, call: &str, answer: T) -> Result<T, Status> {
        let mut calls = File::options().append(true).create(true).open(self.dir.join("calls"))?;
        writeln!(calls, "{call}")?;
        match fs::read_to_string(self.dir.join("answers").join(call)) {
            Ok(code) => {
                let code = code.trim().parse().map_or(Code::Unknown, Code::from_i32);
                Err(Status::new(code, "as the test wants it"))
            }
            Err(_) => Ok(answer),
        }
    }

    fn file(&self, folder: &str, id: &str) -> Result<PathBuf, Status> {
        path_in(self.dir.join(folder), id)
    }

    fn resize(&self, id: &str, size: u64) -> Result<(), Status> {
        Ok(File::options()
            .create(true)
            .append(true)
            .open(self.file("volumes", id)?)?
            .set_len(size)?)
    }
}

#[tonic::async_trait]
impl Volumes for Driver {
    type Parameters = Any;

    async fn find_volume(&self, id: &str, _: &Call) -> Result<Option<Volume>, Status> {
        let Some(file) = optional(fs::metadata(self.file("volumes", id)?))? else {
            return Ok(None);
        };
        let is_finished = file.len() > 0 && !self.file("unfinished", id)?.exists();
        Ok(Some(if is_finished {
            Volume::finished(id, file.len())
        } else {
            Volume::unfinished(id)
        }))
    }

    async fn create_volume(&self, new: &NewVolume<Any>, _: &Call) -> Result<Volume, Status> {
        let mark = self.file("unfinished", &new.name)?;
        match &self.disks {
            Some(disks) => disks.create(&new.name, new.size)?,
            None => self.resize(&new.name, new.size)?,
        }
        let answer = self.answer("CreateVolume", Volume::finished(&new.name, new.size));
        optional(if answer.is_ok() { fs::remove_file(mark) } else { fs::write(mark, "") })?;
        Ok(answer?.topologies(new.topologies.clone()))
    }

    async fn delete_volume(&self, id: &str, _: &Call) -> Result<(), Status> {
        fs::remove_file(self.file("volumes", id)?)?;
        self.answer("DeleteVolume", ())
    }
}

#[tonic::async_trait]
impl Attachment for Driver {
    async fn attach_volume(
        &self,
        volume: &Volume,
        node: &str,
        _: &Access,
        _: &Call,
    ) -> Result<Any, Status> {
        if let Some(disks) = &self.disks {
            disks.plug(&volume.id, node)?;
        }
        fs::write(self.file("attached", &volume.id)?, node)?;
        self.answer("ControllerPublishVolume", [("device".to_owned(), volume.id.clone())].into())
    }

    async fn detach_volume(&self, volume: &Volume, node: &str, _: &Call) -> Result<(), Status> {
        if let Some(disks) = &self.disks {
            disks.unplug(&volume.id, node)?;
        }
        optional(fs::remove_file(self.file("attached", &volume.id)?))?;
        self.answer("ControllerUnpublishVolume", ())
    }

    async fn attached_nodes(&self, volume: &Volume, _: &Call) -> Result<Vec<String>, Status> {
        let node = optional(fs::read_to_string(self.file("attached", &volume.id)?))?;
        // The file can be empty if a test has killed the driver while it wrote the file.
        Ok(Vec::from_iter(node.filter(|node| !node.is_empty())))
    }
}

#[tonic::async_trait]
impl Expansion for Driver {
    async fn expand_volume(&self, volume: &Volume, size: u64, _: &Call) -> Result<u64, Status> {
        self.resize(&volume.id, size)?;
        self.answer("ControllerExpandVolume", size)
    }
}

#[tonic::async_trait]
impl Modification for Driver {
    type Attributes = Any;

    async fn modify_volume(&self, _: &Volume, _: &Any, _: &Call) -> Result<(), Status> {
        self.answer("ControllerModifyVolume", ())
    }
}

#[tonic::async_trait]
impl Clones for Driver {
    async fn clone_volume(
        &self,
        new: &NewVolume<Any>,
        _: &Volume,
        call: &Call,
    ) -> Result<Volume, Status> {
        self.create_volume(new, call).await
    }
}

#[tonic::async_trait]
impl Snapshots for Driver {
    type SnapshotParameters = Any;

    async fn find_snapshot(&self, id: &str, _: &Call) -> Result<Option<Snapshot>, Status> {
        let file = self.file("snapshots", id)?;
        let Some(volume) = optional(fs::read_to_string(&file))? else { return Ok(None) };
        Ok(Some(Snapshot::finished(id, volume, 0, fs::metadata(file)?.modified()?)))
    }

    async fn create_snapshot(
        &self,
        new: &NewSnapshot<Any>,
        of: &Volume,
        _: &Call,
    ) -> Result<Snapshot, Status> {
        fs::write(self.file("snapshots", &new.name)?, &of.id)?;
        self.answer("CreateSnapshot", Snapshot::finished(&new.name, &of.id, 0, SystemTime::now()))
    }

    async fn delete_snapshot(&self, id: &str, _: &Call) -> Result<(), Status> {
        fs::remove_file(self.file("snapshots", id)?)?;
        self.answer("DeleteSnapshot", ())
    }

    async fn restore_snapshot(
        &self,
        new: &NewVolume<Any>,
        _: &Snapshot,
        call: &Call,
    ) -> Result<Volume, Status> {
        self.create_volume(new, call).await
    }
}

#[tonic::async_trait]
impl VolumeList for Driver {
    async fn list_volumes(&self, call: &Call) -> Result<Vec<Volume>, Status> {
        let mut volumes = Vec::new();
        for file in fs::read_dir(self.dir.join("volumes"))? {
            let name = file?.file_name();
            volumes.extend(self.find_volume(&name.to_string_lossy(), call).await?);
        }
        Ok(volumes)
    }
}

/// Converts the error "file not found" to `Ok(None)`.
fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
