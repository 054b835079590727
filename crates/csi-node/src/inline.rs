//! Serves volumes without staging: each pod gets a new tmpfs, which the driver fills.
//!
//! The tmpfs is mounted and filled at a temporary path, and is bind-mounted at the pod's target
//! only when it is complete. So a mount at the target is always complete, and is never filled
//! again. A tmpfs at the temporary path is left from a crash, and the next call discards it.

use std::collections::HashMap;
use std::ffi::{CString, OsString};
use std::path::{Path, PathBuf};
use std::{env, fmt, fs};

use csi_identity::proto::csi::v1::node_server::Node;
use csi_identity::proto::csi::v1::volume_capability::AccessType;
use csi_identity::proto::csi::v1::*;
use csi_identity::{Declared, Mount, NodeCapability, Plugin, StorageService};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, fstat, fstatvfs, open};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, mount_remount, unmount};
use tonic::{Request, Response, Status};

use crate::calls::publish::unpublish;
use crate::calls::stats::usage_at;
use crate::disk::option_checks;
use crate::error::{At, error_after_undo, with_cleanup_code};
use crate::kernel::inspect;
use crate::kernel::mount_point::{MountPoint, PATH_ONLY, read_mount_table};
use crate::mount::bind::{remove_symlink, remove_temporary_mount, temporary_path};
use crate::mount::caller::RpcCaller;
use crate::mount::options::MountOptions;
use crate::tool::DEFAULT_TIMEOUT;
use crate::volume::is_reader_only;

/// The prefix of the keys under which the kubelet adds pod information to the volume context.
const POD_INFO_PREFIX: &str = "csi.storage.k8s.io/";

/// The magic number that `statfs` returns for tmpfs.
const TMPFS_MAGIC: u32 = 0x0102_1994;

/// The factor by which the size limit of one inline volume is multiplied to get the default memory
/// limit for all inline volumes of a node.
const FULL_VOLUMES_PER_NODE: u64 = 64;

/// The bytes of memory that the kernel counts for an empty file in a tmpfs.
const INODE_SIZE: u64 = 1024;

/// A driver that generates the content of a volume for each pod, such as certificates or settings.
#[tonic::async_trait]
pub trait Inline: Send + Sync + 'static {
    /// Writes the files of a volume into an empty directory. The method may block.
    ///
    /// The pod gets the directory only after this method has succeeded. The pod sees the directory
    /// at another path, so symbolic links must be relative. Close all files that you write.
    ///
    /// # Errors
    ///
    /// INVALID_ARGUMENT for a wrong attribute, PERMISSION_DENIED if the pod may not have the
    /// content, and UNAVAILABLE for a transient error. After any error or a crash, the service
    /// discards the directory. The kubelet retries, and this method gets a new directory.
    async fn fill(&self, volume: &InlineVolume, dir: &Path) -> Result<(), Status>;
}

/// The ID, attributes and secrets of a volume that [`Inline::fill`] is about to fill.
///
/// Use `InlineVolume::default()` in a unit test.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct InlineVolume {
    /// The volume ID. The kubelet chooses it for an inline volume, and CreateVolume chooses it for
    /// a PVC.
    pub id: String,
    /// The `volumeAttributes` of the pod, or the context that CreateVolume returned. Anyone who can
    /// create a pod can choose these values.
    pub attributes: HashMap<String, String>,
    /// Information about the pod: the entries of the volume context that begin with
    /// `csi.storage.k8s.io/`, without that prefix. With `podInfoOnMount: true` in the CSIDriver,
    /// the kubelet sets `pod.name`, `pod.namespace`, `pod.uid`, `serviceAccount.name` and
    /// `ephemeral`. A pod can forge any key that the kubelet does not set.
    pub pod: HashMap<String, String>,
    /// The content of the Secret that the pod's `nodePublishSecretRef` names.
    pub secrets: HashMap<String, String>,
}

