//! Elects the one replica that runs a controller, with a Kubernetes Lease.
//!
//! A [`LeaseCandidate`] first waits in `acquire`, then leads during `keep_renewing`, and finally
//! calls `release`, unless it has lost the Lease. A replica is allowed to work only during
//! `keep_renewing`, which returns before the Lease can expire. [`election`] decides what is written
//! to the Lease.
//!
//! The Leases have the same names and rules as in the upstream sidecars: a replica takes a Lease
//! after it has observed no change for the whole lease duration. An upstream sidecar and this
//! process therefore never work at the same time, unless they have the same host name. No existing
//! crate is used, because the election must not depend on synchronized clocks.
//!
//! A restarted container does not wait, if [`restart_lock`] proves that the holder has ended.
//!
//! When the process stops, it releases its Leases only if its driver calls finish within 10 s.
//! Otherwise the other replicas wait for the Leases to expire.

mod election;
mod restart_lock;
#[cfg(test)]
mod stored_data;

use std::time::Duration;
use std::{env, fs};

use k8s_openapi::api::coordination::v1::Lease;
use kube::{Client, ResourceExt};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use self::election::{ElectionState, LeaseAction, holder_of};
use self::restart_lock::RestartLock;
use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::well_known_names::sanitize_name;
use crate::config::resolved::{ResolvedConfig, host_name};
use crate::runtime::driver_watch::DriverWatch;
use crate::runtime::stuck_detection::STUCK_AFTER;

/// The default time between two renewals of a Lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// The default time between two attempts to acquire a Lease.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const POD_NAMESPACE_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/namespace";

/// Acquires, renews and releases one Lease for this replica.
pub(crate) struct LeaseCandidate<'a> {
    leases: Api<Lease>,
    /// The name of the Lease. The name is empty before the first call of [`Self::acquire`].
    name: String,
    config: &'a ResolvedConfig,
    driver_watch: &'a DriverWatch,
    election: ElectionState,
    /// The time of the last successful renewal of the Lease. The time is taken before the write
    /// request, because the response may arrive late.
    last_renewal: Instant,
    /// The holder of the Lease when the Lease was last read.
    holder: Option<String>,
    /// The response to the last renewal, which saves the next renewal a read request.
    renewed_lease: Option<Lease>,
    restart_lock: Option<RestartLock>,
}

/// Returns a unique [identity](crate::api::lease_holder) for this process: the name of its pod, and
/// a random suffix.
pub(crate) fn new_process_identity(config: &ResolvedConfig) -> String {
    format!("{}_{:08x}", sanitize_name(&config.replica_name()), fastrand::u32(..))
}

impl<'a> LeaseCandidate<'a> {
    /// Creates a candidate for leader election with this process identity, and selects the
    /// namespace of its Lease.
    pub(crate) fn new(
        client: Client,
        identity: &str,
        config: &'a ResolvedConfig,
        driver_watch: &'a DriverWatch,
    ) -> Self {
        // The order is the same as in the upstream sidecars. Otherwise an old and a new replica
        // could use different Leases, and both would lead.
        let namespaces = [
            config.cluster.leader_election_namespace.clone(),
            env::var("POD_NAMESPACE").ok(),
            fs::read_to_string(POD_NAMESPACE_FILE).ok(),
        ];
        let namespace = namespaces
            .iter()
            .flatten()
            .map(|namespace| namespace.trim())
            .find(|namespace| !namespace.is_empty());
        let leases =
            Api::namespaced(client.clone(), namespace.unwrap_or(client.default_namespace()));
        let election = ElectionState::new(
            identity.to_owned(),
            sanitize_name(&host_name()),
            config.settings.leader_election_lease_duration,
        );
        Self {
            leases,
            name: String::new(),
            config,
            driver_watch,
            election,
            last_renewal: Instant::now(),
            holder: None,
            renewed_lease: None,
            restart_lock: None,
        }
    }

