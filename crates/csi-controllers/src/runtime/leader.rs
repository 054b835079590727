//! Lets one of several replicas work at a time.
//!
//! The Leases have the names of the sidecars of Kubernetes, and the same rules: a replica that sees
//! no change of a Lease for its whole duration takes it. So clocks need not agree, and a sidecar and
//! this program never work at the same time.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use futures_util::future::BoxFuture;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::api::error::Error;
use crate::api::names::object_name;

/// How long a Lease lasts without a sign of its holder.
const DURATION: Duration = Duration::from_secs(15);
/// The holder stops to work before another replica may begin.
const RENEW_LIMIT: Duration = Duration::from_secs(10);
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// When the process ends.
const RELEASE_LIMIT: Duration = Duration::from_secs(1);

/// A replica that wants to hold a Lease.
pub(crate) struct Candidate {
    leases: Api<Lease>,
    lease: String,
    /// Name of this replica.
    identity: String,
    seen: Seen,
}

/// The last change of a Lease.
#[derive(Default)]
struct Seen {
    holder: Option<String>,
    renewed: Option<MicroTime>,
    since: Option<Instant>,
}

impl Seen {
    /// Whether a replica may take a Lease, or has it already.
    fn is_free(&mut self, lease: &LeaseSpec, identity: &str, now: Instant) -> bool {
        let holder = lease.holder_identity.as_deref().unwrap_or_default();
        if holder.is_empty() || holder == identity {
            return true;
        }
        if self.since.is_none()
            || self.holder.as_deref() != Some(holder)
            || self.renewed != lease.renew_time
        {
            *self = Self {
                holder: Some(holder.to_owned()),
                renewed: lease.renew_time.clone(),
                since: Some(now),
            };
        }
        let duration = lease.lease_duration_seconds.and_then(|it| u64::try_from(it).ok());
        let duration = duration.map_or(DURATION, Duration::from_secs);
        self.since.is_some_and(|since| now >= since + duration)
    }
}

impl Candidate {
    pub(crate) fn new(client: Client, namespace: &str, lease: &str, identity: &str) -> Self {
        Self {
            leases: Api::namespaced(client, namespace),
            lease: object_name(lease),
            identity: object_name(identity),
            seen: Seen::default(),
        }
    }

