//! Defines the Prometheus metrics of the controllers. A metric that external-provisioner also has
//! keeps its upstream name.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::Metrics;
use k8s_openapi::jiff::Timestamp;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::Controller;
use crate::api::health_report::Outage;
use crate::api::object_id::ObjectKey;
use crate::api::watch::WatchFailure;
use crate::runtime::call_tracking::CallTracker;

/// The upper bounds in seconds of the duration histograms. external-provisioner uses the same
/// bounds.
const DURATION_BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The names and values of the `N` labels of one time series.
type MetricLabels<const N: usize> = [(&'static str, String); N];

/// The Prometheus metrics of all controllers in this process. Clones share the values.
#[derive(Clone)]
pub(crate) struct ControllerMetrics {
    /// The results of provisioning, labelled by StorageClass and kind of data source.
    pub(crate) provisioning: OperationMetrics<2>,
    /// The results of volume deletion, labelled by StorageClass.
    pub(crate) deletion: OperationMetrics<1>,
    /// The number of CSIStorageCapacity objects that should exist.
    pub(crate) desired_capacity_objects: Gauge,
    /// The history of driver calls, from which the outage metrics are computed.
    pub(crate) call_tracker: CallTracker,
    /// A gauge that is 1 while the controllers wait for a driver that is not ready.
    pub(crate) paused: Gauge,
    outage_seconds: Family<MetricLabels<1>, Gauge>,
    outage_objects: Family<MetricLabels<1>, Gauge>,
    last_success: Family<MetricLabels<1>, Gauge>,
    waiting: Family<MetricLabels<3>, Gauge>,
    stuck: Family<MetricLabels<1>, Gauge>,
    leader: Family<MetricLabels<1>, Gauge>,
    queue_lengths: Family<MetricLabels<1>, Gauge>,
    watches: Family<MetricLabels<2>, Gauge>,
}

/// The gauges that show how long the watches of some controllers have been failing. Dropping this
/// value removes the gauges.
pub(crate) struct WatchGauges<'a> {
    family: &'a Family<MetricLabels<2>, Gauge>,
    controllers: &'a [Controller],
    /// The number of seconds that the watch of each resource has been failing.
    failing_seconds: HashMap<String, u64>,
}

/// The metrics of one kind of operation, such as provisioning: the success count, the failure count
/// and the duration. Each metric has `N` labels.
#[derive(Clone)]
pub(crate) struct OperationMetrics<const N: usize> {
    succeeded: Family<MetricLabels<N>, Counter>,
    failed: Family<MetricLabels<N>, Counter>,
    seconds: Family<MetricLabels<N>, Histogram>,
}

impl ControllerMetrics {
    /// Creates the metrics of the controllers, and adds them to the `/metrics` endpoint.
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let mut registry = Registry::default();
        let waiting = Family::<MetricLabels<3>, Gauge>::default();
        let help = "Objects whose last attempt failed; their events say why";
        registry.register("csi_controller_waiting", help, waiting.clone());
        let desired_capacity_objects = Gauge::default();
        let help = "Number of CSIStorageCapacity objects that are supposed to be managed";
        registry.register(
            "csistoragecapacities_desired_goal",
            help,
            desired_capacity_objects.clone(),
        );
        let stuck = Family::default();
        let queue_lengths = Family::default();
        let watches = Family::default();
        let help = "1 if a controller cannot work; its log says why";
        registry.register("csi_controller_stuck", help, stuck.clone());
        let help = "Objects that are being worked on, or wait for their next attempt";
        registry.register("csi_controller_queue_length", help, queue_lengths.clone());
        let help = "Time since a watch stopped working; 0 while it works";
        registry.register("csi_controller_watch_failing_seconds", help, watches.clone());
        let leader = Family::default();
        let help = "1 if this replica holds the Lease, and 0 if it is a backup";
        registry.register("leader_election_master_status", help, leader.clone());
        let paused = Gauge::default();
        let help = "1 while the controllers wait for a driver that is not ready";
        registry.register("csi_controller_paused", help, paused.clone());
        let mut register_by_method = |name, help| {
            let family = Family::<MetricLabels<1>, Gauge>::default();
            registry.register(format!("csi_controller_{name}"), help, family.clone());
            family
        };
        let controller_metrics = Self {
            call_tracker: CallTracker::default(),
            paused,
            outage_seconds: register_by_method(
                "outage_seconds",
                "How long calls have been failing or hanging; 0 without an outage",
            ),
            outage_objects: register_by_method("outage_objects", "Objects that the outage affects"),
            last_success: register_by_method(
                "last_success_timestamp_seconds",
                "When a call last succeeded",
            ),
            provisioning: OperationMetrics::new(
                &mut registry,
                "persistentvolumeclaim_provision",
                "provisioned",
            ),
            deletion: OperationMetrics::new(&mut registry, "persistentvolume_delete", "deleted"),
            desired_capacity_objects,
            waiting,
            stuck,
            leader,
            queue_lengths,
            watches,
        };
        let registry = Arc::new(registry);
        metrics.add_text(move |text| {
            prometheus_text::encode(text, &registry).expect("a string takes any text");
        });
        controller_metrics
    }

    pub(crate) fn set_stuck(&self, controller: &str, is_stuck: bool) {
        self.stuck.get_or_create(&[("controller", controller.to_owned())]).set(is_stuck.into());
    }

    pub(crate) fn set_leader(&self, lease: &str, is_leader: bool) {
        self.leader.get_or_create(&[("name", lease.to_owned())]).set(is_leader.into());
    }

    /// Sets the gauges of one CSI method: how long its calls have been failing, for how many
    /// objects, and when a call last succeeded. `outage` is `None` if the method works.
    pub(crate) fn set_outage(
        &self,
        method: &str,
        outage: Option<&Outage>,
        last_success: Option<Timestamp>,
        now: Timestamp,
    ) {
        let labels = [("method", method.to_owned())];
        let seconds = outage.map_or(0, |outage| now.duration_since(outage.since).as_secs());
        self.outage_seconds.get_or_create(&labels).set(seconds);
        let objects = outage.map_or(0, |outage| outage.objects.try_into().unwrap_or(i64::MAX));
        self.outage_objects.get_or_create(&labels).set(objects);
        if let Some(time) = last_success {
            self.last_success.get_or_create(&labels).set(time.as_second());
        }
    }

    /// Returns the gauge for the length of a work queue. Queues with the same name share one gauge.
    pub(crate) fn queue_length(&self, queue: &str) -> Gauge {
        self.queue_lengths.get_or_create(&[("queue", queue.to_owned())]).clone()
    }

    /// Creates the gauges that show how long each watch of the given controllers has been failing.
    pub(crate) fn watch_gauges<'a>(&'a self, controllers: &'a [Controller]) -> WatchGauges<'a> {
        WatchGauges { family: &self.watches, controllers, failing_seconds: HashMap::new() }
    }

    /// Sets the gauge `csi_controller_waiting` of an object to 1 if the object waits for a retry.
    /// Otherwise removes the object's time series.
    pub(crate) fn set_waiting(
        &self,
        controller: &'static str,
        object: &ObjectKey,
        is_waiting: bool,
    ) {
        let labels = [
            ("controller", controller.to_owned()),
            ("namespace", object.namespace.clone()),
            ("name", object.name.clone()),
        ];
        if is_waiting {
            self.waiting.get_or_create(&labels).set(1);
        } else {
            self.waiting.remove(&labels);
        }
    }
}

