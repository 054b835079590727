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
use super::driver_pods::{DriverPods, PodQuery};
use super::driver_workloads::node_plugin_namespaces;
use super::reader::{ClusterReader, ListRequest, ReadError};
use crate::Controller;
use crate::api::lease_holder::{RENEWED_BY_ANNOTATION, holding_process};
use crate::api::well_known_names::sanitize_name;

/// How long after its expiry a Lease still counts as held. The holder writes the renewal time by
/// its own clock, which may differ from the API server's clock.
const CLOCK_SKEW_SECONDS: i64 = 30;
/// The Lease annotation that marks a leader whose driver is not ready. The value is the leader's
/// process identity.
const NOT_READY_ANNOTATION: &str = "csi-identity/holder-not-ready";
/// The annotation of a Lease that names a replica which has a ready driver and waits for the Lease.
const SUCCESSOR_ANNOTATION: &str = "csi-identity/successor";

/// The namespace in which a Lease is accepted as the real Lease of any driver's controller, because
/// only administrators can create Leases there.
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
    /// Whether the controller has no leader, and no replica is about to take over. This is `false`
    /// during a normal change of the leader, which can take a minute.
    pub abandoned: bool,
    /// Whether the leader's driver is not ready only because of a rolling update, which is not a
    /// problem. This is assumed if the leader's pod started or stopped in the last minute.
    pub updating: bool,
}

/// All Leases of the cluster, except the heartbeat Leases of the nodes.
pub(super) struct ClusterLeases {
    leases: Vec<PartialLease>,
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
        let list = ListRequest::new("/apis/coordination.k8s.io/v1", "leases")
            .field_selector("metadata.namespace!=kube-node-lease");
        let mut leases = Vec::new();
        let was_listed = reader.for_each_object(list, |lease| leases.push(lease)).await?;
        if !was_listed {
            return Ok(None);
        }
        Ok(Some(Self { leases, now: reader.now() }))
    }

    /// Returns a [`Leader`] for each controller of `driver` that has a Lease.
    ///
    /// Any user can create a Lease with the right name, so the Leases in the driver's own
    /// namespaces are preferred. These are the given `namespaces`, and the namespaces of the CSI
    /// node plugin pods on `node`, which is any node on which the driver runs.
    pub(super) async fn find_leaders(
        &self,
        reader: &ClusterReader,
        driver: &str,
        mut namespaces: BTreeSet<String>,
        node: Option<&str>,
    ) -> Result<Vec<Leader>, ReadError> {
        let controllers = Controller::value_variants();
        // The node's pods are read only if a Lease is outside the known namespaces.
        let are_all_trusted = controllers
            .iter()
            .flat_map(|controller| self.leases_named_for(controller, driver))
            .all(|lease| lease.is_trusted(&namespaces));
        if let Some(node) = node
            && !are_all_trusted
        {
            namespaces.extend(node_plugin_namespaces(reader, node).await?);
        }

        let mut leaders = Vec::new();
        for controller in controllers {
            let Some(lease) = self.choose_lease(reader, controller, driver, &namespaces) else {
                continue;
            };
            if let Some(flag_value) = controller.to_possible_value() {
                leaders.push(self.judge_lease(reader, lease, flag_value.get_name()).await?);
            }
        }
        Ok(leaders)
    }

    /// Returns the Leases in all namespaces that have the name which a driver's controller uses.
    fn leases_named_for(&self, controller: &Controller, driver: &str) -> Vec<&PartialLease> {
        let name = sanitize_name(&controller.lease_name(driver));
        self.leases.iter().filter(|lease| lease.metadata.name == name).collect()
    }

    /// Returns the Lease that a driver's controller uses. If several namespaces have a Lease with
    /// the controller's Lease name, a Lease in the driver's `namespaces` or in `kube-system` is
    /// preferred. The status report gets a note for each Lease that is ignored because of its
    /// namespace.
    fn choose_lease(
        &self,
        reader: &ClusterReader,
        controller: &Controller,
        driver: &str,
        namespaces: &BTreeSet<String>,
    ) -> Option<&PartialLease> {
        let candidates = self.leases_named_for(controller, driver);
        let (trusted, mut untrusted): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|lease| lease.is_trusted(namespaces));
        // An earlier installation may have left an expired Lease in another namespace.
        let mut chosen = trusted.into_iter().max_by_key(|lease| lease.expiry_second());
        if chosen.is_none() && namespaces.is_empty() && !untrusted.is_empty() {
            // Nobody can create a Lease that is older than the driver's real Lease.
            untrusted.sort_by_key(|lease| lease.metadata.creation_timestamp.0);
            chosen = Some(untrusted.remove(0));
        }
        for lease in untrusted {
            let name = lease.metadata.full_name();
            reader.add_unchecked(format!(
                "Lease {name} is ignored: nothing shows that {driver} runs in that namespace"
            ));
        }
        chosen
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
        let holder = match &lease.spec.holder_identity {
            Some(identity) if is_held && !identity.is_empty() => {
                let renewed_by = lease.metadata.annotations.get(RENEWED_BY_ANNOTATION);
                Some(holding_process(identity, lease.spec.renew_time.0, renewed_by).to_owned())
            }
            _ => None,
        };
        let unready_replica = lease.metadata.annotations.get(NOT_READY_ANNOTATION);
        let not_ready = holder.is_some() && unready_replica == holder.as_ref();
        let is_overdue = self.now.as_second() - lease.expiry_second() > NORMAL_WAIT_SECONDS;
        // A holder whose driver is not ready releases the Lease from time to time, even if no other
        // replica exists.
        let is_released_without_successor = holder.is_none()
            && unready_replica.is_some()
            && !lease.metadata.annotations.contains_key(SUCCESSOR_ANNOTATION);

        let mut updating = false;
        if let Some(identity) = unready_replica
            && (not_ready || (is_released_without_successor && !is_overdue))
        {
            updating = has_pod_just_changed(reader, &lease.metadata.namespace, identity).await?;
        }
        let abandoned =
            holder.is_none() && (is_overdue || (is_released_without_successor && !updating));
        Ok(Leader {
            controller: controller.to_owned(),
            lease: lease.metadata.full_name(),
            holder,
            not_ready,
            abandoned,
            updating,
        })
    }
}

impl PartialLease {
    /// Returns whether the Lease is in `kube-system` or in one of the driver's namespaces.
    fn is_trusted(&self, driver_namespaces: &BTreeSet<String>) -> bool {
        let namespace = &self.metadata.namespace;
        namespace == SYSTEM_NAMESPACE || driver_namespaces.contains(namespace)
    }

    /// Returns the time at which the Lease expires, in seconds since the Unix epoch.
    fn expiry_second(&self) -> i64 {
        let renewed_at = self.spec.renew_time.0.map_or(0, |time| time.as_second());
        renewed_at + i64::from(self.spec.lease_duration_seconds.unwrap_or(0))
    }
}

/// Returns whether the pod of a Lease's holder was started or replaced in the last minute.
async fn has_pod_just_changed(
    reader: &ClusterReader,
    namespace: &str,
    holder_identity: &str,
) -> Result<bool, ReadError> {
    // The identity is the name of the pod, an underscore and a random suffix.
    let name = holder_identity.split_once('_').map_or(holder_identity, |(name, _)| name);
    let pod = format!("{namespace}/{name}");
    let pods = DriverPods::read(reader, vec![PodQuery { pod: &pod, needs_details: true }]).await?;
    Ok(pods.recent_change(&pod, None, None).is_some())
}
