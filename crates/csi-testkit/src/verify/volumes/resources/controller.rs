//! Makes the Controller calls of the provisioner, snapshotter, attacher and resizer. A method calls
//! the driver only once, unless its documentation mentions retries.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use csi_identity::ControllerCapability::{self, PublishUnpublishVolume};
use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use csi_proto::csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use csi_proto::csi::v1::*;
use tonic::Code;

use super::{StorageResource, Testbed};
use crate::verify::volumes::capability::Capability;
use crate::verify::volumes::case_error::{CaseError, CaseResult, ensure};
use crate::verify::volumes::driver::FIRST_BACKOFF;

impl Testbed {
    /// Calls DeleteVolume or DeleteSnapshot. Call this only for an ID that surely belongs to this
    /// test run.
    pub(in super::super) fn delete(&self, is_snapshot: bool, id: &str) -> CaseResult {
        let driver = &self.driver;
        if is_snapshot {
            let secrets = driver.secrets("DeleteSnapshot");
            driver.call(
                "Controller/DeleteSnapshot",
                DeleteSnapshotRequest { snapshot_id: id.into(), secrets },
            )
        } else {
            let secrets = driver.secrets("DeleteVolume");
            driver.call(
                "Controller/DeleteVolume",
                DeleteVolumeRequest { volume_id: id.into(), secrets },
            )
        }
    }
}

