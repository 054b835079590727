//! What a plugin says about its volumes.

use std::thread;
use std::time::Duration;

use csi_identity::ControllerCapability::*;
use csi_identity::NodeCapability;
use csi_proto::csi::v1::volume_usage::Unit;
use csi_proto::csi::v1::*;

use super::{BREAKS, Case, Check, make_from};
use crate::verify::rules::Test;
use crate::verify::volumes::claims::Cluster;
use crate::verify::volumes::outcome::{Step, Stop, ensure, not_tested};
use crate::verify::{Rule, Severity};

pub(super) static RULES: &[Check] = &[
    Check {
        rule: Rule {
            id: "CSI-ID-210",
            title: "Lists show a volume and its node",
            severity: Severity::Must,
            source: "CSI specification, ListVolumes and ControllerGetVolume",
            reason: "The attacher attaches the volume again each minute, and monitors report it \
                as lost.",
            fix: "List each volume with the ID that CreateVolume has returned, and with the \
                IDs of the nodes that it is attached to.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: lists_volume,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-211",
            title: "Lists show a snapshot as ready",
            severity: Severity::Must,
            source: "CSI specification, ListSnapshots and GetSnapshot",
            reason: "An imported snapshot never becomes ready.",
            fix: "Find a snapshot by the ID that CreateSnapshot has returned.",
            test: Test::Volumes,
        },
        cases: &[Case::Snapshot],
        test: lists_snapshot,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-212",
            title: "GetCapacity reports room where a volume can be created",
            severity: BREAKS,
            source: "Kubernetes, storage capacity tracking",
            reason: "The scheduler finds no node for pods with a new claim.",
            fix: "Answer with the free bytes for the parameters and the topology of the \
                request.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: has_capacity,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-213",
            title: "Stats are about the volume",
            severity: Severity::Advice,
            source: "CSI specification, NodeGetVolumeStats",
            reason: "Alerts for a full volume do not fire, or fire for all volumes of a disk.",
            fix: "Measure the file system at volume_path, or the quota of its directory.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: has_stats,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-214",
            title: "A working volume is reported as healthy",
            severity: BREAKS,
            source: "CSI specification, the health calls",
            reason: "The kubelet keeps its last result after an error, and shows each entry as a \
                fault.",
            fix: "Answer OK without entries for a volume that works, and report faults as \
                entries.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: is_healthy,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-215",
            title: "Secrets stay secret",
            severity: Severity::Advice,
            source: "CSI specification, Secrets Requirements",
            reason: "Everyone who can read logs, events, PersistentVolumes or the node's \
                processes gets them.",
            fix: "Remove secrets before you log a request, and give them to tools in a file or \
                on standard input.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: hides_secrets,
    },
];

/// More than any test system has. A plugin may give the same page without end.
const MAX_PAGES: usize = 1000;

fn lists_volume(cluster: &Cluster, _: Case) -> Step {
    if !cluster.uses(GetVolume) {
        cluster.needs(ListVolumes)?;
    }
    let (driver, volume_id) = (&cluster.driver, cluster.mounted(false)?.id());
    if driver.has(GetVolume) {
        let request = ControllerGetVolumeRequest { volume_id: volume_id.clone() };
        let answer: ControllerGetVolumeResponse =
            driver.retried(|| driver.call("Controller/ControllerGetVolume", request.clone()))?;
        let found = answer.volume.unwrap_or_default().volume_id;
        ensure!(found == volume_id, "ControllerGetVolume answers with another ID");
    }
    if !cluster.uses(ListVolumes) {
        return Ok(());
    }
    let needs_node = driver.has(PublishUnpublishVolume) && cluster.uses(ListVolumesPublishedNodes);
    driver.retried(|| match listed_nodes(cluster, &volume_id)? {
        None => not_yet("ListVolumes does not have a volume that is in use"),
        Some(nodes) if needs_node && !nodes.contains(&driver.node.node_id) => {
            not_yet("ListVolumes does not name the node of an attached volume")
        }
        Some(_) => Ok(()),
    })
}

