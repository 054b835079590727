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

/// A cache of the driver's StorageClasses, which a watch keeps up to date. A StorageClass that is
/// not in the cache is read from the API server.
#[derive(Clone)]
pub(super) struct StorageClassCache {
    /// The driver's StorageClasses by name. Their metadata is reduced to the name and the UID.
    watched: WatchIndex<Arc<StorageClass>>,
    api: Api<StorageClass>,
    driver: Arc<DriverInfo>,
}

impl StorageClassCache {
    /// Creates a cache of the driver's StorageClasses, which a watch keeps up to date.
    pub(super) fn watch(context: &ControllerContext, watches: &mut SharedWatches) -> Self {
        let cache = Self {
            watched: WatchIndex::default(),
            api: Api::all(context.client.clone()),
            driver: Arc::clone(&context.driver),
        };
        let watched = cache.watched.clone();
        let driver = Arc::clone(&cache.driver);
        watches.storage_class_listeners.push(Box::new(move |event| {
            watched.update(event, |class| {
                if !driver.owns_storage_class(class) {
                    return None;
                }
                let name = class.metadata.name.clone();
                let metadata = ObjectMeta { name, uid: class.uid(), ..ObjectMeta::default() };
                Some(Arc::new(StorageClass { metadata, ..class.clone() }))
            });
        }));
        cache
    }

    /// Returns a StorageClass by name. Fails if it does not exist or belongs to another
    /// provisioner.
    pub(super) async fn get(&self, name: &str) -> Result<Arc<StorageClass>, ReconcileError> {
        if let Some(class) = self.watched.get(name) {
            return Ok(class);
        }
        // The watch may not have shown a new StorageClass yet.
        let Some(class) = self.api.get_opt(name).await? else {
            return Err(ReconcileError::Blocked(
                FailureCause::DependencyMissing,
                format!("StorageClass {name} does not exist"),
            ));
        };
        if !self.driver.owns_storage_class(&class) {
            let owner = &class.provisioner;
            return Err(format!("StorageClass {name} belongs to the provisioner {owner}").into());
        }
        Ok(Arc::new(class))
    }

    /// Returns whether this driver has a StorageClass with the given name, according to the cache.
    ///
    /// Returns None if the name is not found and the initial list of StorageClasses has not arrived
    /// yet.
    pub(super) fn is_own_class(&self, name: &str) -> Option<bool> {
        if self.watched.any_value(|class| class.metadata.name.as_deref() == Some(name)) {
            return Some(true);
        }
        if self.watched.is_complete() { Some(false) } else { None }
    }

    /// Returns all StorageClasses of the driver. They come from the cache, or from the API server
    /// if the cache has not been filled yet.
    pub(super) async fn list(&self) -> Result<Vec<StorageClass>, ReconcileError> {
        if self.watched.is_complete() {
            return Ok(self.watched.values().into_iter().map(Arc::unwrap_or_clone).collect());
        }
        let mut classes = self.api.list(&ListParams::default()).await?.items;
        classes.retain(|class| self.driver.owns_storage_class(class));
        Ok(classes)
    }
}

/// Returns whether a StorageClass provisions its volumes at once, without waiting for the scheduler
/// to select a node for a pod.
pub(super) fn has_immediate_binding(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() != Some("WaitForFirstConsumer")
}
