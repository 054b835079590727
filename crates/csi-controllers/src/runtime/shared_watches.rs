//! The watches that controllers share.

use std::convert::Infallible;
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
use kube::{Client, ResourceExt};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::api::objects::{Api, ApiObject};
use crate::api::watch::{InitialSync, WatchListener, WatchSession, WatchSpec};
use crate::api::watch_index::WatchIndex;
use crate::runtime::node_count::NodeCount;
use crate::volumes::attached_pvs::AttachedPvs;
use crate::volumes::csi_conversion::csi_source;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::ownership::ObjectOwner;

/// The longest time that claims wait for other lists, which may be long or forbidden.
const MAX_PVC_WATCH_DELAY: Duration = Duration::from_secs(1);

/// All nodes together read their objects again at most once in this time.
const RESYNC_TIME_PER_NODE: Duration = Duration::from_secs(10);

/// Who wants to know of which changes, and what else the controllers do all the time.
pub(crate) struct SharedWatches {
    /// All claims in the cluster.
    pub(crate) pvc_listeners: WatchListeners<PersistentVolumeClaim>,
    /// The volumes of this driver on this node, or all volumes in the cluster.
    pub(crate) pv_listeners: WatchListeners<PersistentVolume>,
    pub(crate) storage_class_listeners: WatchListeners<StorageClass>,
    pub(crate) attachment_listeners: WatchListeners<VolumeAttachment>,
    /// Whether the attachments are the work itself, and not only a condition for deletions.
    pub(crate) is_attachment_watch_essential: bool,
    pub(crate) session: WatchSession,
    client: Client,
    driver: Arc<DriverInfo>,
    tasks: FuturesUnordered<BoxFuture<'static, Infallible>>,
    attached: Option<AttachedPvs>,
    node_count: Option<NodeCount>,
}

/// They get each event in this order.
pub(crate) type WatchListeners<K> = Vec<WatchListener<K>>;

impl SharedWatches {
    pub(crate) fn new(client: Client, session: WatchSession, driver: Arc<DriverInfo>) -> Self {
        let (pvc_listeners, pv_listeners, storage_class_listeners, attachment_listeners, tasks) =
            Default::default();
        Self {
            pvc_listeners,
            pv_listeners,
            storage_class_listeners,
            attachment_listeners,
            is_attachment_watch_essential: false,
            session,
            client,
            driver,
            tasks,
            attached: None,
            node_count: None,
        }
    }

    /// Runs something as long as the controllers.
    pub(crate) fn spawn(&mut self, task: impl Future<Output = Infallible> + Send + 'static) {
        self.tasks.push(Box::pin(task));
    }

    /// Runs a watch that only one controller needs.
    pub(crate) fn add_watch<K: ApiObject>(
        &mut self,
        watch: WatchSpec<K>,
        listener: WatchListener<K>,
    ) {
        self.spawn(watch.run(self.session.clone(), listener));
    }

    /// Which volumes are attached. Each change is known here before the listeners that are added later.
    pub(crate) fn attached_pvs(&mut self) -> AttachedPvs {
        let attached = self.attached.get_or_insert_with(|| {
            let attached = AttachedPvs::default();
            let listener = attached.clone();
            self.attachment_listeners.push(Box::new(move |event| listener.update(event)));
            attached
        });
        attached.clone()
    }

    /// What the driver calls our volumes, by the name of their PersistentVolume.
    pub(crate) fn volume_handles(&mut self) -> WatchIndex<String> {
        let handles = WatchIndex::default();
        let (known, driver) = (handles.clone(), Arc::clone(&self.driver));
        self.pv_listeners.push(Box::new(move |event| {
            known.update(event, |volume| {
                let own =
                    Some(volume).filter(|it| driver.owner_of_pv(it) == ObjectOwner::ThisProcess)?;
                Some(csi_source(own).ok()?.volume_handle.clone())
            });
        }));
        handles
    }

    pub(crate) fn node_count(&mut self) -> NodeCount {
        let node_count = self.node_count.get_or_insert_with(|| {
            let (node_count, task) =
                NodeCount::start(self.client.clone(), Arc::clone(&self.driver));
            self.tasks.push(Box::pin(task));
            node_count
        });
        node_count.clone()
    }

    /// Runs what was asked for. Panics if one of the listeners does.
    pub(crate) async fn run(mut self) -> Infallible {
        let lists = join(
            wait_for_first_list(&mut self.storage_class_listeners),
            wait_for_first_list(&mut self.pv_listeners),
        );
        let (claims, volumes) = (take(&mut self.pvc_listeners), take(&mut self.pv_listeners));
        let (classes, attachments) =
            (take(&mut self.storage_class_listeners), take(&mut self.attachment_listeners));
        let (session, driver) = (self.session.clone(), Arc::clone(&self.driver));
        self.spawn(async move { session.keep_checking_connection().await });
        // A class that the watch has not shown is read.
        self.start_shared_watch(InitialSync::List, false, classes, |_| true);
        self.start_shared_watch(
            InitialSync::List,
            self.is_attachment_watch_essential,
            attachments,
            |_| true,
        );
        if driver.local_node().is_none() {
            self.start_shared_watch(InitialSync::List, true, volumes, |_| true);
            // A claim that comes before these lists costs three more requests.
            tokio::select! {
                _ = timeout(MAX_PVC_WATCH_DELAY, lists) => {}
                Some(never) = self.tasks.next() => return never,
            }
            self.start_shared_watch(InitialSync::List, true, claims, |_| true);
        } else {
            self.spread_resyncs();
            self.start_shared_watch(InitialSync::Stream, true, claims, |_| true);
            // Only the affinity says where a volume is. A selector would hide a PV that was written
            // again for this node with the labels of another.
            self.start_shared_watch(
                InitialSync::Stream,
                true,
                volumes,
                move |volume: &PersistentVolume| {
                    driver.may_manage_pv(volume) || driver.matches_ownership_labels(volume.labels())
                },
            );
        }
        self.tasks.next().await;
        pending().await
    }

    /// Lets the time between the resyncs of a node grow with the number of nodes.
    fn spread_resyncs(&mut self) {
        let Some(node_count) = self.node_count.clone() else { return };
        // Nodes start together, and should not read together.
        let (session, share) = (self.session.clone(), 1.0 + fastrand::f64());
        self.spawn(async move {
            loop {
                session.set_min_resync_interval(
                    node_count.interval_for_all_nodes(RESYNC_TIME_PER_NODE).await.mul_f64(share),
                );
                sleep(RESYNC_TIME_PER_NODE).await;
            }
        });
    }

    fn start_shared_watch<K: ApiObject<DynamicType = ()>>(
        &mut self,
        initial_sync: InitialSync,
        is_essential: bool,
        listeners: WatchListeners<K>,
        is_wanted: impl Fn(&K) -> bool + Send + Sync + 'static,
    ) {
        if listeners.is_empty() {
            return;
        }
        let tell = move |event: &Event<K>| match event {
            Event::Apply(object) | Event::Delete(object) if !is_wanted(object) => {}
            _ => listeners.iter().for_each(|listener| listener(event)),
        };
        let objects = Api::all(self.client.clone());
        self.add_watch(
            WatchSpec { objects, label_selector: None, initial_sync, is_essential },
            Box::new(tell),
        );
    }
}

/// Waits until these listeners, if there are any, have had their first list.
fn wait_for_first_list<K>(listeners: &mut WatchListeners<K>) -> impl Future<Output = ()> + use<K> {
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
