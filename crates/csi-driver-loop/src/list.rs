//! Implements `csi-driver-loop list`, which shows the images of a node together with their PVs and
//! VolumeSnapshotContents. The command changes nothing.
//!
//! The recovery commands parse the JSON output, so its fields must not change.

use std::collections::HashMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use anyhow::Context;
use clap::{Parser, ValueEnum};
use csi_controllers::{ClusterObject, find_cluster, inventory, log_in};
use serde::Serialize;
use tonic::Status;

use crate::disk_check::inspector::{COMMAND_TIMEOUT, DiskInspector, DriverArgs};
use crate::disk_check::observation::DiskObservation;
use crate::disk_check::probe::read_from_disk;
use crate::disk_check::records::KnownDisk;
use crate::filesystem::FsType;
use crate::host_mounts::{HostMounts, PinnedPath};
use crate::image_id::{DEFAULT_POOL, ImageId, is_disk_id};
use crate::images::{ImageDir, ImageKind};
use crate::loop_device::AttachedDevices;
use crate::os_util::{absolute, is_present};
use crate::pool::{PoolHealth, PoolState};
use crate::pool_set::lost_disk_reason;
use crate::pool_setting::PoolSetting;
use crate::prompt::printable;

/// List the volumes and snapshots on this node, and show whether the cluster has an object for each
///
/// In the driver's container, this command needs no flags. It changes nothing.
#[derive(Parser)]
#[command(name = "list", after_help = "Exits with 1 if a pool or the cluster cannot be read.")]
pub(crate) struct ListCommand {
    #[command(flatten)]
    driver: DriverArgs,
    /// List this directory as the default pool, instead of the driver's pools
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// List this pool, instead of the driver's pools; can be repeated
    #[arg(long, value_name = "NAME=DIR")]
    pool: Vec<PoolSetting>,
    /// List the driver's pools in addition to the pools in --data-dir and --pool
    #[arg(long)]
    all: bool,
    /// Use this node name [default: the node name that the driver uses]
    #[arg(long, env = "NODE_ID", value_name = "ID")]
    node_id: Option<String>,
    /// Use this kubeconfig [default: the same file as kubectl, or the pod's service account]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Print the result in this format
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    output: OutputFormat,
}

#[derive(Clone, Copy, ValueEnum)]
enum OutputFormat {
    Text,
    Json,
}

/// One volume or snapshot in the output of `list`.
#[derive(Serialize)]
struct ImageRow {
    id: String,
    pool: String,
    /// The kind of the image: `volume` or `snapshot`.
    kind: &'static str,
    file: String,
    size: u64,
    allocated: u64,
    /// Whether the image is attached to a loop device, or `None` if the devices cannot be read.
    in_use: Option<bool>,
    /// Whether the image's metadata file is missing or unreadable.
    damaged: bool,
    /// The filesystem in the image, or `None` for a raw block volume or a damaged image.
    fs: Option<FsType>,
    thin: bool,
    /// Whether the volume was created for ReadWriteOncePod.
    single_pod: bool,
    /// The mount options of the volume's StorageClass, or `None` if the image does not record them.
    mount_options: Option<Vec<String>>,
    /// The creation time of the image in seconds since 1970, or `None` if the image is damaged.
    created: Option<u64>,
    /// The ID of the volume or snapshot that the image was copied from.
    source: Option<String>,
    /// Whether the cluster has a PV or VolumeSnapshotContent with the image's ID, or `None` if the
    /// cluster cannot be read.
    known: Option<bool>,
    /// The name of the image's PV or VolumeSnapshotContent.
    object: Option<String>,
    /// The PVC or VolumeSnapshot of that object. Without an object, the PVC that the image was created for.
    claim: Option<String>,
    /// The ID in the image's PV or VolumeSnapshotContent, if it differs from the image's current
    /// ID. The IDs differ after the disk has moved from another node.
    known_as: Option<String>,
}

/// A disk that has images according to the node's records, but that no pool can use.
#[derive(Serialize)]
struct MissingDisk {
    id: String,
    pool: String,
    dir: PathBuf,
    reason: String,
    /// The IDs of the images on the disk, or `None` if an earlier driver version has recorded the
    /// disk without its images.
    images: Option<Vec<String>>,
}

/// The complete output of `list`: the images of a node, its missing disks, and all errors.
#[derive(Default, Serialize)]
struct Listing {
    images: Vec<ImageRow>,
    problems: Vec<String>,
    node: String,
    missing_disks: Vec<MissingDisk>,
    /// The names of the pools that could not be read, and that may have more images than listed.
    unreadable_pools: Vec<String>,
}

/// The result of reading the directory of one pool for `list`.
enum PoolContents {
    /// With the ID of the disk.
    Images(Option<String>, Vec<ImageRow>),
    /// This node does not have the pool. With the reason.
    Nothing(String),
    /// With the reason, and whether the directory or an unknown disk may have images.
    Refused(String, bool),
}

