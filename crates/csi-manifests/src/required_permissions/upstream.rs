//! Lists the RBAC permissions that each version of the upstream controllers needs.
//!
//! The lists follow the controllers' source code, because their own `rbac.yaml` files grant more
//! than the controllers use. Each comment names the Go file and function that makes the request.
//! "lib" stands for sig-storage-lib-external-provisioner.

use csi_proto::csi::v1::controller_service_capability::rpc::Type as Rpc;

use super::Impact::{Degrades, Fails, Informer};
use super::Likelihood::{Always, Likely, Never};
use super::{
    ATTACHMENT_STATUS, ATTACHMENTS, ATTRIBUTES_CLASSES, CAPACITIES, CSI_NODES, EVENTS,
    GROUP_SNAPSHOT_CLASSES, GROUP_SNAPSHOT_CONTENT_STATUS, GROUP_SNAPSHOT_CONTENTS, Impact,
    Likelihood, NODES, NeedCollector, PVC_STATUS, PVCS, PVS, RequiredPermission, SNAPSHOT_CLASSES,
    SNAPSHOT_CONTENT_STATUS, SNAPSHOT_CONTENTS, SNAPSHOTS, STORAGE_CLASSES,
};
use crate::command_line::Setting;
use crate::rbac::Scope;
use crate::recognition::Job;
use crate::sidecars::Version;

/// The verbs that a client-go informer uses.
const LIST_WATCH: &[&str] = &["list", "watch"];

/// Adds the RBAC permissions that an upstream sidecar needs in the given version.
pub(super) fn add_upstream_needs(needs: &mut NeedCollector<'_>, version: Version) {
    for job in &needs.sidecar.jobs {
        match job {
            Job::Provisioner => add_provisioner_needs(needs, version),
            Job::Attacher => add_attacher_needs(needs, version),
            Job::Resizer => add_resizer_needs(needs, version),
            Job::Snapshotter => add_snapshotter_needs(needs, version),
            Job::Registrar | Job::LivenessProbe => continue,
        }
        needs.add_secrets_for_job(*job);
        needs.add_leases();
    }
}

/// Adds the RBAC permissions for an upstream sidecar whose version is unknown: the permissions that
/// both the oldest and the newest known version need.
pub(super) fn add_needs_common_to_all_versions(collector: &mut NeedCollector<'_>) {
    let Some(job) = collector.sidecar.jobs.first() else { return };
    let (oldest, newest) = job.known_versions();
    add_upstream_needs(collector, oldest);
    let needs_of_oldest = std::mem::take(&mut collector.needs);
    add_upstream_needs(collector, newest);
    let is_needed_by_oldest = |need: &RequiredPermission| {
        needs_of_oldest.iter().any(|old| {
            old.resource == need.resource
                && old.verbs == need.verbs
                && old.likelihood == need.likelihood
        })
    };
    collector.needs.retain(is_needed_by_oldest);
}

