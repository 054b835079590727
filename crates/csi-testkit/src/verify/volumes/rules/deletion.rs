//! Rules about whether deleted volumes and snapshots are really removed from the storage system.

use csi_identity::ControllerCapability::*;
use tonic::Code;

use super::{
    BREAKS, LEAK_RULE, TestCase, VolumeCheck, VolumeTest, copy_source, require_clone_or_snapshot,
};
use crate::verify::Severity;
use crate::verify::rules::checks;
use crate::verify::volumes::case_error::{CaseError, CaseResult, not_tested};
use crate::verify::volumes::resources::{StorageResource, Testbed};

pub(super) static RULES: &[VolumeCheck] = checks![
    "--volumes",
    Rule {
        id: "CSI-ID-209",
        title: "A deleted volume no longer exists",
        severity: Severity::Must,
        source: "CSI specification, DeleteVolume",
        reason: "The storage fills up or costs money, and keeps data that its owner has deleted.",
        fix: "Delete the volume in the backend, and return an error if that fails. If \
             the backend needs more time, raise --retry-for.",
        test: VolumeTest::new(test_deleted_volume_is_gone),
    },
    Rule {
        id: "CSI-ID-225",
        title: "A deleted snapshot no longer exists",
        severity: Severity::Must,
        source: "CSI specification, DeleteSnapshot",
        reason: "The storage fills up or costs money, and keeps data that its owner has deleted.",
        fix: "Delete the snapshot in the backend, and return an error if that fails. If \
             the backend needs more time, raise --retry-for.",
        test: VolumeTest::new(test_deleted_snapshot_is_gone)
            .cases(&[TestCase::Snapshot])
            .creates(2),
    },
    // The test of this rule is in leaks.rs, because it needs the history of the whole run.
    Rule {
        id: LEAK_RULE,
        title: "The driver leaks no volumes or snapshots",
        severity: BREAKS,
        source: "CSI specification, idempotency of CreateVolume and CreateSnapshot",
        reason: "The storage fills up or costs money, and no PV or VolumeSnapshotContent shows why.",
        fix: "Store the request's name with a volume before you create anything else. On a retry, \
             find the unfinished volume by that name, and finish or delete it.",
        test: VolumeTest::new(|_, _| Ok(())).relies_on(&["CSI-ID-225"]),
    },
];

/// The name of the only RPC with which every Controller service can be asked whether a volume
/// exists. Many drivers only parse the ID in this RPC, so its result counts only if the driver
/// returns NOT_FOUND for an unknown ID.
const VALIDATE_RPC: &str = "ValidateVolumeCapabilities";

/// An RPC that can show whether the driver still has a volume or snapshot.
struct Lookup<'a> {
    rpc: &'static str,
    finds: FindById<'a>,
}

/// A function that calls the driver, and returns whether the driver finds this ID.
type FindById<'a> = Box<dyn Fn(&str) -> CaseResult<bool> + 'a>;

impl<'a> Lookup<'a> {
    fn new(rpc: &'static str, finds: impl Fn(&str) -> CaseResult<bool> + 'a) -> Self {
        Self { rpc, finds: Box::new(finds) }
    }
}

/// Tests that the driver neither finds nor mounts a volume after DeleteVolume.
fn test_deleted_volume_is_gone(testbed: &Testbed, _: TestCase) -> CaseResult {
    let driver = &testbed.driver;
    testbed.mark_tested_if_declared(CreateDeleteVolume);
    let (volume, _) = testbed.create_filled_filesystem()?;
    volume.unmount()?;
    let mut lookups = vec![Lookup::new(VALIDATE_RPC, |id| volume.is_found_by_validate(id))];
    if driver.declares(ListVolumes) {
        lookups.push(Lookup::new("ListVolumes", |id| driver.is_listed(id)));
    }
    if driver.declares(GetVolume) {
        lookups.push(Lookup::new("ControllerGetVolume", |id| driver.finds_volume(id)));
    }
    let has_data = || Ok(!volume.read_deleted()?.is_empty());
    expect_deleted(testbed, &volume, lookups, "mounted, and has its data", has_data)?;
    testbed.mark_proved(CreateDeleteVolume);
    Ok(())
}