/// Prints only the volume ID in `Debug` output, because the attributes can contain secrets, and the
/// pod information can contain a token.
impl fmt::Debug for InlineVolume {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("InlineVolume").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Serves the Node service for an [`Inline`] driver. Pass the service to [`Plugin::with`].
///
/// Each volume is a tmpfs. The service removes the tmpfs when its pod terminates, and also after a
/// failure or a crash of the driver. Nothing is staged. The service also accepts volumes from PVCs.
///
/// - The service fills a volume once, even with `requiresRepublish`, and again after a reboot.
/// - What [`Inline::fill`] writes is charged to the memory of the driver's container. On Linux 6.4
///   and later, this memory is not swapped.
/// - The volume's directory belongs to root and has the mode 0755. With `fsGroupPolicy: File` in
///   the CSIDriver, the kubelet gives the files to the pod's `fsGroup`, unless the volume is
///   `readOnly`.
///
/// ```no_run
#[doc = include_str!("../examples/inline.rs")]
/// ```
pub struct InlineService {
    driver: Box<dyn Inline>,
    /// The maximum number of bytes in one volume.
    size_limit: u64,
    /// The maximum number of bytes in all volumes of the node, or `None` for the default.
    node_limit: Option<u64>,
    /// The source name with which each tmpfs is mounted. The service finds its own volumes in the
    /// mount table by this name.
    mount_source: OsString,
    /// The lock that is held while a new inline volume is checked against the node's memory limit
    /// and mounted for its pod, so that only one volume at a time does this.
    node_limit_lock: Mutex<()>,
}

impl InlineService {
    /// Creates the service for the volumes of `driver`.
    pub fn new(driver: impl Inline) -> Self {
        let binary = PathBuf::from(env::args_os().next().unwrap_or_default());
        let mut mount_source = OsString::from("csi-node:");
        mount_source.push(binary.file_name().unwrap_or_default());
        Self {
            driver: Box::new(driver),
            size_limit: 16 << 20,
            node_limit: None,
            mount_source,
            node_limit_lock: Mutex::default(),
        }
    }

    /// Sets how many bytes the driver and the pod can write to one volume. The default is 16 MiB.
    #[must_use]
    pub fn size_limit(mut self, bytes: u64) -> Self {
        // tmpfs takes 0 as unlimited.
        self.size_limit = bytes.max(1);
        self
    }

    /// Sets how many bytes all volumes of this driver on a node may hold together. Keep this limit
    /// below the memory limit of the driver's container.
    ///
    /// The default is 64 times the [`size_limit`](Self::size_limit), so 1 GiB. `u64::MAX` turns the
    /// limit off. With a limit, publishing a new volume reads the whole mount table.
    ///
    /// - A new volume that would exceed the limit gets RESOURCE_EXHAUSTED, and its pod waits.
    ///   Running pods keep their volumes.
    /// - The service counts the current content of the volumes, including what pods have written,
    ///   plus 1 KiB for each file. It checks after `fill`, so volumes that are being filled can
    ///   briefly exceed the limit.
    /// - The service finds its volumes in the mount table by the name of the driver's binary, so
    ///   the limit also holds after a restart. It does not count volumes that a release without
    ///   this limit has published.
    #[must_use]
    pub fn node_limit(mut self, bytes: u64) -> Self {
        self.node_limit = Some(bytes);
        self
    }

    /// Handles NodePublishVolume: fills and mounts a new tmpfs, unless the target is already
    /// mounted.
    async fn publish(
        &self,
        caller: RpcCaller,
        request: NodePublishVolumeRequest,
    ) -> Result<(), Status> {
        let flags = requested_mount_flags(&request)?;
        let volume = parse_volume(&request);
        let target = Path::new(&request.target_path);
        remove_temporary_mount(target, DEFAULT_TIMEOUT).map_err(with_cleanup_code)?;
        if MountPoint::at(target)?.is_some() {
            // A running pod may be using the mount, so the mount stays even if it is wrong.
            return verify_target(&volume.id, target, flags, caller).map_err(with_cleanup_code);
        }
        self.fill_and_mount(&volume, target, flags)
            .await
            .and_then(|()| verify_target(&volume.id, target, flags, caller))
            .map_err(|error| error_after_undo(error, unpublish(target, DEFAULT_TIMEOUT)))
    }

