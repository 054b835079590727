//! The Node service of the faulty driver, which uses bind mounts, and loop devices for raw block
//! volumes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use csi_identity::Mounts;
use csi_identity::proto::csi::v1::node_server::Node;
use csi_identity::proto::csi::v1::volume_capability::AccessType;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::*;
use tonic::{Request, Response, Status};

use crate::Fault::*;
use crate::{DEVICE, Driver, NODE, sleep};

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Node for Driver {
    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Answer<NodeGetCapabilitiesResponse> {
        use node_service_capability::{Rpc, Type};
        let all = NODE.map(|capability| NodeServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: capability.into() })),
        });
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities: all.into() }))
    }

    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Answer<NodeStageVolumeResponse> {
        let NodeStageVolumeRequest { volume_id: id, staging_target_path: path, .. } =
            request.into_inner();
        let note = self.dir.join(&id).join("staged");
        if self.attached_node(&id).is_none() && !self.has(AttachDoesNothing) {
            return Err(Status::failed_precondition("the volume is not attached"));
        }
        if self.data(&id).is_file() {
            self.sh("losetup --find --nooverlap $1/data", &[&id])?;
        } else if self.has(StageDoesNothing)
            || is_mounted(&path)?
            || (self.has(StagedOnceForEver) && note.exists())
        {
            return Ok(Response::new(NodeStageVolumeResponse {}));
        } else if self.has(FuseInContainer) {
            self.sh("bindfs $1/data $2", &[&id, &path])?;
        } else if self.has(SharesAPathToStage) {
            self.sh(
                "flock .lock ln -sfn $1/data .next; sleep 0.2; mount --bind .next $2",
                &[&id, &path],
            )?;
        } else {
            self.pause(NoLockToMount);
            self.pause(UnpublishDeletesFiles);
            self.sh("mount --bind $1/data $2; touch $1/staged", &[&id, &path])?;
        }
        Ok(Response::new(NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Answer<NodeUnstageVolumeResponse> {
        let NodeUnstageVolumeRequest { volume_id: id, staging_target_path: path } =
            request.into_inner();
        if is_mounted(&path)? {
            self.sh("umount $1", &[&path])?;
        }
        if self.has(DetachesLate) {
            self.sh(
                &format!("for device in {DEVICE}; do exec 3<$device; sleep 0.5 >&- 2>&- & done"),
                &[&id],
            )?;
        }
        self.sh(
            &format!("for device in {DEVICE}; do losetup --detach $device; done; rm -f $1/staged"),
            &[&id],
        )?;
        if self.has(UnstageLosesData) && self.data(&id).is_dir() {
            self.sh("rm -rf $1/data/*", &[&id])?;
        }
        Ok(Response::new(NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Answer<NodePublishVolumeResponse> {
        let request = request.into_inner();
        let id = request.volume_id.as_str();
        let staging = request.staging_target_path.as_str();
        let target = request.target_path.as_str();
        let capability = request.volume_capability.unwrap_or_default();
        let is_for_one =
            capability.access_mode.unwrap_or_default().mode() == Mode::SingleNodeSingleWriter;
        if is_mounted(target)? && (staging.is_empty() || !self.has(MountsAgain)) {
            return Ok(Response::new(NodePublishVolumeResponse {}));
        }
        let mounts = Mounts::read()?;
        let has_pod = mounts.iter().any(|mount| mount.point.ends_with(format!("{id}/mount")));
        if is_for_one && has_pod && !self.has(AcceptsSecondPod) {
            return Err(Status::failed_precondition("another pod has the volume"));
        }
        if has_pod && !request.readonly && self.has(OneWriter) {
            return Err(Status::failed_precondition("another pod writes to the volume"));
        }
        let Some(AccessType::Mount(mount)) = capability.access_type else {
            if self.has(BlockIsADirectory) {
                self.sh("mkdir -p $2; mount --bind $1/data $2", &[id, target])?;
                return Ok(Response::new(NodePublishVolumeResponse {}));
            }
            self.sh(&format!("touch $2; mount --bind {DEVICE} $2"), &[id, target])?;
            return Ok(Response::new(NodePublishVolumeResponse {}));
        };
        if self.has(OptionsFail) && !mount.mount_flags.is_empty() {
            return Err(Status::internal("mount: exit status 32"));
        }
        self.pause(UnpublishDeletesFiles);
        self.pause(UnpublishDeletesVolume);
        let mut options = if self.has(IgnoresOptions) { Vec::new() } else { mount.mount_flags };
        options
            .push(if request.readonly && !self.has(IgnoresReadonly) { "ro" } else { "rw" }.into());
        if staging.is_empty() && self.has(InlineIsEmpty) {
            fs::create_dir_all(target)?;
        } else if staging.is_empty() {
            self.sh("mkdir -p $1; mount -t tmpfs tmpfs $1", &[target])?;
        } else {
            // The remount sets the mount options only inside the container. The second bind mount
            // then propagates the mount with its options to the node.
            let script =
                "mkdir -p $2; tmp=$(mktemp -d -p $1); mount --bind $3 $tmp; mount --make-private $tmp
                mount -o remount,bind,$4 $tmp; mount --bind $tmp $2; umount $tmp";
            let data = format!("{id}/data");
            let source = if self.has(StageDoesNothing) { &data } else { staging };
            self.sh(script, &[id, target, source, &options.join(",")])?;
        }
        if request.readonly && self.has(ReaderMakesAllReadOnly) && has_pod {
            self.sh("for other in $(findmnt -rno TARGET | grep $1/mount | grep -v $2); do umount $other; mount --bind $2 $other; done", &[id, target])?;
        }
        self.pause(TrustsItsNotes);
        if self.has(TrustsItsNotes) {
            fs::write(note(target), "")?;
        }
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Answer<NodeUnpublishVolumeResponse> {
        let NodeUnpublishVolumeRequest { volume_id: id, target_path: target } =
            request.into_inner();
        let is_ignored = (self.has(TrustsItsNotes)
            && !Path::new(&note(&target)).exists()
            && self.data(&id).is_dir())
            || (self.has(LeavesInlineMount) && !self.data(&id).exists());
        // The kubelet's IDs of inline volumes start with `csi`. Real drivers use this prefix too.
        if id.starts_with("csi") {
            self.sh("rm -rf $1", &[&id])?;
        }
        if !is_ignored {
            if is_mounted(&target)? {
                self.sh("umount $1", &[&target])?;
            }
            if self.has(UnpublishDeletesVolume) && is_mounted(&target)? {
                self.sh("while umount $2; do :; done; rm -rf $1 $2", &[&id, &target])?;
            } else if self.has(UnpublishDeletesFiles) {
                self.sh("rm -rf $1", &[&target])?;
            } else if !self.has(LeavesTarget) {
                self.sh("rm -df $1", &[&target])?;
            }
        }
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Answer<NodeExpandVolumeResponse> {
        let id = &request.get_ref().volume_id;
        let size = request.get_ref().capacity_range.unwrap_or_default().required_bytes;
        if self.data(id).is_file() {
            self.sh(&format!("losetup --set-capacity {DEVICE}"), &[id])?;
        }
        Ok(Response::new(NodeExpandVolumeResponse { capacity_bytes: size }))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Answer<NodeGetVolumeStatsResponse> {
        // The correct total is 32 MiB, because the tests request volumes of that size.
        let total = if self.has(StatsOfTheDisk) { 1 << 40 } else { 32 << 20 };
        let usage = vec![VolumeUsage {
            unit: volume_usage::Unit::Bytes.into(),
            total,
            used: if self.has(ConstantStats) {
                0
            } else {
                self.used_bytes(&request.get_ref().volume_id)?
            },
            ..Default::default()
        }];
        Ok(Response::new(NodeGetVolumeStatsResponse { usage }))
    }

    async fn node_get_volume_health(
        &self,
        _: Request<NodeGetVolumeHealthRequest>,
    ) -> Answer<NodeGetVolumeHealthResponse> {
        if self.has(HealthFails) {
            Err(Status::internal("no answer"))
        } else {
            Ok(Response::new(Default::default()))
        }
    }
}

impl Driver {
    /// Sleeps for 250 ms if the driver has this fault, so that a test reliably hits the race.
    fn pause(&self, fault: crate::Fault) {
        if self.has(fault) {
            sleep(Duration::from_millis(250));
        }
    }
}

fn is_mounted(path: &str) -> Result<bool, Status> {
    Ok(Mounts::read()?.at(Path::new(path)).is_some())
}

/// Returns the path of the file in which the fault `TrustsItsNotes` records a published target.
fn note(target: &str) -> String {
    format!("{target}.published")
}
