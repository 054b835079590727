//! Unfinished volumes after the Lease was handed over. If their claim goes before the next leader
//! has asked the driver, only this replica knows them.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::Client;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::order::is_pending;
use crate::api::error::Error;
use crate::api::key::Id;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a longer time without news, the claim may have had a volume whose data somebody keeps.
const MAX_SILENCE: Duration = Duration::from_secs(30);
/// One read that hangs on a sick API server must not use up that time.
const READ_LIMIT: Duration = Duration::from_secs(8);

/// By their claims. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Orphans(Arc<Mutex<HashMap<Id, Claim>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// When it was last seen without a volume.
    Pending(Instant),
    Gone,
}

impl Orphans {
    /// Starts to follow the claims of all volumes that are unfinished now.
    pub(super) fn begin(
        &self,
        unfinished: Vec<Id>,
        is_deleted: impl Fn(&Id) -> bool,
        led_until: Instant,
    ) {
        let mut claims = self.0.lock();
        let known = |id: Id| {
            let claim = if is_deleted(&id) { Some(Claim::Gone) } else { claims.get(&id).copied() };
            (id, claim.unwrap_or(Claim::Pending(led_until)))
        };
        *claims = unfinished.into_iter().map(known).collect();
    }

    /// Stops following. Returns the claims that surely have had no volume from another leader.
    pub(super) fn end(&self) -> Vec<Id> {
        let mut claims = self.0.lock();
        claims.retain(
            |_, claim| !matches!(claim, Claim::Pending(seen) if seen.elapsed() > MAX_SILENCE),
        );
        let ids = claims.keys().cloned().collect();
        claims.retain(|_, claim| *claim == Claim::Gone);
        ids
    }

    pub(super) fn ids(&self) -> Vec<Id> {
        self.0.lock().keys().cloned().collect()
    }

    pub(super) fn get(&self, id: &Id) -> Option<Claim> {
        self.0.lock().get(id).copied()
    }

    pub(super) async fn follow(&self, client: &Client) -> Infallible {
        loop {
            sleep(POLL_INTERVAL).await;
            join_all(self.ids().into_iter().map(|id| self.read(client, id))).await;
        }
    }

    async fn read(&self, client: &Client, id: Id) {
        let Some(Claim::Pending(seen)) = self.get(&id) else { return };
        let late = |_| Err(Error::Unreachable("no response in time".to_owned()));
        let read = timeout(READ_LIMIT, id.read(client)).await.unwrap_or_else(late);
        let claim = next(seen, &read, Instant::now());
        let mut claims = self.0.lock();
        // This replica may lead again by now.
        if claims.remove(&id).is_some() {
            claims.extend(claim.map(|claim| (id, claim)));
        }
    }
}

/// None if this replica should stop following the claim.
fn next(seen: Instant, read: &Result<PersistentVolumeClaim, Error>, now: Instant) -> Option<Claim> {
    match read {
        Ok(claim) if is_pending(claim) => Some(Claim::Pending(now)),
        _ if now - seen > MAX_SILENCE => None,
        Ok(claim) => claim.metadata.deletion_timestamp.is_some().then_some(Claim::Gone),
        Err(Error::Gone) => Some(Claim::Gone),
        Err(_) => Some(Claim::Pending(seen)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_read_that_hangs_does_not_hide_the_deletion_of_a_claim() {
        let mut is_first = true;
        let server = tower::service_fn(move |_| {
            let hangs = std::mem::take(&mut is_first);
            async move {
                if hangs {
                    sleep(MAX_SILENCE).await;
                }
                let status = json!({"code": 404, "reason": "NotFound"}).to_string().into_bytes();
                http::Response::builder().status(404).body(kube::client::Body::from(status))
            }
        });
        let (client, orphans) = (Client::new(server, "default"), Orphans::default());
        orphans.begin(vec![Id::named("data")], |_| false, Instant::now());
        timeout(MAX_SILENCE * 2, orphans.follow(&client)).await.unwrap_err();
        assert_eq!(orphans.get(&Id::named("data")), Some(Claim::Gone));
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_leads_again_keeps_the_claims_that_were_just_pending() {
        for (seconds, expected) in [(1, 1), (31, 0)] {
            let orphans = Orphans::default();
            orphans.begin(vec![Id::named("data")], |_| false, Instant::now());
            sleep(Duration::from_secs(seconds)).await;
            assert_eq!(orphans.end().len(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pvc_that_was_deleted_before_the_handover_needs_no_read() {
        let orphans = Orphans::default();
        orphans.begin(vec![Id::named("data")], |_| true, Instant::now());
        sleep(MAX_SILENCE * 10).await;
        assert_eq!(orphans.end(), [Id::named("data")]);
    }

    #[test]
    fn a_claim_counts_as_gone_only_if_it_was_pending_just_before() {
        let seen = Instant::now();
        let [soon, late] = [1, 31].map(|seconds| seen + Duration::from_secs(seconds));
        let claim = |claim| Ok(from_value(claim).unwrap());
        let deleted = json!({"metadata": {"deletionTimestamp": "2026-01-02T03:04:05Z"}});
        for (read, now, expected) in [
            (claim(json!({})), late, Some(Claim::Pending(late))),
            (claim(json!({"spec": {"volumeName": "a"}})), soon, None),
            (claim(deleted), soon, Some(Claim::Gone)),
            (Err(Error::Gone), soon, Some(Claim::Gone)),
            (Err(Error::Gone), late, None),
            (Err("refused".into()), soon, Some(Claim::Pending(seen))),
        ] {
            assert_eq!(next(seen, &read, now), expected);
        }
    }
}
