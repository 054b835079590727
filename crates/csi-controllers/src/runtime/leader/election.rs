//! Decides what a replica writes to a Lease that it has read. This is a state machine without I/O.
//!
//! For one replica, the Lease is in one of these states:
//!
//! - **Held by another replica**: the replica waits until the holder releases the Lease, or until
//!   the Lease has not changed for its whole duration. Then the Lease is free.
//! - **Free**: the replica takes the Lease. If its driver is not ready, or if its controller was
//!   stuck, the replica first waits for one lease duration, so that other replicas come first.
//! - **Held by this replica**: the replica renews the Lease. That includes a Lease whose holder was
//!   an [earlier process of this pod](super::restart_lock).
//!
//! A holder whose driver is not ready says so in an annotation. A replica with a ready driver then
//! names itself as the successor in a second annotation, and the holder hands the Lease over.
//!
//! All decisions use the local clock. The timestamps in the Lease are only compared for equality.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use tokio::time::Instant;

use super::restart_lock::restart_proof;
use crate::api::lease_holder::{RENEWED_BY_ANNOTATION, holding_process, renewed_by_value};

/// The Lease annotation in which the leader writes its identity while its driver is not ready. This
/// offers the Lease to other replicas. The leader keeps the Lease, and still detaches volumes,
/// until a replica with a ready driver sets [`SUCCESSOR_ANNOTATION`].
const HOLDER_NOT_READY_ANNOTATION: &str = "csi-identity/holder-not-ready";
/// The Lease annotation in which a replica with a ready driver requests the Lease from a leader
/// whose driver is not ready.
const SUCCESSOR_ANNOTATION: &str = "csi-identity/successor";
/// The Lease annotation with the holder's [`restart_proof`].
const RESTART_PROOF_ANNOTATION: &str = "csi-identity/restart-proof";

/// How long a leader whose driver is not ready keeps the Lease, as a multiple of the lease
/// duration. After this time, the leader releases the Lease even if no other replica has requested
/// it.
///
/// The other replicas can run an upstream sidecar such as external-provisioner, which uses the same
/// Lease but never requests it. After the release, that sidecar has one lease duration to take the
/// Lease.
const MAX_LEASE_DURATIONS_WHILE_NOT_READY: u32 = 4;

/// What one replica remembers about a Lease between two reads.
pub(super) struct ElectionState {
    /// The identity of this replica in the Lease's annotations, which is unique for each process.
    pub(super) identity: String,
    /// The key that this process has [locked](super::restart_lock), if any.
    pub(super) restart_key: Option<String>,
    /// Whether this process has seen itself as the holder. No later holder can be its predecessor,
    /// even if a cloned node runs the same pod and therefore has the same key.
    has_led: bool,
    /// The name that this replica writes into `holderIdentity`.
    host_name: String,
    /// The lease duration that this replica writes to the Lease.
    duration: Duration,
    /// The latest renewal of the Lease that this replica has observed.
    observed_renewal: Option<ObservedRenewal>,
    /// The time since which this replica has held the Lease with a driver that is not ready.
    not_ready_since: Option<Instant>,
    /// Whether this replica has decided to release the Lease. If the release fails and the Lease
    /// still names this replica, the replica does not renew the Lease, and lets it expire.
    has_resigned: bool,
    /// Whether this replica lets other replicas take a free Lease first. This is set if the replica
    /// released the Lease because its controller could not use the API server.
    lets_others_lead_first: bool,
}

/// The holder and renewal time in a Lease, and the local time when they were first observed.
struct ObservedRenewal {
    holder: String,
    renew_time: Option<MicroTime>,
    first_observed: Instant,
}

/// What a replica has to do after it has read the Lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseAction {
    /// Leave the Lease unchanged.
    Wait,
    /// Write an annotation to the Lease that asks the current leader to release the Lease for this
    /// replica.
    RequestHandover,
    /// Write the Lease, to acquire or renew it.
    Hold,
    /// Renew the Lease for now, but finish the running driver calls and then release the Lease,
    /// because this replica's driver is not ready.
    HandOver,
}

impl ElectionState {
    pub(super) fn new(identity: String, host_name: String, duration: Duration) -> Self {
        Self {
            identity,
            restart_key: None,
            has_led: false,
            host_name,
            duration,
            observed_renewal: None,
            not_ready_since: None,
            has_resigned: false,
            lets_others_lead_first: false,
        }
    }

