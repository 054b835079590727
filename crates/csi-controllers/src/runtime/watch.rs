//! Watches objects of the API server without keeping them.

use std::convert::Infallible;
use std::fmt::Debug;
use std::future::pending;
use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{StorageClass, VolumeAttachment};
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::{Config, Event, watcher};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::api::error::with_causes;
use crate::api::pages::PAGE_SIZE;
use crate::runtime::context::Context;
use crate::volumes::attached::AttachedVolumes;

const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// Who wants to know of which changes, and what else the controllers do all the time.
#[derive(Default)]
pub(crate) struct Watches {
    /// All claims in the cluster.
    pub(crate) claims: Listeners<PersistentVolumeClaim>,
    /// The volumes of this driver on this node, or all volumes in the cluster.
    pub(crate) volumes: Listeners<PersistentVolume>,
    /// All StorageClasses, only their metadata.
    pub(crate) classes: Listeners<PartialObjectMeta<StorageClass>>,
    /// All VolumeAttachments.
    pub(crate) attachments: Listeners<VolumeAttachment>,
    pub(crate) others: Vec<Endless>,
    used: Option<AttachedVolumes>,
}

/// They must not block. After a break of the watch, they get objects again that have not changed.
pub(crate) type Listeners<K> = Vec<Box<dyn Fn(&Event<K>) + Send>>;

/// Something that runs as long as the controllers.
pub(crate) type Endless = Pin<Box<dyn Future<Output = Infallible> + Send>>;

impl Watches {
    /// Which volumes are attached. Each change is known here before the listeners that are added later.
    pub(crate) fn used(&mut self) -> AttachedVolumes {
        let attachments = &mut self.attachments;
        let used = self.used.get_or_insert_with(|| {
            let used = AttachedVolumes::default();
            let listener = used.clone();
            attachments.push(Box::new(move |event| listener.update(event)));
            used
        });
        used.clone()
    }

    /// Runs what was asked for. Never returns, but panics if one of the listeners does.
    pub(crate) async fn run(self, context: &Context) -> ! {
        let Context { client, driver, .. } = context;
        let mut all = self.others;
        if !self.claims.is_empty() {
            all.push(Box::pin(watch(Api::all(client.clone()), None, self.claims)));
        }
        if !self.volumes.is_empty() {
            let labels = driver.node().is_some().then(|| driver.selector());
            all.push(Box::pin(watch(Api::all(client.clone()), labels, self.volumes)));
        }
        if !self.classes.is_empty() {
            all.push(Box::pin(watch(Api::all(client.clone()), None, self.classes)));
        }
        if !self.attachments.is_empty() {
            all.push(Box::pin(watch(Api::all(client.clone()), None, self.attachments)));
        }
        join_all(all).await;
        // Nobody has asked for anything.
        pending().await
    }
}

/// Tells all listeners of each event. When the watch breaks, it starts again.
pub(crate) async fn watch<K>(
    objects: Api<K>,
    labels: Option<String>,
    listeners: Listeners<K>,
) -> Infallible
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let config = Config { label_selector: labels, ..Config::default().page_size(PAGE_SIZE) };
    let mut events = pin!(watcher(objects, config));
    let mut pause = FIRST_PAUSE;
    loop {
        match events.next().await {
            Some(Ok(event)) => {
                pause = FIRST_PAUSE;
                listeners.iter().for_each(|listener| listener(&event));
            }
            Some(Err(error)) => {
                let error = with_causes(&error);
                tracing::warn!(retry_in = ?pause, "cannot watch {}: {error}", K::plural(&()));
                sleep(pause).await;
                pause = (pause * 2).min(LONGEST_PAUSE);
            }
            None => unreachable!("a watcher of kube-rs has no end"),
        }
    }
}
