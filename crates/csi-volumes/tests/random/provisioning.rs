//! Simulates the CreateVolume calls for one PVC, with a scheduler that chooses zones and an
//! *operator* (a human administrator) who interferes.

use std::time::Duration;

use csi_identity::proto::csi::v1::*;
use fastrand::Rng;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::backend::{CloudObject, FULL_ZONE, ZONE_IS_FULL};
use super::controller::ZONE;
use super::sidecars::{LONGEST_CALL, Sidecars, is_final, reported_leak, rpc};
use crate::{MIB, at_least, string_map};

/// The text of the invariant that a gRPC call succeeds only after the cloud has really made the
/// change.
pub(super) const SUCCESS_MEANS_DONE: &str = "a call succeeds only when the cloud has done its work";
/// The text of the invariant that no two volumes or snapshots have the same name.
pub(super) const ONE_FOR_EACH_NAME: &str = "one volume or snapshot for each name";
/// The text of the invariant that a create call with a non-transient error leaves no volume or
/// snapshot behind, unless the error reports the leak.
pub(super) const NO_LEAK: &str = "nothing leaks after a final error";

/// The number of failed CreateVolume calls after which the simulated user removes the PVC's
/// VolumeAttributesClass, which may be invalid.
const FAILURES_BEFORE_CORRECTION: u32 = 8;
/// The number of retries that CreateVolume may need after the simulation has stopped injecting
/// faults. Retries are needed to delete a failed volume, to replace a used idempotency token, and
/// to wait for a slow creation and a slow resize.
const MAX_RETRIES: u32 = 8;

/// The simulated provisioning of one PVC.
pub(super) struct Provisioning {
    pub(super) sidecars: Sidecars,
    pub(super) rng: Rng,
    /// The current CreateVolume request. Its zone, secrets and attributes can change between
    /// retries.
    pub(super) message: CreateVolumeRequest,
}

impl Provisioning {
    /// Retries CreateVolume until the PVC has a PV, and returns the volume ID in that PV.
    ///
    /// After `max_failures` failures, the simulated user deletes the PVC at the next non-transient
    /// error. The result is then `None`, unless an administrator has written a PV for the volume by
    /// hand.
    pub(super) async fn run(&mut self, max_failures: u32) -> Option<String> {
        let backend = self.sidecars.backend.clone();
        let name = self.message.name.clone();
        let plan = backend.plan();
        self.choose_zone();
        self.choose_attributes();
        if backend.fault_happens(plan.full_zone) {
            self.message.accessibility_requirements = in_zone(FULL_ZONE);
        }
        if backend.fault_happens(plan.wrong_secret) {
            self.message.secrets = string_map("token", "wrong");
        }
        let mut imported = None;
        let mut retries = 0;
        let mut duplicates = Vec::new();
        for failures in 0.. {
            let rpc = rpc!(
                create_volume,
                InvalidArgument,
                ResourceExhausted,
                Internal,
                Unauthenticated,
                AlreadyExists
            );
            match self.sidecars.call(rpc, &name, self.message.clone()).await {
                Ok(CreateVolumeResponse { volume }) => {
                    let id = volume?.volume_id;
                    backend.check_no_other_object(&name, Some(&id), ONE_FOR_EACH_NAME);
                    let size = self.message.capacity_range?.required_bytes as u64;
                    let is_ready =
                        |item: CloudObject| item.status == "available" && item.size >= size;
                    backend.check(
                        backend.current_object(&id).is_some_and(is_ready),
                        SUCCESS_MEANS_DONE,
                    );
                    // In one of five cases, the provisioner loses the response before it creates
                    // the PV.
                    if self.rng.u8(..5) > 0 {
                        backend.set_referenced(&id, true);
                        return Some(id);
                    }
                }
                Err(error) => {
                    match reported_leak(&error).map(str::to_owned) {
                        Some(id) if error.message().contains("two volumes") => duplicates.push(id),
                        // Nobody has deleted a reported duplicate, which now blocks the name.
                        Some(id)
                            if error.code() == Code::AlreadyExists && duplicates.contains(&id) =>
                        {
                            break;
                        }
                        _ => {}
                    }
                    self.check_error(&error);
                    if is_final(&error) && failures >= max_failures {
                        break;
                    }
                    self.react_to(&error);
                    if failures > FAILURES_BEFORE_CORRECTION && !backend.has_faults() {
                        retries += 1;
                    }
                    backend.check(
                        retries <= MAX_RETRIES,
                        "a creation needs few retries after the faults",
                    );
                }
            }
            if imported.is_none() && backend.fault_happens(plan.operator / 3.0) {
                imported = self.import().await;
            }
            self.sidecars.backoff(failures).await;
            if failures + 1 == FAILURES_BEFORE_CORRECTION {
                self.message.mutable_parameters.clear();
            }
        }
        imported
    }