/// None if the volume is not in the list.
fn listed_nodes(cluster: &Cluster, id: &str) -> Step<Option<Vec<String>>> {
    let mut request = ListVolumesRequest::default();
    for _ in 0..MAX_PAGES {
        let page: ListVolumesResponse =
            cluster.driver.call("Controller/ListVolumes", request.clone())?;
        let mut entries = page.entries.into_iter();
        let found = entries.find(|it| it.volume.as_ref().is_some_and(|it| it.volume_id == id));
        if found.is_some() || page.next_token.is_empty() {
            return Ok(found.map(|entry| entry.status.unwrap_or_default().published_node_ids));
        }
        request.starting_token = page.next_token;
    }
    not_tested(format!("ListVolumes has more than {MAX_PAGES} pages"))
}

/// The lists of a cloud lag behind, so this is retried like an error.
fn not_yet(text: &str) -> Step {
    Err(Stop::Call { code: None, text: text.to_owned() })
}

fn lists_snapshot(cluster: &Cluster, _: Case) -> Step {
    if !cluster.uses(GetSnapshot) {
        cluster.needs(ListSnapshots)?;
    }
    if !cluster.driver.has(CreateDeleteSnapshot) {
        return not_tested("the plugin takes no snapshots");
    }
    let (driver, volume) = (&cluster.driver, cluster.mounted(false)?);
    let snapshot = volume.snapshot();
    make_from(&volume, &snapshot)?;
    let (snapshot_id, secrets) = (snapshot.id(), driver.secrets("snapshotter-list"));
    let is_it = |it: &Option<Snapshot>| {
        it.as_ref().is_some_and(|it| it.snapshot_id == snapshot.id() && it.ready_to_use)
    };
    if driver.has(GetSnapshot) {
        let request =
            GetSnapshotRequest { snapshot_id: snapshot_id.clone(), secrets: secrets.clone() };
        driver.retried(|| {
            let answer: GetSnapshotResponse =
                driver.call("Controller/GetSnapshot", request.clone())?;
            if is_it(&answer.snapshot) {
                Ok(())
            } else {
                not_yet("GetSnapshot does not show it as ready")
            }
        })?;
    }
    if cluster.uses(ListSnapshots) {
        let request = ListSnapshotsRequest { snapshot_id, secrets, ..Default::default() };
        driver.retried(|| {
            let list: ListSnapshotsResponse =
                driver.call("Controller/ListSnapshots", request.clone())?;
            // The snapshotter looks only at the first entry.
            let is_first = list.entries.first().is_some_and(|entry| is_it(&entry.snapshot));
            if is_first {
                Ok(())
            } else {
                not_yet("ListSnapshots with its ID does not show it as ready")
            }
        })?;
    }
    Ok(())
}

fn has_capacity(cluster: &Cluster, _: Case) -> Step {
    cluster.needs(GetCapacity)?;
    let driver = &cluster.driver;
    let (parameters, accessible_topology) =
        (driver.options.classes.parameters(), driver.node.accessible_topology.clone());
    let request = GetCapacityRequest { parameters, accessible_topology, ..Default::default() };
    let answer: GetCapacityResponse =
        driver.retried(|| driver.call("Controller/GetCapacity", request.clone()))?;
    cluster.claim(Default::default()).provide()?;
    let (room, size) =
        (answer.maximum_volume_size.unwrap_or(answer.available_capacity), driver.options.size);
    ensure!(room >= size.cast_signed(), "it reports {room} bytes, and then {size} can be created");
    Ok(())
}

fn has_stats(cluster: &Cluster, _: Case) -> Step {
    cluster.needs(NodeCapability::GetVolumeStats)?;
    let (driver, (volume, _)) = (&cluster.driver, cluster.filled(false)?);
    let (volume_path, staging_target_path) = volume.paths();
    let request =
        NodeGetVolumeStatsRequest { volume_id: volume.id(), volume_path, staging_target_path };
    let answer: NodeGetVolumeStatsResponse =
        driver.retried(|| driver.call("Node/NodeGetVolumeStats", request.clone()))?;
    let total = answer.usage.iter().find(|it| it.unit() == Unit::Bytes).map_or(0, |it| it.total);
    let (total, size) = (total.max(0).cast_unsigned(), volume.size());
    ensure!(
        (size / 2..size * 2).contains(&total),
        "a volume of {size} bytes has a total of {total}"
    );
    Ok(())
}

