//! Lists the RBAC permissions that each version of the upstream controllers needs.
//!
//! The lists follow the controllers' source code, because their own `rbac.yaml` files grant more
//! than the controllers use. Each comment names the Go file and function that makes the request.
//! "lib" stands for sig-storage-lib-external-provisioner.

use csi_proto::csi::v1::controller_service_capability::rpc::Type as Rpc;

use super::Harm::{Degrades, Fails, Informer};
use super::When::{Always, Likely, Never};
use super::{
    ATTACHMENT_STATUS, ATTACHMENTS, ATTRIBUTES_CLASSES, CAPACITIES, CSI_NODES, EVENTS,
    GROUP_SNAPSHOT_CLASSES, GROUP_SNAPSHOT_CONTENT_STATUS, GROUP_SNAPSHOT_CONTENTS, NODES,
    NeedCollector, PVC_STATUS, PVCS, PVS, SNAPSHOT_CLASSES, SNAPSHOT_CONTENT_STATUS,
    SNAPSHOT_CONTENTS, SNAPSHOTS, STORAGE_CLASSES, When,
};
use crate::flags::Setting;
use crate::rbac::Scope;
use crate::sidecar::Job;
use crate::sidecars::Version;

/// The verbs that a client-go informer uses.
const LIST_WATCH: &[&str] = &["list", "watch"];

/// Adds the RBAC permissions that an upstream sidecar needs in the given version.
pub(super) fn add_upstream_needs(table: &mut NeedCollector<'_>, version: Version) {
    for job in &table.sidecar.jobs {
        match job {
            Job::Provisioner => add_provisioner_needs(table, version),
            Job::Attacher => add_attacher_needs(table, version),
            Job::Resizer => add_resizer_needs(table, version),
            Job::Snapshotter => add_snapshotter_needs(table, version),
            Job::Registrar | Job::LivenessProbe => continue,
        }
        table.add_secrets_for_job(*job);
        table.add_leases();
    }
}

/// Adds the RBAC permissions for an upstream sidecar whose version is unknown: the permissions that
/// both the oldest and the newest known version need.
pub(super) fn add_needs_common_to_all_versions(table: &mut NeedCollector<'_>) {
    let Some((oldest, newest)) = table.sidecar.jobs.first().map(|job| job.known_versions()) else {
        return;
    };
    add_upstream_needs(table, oldest);
    let earlier = std::mem::take(&mut table.needs);
    add_upstream_needs(table, newest);
    table.needs.retain(|new| {
        earlier
            .iter()
            .any(|old| (old.resource, old.verbs, old.when) == (new.resource, new.verbs, new.when))
    });
}

