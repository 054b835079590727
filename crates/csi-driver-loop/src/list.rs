//! Implements `csi-driver-loop list`, which shows the images of a node together with their PVs and
//! VolumeSnapshotContents. The command changes nothing.
//!
//! The recovery commands parse the JSON output, so its fields must not change.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use anyhow::Context;
use clap::{Parser, ValueEnum};
use csi_controllers::{ClusterObject, find_cluster, inventory, read_with_login};
use serde::Serialize;
use tonic::Status;

use crate::disk_check::inspector::{COMMAND_TIMEOUT, DiskInspector, DriverArgs};
use crate::disk_check::moved_copy::{AbsentImage, MovedGeneration};
use crate::disk_check::observation::DiskObservation;
use crate::disk_check::probe::check_disk_is_readable;
use crate::disk_check::records::KnownDisk;
use crate::filesystem::FsType;
use crate::host_mounts::{HostMounts, PinnedPath};
use crate::image_id::{DEFAULT_POOL, ImageId, is_disk_id};
use crate::images::{ImageDir, ImageKind};
use crate::loop_device::AttachedDevices;
use crate::os_util::{is_present, to_absolute};
use crate::pool::{PoolHealth, PoolState};
use crate::pool_set::lost_disk_reason;
use crate::pool_setting::PoolSetting;
use crate::prompt::printable;

/// List the volumes and snapshots on this node, and show whether each has a PV or VolumeSnapshotContent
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
    /// List this pool, instead of the driver's pools; repeatable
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

/// One volume or snapshot in the output of the command `csi-driver-loop list`.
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
    /// Whether the image is shorter than the size in its metadata file.
    truncated: bool,
    /// The filesystem in the image, or `None` for a raw block volume or a damaged image.
    fs: Option<FsType>,
    thin: bool,
    /// Whether the volume was created for ReadWriteOncePod.
    single_pod: bool,
    /// The mount options of the volume's StorageClass, or `None` if the image's metadata file does
    /// not have them.
    mount_options: Option<Vec<String>>,
    /// The creation time of the image in seconds since 1970, or `None` if the image is damaged.
    created: Option<u64>,
    /// The modification time of the image file, in seconds since 1970.
    modified: i64,
    /// The change counter with which the image's disk has arrived on this node, if it had one.
    arrived_with: Option<MovedGeneration>,
    /// The ID of the volume or snapshot that the image was copied from.
    source: Option<String>,
    /// Whether the cluster has a PV or VolumeSnapshotContent with the image's ID, or `None` if the
    /// cluster cannot be read.
    known: Option<bool>,
    /// The name of the image's PV or VolumeSnapshotContent.
    object: Option<String>,
    /// The PVC or VolumeSnapshot that uses the image, as `namespace/name`. If the cluster has no PV
    /// or VolumeSnapshotContent for the image, the value comes from the image's metadata file,
    /// which says for which PVC or VolumeSnapshot the image was created.
    #[serde(rename = "claim")]
    pvc_or_snapshot: Option<String>,
    /// The ID in the image's PV or VolumeSnapshotContent, if it differs from the image's current
    /// ID. The IDs differ after the disk has moved from another node.
    known_as: Option<String>,
}

/// A disk that had images when the node last used it, but that no pool can use now, for example
/// because the disk is not mounted.
#[derive(Serialize)]
struct MissingDisk {
    id: String,
    pool: String,
    dir: PathBuf,
    reason: String,
    /// The CSI IDs of the images on the missing disk, or `None` if the disk was last used by an old
    /// driver version, which saved no list of images.
    images: Option<Vec<String>>,
}