impl WatchGauges<'_> {
    /// Sets the gauges that show how long each watch has been failing. Each item of `watches` is
    /// the name of a resource, and the failure of its watch or `None`. If several watches have the
    /// same resource, the longest failure counts.
    pub(crate) fn set<'a>(
        &mut self,
        watches: impl Iterator<Item = (&'a str, Option<WatchFailure>)>,
    ) {
        self.failing_seconds.values_mut().for_each(|seconds| *seconds = 0);
        for (resource, failure) in watches {
            let seconds = failure.map_or(0, |failure| failure.since.elapsed().as_secs());
            let longest = self.failing_seconds.entry(resource.to_owned()).or_default();
            *longest = seconds.max(*longest);
        }
        for (labels, seconds) in self.labelled_values() {
            self.family.get_or_create(&labels).set(seconds.try_into().unwrap_or(i64::MAX));
        }
    }

    /// Returns one item for each combination of controller and watched resource: the metric labels,
    /// and the number of seconds for which the watch has been failing.
    fn labelled_values(&self) -> impl Iterator<Item = (MetricLabels<2>, u64)> {
        self.controllers.iter().flat_map(|controller| {
            self.failing_seconds.iter().map(|(resource, seconds)| {
                let controller = ("controller", controller.name().to_owned());
                ([controller, ("resource", resource.clone())], *seconds)
            })
        })
    }
}

impl Drop for WatchGauges<'_> {
    fn drop(&mut self) {
        for (labels, _) in self.labelled_values() {
            self.family.remove(&labels);
        }
    }
}

impl<const N: usize> OperationMetrics<N>
where
    MetricLabels<N>: prometheus_client::encoding::EncodeLabelSet,
{
    /// Registers the success count, failure count and duration metrics of an operation.
    /// `past_participle` is the verb for their help texts, such as `deleted`.
    fn new(registry: &mut Registry, name: &str, past_participle: &str) -> Self {
        let seconds =
            Family::<_, Histogram>::new_with_constructor(|| Histogram::new(DURATION_BUCKETS));
        let succeeded = Family::default();
        let failed = Family::default();
        let registry = registry.sub_registry_with_prefix("controller");
        registry.register(name, format!("Number of volumes {past_participle}"), succeeded.clone());
        let help = format!("Number of failed attempts; the volume was not {past_participle}");
        registry.register(format!("{name}_failed"), help, failed.clone());
        let help = format!("Time until a volume was {past_participle}");
        registry.register(format!("{name}_duration_seconds"), help, seconds.clone());
        Self { succeeded, failed, seconds }
    }

    pub(crate) fn record_success(&self, labels: &MetricLabels<N>, duration: Duration) {
        self.succeeded.get_or_create(labels).inc();
        self.seconds.get_or_create(labels).observe(duration.as_secs_f64());
    }

    pub(crate) fn record_failure(&self, labels: &MetricLabels<N>) {
        self.failed.get_or_create(labels).inc();
    }
}
