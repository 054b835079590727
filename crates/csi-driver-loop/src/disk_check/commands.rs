//! Implements `confirm-disk` and `forget-disk`, with which the operator resolves a refused or
//! missing disk.
//!
//! A *disk record* is the description of a disk that the node saves next to the driver's socket,
//! including the list of the disk's images. The driver *refuses* a disk if that disk may be an
//! outdated copy, or has the ID of another disk.
//!
//! Both commands only change files in the directory of the disk records. The driver notices the
//! change within seconds, or when it starts.

use std::fs::File;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use clap::Subcommand;

use super::inspector::{DiskInspector, DriverArgs};
use super::observation::DiskObservation;
use super::verdict::{DiskVerdict, decide};
use crate::host_mounts::PinnedPath;
use crate::image_id::{is_disk_id, is_label};
use crate::images::ImageState;
use crate::prompt::{Consent, printable};

/// How long the command `confirm-disk` waits for the running driver to read the confirmation file
/// that the command has written.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Subcommand)]
pub(crate) enum DiskCommand {
    /// Accept the current files of a storage pool as up to date, for example after restoring a backup
    ///
    /// Run this command in the driver's container to keep a copy that the driver refuses, for example
    /// a restored backup. From then on, the driver rejects the previous disk, and treats missing
    /// images as deleted. The command changes no image.
    ConfirmDisk {
        /// Name of the pool, such as `default`
        pool: String,
        #[command(flatten)]
        driver: DriverArgs,
        #[command(flatten)]
        consent: Consent,
    },
    /// Make the node forget a disk that is lost or has moved, and treat its volumes as deleted
    ///
    /// Run this command in the driver's container. It changes no image and no object in the cluster.
    ForgetDisk {
        /// ID of the disk, as shown in the pool's error message
        disk: String,
        #[command(flatten)]
        driver: DriverArgs,
        #[command(flatten)]
        consent: Consent,
    },
}

impl DiskCommand {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let (Self::ConfirmDisk { driver, .. } | Self::ForgetDisk { driver, .. }) = &self;
        let dir = driver.endpoint.path().parent();
        ensure!(dir.is_some_and(|dir| dir.is_dir()), "no driver runs at {}", driver.endpoint);
        match &self {
            Self::ConfirmDisk { pool, consent, .. } => {
                confirm_disk(&driver.inspector()?, pool, consent)
            }
            Self::ForgetDisk { disk, consent, .. } => {
                forget_disk(&driver.inspector()?, disk, consent)
            }
        }
    }
}

/// Runs the command `confirm-disk`, with which the operator makes the pool `name` use whatever its
/// directory contains now, for example a restored backup.
fn confirm_disk(inspector: &DiskInspector, name: &str, consent: &Consent) -> anyhow::Result<()> {
    let (_, known_pools) = inspector.node_and_pools();
    let names = Vec::from_iter(known_pools.iter().map(|pool| pool.name.clone())).join(", ");
    let faulty_pools =
        inspector.records.faulty_pools().map(|faulty| faulty.pools).unwrap_or_default();
    // The faulty pools come first, because an old record may have the same pool name with another
    // directory.
    let pool = faulty_pools.iter().chain(&known_pools).find(|pool| pool.name == name);
    let pool = pool.with_context(|| {
        format!("pool {name:?} is unknown or needs no confirmation; known pools: {names}")
    })?;
    let observed = inspector.inspect_pool(pool, |observed, _| Ok(observed));
    let observed = observed.map_err(|error| anyhow!("pool {name}: {}", error.message()))?;
    let confirmed_verdict = decide(&DiskObservation { is_confirmed: true, ..observed.clone() });
    if let DiskVerdict::Missing(reason) | DiskVerdict::Absent(reason) = confirmed_verdict {
        bail!("pool {name} has no copy of its disk: {reason}");
    }
    let unconfirmed_verdict = decide(&DiskObservation { is_confirmed: false, ..observed.clone() });
    let is_refused = unconfirmed_verdict != DiskVerdict::Accepted;
    let differences = describe_image_differences(&observed, is_refused);
    if !is_refused && !faulty_pools.contains(pool) && differences.is_empty() {
        println!("Pool {name} already uses {}.", pool.dir.display());
        return Ok(());
    }
    println!("Pool {name} will use the current contents of {}.", pool.dir.display());
    for difference in &differences {
        println!("  {}", printable(difference));
    }
    if observed.disk_record().is_none_or(|record| record.dir != pool.dir) {
        println!("If another pool has a disk with the same ID, this disk will get a new ID.");
    }
    println!("Volumes that are not in this directory will be treated as deleted.");
    consent.ask()?;
    let saved = inspector.records.save_confirmation(name, &observed.to_confirmation());
    saved.context("cannot save the confirmation")?;
    wait_until_confirmation_is_read(inspector, name);
    Ok(())
}

