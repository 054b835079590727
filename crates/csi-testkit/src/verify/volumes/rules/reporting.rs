//! Rules about the information that a driver reports: lists, capacity, statistics and health. One
//! more rule checks that the driver does not expose secrets.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use csi_identity::ControllerCapability::*;
use csi_identity::NodeCapability;
use csi_proto::csi::v1::volume_usage::Unit;
use csi_proto::csi::v1::*;

use super::{BREAKS, TestCase, VolumeCheck, VolumeTest, create_from_source};
use crate::verify::Severity;
use crate::verify::rules::checks;
use crate::verify::volumes::case_error::{CaseError, CaseResult, ensure, not_tested};
use crate::verify::volumes::pod_data::add_ballast;
use crate::verify::volumes::resources::{Testbed, VolumeSpec};

pub(super) static RULES: &[VolumeCheck] = checks![
    "--volumes",
    Rule {
        id: "CSI-ID-210",
        title: "ListVolumes and ControllerGetVolume show a volume and its node",
        severity: Severity::Must,
        source: "CSI specification, ListVolumes and ControllerGetVolume",
        reason: "external-attacher attaches the volume again every minute, and health monitors \
             report it as lost.",
        fix: "List each volume with the ID that CreateVolume returned, and with the IDs of the \
             nodes that it is attached to. Return NOT_FOUND for an unknown ID.",
        test: VolumeTest::new(test_volume_is_listed),
    },
    Rule {
        id: "CSI-ID-211",
        title: "ListSnapshots and GetSnapshot show a snapshot as ready",
        severity: Severity::Must,
        source: "CSI specification, ListSnapshots and GetSnapshot",
        reason: "An imported snapshot never becomes ready, or becomes ready although it does not \
             exist.",
        fix: "Look a snapshot up by the ID that CreateSnapshot returned.",
        test: VolumeTest::new(test_snapshot_is_listed).cases(&[TestCase::Snapshot]).creates(2),
    },
    Rule {
        id: "CSI-ID-212",
        title: "GetCapacity reports free space if a volume can be created",
        severity: BREAKS,
        source: "Kubernetes, storage capacity tracking",
        reason: "The scheduler finds no node for a pod with a new PVC.",
        fix: "Return the free bytes for the parameters and the topology of the request.",
        test: VolumeTest::new(test_get_capacity),
    },
    Rule {
        id: "CSI-ID-213",
        title: "NodeGetVolumeStats measures the volume",
        severity: Severity::Advice,
        source: "CSI specification, NodeGetVolumeStats",
        reason: "Alerts for a full volume do not fire, or fire for all volumes of a disk.",
        fix: "Measure the filesystem at volume_path, or the quota of its directory.",
        test: VolumeTest::new(test_volume_stats),
    },
    Rule {
        id: "CSI-ID-214",
        title: "A working volume is reported as healthy",
        severity: BREAKS,
        source: "CSI specification, the health calls",
        reason: "The kubelet keeps its last result after an error, and shows each entry as a \
             problem.",
        fix: "Return OK without entries for a volume that works, and report each problem as an \
             entry.",
        test: VolumeTest::new(test_working_volume_is_healthy),
    },
    Rule {
        id: "CSI-ID-215",
        title: "Secrets are not logged or returned",
        severity: Severity::Advice,
        source: "CSI specification, Secrets Requirements",
        reason: "Everyone who can read logs, events, PVs or the node's process list gets the \
             secrets.",
        fix: "Remove secrets before you log a request, and pass them to tools in a file or on \
             standard input.",
        test: VolumeTest::new(test_secrets_are_not_exposed).creates(2),
    },
];

/// The number of bytes that a test writes to change the free space. This is enough to show in the
/// numbers of any storage system.
const BALLAST_BYTES: usize = 4 << 20;

