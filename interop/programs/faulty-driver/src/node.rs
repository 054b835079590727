//! Bind mounts, and loop devices for raw block volumes.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use csi_identity::Mounts;
use csi_identity::proto::csi::v1::node_server::Node;
use csi_identity::proto::csi::v1::volume_capability::AccessType;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::*;
use tonic::{Request, Response, Status};

use crate::Fault::*;
use crate::{Driver, NODE};

type Answer<T> = Result<Response<T>, Status>;

const DEVICE: &str = "$(losetup --noheadings --output=NAME --associated $1/data)";

#[tonic::async_trait]
impl Node for Driver {
    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Answer<NodeGetCapabilitiesResponse> {
        use node_service_capability::{Rpc, Type};
        let all = NODE
            .map(|it| NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: it.into() })) });
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities: all.into() }))
    }

    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Answer<NodeStageVolumeResponse> {
        let NodeStageVolumeRequest { volume_id: id, staging_target_path: path, .. } =
            request.into_inner();
        let note = self.dir.join(&id).join("staged");
        if self.data(&id).is_file() {
            self.sh("losetup --find --nooverlap $1/data", &[&id])?;
        } else if !(is_mounted(&path)? || (self.has(StagedOnceForEver) && note.exists())) {
            self.pause(NoLockToMount);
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
        self.sh(
            &format!("for it in {DEVICE}; do losetup --detach $it; done; rm -f $1/staged"),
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
        let (id, staging, target) =
            (&*request.volume_id, &*request.staging_target_path, &*request.target_path);
        let capability = request.volume_capability.unwrap_or_default();
        let is_for_one =
            capability.access_mode.unwrap_or_default().mode() == Mode::SingleNodeSingleWriter;
        if is_mounted(target)? && (staging.is_empty() || !self.has(MountsAgain)) {
            return Ok(Response::new(NodePublishVolumeResponse {}));
        }
        let mounts = Mounts::read()?;
        let has_pod = mounts.iter().any(|it| it.point.ends_with(format!("{id}/mount")));
        if is_for_one && has_pod && !self.has(AcceptsSecondPod) {
            return Err(Status::failed_precondition("another pod has the volume"));
        }
        let Some(AccessType::Mount(mount)) = capability.access_type else {
            self.sh(&format!("touch $2; mount --bind {DEVICE} $2"), &[id, target])?;
            return Ok(Response::new(NodePublishVolumeResponse {}));
        };
        let mut options = if self.has(IgnoresOptions) { Vec::new() } else { mount.mount_flags };
        options
            .push(if request.readonly && !self.has(IgnoresReadonly) { "ro" } else { "rw" }.into());
        if staging.is_empty() {
            self.sh("mkdir -p $1; mount -t tmpfs tmpfs $1", &[target])?;
        } else {
            // The flags are set inside the container, and reach the node with the second mount.
            let script =
                "mkdir -p $2; it=$(mktemp -d -p $1); mount --bind $3 $it; mount --make-private $it
                mount -o remount,bind,$4 $it; mount --bind $it $2; umount $it";
            self.sh(script, &[id, target, staging, &options.join(",")])?;
        }
        if request.readonly && self.has(ReaderMakesAllReadOnly) && has_pod {
            self.sh("for it in $(findmnt -rno TARGET | grep $1/mount | grep -v $2); do umount $it; mount --bind $2 $it; done", &[id, target])?;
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
        if !is_ignored {
            if is_mounted(&target)? {
                self.sh("umount $1", &[&target])?;
            }
            if !self.has(LeavesTarget) {
                self.sh("rm -df $1", &[&target])?;
            }
        }
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Answer<NodeExpandVolumeResponse> {
        let (id, size) = (
            &request.get_ref().volume_id,
            request.get_ref().capacity_range.unwrap_or_default().required_bytes,
        );
        if self.data(id).is_file() && !self.has(DoesNotGrow) {
            self.sh(
                &format!("truncate --size=$2 $1/data; losetup --set-capacity {DEVICE}"),
                &[id, &size.to_string()],
            )?;
        }
        Ok(Response::new(NodeExpandVolumeResponse { capacity_bytes: size }))
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<NodeGetVolumeStatsRequest>,
    ) -> Answer<NodeGetVolumeStatsResponse> {
        // The size that the tests ask for
        let total = if self.has(StatsOfTheDisk) { 1 << 40 } else { 32 << 20 };
        let usage = vec![VolumeUsage {
            unit: volume_usage::Unit::Bytes.into(),
            total,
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
    /// Widens the gap of a race.
    fn pause(&self, fault: crate::Fault) {
        if self.has(fault) {
            sleep(Duration::from_millis(50));
        }
    }
}

fn is_mounted(path: &str) -> Result<bool, Status> {
    Ok(Mounts::read()?.at(Path::new(path)).is_some())
}

fn note(target: &str) -> String {
    format!("{target}.published")
}
