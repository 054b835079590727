//! The calls of the kubelet, with its paths. Pods have numbers.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use csi_identity::NodeCapability::{SingleNodeMultiWriter, StageUnstageVolume};
use csi_proto::csi::v1::*;

use super::Claim;
use crate::verify::volumes::data::{foreign_content, is_device};
use crate::verify::volumes::outcome::{Step, ensure, not_tested};

const PLUGINS: &str = "plugins/kubernetes.io/csi";

impl Claim<'_> {
    /// All that a pod needs to start, with retries.
    pub(in super::super) fn mount(&self, pod: u8) -> Step {
        self.mount_as(pod, false)
    }

    pub(in super::super) fn mount_as(&self, pod: u8, is_read_only: bool) -> Step {
        let (driver, target) = (&self.cluster.driver, self.target(pod));
        let (is_attached, is_first) = {
            let state = self.object.state.lock();
            (state.publish_context.is_some(), state.pods.iter().all(|it| *it == pod))
        };
        if !is_attached {
            driver.retried(|| self.attach())?;
        }
        if is_first {
            driver.retried(|| self.stage())?;
        }
        driver.retried(|| self.publish(pod, is_read_only))?;
        if self.object.spec.is_block {
            ensure!(
                is_device(&target),
                "NodePublishVolume answers OK, but the target is not a device"
            );
        } else if !self.object.spec.is_inline {
            let is_mounted = !self.cluster.machine.mounts(&target).is_empty();
            ensure!(
                is_mounted,
                "NodePublishVolume answers OK, but the node sees no mount at the target"
            );
        }
        if self.object.spec.is_inline { Ok(()) } else { self.expect_ours(&target) }
    }

    /// A faulty plugin can give us the volume or the device of somebody else, which we must not change.
    fn expect_ours(&self, target: &Path) -> Step {
        let (machine, state) = (&self.cluster.machine, || self.object.state.lock());
        let (device, was_seen) = (machine.device_at(target), state().was_seen);
        if !was_seen {
            if self.object.source.is_none()
                && let Some(content) = self.cluster.as_pod(target, foreign_content)?
            {
                state().is_foreign = true;
                return not_tested(format!(
                    "a new volume has {content}, so it is neither changed nor deleted"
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

    /// Ends all its pods and takes it from the node, with retries.
    pub(in super::super) fn unmount(&self) -> Step {
        let (driver, state) = (&self.cluster.driver, || self.object.state.lock());
        let pods = state().pods.clone();
        for pod in pods {
            driver.retried(|| self.unpublish(pod))?;
            self.expect_no_mount(&self.target(pod), "NodeUnpublishVolume")?;
        }
        if state().is_staged {
            driver.retried(|| self.unstage())?;
            self.staging_path()
                .map_or(Ok(()), |it| self.expect_no_mount(&it, "NodeUnstageVolume"))?;
        }
        if state().is_attached {
            driver.retried(|| self.detach())?;
        }
        Ok(())
    }

    /// Does nothing for a plugin that does not stage.
    pub(in super::super) fn stage(&self) -> Step {
        let (Some(path), driver) = (self.staging_path(), &self.cluster.driver) else {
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
            secrets: driver.secrets("node-stage"),
            volume_context: self.volume().volume_context,
        };
        driver.call("Node/NodeStageVolume", request)
    }

    pub(in super::super) fn publish(&self, pod: u8, readonly: bool) -> Step {
        let (driver, target) = (&self.cluster.driver, self.target(pod));
        self.object.state.lock().pods.insert(pod);
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        let request = NodePublishVolumeRequest {
            volume_id: self.id(),
            publish_context: self.publish_context(),
            staging_target_path: text(self.staging_path()),
            target_path: text(Some(target.clone())),
            volume_capability: Some(self.for_node()),
            readonly,
            secrets: driver.secrets("node-publish"),
            volume_context: self.context_for(pod),
        };
        driver.call("Node/NodePublishVolume", request)
    }

    pub(in super::super) fn unpublish(&self, pod: u8) -> Step {
        let request = NodeUnpublishVolumeRequest {
            volume_id: self.id(),
            target_path: text(Some(self.target(pod))),
        };
        self.cluster.driver.call::<()>("Node/NodeUnpublishVolume", request)?;
        self.object.state.lock().pods.remove(&pod);
        Ok(())
    }

    pub(in super::super) fn unstage(&self) -> Step {
        let Some(path) = self.staging_path() else { return Ok(()) };
        let request = NodeUnstageVolumeRequest {
            volume_id: self.id(),
            staging_target_path: text(Some(path)),
        };
        self.cluster.driver.call::<()>("Node/NodeUnstageVolume", request)?;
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
            secrets: self.cluster.driver.secrets("node-expand"),
        };
        self.cluster.driver.call("Node/NodeExpandVolume", request)
    }

    pub(in super::super) fn target(&self, pod: u8) -> PathBuf {
        let (root, name, pod) = (&self.cluster.machine.root, &self.object.name, self.pod_uid(pod));
        match self.object.spec.is_block {
            true => root.join(format!("{PLUGINS}/volumeDevices/publish/{name}/{pod}")),
            false => root.join(format!("pods/{pod}/volumes/kubernetes.io~csi/{name}/mount")),
        }
    }

    /// The kubelet has a hash of the ID where this has the name.
    pub(in super::super) fn staging_path(&self) -> Option<PathBuf> {
        let (driver, name, spec) = (&self.cluster.driver, &self.object.name, &self.object.spec);
        let path = match spec.is_block {
            true => format!("{PLUGINS}/volumeDevices/staging/{name}"),
            // Other rules are about a name that leads out of the folder.
            false => format!(
                "{PLUGINS}/{}/{name}/globalmount",
                driver.info.name.replace('/', "~").trim_matches('.')
            ),
        };
        (driver.has(StageUnstageVolume) && !spec.is_inline)
            .then(|| self.cluster.machine.root.join(path))
    }

    /// The target of pod 0 and the staging path, as requests have them.
    pub(in super::super) fn paths(&self) -> (String, String) {
        (text(Some(self.target(0))), text(self.staging_path()))
    }

    fn expect_no_mount(&self, path: &Path, call: &str) -> Step {
        ensure!(
            self.cluster.machine.mounts(path).is_empty(),
            "{call} answers OK, and leaves a mount"
        );
        Ok(())
    }

    /// The kubelet says who the pod is only if the CSIDriver asks for it, as those for inline volumes do.
    fn context_for(&self, pod: u8) -> HashMap<String, String> {
        if !self.object.spec.is_inline {
            return self.volume().volume_context;
        }
        let (name, uid) = (&self.object.name, self.pod_uid(pod));
        let facts = [
            ("ephemeral", "true"),
            ("pod.name", name),
            ("pod.namespace", "default"),
            ("pod.uid", &uid),
            ("serviceAccount.name", "default"),
        ];
        let facts =
            facts.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned()));
        self.cluster.driver.options.inline.iter().flatten().cloned().chain(facts).collect()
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
