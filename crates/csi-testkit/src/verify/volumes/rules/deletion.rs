//! What is deleted has to be gone from the storage system.

use csi_identity::ControllerCapability::*;
use tonic::Code;

use super::{BREAKS, Case, Check, LEAKS, Steps, needs_copies, origin};
use crate::verify::Severity;
use crate::verify::rules::checks;
use crate::verify::volumes::case_error::{Step, Stop, not_tested};
use crate::verify::volumes::resources::{Resource, Testbed};

pub(super) static RULES: &[Check] = checks![
    "--volumes",
    Rule {
        id: "CSI-ID-209",
        title: "A deleted volume no longer exists",
        severity: Severity::Must,
        source: "CSI specification, DeleteVolume",
        reason: "The storage fills up or costs money, and keeps data that its owner has deleted.",
        fix: "Delete the volume in the backend, and return an error if that fails. If \
             the backend needs more time, raise --retry-for.",
        test: Steps::new(deletes_volume),
    },
    Rule {
        id: "CSI-ID-225",
        title: "A deleted snapshot no longer exists",
        severity: Severity::Must,
        source: "CSI specification, DeleteSnapshot",
        reason: "The storage fills up or costs money, and keeps data that its owner has deleted.",
        fix: "Delete the snapshot in the backend, and return an error if that fails. If \
             the backend needs more time, raise --retry-for.",
        test: Steps::new(deletes_snapshot).cases(&[Case::Snapshot]).creates(2),
    },
    // Its test needs the history of the whole run, so the runner has it.
    Rule {
        id: LEAKS,
        title: "The driver leaks no volumes or snapshots",
        severity: BREAKS,
        source: "CSI specification, idempotency of CreateVolume and CreateSnapshot",
        reason: "The storage fills up or costs money, and no PV or VolumeSnapshotContent shows why.",
        fix: "Store the request's name with a volume before you create anything else. On a retry, \
             find the unfinished volume by that name, and finish or delete it.",
        test: Steps::new(|_, _| Ok(())).relies_on(&["CSI-ID-225"]),
    },
];

/// Many drivers only parse the ID in this call, so only NOT_FOUND shows that they look it up.
const VALIDATE: &str = "ValidateVolumeCapabilities";

/// Asks whether the driver still knows a volume or snapshot.
type Lookup<'a> = (&'static str, Box<dyn Fn(&str) -> Step<bool> + 'a>);

fn deletes_volume(testbed: &Testbed, _: Case) -> Step {
    let driver = &testbed.driver;
    testbed.uses(CreateDeleteVolume);
    let (volume, _) = testbed.filled(false)?;
    volume.unmount()?;
    let mut lookups: Vec<Lookup> = vec![(VALIDATE, Box::new(|id| volume.validates(id)))];
    if driver.has(ListVolumes) {
        lookups.push(("ListVolumes", Box::new(|id| driver.is_listed(id))));
    }
    if driver.has(GetVolume) {
        lookups.push(("ControllerGetVolume", Box::new(|id| driver.finds_volume(id))));
    }
    let has_data = || Ok(!volume.read_deleted()?.is_empty());
    expect_deleted(testbed, &volume, lookups, ("mounted, and has its data", has_data))?;
    testbed.prove(CreateDeleteVolume);
    Ok(())
}

fn deletes_snapshot(testbed: &Testbed, case: Case) -> Step {
    needs_copies(testbed, case)?;
    let driver = &testbed.driver;
    let (volume, _) = testbed.filled(false)?;
    let snapshot = origin(&volume, case)?;
    volume.unmount()?;
    let mut lookups: Vec<Lookup> = Vec::new();
    if driver.has(ListSnapshots) {
        let is_listed =
            |id: &str| Ok(driver.list_snapshots(id)?.iter().any(|found| found.snapshot_id == id));
        lookups.push(("ListSnapshots", Box::new(is_listed)));
    }
    if driver.has(GetSnapshot) {
        lookups.push(("GetSnapshot", Box::new(|id| Ok(driver.get_snapshot(id)?.is_some()))));
    }
    let restore = snapshot.copy(1);
    let has_data = || {
        restore.create().inspect_err(|_| restore.give_up())?;
        let found = restore.mount(0).and_then(|()| restore.read(0));
        restore.unmount()?;
        restore.delete()?;
        Ok(!found?.is_empty())
    };
    expect_deleted(testbed, &snapshot, lookups, ("restored", has_data))?;
    testbed.prove(CreateDeleteSnapshot);
    Ok(())
}

/// Deletes a volume or snapshot. Afterwards, the lookups must not find it, and `has_data` must not.
fn expect_deleted(
    testbed: &Testbed,
    resource: &Resource,
    mut lookups: Vec<Lookup>,
    (usage, has_data): (&str, impl Fn() -> Step<bool>),
) -> Step {
    let driver = &testbed.driver;
    let id = resource.id();
    // Other rules are about a lookup that fails, that misses this ID, or that finds every ID.
    lookups.retain(|(rpc, finds)| {
        finds(&id).unwrap_or(false) && !finds(&testbed.unknown_id()).unwrap_or(*rpc == VALIDATE)
    });
    resource.delete()?;

    let lag = driver.lag();
    let mut witness = None;
    let mut is_shown = false;
    for (rpc, finds) in lookups {
        match driver.eventually(|| Ok(!finds(&id)?)) {
            Ok(true) => is_shown = true,
            Ok(false) => {
                witness = Some(format!("{rpc} still finds it"));
                break;
            }
            Err(stop) => stop.unless_interrupted()?,
        }
    }
    if witness.is_none() && !resource.can_be_reused() {
        // Each attempt is expensive, so a slow backend gets one pause and no polling.
        let attempt = || false_if_missing(testbed, &has_data);
        match attempt()
            .and_then(|has_data| Ok(has_data && driver.pause(lag).and_then(|()| attempt())?))
        {
            Ok(true) => witness = Some(format!("it can still be {usage}")),
            Ok(false) => is_shown = true,
            Err(stop) => stop.unless_interrupted()?,
        }
    }
    if let Some(witness) = witness {
        resource.distrust_deletions();
        return Err(Stop::failed(format!("the deletion returns OK, but {witness} after {lag:?}")));
    }
    match is_shown {
        true => Ok(()),
        false => {
            not_tested("no call shows whether a deletion has an effect; declare a call that lists")
        }
    }
}

/// Many drivers have no NOT_FOUND for a missing volume. Another error means the same if it comes twice.
fn false_if_missing(testbed: &Testbed, has_data: impl Fn() -> Step<bool>) -> Step<bool> {
    let mut has_failed = false;
    testbed.driver.retried(|| match has_data() {
        Err(error) if error.code() == Some(Code::NotFound) => Ok(false),
        Err(error) if error.is_final() && std::mem::replace(&mut has_failed, true) => Ok(false),
        other => other,
    })
}