/// Tests that ControllerGetVolume and ListVolumes show a new volume, and that ListVolumes shows the
/// node of an attached volume.
fn test_volume_is_listed(testbed: &Testbed, _: TestCase) -> CaseResult {
    let driver = &testbed.driver;
    if !driver.declares(GetVolume) {
        testbed.require_capability(ListVolumes)?;
    }
    let volume = testbed.new_volume(VolumeSpec::default());
    volume.create_with_retries()?;
    let id = volume.id();
    testbed.prove_if_declared(GetVolume, || {
        let is_found = driver.wait_until(|| driver.finds_volume(&id))?;
        ensure!(is_found, "ControllerGetVolume does not return a new volume with its ID");
        // A driver may reject the format of this ID with any error.
        let finds_any = driver.finds_volume(&testbed.unknown_id()).unwrap_or(false);
        ensure!(!finds_any, "ControllerGetVolume returns a volume for an ID that does not exist");
        Ok(())
    })?;
    testbed.prove_if_declared(ListVolumes, || {
        let is_listed = driver.wait_until(|| driver.is_listed(&id))?;
        ensure!(is_listed, "ListVolumes does not have a new volume");
        Ok(())
    })?;
    if !(driver.lists_published_nodes() && driver.declares(PublishUnpublishVolume)) {
        let reason = "it needs LIST_VOLUMES and PUBLISH_UNPUBLISH_VOLUME";
        testbed.mark_proved_if(false, ListVolumesPublishedNodes, reason);
        return Ok(());
    }
    let is_attached = || driver.is_listed_as_attached(&id);
    let was_listed_early = driver.with_retries(is_attached)?;
    testbed.mark_tested_if_declared(ListVolumesPublishedNodes);
    driver.with_retries(|| volume.attach())?;
    ensure!(
        driver.wait_until(is_attached)?,
        "ListVolumes does not have the node of an attached volume"
    );
    // This is not a failure, because CSI allows a list to show more nodes than the volume is
    // attached to.
    let reason = "ListVolumes has the node even before the volume is attached";
    testbed.mark_proved_if(!was_listed_early, ListVolumesPublishedNodes, reason);
    Ok(())
}

/// Tests that GetSnapshot and ListSnapshots show a new snapshot as ready, and show no snapshot for
/// an unknown ID.
fn test_snapshot_is_listed(testbed: &Testbed, _: TestCase) -> CaseResult {
    let driver = &testbed.driver;
    if !driver.declares(GetSnapshot) && !driver.declares(ListSnapshots) {
        testbed.require_capability(ListSnapshots)?;
    }
    if !driver.declares(CreateDeleteSnapshot) {
        return not_tested("the driver takes no snapshots");
    }
    let volume = testbed.create_mounted_filesystem()?;
    let snapshot = volume.new_snapshot();
    create_from_source(&volume, &snapshot)?;
    let expect_found = |rpc: &str, find: &dyn Fn(&str) -> CaseResult<Option<Snapshot>>| {
        let is_ready = |id: &str| {
            Ok(find(id)?.is_some_and(|found| found.snapshot_id == id && found.ready_to_use))
        };
        ensure!(
            driver.wait_until(|| is_ready(&snapshot.id()))?,
            "{rpc} does not show a new snapshot as ready"
        );
        // A driver may reject the format of this ID with any error.
        let finds_any = is_ready(&testbed.unknown_id()).unwrap_or(false);
        ensure!(!finds_any, "{rpc} returns a ready snapshot for an ID that does not exist");
        Ok(())
    };
    testbed.prove_if_declared(GetSnapshot, || {
        expect_found("GetSnapshot", &|id| driver.get_snapshot(id))
    })?;
    // csi-snapshotter reads only the first entry of the list.
    let first_listed = |id: &str| Ok(driver.list_snapshots(id)?.into_iter().next());
    testbed.prove_if_declared(ListSnapshots, || expect_found("ListSnapshots", &first_listed))
}

