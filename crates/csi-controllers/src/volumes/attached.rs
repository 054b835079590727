//! Which volumes are attached somewhere.

use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use kube::{Api, Client};

use crate::api::error::Error;
use crate::api::index::Index;

/// The PersistentVolumes that VolumeAttachments of all drivers need.
#[derive(Clone, Default)]
pub(crate) struct AttachedVolumes(Index<String>);

impl AttachedVolumes {
    pub(crate) fn update(&self, event: &Event<VolumeAttachment>) {
        self.0.update(event, |it| it.spec.source.persistent_volume_name.clone());
    }

    /// Whether a volume is needed. Fails until all attachments are known.
    pub(crate) async fn has(&self, client: &Client, volume: &str) -> Result<bool, Error> {
        if self.0.is_complete() {
            return Ok(self.0.any(|it| it == volume));
        }
        // The user has to know if a missing right is the cause.
        Api::<VolumeAttachment>::all(client.clone()).list(&ListParams::default().limit(1)).await?;
        Err(Error::Pending("the VolumeAttachments are not known yet"))
    }
}
