//! Computes the RBAC permissions that a sidecar container needs.
//!
//! The permissions depend on the sidecar's version and flags, and on the driver's capabilities and
//! classes. The manifests do not show all of these, so each [`RequiredPermission`] says how
//! certain it is.

mod csi_controllers;
mod upstream;

use csi_proto::csi::v1::controller_service_capability::rpc::Type as Rpc;
use serde_json::Value;

use crate::command_line::Setting;
use crate::installation::Driver;
use crate::objects::text;
use crate::rbac::Scope;
use crate::recognition::{Implementation, Job, Sidecar};
use crate::reserved_parameters::RESERVED_PREFIX;
use crate::sidecars::Version;
use crate::workload::{Container, Workload};

// Resources are written as for kubectl: `PLURAL.GROUP/SUBRESOURCE`.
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
/// The resource name of the Leases that leader election uses.
pub const LEASES: &str = "leases.coordination.k8s.io";

/// How certain it is that a container makes an API request, ordered from `Never` to `Always`.
///
/// The string in a variant is the condition under which the request is made. A message for the user
/// prints the string after the word "if".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Likelihood {
    /// The container never makes the Kubernetes API request.
    Never,
    /// The container makes the Kubernetes API request only under the condition in this string. The
    /// manifests cannot show whether the condition holds.
    Unknown(&'static str),
    /// The container probably makes the Kubernetes API request: the manifests turn the feature on,
    /// but cannot show whether the driver uses the feature. The string is the remaining condition.
    Likely(&'static str),
    /// The container certainly makes the Kubernetes API request.
    Always,
}

/// The impact of a missing RBAC permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impact {
    /// Operations on volumes or snapshots are stuck without the RBAC permission.
    Fails,
    /// The container works without the RBAC permission, but logs errors, reacts late, cannot record
    /// events, or skips a safety check.
    Degrades,
    /// The RBAC permission is `list` and `watch` for a client-go informer, so the impact depends on
    /// which verb is missing.
    ///
    /// Without `watch`, the informer still works by listing the objects again and again. Without
    /// `list`, the informer starts only if it can get its initial list through a watch (`streams`).
    Informer {
        /// Whether the informer can receive its initial list through a watch request.
        streams: bool,
    },
}

/// An RBAC permission that a container needs: some verbs on one resource.
#[derive(Debug)]
pub struct RequiredPermission {
    /// The resource as kubectl names it, such as `volumeattachments.storage.k8s.io/status`.
    pub resource: &'static str,
    pub verbs: &'static [&'static str],
    /// The objects that the permission must cover: the cluster, a namespace or one object.
    pub scope: Scope,
    /// How certain it is that the container uses the RBAC permission.
    pub likelihood: Likelihood,
    /// The impact if the RBAC permission is missing.
    pub impact: Impact,
}

/// Returns the RBAC permissions that a sidecar container needs.
///
/// Returns `None` if the permissions are unknown, because the container is a provisioner, attacher,
/// resizer or snapshotter that is older than all known versions or is a vendor's own software.
pub fn required_permissions(
    driver: Driver<'_>,
    workload: &Workload<'_>,
    container: &Container<'_>,
    sidecar: &Sidecar,
) -> Option<Vec<RequiredPermission>> {
    let mut collector = NeedCollector { driver, workload, container, sidecar, needs: Vec::new() };
    match sidecar.origin {
        Implementation::Upstream(version) => upstream::add_upstream_needs(&mut collector, version),
        Implementation::Unversioned => upstream::add_needs_common_to_all_versions(&mut collector),
        Implementation::ReplacementImage
        | Implementation::Agent
        | Implementation::LinkedLibraries => {
            csi_controllers::add_csi_identity_needs(&mut collector);
        }
        Implementation::Unsupported if sidecar.is_controller() => return None,
        Implementation::Unsupported => {}
    }
    // Kubernetes creates no VolumeAttachments for a driver with `attachRequired: false`, so no
    // volume waits for the attacher of that driver.
    if sidecar.jobs == [Job::Attacher] && *driver.spec_field("attachRequired") == false {
        for need in &mut collector.needs {
            need.impact = Impact::Degrades;
        }
    }
    Some(collector.needs)
}

