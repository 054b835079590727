//! Runs one watch for each resource that several controllers need, and their other background
//! tasks.
//!
//! Controllers first add listeners and tasks to [`SharedWatches`]. [`SharedWatches::run`] then
//! starts a watch for each resource that has listeners. Dropping that future stops all watches and
//! tasks.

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
use crate::runtime::pvc_watch_lag::PvcWatchLag;
use crate::volumes::attached_pvs::AttachedPvs;
use crate::volumes::csi_conversion::csi_source;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::ownership::ObjectOwner;

/// The longest time by which the start of the PVC watch is delayed, so that the StorageClasses and
/// PVs can be listed first. The limit is needed because these lists may be slow or forbidden.
const MAX_PVC_WATCH_DELAY: Duration = Duration::from_secs(1);

/// The minimum time between two resyncs, in which a node reads all watched objects again, is this
/// value multiplied by the number of nodes. The load on the API server therefore does not grow with
/// the cluster. This applies only if each node manages its own volumes.
const RESYNC_TIME_PER_NODE: Duration = Duration::from_secs(10);

/// The watch listeners and background tasks of the controllers that run together.
pub(crate) struct SharedWatches {
    /// The callbacks that get the watch events of all PVCs in the cluster.
    pub(crate) pvc_listeners: WatchListeners<PersistentVolumeClaim>,
    /// The callbacks that get the watch events of PVs. With local volumes, they get only this
    /// driver's PVs on this node, and otherwise all PVs in the cluster.
    pub(crate) pv_listeners: WatchListeners<PersistentVolume>,
    pub(crate) storage_class_listeners: WatchListeners<StorageClass>,
    pub(crate) attachment_listeners: WatchListeners<VolumeAttachment>,
    /// Whether one of the running controllers cannot work without the VolumeAttachment watch. This
    /// is true if the attacher runs. The provisioner uses the watch only to delay the deletion of
    /// attached volumes.
    pub(crate) is_attachment_watch_essential: bool,
    pub(crate) session: WatchSession,
    client: Client,
    driver: Arc<DriverInfo>,
    tasks: FuturesUnordered<BoxFuture<'static, !>>,
    attached: Option<AttachedPvs>,
    node_count: Option<NodeCount>,
    pvc_watch_lag: PvcWatchLag,
}

/// The callbacks of one watch, which get each event in the order of this list.
pub(crate) type WatchListeners<K> = Vec<WatchListener<K>>;

impl SharedWatches {
    pub(crate) fn new(client: Client, session: WatchSession, driver: Arc<DriverInfo>) -> Self {
        Self {
            pvc_listeners: Vec::new(),
            pv_listeners: Vec::new(),
            storage_class_listeners: Vec::new(),
            attachment_listeners: Vec::new(),
            is_attachment_watch_essential: false,
            session,
            client,
            driver,
            tasks: FuturesUnordered::new(),
            attached: None,
            node_count: None,
            pvc_watch_lag: PvcWatchLag::default(),
        }
    }

    /// Adds a background task that runs as long as the controllers.
    pub(crate) fn spawn(&mut self, task: impl Future<Output = !> + Send + 'static) {
        self.tasks.push(Box::pin(task));
    }

    /// Adds a watch that only one controller needs.
    pub(crate) fn add_watch<K: ApiObject>(
        &mut self,
        watch: WatchSpec<K>,
        listener: WatchListener<K>,
    ) {
        self.spawn(watch.run(self.session.clone(), listener));
    }

    /// Returns an index of the PVs that are attached to a node, which the VolumeAttachment watch
    /// keeps up to date. Each watch event updates the index before it reaches any listener that is
    /// added after this call.
    pub(crate) fn attached_pvs(&mut self) -> AttachedPvs {
        let attached = self.attached.get_or_insert_with(|| {
            let attached = AttachedPvs::default();
            let listener = attached.clone();
            self.attachment_listeners.push(Box::new(move |event| listener.update(event)));
            attached
        });
        attached.clone()
    }

    /// Returns an index from the name of each PV that this process manages to the driver's volume
    /// ID.
    pub(crate) fn volume_handles(&mut self) -> WatchIndex<String> {
        let handles = WatchIndex::default();
        let index = handles.clone();
        let driver = Arc::clone(&self.driver);
        self.pv_listeners.push(Box::new(move |event| {
            index.update(event, |pv| {
                if driver.owner_of_pv(pv) != ObjectOwner::ThisProcess {
                    return None;
                }
                Some(csi_source(pv).ok()?.volume_handle.clone())
            });
        }));
        handles
    }