    /// Marks this replica as no longer the leader, so that it stops renewing the Lease. If the
    /// request that releases the Lease then fails, the Lease simply expires.
    pub(super) fn resign(&mut self) {
        self.has_resigned = true;
    }

    /// Makes this replica wait for one lease duration before it next takes a free Lease.
    pub(super) fn let_others_lead_first(&mut self) {
        self.lets_others_lead_first = true;
    }

    /// Decides what to do with a Lease that was just read, and modifies `lease` so that the caller
    /// can write it. `is_ready` says whether the local driver is ready.
    pub(super) fn decide(
        &mut self,
        lease: &mut Lease,
        is_ready: bool,
        now: Instant,
    ) -> LeaseAction {
        let spec = lease.spec.clone().unwrap_or_default();
        let holder = holder_of(lease).to_owned();
        let unchanged_for = self.observe_renewal(&holder, spec.renew_time, now);
        let holder_seconds =
            spec.lease_duration_seconds.and_then(|seconds| u64::try_from(seconds).ok());
        let holder_duration = holder_seconds.map_or(self.duration, Duration::from_secs);
        // `free_for` is `None` while the Lease has a holder and has not expired.
        let free_for = if holder.is_empty() {
            Some(unchanged_for)
        } else {
            unchanged_for.checked_sub(holder_duration)
        };
        self.has_led |= holder == self.identity;
        let is_ours =
            (holder == self.identity || self.is_held_by_predecessor(lease)) && !self.has_resigned;
        if is_ours && !is_ready {
            self.not_ready_since.get_or_insert(now);
        } else {
            self.not_ready_since = None;
        }

        let annotations = lease.annotations_mut();
        if !is_ours && free_for.is_none() {
            let is_offered = annotations.get(HOLDER_NOT_READY_ANNOTATION) == Some(&holder)
                && holder != self.identity;
            if is_ready && is_offered && !annotations.contains_key(SUCCESSOR_ANNOTATION) {
                annotations.insert(SUCCESSOR_ANNOTATION.to_owned(), self.identity.clone());
                return LeaseAction::RequestHandover;
            }
            return LeaseAction::Wait;
        }
        let others_come_first = !is_ready || self.lets_others_lead_first;
        if !is_ours && others_come_first && free_for < Some(self.duration) {
            return LeaseAction::Wait;
        }
        self.has_resigned = false;
        self.lets_others_lead_first = false;
        let has_successor = annotations
            .get(SUCCESSOR_ANNOTATION)
            .is_some_and(|successor| *successor != self.identity);
        let should_hand_over = self.not_ready_since.is_some_and(|since| {
            has_successor || now - since >= self.duration * MAX_LEASE_DURATIONS_WHILE_NOT_READY
        });
        let action = if should_hand_over {
            LeaseAction::HandOver
        } else {
            annotations
                .retain(|key, _| key != SUCCESSOR_ANNOTATION && key != HOLDER_NOT_READY_ANNOTATION);
            if !is_ready {
                annotations.insert(HOLDER_NOT_READY_ANNOTATION.into(), self.identity.clone());
            }
            LeaseAction::Hold
        };
        self.write_renewal(lease, is_ours);
        action
    }

    /// Returns whether the holder is an earlier process of this pod, which has ended.
    fn is_held_by_predecessor(&self, lease: &Lease) -> bool {
        let Some(key) = &self.restart_key else { return false };
        let proof = lease.annotations().get(RESTART_PROOF_ANNOTATION);
        !self.has_led && proof == Some(&restart_proof(key, holder_of(lease)))
    }

    /// Modifies `lease` so that it shows a renewal by this replica. `was_ours` says whether this
    /// replica has held the Lease before.
    fn write_renewal(&self, lease: &mut Lease, was_ours: bool) {
        // The API server stores whole microseconds, and the annotation has to match that time.
        let now = Timestamp::now();
        let now = Timestamp::from_microsecond(now.as_microsecond()).unwrap_or(now);
        lease.annotations_mut().insert(
            RENEWED_BY_ANNOTATION.to_owned(),
            renewed_by_value(&self.identity, &self.host_name, now),
        );
        if let Some(key) = &self.restart_key {
            let proof = restart_proof(key, &self.identity);
            lease.annotations_mut().insert(RESTART_PROOF_ANNOTATION.to_owned(), proof);
        }
        let spec = lease.spec.get_or_insert_default();
        spec.renew_time = Some(MicroTime(now));
        spec.lease_duration_seconds = self.duration.as_millis().div_ceil(1000).try_into().ok();
        let previous_holder = spec.holder_identity.replace(self.host_name.clone());
        let is_transition = !was_ours && previous_holder.is_some();
        *spec.lease_transitions.get_or_insert_default() += i32::from(is_transition);
        if !was_ours {
            spec.acquire_time = Some(MicroTime(now));
        }
    }

