//! Defines [`NodeService`], which passes each Node RPC to its implementation in `calls`.

use std::sync::Arc;
use std::time::Duration;

use csi_identity::proto::csi::v1::node_server::Node;
use csi_identity::proto::csi::v1::*;
use csi_identity::{Declared, NodeCapability, Plugin, StorageService};
use tonic::{Request, Response, Status};

use crate::calls::expand::expand;
use crate::calls::publish::{PublishTarget, publish, unpublish};
use crate::calls::stage::stage;
use crate::calls::stats::stats;
use crate::calls::unstage::unstage;
use crate::calls::volume_health::volume_health;
use crate::mount::caller::RpcCaller;
use crate::storage::Storage;
use crate::tool::DEFAULT_TIMEOUT;
use crate::volume::NodeVolume;

/// Serves the Node service for a [`Storage`].
///
/// Pass the service to [`Plugin::with`], which declares its capabilities. The service expands
/// volumes if the Controller service does, or if the driver calls [`Plugin::volume_expansion`]. A
/// driver that implements `Node` itself can call individual steps, such as
/// [`unpublish`](Self::unpublish).
///
/// These steps block their thread, and only one step at a time may change a volume. `Plugin::with`
/// and [`Plugin::node_with`] take care of both. They also respond to the kubelet if a step is stuck
/// in the kernel.
///
/// # Mount options
///
/// The options of [`Source::options`](crate::Source::options) come first, and the options of the
/// volume follow. Of two opposite options, the later one wins. A read-only access mode, or
/// `readOnly` in the pod, adds `ro` at the end. The service sets flags such as `ro` and `noexec`
/// for each pod before the mount propagates to the host.
///
/// The service mounts ext4 with `errors=remount-ro`, so that a foreign superblock cannot make the
/// node panic. An `errors=` option of the driver or the volume overrides this.
///
/// | situation | result |
/// |---|---|
/// | An option of ext4 or XFS is unknown, has a wrong value, or makes the mount fail | INVALID_ARGUMENT, with the name of the option |
/// | A quote is not closed | INVALID_ARGUMENT, because `mount` would drop all later options |
/// | A mount helper repeats an option in its error | Values and secrets are replaced by `***` |
/// | A volume is staged read-only, and a pod wants to write | FAILED_PRECONDITION |
/// | A disk is write-protected, and the volume is not read-only | FAILED_PRECONDITION. Add `ro` to the volume's `mountOptions` |
/// | A volume has `context`, and the node has no SELinux | A warning |
///
/// # Growing a filesystem
///
/// Staging grows a writable filesystem that is smaller than its disk, such as a clone of a smaller
/// volume. The service first tries an online resize, which is safe to interrupt.
///
/// The kernel refuses an online resize of ext4 if the driver lacks `CAP_SYS_RESOURCE`. Staging then
/// unmounts the filesystem, runs `resize2fs`, and mounts the filesystem again. An offline resize
/// has no journal, so all of these conditions must hold:
///
/// - Nothing else on the node has the filesystem mounted.
/// - A full, read-only `e2fsck` finds no error.
/// - No data has to move. With the defaults of `mkfs.ext4`, this allows about 1,000 times the
///   initial size, up to 8 TiB. Filesystems with `bigalloc` or `sparse_super2` are excluded.
/// - The first KiB of the disk, which ext4 does not use, contains only zeros. During the resize,
///   the service keeps a marker and a copy of the superblock there.
///
/// After a crash or a power cut, the next writable staging finds the marker. The service repairs
/// the allocation metadata with `e2fsck -f -y`, and grows the filesystem again. If other software
/// mounts the disk next, free space if the storage is full, keep a copy of the disk on other
/// storage, and then run that command yourself.
///
/// The service still mounts a filesystem that cannot grow, and logs the reason. NodeGetVolumeHealth
/// then reports the volume as degraded, with the reason `FileSystemTooSmall`. This reason also
/// appears between the expansion of a disk and NodeExpandVolume. The service ignores a remainder of
/// the disk that is too small for the filesystem to use.
///
/// # Failures
///
/// Publishing succeeds only if the target path then has this volume with the right flags. A call
/// that fails either undoes its work, or returns a code after which the kubelet cleans up.
///
/// | situation | result |
/// |---|---|
/// | The staging path is empty after a reboot, or has another mount (for `mount -t`: a mount of another type) | Publishing stages the volume again |
/// | The kernel has shut the filesystem down, made it read-only or aborted its journal | New pods wait, and their event has the mount path of an old pod. After the old pods have terminated, the service checks the filesystem and mounts it again |
/// | The disk does not appear | UNAVAILABLE after the [time limit](Self::time_limit) |
/// | [`Storage::record`] fails or hangs | A filesystem that was mounted before is mounted, with a warning. Pods of other disks wait |
/// | The disk cannot be read | New pods wait |
/// | An ext4 journal has changes | The kernel replays them before any check or mount. While it cannot, as on full storage, even a read-only mount returns UNAVAILABLE. If damage prevents the replay, the call returns DATA_LOSS |
/// | A failed unmount has cleared `needs_recovery`, although the journal has changes | The service sets that flag again, if the disk is writable and unused. It returns DATA_LOSS and writes nothing if no error is recorded, the journal is older than the last mount or check, the superblock is damaged, or the filesystem is ext3 or has multi-mount protection |
/// | Writes to ext4 have failed, on a kernel that [can discard the journal](crate::kernel_can_discard_journal) | Synced files can be lost. To reduce that risk, unstaging sets `errors=remount-ro`, and makes the kernel look for failed writes |
/// | An ext4 has errors | `e2fsck -p` repairs them before a writable mount, including the list of files that were deleted while open. If it cannot, the call returns DATA_LOSS |
/// | The source has a filesystem other than `fsType` | The service mounts the filesystem as it is, and logs a warning. For a disk, only the first 4 KiB decide the type, because no file can reach them |
/// | The disk has a partition table, LUKS, Btrfs or no filesystem | FAILED_PRECONDITION |
/// | A disk is write-protected or ReadOnlyMany and has a journal to replay, as a snapshot of a mounted disk does | The service mounts the disk without the changes in the journal, and logs a warning. Mount the disk once for writing to recover the changes |
/// | A filesystem cannot grow, or the disk is a partition that is too small | NodeExpandVolume returns FAILED_PRECONDITION. Pods start, and the kubelet retries only for the next pod |
/// | An unrelated container has a copy of the host's mounts | Unstaging removes the copy of this volume's mount |
/// | A process has mounted the disk elsewhere, or has a file on it open | Unstaging fails, reports the process, and does not call `release`. New pods on this node can still use the volume |
/// | Something is mounted inside the volume | Unpublishing and unstaging report that mount, and leave it in place |
/// | The filesystem is frozen | Pods can start, unless the volume is a directory on ext4. Unstaging thaws the filesystem with a warning, because nothing could thaw it afterwards |
/// | `find` no longer returns the disk that is mounted | The service unmounts the disk, and remembers it in the link `STAGING_PATH.csi-node-disk` until it is released. While the disk is in use, the volume is neither released nor staged from another device |
/// | The server of a mount has died | The next pod gets a new mount |
/// | A mount does not respond | Stats and publishing fail after the [time limit](Self::time_limit), and one thread keeps waiting. Unpublishing and unstaging detach the mount lazily or stop waiting for its server, but never for a disk. Other volumes are not delayed |
/// | A tool hangs | The service kills the tool after the time limit. Tools on a disk, such as `e2fsck`, may continue as long as they are active |
/// | The driver is killed while a tool runs | The kernel kills the tool, so the tool cannot overlap with the restarted driver. Daemons that a tool has started, such as FUSE servers, keep running |
/// | A step is stuck in the kernel | DEADLINE_EXCEEDED after two minutes. Calls for this volume then return ABORTED until the step ends |
/// | Files exist under a pod's mount point | Unpublishing fails and keeps the files |
/// | Another driver has published a raw block volume as a symbolic link | Publishing replaces the link, and unpublishing removes it |
///
/// # Volume health
///
/// NodeGetVolumeHealth reports these problems:
///
/// | reason | state | cause |
/// |---|---|---|
/// | `MountUnusable` | inaccessible | The filesystem was shut down, lost its server or disk, or was replaced by another mount. |
/// | `NotAnswering` | inaccessible | The mount or disk has not responded for 20 s. |
/// | `NotFound`, `CheckFailed` | inaccessible | The driver cannot find the volume or read its disk. |
/// | `TurnedReadOnly` | degraded | The kernel made the filesystem read-only. |
/// | `FileSystemTooSmall` | degraded | The filesystem has not grown to the size of its disk. |
/// | `StorageUnreachable` | inaccessible | The driver's `Storage::fault` reports unreachable storage. |
/// | `StorageDegraded` | degraded | `Storage::fault` reports degraded storage. |
///
/// For raw block volumes, an unreadable disk is detected, but a detached disk is not.
///
/// A pod keeps the first message of a fault, even if the driver later reports a more exact cause.
///
/// # Limits
///
/// - The service refuses ext4 and XFS for volumes that several nodes use while one writes, unless
///   the disk is [`local`](crate::Disk::local). With ReadOnlyMany, the journal is not replayed, and
///   the journal options of ext4 and the quota options of XFS are dropped.
/// - A killed driver terminates only the tools that it has started itself. Their children, such as
///   the helper `mount.nfs`, terminate with the driver's container or systemd unit. A tool that is
///   in a system call finishes that call first.
/// - The service refuses inline volumes, but supports generic ephemeral volumes.
/// - Other processes on the node can read the arguments of `mount`, including passwords. A password
///   that contains `"` or `,` does not work as a mount option.
/// - Unstaging does not notice a process that only has the device of a raw block volume open.
/// - A read-only raw block volume relies on the container runtime, because the kernel ignores `ro`
///   for device files.
/// - A changed filesystem option has no effect until the volume is staged again. A changed flag,
///   such as `noexec`, applies to the next pod.
/// - If a writable target is published again as read-only, the service mounts it again, although
///   CSI asks for ALREADY_EXISTS. A running pod may use that target, and has to keep running.
/// - Staging and unstaging read the whole mount table. Publishing reads it only for
///   ReadWriteOncePod. Otherwise publishing, unpublishing and stats take the same time with any
///   number of volumes, provided that [`Storage::find`] does too.
/// - A container runtime can remove flags. runc 1.4 drops `noexec`, `nosuid` and `nodev`. It also
///   makes a read-only directory writable unless the pod has `readOnly`, and the service logs a
///   warning for such a pod. A read-only disk stays read-only.
/// - When publishing stages a volume again, [`Storage::attach`] gets the publish secret. If
///   `attach` needs a secret, set both the stage secret and the publish secret in the StorageClass.
pub struct NodeService {
    storage: Arc<dyn Storage>,
    /// The time that a mount, or an external command such as `mkfs`, may hang before its call
    /// fails, and the longest wait for a disk to appear.
    timeout: Duration,
    /// The filesystem type that the Controller service has declared for volumes without `fsType`.
    /// An empty string means ext4.
    default_fs_type: String,
}