/// Tests that GetCapacity reports enough free space for a volume that can be created.
fn test_get_capacity(testbed: &Testbed, _: TestCase) -> CaseResult {
    testbed.require_capability(GetCapacity)?;
    let driver = &testbed.driver;
    let request = GetCapacityRequest {
        parameters: driver.settings.parameters.clone(),
        accessible_topology: driver.node.accessible_topology.clone(),
        ..Default::default()
    };
    let get_capacity = || {
        driver.with_retries(|| {
            driver.call::<GetCapacityResponse>("Controller/GetCapacity", request.clone())
        })
    };
    let before = get_capacity()?;
    let volume = testbed.create_mounted_filesystem()?;
    let free = before.maximum_volume_size.unwrap_or(before.available_capacity);
    let size = driver.options.size;
    ensure!(
        free >= size.cast_signed(),
        "GetCapacity reports {free} bytes, but a volume of {size} bytes can be created"
    );
    testbed.access_as_pod(&volume.target_path(0), |path| add_ballast(path, BALLAST_BYTES))?;
    let reason = "GetCapacity returns the same numbers after a volume was created and filled";
    testbed.mark_proved_if(get_capacity()? != before, GetCapacity, reason);
    Ok(())
}

/// Tests that NodeGetVolumeStats reports approximately the size of the volume, and checks whether
/// the reported usage changes after a write.
fn test_volume_stats(testbed: &Testbed, _: TestCase) -> CaseResult {
    testbed.require_capability(NodeCapability::GetVolumeStats)?;
    let driver = &testbed.driver;
    let volume = testbed.create_mounted_filesystem()?;
    let request = NodeGetVolumeStatsRequest {
        volume_id: volume.id(),
        volume_path: volume.target_path_for_request(0),
        staging_target_path: volume.staging_path_for_request(),
    };
    let get_usage = || -> CaseResult<VolumeUsage> {
        let response: NodeGetVolumeStatsResponse =
            driver.with_retries(|| driver.call("Node/NodeGetVolumeStats", request.clone()))?;
        Ok(response.usage.into_iter().find(|usage| usage.unit() == Unit::Bytes).unwrap_or_default())
    };
    let before = get_usage()?;
    let total = before.total.max(0).cast_unsigned();
    let size = volume.size();
    ensure!(
        (size / 2..size * 2).contains(&total),
        "a volume of {size} bytes has a total of {total}"
    );
    testbed.access_as_pod(&volume.target_path(0), |path| add_ballast(path, BALLAST_BYTES))?;
    let after = get_usage()?;
    // Unchanged numbers are not a failure, because a driver may cache them for minutes.
    let has_changed = after.used > before.used || after.available < before.available;
    let reason = "NodeGetVolumeStats returns the same numbers after a pod has written 4 MiB";
    testbed.mark_proved_if(has_changed, NodeCapability::GetVolumeStats, reason);
    Ok(())
}

/// Tests that each declared health RPC succeeds, and reports no problem for a working volume.
fn test_working_volume_is_healthy(testbed: &Testbed, _: TestCase) -> CaseResult {
    let has_node_health = testbed.mark_tested_if_declared(NodeCapability::GetVolumeHealth);
    let has_storage_health = testbed.mark_tested_if_declared(NodeCapability::GetStorageHealth);
    let has_controller_health = testbed.mark_tested_if_declared(GetVolumeHealth);
    let has_health_list = testbed.mark_tested_if_declared(ListVolumeHealth);
    if !(has_node_health || has_storage_health || has_controller_health || has_health_list) {
        return not_tested("no health call is declared");
    }
    let driver = &testbed.driver;
    let volume = testbed.create_mounted_filesystem()?;
    let mut reports = Vec::new();
    if has_node_health {
        let request = NodeGetVolumeHealthRequest {
            volume_id: volume.id(),
            volume_publish_path: volume.target_path_for_request(0),
            staging_target_path: volume.staging_path_for_request(),
        };
        let response: NodeGetVolumeHealthResponse =
            driver.with_retries(|| driver.call("Node/NodeGetVolumeHealth", request.clone()))?;
        reports.extend(response.volume_health.map(|health| ("NodeGetVolumeHealth", health)));
    }
    // The response of NodeGetStorageHealth is ignored, because it may be about storage that this
    // volume does not use.
    if has_storage_health {
        let request = NodeGetStorageHealthRequest { secrets: driver.secrets("NodeStageVolume") };
        driver.with_retries(|| driver.call::<()>("Node/NodeGetStorageHealth", request.clone()))?;
    }
    let secrets = driver.secrets("CreateVolume");
    if has_controller_health {
        let request =
            ControllerGetVolumeHealthRequest { volume_id: volume.id(), secrets: secrets.clone() };
        let response: ControllerGetVolumeHealthResponse = driver.with_retries(|| {
            driver.call("Controller/ControllerGetVolumeHealth", request.clone())
        })?;
        reports.extend(response.volume_health.map(|health| ("ControllerGetVolumeHealth", health)));
    }
    if has_health_list {
        let request = ControllerListVolumeHealthRequest { secrets, ..Default::default() };
        let response: ControllerListVolumeHealthResponse = driver.with_retries(|| {
            driver.call("Controller/ControllerListVolumeHealth", request.clone())
        })?;
        let own_entries =
            response.entries.into_iter().filter(|health| health.volume_id == volume.id());
        reports.extend(own_entries.map(|health| ("ControllerListVolumeHealth", health)));
    }
    for (rpc, VolumeHealth { health_statuses: faults, .. }) in reports {
        ensure!(
            faults.is_empty(),
            "{rpc} reports {}",
            driver.text_for_report(&format!("{faults:?}"))
        );
    }
    Ok(())
}

