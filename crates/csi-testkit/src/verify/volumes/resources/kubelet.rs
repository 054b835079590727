//! Makes the Node calls of the kubelet, with the kubelet's paths. Each pod is identified by a
//! number.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use csi_identity::NodeCapability::{SingleNodeMultiWriter, StageUnstageVolume};
use csi_proto::csi::v1::*;

use super::StorageResource;
use crate::verify::volumes::case_error::{CaseError, CaseResult, ensure, not_tested};
use crate::verify::volumes::pod_data::{VolumeData, is_device, unrelated_content};

/// The directory for staging paths and raw block devices, relative to the kubelet's directory.
const PLUGINS: &str = "plugins/kubernetes.io/csi";

impl StorageResource<'_> {
    /// Attaches, stages and publishes the volume for a pod, with retries. Steps that have already
    /// succeeded are skipped.
    pub(in super::super) fn mount(&self, pod: u8) -> CaseResult {
        self.mount_as(pod, false)
    }

    /// Mounts the volume for a pod like [`mount`](Self::mount), but read-only.
    pub(in super::super) fn mount_read_only(&self, pod: u8) -> CaseResult {
        self.mount_as(pod, true)
    }

    /// Stages and publishes the volume again, as a restarted kubelet does that has forgotten its
    /// earlier calls.
    pub(in super::super) fn mount_again(&self, pod: u8, is_read_only: bool) -> CaseResult {
        let mut state = self.entry.state.lock();
        state.is_staged = false;
        state.published_pods.clear();
        drop(state);
        self.mount_as(pod, is_read_only)
    }

    /// Mounts the volume for a pod, with retries, and skips the steps (attach, stage, publish) that
    /// have already succeeded. Then checks that the volume has appeared at the target path, and
    /// that it is not somebody else's volume.
    fn mount_as(&self, pod: u8, is_read_only: bool) -> CaseResult {
        let driver = &self.testbed.driver;
        let target = self.target_path(pod);
        let state = || self.entry.state.lock();
        if state().publish_context.is_none() {
            driver.with_retries(|| self.attach())?;
        }
        if !state().is_staged {
            driver.with_retries(|| self.stage())?;
        }
        if !state().published_pods.contains(&pod) {
            driver.with_retries(|| self.publish(pod, is_read_only))?;
        }
        let hint = driver.mount_helper_hint();
        if self.entry.spec.is_block {
            ensure!(
                is_device(&target),
                "NodePublishVolume returns OK, but the target is not a device{hint}"
            );
        } else if !self.entry.spec.is_inline {
            let is_mounted = !self.testbed.host.mounts(&target).is_empty();
            ensure!(
                is_mounted,
                "NodePublishVolume returns OK, but the node sees no mount at the target{hint}"
            );
        }
        if self.entry.spec.is_inline { Ok(()) } else { self.expect_own_volume(&target) }
    }

    /// Checks that the mounted volume belongs to this test run, because a faulty driver can return
    /// somebody else's volume or device, which must not be changed.
    ///
    /// A new volume must have no content at its first mount, and a loop device must keep its
    /// backing file in later mounts.
    fn expect_own_volume(&self, target: &Path) -> CaseResult {
        let host = &self.testbed.host;
        let state = || self.entry.state.lock();
        let device = host.loop_device_at(target);
        let was_inspected = state().was_inspected;
        if !was_inspected {
            if self.entry.source.is_none()
                && let Some(content) = self.testbed.access_as_pod(target, unrelated_content)?
            {
                state().has_unrelated_content = true;
                return not_tested(format!(
                    "a new volume already has {content}, so it may belong to somebody else; it is \
                     neither changed nor deleted"
                ));
            }
            let mut state = state();
            state.was_inspected = true;
            state.loop_file = device.as_ref().map(|device| device.file.clone());
        }
        let Some(device) = device else { return Ok(()) };
        let is_same = state().loop_file.as_ref().is_some_and(|file| device.has_file(file));
        ensure!(is_same, "a pod gets the loop device of another file, {}", device.file.display());
        host.record_own_device(device);
        Ok(())
    }

    /// Unpublishes the volume for all pods, unstages it and detaches it from the node, with
    /// retries.
    pub(in super::super) fn unmount(&self) -> CaseResult {
        self.unmount_on_node()?;
        let needs_detach = self.entry.state.lock().needs_detach;
        if needs_detach { self.testbed.driver.with_retries(|| self.detach()) } else { Ok(()) }
    }

    /// Unpublishes the volume for all pods and unstages it, with retries. The volume stays
    /// attached.
    pub(in super::super) fn unmount_on_node(&self) -> CaseResult {
        let driver = &self.testbed.driver;
        let state = || self.entry.state.lock();
        let pods = state().pods_to_unpublish.clone();
        for pod in pods {
            driver.with_retries(|| self.unpublish(pod))?;
            self.expect_no_mount(&self.target_path(pod), "NodeUnpublishVolume")?;
        }
        let needs_unstage = state().needs_unstage;
        if needs_unstage && let Some(path) = self.staging_path() {
            driver.with_retries(|| self.unstage())?;
            self.expect_no_mount(&path, "NodeUnstageVolume")?;
        }
        Ok(())
    }

    /// Unmounts all volumes of the test run directly, without calling the driver. Then records that
    /// the volume in `self` is no longer staged or published.
    pub(in super::super) fn unmount_by_force(&self) {
        self.testbed.host.unmount_all();
        let mut state = self.entry.state.lock();
        state.is_staged = false;
        state.published_pods.clear();
    }

    /// Tries once to mount a deleted volume read-only, and returns the data that a pod finds in it.
    /// Call this only if the storage system cannot have given the ID to another volume.
    pub(in super::super) fn read_deleted(&self) -> CaseResult<VolumeData> {
        let mounted =
            self.attach().and_then(|()| self.stage()).and_then(|()| self.publish(0, true));
        let found = mounted.and_then(|()| self.read(0));
        self.testbed.driver.during_cleanup(|| {
            // The driver may return NOT_FOUND for each of these calls.
            let state = || self.entry.state.lock();
            if !state().pods_to_unpublish.is_empty() {
                let _ = self.unpublish(0);
            }
            if state().needs_unstage {
                let _ = self.unstage();
            }
            let _ = self.detach();
            self.unmount_by_force();
            state().pods_to_unpublish.clear();
            state().needs_unstage = false;
            state().needs_detach = false;
            state().publish_context = None;
            // Some drivers create a missing volume when they mount it, so it is deleted again.
            if found.as_ref().is_ok_and(VolumeData::is_empty)
                && self.id().contains(&self.testbed.tag)
            {
                let _ = self.delete_id(&self.id());
            }
        });
        found
    }

    /// Calls NodeStageVolume once. Does nothing for an inline volume, or if the driver does not
    /// stage volumes.
    pub(in super::super) fn stage(&self) -> CaseResult {
        let Some(path) = self.staging_path() else { return Ok(()) };
        let driver = &self.testbed.driver;
        self.entry.state.lock().needs_unstage = true;
        // Creating the directory fails if a dead mount is there. The kubelet ignores that error
        // too.
        let _ = fs::create_dir_all(&path);
        let request = NodeStageVolumeRequest {
            volume_id: self.id(),
            publish_context: self.publish_context(),
            staging_target_path: path.display().to_string(),
            volume_capability: Some(self.node_volume_capability()),
            secrets: driver.secrets("NodeStageVolume"),
            volume_context: self.csi_volume().volume_context,
        };
        driver.call::<()>("Node/NodeStageVolume", request)?;
        self.entry.state.lock().is_staged = true;
        Ok(())
    }

    /// Calls NodePublishVolume once for a pod.
    pub(in super::super) fn publish(&self, pod: u8, readonly: bool) -> CaseResult {
        let driver = &self.testbed.driver;
        let target = self.target_path(pod);
        self.entry.state.lock().pods_to_unpublish.insert(pod);
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        let request = NodePublishVolumeRequest {
            volume_id: self.id(),
            publish_context: self.publish_context(),
            staging_target_path: self.staging_path_for_request(),
            target_path: self.target_path_for_request(pod),
            volume_capability: Some(self.node_volume_capability()),
            readonly,
            secrets: driver.secrets("NodePublishVolume"),
            volume_context: self.volume_context_for_pod(pod),
        };
        driver.call::<()>("Node/NodePublishVolume", request)?;
        self.entry.state.lock().published_pods.insert(pod);
        Ok(())
    }

    /// Calls NodeUnpublishVolume once for a pod.
    pub(in super::super) fn unpublish(&self, pod: u8) -> CaseResult {
        self.entry.state.lock().published_pods.remove(&pod);
        let request = NodeUnpublishVolumeRequest {
            volume_id: self.id(),
            target_path: self.target_path_for_request(pod),
        };
        self.testbed.driver.call::<()>("Node/NodeUnpublishVolume", request)?;
        self.entry.state.lock().pods_to_unpublish.remove(&pod);
        Ok(())
    }

    /// Calls NodeUnstageVolume once. Does nothing if the volume has no staging path.
    pub(in super::super) fn unstage(&self) -> CaseResult {
        let Some(path) = self.staging_path() else { return Ok(()) };
        self.entry.state.lock().is_staged = false;
        let request = NodeUnstageVolumeRequest {
            volume_id: self.id(),
            staging_target_path: path.display().to_string(),
        };
        self.testbed.driver.call::<()>("Node/NodeUnstageVolume", request)?;
        self.entry.state.lock().needs_unstage = false;
        Ok(())
    }

    /// Calls NodeExpandVolume once, with the target path of the first pod (number 0).
    pub(in super::super) fn expand_on_node(&self, size: u64) -> CaseResult {
        let request = NodeExpandVolumeRequest {
            volume_id: self.id(),
            volume_path: self.target_path_for_request(0),
            capacity_range: Some(CapacityRange {
                required_bytes: size.cast_signed(),
                limit_bytes: 0,
            }),
            staging_target_path: self.staging_path_for_request(),
            volume_capability: Some(self.node_volume_capability()),
            secrets: self.testbed.driver.secrets("NodeExpandVolume"),
        };
        self.testbed.driver.call("Node/NodeExpandVolume", request)
    }

    /// Returns the path at which the volume is published for a pod.
    pub(in super::super) fn target_path(&self, pod: u8) -> PathBuf {
        let root = &self.testbed.host.root;
        let name = &self.entry.name;
        let pod_uid = self.pod_uid(pod);
        if self.entry.spec.is_block {
            root.join(format!("{PLUGINS}/volumeDevices/publish/{name}/{pod_uid}"))
        } else {
            root.join(format!("pods/{pod_uid}/volumes/kubernetes.io~csi/{name}/mount"))
        }
    }

    /// Returns the path at which the volume is staged, or `None` if the volume is never staged. The
    /// path has the volume's name where a real kubelet uses a hash of the ID.
    pub(in super::super) fn staging_path(&self) -> Option<PathBuf> {
        let driver = &self.testbed.driver;
        let name = &self.entry.name;
        if !driver.declares(StageUnstageVolume) || self.entry.spec.is_inline {
            return None;
        }
        let path = if self.entry.spec.is_block {
            format!("{PLUGINS}/volumeDevices/staging/{name}")
        } else {
            // An invalid driver name must not lead out of the directory. Other rules report the
            // name.
            let driver_name = driver.info.name.replace('/', "~");
            format!("{PLUGINS}/{}/{name}/globalmount", driver_name.trim_matches('.'))
        };
        Some(self.testbed.host.root.join(path))
    }

    /// Returns the target path of a pod as a string for a request.
    pub(in super::super) fn target_path_for_request(&self, pod: u8) -> String {
        self.target_path(pod).display().to_string()
    }

    /// Returns the staging path as a string for a request. The string is empty if the volume is
    /// never staged.
    pub(in super::super) fn staging_path_for_request(&self) -> String {
        self.staging_path().unwrap_or_default().display().to_string()
    }

    /// Fails if something is still mounted at `path` after `rpc` has returned OK.
    fn expect_no_mount(&self, path: &Path, rpc: &str) -> CaseResult {
        if !self.testbed.host.mounts(path).is_empty() {
            let hint = self.testbed.driver.mount_helper_hint();
            return Err(CaseError::wrong_response(rpc, &format!("OK, but leaves a mount{hint}")));
        }
        Ok(())
    }

    /// Returns the volume context for NodePublishVolume. Like the kubelet, this adds information
    /// about the pod only for an inline volume, or if the CSIDriver sets `podInfoOnMount`.
    fn volume_context_for_pod(&self, pod: u8) -> HashMap<String, String> {
        let driver = &self.testbed.driver;
        let is_inline = self.entry.spec.is_inline;
        if !is_inline && !driver.settings.has_pod_info {
            return self.csi_volume().volume_context;
        }
        let name = &self.entry.name;
        let uid = self.pod_uid(pod);
        let pod_info = [
            ("ephemeral", if is_inline { "true" } else { "false" }),
            ("pod.name", name),
            ("pod.namespace", "default"),
            ("pod.uid", &uid),
            ("serviceAccount.name", "default"),
        ];
        let pod_info =
            pod_info.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned()));
        let mut context = self.csi_volume().volume_context;
        if is_inline {
            context.extend(driver.options.inline.iter().flatten().cloned());
        }
        context.extend(pod_info);
        context
    }

    /// Returns a UID for a pod that is unique to this volume and pod number.
    fn pod_uid(&self, pod: u8) -> String {
        let number = self.entry.name.rsplit('-').next().unwrap_or_default();
        format!("00000000-0000-4000-8000-{number:0>10}{pod:02}")
    }

    fn publish_context(&self) -> HashMap<String, String> {
        self.entry.state.lock().publish_context.clone().unwrap_or_default()
    }

    fn node_volume_capability(&self) -> VolumeCapability {
        self.volume_capability(SingleNodeMultiWriter.into())
    }
}