    /// Lets the driver fill a new tmpfs at a temporary path, and then mounts the tmpfs at `target`.
    ///
    /// A pod therefore never sees a partly filled volume.
    async fn fill_and_mount(
        &self,
        volume: &InlineVolume,
        target: &Path,
        flags: MountFlags,
    ) -> Result<(), Status> {
        let temporary = temporary_path(target);
        fs::create_dir_all(&temporary).at(&temporary)?;
        self.mount_tmpfs(&temporary)?;
        let mount_result = self.driver.fill(volume, &temporary).await.and_then(|()| {
            let _node_limit_guard = self.node_limit_lock.lock();
            self.check_node_limit(&volume.id)?;
            // The flags are set before the bind mount, because a later change would not propagate
            // to other mount namespaces.
            mount_remount(&temporary, MountFlags::BIND | flags, "").at(&temporary)?;
            remove_symlink(target)?;
            fs::create_dir_all(target).at(target)?;
            mount_bind(&temporary, target).at(target)
        });
        // The unmount is lazy, because the driver may still have a file open in the directory.
        let detach_result =
            unmount(&temporary, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).at(&temporary);
        mount_result?;
        detach_result?;
        remove_temporary_mount(target, DEFAULT_TIMEOUT)
    }

    /// Fails if the driver's inline volumes on this node together use more memory than
    /// [`node_limit`](Self::node_limit) allows.
    ///
    /// The new volume `id` is already mounted and filled, so it counts too.
    fn check_node_limit(&self, id: &str) -> Result<(), Status> {
        let default_limit = self.size_limit.saturating_mul(FULL_VOLUMES_PER_NODE);
        let limit = self.node_limit.unwrap_or(default_limit);
        if limit == u64::MAX {
            return Ok(());
        }
        // A volume can have several mounts, but has only one device number.
        let mut bytes_by_device = HashMap::new();
        for mount in read_mount_table()?.iter() {
            if mount.fs_type == "tmpfs"
                && mount.source == self.mount_source
                && let Some(bytes) = tmpfs_used_bytes(mount)
            {
                bytes_by_device.insert(mount.device, bytes);
            }
        }
        let count = bytes_by_device.len();
        let used: u64 = bytes_by_device.values().sum();
        if used <= limit {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!(
            "cannot publish {id}: expected at most {limit} bytes in the driver's inline volumes on this \
             node, got {used} in {count} volumes; delete pods that have such volumes, or raise the \
             driver's node_limit"
        )))
    }

    /// Mounts an empty tmpfs at `path`, with the size limit of one volume.
    fn mount_tmpfs(&self, path: &Path) -> Result<(), Status> {
        let size = self.size_limit;
        // The number of files has a limit too, because even empty files use memory.
        let max_files = (self.size_limit / 4096).max(1024);
        let mount_with = |extra_options: &str| {
            let options = format!("size={size},nr_inodes={max_files},mode=0755{extra_options}");
            let options = CString::new(options).map_err(|_| Errno::INVAL)?;
            mount(&*self.mount_source, path, "tmpfs", MountFlags::empty(), &*options)
        };
        // Private keys should not be swapped to a disk. Linux before 6.4 rejects `noswap`.
        mount_with(",noswap").or_else(|_| mount_with("")).at(path)
    }
}

impl StorageService for InlineService {
    fn add_to(self: Box<Self>, plugin: Plugin, _: &Declared) -> Plugin {
        let capabilities = [NodeCapability::GetVolumeStats, NodeCapability::SingleNodeMultiWriter];
        plugin.node_with(capabilities, *self)
    }
}