    /// Waits until this replica holds the Lease with this name.
    ///
    /// `set_stuck` reports problems to the health check. It gets the error if the API requests for
    /// the Lease have been failing for [`STUCK_AFTER`]. It gets `None` when the requests work
    /// again, or when another replica is the leader.
    pub(crate) async fn acquire(&mut self, lease: &str, set_stuck: impl Fn(Option<&str>)) {
        let lease = sanitize_name(lease);
        if self.name != lease {
            self.name.clone_from(&lease);
            self.take_restart_lock();
        }
        let mut last_logged = None;
        let mut failing_since = None;
        loop {
            let start = Instant::now();
            let result = timeout(
                self.config.settings.leader_election_renew_deadline,
                self.read_and_update_lease(),
            )
            .await;
            let is_holding = matches!(result, Ok(Ok(LeaseAction::Hold | LeaseAction::HandOver)));
            let holder_or_error = match result {
                Ok(Ok(_) | Err(ReconcileError::Conflict)) => Ok(self.holder.clone()),
                Ok(Err(error)) => Err(error.to_string()),
                Err(_) => Err("no response in time".to_owned()),
            };
            let is_stuck = |since: Instant| since.elapsed() >= STUCK_AFTER;
            match &holder_or_error {
                Err(error) => {
                    if is_stuck(*failing_since.get_or_insert(start)) {
                        set_stuck(Some(&format!("Lease {lease}: {error}")));
                    }
                }
                Ok(holder) => {
                    let was_stuck = failing_since.take().is_some_and(is_stuck);
                    let other_replica_leads = holder.as_ref().is_some_and(|holder| {
                        !holder.is_empty() && *holder != self.election.identity
                    });
                    if was_stuck || other_replica_leads {
                        set_stuck(None);
                    }
                }
            }
            if is_holding {
                break;
            }
            if last_logged.as_ref() != Some(&holder_or_error) {
                match &holder_or_error {
                    Ok(holder) => tracing::info!(lease, holder, "waiting for a Lease"),
                    Err(error) => tracing::warn!(lease, "cannot take a Lease: {error}"),
                }
            }
            last_logged = Some(holder_or_error);
            sleep(self.config.settings.leader_election_retry_period.unwrap_or(RETRY_INTERVAL))
                .await;
        }
        tracing::info!(lease, identity = self.election.identity, "holding a Lease");
    }

    /// Renews the Lease periodically, and returns when this replica can no longer be sure that it
    /// holds the Lease.
    ///
    /// Notifies `handover_wanted` when this replica should release the Lease. That is the case if
    /// its driver is not ready, and either another replica has requested the Lease or the driver
    /// has not been ready for a long time.
    ///
    /// The renew deadline counts from the start of the last successful write, because other
    /// replicas may have seen that write at once. So each write can take half of the deadline.
    /// client-go starts its deadline later, and can therefore still lead after its Lease has expired.
    pub(crate) async fn keep_renewing(&mut self, handover_wanted: &Notify) {
        let deadline = self.config.settings.leader_election_renew_deadline;
        let default_interval = RENEW_INTERVAL.min(deadline / 3);
        let interval =
            self.config.settings.leader_election_retry_period.unwrap_or(default_interval);
        let interval = interval.min(deadline / 2);
        let mut next_attempt = self.last_renewal + interval;
        loop {
            let result = timeout_at(self.last_renewal + deadline, async {
                sleep_until(next_attempt).await;
                self.renew_lease().await
            });
            let result = result.await;
            next_attempt = match result {
                Ok(Err(_)) => Instant::now() + interval / 3,
                _ => self.last_renewal + interval,
            };
            let lease = &self.name;
            let holder = &self.holder;
            match result {
                // A conflict does not end the leadership, because a new label on the Lease also
                // causes a conflict. Only another holder does.
                Ok(Ok(LeaseAction::Hold) | Err(ReconcileError::Conflict)) => {}
                Ok(Ok(LeaseAction::HandOver)) => handover_wanted.notify_one(),
                Ok(Ok(LeaseAction::Wait | LeaseAction::RequestHandover)) => {
                    return tracing::warn!(lease, holder, "lost a Lease");
                }
                Ok(Err(error)) => tracing::warn!(lease, "cannot renew a Lease: {error}"),
                Err(_) => {
                    return tracing::warn!(lease, "lost a Lease: not renewed in {deadline:?}");
                }
            }
        }
    }

