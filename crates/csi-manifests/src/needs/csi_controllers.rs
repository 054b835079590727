//! Lists the RBAC permissions that the controllers and the registrar of csi-identity need.
//!
//! The lists follow the API requests of the crate csi-controllers.

use super::Harm::{Degrades, Fails};
use super::When::Always;
use super::{
    ATTACHMENT_STATUS, ATTACHMENTS, ATTRIBUTES_CLASSES, CAPACITIES, CSI_NODES, EVENTS, NODES,
    NeedCollector, PVC_STATUS, PVCS, PVS, SNAPSHOT_CLASSES, SNAPSHOT_CONTENT_STATUS,
    SNAPSHOT_CONTENTS, SNAPSHOTS, STORAGE_CLASSES, When,
};
use crate::flags::Setting;
use crate::rbac::Scope;
use crate::sidecar::{Job, Origin};

/// The verbs that a controller needs to watch a resource. Both verbs are essential, because a
/// controller of csi-identity is stuck if its watch fails.
const LIST_WATCH: &[&str] = &["list", "watch"];

/// Adds the RBAC permissions for all jobs of a container that runs csi-identity.
pub(super) fn add_csi_identity_needs(table: &mut NeedCollector<'_>) {
    for job in &table.sidecar.jobs {
        match job {
            Job::Provisioner => add_provisioner_needs(table),
            Job::Attacher => add_attacher_needs(table),
            Job::Resizer => add_resizer_needs(table),
            Job::Snapshotter => add_snapshotter_needs(table),
            Job::Registrar => add_registrar_needs(table),
            Job::LivenessProbe => {}
        }
        table.add_secrets_for_job(*job);
    }
    if table.sidecar.is_controller() {
        table.add(Always, Degrades, EVENTS, &["list", "create", "patch"]);
        table.add_leases();
    }
}

fn add_provisioner_needs(table: &mut NeedCollector<'_>) {
    table.add(Always, Fails, PVS, &["get", "list", "watch", "create", "delete"]);
    table.add(table.gate_is_on("HonorPVReclaimPolicy", true), Fails, PVS, &["patch"]);
    table.add(Always, Fails, PVCS, LIST_WATCH);
    table.add(Always, Fails, STORAGE_CLASSES, LIST_WATCH);
    table.add(Always, Degrades, PVCS, &["get", "update"]);
    table.add(Always, Degrades, STORAGE_CLASSES, &["get"]);
    table.add(table.driver_clones(), Fails, PVCS, &["get", "update"]);
    table.add(table.restores_snapshots(), Fails, SNAPSHOTS, &["get"]);
    table.add(table.restores_snapshots(), Fails, SNAPSHOT_CONTENTS, &["get"]);
    table.add(table.restores_snapshots(), Degrades, SNAPSHOTS, &["list", "update"]);
    table.add(
        table.driver_attaches().and(table.serves_all_nodes()),
        Fails,
        ATTACHMENTS,
        LIST_WATCH,
    );
    add_attributes_class_needs(table);
    for resource in [NODES, CSI_NODES] {
        table.add(
            table.uses_topology().and(table.serves_all_nodes()),
            Fails,
            resource,
            &["get", "list"],
        );
        // To find the node of a clone's source, and the PVCs whose node is deleted
        table.add(
            When::from_setting(table.sidecar.is_per_node()),
            Degrades,
            resource,
            &["get", "list"],
        );
    }

    let is_used = When::from_bool(*table.driver.spec("storageCapacity") == true);
    let capacity = When::from_setting(table.sidecar.publishes_capacity()).and(is_used);
    let variable = match table.sidecar.origin {
        Origin::StandIn => table.container.variable("NAMESPACE"),
        _ => Setting::Absent,
    };
    let namespace =
        table.selected_namespace(table.sidecar.flags.get("capacity-namespace").or(variable));
    let verbs = &["list", "watch", "create", "update", "delete"];
    table.add_in(Scope::Namespace(namespace.clone()), capacity, Fails, CAPACITIES, verbs);
    // Without the permission, the objects get no owner.
    let level = table.sidecar.flags.get("capacity-ownerref-level").given();
    let has_owner = When::from_bool(level.is_some_and(|level| !level.starts_with('-')));
    let pod = Scope::Object(namespace, None);
    table.add_in(pod, capacity.and(has_owner), Degrades, "pods", &["get"]);
    table.add(capacity.and(table.serves_all_nodes()), Fails, CSI_NODES, LIST_WATCH);
}

fn add_attacher_needs(table: &mut NeedCollector<'_>) {
    table.add(Always, Fails, ATTACHMENTS, LIST_WATCH);
    table.add(Always, Fails, ATTACHMENT_STATUS, &["patch"]);
    table.add(table.driver_attaches(), Fails, ATTACHMENTS, &["get", "patch"]);
    table.add(table.driver_attaches(), Fails, PVS, &["get", "list", "watch", "patch"]);
    table.add(table.driver_attaches(), Fails, CSI_NODES, &["get"]);
    // To notice a replaced node
    table.add(table.driver_attaches(), Degrades, CSI_NODES, LIST_WATCH);
}

fn add_resizer_needs(table: &mut NeedCollector<'_>) {
    table.add(Always, Fails, PVS, &["get", "list", "watch", "patch"]);
    table.add(Always, Fails, PVCS, &["get", "list", "watch"]);
    table.add(Always, Fails, PVC_STATUS, &["patch"]);
    add_attributes_class_needs(table);
}

fn add_snapshotter_needs(table: &mut NeedCollector<'_>) {
    table.add(Always, Fails, SNAPSHOT_CONTENTS, &["get", "list", "watch", "patch"]);
    table.add(Always, Fails, SNAPSHOT_CONTENT_STATUS, &["patch"]);
    table.add(Always, Fails, SNAPSHOT_CLASSES, &["get"]);
    // To find the VolumeSnapshotContents of its node that have no label
    let has_state = When::from_bool(table.sidecar.flags.get("state-dir").given().is_some());
    let is_per_node = When::from_setting(table.sidecar.is_per_node());
    table.add(has_state.and(is_per_node), Fails, PVS, LIST_WATCH);
}

/// Adds the permission to read VolumeAttributesClasses, if the driver has a VolumeAttributesClass
/// and the feature gate is on.
fn add_attributes_class_needs(table: &mut NeedCollector<'_>) {
    let has_class = When::from_bool(table.driver.has_class("VolumeAttributesClass"));
    let gate = table.gate_is_on("VolumeAttributesClass", true);
    table.add(has_class.and(gate), Fails, ATTRIBUTES_CLASSES, &["get"]);
}

/// Adds the permissions for the registrar's flags `--publish-identity` and `--startup-taint`.
fn add_registrar_needs(table: &mut NeedCollector<'_>) {
    if table.sidecar.origin == Origin::StandIn {
        return;
    }
    let publishes = table.flag_is_on("publish-identity", false);
    table.add(publishes, Degrades, CSI_NODES, &["get", "list", "watch", "patch"]);
    // A taint that stays keeps all pods off the node.
    let untaints = When::from_bool(table.sidecar.flags.get("startup-taint") != Setting::Absent);
    table.add(untaints, Fails, NODES, &["list", "watch", "patch"]);
    table.add(untaints, Fails, CSI_NODES, &["get"]);
}