    /// Returns a value that tells whether the watch of PVCs is behind the deletion of a PV.
    pub(crate) fn pvc_watch_lag(&mut self) -> PvcWatchLag {
        let lag = self.pvc_watch_lag.clone();
        self.pvc_listeners.push(Box::new(move |event| lag.on_pvc_event(event)));
        let lag = self.pvc_watch_lag.clone();
        let session = self.session.clone();
        self.pv_listeners.push(Box::new(move |event| lag.on_pv_event(event, &session)));
        self.pvc_watch_lag.clone()
    }

    /// Returns the number of nodes that run the driver. The first call adds the task that counts
    /// them.
    pub(crate) fn node_count(&mut self) -> NodeCount {
        let node_count = self.node_count.get_or_insert_with(|| {
            let (node_count, task) =
                NodeCount::start(self.client.clone(), Arc::clone(&self.driver));
            self.tasks.push(Box::pin(task));
            node_count
        });
        node_count.clone()
    }

    /// Runs all watches and background tasks forever. Panics if a listener panics.
    pub(crate) async fn run(mut self) -> ! {
        let first_lists = join(
            wait_for_first_list(&mut self.storage_class_listeners),
            wait_for_first_list(&mut self.pv_listeners),
        );
        let pvc_listeners = take(&mut self.pvc_listeners);
        let pv_listeners = take(&mut self.pv_listeners);
        let storage_class_listeners = take(&mut self.storage_class_listeners);
        let attachment_listeners = take(&mut self.attachment_listeners);
        let session = self.session.clone();
        let driver = Arc::clone(&self.driver);
        self.spawn(async move { session.keep_checking_connection().await });
        // This watch is not essential, because a StorageClass that the watch has not reported is
        // read from the API server.
        self.start_shared_watch(InitialSync::List, false, storage_class_listeners, |_| true);
        self.start_shared_watch(
            InitialSync::List,
            self.is_attachment_watch_essential,
            attachment_listeners,
            |_| true,
        );
        if driver.local_node().is_none() {
            self.start_shared_watch(InitialSync::List, true, pv_listeners, |_| true);
            // This placeholder keeps the controllers in the state `starting` until the watch begins.
            let delayed_watch = (!pvc_listeners.is_empty())
                .then(|| self.session.register_watch("persistentvolumeclaims", true));
            // A PVC that is reconciled before these lists are complete costs three more requests.
            tokio::select! {
                _ = timeout(MAX_PVC_WATCH_DELAY, first_lists) => {}
                Some(never) = self.tasks.next() => never,
            }
            drop(delayed_watch);
            self.pvc_watch_lag.on_pvc_watch_start();
            self.start_shared_watch(InitialSync::List, true, pvc_listeners, |_| true);
        } else {
            self.spread_resyncs();
            self.start_shared_watch(InitialSync::Stream, true, pvc_listeners, |_| true);
            // PVs are filtered here, because only the node affinity says where a volume is. A label
            // selector would hide a PV that was recreated for this node with the labels of another
            // node.
            self.start_shared_watch(
                InitialSync::Stream,
                true,
                pv_listeners,
                move |pv: &PersistentVolume| {
                    driver.may_manage_pv(pv) || driver.matches_ownership_labels(pv.labels())
                },
            );
        }
        self.tasks.next().await;
        pending().await
    }

    /// Adds a task that lengthens the time between two resyncs in proportion to the number of
    /// nodes. In a resync, this node reads all watched objects again.
    fn spread_resyncs(&mut self) {
        let Some(node_count) = self.node_count.clone() else { return };
        let session = self.session.clone();
        // The factor is random, because nodes start together and should not resync together.
        let random_factor = 1.0 + fastrand::f64();
        self.spawn(async move {
            loop {
                let interval = node_count.interval_for_all_nodes(RESYNC_TIME_PER_NODE).await;
                session.set_min_resync_interval(interval.mul_f64(random_factor));
                sleep(RESYNC_TIME_PER_NODE).await;
            }
        });
    }

    /// Adds one watch that passes its events to all `listeners`. Does nothing if `listeners` is
    /// empty. The events of objects for which `is_wanted` returns `false` are skipped.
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
        let notify_listeners = move |event: &Event<K>| match event {
            Event::Apply(object) | Event::Delete(object) if !is_wanted(object) => {}
            _ => listeners.iter().for_each(|listener| listener(event)),
        };
        let objects = Api::all(self.client.clone());
        self.add_watch(
            WatchSpec { objects, label_selector: None, initial_sync, is_essential },
            Box::new(notify_listeners),
        );
    }
}

/// Returns a future that completes when the watch that serves `listeners` has listed all existing
/// objects for the first time. The future completes immediately if there are no listeners.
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
