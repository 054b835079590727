//! Lists the RBAC permissions that the controllers and the registrar of csi-identity need.
//!
//! The lists follow the API requests of the crate csi-controllers.

use super::Impact::{Degrades, Fails};
use super::Likelihood::Always;
use super::{
    ATTACHMENT_STATUS, ATTACHMENTS, ATTRIBUTES_CLASSES, CAPACITIES, CSI_NODES, EVENTS, Likelihood,
    NODES, NeedCollector, PVC_STATUS, PVCS, PVS, SNAPSHOT_CLASSES, SNAPSHOT_CONTENT_STATUS,
    SNAPSHOT_CONTENTS, SNAPSHOTS, STORAGE_CLASSES,
};
use crate::command_line::Setting;
use crate::rbac::Scope;
use crate::recognition::{Implementation, Job};

/// The verbs that a controller needs to watch a resource. Both verbs are essential, because a
/// controller of csi-identity is stuck if its watch fails.
const LIST_WATCH: &[&str] = &["list", "watch"];

/// Adds the RBAC permissions that a csi-identity container needs for all its roles, such as
/// provisioner and attacher.
pub(super) fn add_csi_identity_needs(needs: &mut NeedCollector<'_>) {
    for job in &needs.sidecar.jobs {
        match job {
            Job::Provisioner => add_provisioner_needs(needs),
            Job::Attacher => add_attacher_needs(needs),
            Job::Resizer => add_resizer_needs(needs),
            Job::Snapshotter => add_snapshotter_needs(needs),
            Job::Registrar => add_registrar_needs(needs),
            Job::LivenessProbe => {}
        }
        needs.add_secrets_for_job(*job);
    }
    if needs.sidecar.is_controller() {
        needs.add(Always, Degrades, EVENTS, &["list", "create", "patch"]);
        needs.add_leases();
    }
}

fn add_provisioner_needs(needs: &mut NeedCollector<'_>) {
    needs.add(Always, Fails, PVS, &["get", "list", "watch", "create", "delete"]);
    needs.add(needs.gate_is_on("HonorPVReclaimPolicy", true), Fails, PVS, &["patch"]);
    needs.add(Always, Fails, PVCS, LIST_WATCH);
    needs.add(Always, Fails, STORAGE_CLASSES, LIST_WATCH);
    needs.add(Always, Degrades, PVCS, &["get", "update"]);
    needs.add(Always, Degrades, STORAGE_CLASSES, &["get"]);
    needs.add(needs.driver_clones(), Fails, PVCS, &["get", "update"]);
    needs.add(needs.restores_snapshots(), Fails, SNAPSHOTS, &["get"]);
    needs.add(needs.restores_snapshots(), Fails, SNAPSHOT_CONTENTS, &["get"]);
    needs.add(needs.restores_snapshots(), Degrades, SNAPSHOTS, &["list", "update"]);
    let watches_attachments = needs.driver_attaches().and(needs.serves_all_nodes());
    needs.add(watches_attachments, Fails, ATTACHMENTS, LIST_WATCH);
    add_attributes_class_needs(needs);

    let reads_node_topology = needs.uses_topology().and(needs.serves_all_nodes());
    let is_per_node = Likelihood::from_setting(needs.sidecar.is_per_node());
    for resource in [NODES, CSI_NODES] {
        needs.add(reads_node_topology, Fails, resource, &["get", "list"]);
        // A per-node provisioner reads nodes to find the node of a clone's source, and to find the
        // PVCs whose node was deleted.
        needs.add(is_per_node, Degrades, resource, &["get", "list"]);
    }
    add_capacity_needs(needs);
}