#[tonic::async_trait]
impl Node for InlineService {
    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        self.publish(RpcCaller::from_request(&request), request.into_inner()).await?;
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        let request = request.into_inner();
        let usage = usage_at(&request.volume_id, request.volume_path.as_ref(), DEFAULT_TIMEOUT)?;
        Ok(Response::new(NodeGetVolumeStatsResponse { usage }))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        unpublish(request.get_ref().target_path.as_ref(), DEFAULT_TIMEOUT)?;
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }
}

/// Returns the bytes of memory that a tmpfs uses, or `None` if the tmpfs is hidden under another
/// mount or was just unmounted.
fn tmpfs_used_bytes(mount: &Mount) -> Option<u64> {
    let root = open(&mount.point, PATH_ONLY | OFlags::NOFOLLOW, Mode::empty()).ok()?;
    if fstat(&root).ok()?.st_dev != mount.device {
        return None;
    }
    let usage = fstatvfs(&root).ok()?;
    let used_blocks = usage.f_blocks - usage.f_bfree;
    let used_inodes = usage.f_files - usage.f_ffree;
    Some(used_blocks * usage.f_frsize + used_inodes * INODE_SIZE)
}

/// Builds the [`InlineVolume`] of a request, and splits its context into pod information and
/// attributes.
fn parse_volume(request: &NodePublishVolumeRequest) -> InlineVolume {
    let mut volume = InlineVolume {
        id: request.volume_id.clone(),
        secrets: request.secrets.clone(),
        ..InlineVolume::default()
    };
    for (key, value) in &request.volume_context {
        // The provisioner adds this key to every PV, so it is not an attribute for the driver.
        if key == "storage.kubernetes.io/csiProvisionerIdentity" {
            continue;
        }
        match key.strip_prefix(POD_INFO_PREFIX) {
            Some(pod_key) => volume.pod.insert(pod_key.to_owned(), value.clone()),
            None => volume.attributes.insert(key.clone(), value.clone()),
        };
    }
    volume
}

/// Returns the flags for the pod's mount. Fails for a raw block volume, and for a mount option that
/// is not a flag.
fn requested_mount_flags(request: &NodePublishVolumeRequest) -> Result<MountFlags, Status> {
    let capability = request.volume_capability.clone().unwrap_or_default();
    let Some(AccessType::Mount(mount_volume)) = capability.access_type else {
        return Err(Status::invalid_argument("raw block volumes are not supported"));
    };
    let mut options = MountOptions::parse(&mount_volume.mount_flags)?;
    option_checks::check_bind_options(&options)?;
    if request.readonly || is_reader_only(capability.access_mode.unwrap_or_default().mode()) {
        options = options.with("ro");
    }
    if !matches!(mount_volume.fs_type.as_str(), "" | "tmpfs") {
        let volume = &request.volume_id;
        let wanted = &mount_volume.fs_type;
        tracing::warn!(volume, wanted, found = "tmpfs", "mounted a filesystem other than fs_type");
    }
    Ok(options.flags().apply(MountFlags::NODEV | MountFlags::NOSUID))
}

/// Checks that `target` has a tmpfs that is read-only or writable as `flags` request, and that the
/// kubelet sees the mount.
fn verify_target(
    id: &str,
    target: &Path,
    flags: MountFlags,
    caller: RpcCaller,
) -> Result<(), Status> {
    let message = |reason: &str| format!("cannot publish {id} at {}: {reason}", target.display());
    let Some(mount_point) = MountPoint::at(target)? else {
        return Err(Status::unavailable(message("nothing is mounted there")));
    };
    let stat = inspect::stat_mount(&mount_point, DEFAULT_TIMEOUT)?
        .map_err(|reason| Status::unavailable(message(&reason)))?;
    if stat.magic != TMPFS_MAGIC {
        return Err(Status::already_exists(message("something else is mounted there")));
    }
    if stat.is_read_only() != flags.contains(MountFlags::RDONLY) {
        let access = if stat.is_read_only() { "read-only" } else { "for writing" };
        return Err(Status::already_exists(format!("{id} is published {access}")));
    }
    caller.check_sees_mount(&mount_point, stat, DEFAULT_TIMEOUT)
}