/// Waits until the driver has read and removed the file that the command `confirm-disk` has saved
/// for a pool. Prints whether that has happened before the timeout.
fn wait_until_confirmation_is_read(inspector: &DiskInspector, pool: &str) {
    let start = Instant::now();
    while inspector.records.confirmation(pool).is_some() {
        if start.elapsed() > CONFIRMATION_TIMEOUT {
            println!("The confirmation is saved. The driver has not applied it yet; see its log.");
            return;
        }
        sleep(Duration::from_millis(50));
    }
    println!("The driver has read the confirmation.");
}

/// Compares a pool's directory with the node's saved list of the disk's images. Returns one message
/// for each image that is missing from the directory, or that may have older data there.
///
/// `is_refused` says whether the driver would reject the directory without `confirm-disk`.
fn describe_image_differences(observed: &DiskObservation, is_refused: bool) -> Vec<String> {
    let Some(record) = observed.disk_record() else { return Vec::new() };
    let images = observed.images.clone().unwrap_or_default();
    let mut differences = Vec::new();
    for (key, recorded) in record.all_images() {
        match (recorded, images.get(key)) {
            (ImageState::Incomplete, _) => {}
            (_, None) => differences.push(format!("{key} is missing")),
            (_, Some(found)) if found == recorded => {}
            (ImageState::Attached, _) if !is_refused => {}
            _ => differences.push(format!("{key} may have older data")),
        }
    }
    differences
}

/// Runs the command `forget-disk`, which removes everything that the node has saved about a disk,
/// so that the disk's volumes count as deleted. Fails if a pool still uses the disk.
fn forget_disk(inspector: &DiskInspector, disk: &str, consent: &Consent) -> anyhow::Result<()> {
    let is_record_name = is_disk_id(disk) || disk.strip_prefix('_').is_some_and(is_label);
    ensure!(is_record_name, "expected the ID of a disk, such as fast-95421917, got {disk:?}");
    let (_, pools) = inspector.node_and_pools();
    for pool in pools {
        let disk_id = disk.to_owned();
        let is_in_use = inspector.inspect_pool(&pool, move |observed, dir| {
            Ok(observed.disk_id == Some(disk_id)
                && decide(&observed) == DiskVerdict::Accepted
                && dir.is_some_and(|dir| is_locked(&dir)))
        });
        let is_in_use = is_in_use.unwrap_or(false);
        ensure!(!is_in_use, "pool {} uses the disk {disk}; unmount it first", pool.name);
    }
    match inspector.records.all().into_iter().find(|known| known.id == disk) {
        None if inspector.records.is_forgotten(disk) || !is_disk_id(disk) => {
            println!("The node has already forgotten the disk {disk}.");
            return Ok(());
        }
        None => println!("The node has no record of the disk {disk}."),
        Some(known) => {
            println!("The node will forget the disk {disk} of pool {}.", known.record.pool);
            for (key, _) in known.record.all_images() {
                println!("  {}", printable(key));
            }
        }
    }
    println!(
        "Its volumes and snapshots will be treated as deleted, unless a pool has their images."
    );
    println!("The driver will no longer reject an old copy of the disk.");
    consent.ask()?;
    inspector.records.forget(disk).context("cannot remove the node's record of the disk")?;
    Ok(())
}

/// Returns whether a running driver holds the lock on a pool's directory.
fn is_locked(dir: &PinnedPath) -> bool {
    File::open(dir).is_ok_and(|file| file.try_lock().is_err())
}