    /// Works as long as this replica holds the Lease, and waits for it again after that.
    ///
    /// On `stop`, releases the Lease so that another replica can take over, and returns.
    pub(crate) async fn lead<'a, E>(
        mut self,
        work: impl Fn() -> BoxFuture<'a, Result<Infallible, E>>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), E> {
        let lease = self.lease.clone();
        loop {
            let mut is_first = true;
            while !self.hold().await.unwrap_or_else(|error| {
                tracing::warn!(lease, "cannot take a Lease: {error}");
                false
            }) {
                if is_first {
                    tracing::info!(lease, holder = self.seen.holder, "waiting for a Lease");
                    is_first = false;
                }
                tokio::select! {
                    () = sleep(RETRY_INTERVAL) => {}
                    () = stopped(&mut stop) => return Ok(()),
                }
            }
            tracing::info!(lease, "holding a Lease");
            tokio::select! {
                result = work() => return result.map(|never| match never {}),
                () = self.keep() => tracing::warn!(lease, "lost a Lease"),
                () = stopped(&mut stop) => {
                    if !matches!(timeout(RELEASE_LIMIT, self.release()).await, Ok(Ok(()))) {
                        tracing::warn!(lease, "cannot release a Lease; it ends by itself");
                    }
                    return Ok(());
                }
            }
        }
    }

    /// Returns when this replica does not surely hold the Lease any more.
    async fn keep(&mut self) {
        let mut renewed = Instant::now();
        loop {
            sleep(RENEW_INTERVAL).await;
            let began = Instant::now();
            let limit = RENEW_LIMIT.saturating_sub(renewed.elapsed());
            match timeout(limit, self.hold()).await {
                Ok(Ok(true)) => renewed = began,
                // Another replica has it, or the time is over.
                Ok(Ok(false)) | Err(_) => return,
                Ok(Err(error)) => {
                    tracing::warn!(lease = self.lease, "cannot renew a Lease: {error}");
                }
            }
        }
    }

    /// Takes or renews the Lease. Returns whether this replica has it.
    async fn hold(&mut self) -> Result<bool, Error> {
        let now = MicroTime(Timestamp::now());
        let old = self.leases.get_opt(&self.lease).await?;
        let (metadata, spec) = match old {
            Some(old) => (old.metadata, old.spec.unwrap_or_default()),
            None => {
                let metadata =
                    ObjectMeta { name: Some(self.lease.clone()), ..ObjectMeta::default() };
                (metadata, LeaseSpec::default())
            }
        };
        if !self.seen.is_free(&spec, &self.identity, Instant::now()) {
            return Ok(false);
        }
        let is_ours = spec.holder_identity.as_ref() == Some(&self.identity);
        let transitions = spec.lease_transitions.unwrap_or_default();
        let spec = LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(DURATION.as_secs()).ok(),
            acquire_time: spec.acquire_time.filter(|_| is_ours).or_else(|| Some(now.clone())),
            lease_transitions: Some(if is_ours { transitions } else { transitions + 1 }),
            renew_time: Some(now),
            ..spec
        };
        self.write(metadata, spec).await
    }

    async fn release(&mut self) -> Result<(), Error> {
        let lease = self.leases.get(&self.lease).await?;
        let spec = lease.spec.unwrap_or_default();
        if spec.holder_identity.as_ref() == Some(&self.identity) {
            let spec = LeaseSpec {
                holder_identity: Some(String::new()),
                lease_duration_seconds: Some(1),
                renew_time: Some(MicroTime(Timestamp::now())),
                ..spec
            };
            self.write(lease.metadata, spec).await?;
        }
        Ok(())
    }

    /// Fails to write if another replica was faster.
    async fn write(&self, metadata: ObjectMeta, spec: LeaseSpec) -> Result<bool, Error> {
        let is_new = metadata.resource_version.is_none();
        let lease = Lease { metadata, spec: Some(spec) };
        let parameters = PostParams::default();
        let result = if is_new {
            self.leases.create(&parameters, &lease).await
        } else {
            self.leases.replace(&self.lease, &parameters, &lease).await
        };
        match result {
            Ok(_) => Ok(true),
            Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(false),
            Err(error) => match Error::from(error) {
                Error::Conflict => Ok(false),
                error => Err(error),
            },
        }
    }
}

/// Waits for the stop signal.
pub(crate) async fn stopped(stop: &mut watch::Receiver<bool>) {
    // If the sender is gone, the signal can no longer come.
    if stop.wait_for(|stop| *stop).await.is_err() {
        pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_free_when_its_holder_is_silent() {
        let lease = |holder: &str, renewed: i64| LeaseSpec {
            holder_identity: Some(holder.to_owned()),
            lease_duration_seconds: Some(15),
            renew_time: Some(MicroTime(Timestamp::from_second(renewed).unwrap())),
            ..LeaseSpec::default()
        };
        let start = Instant::now();
        let mut seen = Seen::default();
        for (seconds, lease, expected) in [
            // The clock of the holder may be wrong, so only changes count.
            (0, lease("other", 0), false),
            (14, lease("other", 0), false),
            (15, lease("other", 0), true),
            (16, lease("other", 16), false),
            (30, lease("other", 16), false),
            (30, lease("third", 16), false),
            (44, lease("third", 16), false),
            (45, lease("third", 16), true),
            (46, lease("us", 46), true),
            (46, lease("", 46), true),
            (46, LeaseSpec::default(), true),
        ] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(seen.is_free(&lease, "us", now), expected, "{seconds} {lease:?}");
        }
    }
}