impl NodeService {
    /// Creates the service for the volumes of `storage`.
    pub fn new(storage: impl Storage) -> Self {
        Self {
            storage: Arc::new(storage),
            timeout: DEFAULT_TIMEOUT,
            default_fs_type: String::new(),
        }
    }

    /// Sets how long a mount, or an external command such as `mkfs`, may hang before its call
    /// fails, and how long the service waits for a disk to appear. The default is one minute.
    ///
    /// The wait for a disk continues if the kubelet cancels its call, so a limit above the
    /// kubelet's two minutes works too. Meanwhile, calls that change this volume return ABORTED.
    /// Other volumes are not delayed.
    #[must_use]
    pub fn time_limit(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Attaches a volume, and checks, mounts and grows its filesystem.
    ///
    /// # Errors
    ///
    /// - INVALID_ARGUMENT for a wrong mount option or filesystem type.
    /// - FAILED_PRECONDITION if the source does not fit the request, or the disk has unexpected
    ///   content.
    /// - ALREADY_EXISTS if the volume is already staged in an incompatible way.
    /// - DATA_LOSS if the filesystem is damaged.
    /// - UNAVAILABLE or DEADLINE_EXCEEDED for a transient error, or if something may be left to
    ///   clean up.
    /// - The error of [`Storage::attach`], or INTERNAL if a tool fails.
    pub async fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), Status> {
        let default_fs_type = self.default_fs_type.clone();
        let volume = NodeVolume { default_fs_type, ..NodeVolume::parse(request)? };
        stage(&self.storage, &volume, self.timeout).await
    }

