//! What every controller works with.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::Value;
use tokio::sync::Notify;

use crate::ClusterOptions;
use crate::api::error::Error;
use crate::api::events::Events;
use crate::runtime::plugin::Plugin;
use crate::runtime::stats::Stats;
use crate::volumes::driver::Driver;

#[derive(Clone)]
pub(crate) struct Context {
    /// The API server.
    pub(crate) client: Client,
    pub(crate) plugin: Plugin,
    pub(crate) driver: Arc<Driver>,
    pub(crate) settings: ClusterOptions,
    pub(crate) events: Events,
    pub(crate) stats: Stats,
    /// Tell it when a volume or snapshot was created, deleted or expanded.
    pub(crate) space_changed: Arc<Notify>,
}

impl Context {
    /// Merges a patch into the status of a claim.
    pub(crate) async fn patch_status(
        &self,
        claim: &PersistentVolumeClaim,
        patch: &Value,
    ) -> Result<PersistentVolumeClaim, Error> {
        let namespace = claim.namespace().unwrap_or_default();
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &namespace);
        let (name, options) = (claim.name_any(), PatchParams::default());
        Ok(claims.patch_status(&name, &options, &Patch::Merge(patch)).await?)
    }
}
