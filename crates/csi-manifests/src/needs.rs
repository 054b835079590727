//! The RBAC permissions that a sidecar needs, with its version, its flags and its driver.

mod csi_controllers;
mod upstream;

use csi_proto::csi::v1::controller_service_capability::rpc::Type as Rpc;

use crate::flags::Setting;
use crate::installation::Driver;
use crate::objects::text;
use crate::rbac::Scope;
use crate::reserved::RESERVED;
use crate::sidecar::{Job, Origin, Sidecar};
use crate::sidecars::Version;
use crate::workload::{Container, Workload};

const EVENTS: &str = "events";
const NODES: &str = "nodes";
const PVS: &str = "persistentvolumes";
const PVCS: &str = "persistentvolumeclaims";
const PVC_STATUS: &str = "persistentvolumeclaims/status";
const ATTACHMENTS: &str = "volumeattachments.storage.k8s.io";
const ATTACHMENT_STATUS: &str = "volumeattachments.storage.k8s.io/status";
const ATTRIBUTES_CLASSES: &str = "volumeattributesclasses.storage.k8s.io";
const CAPACITIES: &str = "csistoragecapacities.storage.k8s.io";
const CSI_NODES: &str = "csinodes.storage.k8s.io";
const STORAGE_CLASSES: &str = "storageclasses.storage.k8s.io";
const SNAPSHOTS: &str = "volumesnapshots.snapshot.storage.k8s.io";
const SNAPSHOT_CLASSES: &str = "volumesnapshotclasses.snapshot.storage.k8s.io";
const SNAPSHOT_CONTENTS: &str = "volumesnapshotcontents.snapshot.storage.k8s.io";
const SNAPSHOT_CONTENT_STATUS: &str = "volumesnapshotcontents.snapshot.storage.k8s.io/status";
const GROUP_SNAPSHOT_CLASSES: &str = "volumegroupsnapshotclasses.groupsnapshot.storage.k8s.io";
const GROUP_SNAPSHOT_CONTENTS: &str = "volumegroupsnapshotcontents.groupsnapshot.storage.k8s.io";
const GROUP_SNAPSHOT_CONTENT_STATUS: &str =
    "volumegroupsnapshotcontents.groupsnapshot.storage.k8s.io/status";
pub const LEASES: &str = "leases.coordination.k8s.io";

/// Whether a container makes a request. The texts complete "if ...".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum When {
    Never,
    /// The manifests cannot show it.
    Unknown(&'static str),
    /// The manifests turn a feature on, but cannot show whether the driver uses the feature.
    Likely(&'static str),
    Always,
}

/// What happens without a permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    /// Volumes or snapshots are stuck.
    Fails,
    /// The container logs errors, reacts late, or loses events or a safeguard.
    Degrades,
    /// The verbs `list` and `watch` of an informer in client-go. Without `watch`, it lists again after
    /// each error. Without `list`, it starts only if it `streams` the list through a watch.
    Informer { streams: bool },
}

#[derive(Debug)]
pub struct Need {
    pub resource: &'static str,
    pub verbs: &'static [&'static str],
    pub scope: Scope,
    pub when: When,
    pub harm: Harm,
}

/// Returns the permissions that a container needs, or `None` if its version is not known.
pub fn of(
    driver: Driver<'_>,
    workload: &Workload<'_>,
    container: &Container<'_>,
    sidecar: &Sidecar,
) -> Option<Vec<Need>> {
    let mut table = NeedCollector { driver, workload, container, sidecar, needs: Vec::new() };
    match sidecar.origin {
        Origin::Upstream(version) => upstream::add_upstream_needs(&mut table, version),
        Origin::Unversioned => upstream::add_needs_common_to_all_versions(&mut table),
        Origin::StandIn | Origin::Agent | Origin::BuiltIn => {
            csi_controllers::add_csi_identity_needs(&mut table);
        }
        Origin::Other if sidecar.is_controller() => return None,
        Origin::Other => {}
    }
    // Kubernetes creates no VolumeAttachments for such a driver, so nothing waits for its attacher.
    if sidecar.jobs == [Job::Attacher] && *driver.spec("attachRequired") == false {
        table.needs.iter_mut().for_each(|need| need.harm = Harm::Degrades);
    }
    Some(table.needs)
}

