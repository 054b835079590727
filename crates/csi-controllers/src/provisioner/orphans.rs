//! Unfinished volumes after the Lease was handed over. If their PVC goes before the next leader
//! has asked the driver, only this replica knows them.
//!
//! This is the only work without the Lease. It does not protect the source of a clone or restore. If
//! the PVC cannot be read for 30 s, it may have held data meanwhile, so the volume is not deleted.
//!
//! If the PVC is deleted, the former leader repeats CreateVolume and records the volume in a PV.
//! The new leader sees that this PV has no PVC, and deletes the volume. A clone or restore can
//! still leak if its source is deleted too.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::Client;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::request::is_pending;
use super::unfinished::Unfinished;
use crate::api::error::Error;
use crate::api::key::Id;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a longer time without news, the PVC may have had a volume whose data somebody keeps.
const MAX_SILENCE: Duration = Duration::from_secs(30);
/// A read that takes longer may hang or may only be slow, so another read runs beside it.
const SLOW_READ: Duration = Duration::from_secs(4);

/// When each PVC was last seen without a volume. Clones share the times.
#[derive(Clone, Default)]
pub(super) struct Orphans(Arc<Mutex<HashMap<Id, Instant>>>);

/// What a read proves about a PVC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// When it was last seen without a volume.
    Pending(Instant),
    /// It was deleted before it got a volume.
    Deleted,
    Bound,
    /// Anything may have happened since the last read.
    Unknown,
}

impl Orphans {
    /// Starts to follow the PVCs of all volumes that are unfinished now.
    pub(super) fn begin(&self, unfinished: &Unfinished, led_until: Instant) {
        let ids = unfinished.claims().into_iter().filter(|id| !unfinished.is_deleted(id));
        *self.0.lock() = ids.map(|id| (id, led_until)).collect();
    }

    /// Stops following. Returns the PVCs that were pending just now.
    pub(super) fn end(&self) -> Vec<Id> {
        let mut claims = self.0.lock();
        claims.drain().filter(|(_, seen)| seen.elapsed() <= MAX_SILENCE).map(|(id, _)| id).collect()
    }

    pub(super) fn has(&self, id: &Id) -> bool {
        self.0.lock().contains_key(id)
    }

    /// Calls `on_deleted` with each PVC that is deleted before it gets a volume.
    pub(super) async fn follow(&self, client: &Client, on_deleted: impl Fn(&Id)) -> Infallible {
        loop {
            sleep(POLL_INTERVAL).await;
            let claims = self.0.lock().clone();
            let checks = claims.iter().map(|(id, seen)| self.check(client, id, *seen, &on_deleted));
            join_all(checks).await;
        }
    }

    async fn check(&self, client: &Client, id: &Id, seen: Instant, on_deleted: impl Fn(&Id)) {
        let late = |_| Err(Error::Unreachable("no response in time".to_owned()));
        let read = timeout(MAX_SILENCE, read(client, id)).await.unwrap_or_else(late);
        let mut claims = self.0.lock();
        // This replica may have led again meanwhile.
        if claims.get(id) != Some(&seen) {
            return;
        }
        match next(seen, &read, Instant::now()) {
            Claim::Pending(seen) => {
                claims.insert(id.clone(), seen);
                return;
            }
            Claim::Deleted => on_deleted(id),
            Claim::Bound => {}
            Claim::Unknown => tracing::warn!(
                claim = %id.key,
                uid = id.uid,
                "could not read a PVC for {MAX_SILENCE:?} after the loss of the Lease; if it has \
                 no PV, look for its volume in the storage"
            ),
        }
        claims.remove(id);
    }
}

/// Fails only when no read is left that could still succeed.
async fn read(client: &Client, id: &Id) -> Result<PersistentVolumeClaim, Error> {
    let mut reads = FuturesUnordered::from_iter([id.read(client)]);
    loop {
        match timeout(SLOW_READ, reads.next()).await {
            Ok(Some(read)) if matches!(read, Ok(_) | Err(Error::Gone)) || reads.is_empty() => {
                return read;
            }
            Ok(_) => {}
            Err(_) => reads.push(id.read(client)),
        }
    }
}

fn next(seen: Instant, read: &Result<PersistentVolumeClaim, Error>, now: Instant) -> Claim {
    match read {
        Ok(claim) if is_pending(claim) => Claim::Pending(now),
        Ok(claim) if claim.metadata.deletion_timestamp.is_none() => Claim::Bound,
        _ if now - seen > MAX_SILENCE => Claim::Unknown,
        Ok(_) | Err(Error::Gone) => Claim::Deleted,
        Err(_) => Claim::Pending(seen),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn pending_now() -> Orphans {
        Orphans(Arc::new(Mutex::new([(Id::named("data"), Instant::now())].into())))
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reads_do_not_hide_the_deletion_of_a_pvc() {
        // The seconds and the status of each read. The last pair repeats.
        for (responses, is_noticed) in [
            (vec![(600, 404), (0, 404)], true),
            (vec![(12, 404)], true),
            (vec![(25, 404), (0, 502)], true),
            (vec![(0, 502), (600, 404), (0, 502), (12, 404)], true),
            (vec![(31, 404)], false),
            (vec![(0, 502)], false),
        ] {
            let mut script = responses.clone();
            let server = tower::service_fn(move |_| {
                let (seconds, code) = if script.len() > 1 { script.remove(0) } else { script[0] };
                async move {
                    sleep(Duration::from_secs(seconds)).await;
                    let reason = if code == 404 { "NotFound" } else { "" };
                    let status = json!({"code": code, "reason": reason}).to_string().into_bytes();
                    http::Response::builder().status(code).body(kube::client::Body::from(status))
                }
            });
            let (client, orphans) = (Client::new(server, "default"), pending_now());
            let deleted = Mutex::new(Vec::new());
            let follow = orphans.follow(&client, |id| deleted.lock().push(id.key.name.clone()));
            timeout(MAX_SILENCE * 3, follow).await.unwrap_err();
            assert_eq!(*deleted.lock() == ["data"], is_noticed, "{responses:?}");
            assert!(!orphans.has(&Id::named("data")));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_leads_again_keeps_the_claims_that_were_just_pending() {
        for (seconds, expected) in [(1, 1), (31, 0)] {
            let orphans = pending_now();
            sleep(Duration::from_secs(seconds)).await;
            assert_eq!(orphans.end().len(), expected);
        }
    }

    #[test]
    fn a_claim_counts_as_gone_only_if_it_was_pending_just_before() {
        let seen = Instant::now();
        let [soon, late] = [1, 31].map(|seconds| seen + Duration::from_secs(seconds));
        let claim = |claim| Ok(from_value(claim).unwrap());
        let deleted = json!({"metadata": {"deletionTimestamp": "2026-01-02T03:04:05Z"}});
        for (read, now, expected) in [
            (claim(json!({})), late, Claim::Pending(late)),
            (claim(json!({"spec": {"volumeName": "a"}})), soon, Claim::Bound),
            (claim(deleted), soon, Claim::Deleted),
            (Err(Error::Gone), soon, Claim::Deleted),
            (Err(Error::Gone), late, Claim::Unknown),
            (Err("refused".into()), soon, Claim::Pending(seen)),
        ] {
            assert_eq!(next(seen, &read, now), expected);
        }
    }
}
