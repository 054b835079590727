//! The calls of the provisioner, snapshotter, attacher and resizer. Each is made once, unless it says
//! otherwise.

use std::collections::HashMap;
use std::time::Duration;

use csi_identity::ControllerCapability::{self, PublishUnpublishVolume};
use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use csi_proto::csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use csi_proto::csi::v1::*;
use tonic::Code;

use super::Claim;
use crate::verify::volumes::driver::Capability;
use crate::verify::volumes::outcome::{Step, Stop, ensure};

impl Claim<'_> {
    /// Creates the volume or takes the snapshot, with retries.
    pub(in super::super) fn provide(&self) -> Step {
        self.cluster.driver.retried(|| self.create())
    }

    pub(in super::super) fn create(&self) -> Step {
        self.create_within(self.cluster.driver.options.timeout)
    }

    pub(in super::super) fn create_within(&self, limit: Duration) -> Step {
        let created =
            if self.object.is_snapshot { self.take(limit) } else { self.provision(limit) };
        let mut state = self.object.state.lock();
        match &created {
            Err(error @ Stop::Call { .. }) if !error.is_refusal() => state.is_uncertain = true,
            _ => {}
        }
        state.is_uncertain &= state.ids.is_empty();
        created
    }

    /// Deletes it with retries, under each ID that it has had.
    pub(in super::super) fn delete(&self) -> Step {
        for id in self.ids() {
            self.cluster.driver.retried(|| self.delete_id(&id))?;
        }
        Ok(())
    }

    pub(in super::super) fn delete_id(&self, id: &str) -> Step {
        let driver = &self.cluster.driver;
        if self.object.is_snapshot {
            let request = DeleteSnapshotRequest {
                snapshot_id: id.into(),
                secrets: driver.secrets("snapshotter"),
            };
            driver.call::<()>("Controller/DeleteSnapshot", request)?;
        } else {
            let request = DeleteVolumeRequest {
                volume_id: id.into(),
                secrets: driver.secrets("provisioner"),
            };
            driver.call::<()>("Controller/DeleteVolume", request)?;
        }
        self.object.state.lock().ids.remove(id);
        Ok(())
    }

    /// Does nothing for a plugin that does not attach.
    pub(in super::super) fn attach(&self) -> Step {
        let driver = &self.cluster.driver;
        if !driver.has(PublishUnpublishVolume) || self.object.spec.is_inline {
            return Ok(());
        }
        self.object.state.lock().is_attached = true;
        let request = ControllerPublishVolumeRequest {
            volume_id: self.id(),
            node_id: driver.node.node_id.clone(),
            volume_capability: Some(self.for_controller()),
            readonly: false,
            secrets: driver.secrets("controller-publish"),
            volume_context: self.volume().volume_context,
        };
        let answer: ControllerPublishVolumeResponse =
            driver.call("Controller/ControllerPublishVolume", request)?;
        self.object.state.lock().publish_context = Some(answer.publish_context);
        Ok(())
    }

    pub(in super::super) fn detach(&self) -> Step {
        let driver = &self.cluster.driver;
        if driver.has(PublishUnpublishVolume) {
            let (volume_id, node_id) = (self.id(), driver.node.node_id.clone());
            let secrets = driver.secrets("controller-publish");
            let request = ControllerUnpublishVolumeRequest {
                volume_id,
                node_id,
                secrets,
                ..Default::default()
            };
            driver.call::<()>("Controller/ControllerUnpublishVolume", request)?;
        }
        let mut state = self.object.state.lock();
        (state.is_attached, state.publish_context) = (false, None);
        Ok(())
    }

    /// Returns whether the node has to expand it too.
    pub(in super::super) fn expand_in_controller(&self, size: u64) -> Step<bool> {
        let (driver, required_bytes) = (&self.cluster.driver, size.cast_signed());
        let request = ControllerExpandVolumeRequest {
            volume_id: self.id(),
            capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
            secrets: driver.secrets("controller-expand"),
            volume_capability: Some(self.for_controller()),
        };
        let answer: ControllerExpandVolumeResponse =
            driver.call("Controller/ControllerExpandVolume", request)?;
        let got = answer.capacity_bytes;
        ensure!(got >= required_bytes, "ControllerExpandVolume answers {got} bytes for {size}");
        Ok(answer.node_expansion_required)
    }

    /// ReadWriteOnce is another mode for a service that declares `knows_pods`.
    pub(super) fn capability(&self, knows_pods: Capability) -> VolumeCapability {
        let (driver, spec) = (&self.cluster.driver, &self.object.spec);
        let mode = match driver.has(knows_pods) {
            _ if driver.options.read_write_many && spec.mode.is_none() => {
                Mode::MultiNodeMultiWriter
            }
            true => spec.mode.unwrap_or(Mode::SingleNodeMultiWriter),
            false => Mode::SingleNodeWriter,
        };
        let (fs_type, mut mount_flags) =
            (driver.options.classes.fs_type(), driver.options.classes.mount_options());
        mount_flags.extend(spec.mount_option.map(str::to_owned));
        let access = match spec {
            _ if spec.is_block => AccessType::Block(BlockVolume {}),
            _ if spec.is_inline => AccessType::Mount(MountVolume::default()),
            _ => AccessType::Mount(MountVolume { fs_type, mount_flags, ..MountVolume::default() }),
        };
        VolumeCapability {
            access_type: Some(access),
            access_mode: Some(AccessMode { mode: mode.into() }),
        }
    }

    fn for_controller(&self) -> VolumeCapability {
        self.capability(ControllerCapability::SingleNodeMultiWriter.into())
    }

    /// As with the sidecars' `--extra-create-metadata`.
    fn with_names(
        &self,
        mut parameters: HashMap<String, String>,
        user: &str,
        content: &str,
    ) -> HashMap<String, String> {
        if self.cluster.driver.options.extra_create_metadata {
            let name = &*self.object.name;
            for (kind, key, value) in
                [(user, "name", name), (user, "namespace", "default"), (content, "name", name)]
            {
                parameters.insert(format!("csi.storage.k8s.io/{kind}/{key}"), value.to_owned());
            }
        }
        parameters
    }

    fn provision(&self, limit: Duration) -> Step {
        let (driver, object) = (&self.cluster.driver, &self.object);
        let source = self.source().map(|source| match source.object.is_snapshot {
            true => Type::Snapshot(SnapshotSource { snapshot_id: source.id() }),
            false => Type::Volume(VolumeSource { volume_id: source.id() }),
        });
        let here = Vec::from_iter(
            driver.node.accessible_topology.clone().filter(|it| !it.segments.is_empty()),
        );
        let places = TopologyRequirement { requisite: here.clone(), preferred: here };
        let required_bytes = object.spec.size.unwrap_or(driver.options.size).cast_signed();
        let request = CreateVolumeRequest {
            name: object.name.clone(),
            capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capabilities: vec![self.for_controller()],
            parameters: self.with_names(driver.options.classes.parameters(), "pvc", "pv"),
            secrets: driver.secrets("provisioner"),
            volume_content_source: source.map(|it| VolumeContentSource { r#type: Some(it) }),
            accessibility_requirements: Some(places).filter(|it| !it.requisite.is_empty()),
            ..CreateVolumeRequest::default()
        };
        let answer: CreateVolumeResponse =
            driver.call_within(limit, "Controller/CreateVolume", request)?;
        let volume = answer.volume.unwrap_or_default();
        ensure!(!volume.volume_id.is_empty(), "CreateVolume answers OK without an ID");
        let mut state = object.state.lock();
        state.ids.insert(volume.volume_id.clone());
        state.volume = volume;
        Ok(())
    }

    fn take(&self, limit: Duration) -> Step {
        let driver = &self.cluster.driver;
        let request = CreateSnapshotRequest {
            name: self.object.name.clone(),
            source_volume_id: self.source().map(|it| it.id()).unwrap_or_default(),
            parameters: self.with_names(
                driver.options.classes.snapshot_parameters(),
                "volumesnapshot",
                "volumesnapshotcontent",
            ),
            secrets: driver.secrets("snapshotter"),
            ..CreateSnapshotRequest::default()
        };
        let answer: CreateSnapshotResponse =
            driver.call_within(limit, "Controller/CreateSnapshot", request)?;
        let snapshot = answer.snapshot.unwrap_or_default();
        ensure!(!snapshot.snapshot_id.is_empty(), "CreateSnapshot answers OK without an ID");
        let (mut state, is_ready) = (self.object.state.lock(), snapshot.ready_to_use);
        state.ids.insert(snapshot.snapshot_id.clone());
        state.snapshot = snapshot;
        // The snapshotter repeats the call until then, as after ABORTED.
        let text = "the snapshot does not become ready".to_owned();
        if is_ready { Ok(()) } else { Err(Stop::Call { code: Some(Code::Aborted), text }) }
    }
}