/// Returns what our container needs for things that manifests do not show: the keys of its
/// configuration file, and classes that are created later.
pub fn beyond_manifests(sidecar: &Sidecar, publishes: bool, untaints: bool) -> Vec<Need> {
    let with_class = |job, gate| {
        let is_on = When::from_bool(sidecar.does(job))
            .and(When::from_setting(sidecar.flags.gate(gate, true)));
        is_on.and(When::Unknown("the cluster has such a class"))
    };
    let groups = with_class(Job::Snapshotter, "CSIVolumeGroupSnapshot")
        .and(When::from_setting(sidecar.flags.switch("enable-volume-group-snapshots", true)));
    let registrar = |is_set| When::from_bool(is_set && sidecar.does(Job::Registrar));
    let rows: [(When, &str, &[&str]); 7] = [
        (with_class(Job::Resizer, "VolumeAttributesClass"), ATTRIBUTES_CLASSES, &["get"]),
        (groups, GROUP_SNAPSHOT_CLASSES, &["get"]),
        (groups, GROUP_SNAPSHOT_CONTENTS, &["get", "list", "watch", "patch"]),
        (groups, GROUP_SNAPSHOT_CONTENT_STATUS, &["patch"]),
        (registrar(publishes), CSI_NODES, &["get", "list", "watch", "patch"]),
        (registrar(untaints), NODES, &["list", "watch", "patch"]),
        (registrar(untaints), CSI_NODES, &["get"]),
    ];
    let need = |(when, resource, verbs)| Need {
        resource,
        verbs,
        scope: Scope::Cluster,
        when,
        harm: Harm::Fails,
    };
    rows.into_iter().map(need).filter(|need| need.when != When::Never).collect()
}

impl When {
    fn and(self, other: Self) -> Self {
        self.min(other)
    }

    fn or(self, other: Self) -> Self {
        self.max(other)
    }

    fn from_bool(is_so: bool) -> Self {
        if is_so { Self::Always } else { Self::Never }
    }

    /// For a flag or feature gate, whose value may be hidden.
    fn from_setting(is_on: Option<bool>) -> Self {
        is_on.map_or(
            Self::Unknown("flags that the manifests do not show ask for it"),
            Self::from_bool,
        )
    }
}

/// The needs of one container, while they are collected.
struct NeedCollector<'a> {
    driver: Driver<'a>,
    workload: &'a Workload<'a>,
    container: &'a Container<'a>,
    sidecar: &'a Sidecar,
    needs: Vec<Need>,
}