/// The complete output of the command `csi-driver-loop list`: the images of a node, its missing
/// disks, and all errors.
#[derive(Default, Serialize)]
struct Listing {
    images: Vec<ImageRow>,
    problems: Vec<String>,
    node: String,
    missing_disks: Vec<MissingDisk>,
    absent_images: Vec<AbsentImage>,
    /// The names of the pools that could not be read, and that may have more images than listed.
    unreadable_pools: Vec<String>,
    /// The state and its reason for each pool that the driver would not use, as `stale: ...`.
    pool_faults: BTreeMap<String, String>,
}

/// The result of reading the directory of one pool for the command `csi-driver-loop list`.
enum PoolContents {
    /// The pool is usable, and has these images.
    Images { disk_id: Option<String>, rows: Vec<ImageRow> },
    /// This node does not have the pool.
    Absent { reason: String },
    /// The pool cannot be read, or the driver would not use it because its disk is missing or is an
    /// outdated copy.
    Refused {
        /// The pool's state, or `None` if the pool could not be read.
        state: Option<PoolState>,
        reason: String,
        /// Whether the unusable pool may have images that the output does not show. This is true if
        /// the pool's directory has images or cannot be read, or if `/etc/fstab` lists an unmounted
        /// disk for the pool that the node has never seen.
        may_have_images: bool,
    },
}

/// The kind and name of an image. Unlike the CSI ID, these stay the same when a disk moves.
#[derive(PartialEq, Eq, Hash)]
struct ImageName {
    is_snapshot: bool,
    name: String,
}

impl ListCommand {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let inspector = self.driver.inspector()?;
        let endpoint = &self.driver.endpoint;
        let (recorded_node, mut recorded_pools) = inspector.node_and_pools();
        let mut pools = self.pool;
        if let Some(dir) = self.data_dir {
            pools.insert(0, PoolSetting { name: DEFAULT_POOL.to_owned(), dir: to_absolute(dir) });
        }
        let lists_all_pools = self.all || pools.is_empty();
        if lists_all_pools {
            recorded_pools.retain(|recorded| pools.iter().all(|pool| pool.dir != recorded.dir));
            pools.extend(recorded_pools);
        }
        let node = if pools.is_empty() {
            // A running driver without images may have no records.
            is_present(endpoint.path()).then(String::new)
        } else {
            self.node_id.or(recorded_node)
        };
        let node = node.with_context(|| {
            format!("no driver runs at {endpoint}; set --data-dir and --node-id")
        })?;