fn add_provisioner_needs(table: &mut NeedCollector<'_>, version: Version) {
    let since = |first: Version| When::from_bool(version >= first);
    let before = |first: Version| When::from_bool(version < first);
    let informer = Informer { streams: version >= (6, 2, 0) };

    // lib controller.go NewProvisionController; Run waits for the informers.
    table.add(Always, informer, PVS, LIST_WATCH);
    table.add(Always, informer, PVCS, LIST_WATCH);
    table.add(Always, informer, STORAGE_CLASSES, LIST_WATCH);
    table.add(Always, Degrades, EVENTS, &["create", "patch"]);
    // lib volume_store.go doSaveVolume, and controller.go deleteVolumeOperation
    table.add(Always, Fails, PVS, &["create", "delete"]);
    // lib controller.go deleteVolumeOperation removes the finalizer of the PV.
    let finalizer = table.gate_is_on_in(version, "HonorPVReclaimPolicy").or(since((6, 2, 0)));
    table.add(finalizer.and(since((3, 1, 0))).and(before((5, 0, 0))), Fails, PVS, &["update"]);
    table.add(finalizer.and(since((5, 0, 0))), Fails, PVS, &["patch"]);
    // lib controller.go rescheduleProvisioning
    table.add(Always, Degrades, PVCS, &["update"]);
    table.add(since((6, 4, 0)), Degrades, PVCS, &["get"]);
    // controller.go setCloneFinalizer and getPVCSource
    table.add(table.driver_clones(), Fails, PVCS, &["update"]);
    table.add(table.driver_clones(), Fails, PVS, &["get"]);
    // controller.go getSnapshotSource
    table.add(table.restores_snapshots(), Fails, SNAPSHOTS, &["get"]);
    table.add(table.restores_snapshots(), Fails, SNAPSHOT_CONTENTS, &["get"]);
    // controller.go setSnapshotFinalizer continues without the protection.
    let protects = When::from_bool(version >= (6, 0, 1) && version != (6, 1, 0));
    table.add(table.restores_snapshots().and(protects), Degrades, SNAPSHOTS, &["update"]);
    // controller.go prepareProvision
    let has_attributes = When::from_bool(table.driver.has_class("VolumeAttributesClass"));
    let gate = table.gate_is_on_in(version, "VolumeAttributesClass");
    table.add(has_attributes.and(gate).and(since((4, 0, 0))), Fails, ATTRIBUTES_CLASSES, &["get"]);

    // csi-provisioner.go main, which waits for every informer that it has created
    table.add(table.driver_attaches(), informer, ATTACHMENTS, LIST_WATCH);
    let capacity = table.flag_is_on("enable-capacity", false).and(since((2, 2, 0)));
    let watches_nodes = table.uses_topology().or(capacity).and(table.serves_all_nodes());
    table.add(watches_nodes, informer, NODES, LIST_WATCH);
    table.add(watches_nodes, informer, CSI_NODES, LIST_WATCH);
    // lib controller.go provisionClaimOperation gets the selected node if it has no lister.
    let has_no_lister = match (table.sidecar.uses_topology(), table.driver.declared.topology()) {
        (Some(false), _) | (_, Some(false)) => Always,
        (_, Some(true)) => Never,
        (_, None) => When::Unknown("the driver declares no topology"),
    };
    // csi-provisioner.go main passes the lister to lib only since 2.1.
    let has_no_lister = has_no_lister.or(before((2, 1, 0)));
    let has_selected_node = When::from_bool(table.driver.waits_for_consumer());
    table.add(has_selected_node.and(has_no_lister).and(before((6, 0, 0))), Fails, NODES, &["get"]);
    let grants =
        table.gate_is_on_in(version, "CrossNamespaceVolumeDataSource").and(since((3, 4, 0)));
    table.add(grants, informer, "referencegrants.gateway.networking.k8s.io", LIST_WATCH);

    // capacity.go prepare, syncCapacity and deleteCapacity
    let namespace = table.container.variable("NAMESPACE").given().map(str::to_owned);
    let there = Scope::Namespace(namespace.clone());
    table.add_in(there.clone(), capacity, informer, CAPACITIES, LIST_WATCH);
    table.add_in(there.clone(), capacity, Fails, CAPACITIES, &["create", "update"]);
    table.add_in(there, capacity, Degrades, CAPACITIES, &["delete"]);
    // owner.go lookupRecursive gets each object below the owner, and main exits if that fails.
    let level = match table.sidecar.flags.get("capacity-ownerref-level") {
        Setting::Absent => Some(1),
        other => other.given().and_then(|level| level.parse::<i32>().ok()),
    };
    let from_level = |first| capacity.and(When::from_setting(level.map(|level| level >= first)));
    let one = Scope::Object(namespace, None);
    table.add_in(one.clone(), from_level(0), Fails, "pods", &["get"]);
    let has_replica_set = When::from_bool(table.workload.object["kind"] == "Deployment");
    table.add_in(one, from_level(2).and(has_replica_set), Fails, "replicasets.apps", &["get"]);
}

fn add_attacher_needs(table: &mut NeedCollector<'_>, version: Version) {
    let informer = Informer { streams: version >= (4, 11, 0) };
    // controller.go Run waits for the informers.
    table.add(Always, informer, ATTACHMENTS, LIST_WATCH);
    table.add(Always, informer, PVS, LIST_WATCH);
    // util.go markAsAttached
    table.add(Always, Fails, ATTACHMENT_STATUS, &["patch"]);
    // csi_handler.go csiAttach, addPVFinalizer and getNodeID. Other drivers get trivial_handler.go.
    table.add(table.driver_attaches(), Fails, ATTACHMENTS, &["patch"]);
    table.add(table.driver_attaches(), Fails, PVS, &["patch"]);
    table.add(table.driver_attaches(), informer, CSI_NODES, LIST_WATCH);
}