impl NeedCollector<'_> {
    fn add(&mut self, when: When, harm: Harm, resource: &'static str, verbs: &'static [&str]) {
        self.add_in(Scope::Cluster, when, harm, resource, verbs);
    }

    fn add_in(
        &mut self,
        scope: Scope,
        when: When,
        harm: Harm,
        resource: &'static str,
        verbs: &'static [&str],
    ) {
        if when != When::Never {
            self.needs.push(Need { resource, verbs, scope, when, harm });
        }
    }

    fn flag_is_on(&self, flag: &str, default: bool) -> When {
        When::from_setting(self.sidecar.flags.switch(flag, default))
    }

    fn gate_is_on(&self, gate: &str, default: bool) -> When {
        When::from_setting(self.sidecar.flags.gate(gate, default))
    }

    fn gate_is_on_in(&self, version: Version, gate: &str) -> When {
        When::from_setting(self.sidecar.gate_in(version, gate))
    }

    fn driver_declares(&self, rpc: Rpc, otherwise: When) -> When {
        self.driver.declared.controller(rpc).map_or(otherwise, When::from_bool)
    }

    fn driver_attaches(&self) -> When {
        let is_possible = When::from_bool(*self.driver.spec("attachRequired") != false);
        let unknown = When::Unknown("the driver declares PUBLISH_UNPUBLISH_VOLUME");
        self.driver_declares(Rpc::PublishUnpublishVolume, unknown.and(is_possible))
    }

    fn driver_clones(&self) -> When {
        self.driver_declares(Rpc::CloneVolume, When::Unknown("the driver declares CLONE_VOLUME"))
    }

    fn restores_snapshots(&self) -> When {
        When::from_bool(
            self.driver.has(Job::Snapshotter) == Ok(true)
                || self.workload.doing(Job::Snapshotter).count() > 0,
        )
    }

    fn uses_topology(&self) -> When {
        let likely =
            When::Likely("the driver declares a topology, because the feature gate Topology is on");
        let declared = self.driver.declared.topology().map_or(likely, When::from_bool);
        When::from_setting(self.sidecar.uses_topology()).and(declared)
    }

    fn serves_all_nodes(&self) -> When {
        When::from_setting(self.sidecar.is_per_node().map(|is_per_node| !is_per_node))
    }

    /// Returns the namespace that a flag or variable selects, with the pod's namespace as the default.
    fn selected_namespace(&self, setting: Setting<'_>) -> Option<String> {
        let own = self.workload.namespace.map_or(Setting::Hidden, Setting::Given);
        setting.or(own).given().filter(|name| !name.contains('$')).map(str::to_owned)
    }

    /// csi-lib-utils leaderelection/leader_election.go, and client-go resourcelock/leaselock.go
    fn add_leases(&mut self) {
        let flag = self.sidecar.flags.get("leader-election-namespace");
        let namespace = self.selected_namespace(flag.or(self.container.variable("POD_NAMESPACE")));
        let when = When::from_setting(self.sidecar.elects_leader());
        let lease = Scope::Object(namespace.clone(), None);
        self.add_in(lease, when, Harm::Fails, LEASES, &["get", "update"]);
        self.add_in(Scope::Namespace(namespace), when, Harm::Fails, LEASES, &["create"]);
    }

    /// Adds the Secrets that the driver's classes reference for one purpose, such as `provisioner`.
    fn add_class_secrets(&mut self, when: When, kind: &'static str, purpose: &str) {
        for class in self.driver.classes(kind) {
            if purpose == "controller-expand" && class["allowVolumeExpansion"] != true {
                continue;
            }
            let secret = |prefix: &str| {
                let key = |part| format!("{RESERVED}{prefix}secret-{part}");
                let pair = ["name", "namespace"].map(|part| text(&class["parameters"][key(part)]));
                Some(pair).filter(|pair| !pair.contains(&""))
            };
            // A StorageClass can have one Secret for all purposes.
            let default = secret("").filter(|_| kind == "StorageClass");
            if let Some([name, namespace]) = secret(&format!("{purpose}-")).or(default) {
                // A template such as ${pvc.namespace} has another value for each PVC.
                let fixed = |value: &str| (!value.contains("${")).then(|| value.to_owned());
                let scope = Scope::Object(fixed(namespace), fixed(name));
                let per_pvc = When::Unknown("no Role in the namespace of each PVC grants it");
                let when = if fixed(namespace).is_some() { when } else { when.and(per_pvc) };
                self.add_in(scope, when, Harm::Fails, "secrets", &["get"]);
            }
        }
    }

    /// Adds the Secrets that the controllers pass to the driver.
    fn add_secrets_for_job(&mut self, job: Job) {
        match job {
            // pkg/controller/controller.go getCredentials
            Job::Provisioner => self.add_class_secrets(When::Always, "StorageClass", "provisioner"),
            // pkg/controller/csi_handler.go getCredentialsFromPV
            Job::Attacher => {
                self.add_class_secrets(self.driver_attaches(), "StorageClass", "controller-publish");
            }
            // pkg/resizer/csi_resizer.go getCredentials
            Job::Resizer => {
                let unknown = When::Unknown("the Controller service declares EXPAND_VOLUME");
                let expands = self.driver_declares(Rpc::ExpandVolume, unknown);
                self.add_class_secrets(expands, "StorageClass", "controller-expand");
            }
            // pkg/utils/util.go GetCredentials
            Job::Snapshotter => {
                self.add_class_secrets(When::Always, "VolumeSnapshotClass", "snapshotter");
            }
            Job::Registrar | Job::LivenessProbe => {}
        }
    }
}