impl StorageResource<'_> {
    /// Creates the volume or snapshot with retries, unless the last create call has succeeded.
    pub(in super::super) fn ensure_created(&self) -> CaseResult {
        let state = self.entry.state.lock();
        let exists = !state.ids.is_empty() && state.failed_at.is_none();
        drop(state);
        if exists { Ok(()) } else { self.create_with_retries() }
    }

    /// Creates the volume or snapshot with retries. If the last create call has just failed, this
    /// first waits for the rest of the backoff.
    pub(in super::super) fn create_with_retries(&self) -> CaseResult {
        let failed_at = self.entry.state.lock().failed_at;
        let backoff = failed_at.map(|time| FIRST_BACKOFF.saturating_sub(time.elapsed()));
        self.testbed.driver.sleep_unless_stopped(backoff.unwrap_or_default())?;
        self.testbed.driver.with_retries(|| self.create())
    }

    /// Calls CreateVolume or CreateSnapshot once, with the default timeout.
    pub(in super::super) fn create(&self) -> CaseResult {
        self.create_with_timeout(self.testbed.driver.options.timeout)
    }

    /// Calls CreateVolume or CreateSnapshot once, with this timeout. If the outcome of the call is
    /// unknown, this records that the volume or snapshot may exist.
    pub(in super::super) fn create_with_timeout(&self, timeout: Duration) -> CaseResult {
        self.entry.state.lock().running_creates += 1;
        let created = if self.entry.is_snapshot {
            self.call_create_snapshot(timeout)
        } else {
            self.call_create_volume(timeout)
        };
        let mut state = self.entry.state.lock();
        state.running_creates -= 1;
        state.failed_at = created.is_err().then(Instant::now);
        state.may_exist_without_id |=
            matches!(&created, Err(error @ CaseError::CallFailed { .. }) if !error.is_final());
        state.may_exist_without_id &= state.ids.is_empty();
        created
    }

    /// Records that the failed create call has not created this volume or snapshot. Otherwise, the
    /// cleanup would repeat the call to learn an ID to delete. Call this if the source to copy from
    /// was already deleted.
    pub(in super::super) fn mark_as_not_created(&self) {
        self.entry.state.lock().may_exist_without_id = false;
    }

    /// Deletes the volume or snapshot with retries, under each ID that the driver has returned for
    /// it.
    pub(in super::super) fn delete(&self) -> CaseResult {
        for id in self.ids() {
            self.testbed.driver.with_retries(|| self.delete_id(&id))?;
        }
        Ok(())
    }

    /// Calls DeleteVolume or DeleteSnapshot once for this ID, and records the deletion.
    pub(in super::super) fn delete_id(&self, id: &str) -> CaseResult {
        self.testbed.delete(self.entry.is_snapshot, id)?;
        let mut state = self.entry.state.lock();
        state.ids.remove(id);
        state.deleted.insert(id.to_owned());
        Ok(())
    }

    /// Attaches the volume to the driver's node with ControllerPublishVolume. Does nothing for an
    /// inline volume, or if the driver does not attach volumes.
    pub(in super::super) fn attach(&self) -> CaseResult {
        let driver = &self.testbed.driver;
        if !driver.declares(PublishUnpublishVolume) || self.entry.spec.is_inline {
            return Ok(());
        }
        self.entry.state.lock().needs_detach = true;
        let request = ControllerPublishVolumeRequest {
            volume_id: self.id(),
            node_id: driver.node.node_id.clone(),
            volume_capability: Some(self.controller_volume_capability()),
            readonly: false,
            secrets: driver.secrets("ControllerPublishVolume"),
            volume_context: self.csi_volume().volume_context,
        };
        let response: ControllerPublishVolumeResponse =
            driver.call("Controller/ControllerPublishVolume", request)?;
        self.entry.state.lock().publish_context = Some(response.publish_context);
        Ok(())
    }

    /// Calls ControllerUnpublishVolume for this node ID, without changing the recorded state.
    pub(in super::super) fn detach_from(&self, node_id: &str) -> CaseResult {
        let driver = &self.testbed.driver;
        let request = ControllerUnpublishVolumeRequest {
            volume_id: self.id(),
            node_id: node_id.to_owned(),
            secrets: driver.secrets("ControllerUnpublishVolume"),
            ..Default::default()
        };
        driver.call("Controller/ControllerUnpublishVolume", request)
    }

    /// Detaches the volume from the driver's node, if the driver attaches volumes.
    pub(in super::super) fn detach(&self) -> CaseResult {
        let driver = &self.testbed.driver;
        if driver.declares(PublishUnpublishVolume) {
            self.detach_from(&driver.node.node_id)?;
        }
        let mut state = self.entry.state.lock();
        state.needs_detach = false;
        state.publish_context = None;
        Ok(())
    }

    /// Whether ValidateVolumeCapabilities finds a volume with this ID, which means that it does not
    /// return NOT_FOUND.
    pub(in super::super) fn is_found_by_validate(&self, id: &str) -> CaseResult<bool> {
        let driver = &self.testbed.driver;
        let request = ValidateVolumeCapabilitiesRequest {
            volume_id: id.to_owned(),
            volume_context: self.csi_volume().volume_context,
            volume_capabilities: vec![self.controller_volume_capability()],
            secrets: driver.secrets("CreateVolume"),
            ..Default::default()
        };
        match driver.call::<()>("Controller/ValidateVolumeCapabilities", request) {
            Err(error) if error.code() == Some(Code::NotFound) => Ok(false),
            response => response.map(|()| true),
        }
    }

    /// Calls ControllerExpandVolume with this size. Returns whether the volume also needs
    /// NodeExpandVolume.
    pub(in super::super) fn expand_in_controller(&self, size: u64) -> CaseResult<bool> {
        let driver = &self.testbed.driver;
        let required_bytes = size.cast_signed();
        let request = ControllerExpandVolumeRequest {
            volume_id: self.id(),
            capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
            secrets: driver.secrets("ControllerExpandVolume"),
            volume_capability: Some(self.controller_volume_capability()),
        };
        let response: ControllerExpandVolumeResponse =
            driver.call("Controller/ControllerExpandVolume", request)?;
        let got = response.capacity_bytes;
        ensure!(got >= required_bytes, "ControllerExpandVolume returns {got} bytes for {size}");
        Ok(response.node_expansion_required)
    }

    /// Returns the access type and access mode for a request about this volume.
    ///
    /// `multi_writer` is the capability SINGLE_NODE_MULTI_WRITER of the service that gets the
    /// request. As in Kubernetes, the CSI access mode for ReadWriteOnce depends on whether the
    /// driver declares that capability.
    pub(super) fn volume_capability(&self, multi_writer: Capability) -> VolumeCapability {
        let driver = &self.testbed.driver;
        let spec = &self.entry.spec;
        let mode = if driver.options.read_write_many && spec.mode.is_none() {
            Mode::MultiNodeMultiWriter
        } else if driver.declares(multi_writer) {
            spec.mode.unwrap_or(Mode::SingleNodeMultiWriter)
        } else {
            Mode::SingleNodeWriter
        };
        let access = if spec.is_block {
            AccessType::Block(BlockVolume {})
        } else if spec.is_inline {
            AccessType::Mount(MountVolume::default())
        } else {
            let fs_type = driver.settings.fs_type.clone();
            let mut mount_flags = driver.settings.mount_options.clone();
            mount_flags.extend(spec.mount_option.map(str::to_owned));
            AccessType::Mount(MountVolume { fs_type, mount_flags, ..MountVolume::default() })
        };
        VolumeCapability {
            access_type: Some(access),
            access_mode: Some(AccessMode { mode: mode.into() }),
        }
    }

    fn controller_volume_capability(&self) -> VolumeCapability {
        self.volume_capability(ControllerCapability::SingleNodeMultiWriter.into())
    }

    /// Adds the parameters that the sidecars add with `--extra-create-metadata`, if the options
    /// request them. For a volume, `namespaced_kind` is `pvc` and `cluster_kind` is `pv`, as in the
    /// key `csi.storage.k8s.io/pvc/name`.
    fn with_create_metadata(
        &self,
        mut parameters: HashMap<String, String>,
        namespaced_kind: &str,
        cluster_kind: &str,
    ) -> HashMap<String, String> {
        if self.testbed.driver.options.extra_create_metadata {
            let name = &*self.entry.name;
            for (kind, key, value) in [
                (namespaced_kind, "name", name),
                (namespaced_kind, "namespace", "default"),
                (cluster_kind, "name", name),
            ] {
                parameters.insert(format!("csi.storage.k8s.io/{kind}/{key}"), value.to_owned());
            }
        }
        parameters
    }

    /// Calls CreateVolume once, and records the volume that the driver returns.
    fn call_create_volume(&self, timeout: Duration) -> CaseResult {
        let driver = &self.testbed.driver;
        let entry = &self.entry;
        let source = self.source().map(|source| {
            if source.entry.is_snapshot {
                Type::Snapshot(SnapshotSource { snapshot_id: source.id() })
            } else {
                Type::Volume(VolumeSource { volume_id: source.id() })
            }
        });
        let node_topology = driver
            .node
            .accessible_topology
            .clone()
            .filter(|topology| !topology.segments.is_empty());
        let accessibility_requirements = node_topology.map(|topology| TopologyRequirement {
            requisite: vec![topology.clone()],
            preferred: vec![topology],
        });
        let required_bytes = entry.spec.size.unwrap_or(driver.options.size).cast_signed();
        let request = CreateVolumeRequest {
            name: entry.name.clone(),
            capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capabilities: vec![self.controller_volume_capability()],
            parameters: self.with_create_metadata(driver.settings.parameters.clone(), "pvc", "pv"),
            secrets: driver.secrets("CreateVolume"),
            volume_content_source: source
                .map(|source| VolumeContentSource { r#type: Some(source) }),
            accessibility_requirements,
            ..CreateVolumeRequest::default()
        };
        let response: CreateVolumeResponse =
            driver.call_with_timeout(timeout, "Controller/CreateVolume", request)?;
        let volume = response.volume.unwrap_or_default();
        if volume.volume_id.is_empty() {
            return Err(CaseError::wrong_response("CreateVolume", "OK without an ID"));
        }
        let mut state = entry.state.lock();
        state.ids.insert(volume.volume_id.clone());
        state.volume = volume;
        Ok(())
    }

    /// Calls CreateSnapshot once, and records the snapshot that the driver returns. A snapshot that
    /// is not ready yet counts as a failed call.
    fn call_create_snapshot(&self, timeout: Duration) -> CaseResult {
        let driver = &self.testbed.driver;
        let request = CreateSnapshotRequest {
            name: self.entry.name.clone(),
            source_volume_id: self.source().map(|source| source.id()).unwrap_or_default(),
            parameters: self.with_create_metadata(
                driver.settings.snapshot_parameters.clone(),
                "volumesnapshot",
                "volumesnapshotcontent",
            ),
            secrets: driver.secrets("CreateSnapshot"),
            ..CreateSnapshotRequest::default()
        };
        let response: CaseResult<CreateSnapshotResponse> =
            driver.call_with_timeout(timeout, "Controller/CreateSnapshot", request);
        if let last @ (None | Some(Err(_))) = &mut *self.testbed.snapshot_result.lock() {
            *last = Some(response.clone().map(drop));
        }
        let snapshot = response?.snapshot.unwrap_or_default();
        if snapshot.snapshot_id.is_empty() {
            return Err(CaseError::wrong_response("CreateSnapshot", "OK without an ID"));
        }
        let is_ready = snapshot.ready_to_use;
        let mut state = self.entry.state.lock();
        state.ids.insert(snapshot.snapshot_id.clone());
        state.snapshot = snapshot;
        if is_ready {
            return Ok(());
        }
        // The snapshotter repeats the call until the snapshot is ready, as it does after ABORTED.
        Err(CaseError::CallFailed {
            rpc: "CreateSnapshot".to_owned(),
            code: Some(Code::Aborted),
            message: String::new(),
            text: "the snapshot does not become ready".to_owned(),
        })
    }
}