fn add_provisioner_needs(needs: &mut NeedCollector<'_>, version: Version) {
    let since = |first: Version| Likelihood::from_bool(version >= first);
    let before = |first: Version| Likelihood::from_bool(version < first);
    let informer = Informer { streams: version >= (6, 2, 0) };

    // lib controller.go NewProvisionController creates these informers, and Run waits for them.
    needs.add(Always, informer, PVS, LIST_WATCH);
    needs.add(Always, informer, PVCS, LIST_WATCH);
    needs.add(Always, informer, STORAGE_CLASSES, LIST_WATCH);
    needs.add(Always, Degrades, EVENTS, &["create", "patch"]);
    // lib volume_store.go doSaveVolume creates the PV, and controller.go deleteVolumeOperation
    // deletes the PV.
    needs.add(Always, Fails, PVS, &["create", "delete"]);
    // lib controller.go deleteVolumeOperation removes the finalizer of the PV.
    let uses_finalizer = needs.gate_is_on_in(version, "HonorPVReclaimPolicy").or(since((6, 2, 0)));
    needs.add(uses_finalizer.and(since((3, 1, 0))).and(before((5, 0, 0))), Fails, PVS, &["update"]);
    needs.add(uses_finalizer.and(since((5, 0, 0))), Fails, PVS, &["patch"]);
    // lib controller.go rescheduleProvisioning updates the PVC.
    needs.add(Always, Degrades, PVCS, &["update"]);
    needs.add(since((6, 4, 0)), Degrades, PVCS, &["get"]);
    // controller.go setCloneFinalizer updates the source PVC, and getPVCSource reads its PV.
    needs.add(needs.driver_clones(), Fails, PVCS, &["update"]);
    needs.add(needs.driver_clones(), Fails, PVS, &["get"]);
    // controller.go getSnapshotSource reads the snapshot that a PVC restores.
    needs.add(needs.restores_snapshots(), Fails, SNAPSHOTS, &["get"]);
    needs.add(needs.restores_snapshots(), Fails, SNAPSHOT_CONTENTS, &["get"]);
    // controller.go setSnapshotFinalizer protects that snapshot, and continues if the update fails.
    let protects_snapshot = Likelihood::from_bool(version >= (6, 0, 1) && version != (6, 1, 0));
    needs.add(needs.restores_snapshots().and(protects_snapshot), Degrades, SNAPSHOTS, &["update"]);
    // controller.go prepareProvision reads the VolumeAttributesClass of a PVC.
    let has_attributes_class =
        Likelihood::from_bool(needs.driver.has_class("VolumeAttributesClass"));
    let gate_is_on = needs.gate_is_on_in(version, "VolumeAttributesClass");
    let reads_attributes_class = has_attributes_class.and(gate_is_on).and(since((4, 0, 0)));
    needs.add(reads_attributes_class, Fails, ATTRIBUTES_CLASSES, &["get"]);

    // csi-provisioner.go main creates the remaining informers, and waits for all of them.
    needs.add(needs.driver_attaches(), informer, ATTACHMENTS, LIST_WATCH);
    let publishes_capacity = needs.flag_is_on("enable-capacity", false).and(since((2, 2, 0)));
    let watches_nodes = needs.uses_topology().or(publishes_capacity).and(needs.serves_all_nodes());
    needs.add(watches_nodes, informer, NODES, LIST_WATCH);
    needs.add(watches_nodes, informer, CSI_NODES, LIST_WATCH);
    // lib controller.go provisionClaimOperation gets the selected node from the API server if lib
    // has no node lister.
    let lacks_topology =
        match (needs.sidecar.uses_topology(), needs.driver.capabilities.has_topology()) {
            (Some(false), _) | (_, Some(false)) => Always,
            (_, Some(true)) => Never,
            (_, None) => Likelihood::Unknown("the driver declares no topology"),
        };
    // csi-provisioner.go main passes the node lister to lib only since 2.1.
    let lacks_node_lister = lacks_topology.or(before((2, 1, 0)));
    let has_selected_node = Likelihood::from_bool(needs.driver.waits_for_consumer());
    let gets_selected_node = has_selected_node.and(lacks_node_lister).and(before((6, 0, 0)));
    needs.add(gets_selected_node, Fails, NODES, &["get"]);
    let watches_grants =
        needs.gate_is_on_in(version, "CrossNamespaceVolumeDataSource").and(since((3, 4, 0)));
    needs.add(watches_grants, informer, "referencegrants.gateway.networking.k8s.io", LIST_WATCH);

    add_capacity_needs(needs, publishes_capacity, informer);
}