/// Returns the RBAC permissions that a csi-identity container needs for features that the manifests
/// do not show. The function [`required_permissions`] returns the other permissions.
///
/// The features are VolumeAttributesClasses and group snapshots, whose classes the user may create
/// later, and the settings `publish_identity` and `startup_taint` in the configuration file of
/// csi-identity.
pub fn additional_permissions(
    sidecar: &Sidecar,
    publishes_identity: bool,
    removes_taint: bool,
) -> Vec<RequiredPermission> {
    let mut needs = Vec::new();
    let mut add =
        |likelihood: Likelihood, resource: &'static str, verbs: &'static [&'static str]| {
            if likelihood != Likelihood::Never {
                needs.push(RequiredPermission {
                    resource,
                    verbs,
                    scope: Scope::Cluster,
                    likelihood,
                    impact: Impact::Fails,
                });
            }
        };
    let may_use_class = |job, gate| {
        let gate_is_on = Likelihood::from_setting(sidecar.flags.gate_is_on(gate, true));
        let class_exists = Likelihood::Unknown("the cluster has such a class");
        Likelihood::from_bool(sidecar.has_job(job)).and(gate_is_on).and(class_exists)
    };

    add(may_use_class(Job::Resizer, "VolumeAttributesClass"), ATTRIBUTES_CLASSES, &["get"]);

    let group_flag = sidecar.flags.bool_value("enable-volume-group-snapshots", true);
    let takes_group_snapshots = may_use_class(Job::Snapshotter, "CSIVolumeGroupSnapshot")
        .and(Likelihood::from_setting(group_flag));
    add(takes_group_snapshots, GROUP_SNAPSHOT_CLASSES, &["get"]);
    add(takes_group_snapshots, GROUP_SNAPSHOT_CONTENTS, &["get", "list", "watch", "patch"]);
    add(takes_group_snapshots, GROUP_SNAPSHOT_CONTENT_STATUS, &["patch"]);

    let is_registrar = sidecar.has_job(Job::Registrar);
    if is_registrar && publishes_identity {
        add(Likelihood::Always, CSI_NODES, &["get", "list", "watch", "patch"]);
    }
    if is_registrar && removes_taint {
        add(Likelihood::Always, NODES, &["list", "watch", "patch"]);
        add(Likelihood::Always, CSI_NODES, &["get"]);
    }
    needs
}

impl Likelihood {
    /// Combines the likelihoods of two conditions that must both hold. The result is the lower
    /// likelihood.
    fn and(self, other: Self) -> Self {
        self.min(other)
    }

    /// Combines the likelihoods of two conditions of which at least one must hold. The result is
    /// the higher likelihood.
    fn or(self, other: Self) -> Self {
        self.max(other)
    }

    /// Converts `true` to `Always`, and `false` to `Never`.
    fn from_bool(condition: bool) -> Self {
        if condition { Self::Always } else { Self::Never }
    }

    /// Converts the value of a Boolean flag or feature gate to `Always` or `Never`. `None` means
    /// that the manifests do not show the value, and gives `Unknown`.
    fn from_setting(is_on: Option<bool>) -> Self {
        match is_on {
            Some(is_on) => Self::from_bool(is_on),
            None => Self::Unknown("flags that the manifests do not show ask for it"),
        }
    }
}

/// Collects the RBAC permissions that one sidecar container needs, depending on its flags and on
/// its driver.
struct NeedCollector<'a> {
    driver: Driver<'a>,
    workload: &'a Workload<'a>,
    container: &'a Container<'a>,
    sidecar: &'a Sidecar,
    needs: Vec<RequiredPermission>,
}

/// The Secret that the parameters of a StorageClass or VolumeSnapshotClass refer to.
///
/// The name and the namespace may be templates such as `${pvc.namespace}`.
struct SecretReference<'a> {
    name: &'a str,
    namespace: &'a str,
}