    /// Mounts a volume for a pod. Stages the volume again if its staged mount is missing or broken.
    ///
    /// Unlike this method, [`Node::node_publish_volume`] also checks that the kubelet sees the
    /// mount.
    ///
    /// # Errors
    ///
    /// - FAILED_PRECONDITION if the volume was never staged, is write-protected, or is
    ///   ReadWriteOncePod and in use by another pod.
    /// - ALREADY_EXISTS if the target is read-only and the request is for writing.
    /// - UNAVAILABLE or DEADLINE_EXCEEDED for a transient error, or if something may be left to
    ///   clean up.
    /// - INVALID_ARGUMENT for a wrong mount option, and the error of [`Storage::find`].
    pub async fn publish(&self, request: NodePublishVolumeRequest) -> Result<(), Status> {
        self.publish_for(RpcCaller::Unknown, request).await
    }

    /// Publishes a volume, and checks that `caller`, the process that sent the gRPC request, sees
    /// the new mount.
    async fn publish_for(
        &self,
        caller: RpcCaller,
        request: NodePublishVolumeRequest,
    ) -> Result<(), Status> {
        let volume = NodeVolume::parse(NodeStageVolumeRequest {
            volume_id: request.volume_id,
            publish_context: request.publish_context,
            staging_target_path: request.staging_target_path,
            volume_capability: request.volume_capability,
            secrets: request.secrets,
            volume_context: request.volume_context,
        })?;
        let volume = NodeVolume { default_fs_type: self.default_fs_type.clone(), ..volume };
        let path = request.target_path.as_ref();
        let target = PublishTarget { path, is_read_only: request.readonly, caller };
        publish(&self.storage, &volume, &target, self.timeout).await
    }