/// Adds the permissions with which external-provisioner publishes CSIStorageCapacity objects.
///
/// `is_enabled` says whether the provisioner publishes them. `informer` says how badly this version
/// of the provisioner fails without the verb `list` or `watch`.
fn add_capacity_needs(needs: &mut NeedCollector<'_>, is_enabled: Likelihood, informer: Impact) {
    // capacity.go prepare, syncCapacity and deleteCapacity make these requests.
    let namespace = needs.container.variable("NAMESPACE").given().map(str::to_owned);
    let whole_namespace = Scope::Namespace(namespace.clone());
    needs.add_in(whole_namespace.clone(), is_enabled, informer, CAPACITIES, LIST_WATCH);
    needs.add_in(whole_namespace.clone(), is_enabled, Fails, CAPACITIES, &["create", "update"]);
    needs.add_in(whole_namespace, is_enabled, Degrades, CAPACITIES, &["delete"]);

    // owner.go lookupRecursive gets each object on the way from the pod to the owner of the
    // CSIStorageCapacity objects. main exits if one of these requests fails.
    let owner_level = match needs.sidecar.flags.get("capacity-ownerref-level") {
        Setting::Absent => Some(1),
        Setting::Given(level) => level.parse::<i32>().ok(),
        Setting::Hidden => None,
    };
    let level_is_at_least = |minimum| {
        is_enabled.and(Likelihood::from_setting(owner_level.map(|level| level >= minimum)))
    };
    let one_object = Scope::Object(namespace, None);
    needs.add_in(one_object.clone(), level_is_at_least(0), Fails, "pods", &["get"]);
    let has_replica_set = Likelihood::from_bool(needs.workload.object["kind"] == "Deployment");
    let gets_replica_set = level_is_at_least(2).and(has_replica_set);
    needs.add_in(one_object, gets_replica_set, Fails, "replicasets.apps", &["get"]);
}

fn add_attacher_needs(needs: &mut NeedCollector<'_>, version: Version) {
    let informer = Informer { streams: version >= (4, 11, 0) };
    // controller.go Run waits for these informers.
    needs.add(Always, informer, ATTACHMENTS, LIST_WATCH);
    needs.add(Always, informer, PVS, LIST_WATCH);
    // util.go markAsAttached patches the status.
    needs.add(Always, Fails, ATTACHMENT_STATUS, &["patch"]);
    // csi_handler.go csiAttach, addPVFinalizer and getNodeID make these requests. A driver that
    // does not attach volumes gets trivial_handler.go instead.
    needs.add(needs.driver_attaches(), Fails, ATTACHMENTS, &["patch"]);
    needs.add(needs.driver_attaches(), Fails, PVS, &["patch"]);
    needs.add(needs.driver_attaches(), informer, CSI_NODES, LIST_WATCH);
}

fn add_resizer_needs(needs: &mut NeedCollector<'_>, version: Version) {
    let informer = Informer { streams: version >= (2, 1, 0) };
    // controller/controller.go NewResizeController creates these informers, and Run waits for them.
    needs.add(Always, informer, PVS, LIST_WATCH);
    needs.add(Always, informer, PVCS, LIST_WATCH);
    let may_expand =
        Likelihood::from_bool(needs.driver.capabilities.expands_volumes() != Some(false));
    let watches_pods = needs.flag_is_on("handle-volume-inuse-error", true).and(may_expand);
    needs.add(watches_pods, informer, "pods", LIST_WATCH);
    needs.add(Always, Degrades, EVENTS, &["create", "patch"]);
    // controller/controller.go patchPersistentVolume and util.go PatchClaim make these requests.
    needs.add(Always, Fails, PVS, &["patch"]);
    needs.add(Always, Fails, PVC_STATUS, &["patch"]);

    // modifycontroller/controller.go NewModifyController creates an informer for
    // VolumeAttributesClasses. Volume expansion does not wait for this informer.
    let has_gate = Likelihood::from_bool(version >= (1, 10, 0));
    let gate_is_on = needs.gate_is_on_in(version, "VolumeAttributesClass").and(has_gate);
    let has_class = Likelihood::from_bool(needs.driver.has_class("VolumeAttributesClass"));
    let modifies_volumes = needs.driver_declares(Rpc::ModifyVolume, has_class);
    needs.add(gate_is_on.and(modifies_volumes), informer, ATTRIBUTES_CLASSES, LIST_WATCH);
    // Before 2.1, main.go starts the modify controller for every driver.
    let if_unknown = Likely(
        "the driver declares MODIFY_VOLUME, because the feature gate VolumeAttributesClass is on",
    );
    let always_starts = Likelihood::from_bool(version < (2, 1, 0));
    let starts_controller = needs.driver_declares(Rpc::ModifyVolume, if_unknown).or(always_starts);
    needs.add(gate_is_on.and(starts_controller), Degrades, ATTRIBUTES_CLASSES, LIST_WATCH);
}