impl ListCommand {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let (survey, endpoint) = (self.driver.survey()?, &self.driver.endpoint);
        let (node, mut recorded) = survey.pools();
        let default = self
            .data_dir
            .map(|dir| PoolSetting { name: DEFAULT_POOL.to_owned(), dir: absolute(dir) });
        let mut pools = Vec::from_iter(default.into_iter().chain(self.pool));
        let is_complete = self.all || pools.is_empty();
        recorded
            .retain(|recorded| is_complete && pools.iter().all(|pool| pool.dir != recorded.dir));
        pools.extend(recorded);
        let no_driver = || format!("no driver runs at {endpoint}; set --data-dir and --node-id");
        // A driver without images may have no records.
        let is_empty = pools.is_empty() && is_present(endpoint.path());
        let node = self.node_id.or(node).filter(|_| !pools.is_empty());
        let node = node.or(is_empty.then(String::new)).with_context(no_driver)?;

        let mut listing = Listing::read(&survey, node, &pools, is_complete);
        // After the disks, so that a volume that is new in between is not unknown.
        if let Err(error) = ask_cluster(self.kubeconfig.as_deref(), &mut listing.images).await {
            listing.problems.push(format!("cannot query the cluster: {error}"));
        }
        let text = match self.output {
            OutputFormat::Text => table(&listing.images),
            OutputFormat::Json => serde_json::to_string_pretty(&listing)? + "\n",
        };
        match io::stdout().write_all(text.as_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            result => result?,
        }
        listing.problems.iter().for_each(|problem| eprintln!("error: {}", printable(problem)));
        Ok(if listing.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

impl Listing {
    /// Reads the images in the given pools.
    ///
    /// If `lists_all_pools` is true, the result also has the recorded disks that no pool can use.
    fn read(
        survey: &DiskInspector,
        node: String,
        pools: &[PoolSetting],
        is_complete: bool,
    ) -> Self {
        let mut listing = Self { node, ..Self::default() };
        let (mut absent, mut reasons) = (survey.records.all(), HashMap::new());
        absent.retain(|(_, record)| record.has_images && is_complete);
        for pool in pools {
            let (host, node) = (Arc::clone(&survey.host), listing.node.clone());
            let contents = survey.with_pool(pool, move |observed, dir| {
                PoolContents::read(&host, observed, dir, &node)
            });
            match contents
                .unwrap_or_else(|error| PoolContents::Refused(error.message().into(), true))
            {
                PoolContents::Images(disk, rows) => {
                    absent.retain(|(id, record)| match is_disk_id(id) {
                        true => disk.as_ref() != Some(id),
                        false => record.dir != pool.dir,
                    });
                    listing.images.extend(rows);
                }
                PoolContents::Nothing(reason) => {
                    listing
                        .problems
                        .extend((!is_complete).then(|| format!("pool {}: {reason}", pool.name)));
                }
                PoolContents::Refused(reason, may_have_images) => {
                    listing.problems.push(format!("pool {}: {reason}", pool.name));
                    listing.unreadable_pools.extend(may_have_images.then(|| pool.name.clone()));
                    reasons.insert(&pool.dir, reason);
                }
            }
        }
        for recorded in &absent {
            let reason = reasons.get(&recorded.1.dir).cloned().unwrap_or_else(|| {
                listing.problems.push(lost_disk_reason(recorded));
                lost_disk_reason(recorded)
            });
            listing.missing_disks.push(MissingDisk::new(recorded, reason, &listing.node));
        }
        listing
    }
}

impl MissingDisk {
    /// A record does not say which form of ID each image has, so both forms are listed if it has both.
    fn new((id, record): &KnownDisk, reason: String, node: &str) -> Self {
        let disks = [is_disk_id(id).then_some(Some(&**id)), record.has_plain_ids.then_some(None)];
        let ids = |(_, name)| {
            disks.into_iter().flatten().map(move |disk| ImageId { disk, name }.on(node))
        };
        let images = record.images.as_ref().map(|_| {
            record
                .all_images()
                .filter_map(|(key, _)| ImageKind::parse_record_key(key))
                .flat_map(ids)
                .collect()
        });
        Self { id: id.clone(), pool: record.pool.clone(), dir: record.dir.clone(), reason, images }
    }
}

impl PoolContents {
    /// Reads the images in a pool's directory, unless the driver would refuse the directory.
    fn read(
        host: &Arc<HostMounts>,
        observed: DiskObservation,
        dir: Option<PinnedPath>,
        node: &str,
    ) -> Result<Self, Status> {
        if let Some(PoolHealth { state, reason, .. }) = PoolHealth::of(&observed) {
            if state == PoolState::Absent {
                return Ok(Self::Nothing(reason));
            }
            let is_new =
                state == PoolState::Missing && observed.disks_recorded_for_dir().next().is_none();
            return Ok(Self::Refused(reason, is_new || !observed.is_empty()));
        }
        let Some(dir) = dir else {
            return Ok(Self::Nothing(format!("{} does not exist", observed.pool.dir.display())));
        };
        read_from_disk(&dir)?;
        let mut all = Vec::new();
        for kind in ImageKind::ALL {
            if let Some(images) = ImageDir::open(host, &dir, kind, node)? {
                all.extend(rows(&images, kind, &observed.pool.name, node)?);
            }
        }
        Ok(Self::Images(observed.disk, all))
    }
}

fn rows(
    images: &ImageDir,
    kind: ImageKind,
    pool: &str,
    node: &str,
) -> Result<Vec<ImageRow>, Status> {
    let (devices, mut rows) = (AttachedDevices::read(), Vec::new());
    let kind = if kind == ImageKind::Volume { "volume" } else { "snapshot" };
    for name in images.names()?.into_keys() {
        if let Some(entry) = images.entry_or_damaged(&name) {
            let (path, damaged) = (images.path(&entry.name), entry.metadata.is_none());
            let metadata = entry.metadata.as_ref();
            let disk = metadata.and_then(|metadata| metadata.disk.as_deref());
            let age =
                metadata.and_then(|metadata| metadata.created?.duration_since(UNIX_EPOCH).ok());
            rows.push(ImageRow {
                id: ImageId { disk, name: &entry.name }.on(node),
                pool: pool.to_owned(),
                kind,
                file: path.to_string(),
                size: entry.size,
                allocated: entry.allocated,
                in_use: devices.of(&path).ok().map(|device| device.is_some()),
                damaged,
                fs: metadata.and_then(|metadata| metadata.fs),
                thin: metadata.is_some_and(|metadata| metadata.thin),
                single_pod: metadata.is_some_and(|metadata| metadata.single_pod),
                mount_options: metadata.and_then(|metadata| metadata.mount_options.clone()),
                created: age.map(|age| age.as_secs()),
                source: metadata
                    .and_then(|metadata| Some(metadata.source.as_ref()?.id().to_owned())),
                known: None,
                object: None,
                claim: metadata.and_then(|metadata| metadata.claim.clone()),
                known_as: None,
            });
        }
    }
    Ok(rows)
}

async fn ask_cluster(kubeconfig: Option<&Path>, rows: &mut [ImageRow]) -> anyhow::Result<()> {
    let client = log_in(find_cluster(kubeconfig, None)?, COMMAND_TIMEOUT).await?;
    let key = |is_snapshot: bool, id: &str| (is_snapshot, id.rsplit('/').next().map(str::to_owned));
    let keys = rows.iter().map(|row| key(row.kind == "snapshot", &row.id));
    let mut objects: HashMap<_, Vec<ClusterObject>> = keys.map(|key| (key, Vec::new())).collect();
    let add = |it: ClusterObject| {
        if let Some(all) = objects.get_mut(&key(it.is_snapshot, &it.handle)) {
            all.push(it);
        }
    };
    inventory(client, add).await?;
    for row in rows {
        let all = &objects[&key(row.kind == "snapshot", &row.id)];
        let same = all.iter().find(|object| object.handle == row.id);
        row.known = Some(same.is_some());
        if let Some(object) = same.or(all.first()) {
            (row.object, row.claim) = (Some(object.name.clone()), object.user.clone());
            row.known_as = same.is_none().then(|| object.handle.clone());
        }
    }
    Ok(())
}

fn table(rows: &[ImageRow]) -> String {
    let head = ["ID", "POOL", "KIND", "SIZE", "ON DISK", "IN USE", "CLAIM", "CLUSTER"];
    let cells = |row: &ImageRow| {
        let cluster = match (row.known, &row.known_as) {
            (None, _) => "?".to_owned(),
            (_, Some(other)) => format!("known as {other}"),
            (Some(true), _) => {
                if row.claim.is_some() { "known" } else { "known, not bound" }.to_owned()
            }
            (Some(false), _) => "unknown".to_owned(),
        };
        [
            row.id.clone(),
            row.pool.clone(),
            format!("{}{}", if row.damaged { "damaged " } else { "" }, row.kind),
            size(row.size),
            size(row.allocated),
            row.in_use.map_or("?", |it| if it { "yes" } else { "no" }).to_owned(),
            row.claim.clone().unwrap_or("-".into()),
            cluster,
        ]
        .map(|cell| printable(&cell))
    };
    let lines = Vec::from_iter([head.map(str::to_owned)].into_iter().chain(rows.iter().map(cells)));
    let widths: [_; 8] =
        std::array::from_fn(|at| lines.iter().map(|line| line[at].len()).max().unwrap_or(0));
    let pad = |line: &[String; 8]| {
        let cells = line.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}  "));
        format!("{}\n", String::from_iter(cells).trim_end())
    };
    lines.iter().map(pad).collect()
}

/// As Kubernetes writes it, with at most one decimal.
fn size(bytes: u64) -> String {
    let power = (bytes.max(1).ilog2() / 10).min(4);
    let number = format!("{:.1}", bytes as f64 / (1_u64 << (10 * power)) as f64);
    format!("{}{}", number.trim_end_matches(".0"), ["", "Ki", "Mi", "Gi", "Ti"][power as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_with_a_binary_unit_and_at_most_one_decimal() {
        let sizes = [0, 4096, 100 << 20, 3 << 29, 2000 << 40].map(size);
        assert_eq!(sizes, ["0", "4Ki", "100Mi", "1.5Gi", "2000Ti"]);
    }
}
