//! Caches the driver's StorageClasses, so that provisioning a PVC needs no request for its class.

use std::sync::Arc;

use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;
use kube::api::{ListParams, ObjectMeta};

use crate::api::error::ReconcileError;
use crate::api::event_cause::FailureCause;
use crate::api::objects::Api;
use crate::api::watch_index::WatchIndex;
use crate::runtime::context::ControllerContext;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DriverInfo;

/// The driver's StorageClasses from the watch, with the API server as the fallback.
#[derive(Clone)]
pub(super) struct StorageClassCache {
    known: WatchIndex<Arc<StorageClass>>,
    api: Api<StorageClass>,
    driver: Arc<DriverInfo>,
}

impl StorageClassCache {
    /// Creates a cache that the watch of StorageClasses keeps up to date.
    pub(super) fn watch(context: &ControllerContext, watches: &mut SharedWatches) -> Self {
        let (api, driver) = (Api::all(context.client.clone()), Arc::clone(&context.driver));
        let classes = Self { known: WatchIndex::default(), api, driver };
        let Self { known, driver, .. } = classes.clone();
        watches.storage_class_listeners.push(Box::new(move |event| {
            known.update(event, |class| {
                let name = class.metadata.name.clone();
                let metadata = ObjectMeta { name, uid: class.uid(), ..ObjectMeta::default() };
                driver
                    .owns_storage_class(class)
                    .then(|| Arc::new(StorageClass { metadata, ..class.clone() }))
            });
        }));
        classes
    }

    /// Returns a StorageClass by name. Fails if it does not exist or belongs to another
    /// provisioner.
    pub(super) async fn get(&self, name: &str) -> Result<Arc<StorageClass>, ReconcileError> {
        if let Some(class) = self.known.get(name) {
            return Ok(class);
        }
        // The watch may be late.
        match self.api.get_opt(name).await? {
            Some(class) if self.driver.owns_storage_class(&class) => Ok(Arc::new(class)),
            Some(class) => {
                Err(format!("StorageClass {name} belongs to the provisioner {}", class.provisioner)
                    .into())
            }
            None => Err(ReconcileError::Blocked(
                FailureCause::DependencyMissing,
                format!("StorageClass {name} does not exist"),
            )),
        }
    }

    /// Returns whether the watch shows a StorageClass of this driver with the given name.
    ///
    /// Returns None instead of false until the watch has listed all StorageClasses.
    pub(super) fn is_own_class(&self, name: &str) -> Option<bool> {
        let is_ours = self.known.any_value(|class| class.metadata.name.as_deref() == Some(name));
        (is_ours || self.known.is_complete()).then_some(is_ours)
    }

    /// Returns all StorageClasses of the driver. They are read from the API server until the watch
    /// has listed them.
    pub(super) async fn list(&self) -> Result<Vec<StorageClass>, ReconcileError> {
        if self.known.is_complete() {
            return Ok(self.known.values().into_iter().map(Arc::unwrap_or_clone).collect());
        }
        let all = self.api.list(&ListParams::default()).await?.items;
        Ok(all.into_iter().filter(|class| self.driver.owns_storage_class(class)).collect())
    }
}

/// Returns whether a StorageClass provisions its volumes at once, without waiting for the scheduler
/// to select a node for a pod.
pub(super) fn has_immediate_binding(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() != Some("WaitForFirstConsumer")
}
