//! The StorageClasses of this driver, so that a PVC costs no request for its class.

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

#[derive(Clone)]
pub(super) struct StorageClassCache {
    known: WatchIndex<Arc<StorageClass>>,
    api: Api<StorageClass>,
    driver: Arc<DriverInfo>,
}

impl StorageClassCache {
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

    /// Fails unless it exists and is ours.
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

    /// Whether the watch shows a class as ours. None before it has shown all.
    pub(super) fn is_own_class(&self, name: &str) -> Option<bool> {
        let is_ours = self.known.any_value(|class| class.metadata.name.as_deref() == Some(name));
        (is_ours || self.known.is_complete()).then_some(is_ours)
    }

    pub(super) async fn list(&self) -> Result<Vec<StorageClass>, ReconcileError> {
        if self.known.is_complete() {
            return Ok(self.known.values().into_iter().map(Arc::unwrap_or_clone).collect());
        }
        let all = self.api.list(&ListParams::default()).await?.items;
        Ok(all.into_iter().filter(|class| self.driver.owns_storage_class(class)).collect())
    }
}

/// Whether volumes are created before there is a pod, and so before the scheduler looks.
pub(super) fn has_immediate_binding(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() != Some("WaitForFirstConsumer")
}
