//! The watches that controllers share.

use std::convert::Infallible;
use std::fmt::Debug;
use std::future::pending;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join};
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{StorageClass, VolumeAttachment};
use kube::runtime::watcher::Event;
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::api::index::Index;
use crate::api::watch::{Listener, Start, watch};
use crate::runtime::peers::Peers;
use crate::volumes::access::csi_volume;
use crate::volumes::attached::AttachedVolumes;
use crate::volumes::driver::Driver;
use crate::volumes::ownership::Owner;

/// The longest time that claims wait for other lists, which may be long or forbidden.
const HEAD_START: Duration = Duration::from_secs(1);

/// Who wants to know of which changes, and what else the controllers do all the time.
pub(crate) struct Watches {
    /// All claims in the cluster.
    pub(crate) claims: Listeners<PersistentVolumeClaim>,
    /// The volumes of this driver on this node, or all volumes in the cluster.
    pub(crate) volumes: Listeners<PersistentVolume>,
    pub(crate) classes: Listeners<StorageClass>,
    pub(crate) attachments: Listeners<VolumeAttachment>,
    client: Client,
    driver: Arc<Driver>,
    tasks: FuturesUnordered<BoxFuture<'static, Infallible>>,
    attached: Option<AttachedVolumes>,
    peers: Option<Peers>,
}

/// They get each event in this order.
pub(crate) type Listeners<K> = Vec<Listener<K>>;

impl Watches {
    pub(crate) fn new(client: Client, driver: Arc<Driver>) -> Self {
        let (claims, volumes, classes, attachments, tasks) = Default::default();
        Self {
            claims,
            volumes,
            classes,
            attachments,
            client,
            driver,
            tasks,
            attached: None,
            peers: None,
        }
    }

    /// Runs something as long as the controllers.
    pub(crate) fn spawn(&mut self, task: impl Future<Output = Infallible> + Send + 'static) {
        self.tasks.push(Box::pin(task));
    }

    /// Which volumes are attached. Each change is known here before the listeners that are added later.
    pub(crate) fn attached(&mut self) -> AttachedVolumes {
        let attached = self.attached.get_or_insert_with(|| {
            let attached = AttachedVolumes::default();
            let listener = attached.clone();
            self.attachments.push(Box::new(move |event| listener.update(event)));
            attached
        });
        attached.clone()
    }

    /// What the driver calls our volumes, by the name of their PersistentVolume.
    pub(crate) fn handles(&mut self) -> Index<String> {
        let handles = Index::default();
        let (known, driver) = (handles.clone(), Arc::clone(&self.driver));
        self.volumes.push(Box::new(move |event| {
            known.update(event, |volume| {
                let own = Some(volume).filter(|it| driver.owner_of_volume(it) == Owner::Us)?;
                Some(csi_volume(own).ok()?.1.volume_handle)
            });
        }));
        handles
    }

    pub(crate) fn peers(&mut self) -> Peers {
        let peers = self.peers.get_or_insert_with(|| {
            let (peers, task) = Peers::follow(self.client.clone(), Arc::clone(&self.driver));
            self.tasks.push(Box::pin(task));
            peers
        });
        peers.clone()
    }

    /// Runs what was asked for. Panics if one of the listeners does.
    pub(crate) async fn run(mut self) -> Infallible {
        let lists = join(listed(&mut self.classes), listed(&mut self.volumes));
        let (claims, volumes) = (take(&mut self.claims), Arc::new(take(&mut self.volumes)));
        let (classes, attachments) = (take(&mut self.classes), take(&mut self.attachments));
        self.watch(None, Start::List, classes.into(), |_| true);
        self.watch(None, Start::List, attachments.into(), |_| true);
        let driver = Arc::clone(&self.driver);
        if driver.node().is_none() {
            self.watch(None, Start::List, volumes, |_| true);
            // A claim that comes before these lists costs three more requests.
            tokio::select! {
                _ = timeout(HEAD_START, lists) => {}
                Some(never) = self.tasks.next() => return never,
            }
            self.watch(None, Start::List, claims.into(), |_| true);
        } else {
            self.watch(None, Start::Stream, claims.into(), |_| true);
            self.watch(Some(driver.selector()), Start::Stream, Arc::clone(&volumes), |_| true);
            // People and the sidecars write volumes without our labels.
            let labels: Vec<_> = driver.labels().keys().map(|key| format!("!{key}")).collect();
            self.watch(Some(labels.join(",")), Start::Stream, volumes, move |event| {
                matches!(event, Event::Apply(it) if driver.owner_of_volume(it) == Owner::Us)
            });
        }
        self.tasks.next().await;
        pending().await
    }

    fn watch<K>(
        &mut self,
        labels: Option<String>,
        start: Start,
        listeners: Arc<Listeners<K>>,
        is_wanted: impl Fn(&Event<K>) -> bool + Send + Sync + 'static,
    ) where
        K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
    {
        if listeners.is_empty() {
            return;
        }
        let tell = move |event: &Event<K>| {
            if is_wanted(event) {
                listeners.iter().for_each(|listener| listener(event));
            }
        };
        self.spawn(watch(Api::all(self.client.clone()), labels, start, Box::new(tell)));
    }
}

/// Waits until these listeners, if there are any, have had their first list.
fn listed<K>(listeners: &mut Listeners<K>) -> impl Future<Output = ()> + use<K> {
    let (sender, mut done) = mpsc::channel(1);
    if !listeners.is_empty() {
        listeners.push(Box::new(move |event| {
            if matches!(event, Event::InitDone) {
                _ = sender.try_send(());
            }
        }));
    }
    async move { _ = done.recv().await }
}