/// Tests that a secret does not appear in the driver's errors, its log, the volume context or the
/// arguments of a process. The test also adds its own random secret, because the user's secrets
/// may be common words.
fn test_secrets_are_not_exposed(testbed: &Testbed, _: TestCase) -> CaseResult {
    let driver = &testbed.driver;
    let marker = format!("secret-{:016x}", fastrand::u64(..));
    let user_secrets = driver.options.classes.telltale_secrets(&driver.settings.parameters);
    let mut user_keys = BTreeSet::new();
    let mut has_secret_except = |text: &str, known_text: &str| {
        let is_exposed = |secret: &str| text.contains(secret) && !known_text.contains(secret);
        let found = user_secrets.iter().filter(|(_, secret)| is_exposed(secret));
        let keys: Vec<_> = found.map(|(key, _)| key.as_str()).collect();
        user_keys.extend(&keys);
        !keys.is_empty() || text.contains(&marker)
    };
    let command_lines =
        || driver.container.as_ref().map(|container| container.lock().command_lines());
    // The user's own command can contain a secret, as in `TOKEN=... ./driver`.
    let started_with = command_lines().unwrap_or_default();
    *driver.marker_secret.lock() = Some(marker.clone());
    let use_volume = || -> CaseResult<String> {
        let volume = testbed.create_mounted_filesystem()?;
        if driver.declares(CreateDeleteSnapshot) {
            create_from_source(&volume, &volume.new_snapshot())?;
        }
        volume.unmount()?;
        Ok(format!("{:?}", volume.csi_volume().volume_context))
    };
    let mut is_in_arguments = false;
    let context = thread::scope(|scope| {
        let volume_user = scope.spawn(use_volume);
        while !volume_user.is_finished() {
            if let Some(arguments) = command_lines() {
                is_in_arguments |= has_secret_except(&arguments, &started_with);
            }
            thread::sleep(Duration::from_millis(2));
        }
        volume_user.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    *driver.marker_secret.lock() = None;
    let mut has_secret = |text: &str| has_secret_except(text, "");
    let locations = [
        ("an error", has_secret(&driver.errors.lock())),
        ("the volume's context", context.as_ref().is_ok_and(|context| has_secret(context))),
        // A driver may log a password only at its first login, during an earlier test.
        ("the log", driver.log.iter().any(|log| has_secret(&log.read_all()))),
        ("the arguments of a process", is_in_arguments),
    ];
    let found: Vec<_> = locations
        .iter()
        .filter(|(_, is_exposed)| *is_exposed)
        .map(|(location, _)| *location)
        .collect();
    let keys = Vec::<&str>::from_iter(user_keys).join(", ");
    let keys = if keys.is_empty() { keys } else { format!(" (your value of {keys})") };
    ensure!(found.is_empty(), "a secret is in {}{keys}", found.join(" and "));
    match (context, &driver.container) {
        (Err(CaseError::Interrupted), _) => Err(CaseError::Interrupted),
        (Err(error), _) => not_tested(format!("with one more secret: {error}")),
        (Ok(_), None) => not_tested("needs --command, to read the driver's log"),
        (Ok(_), Some(_)) => Ok(()),
    }
}