    /// Modifies `lease` so that it is free for other replicas. Returns whether this replica was the
    /// holder. If the result is `false`, the caller must not write the Lease.
    pub(super) fn release(&self, lease: &mut Lease) -> bool {
        let was_holder = holder_of(lease) == self.identity;
        lease.annotations_mut().remove(RENEWED_BY_ANNOTATION);
        lease.annotations_mut().remove(RESTART_PROOF_ANNOTATION);
        let spec = lease.spec.get_or_insert_default();
        spec.lease_duration_seconds = Some(1);
        spec.renew_time = Some(MicroTime(Timestamp::now()));
        spec.holder_identity = Some(String::new());
        was_holder
    }

    /// Records the holder and renewal time of the Lease, and returns how long both have been
    /// unchanged.
    fn observe_renewal(
        &mut self,
        holder: &str,
        renew_time: Option<MicroTime>,
        now: Instant,
    ) -> Duration {
        self.observed_renewal
            .take_if(|observed| observed.holder != holder || observed.renew_time != renew_time);
        let observed = self.observed_renewal.get_or_insert_with(|| ObservedRenewal {
            holder: holder.to_owned(),
            renew_time,
            first_observed: now,
        });
        now - observed.first_observed
    }
}

/// Returns the identity of the process that holds a Lease, or an empty string if the Lease is free.
pub(super) fn holder_of(lease: &Lease) -> &str {
    let Some(spec) = &lease.spec else { return "" };
    holding_process(
        spec.holder_identity.as_deref().unwrap_or_default(),
        spec.renew_time.as_ref().map(|time| time.0),
        lease.annotations().get(RENEWED_BY_ANNOTATION),
    )
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::coordination::v1::LeaseSpec;

    use super::LeaseAction::*;
    use super::*;

    fn new_replica(name: &str) -> ElectionState {
        ElectionState::new(name.to_owned(), "host".to_owned(), Duration::from_secs(15))
    }

    #[test]
    fn a_replica_takes_over_a_lease_only_after_the_holder_has_not_renewed_it_for_the_lease_duration()
     {
        let start = Instant::now();
        let mut election = new_replica("us");
        for (second, holder, renewed, expected) in [
            // The holder's clock may be wrong, so only changes of the Lease count.
            (0, "other", 0, Wait),
            (19, "other", 0, Wait),
            (20, "other", 0, Hold),
            (21, "other", 21, Wait),
            (40, "third", 21, Wait),
            (59, "third", 21, Wait),
            (60, "third", 21, Hold),
            (61, "us", 61, Hold),
            (61, "", 61, Hold),
        ] {
            let spec = Some(LeaseSpec {
                holder_identity: Some(holder.to_owned()),
                lease_duration_seconds: Some(20),
                renew_time: Some(MicroTime(Timestamp::from_second(renewed).unwrap())),
                ..LeaseSpec::default()
            });
            let now = start + Duration::from_secs(second);
            let action = election.decide(&mut Lease { spec, ..Lease::default() }, true, now);
            assert_eq!(action, expected, "{second}");
        }
    }

    #[test]
    fn a_leader_whose_driver_stays_unready_releases_its_lease_and_waits_one_lease_duration_to_retake_it()
     {
        let start = Instant::now();
        let lease = &mut Lease::default();
        let mut election = new_replica("us");
        let mut decide = |lease: &mut Lease, second| {
            election.decide(lease, false, start + Duration::from_secs(second))
        };
        let actions = [0, 14, 15, 16, 75, 76].map(|second| decide(lease, second));
        assert_eq!(actions, [Wait, Wait, Hold, Hold, Hold, HandOver]);
        assert!(new_replica("us").release(lease));
        assert_eq!([77, 91, 92, 93].map(|second| decide(lease, second)), [Wait, Wait, Hold, Hold]);
    }

    #[test]
    fn a_leader_that_wants_to_step_down_stops_renewing_its_lease_even_if_the_request_to_release_it_fails()
     {
        for (is_stuck, takes_at) in [(false, 16), (true, 31)] {
            let start = Instant::now();
            let lease = &mut Lease::default();
            let mut first = new_replica("first");
            let mut second = new_replica("second");
            let at = |second| start + Duration::from_secs(second);
            assert_eq!(first.decide(lease, true, at(0)), Hold);
            first.resign();
            if is_stuck {
                first.let_others_lead_first();
            }
            for seconds in 1..takes_at {
                assert_eq!(first.decide(lease, true, at(seconds)), Wait, "{seconds}");
            }
            assert_eq!(
                [1, 16].map(|seconds| second.decide(&mut lease.clone(), true, at(seconds))),
                [Wait, Hold]
            );
            assert_eq!(first.decide(lease, true, at(takes_at)), Hold);
        }
    }

    #[test]
    fn a_leader_whose_driver_is_not_ready_hands_its_lease_to_a_replica_with_a_ready_driver_immediately()
     {
        let now = Instant::now();
        let lease = &mut Lease::default();
        let mut first = new_replica("first");
        let mut second = new_replica("second");
        assert_eq!([first.decide(lease, true, now), second.decide(lease, true, now)], [Hold, Wait]);
        assert_eq!(
            [first.decide(lease, false, now), second.decide(lease, false, now)],
            [Hold, Wait]
        );
        assert_eq!(
            [first.decide(lease, false, now), second.decide(lease, true, now)],
            [Hold, RequestHandover]
        );
        assert_eq!(first.decide(&mut lease.clone(), true, now), Hold);
        assert_eq!(
            [first.decide(lease, false, now), second.decide(lease, true, now)],
            [HandOver, Wait]
        );
        assert!(!second.release(&mut lease.clone()) && first.release(lease));
        assert_eq!(first.decide(lease, false, now), Wait);
        // The previous holder takes the Lease back after one duration, because the successor may
        // have died.
        assert_eq!(first.decide(&mut lease.clone(), false, now + Duration::from_secs(15)), Hold);
        assert_eq!(second.decide(lease, true, now), Hold);
        assert!(lease.annotations().keys().eq([RENEWED_BY_ANNOTATION]));
    }

    fn replica_with_key(name: &str, key: &str) -> ElectionState {
        ElectionState { restart_key: Some(key.to_owned()), ..new_replica(name) }
    }

    #[test]
    fn only_a_new_process_with_the_key_of_the_holder_continues_at_once() {
        let now = Instant::now();
        let lease = &mut Lease::default();
        let mut first = replica_with_key("first", "pod");
        assert_eq!([first.decide(lease, true, now), first.decide(lease, true, now)], [Hold, Hold]);
        assert_eq!(new_replica("second").decide(lease, true, now), Wait);
        assert_eq!(replica_with_key("second", "other").decide(lease, true, now), Wait);
        assert_eq!(replica_with_key("second", "pod").decide(lease, true, now), Hold);
        assert_eq!(first.decide(lease, true, now), Wait);
    }

    #[test]
    fn a_restart_proof_is_void_after_a_holder_that_writes_no_proof_has_taken_the_lease() {
        let now = Instant::now();
        let takeovers: [fn(&mut Lease); 2] = [
            |lease| new_replica("other").write_renewal(lease, false),
            |lease| {
                lease.spec.as_mut().unwrap().renew_time = Some(MicroTime(Timestamp::UNIX_EPOCH));
            },
        ];
        for take_over in takeovers {
            let lease = &mut Lease::default();
            assert_eq!(replica_with_key("first", "pod").decide(lease, true, now), Hold);
            take_over(lease);
            assert!(lease.annotations().contains_key(RESTART_PROOF_ANNOTATION));
            assert_eq!(replica_with_key("second", "pod").decide(lease, true, now), Wait);
        }
    }

    #[test]
    fn a_leader_steps_down_if_another_program_or_a_user_takes_its_lease() {
        let edits: [fn(&mut LeaseSpec); 2] = [
            // An upstream sidecar with the same host name takes the Lease for its own.
            |spec| spec.renew_time = Some(MicroTime(Timestamp::UNIX_EPOCH)),
            |spec| spec.holder_identity = Some("other".to_owned()),
        ];
        for edit in edits {
            let lease = &mut Lease::default();
            let mut election = new_replica("us");
            assert_eq!(election.decide(lease, true, Instant::now()), Hold);
            edit(lease.spec.as_mut().unwrap());
            assert_eq!(election.decide(lease, true, Instant::now()), Wait);
            assert!(!election.release(lease));
        }
    }
}
