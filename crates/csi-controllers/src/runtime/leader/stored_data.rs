//! Tests that the election understands the Leases in `tests/stored`, whose README describes them.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use tokio::time::Instant;

use super::election::{ElectionState, LeaseAction, holder_of};

const WITH_RENEWED_BY: &str = include_str!("../../../tests/stored/lease-56d6cf0a.json");
const WITH_RESTART_PROOF: &str = include_str!("../../../tests/stored/lease-c9ee000e.json");
/// The key that the holder of [`WITH_RESTART_PROOF`] had locked.
const RESTART_KEY: &str = "jlGalh50Virrx9MG2rt2jY_Blha47QRpYjL7g4K_2SU";

#[test]
fn a_stored_lease_names_the_process_that_holds_it() {
    for text in [WITH_RENEWED_BY, WITH_RESTART_PROOF] {
        assert_eq!(holder_of(&serde_json::from_str(text).unwrap()), "controller-0_f3a9");
    }
}

#[test]
fn a_stored_restart_proof_lets_only_the_same_pod_lead_at_once() {
    for (key, expected) in [(RESTART_KEY, LeaseAction::Hold), ("other", LeaseAction::Wait)] {
        let mut lease: Lease = serde_json::from_str(WITH_RESTART_PROOF).unwrap();
        let mut election = ElectionState::new("new".into(), "host".into(), Duration::from_secs(15));
        election.restart_key = Some(key.to_owned());
        assert_eq!(election.decide(&mut lease, true, Instant::now()), expected);
    }
}
