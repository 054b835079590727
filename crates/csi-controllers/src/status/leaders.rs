//! Finds the replicas that hold the Leases of a driver's controllers.
//!
//! Our controllers and the upstream sidecars use the same Lease names, so both are found. Any user
//! can create a Lease with such a name. A Lease therefore counts only in a namespace of the driver
//! or in `kube-system`. If no namespace of the driver is known, the oldest Lease counts.

use std::collections::BTreeSet;

use clap::ValueEnum;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::common_fields::{LenientTime, NORMAL_WAIT_SECONDS, PartialMetadata};
use super::driver_pods::DriverPods;
use super::driver_workloads::node_plugin_namespaces;
use super::reader::{ClusterReader, ListRequest, ReadError};
use crate::Controller;
use crate::api::well_known_names::sanitize_name;

/// How long after its expiry a Lease still counts as held. The holder writes the renewal time by
/// its own clock, which may differ from the API server's clock.
const CLOCK_SKEW_SECONDS: i64 = 30;
/// The annotation of a Lease in which the holder writes its identity while its driver is not ready.
const NOT_READY_ANNOTATION: &str = "csi-identity/holder-not-ready";
/// The annotation of a Lease that names a replica which has a ready driver and waits for the Lease.
const SUCCESSOR_ANNOTATION: &str = "csi-identity/successor";

/// The namespace whose Leases count for every driver, because only administrators can write there.
const SYSTEM_NAMESPACE: &str = "kube-system";

/// The state of one controller's leader election, according to the controller's Lease.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Leader {
    /// The name of the controller, such as `provisioner`.
    pub controller: String,
    /// The name of the Lease, as `namespace/name`.
    pub lease: String,
    /// The identity of the replica that holds the Lease, or `None` if the Lease was released or has
    /// expired.
    pub holder: Option<String>,
    /// Whether the holder reports that its driver is not ready. A holder reports this only if it
    /// runs with `--gate-on-readiness`.
    pub not_ready: bool,
    /// Whether the Lease has no holder, and no handover is in progress. A handover may take a
    /// minute.
    pub abandoned: bool,
    /// Whether a rolling update explains why the leader's driver is not ready, so that this is not
    /// a problem. That is the case if the leader's pod started or stopped in the last minute.
    pub updating: bool,
}

/// All Leases of the cluster, except the heartbeat Leases of the nodes.
pub(super) struct ClusterLeases {
    all: Vec<PartialLease>,
    /// The API server's time, against which the expiry of the Leases is checked.
    now: Timestamp,
}

#[derive(Deserialize)]
struct PartialLease {
    metadata: PartialMetadata,
    #[serde(default)]
    spec: LeaseSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LeaseSpec {
    holder_identity: Option<String>,
    lease_duration_seconds: Option<i32>,
    renew_time: LenientTime,
}

impl ClusterLeases {
    /// Lists the Leases of the cluster. Returns `None` if they cannot be listed.
    pub(super) async fn read(reader: &ClusterReader) -> Result<Option<Self>, ReadError> {
        let list = ListRequest::new("/apis/coordination.k8s.io/v1", "leases");
        let list = list.field_selector("metadata.namespace!=kube-node-lease");
        let mut all = Vec::new();
        let is_allowed = reader.for_each_object(list, |lease| all.push(lease)).await?;
        Ok(is_allowed.then(|| Self { all, now: reader.now() }))
    }

