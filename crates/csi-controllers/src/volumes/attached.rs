//! Which volumes are attached somewhere.

use std::collections::HashMap;
use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::ResourceExt;
use kube::runtime::watcher::Event;

/// The PersistentVolumes that VolumeAttachments of all drivers need, by the name of the attachment.
#[derive(Clone, Default)]
pub(crate) struct AttachedVolumes(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    /// None until all of them are known.
    volumes: Option<HashMap<String, String>>,
    /// While the API server lists them again.
    listed: HashMap<String, String>,
}

impl AttachedVolumes {
    pub(crate) fn update(&self, event: &Event<VolumeAttachment>) {
        let entry = |attachment: &VolumeAttachment| {
            let volume = attachment.spec.source.persistent_volume_name.clone()?;
            Some((attachment.name_any(), volume))
        };
        let mut known = self.lock();
        match event {
            Event::Init => known.listed.clear(),
            Event::InitApply(attachment) => known.listed.extend(entry(attachment)),
            Event::InitDone => known.volumes = Some(take(&mut known.listed)),
            Event::Apply(attachment) => {
                if let Some(volumes) = &mut known.volumes {
                    volumes.extend(entry(attachment));
                }
            }
            Event::Delete(attachment) => {
                if let Some(volumes) = &mut known.volumes {
                    volumes.remove(&attachment.name_any());
                }
            }
        }
    }

    /// Whether a volume is needed. None if that is not known yet.
    pub(crate) fn has(&self, volume: &str) -> Option<bool> {
        Some(self.lock().volumes.as_ref()?.values().any(|it| it == volume))
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