    /// Makes this replica wait for one lease duration before it next takes a free Lease. This gives
    /// other replicas a chance after this replica's controller could not use the API server.
    pub(crate) fn let_others_lead_first(&mut self) {
        self.election.let_others_lead_first();
    }

    /// Releases the Lease, so that another replica can take over immediately. The caller must
    /// ensure that no driver call is still running.
    ///
    /// If the release does not succeed within `release_timeout`, the Lease expires, because this
    /// replica no longer renews it.
    pub(crate) async fn release(&mut self, reason: &str, release_timeout: Duration) {
        self.election.resign();
        let release = async {
            loop {
                match self.try_release().await {
                    Err(ReconcileError::Conflict) => {}
                    Err(ReconcileError::ApiServerUnavailable(_)) => sleep(RETRY_INTERVAL).await,
                    result => return result,
                }
            }
        };
        match timeout(release_timeout, release).await {
            Ok(Ok(())) => tracing::info!(lease = self.name, "released a Lease: {reason}"),
            _ => tracing::warn!(lease = self.name, "cannot release a Lease; it expires by itself"),
        }
    }

    /// Makes one attempt to release the Lease. Writes nothing if this replica is not the holder.
    async fn try_release(&self) -> Result<(), ReconcileError> {
        let mut lease = self.leases.get(&self.name).await?;
        let was_holder = self.election.release(&mut lease);
        if was_holder {
            self.write_lease(&lease).await?;
        }
        Ok(())
    }

    /// Tries to take the [`RestartLock`] for the current Lease.
    fn take_restart_lock(&mut self) {
        let lock = RestartLock::acquire(&self.name, self.config);
        if let Err(error) = &lock {
            tracing::info!(
                lease = self.name,
                "cannot take the pod's lock, so a restart has to wait for the Lease: {error}"
            );
        }
        self.restart_lock = lock.ok();
        self.election.restart_key = self.restart_lock.as_ref().map(|lock| lock.key.clone());
    }

    /// Renews the Lease. Reads the Lease only after a failure, or if another client has changed it.
    async fn renew_lease(&mut self) -> Result<LeaseAction, ReconcileError> {
        if let Some(lease) = self.renewed_lease.take() {
            match self.update_lease(lease).await {
                Err(ReconcileError::Conflict) => {}
                result => return result,
            }
        }
        self.read_and_update_lease().await
    }

    async fn read_and_update_lease(&mut self) -> Result<LeaseAction, ReconcileError> {
        let lease = self.leases.get_opt(&self.name).await?.unwrap_or_default();
        self.update_lease(lease).await
    }

    /// Acquires the Lease, renews it or requests it from the leader, if the election rules allow
    /// that. Returns the action that was taken.
    async fn update_lease(&mut self, mut lease: Lease) -> Result<LeaseAction, ReconcileError> {
        lease.metadata.name = Some(self.name.clone());
        self.holder = Some(holder_of(&lease).to_owned());
        let now = Instant::now();
        let is_ready = self.driver_watch.not_ready_reason().is_none();
        let action = self.election.decide(&mut lease, is_ready, now);
        match action {
            LeaseAction::Wait => {}
            LeaseAction::RequestHandover => _ = self.write_lease(&lease).await?,
            LeaseAction::Hold | LeaseAction::HandOver => {
                lease
                    .labels_mut()
                    .extend(self.config.settings.leader_election_labels.iter().cloned());
                self.renewed_lease = Some(self.write_lease(&lease).await?);
                self.last_renewal = now;
            }
        }
        Ok(action)
    }

    /// Creates or replaces the Lease. Fails with `Conflict` if another client has written the Lease
    /// since it was read.
    async fn write_lease(&self, lease: &Lease) -> Result<Lease, ReconcileError> {
        let result = match lease.metadata.resource_version {
            None => self.leases.create(lease).await,
            Some(_) => self.leases.replace(&self.name, lease).await,
        };
        match result {
            Err(kube::Error::Api(status)) if status.is_already_exists() => {
                Err(ReconcileError::Conflict)
            }
            // A 404 here can mean that the namespace does not exist, so the error has to be
            // reported.
            Err(kube::Error::Api(status)) if status.is_not_found() => Err(status.message.into()),
            result => Ok(result?),
        }
    }
}