fn add_snapshotter_needs(needs: &mut NeedCollector<'_>, version: Version) {
    let since = |first: Version| Likelihood::from_bool(version >= first);
    let before = |first: Version| Likelihood::from_bool(version < first);
    let informer = Informer { streams: version >= (8, 5, 0) };
    // snapshot_controller_base.go Run waits for these informers.
    needs.add(Always, informer, SNAPSHOT_CONTENTS, LIST_WATCH);
    needs.add(Always, informer, SNAPSHOT_CLASSES, LIST_WATCH);
    needs.add(Always, Degrades, EVENTS, &["create", "patch"]);
    // snapshot_controller.go updateSnapshotContentStatus and clearVolumeContentStatus write the
    // status.
    needs.add(Always, Fails, SNAPSHOT_CONTENTS, &["get"]);
    needs.add(Always, Fails, SNAPSHOT_CONTENT_STATUS, &["update"]);
    needs.add(since((8, 0, 0)), Fails, SNAPSHOT_CONTENT_STATUS, &["patch"]);
    // snapshot_controller.go updateContentErrorStatusWithEvent writes errors to the status.
    needs.add(since((5, 0, 0)), Degrades, SNAPSHOT_CONTENT_STATUS, &["patch"]);
    // snapshot_controller.go setAnnVolumeSnapshotBeingCreated sets an annotation.
    needs.add(since((5, 0, 0)), Fails, SNAPSHOT_CONTENTS, &["patch"]);
    // snapshot_controller.go removeContentFinalizer removes the finalizer.
    needs.add(before((6, 3, 3)), Fails, SNAPSHOT_CONTENTS, &["update"]);

    add_group_snapshot_needs(needs, version, informer);
}

/// Adds the permissions with which csi-snapshotter takes snapshots of volume groups.
///
/// `informer` says how badly this version of csi-snapshotter fails without the verb `list` or
/// `watch`.
fn add_group_snapshot_needs(needs: &mut NeedCollector<'_>, version: Version, informer: Impact) {
    let since = |first: Version| Likelihood::from_bool(version >= first);
    let before = |first: Version| Likelihood::from_bool(version < first);
    let is_enabled = if version < (8, 2, 0) {
        needs.flag_is_on("enable-volume-group-snapshots", false).and(since((7, 0, 0)))
    } else {
        needs.gate_is_on_in(version, "CSIVolumeGroupSnapshot")
    };
    let has_class = Likelihood::from_bool(needs.driver.has_class("VolumeGroupSnapshotClass"));

    // snapshot_controller_base.go Run also waits for these informers, so a missing permission
    // blocks the snapshots of single volumes too. Since 8.7, main.go
    // ensureVolumeGroupSnapshotCRDsExist turns group snapshots off instead.
    let waits_for_informers = is_enabled.and(has_class.or(before((8, 7, 0))));
    needs.add(waits_for_informers, informer, GROUP_SNAPSHOT_CONTENTS, LIST_WATCH);
    needs.add(waits_for_informers, informer, GROUP_SNAPSHOT_CLASSES, LIST_WATCH);
    // groupsnapshot_helper.go setAnnVolumeGroupSnapshotBeingCreated and
    // updateGroupSnapshotContentStatus make these requests.
    let takes_group_snapshots = is_enabled.and(has_class);
    needs.add(takes_group_snapshots, Fails, GROUP_SNAPSHOT_CONTENTS, &["get", "patch"]);
    needs.add(takes_group_snapshots, Fails, GROUP_SNAPSHOT_CONTENT_STATUS, &["update"]);
    // Before 8.2, groupsnapshot_helper.go createGroupSnapshotWrapper creates the snapshots in a
    // group, and updateGroupSnapshotContentStatus lists their PVs.
    let creates_members = takes_group_snapshots.and(before((8, 2, 0)));
    needs.add(creates_members, Fails, SNAPSHOT_CONTENTS, &["create"]);
    needs.add(creates_members, Fails, SNAPSHOTS, &["create"]);
    needs.add(creates_members.and(since((8, 0, 0))), Fails, PVS, &["list"]);
}