/// Tests that the driver neither finds nor restores a snapshot after DeleteSnapshot.
fn test_deleted_snapshot_is_gone(testbed: &Testbed, case: TestCase) -> CaseResult {
    require_clone_or_snapshot(testbed, case)?;
    let driver = &testbed.driver;
    let (volume, _) = testbed.create_filled_filesystem()?;
    let snapshot = copy_source(&volume, case)?;
    volume.unmount()?;
    let mut lookups: Vec<Lookup> = Vec::new();
    if driver.declares(ListSnapshots) {
        let is_listed =
            |id: &str| Ok(driver.list_snapshots(id)?.iter().any(|found| found.snapshot_id == id));
        lookups.push(Lookup::new("ListSnapshots", is_listed));
    }
    if driver.declares(GetSnapshot) {
        lookups.push(Lookup::new("GetSnapshot", |id| Ok(driver.get_snapshot(id)?.is_some())));
    }
    let restore = snapshot.new_copy(1);
    let has_data = || {
        restore.create().inspect_err(|_| restore.mark_as_not_created())?;
        let found = restore.mount(0).and_then(|()| restore.read(0));
        restore.unmount()?;
        restore.delete()?;
        Ok(!found?.is_empty())
    };
    expect_deleted(testbed, &snapshot, lookups, "restored", has_data)?;
    testbed.mark_proved(CreateDeleteSnapshot);
    Ok(())
}

/// Deletes a volume or snapshot, and checks that the deletion has an effect.
///
/// Afterwards, the `lookups` must not find the ID, and `has_data` must not be able to read the old
/// data. `usage` says how `has_data` uses the resource, and completes "it can still be ...".
fn expect_deleted(
    testbed: &Testbed,
    resource: &StorageResource,
    mut lookups: Vec<Lookup>,
    usage: &str,
    has_data: impl Fn() -> CaseResult<bool>,
) -> CaseResult {
    let driver = &testbed.driver;
    let id = resource.id();
    // A lookup that fails, misses this ID or finds every ID proves nothing. Other rules report it.
    lookups.retain(|Lookup { rpc, finds }| {
        finds(&id).unwrap_or(false) && !finds(&testbed.unknown_id()).unwrap_or(*rpc == VALIDATE_RPC)
    });
    resource.delete()?;

    let timeout = driver.consistency_timeout();
    let mut sign_of_existence = None;
    let mut is_confirmed = false;
    for Lookup { rpc, finds } in lookups {
        match driver.wait_until(|| Ok(!finds(&id)?)) {
            Ok(true) => is_confirmed = true,
            Ok(false) => {
                sign_of_existence = Some(format!("{rpc} still finds it"));
                break;
            }
            Err(error) => error.unless_interrupted()?,
        }
    }
    if sign_of_existence.is_none() && !resource.id_can_be_reused() {
        // Each attempt is expensive, so a slow storage system gets one more attempt and no polling.
        let still_has_data = || -> CaseResult<bool> {
            if !false_if_missing(testbed, &has_data)? {
                return Ok(false);
            }
            driver.sleep_unless_stopped(timeout)?;
            false_if_missing(testbed, &has_data)
        };
        match still_has_data() {
            Ok(true) => sign_of_existence = Some(format!("it can still be {usage}")),
            Ok(false) => is_confirmed = true,
            Err(error) => error.unless_interrupted()?,
        }
    }
    if let Some(sign) = sign_of_existence {
        resource.distrust_deletions();
        return Err(CaseError::failed(format!(
            "the deletion returns OK, but {sign} after {timeout:?}"
        )));
    }
    if !is_confirmed {
        return not_tested(
            "no call shows whether a deletion has an effect; declare a call that lists",
        );
    }
    Ok(())
}

/// Calls `has_data` with retries, and returns its result, or false if the driver says that the
/// volume or snapshot does not exist. Many drivers do not return NOT_FOUND for that, so this also
/// returns false after two final gRPC errors, such as INTERNAL.
fn false_if_missing(
    testbed: &Testbed,
    has_data: impl Fn() -> CaseResult<bool>,
) -> CaseResult<bool> {
    let mut has_failed = false;
    testbed.driver.with_retries(|| match has_data() {
        Err(error) if error.code() == Some(Code::NotFound) => Ok(false),
        Err(error) if error.is_final() && std::mem::replace(&mut has_failed, true) => Ok(false),
        other => other,
    })
}
