//! Finds the replicas that hold the Leases of a driver, ours or those of the Go sidecars.

use clap::ValueEnum;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::objects::{Metadata, Time};
use super::reader::{List, ReadError, Reader};
use super::waiting::PATIENCE_SECONDS;
use crate::Controller;
use crate::api::names::object_name;

/// A holder writes the time of its own clock, which may differ from the API server's.
const CLOCK_SLACK_SECONDS: i64 = 30;
/// Names the holder of a Lease while its driver is not ready.
const NOT_READY: &str = "csi-identity/holder-not-ready";
/// Names a replica with a ready driver that waits for the Lease.
const SUCCESSOR: &str = "csi-identity/successor";

/// The Lease of a controller.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Leader {
    /// Such as `provisioner`.
    pub controller: String,
    /// As `namespace/name`.
    pub lease: String,
    /// None if the Lease was released or has expired.
    pub holder: Option<String>,
    /// Whether the holder says that its driver is not ready. It does so with `--gate-on-readiness`.
    pub not_ready: bool,
    /// Whether it has no holder and is not just changing hands, which may take a minute.
    pub abandoned: bool,
}

pub(super) struct Leases {
    all: Vec<Lease>,
    now: Timestamp,
}

#[derive(Deserialize)]
struct Lease {
    metadata: Metadata,
    #[serde(default)]
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    holder_identity: Option<String>,
    lease_duration_seconds: Option<i32>,
    renew_time: Time,
}

impl Leases {
    /// None if they are forbidden.
    pub(super) async fn read(reader: &Reader) -> Result<Option<Self>, ReadError> {
        let list = List::new("/apis/coordination.k8s.io/v1", "leases");
        let list = list.fields("metadata.namespace!=kube-node-lease");
        let mut all = Vec::new();
        let is_allowed = reader.objects(list, |lease| all.push(lease)).await?;
        Ok(is_allowed.then(|| Self { all, now: reader.now() }))
    }

    pub(super) fn leaders(&self, driver: &str) -> Vec<Leader> {
        let leader = |controller: &Controller| {
            let name = object_name(&controller.lease(driver));
            // An earlier installation may have left one in another namespace.
            let leases = self.all.iter().filter(|it| it.metadata.name == name);
            let lease = leases.max_by_key(|it| it.expiry())?;
            let is_held = lease.expiry() + CLOCK_SLACK_SECONDS >= self.now.as_second();
            let holder = lease.spec.holder_identity.clone().filter(|it| is_held && !it.is_empty());
            let named = lease.metadata.annotations.get(NOT_READY);
            let is_overdue = self.now.as_second() - lease.expiry() > PATIENCE_SECONDS;
            // A holder that is not ready lets go now and then, also if no other replica exists.
            let is_given_up =
                named.is_some() && !lease.metadata.annotations.contains_key(SUCCESSOR);
            Some(Leader {
                controller: controller.to_possible_value()?.get_name().to_owned(),
                lease: format!("{}/{name}", lease.metadata.namespace),
                not_ready: holder.is_some() && named == holder.as_ref(),
                abandoned: holder.is_none() && (is_overdue || is_given_up),
                holder,
            })
        };
        Controller::value_variants().iter().filter_map(leader).collect()
    }
}

impl Lease {
    fn expiry(&self) -> i64 {
        let renewed = self.spec.renew_time.0.map_or(0, |it| it.as_second());
        renewed + i64::from(self.spec.lease_duration_seconds.unwrap_or(0))
    }
}