/// Adds the permissions with which the provisioner publishes CSIStorageCapacity objects.
fn add_capacity_needs(needs: &mut NeedCollector<'_>) {
    let flags = &needs.sidecar.flags;
    let scheduler_uses_capacity =
        Likelihood::from_bool(*needs.driver.spec_field("storageCapacity") == true);
    let publishes_capacity =
        Likelihood::from_setting(needs.sidecar.publishes_capacity()).and(scheduler_uses_capacity);
    let namespace_variable = match needs.sidecar.origin {
        Implementation::ReplacementImage => needs.container.variable("NAMESPACE"),
        _ => Setting::Absent,
    };
    let namespace =
        needs.selected_namespace(flags.get("capacity-namespace").or(namespace_variable));
    let verbs = &["list", "watch", "create", "update", "delete"];
    needs.add_in(Scope::Namespace(namespace.clone()), publishes_capacity, Fails, CAPACITIES, verbs);

    // If the provisioner may not read its own pod, the CSIStorageCapacity objects get no owner.
    let owner_level = flags.get("capacity-ownerref-level").given();
    let sets_owner =
        Likelihood::from_bool(owner_level.is_some_and(|level| !level.starts_with('-')));
    let own_pod = Scope::Object(namespace, None);
    needs.add_in(own_pod, publishes_capacity.and(sets_owner), Degrades, "pods", &["get"]);

    needs.add(publishes_capacity.and(needs.serves_all_nodes()), Fails, CSI_NODES, LIST_WATCH);
}

fn add_attacher_needs(needs: &mut NeedCollector<'_>) {
    needs.add(Always, Fails, ATTACHMENTS, LIST_WATCH);
    needs.add(Always, Fails, ATTACHMENT_STATUS, &["patch"]);
    needs.add(needs.driver_attaches(), Fails, ATTACHMENTS, &["get", "patch"]);
    needs.add(needs.driver_attaches(), Fails, PVS, &["get", "list", "watch", "patch"]);
    needs.add(needs.driver_attaches(), Fails, CSI_NODES, &["get"]);
    // The attacher watches CSINodes to notice that a node was replaced.
    needs.add(needs.driver_attaches(), Degrades, CSI_NODES, LIST_WATCH);
}

fn add_resizer_needs(needs: &mut NeedCollector<'_>) {
    needs.add(Always, Fails, PVS, &["get", "list", "watch", "patch"]);
    needs.add(Always, Fails, PVCS, &["get", "list", "watch"]);
    needs.add(Always, Fails, PVC_STATUS, &["patch"]);
    add_attributes_class_needs(needs);
}

fn add_snapshotter_needs(needs: &mut NeedCollector<'_>) {
    needs.add(Always, Fails, SNAPSHOT_CONTENTS, &["get", "list", "watch", "patch"]);
    needs.add(Always, Fails, SNAPSHOT_CONTENT_STATUS, &["patch"]);
    needs.add(Always, Fails, SNAPSHOT_CLASSES, &["get"]);
    // A per-node snapshotter watches PVs to find the VolumeSnapshotContents that belong to its node
    // but have no label.
    let has_state_dir =
        Likelihood::from_bool(needs.sidecar.flags.get("state-dir").given().is_some());
    let is_per_node = Likelihood::from_setting(needs.sidecar.is_per_node());
    needs.add(has_state_dir.and(is_per_node), Fails, PVS, LIST_WATCH);
}

/// Adds the permission to read VolumeAttributesClasses, if the driver has a VolumeAttributesClass
/// and the feature gate is on.
fn add_attributes_class_needs(needs: &mut NeedCollector<'_>) {
    let has_class = Likelihood::from_bool(needs.driver.has_class("VolumeAttributesClass"));
    let gate_is_on = needs.gate_is_on("VolumeAttributesClass", true);
    needs.add(has_class.and(gate_is_on), Fails, ATTRIBUTES_CLASSES, &["get"]);
}

/// Adds the RBAC permissions that csi-identity's node registrar needs for two of its flags:
/// `--publish-identity`, which annotates the CSINode, and `--startup-taint`, which removes a taint
/// from the Node.
fn add_registrar_needs(needs: &mut NeedCollector<'_>) {
    // Our image of node-driver-registrar accepts neither flag.
    if needs.sidecar.origin == Implementation::ReplacementImage {
        return;
    }
    let publishes_identity = needs.flag_is_on("publish-identity", false);
    needs.add(publishes_identity, Degrades, CSI_NODES, &["get", "list", "watch", "patch"]);
    // If the registrar cannot remove the startup taint, the taint keeps all pods off the node.
    let removes_taint =
        Likelihood::from_bool(needs.sidecar.flags.get("startup-taint") != Setting::Absent);
    needs.add(removes_taint, Fails, NODES, &["list", "watch", "patch"]);
    needs.add(removes_taint, Fails, CSI_NODES, &["get"]);
}