        let mut listing = Listing::read(&inspector, node, &pools, lists_all_pools);
        // The cluster is read after the disks, so that a volume that is created in between does not
        // appear as unknown.
        if let Err(error) =
            add_cluster_objects(self.kubeconfig.as_deref(), &mut listing.images).await
        {
            listing.problems.push(format!("cannot query the cluster: {error}"));
        }
        let text = match self.output {
            OutputFormat::Text => format_table(&listing.images),
            OutputFormat::Json => serde_json::to_string_pretty(&listing)? + "\n",
        };
        match io::stdout().write_all(text.as_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            result => result?,
        }
        for problem in &listing.problems {
            eprintln!("error: {}", printable(problem));
        }
        Ok(if listing.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

impl Listing {
    /// Reads the images in the given pools.
    ///
    /// If `lists_all_pools` is true, the result also lists the missing disks: disks that had images
    /// when the node last used them, but that no pool can use now.
    fn read(
        inspector: &DiskInspector,
        node: String,
        pools: &[PoolSetting],
        lists_all_pools: bool,
    ) -> Self {
        let mut listing = Self { node, ..Self::default() };
        let known_disks = if lists_all_pools { inspector.records.all() } else { Vec::new() };
        let mut missing_disks = known_disks.clone();
        missing_disks.retain(|disk| disk.record.has_images);
        let mut refusals_by_dir = HashMap::new();
        for pool in pools {
            let host = Arc::clone(&inspector.host);
            let node = listing.node.clone();
            let contents = inspector
                .inspect_pool(pool, move |observed, dir| {
                    PoolContents::read(&host, observed, dir, &node)
                })
                .unwrap_or_else(|error| PoolContents::Refused {
                    state: None,
                    reason: error.message().into(),
                    may_have_images: true,
                });
            match contents {
                PoolContents::Images { disk_id, rows } => {
                    missing_disks.retain(|disk| {
                        if is_disk_id(&disk.id) {
                            disk_id.as_ref() != Some(&disk.id)
                        } else {
                            disk.record.dir != pool.dir
                        }
                    });
                    listing.images.extend(rows);
                }
                PoolContents::Absent { reason } => {
                    if !lists_all_pools {
                        listing.problems.push(format!("pool {}: {reason}", pool.name));
                    }
                }
                PoolContents::Refused { state, reason, may_have_images } => {
                    let mut labels = PoolState::METRIC_LABELS.iter();
                    if let Some((_, label)) = labels.find(|(known, _)| Some(*known) == state) {
                        listing.pool_faults.insert(pool.name.clone(), format!("{label}: {reason}"));
                    }
                    listing.problems.push(format!("pool {}: {reason}", pool.name));
                    if may_have_images {
                        listing.unreadable_pools.push(pool.name.clone());
                    }
                    refusals_by_dir.insert(&pool.dir, reason);
                }
            }
        }
        for disk in &missing_disks {
            let reason = match refusals_by_dir.get(&disk.record.dir) {
                Some(reason) => reason.clone(),
                None => {
                    let reason = lost_disk_reason(disk);
                    listing.problems.push(reason.clone());
                    reason
                }
            };
            listing.missing_disks.push(MissingDisk::new(disk, reason, &listing.node));
        }
        listing.absent_images = listing.find_absent_images(&known_disks);
        listing
    }

    /// Returns the images that the node has recorded for its disks, but that are not listed.
    fn find_absent_images(&self, known_disks: &[KnownDisk]) -> Vec<AbsentImage> {
        let listed = HashSet::<_>::from_iter(self.images.iter().map(ImageName::from_row));
        let mut absent_images = Vec::new();
        for KnownDisk { id, record } in known_disks {
            let is_missing = self.missing_disks.iter().any(|disk| disk.id == *id);
            // The counter of a disk that has stayed says nothing about an image that has left it.
            let generation_file = if is_missing { record.generation_file } else { None };
            for (key, state) in record.all_images() {
                let Some((kind, name)) = ImageKind::parse_record_key(key) else { continue };
                if listed.contains(&ImageName::from_id(kind == ImageKind::Snapshot, name)) {
                    continue;
                }
                absent_images.push(AbsentImage {
                    name: name.to_owned(),
                    pool: record.pool.clone(),
                    missing_disk: is_missing.then(|| id.clone()),
                    generation: generation_file.map(|file| MovedGeneration {
                        disk: id.clone(),
                        number: record.generation,
                        file,
                    }),
                    state: *state,
                });
            }
        }
        absent_images
    }
}

impl MissingDisk {
    fn new(disk: &KnownDisk, reason: String, node: &str) -> Self {
        let KnownDisk { id, record } = disk;
        let images = record.images.is_some().then(|| possible_image_ids(disk, node));
        Self { id: id.clone(), pool: record.pool.clone(), dir: record.dir.clone(), reason, images }
    }
}

/// Returns the possible CSI IDs of the images on a disk, based on the node's saved list of that
/// disk's images.
///
/// An ID has the form `NODE/DISK_ID/NAME` or `NODE/NAME`, and the saved list does not say which
/// image has which form. If the disk may have both forms, the result has two IDs for each image.
fn possible_image_ids(disk: &KnownDisk, node: &str) -> Vec<String> {
    let mut ids = Vec::new();
    for (key, _) in disk.record.all_images() {
        let Some((_, name)) = ImageKind::parse_record_key(key) else { continue };
        if is_disk_id(&disk.id) {
            ids.push(ImageId { disk: Some(&disk.id), name }.to_csi_id(node));
        }
        if disk.record.has_plain_ids {
            ids.push(ImageId { disk: None, name }.to_csi_id(node));
        }
    }
    ids
}

impl PoolContents {
    /// Reads the images in a pool's directory. If the driver would not use the directory, for
    /// example because its disk is missing or is an outdated copy, the result has the reason
    /// instead.
    fn read(
        host: &Arc<HostMounts>,
        observed: DiskObservation,
        dir: Option<PinnedPath>,
        node: &str,
    ) -> Result<Self, Status> {
        if let Some(PoolHealth { state, reason, .. }) = PoolHealth::if_refused(&observed) {
            if state == PoolState::Absent {
                return Ok(Self::Absent { reason });
            }
            let awaits_unknown_disk =
                state == PoolState::Missing && observed.disks_recorded_for_dir().next().is_none();
            let may_have_images = awaits_unknown_disk || !observed.has_no_images();
            return Ok(Self::Refused { state: Some(state), reason, may_have_images });
        }
        let Some(dir) = dir else {
            let reason = format!("{} does not exist", observed.pool.dir.display());
            return Ok(Self::Absent { reason });
        };
        check_disk_is_readable(&dir)?;
        let mut rows = Vec::new();
        for kind in ImageKind::ALL {
            if let Some(images) = ImageDir::open(host, &dir, kind, node)? {
                rows.extend(read_rows(&images, kind, &observed, node)?);
            }
        }
        Ok(Self::Images { disk_id: observed.disk_id, rows })
    }
}

impl ImageName {
    fn from_id(is_snapshot: bool, id: &str) -> Self {
        Self { is_snapshot, name: id.rsplit('/').next().unwrap_or_default().to_owned() }
    }

    fn from_row(row: &ImageRow) -> Self {
        Self::from_id(row.kind == "snapshot", &row.id)
    }
}

/// Returns one row of the `list` command's output for each image in a directory. The fields that
/// come from Kubernetes objects are not filled in yet.
fn read_rows(
    images: &ImageDir,
    kind: ImageKind,
    observed: &DiskObservation,
    node: &str,
) -> Result<Vec<ImageRow>, Status> {
    let arrived_with = observed.generation.as_ref().and_then(|generation| {
        let number = generation.number_on_arrival(node)?;
        Some(MovedGeneration { disk: generation.disk.clone(), number, file: generation.file })
    });
    let devices = AttachedDevices::read();
    let kind = if kind == ImageKind::Volume { "volume" } else { "snapshot" };
    let mut rows = Vec::new();
    for name in images.inodes_by_name()?.into_keys() {
        let Some(entry) = images.entry_or_placeholder(&name) else { continue };
        let path = images.image_path(&entry.name);
        let damaged = entry.metadata.is_none();
        let truncated = entry.is_truncated();
        let metadata = entry.metadata.unwrap_or_default();
        let created = metadata.created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        rows.push(ImageRow {
            id: ImageId { disk: metadata.disk.as_deref(), name: &entry.name }.to_csi_id(node),
            pool: observed.pool.name.clone(),
            kind,
            file: path.to_string(),
            size: entry.size,
            allocated: entry.allocated,
            in_use: devices.find_by_image(&path).ok().map(|attachment| attachment.is_some()),
            damaged,
            truncated,
            fs: metadata.fs,
            thin: metadata.thin,
            single_pod: metadata.single_pod,
            mount_options: metadata.mount_options,
            created: created.map(|since_epoch| since_epoch.as_secs()),
            modified: entry.modified.seconds,
            arrived_with: arrived_with.clone(),
            source: metadata.source.map(|source| source.id().to_owned()),
            known: None,
            object: None,
            pvc_or_snapshot: metadata.created_for,
            known_as: None,
        });
    }
    Ok(rows)
}

/// Reads the PVs and VolumeSnapshotContents of the cluster. Adds to each image in `rows` the name
/// of its PV or VolumeSnapshotContent, and of the bound PVC or VolumeSnapshot.
async fn add_cluster_objects(
    kubeconfig: Option<&Path>,
    rows: &mut [ImageRow],
) -> anyhow::Result<()> {
    let read = async |client| {
        let mut objects_by_image: HashMap<ImageName, Vec<ClusterObject>> =
            rows.iter().map(|row| (ImageName::from_row(row), Vec::new())).collect();
        let add_object = |object: ClusterObject| {
            let image_name = ImageName::from_id(object.is_snapshot, &object.handle);
            if let Some(objects) = objects_by_image.get_mut(&image_name) {
                objects.push(object);
            }
        };
        inventory(client, add_object).await?;
        anyhow::Ok(objects_by_image)
    };
    let config = find_cluster(kubeconfig, None)?;
    let objects_by_image = read_with_login(config, COMMAND_TIMEOUT, read).await??;
    for row in rows {
        let objects = &objects_by_image[&ImageName::from_row(row)];
        let with_same_id = objects.iter().find(|object| object.handle == row.id);
        row.known = Some(with_same_id.is_some());
        let Some(object) = with_same_id.or(objects.first()) else { continue };
        row.object = Some(object.name.clone());
        row.pvc_or_snapshot = object.user.clone();
        row.known_as = with_same_id.is_none().then(|| object.handle.clone());
    }
    Ok(())
}

/// Formats the images as a text table with a header line and aligned columns.
fn format_table(rows: &[ImageRow]) -> String {
    let header = ["ID", "POOL", "KIND", "SIZE", "ON DISK", "IN USE", "CLAIM", "CLUSTER"];
    let mut lines = vec![header.map(str::to_owned)];
    lines.extend(rows.iter().map(table_cells));
    let widths: [usize; 8] = std::array::from_fn(|column| {
        lines.iter().map(|line| line[column].len()).max().unwrap_or(0)
    });
    let format_line = |line: &[String; 8]| {
        let cells = line.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}  "));
        format!("{}\n", String::from_iter(cells).trim_end())
    };
    lines.iter().map(format_line).collect()
}

/// Returns the text of each table column for one image.
fn table_cells(row: &ImageRow) -> [String; 8] {
    let cluster = match (row.known, &row.known_as) {
        (None, _) => "?".to_owned(),
        (_, Some(other_id)) => format!("known as {other_id}"),
        (Some(true), None) if row.pvc_or_snapshot.is_some() => "known".to_owned(),
        (Some(true), None) => "known, not bound".to_owned(),
        (Some(false), None) => "unknown".to_owned(),
    };
    let in_use = match row.in_use {
        Some(true) => "yes",
        Some(false) => "no",
        None => "?",
    };
    let cells = [
        row.id.clone(),
        row.pool.clone(),
        format!("{}{}", if row.damaged { "damaged " } else { "" }, row.kind),
        format_size(row.size),
        format_size(row.allocated),
        in_use.to_owned(),
        row.pvc_or_snapshot.clone().unwrap_or("-".into()),
        cluster,
    ];
    cells.map(|cell| printable(&cell))
}

/// Formats a number of bytes as a Kubernetes quantity with at most one decimal, such as `1.5Gi`.
fn format_size(bytes: u64) -> String {
    let power = (bytes.max(1).ilog2() / 10).min(4);
    let number = format!("{:.1}", bytes as f64 / (1_u64 << (10 * power)) as f64);
    format!("{}{}", number.trim_end_matches(".0"), ["", "Ki", "Mi", "Gi", "Ti"][power as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_command_formats_sizes_with_a_binary_unit_and_at_most_one_decimal() {
        let sizes = [0, 4096, 100 << 20, 3 << 29, 2000 << 40].map(format_size);
        assert_eq!(sizes, ["0", "4Ki", "100Mi", "1.5Gi", "2000Ti"]);
    }
}
