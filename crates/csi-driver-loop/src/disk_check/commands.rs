//! Implements `confirm-disk` and `forget-disk`, with which the operator resolves a refused or
//! missing disk.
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

/// How long `confirm-disk` waits for the driver to read the confirmation.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Subcommand)]
pub(crate) enum DiskCommand {
    /// Make a pool accept what is now in the pool's directory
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
            Self::ConfirmDisk { pool, consent, .. } => confirm(&driver.survey()?, pool, consent),
            Self::ForgetDisk { disk, consent, .. } => forget(&driver.survey()?, disk, consent),
        }
    }
}

fn confirm(survey: &DiskInspector, name: &str, consent: &Consent) -> anyhow::Result<()> {
    let (_, mut pools) = survey.pools();
    let names = Vec::from_iter(pools.iter().map(|pool| pool.name.clone())).join(", ");
    pools.retain(|pool| pool.name == name);
    // A record may remember another directory under the same name.
    let faulty = survey.records.faulty().map(|faulty| faulty.pools).unwrap_or_default();
    let pool = faulty.iter().find(|pool| pool.name == name).or(pools.first());
    let pool = pool.with_context(|| {
        format!("pool {name:?} is unknown or needs no confirmation; known pools: {names}")
    })?;
    let observed = survey.with_pool(pool, |observed, _| Ok(observed));
    let observed = observed.map_err(|error| anyhow!("pool {name}: {}", error.message()))?;
    if let DiskVerdict::Missing(reason) | DiskVerdict::Absent(reason) =
        decide(&DiskObservation { is_confirmed: true, ..observed.clone() })
    {
        bail!("pool {name} has no copy of its disk: {reason}");
    }
    let is_refused = decide(&DiskObservation { is_confirmed: false, ..observed.clone() })
        != DiskVerdict::Accepted;
    let effects = effects(&observed, is_refused);
    if !is_refused && !faulty.contains(pool) && effects.is_empty() {
        println!("Pool {name} already uses {}.", pool.dir.display());
        return Ok(());
    }
    println!("Pool {name} will use the current contents of {}.", pool.dir.display());
    effects.iter().for_each(|effect| println!("  {}", printable(effect)));
    if observed.own_record().is_none_or(|record| record.dir != pool.dir) {
        println!("If another pool has a disk with the same ID, this disk will get a new ID.");
    }
    println!("Volumes that are not in this directory will be treated as deleted.");
    consent.ask()?;
    survey
        .records
        .confirm(name, &observed.confirmation())
        .context("cannot save the confirmation")?;
    let start = Instant::now();
    while survey.records.confirmation(name).is_some() {
        if start.elapsed() > CONFIRMATION_TIMEOUT {
            println!("The confirmation is saved. The driver has not applied it yet; see its log.");
            return Ok(());
        }
        sleep(Duration::from_millis(50));
    }
    println!("The driver has read the confirmation.");
    Ok(())
}

/// How the images in the directory differ from those that the node has recorded.
fn effects(observed: &DiskObservation, is_refused: bool) -> Vec<String> {
    let images = observed.images.clone().unwrap_or_default();
    let effect = |(key, recorded): (&String, &ImageState)| match (recorded, images.get(key)) {
        (ImageState::Incomplete, _) => None,
        (_, None) => Some(format!("{key} is missing")),
        (_, Some(found)) if found == recorded => None,
        (ImageState::Attached, _) if !is_refused => None,
        _ => Some(format!("{key} may have older data")),
    };
    observed.own_record().iter().flat_map(|record| record.all_images()).filter_map(effect).collect()
}

fn forget(survey: &DiskInspector, disk: &str, consent: &Consent) -> anyhow::Result<()> {
    let is_id = is_disk_id(disk) || disk.strip_prefix('_').is_some_and(is_label);
    ensure!(is_id, "expected the ID of a disk, such as fast-95421917, got {disk:?}");
    for pool in survey.pools().1 {
        let wanted = disk.to_owned();
        let is_in_use = move |observed: DiskObservation, dir: Option<PinnedPath>| {
            let is_locked = || {
                dir.is_some_and(|dir| File::open(dir).is_ok_and(|file| file.try_lock().is_err()))
            };
            Ok(observed.disk == Some(wanted)
                && decide(&observed) == DiskVerdict::Accepted
                && is_locked())
        };
        let is_in_use = survey.with_pool(&pool, is_in_use).unwrap_or(false);
        ensure!(!is_in_use, "pool {} uses the disk {disk}; unmount it first", pool.name);
    }
    match survey.records.all().into_iter().find(|(id, _)| id == disk) {
        None if survey.records.is_forgotten(disk) || !is_disk_id(disk) => {
            println!("The node has already forgotten the disk {disk}.");
            return Ok(());
        }
        None => println!("The node has no record of the disk {disk}."),
        Some((_, record)) => {
            println!("The node will forget the disk {disk} of pool {}.", record.pool);
            record.all_images().for_each(|(key, _)| println!("  {}", printable(key)));
        }
    }
    println!(
        "Its volumes and snapshots will be treated as deleted, unless a pool has their images."
    );
    println!("The driver will no longer reject an old copy of the disk.");
    consent.ask()?;
    survey.records.forget(disk).context("cannot remove the node's record of the disk")?;
    Ok(())
}