    /// Grows a volume and its filesystem, and returns the new size in bytes.
    ///
    /// # Errors
    ///
    /// - NOT_FOUND if the volume is not at the path of the request.
    /// - UNAVAILABLE if the disk does not have the new size yet.
    /// - FAILED_PRECONDITION if the filesystem or partition cannot grow.
    /// - The error of [`Storage::expand`].
    pub async fn expand(&self, request: NodeExpandVolumeRequest) -> Result<u64, Status> {
        expand(&*self.storage, request, self.timeout).await
    }

    /// Returns the total, used and available bytes and inodes of a mounted volume.
    ///
    /// # Errors
    ///
    /// NOT_FOUND if the volume is not mounted at the path, and DEADLINE_EXCEEDED if the mount does
    /// not respond.
    pub async fn stats(
        &self,
        request: NodeGetVolumeStatsRequest,
    ) -> Result<Vec<VolumeUsage>, Status> {
        stats(&*self.storage, &request.volume_id, request.volume_path.as_ref(), self.timeout).await
    }

    /// Reports the problems of a volume, its mounts and its disk. Changes nothing.
    pub async fn health(&self, request: NodeGetVolumeHealthRequest) -> VolumeHealth {
        let health_statuses = volume_health(&*self.storage, &request, self.timeout).await;
        VolumeHealth { volume_id: request.volume_id, health_statuses }
    }

    /// Unmounts a volume from a pod, and removes the mount point.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the mount is in use, DEADLINE_EXCEEDED if the unmount hangs, and INTERNAL if
    /// files exist under the mount point.
    pub async fn unpublish(&self, request: NodeUnpublishVolumeRequest) -> Result<(), Status> {
        unpublish(request.target_path.as_ref(), self.timeout)
    }

    /// Unmounts a volume from its staging path, and calls [`Storage::release`] to detach it from
    /// the node.
    ///
    /// # Errors
    ///
    /// FAILED_PRECONDITION or UNAVAILABLE while anything on the node uses the volume's disk, and
    /// DEADLINE_EXCEEDED if the unmount hangs. Also the errors of [`Storage::find`] and
    /// [`Storage::release`].
    pub async fn unstage(&self, request: NodeUnstageVolumeRequest) -> Result<(), Status> {
        let path = request.staging_target_path.as_ref();
        unstage(&*self.storage, &request.volume_id, path, self.timeout).await
    }
}

impl StorageService for NodeService {
    fn add_to(mut self: Box<Self>, plugin: Plugin, declared: &Declared) -> Plugin {
        use NodeCapability::*;
        self.default_fs_type = declared.default_fs_type.clone().unwrap_or_default();
        let mut capabilities = vec![StageUnstageVolume, GetVolumeStats, SingleNodeMultiWriter];
        if declared.expansion.is_some() {
            capabilities.push(ExpandVolume);
        }
        if declared.has_health_calls {
            capabilities.push(GetVolumeHealth);
        }
        plugin.node_with(capabilities, *self)
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Result<Response<NodeStageVolumeResponse>, Status> {
        self.stage(request.into_inner()).await?;
        Ok(Response::new(NodeStageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        self.publish_for(RpcCaller::from_request(&request), request.into_inner()).await?;
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Result<Response<NodeExpandVolumeResponse>, Status> {
        let size = self.expand(request.into_inner()).await?;
        Ok(Response::new(NodeExpandVolumeResponse { capacity_bytes: size.cast_signed() }))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        let usage = self.stats(request.into_inner()).await?;
        Ok(Response::new(NodeGetVolumeStatsResponse { usage }))
    }

    async fn node_get_volume_health(
        &self,
        request: Request<NodeGetVolumeHealthRequest>,
    ) -> Result<Response<NodeGetVolumeHealthResponse>, Status> {
        let volume_health = Some(self.health(request.into_inner()).await);
        Ok(Response::new(NodeGetVolumeHealthResponse { volume_health }))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        self.unpublish(request.into_inner()).await?;
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Result<Response<NodeUnstageVolumeResponse>, Status> {
        self.unstage(request.into_inner()).await?;
        Ok(Response::new(NodeUnstageVolumeResponse {}))
    }
}