impl NeedCollector<'_> {
    /// Records that the container needs `verbs` on `resource` in the whole cluster. Does nothing if
    /// `likelihood` is `Never`. `impact` applies if this RBAC permission is missing.
    fn add(
        &mut self,
        likelihood: Likelihood,
        impact: Impact,
        resource: &'static str,
        verbs: &'static [&str],
    ) {
        self.add_in(Scope::Cluster, likelihood, impact, resource, verbs);
    }

    /// Records that the container needs `verbs` on `resource` for the objects in `scope`. Does
    /// nothing if `likelihood` is `Never`. `impact` applies if this RBAC permission is missing.
    fn add_in(
        &mut self,
        scope: Scope,
        likelihood: Likelihood,
        impact: Impact,
        resource: &'static str,
        verbs: &'static [&str],
    ) {
        if likelihood != Likelihood::Never {
            self.needs.push(RequiredPermission { resource, verbs, scope, likelihood, impact });
        }
    }

    /// Whether a Boolean flag of the sidecar is true. `default` applies if the flag is absent.
    fn flag_is_on(&self, flag: &str, default: bool) -> Likelihood {
        Likelihood::from_setting(self.sidecar.flags.bool_value(flag, default))
    }

    /// Whether a feature gate of the sidecar is on. `default` applies if the gate is not set.
    fn gate_is_on(&self, gate: &str, default: bool) -> Likelihood {
        Likelihood::from_setting(self.sidecar.flags.gate_is_on(gate, default))
    }

    /// Whether a feature gate of the sidecar is on. If the flags do not set the gate, its default
    /// in this `version` of the upstream sidecar applies.
    fn gate_is_on_in(&self, version: Version, gate: &str) -> Likelihood {
        Likelihood::from_setting(self.sidecar.gate_is_on_in(version, gate))
    }

    /// Whether the running driver declares a Controller capability. Returns `if_unknown` if the
    /// driver's capabilities are not known.
    fn driver_declares(&self, rpc: Rpc, if_unknown: Likelihood) -> Likelihood {
        self.driver
            .capabilities
            .has_controller_capability(rpc)
            .map_or(if_unknown, Likelihood::from_bool)
    }

    /// Whether the driver attaches volumes with ControllerPublishVolume.
    ///
    /// If the driver's capabilities are not known, the result is `Never` if the CSIDriver has
    /// `attachRequired: false`, and `Unknown` otherwise.
    fn driver_attaches(&self) -> Likelihood {
        let attach_required =
            Likelihood::from_bool(*self.driver.spec_field("attachRequired") != false);
        let has_capability = Likelihood::Unknown("the driver declares PUBLISH_UNPUBLISH_VOLUME");
        self.driver_declares(Rpc::PublishUnpublishVolume, has_capability.and(attach_required))
    }

    /// Whether the driver can clone volumes.
    fn driver_clones(&self) -> Likelihood {
        self.driver_declares(
            Rpc::CloneVolume,
            Likelihood::Unknown("the driver declares CLONE_VOLUME"),
        )
    }

    /// Whether the provisioner restores snapshots, which is assumed if the driver or the pod has a
    /// snapshotter.
    fn restores_snapshots(&self) -> Likelihood {
        let driver_has_snapshotter = self.driver.has_job(Job::Snapshotter) == Ok(true);
        let pod_has_snapshotter =
            self.workload.containers_with_job(Job::Snapshotter).next().is_some();
        Likelihood::from_bool(driver_has_snapshotter || pod_has_snapshotter)
    }

    /// Whether the provisioner uses topology: the feature gate `Topology` is on, and the driver
    /// declares topology support.
    fn uses_topology(&self) -> Likelihood {
        let if_unknown = Likelihood::Likely(
            "the driver declares a topology, because the feature gate Topology is on",
        );
        let has_topology =
            self.driver.capabilities.has_topology().map_or(if_unknown, Likelihood::from_bool);
        Likelihood::from_setting(self.sidecar.uses_topology()).and(has_topology)
    }

    /// Whether the sidecar manages the volumes of all nodes, and not only the volumes of its own
    /// node.
    fn serves_all_nodes(&self) -> Likelihood {
        Likelihood::from_setting(self.sidecar.is_per_node().map(|is_per_node| !is_per_node))
    }

    /// Returns the namespace in `setting`, the value of a flag or environment variable. If that is
    /// not set, returns the pod's namespace. Returns `None` if the manifests do not show the
    /// namespace.
    fn selected_namespace(&self, setting: Setting<'_>) -> Option<String> {
        let pod_namespace = self.workload.namespace.map_or(Setting::Hidden, Setting::Given);
        let namespace = setting.or(pod_namespace).given()?;
        let is_unexpanded = namespace.contains('$');
        if is_unexpanded { None } else { Some(namespace.to_owned()) }
    }

    /// Adds the permissions on Leases that the container needs for leader election.
    ///
    /// The upstream sidecars make these requests in `leaderelection/leader_election.go` of
    /// csi-lib-utils, and in `resourcelock/leaselock.go` of client-go.
    fn add_leases(&mut self) {
        let flag = self.sidecar.flags.get("leader-election-namespace");
        let namespace = self.selected_namespace(flag.or(self.container.variable("POD_NAMESPACE")));
        let elects_leader = Likelihood::from_setting(self.sidecar.elects_leader());
        let one_lease = Scope::Object(namespace.clone(), None);
        self.add_in(one_lease, elects_leader, Impact::Fails, LEASES, &["get", "update"]);
        self.add_in(Scope::Namespace(namespace), elects_leader, Impact::Fails, LEASES, &["create"]);
    }

    /// Adds the RBAC permission to read each Secret that the driver's classes of the kind
    /// `class_kind`, such as `StorageClass`, name for one `purpose`.
    ///
    /// `purpose` is a part of the parameter's key, such as `provisioner` in
    /// `csi.storage.k8s.io/provisioner-secret-name`.
    fn add_class_secrets(
        &mut self,
        likelihood: Likelihood,
        class_kind: &'static str,
        purpose: &str,
    ) {
        for class in self.driver.classes(class_kind) {
            if purpose == "controller-expand" && class["allowVolumeExpansion"] != true {
                continue;
            }
            let mut secret = SecretReference::from_class(class, &format!("{purpose}-"));
            // A StorageClass can name one default Secret for all purposes.
            if secret.is_none() && class_kind == "StorageClass" {
                secret = SecretReference::from_class(class, "");
            }
            let Some(secret) = secret else { continue };

            let namespace = unless_template(secret.namespace);
            let likelihood = if namespace.is_some() {
                likelihood
            } else {
                likelihood
                    .and(Likelihood::Unknown("no Role in the namespace of each PVC grants it"))
            };
            let scope = Scope::Object(namespace, unless_template(secret.name));
            self.add_in(scope, likelihood, Impact::Fails, "secrets", &["get"]);
        }
    }

    /// Adds the RBAC permission to read the Secrets that the sidecar with the role `job`, such as
    /// the provisioner, passes to the driver.
    fn add_secrets_for_job(&mut self, job: Job) {
        match job {
            // Upstream reads these Secrets in pkg/controller/controller.go getCredentials.
            Job::Provisioner => {
                self.add_class_secrets(Likelihood::Always, "StorageClass", "provisioner");
            }
            // Upstream reads these Secrets in pkg/controller/csi_handler.go getCredentialsFromPV.
            Job::Attacher => {
                let attaches = self.driver_attaches();
                self.add_class_secrets(attaches, "StorageClass", "controller-publish");
            }
            // Upstream reads these Secrets in pkg/resizer/csi_resizer.go getCredentials.
            Job::Resizer => {
                let if_unknown =
                    Likelihood::Unknown("the Controller service declares EXPAND_VOLUME");
                let expands = self.driver_declares(Rpc::ExpandVolume, if_unknown);
                self.add_class_secrets(expands, "StorageClass", "controller-expand");
            }
            // Upstream reads these Secrets in pkg/utils/util.go GetCredentials.
            Job::Snapshotter => {
                self.add_class_secrets(Likelihood::Always, "VolumeSnapshotClass", "snapshotter");
            }
            Job::Registrar | Job::LivenessProbe => {}
        }
    }
}

impl<'a> SecretReference<'a> {
    /// Reads the parameters `csi.storage.k8s.io/{prefix}secret-name` and `...secret-namespace` of a
    /// StorageClass or VolumeSnapshotClass. Returns `None` unless the class sets both parameters.
    fn from_class(class: &'a Value, prefix: &str) -> Option<Self> {
        let parameter = |part: &str| {
            text(&class["parameters"][format!("{RESERVED_PREFIX}{prefix}secret-{part}")])
        };
        let name = parameter("name");
        let namespace = parameter("namespace");
        if name.is_empty() || namespace.is_empty() {
            return None;
        }
        Some(Self { name, namespace })
    }
}

/// Returns the value of a StorageClass or VolumeSnapshotClass parameter, or `None` if the value is
/// a template such as `${pvc.namespace}`, which expands differently for each PVC.
fn unless_template(value: &str) -> Option<String> {
    if value.contains("${") { None } else { Some(value.to_owned()) }
}