fn is_healthy(cluster: &Cluster, _: Case) -> Step {
    let [node, storage] = [NodeCapability::GetVolumeHealth, NodeCapability::GetStorageHealth]
        .map(|it| cluster.uses(it));
    let [controller, list] = [GetVolumeHealth, ListVolumeHealth].map(|it| cluster.uses(it));
    if !(node || storage || controller || list) {
        return not_tested("no health call is declared");
    }
    let (driver, (volume, _)) = (&cluster.driver, cluster.filled(false)?);
    let mut reports = Vec::new();
    if node {
        let (volume_publish_path, staging_target_path) = volume.paths();
        let request = NodeGetVolumeHealthRequest {
            volume_id: volume.id(),
            volume_publish_path,
            staging_target_path,
        };
        let answer: NodeGetVolumeHealthResponse =
            driver.retried(|| driver.call("Node/NodeGetVolumeHealth", request.clone()))?;
        reports.extend(answer.volume_health.map(|it| ("NodeGetVolumeHealth", it)));
    }
    // What it reports may be about storage that this volume does not use.
    if storage {
        let request = NodeGetStorageHealthRequest { secrets: driver.secrets("node-stage") };
        driver.retried(|| driver.call::<()>("Node/NodeGetStorageHealth", request.clone()))?;
    }
    let secrets = driver.secrets("provisioner");
    if controller {
        let request =
            ControllerGetVolumeHealthRequest { volume_id: volume.id(), secrets: secrets.clone() };
        let answer: ControllerGetVolumeHealthResponse = driver
            .retried(|| driver.call("Controller/ControllerGetVolumeHealth", request.clone()))?;
        reports.extend(answer.volume_health.map(|it| ("ControllerGetVolumeHealth", it)));
    }
    if list {
        let request = ControllerListVolumeHealthRequest { secrets, ..Default::default() };
        let answer: ControllerListVolumeHealthResponse = driver
            .retried(|| driver.call("Controller/ControllerListVolumeHealth", request.clone()))?;
        let ours = answer.entries.into_iter().filter(|it| it.volume_id == volume.id());
        reports.extend(ours.map(|it| ("ControllerListVolumeHealth", it)));
    }
    for (call, VolumeHealth { health_statuses: faults, .. }) in reports {
        ensure!(faults.is_empty(), "{call} reports {}", driver.shown(&format!("{faults:?}")));
    }
    Ok(())
}

/// The user's secrets may be common words, so it looks for one that it has added.
fn hides_secrets(cluster: &Cluster, _: Case) -> Step {
    let (driver, mark) = (&cluster.driver, format!("secret-{:016x}", fastrand::u64(..)));
    *driver.marked_secret.lock() = Some(mark.clone());
    let life = || -> Step<String> {
        let volume = cluster.mounted(false)?;
        if driver.has(CreateDeleteSnapshot) {
            make_from(&volume, &volume.snapshot())?;
        }
        volume.unmount().map(|()| format!("{:?}", volume.volume().volume_context))
    };
    let (context, is_in_arguments) = thread::scope(|scope| {
        let (life, mut is_found) = (scope.spawn(life), false);
        while !life.is_finished() {
            is_found |= driver.container.iter().any(|it| it.lock().arguments().contains(&mark));
            thread::sleep(Duration::from_millis(2));
        }
        (life.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), is_found)
    });
    *driver.marked_secret.lock() = None;
    let places = [
        ("an error", driver.errors.lock().contains(&mark)),
        ("the volume's context", context.as_ref().is_ok_and(|it| it.contains(&mark))),
        ("the log", driver.container.iter().any(|it| it.lock().log().contains(&mark))),
        ("the arguments of a process", is_in_arguments),
    ];
    let found: Vec<_> =
        places.iter().filter(|(_, has_it)| *has_it).map(|(place, _)| *place).collect();
    ensure!(found.is_empty(), "a secret is in {}", found.join(" and "));
    match (context, &driver.container) {
        (Err(stop), _) => not_tested(format!("with one more secret: {stop}")),
        (Ok(_), None) => not_tested("needs --command, to read the plugin's log"),
        (Ok(_), Some(_)) => Ok(()),
    }
}