fn add_resizer_needs(table: &mut NeedCollector<'_>, version: Version) {
    let informer = Informer { streams: version >= (2, 1, 0) };
    // controller/controller.go NewResizeController; Run waits for the informers.
    table.add(Always, informer, PVS, LIST_WATCH);
    table.add(Always, informer, PVCS, LIST_WATCH);
    let expands = When::from_bool(table.driver.declared.expansion() != Some(false));
    table.add(
        table.flag_is_on("handle-volume-inuse-error", true).and(expands),
        informer,
        "pods",
        LIST_WATCH,
    );
    table.add(Always, Degrades, EVENTS, &["create", "patch"]);
    // controller/controller.go patchPersistentVolume, and util.go PatchClaim
    table.add(Always, Fails, PVS, &["patch"]);
    table.add(Always, Fails, PVC_STATUS, &["patch"]);

    // modifycontroller/controller.go NewModifyController. Expansion does not wait for this informer.
    let gate = table.gate_is_on_in(version, "VolumeAttributesClass");
    let gate = gate.and(When::from_bool(version >= (1, 10, 0)));
    let has_class = When::from_bool(table.driver.has_class("VolumeAttributesClass"));
    table.add(
        gate.and(table.driver_declares(Rpc::ModifyVolume, has_class)),
        informer,
        ATTRIBUTES_CLASSES,
        LIST_WATCH,
    );
    // Before 2.1, main.go starts that controller for every driver.
    let likely = Likely(
        "the driver declares MODIFY_VOLUME, because the feature gate VolumeAttributesClass is on",
    );
    let starts =
        table.driver_declares(Rpc::ModifyVolume, likely).or(When::from_bool(version < (2, 1, 0)));
    table.add(gate.and(starts), Degrades, ATTRIBUTES_CLASSES, LIST_WATCH);
}

fn add_snapshotter_needs(table: &mut NeedCollector<'_>, version: Version) {
    let since = |first: Version| When::from_bool(version >= first);
    let informer = Informer { streams: version >= (8, 5, 0) };
    // snapshot_controller_base.go Run waits for the informers.
    table.add(Always, informer, SNAPSHOT_CONTENTS, LIST_WATCH);
    table.add(Always, informer, SNAPSHOT_CLASSES, LIST_WATCH);
    table.add(Always, Degrades, EVENTS, &["create", "patch"]);
    // snapshot_controller.go updateSnapshotContentStatus and clearVolumeContentStatus
    table.add(Always, Fails, SNAPSHOT_CONTENTS, &["get"]);
    table.add(Always, Fails, SNAPSHOT_CONTENT_STATUS, &["update"]);
    table.add(since((8, 0, 0)), Fails, SNAPSHOT_CONTENT_STATUS, &["patch"]);
    // snapshot_controller.go updateContentErrorStatusWithEvent
    table.add(since((5, 0, 0)), Degrades, SNAPSHOT_CONTENT_STATUS, &["patch"]);
    // snapshot_controller.go setAnnVolumeSnapshotBeingCreated
    table.add(since((5, 0, 0)), Fails, SNAPSHOT_CONTENTS, &["patch"]);
    // snapshot_controller.go removeContentFinalizer
    table.add(When::from_bool(version < (6, 3, 3)), Fails, SNAPSHOT_CONTENTS, &["update"]);

    let groups = if version < (8, 2, 0) {
        table.flag_is_on("enable-volume-group-snapshots", false).and(since((7, 0, 0)))
    } else {
        table.gate_is_on_in(version, "CSIVolumeGroupSnapshot")
    };
    let has_class = When::from_bool(table.driver.has_class("VolumeGroupSnapshotClass"));
    // snapshot_controller_base.go Run waits for these too, so that single snapshots are stuck. Since
    // 8.7, main.go ensureVolumeGroupSnapshotCRDsExist turns groups off instead.
    let waits = groups.and(has_class.or(When::from_bool(version < (8, 7, 0))));
    table.add(waits, informer, GROUP_SNAPSHOT_CONTENTS, LIST_WATCH);
    table.add(waits, informer, GROUP_SNAPSHOT_CLASSES, LIST_WATCH);
    // groupsnapshot_helper.go setAnnVolumeGroupSnapshotBeingCreated and updateGroupSnapshotContentStatus
    table.add(groups.and(has_class), Fails, GROUP_SNAPSHOT_CONTENTS, &["get", "patch"]);
    table.add(groups.and(has_class), Fails, GROUP_SNAPSHOT_CONTENT_STATUS, &["update"]);
    // Before 8.2, groupsnapshot_helper.go createGroupSnapshotWrapper creates the members of a group,
    // and updateGroupSnapshotContentStatus looks for their PVs.
    let creates_members = groups.and(has_class).and(When::from_bool(version < (8, 2, 0)));
    table.add(creates_members, Fails, SNAPSHOT_CONTENTS, &["create"]);
    table.add(creates_members, Fails, SNAPSHOTS, &["create"]);
    table.add(creates_members.and(since((8, 0, 0))), Fails, PVS, &["list"]);
}