    /// Returns a [`Leader`] for each controller of `driver` that has a Lease.
    ///
    /// Any user can create a Lease with the right name, so a Lease counts only in the driver's
    /// namespaces. These are the given `namespaces`, and the namespaces of the node plugins on
    /// `node`, which is a node on which the driver runs.
    pub(super) async fn find_leaders(
        &self,
        reader: &ClusterReader,
        driver: &str,
        mut namespaces: BTreeSet<String>,
        node: Option<&str>,
    ) -> Result<Vec<Leader>, ReadError> {
        let candidates = |controller: &Controller| {
            let name = sanitize_name(&controller.lease_name(driver));
            self.all.iter().filter(move |lease| lease.metadata.name == name)
        };
        let controllers = Controller::value_variants();
        if let Some(node) = node
            && !controllers.iter().flat_map(candidates).all(|lease| lease.is_trusted(&namespaces))
        {
            namespaces.extend(node_plugin_namespaces(reader, node).await?);
        }
        let mut leaders = Vec::new();
        for controller in controllers {
            let (own, mut others): (Vec<_>, Vec<_>) =
                candidates(controller).partition(|lease| lease.is_trusted(&namespaces));
            // An earlier installation may have left a Lease in another namespace.
            let mut lease = own.into_iter().max_by_key(|lease| lease.expiry_second());
            if lease.is_none() && namespaces.is_empty() {
                // Nobody can create a Lease that is older than the real one.
                others.sort_by_key(|lease| lease.metadata.creation_timestamp.0);
                lease = (!others.is_empty()).then(|| others.remove(0));
            }
            for other in others {
                let name = other.metadata.full_name();
                reader.add_unchecked(format!(
                    "Lease {name} is ignored: nothing shows that {driver} runs in that namespace"
                ));
            }
            if let (Some(lease), Some(controller)) = (lease, controller.to_possible_value()) {
                leaders.push(self.judge_lease(reader, lease, controller.get_name()).await?);
            }
        }
        Ok(leaders)
    }

    /// Builds the [`Leader`] for a Lease. If the Lease says that the leader's driver is not ready,
    /// this function reads the leader's pod to detect a rolling update.
    async fn judge_lease(
        &self,
        reader: &ClusterReader,
        lease: &PartialLease,
        controller: &str,
    ) -> Result<Leader, ReadError> {
        let is_held = lease.expiry_second() + CLOCK_SKEW_SECONDS >= self.now.as_second();
        let holder = lease.spec.holder_identity.clone().filter(|it| is_held && !it.is_empty());
        let named = lease.metadata.annotations.get(NOT_READY_ANNOTATION);
        let not_ready = holder.is_some() && named == holder.as_ref();
        let is_overdue = self.now.as_second() - lease.expiry_second() > NORMAL_WAIT_SECONDS;
        // A holder that is not ready lets go now and then, also if no other replica exists.
        let is_given_up = holder.is_none()
            && named.is_some()
            && !lease.metadata.annotations.contains_key(SUCCESSOR_ANNOTATION);
        let mut updating = false;
        if let Some(identity) = named.filter(|_| not_ready || (is_given_up && !is_overdue)) {
            // The identity is the name of the pod and a random suffix.
            let name = identity.split_once('_').map_or(identity.as_str(), |(name, _)| name);
            let pod = format!("{}/{name}", lease.metadata.namespace);
            updating = DriverPods::read(reader, vec![(&pod, true)])
                .await?
                .recent_change(&pod, None, None)
                .is_some();
        }
        Ok(Leader {
            controller: controller.to_owned(),
            lease: lease.metadata.full_name(),
            not_ready,
            abandoned: holder.is_none() && (is_overdue || (is_given_up && !updating)),
            updating,
            holder,
        })
    }
}

impl PartialLease {
    /// Returns whether the Lease is in `kube-system` or in one of the driver's namespaces.
    fn is_trusted(&self, namespaces: &BTreeSet<String>) -> bool {
        self.metadata.namespace == SYSTEM_NAMESPACE || namespaces.contains(&self.metadata.namespace)
    }

    /// Returns the time at which the Lease expires, in seconds since the Unix epoch.
    fn expiry_second(&self) -> i64 {
        let renewed = self.spec.renew_time.0.map_or(0, |it| it.as_second());
        renewed + i64::from(self.spec.lease_duration_seconds.unwrap_or(0))
    }
}
