//! The calls of the kubelet, with its paths. Pods have numbers.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use csi_identity::NodeCapability::{SingleNodeMultiWriter, StageUnstageVolume};
use csi_proto::csi::v1::*;

use super::Resource;
use crate::verify::volumes::case_error::{Step, Stop, ensure, not_tested};
use crate::verify::volumes::pod_data::{Data, foreign_content, is_device};

const PLUGINS: &str = "plugins/kubernetes.io/csi";

impl Resource<'_> {
    /// Makes the calls that a pod still needs to start, with retries.
    pub(in super::super) fn mount(&self, pod: u8) -> Step {
        self.mount_as(pod, false)
    }

    /// Like `mount` for a kubelet that has restarted, and has forgotten which calls have succeeded.
    pub(in super::super) fn mount_again(&self, pod: u8, is_read_only: bool) -> Step {
        let mut state = self.object.state.lock();
        state.has_staged = false;
        state.published.clear();
        drop(state);
        self.mount_as(pod, is_read_only)
    }

    pub(in super::super) fn mount_as(&self, pod: u8, is_read_only: bool) -> Step {
        let driver = &self.testbed.driver;
        let target = self.target(pod);
        let state = || self.object.state.lock();
        if state().publish_context.is_none() {
            driver.retried(|| self.attach())?;
        }
        if !state().has_staged {
            driver.retried(|| self.stage())?;
        }
        if !state().published.contains(&pod) {
            driver.retried(|| self.publish(pod, is_read_only))?;
        }
        if self.object.spec.is_block {
            ensure!(
                is_device(&target),
                "NodePublishVolume returns OK, but the target is not a device"
            );
        } else if !self.object.spec.is_inline {
            let is_mounted = !self.testbed.machine.mounts(&target).is_empty();
            ensure!(
                is_mounted,
                "NodePublishVolume returns OK, but the node sees no mount at the target"
            );
        }
        if self.object.spec.is_inline { Ok(()) } else { self.expect_ours(&target) }
    }

    /// A faulty driver can give us the volume or the device of somebody else, which we must not change.
    fn expect_ours(&self, target: &Path) -> Step {
        let (machine, state) = (&self.testbed.machine, || self.object.state.lock());
        let (device, was_seen) = (machine.device_at(target), state().was_seen);
        if !was_seen {
            if self.object.source.is_none()
                && let Some(content) = self.testbed.as_pod(target, foreign_content)?
            {
                state().is_foreign = true;
                return not_tested(format!(
                    "a new volume already has {content}, so it may belong to somebody else; it is neither changed nor deleted"
                ));
            }
            let mut state = state();
            (state.was_seen, state.image) = (true, device.as_ref().map(|it| it.file.clone()));
        }
        let Some(device) = device else { return Ok(()) };
        let is_same = state().image.as_ref().is_some_and(|image| device.has_file(image));
        ensure!(is_same, "a pod gets the loop device of another file, {}", device.file.display());
        machine.note_device(device);
        Ok(())
    }

    /// Terminates all its pods and detaches it from the node, with retries.
    pub(in super::super) fn unmount(&self) -> Step {
        self.unmount_on_node()?;
        let is_attached = self.object.state.lock().is_attached;
        if is_attached { self.testbed.driver.retried(|| self.detach()) } else { Ok(()) }
    }

    /// Like `unmount`, but the volume stays attached.
    pub(in super::super) fn unmount_on_node(&self) -> Step {
        let driver = &self.testbed.driver;
        let state = || self.object.state.lock();
        let pods = state().pods.clone();
        for pod in pods {
            driver.retried(|| self.unpublish(pod))?;
            self.expect_no_mount(&self.target(pod), "NodeUnpublishVolume")?;
        }
        if let Some(path) = self.staging_path().filter(|_| state().is_staged) {
            driver.retried(|| self.unstage())?;
            self.expect_no_mount(&path, "NodeUnstageVolume")?;
        }
        Ok(())
    }

    /// Removes the mounts of all volumes, and forgets those of this volume.
    pub(in super::super) fn unmount_by_force(&self) {
        self.testbed.machine.unmount_all();
        let mut state = self.object.state.lock();
        state.has_staged = false;
        state.published.clear();
    }

    /// Tries once to mount a deleted volume for reading, and returns what a pod finds in it. Call this
    /// only if no other volume can have got its ID.
    pub(in super::super) fn read_deleted(&self) -> Step<Data> {
        let mounted =
            self.attach().and_then(|()| self.stage()).and_then(|()| self.publish(0, true));
        let found = mounted.and_then(|()| self.read(0));
        self.testbed.driver.cleaning(|| {
            // The driver may return NOT_FOUND for each of these calls.
            let state = || self.object.state.lock();
            if !state().pods.is_empty() {
                let _ = self.unpublish(0);
            }
            if state().is_staged {
                let _ = self.unstage();
            }
            let _ = self.detach();
            self.unmount_by_force();
            state().pods.clear();
            state().is_staged = false;
            state().is_attached = false;
            state().publish_context = None;
            // Some drivers create a missing volume when they mount it, so it is deleted again.
            if found.as_ref().is_ok_and(Data::is_empty) && self.id().contains(&self.testbed.tag) {
                let _ = self.delete_id(&self.id());
            }
        });
        found
    }

    /// Does nothing for a driver that does not stage.
    pub(in super::super) fn stage(&self) -> Step {
        let (Some(path), driver) = (self.staging_path(), &self.testbed.driver) else {
            return Ok(());
        };
        self.object.state.lock().is_staged = true;
        // It fails for a dead mount, and the kubelet goes on.
        let _ = fs::create_dir_all(&path);
        let request = NodeStageVolumeRequest {
            volume_id: self.id(),
            publish_context: self.publish_context(),
            staging_target_path: text(Some(path)),
            volume_capability: Some(self.for_node()),
            secrets: driver.secrets("NodeStageVolume"),
            volume_context: self.volume().volume_context,
        };
        driver.call::<()>("Node/NodeStageVolume", request)?;
        self.object.state.lock().has_staged = true;
        Ok(())
    }

    pub(in super::super) fn publish(&self, pod: u8, readonly: bool) -> Step {
        let (driver, target) = (&self.testbed.driver, self.target(pod));
        self.object.state.lock().pods.insert(pod);
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        let request = NodePublishVolumeRequest {
            volume_id: self.id(),
            publish_context: self.publish_context(),
            staging_target_path: text(self.staging_path()),
            target_path: text(Some(target.clone())),
            volume_capability: Some(self.for_node()),
            readonly,
            secrets: driver.secrets("NodePublishVolume"),
            volume_context: self.context_for(pod),
        };
        driver.call::<()>("Node/NodePublishVolume", request)?;
        self.object.state.lock().published.insert(pod);
        Ok(())
    }

    pub(in super::super) fn unpublish(&self, pod: u8) -> Step {
        self.object.state.lock().published.remove(&pod);
        let request = NodeUnpublishVolumeRequest {
            volume_id: self.id(),
            target_path: text(Some(self.target(pod))),
        };
        self.testbed.driver.call::<()>("Node/NodeUnpublishVolume", request)?;
        self.object.state.lock().pods.remove(&pod);
        Ok(())
    }

    pub(in super::super) fn unstage(&self) -> Step {
        let Some(path) = self.staging_path() else { return Ok(()) };
        self.object.state.lock().has_staged = false;
        let request = NodeUnstageVolumeRequest {
            volume_id: self.id(),
            staging_target_path: text(Some(path)),
        };
        self.testbed.driver.call::<()>("Node/NodeUnstageVolume", request)?;
        self.object.state.lock().is_staged = false;
        Ok(())
    }

    /// For the volume of pod 0.
    pub(in super::super) fn expand_on_node(&self, size: u64) -> Step {
        let request = NodeExpandVolumeRequest {
            volume_id: self.id(),
            volume_path: text(Some(self.target(0))),
            capacity_range: Some(CapacityRange {
                required_bytes: size.cast_signed(),
                limit_bytes: 0,
            }),
            staging_target_path: text(self.staging_path()),
            volume_capability: Some(self.for_node()),
            secrets: self.testbed.driver.secrets("NodeExpandVolume"),
        };
        self.testbed.driver.call("Node/NodeExpandVolume", request)
    }

    pub(in super::super) fn target(&self, pod: u8) -> PathBuf {
        let (root, name, pod) = (&self.testbed.machine.root, &self.object.name, self.pod_uid(pod));
        match self.object.spec.is_block {
            true => root.join(format!("{PLUGINS}/volumeDevices/publish/{name}/{pod}")),
            false => root.join(format!("pods/{pod}/volumes/kubernetes.io~csi/{name}/mount")),
        }
    }

    /// The kubelet has a hash of the ID where this has the name.
    pub(in super::super) fn staging_path(&self) -> Option<PathBuf> {
        let (driver, name, spec) = (&self.testbed.driver, &self.object.name, &self.object.spec);
        let path = match spec.is_block {
            true => format!("{PLUGINS}/volumeDevices/staging/{name}"),
            // Other rules are about a name that leads out of the directory.
            false => format!(
                "{PLUGINS}/{}/{name}/globalmount",
                driver.info.name.replace('/', "~").trim_matches('.')
            ),
        };
        (driver.has(StageUnstageVolume) && !spec.is_inline)
            .then(|| self.testbed.machine.root.join(path))
    }

    /// The target of pod 0 and the staging path, as requests have them.
    pub(in super::super) fn paths(&self) -> (String, String) {
        (text(Some(self.target(0))), text(self.staging_path()))
    }

    fn expect_no_mount(&self, path: &Path, call: &str) -> Step {
        if !self.testbed.machine.mounts(path).is_empty() {
            return Err(Stop::wrong_response(call, "OK, but leaves a mount"));
        }
        Ok(())
    }

    /// The kubelet says who the pod is only if the CSIDriver asks for it, as those for inline volumes do.
    fn context_for(&self, pod: u8) -> HashMap<String, String> {
        let driver = &self.testbed.driver;
        let is_inline = self.object.spec.is_inline;
        if !is_inline && !driver.settings.has_pod_info {
            return self.volume().volume_context;
        }
        let (name, uid) = (&self.object.name, self.pod_uid(pod));
        let facts = [
            ("ephemeral", if is_inline { "true" } else { "false" }),
            ("pod.name", name),
            ("pod.namespace", "default"),
            ("pod.uid", &uid),
            ("serviceAccount.name", "default"),
        ];
        let facts =
            facts.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned()));
        let attributes = driver.options.inline.iter().flatten().filter(|_| is_inline).cloned();
        self.volume().volume_context.into_iter().chain(attributes).chain(facts).collect()
    }

    fn pod_uid(&self, pod: u8) -> String {
        let number = self.object.name.rsplit('-').next().unwrap_or_default();
        format!("00000000-0000-4000-8000-{number:0>10}{pod:02}")
    }

    fn publish_context(&self) -> HashMap<String, String> {
        self.object.state.lock().publish_context.clone().unwrap_or_default()
    }

    fn for_node(&self) -> VolumeCapability {
        self.capability(SingleNodeMultiWriter.into())
    }
}

fn text(path: Option<PathBuf>) -> String {
    path.unwrap_or_default().display().to_string()
}