    /// Sends CreateVolume again for a volume that has been used, as after a restore of etcd. The
    /// new requests may differ from the original request.
    pub(super) async fn repeat(&mut self, id: &str) {
        let backend = self.sidecars.backend.clone();
        if self.rng.bool() && backend.current_object(id).is_some_and(|item| item.has_first_token) {
            backend.edit(id, "renaming", Duration::ZERO, |item| item.name = "database".into());
            sleep(backend.plan().list_lag).await;
        } else if self.rng.f64() < backend.plan().failure {
            // The disk is damaged.
            backend.edit(id, "error", Duration::ZERO, |item| item.status = "error");
            sleep(backend.plan().list_lag).await;
        }
        if backend.plan().restart > 0.0 {
            self.sidecars.clone().kill().await;
        }
        for failures in 0..4 {
            match self.rng.u8(..6) {
                0 => self.choose_zone(),
                1 => self.message.capacity_range = at_least(1024 * MIB),
                _ => self.choose_attributes(),
            }
            let rpc = rpc!(create_volume, InvalidArgument, AlreadyExists, Internal);
            if let Ok(response) =
                self.sidecars.call(rpc, &self.message.name, self.message.clone()).await
            {
                backend.check(response.volume.unwrap().volume_id == id, ONE_FOR_EACH_NAME);
            }
            self.sidecars.backoff(failures).await;
        }
        sleep(LONGEST_CALL).await;
    }

    /// Checks two invariants for an error of CreateVolume. A non-transient error must leave no
    /// volume behind. The error must also be caused by the current request, and not by an earlier
    /// request with other values.
    fn check_error(&self, error: &Status) {
        let backend = &self.sidecars.backend;
        if is_final(error) {
            backend.check_no_other_object(&self.message.name, None, NO_LEAK);
            let has_reason = error.code() == Code::InvalidArgument
                || error.code() == Code::Internal && backend.plan().restart > 0.0;
            backend.check(
                has_reason || reported_leak(error).is_none(),
                "only refused attributes or a restart leave a volume",
            );
        }
        let applies_to_request = match error.code() {
            Code::ResourceExhausted if error.message() == ZONE_IS_FULL => {
                self.is_in_full_zone() || backend.plan().remembers_refusals
            }
            Code::InvalidArgument => {
                let plan = backend.plan();
                !self.message.mutable_parameters.is_empty()
                    || plan.validates_iops_at_creation && plan.remembers_refusals
            }
            Code::Unauthenticated => !self.message.secrets.is_empty(),
            code => code != Code::AlreadyExists,
        };
        backend.check(applies_to_request, "a refusal applies to its request");
    }

    /// Removes the cause of a CreateVolume error, as the scheduler or an administrator would:
    /// chooses another zone, corrects the secret, or deletes a leaked volume.
    fn react_to(&mut self, error: &Status) {
        match error.code() {
            Code::Internal if let Some(id) = reported_leak(error) => {
                self.sidecars.backend.delete_by_hand(id);
            }
            Code::Unauthenticated => self.message.secrets.clear(),
            Code::ResourceExhausted => self.choose_zone(),
            _ => {
                // The pod may be replaced, and the new pod gets another node.
                if self.is_in_full_zone() && self.rng.bool() {
                    self.choose_zone();
                }
            }
        }
    }

    /// Simulates an administrator who finds the volume of the pending PVC in the cloud's web
    /// console, and writes a PV for it. Returns the volume ID, or `None` if the cloud has no usable
    /// volume for the PVC.
    async fn import(&self) -> Option<String> {
        let backend = &self.sidecars.backend;
        sleep(LONGEST_CALL).await;
        let CloudObject { id, .. } =
            backend.final_objects().into_iter().find(|item| item.name == self.message.name)?;
        backend.object_on_slowest_replica(&id).filter(|item| item.status == "available")?;
        backend.log(format!("an operator imports {id}"));
        backend.set_referenced(&id, true);
        Some(id)
    }

    /// Sets the topology of the request to a random zone, or to none.
    fn choose_zone(&mut self) {
        self.message.accessibility_requirements =
            self.rng.choice([None, Some("a"), Some("b")]).unwrap().and_then(in_zone);
    }

    /// Sets the VolumeAttributesClass of the request at random: none, a valid class, or a class
    /// that the cloud refuses.
    fn choose_attributes(&mut self) {
        let iops = self.rng.choice([None, None, Some("100"), Some("99999")]).unwrap();
        self.message.mutable_parameters =
            iops.map(|iops| string_map("iops", iops)).unwrap_or_default();
    }

    fn is_in_full_zone(&self) -> bool {
        self.message.accessibility_requirements == in_zone(FULL_ZONE)
    }
}

/// Returns the topology requirement for a volume that must be in this zone.
fn in_zone(zone: &str) -> Option<TopologyRequirement> {
    let requisite = vec![Topology { segments: [(ZONE.into(), zone.into())].into() }];
    Some(TopologyRequirement { preferred: requisite.clone(), requisite })
}
