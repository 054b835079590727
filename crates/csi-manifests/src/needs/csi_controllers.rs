//! What csi-controllers requests from the API server.

use super::Harm::{Degrades, Fails};
use super::When::Always;
use super::{
    ATTACHMENT_STATUS, ATTACHMENTS, ATTRIBUTES_CLASSES, CAPACITIES, CONTENT_STATUS, CONTENTS,
    CSI_NODES, EVENTS, NODES, PVC_STATUS, PVCS, PVS, SNAPSHOT_CLASSES, SNAPSHOTS, STORAGE_CLASSES,
    Table, When,
};
use crate::flags::Setting;
use crate::rbac::Scope;
use crate::sidecar::{Job, Origin};

/// A controller whose watch fails is stuck, so it needs both verbs.
const LIST_WATCH: &[&str] = &["list", "watch"];

pub(super) fn fill(table: &mut Table<'_>) {
    for job in &table.sidecar.jobs {
        match job {
            Job::Provisioner => provisioner(table),
            Job::Attacher => attacher(table),
            Job::Resizer => resizer(table),
            Job::Snapshotter => snapshotter(table),
            Job::Registrar => identity(table),
            Job::LivenessProbe => {}
        }
        table.secrets_of(*job);
    }
    if table.sidecar.is_controller() {
        table.add(Always, Degrades, EVENTS, &["list", "create", "patch"]);
        table.leases();
    }
}

fn provisioner(table: &mut Table<'_>) {
    table.add(Always, Fails, PVS, &["get", "list", "watch", "create", "delete"]);
    table.add(table.gate("HonorPVReclaimPolicy", true), Fails, PVS, &["patch"]);
    table.add(Always, Fails, PVCS, LIST_WATCH);
    table.add(Always, Fails, STORAGE_CLASSES, LIST_WATCH);
    table.add(Always, Degrades, PVCS, &["get", "update"]);
    table.add(Always, Degrades, STORAGE_CLASSES, &["get"]);
    table.add(table.clones(), Fails, PVCS, &["get", "update"]);
    table.add(table.restores(), Fails, SNAPSHOTS, &["get"]);
    table.add(table.restores(), Fails, CONTENTS, &["get"]);
    table.add(table.restores(), Degrades, SNAPSHOTS, &["list", "update"]);
    table.add(table.attaches().and(table.is_central()), Fails, ATTACHMENTS, LIST_WATCH);
    attributes_classes(table);
    for resource in [NODES, CSI_NODES] {
        table.add(table.has_topology().and(table.is_central()), Fails, resource, &["get", "list"]);
        // To find the node of a clone's source, and the PVCs whose node is deleted
        table.add(When::set(table.sidecar.is_per_node()), Degrades, resource, &["get", "list"]);
    }

    let is_used = When::known(*table.driver.spec("storageCapacity") == true);
    let capacity = When::set(table.sidecar.publishes_capacity()).and(is_used);
    let variable = match table.sidecar.origin {
        Origin::StandIn => table.container.variable("NAMESPACE"),
        _ => Setting::Absent,
    };
    let namespace = table.namespace(table.sidecar.flags.get("capacity-namespace").or(variable));
    let verbs = &["list", "watch", "create", "update", "delete"];
    table.add_in(Scope::Namespace(namespace.clone()), capacity, Fails, CAPACITIES, verbs);
    // Without the permission, the objects get no owner.
    let level = table.sidecar.flags.get("capacity-ownerref-level").given();
    let has_owner = When::known(level.is_some_and(|level| !level.starts_with('-')));
    let pod = Scope::Object(namespace, None);
    table.add_in(pod, capacity.and(has_owner), Degrades, "pods", &["get"]);
    table.add(capacity.and(table.is_central()), Fails, CSI_NODES, LIST_WATCH);
}

fn attacher(table: &mut Table<'_>) {
    table.add(Always, Fails, ATTACHMENTS, LIST_WATCH);
    table.add(Always, Fails, ATTACHMENT_STATUS, &["patch"]);
    table.add(table.attaches(), Fails, ATTACHMENTS, &["get", "patch"]);
    table.add(table.attaches(), Fails, PVS, &["get", "list", "watch", "patch"]);
    table.add(table.attaches(), Fails, CSI_NODES, &["get"]);
    // To notice a replaced node
    table.add(table.attaches(), Degrades, CSI_NODES, LIST_WATCH);
}

fn resizer(table: &mut Table<'_>) {
    table.add(Always, Fails, PVS, &["get", "list", "watch", "patch"]);
    table.add(Always, Fails, PVCS, &["get", "list", "watch"]);
    table.add(Always, Fails, PVC_STATUS, &["patch"]);
    attributes_classes(table);
}

fn snapshotter(table: &mut Table<'_>) {
    table.add(Always, Fails, CONTENTS, &["get", "list", "watch", "patch"]);
    table.add(Always, Fails, CONTENT_STATUS, &["patch"]);
    table.add(Always, Fails, SNAPSHOT_CLASSES, &["get"]);
    // To find the VolumeSnapshotContents of its node that have no label
    let has_state = When::known(table.sidecar.flags.get("state-dir").given().is_some());
    let is_per_node = When::set(table.sidecar.is_per_node());
    table.add(has_state.and(is_per_node), Fails, PVS, LIST_WATCH);
}

fn attributes_classes(table: &mut Table<'_>) {
    let has_class = When::known(table.driver.has_class("VolumeAttributesClass"));
    let gate = table.gate("VolumeAttributesClass", true);
    table.add(has_class.and(gate), Fails, ATTRIBUTES_CLASSES, &["get"]);
}

fn identity(table: &mut Table<'_>) {
    if table.sidecar.origin == Origin::StandIn {
        return;
    }
    let publishes = table.switch("publish-identity", false);
    table.add(publishes, Degrades, CSI_NODES, &["get", "list", "watch", "patch"]);
    // A taint that stays keeps all pods off the node.
    let untaints = When::known(table.sidecar.flags.get("startup-taint") != Setting::Absent);
    table.add(untaints, Fails, NODES, &["list", "watch", "patch"]);
    table.add(untaints, Fails, CSI_NODES, &["get"]);
}
