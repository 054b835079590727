//! Unfinished volumes after the Lease was handed over. If their claim goes before the next leader
//! has asked the driver, only this replica knows them.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::Client;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::order::is_pending;
use crate::api::error::Error;
use crate::api::key::Id;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a longer time without news, the claim may have had a volume whose data somebody keeps.
const MAX_SILENCE: Duration = Duration::from_secs(30);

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
    pub(super) fn begin(&self, unfinished: Vec<Id>, led_until: Instant) {
        let (mut claims, pending) = (self.0.lock(), Claim::Pending(led_until));
        let known = |id: Id| (id.clone(), claims.get(&id).copied().unwrap_or(pending));
        *claims = unfinished.into_iter().map(known).collect();
    }

    /// Stops following. Returns the claims that are gone.
    pub(super) fn end(&self) -> Vec<Id> {
        self.0.lock().retain(|_, claim| *claim == Claim::Gone);
        self.ids()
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
            for id in self.ids() {
                let Some(Claim::Pending(seen)) = self.get(&id) else { continue };
                let claim = next(seen, &id.read(client).await, Instant::now());
                let mut claims = self.0.lock();
                // This replica may lead again by now.
                if claims.remove(&id).is_some() {
                    claims.extend(claim.map(|claim| (id, claim)));
                }
            }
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
