//! Tests the rules about RBAC permissions, with different sidecar versions, flags and bindings.

use super::Edit::{self, AddObject, RemoveKind, RemoveLines, Replace};
use super::{
    WITH_CAPACITY, check_text, edited_manifests, expect_findings, expect_not_tested, finding_cases,
};

const NO_POD_PERMISSION: Edit = RemoveLines("[pods]");
const PODS_FINDING: &str = "301 Deployment/controller/pods";
const CONTROLLER_SUBJECT: &str = "{kind: ServiceAccount, name: controller, namespace: acme}";

#[test]
fn verify_manifests_requires_rbac_permissions_according_to_the_version_and_flags_of_each_sidecar() {
    let no_attributes = RemoveLines("[volumeattributesclasses]");
    let attributes = "302 Deployment/controller/volumeattributesclasses";
    let no_patch = Replace("create, patch, delete", "create, delete");
    let no_nodes = [RemoveLines("[nodes]"), RemoveLines("[csinodes]")];
    let no_topology = Replace("(ADDRESS),", "(ADDRESS), --feature-gates=Topology=false,");
    let groups = Replace(
        "--leader-election=1",
        "--leader-election=1, --feature-gates=CSIVolumeGroupSnapshot=true",
    );
    expect_findings(
        None,
        &[
            (&[NO_POD_PERMISSION], PODS_FINDING),
            (
                &[
                    NO_POD_PERMISSION,
                    Replace("election=true", "election=true, -handle-volume-inuse-error=false"),
                ],
                "",
            ),
            (
                &[
                    NO_POD_PERMISSION,
                    Replace(
                        "sig-storage/csi-resizer:v2.0.0",
                        "'hub:5000/mirrored-sig-storage-csi-resizer:v2.0.0-build.3@sha256:ab'",
                    ),
                ],
                PODS_FINDING,
            ),
            // Without `watch`, an informer keeps listing. Newer informers do not need `list`.
            (
                &[Replace("[pods], verbs: [list, watch]", "[pods], verbs: [list]")],
                "302 Deployment/controller/pods",
            ),
            (&[Replace("[pods], verbs: [list, watch]", "[pods], verbs: [watch]")], PODS_FINDING),
            (
                &[
                    Replace("[pods], verbs: [list, watch]", "[pods], verbs: [watch]"),
                    Replace("v2.0.0", "v2.1.0"),
                ],
                "302 Deployment/controller/pods",
            ),
            (&[RemoveLines("[events]")], "302 Deployment/controller/events"),
            (&[RemoveLines("[leases]")], "301 Deployment/controller/leases"),
            (
                &[Replace("election=true", "election=true, --leader-election-namespace=other")],
                "301 Deployment/controller/leases",
            ),
            (
                &[RemoveLines("[volumeattachments/status]")],
                "301 Deployment/controller/volumeattachments/status",
            ),
            (
                &[Replace("resourceNames: [login]", "resourceNames: [other]")],
                "301 Deployment/controller/secrets",
            ),
            (&[no_attributes], attributes),
            (&[no_attributes, Replace("v2.0.0", "v2.1.0")], attributes),
            (&[no_attributes, Replace("v2.0.0", "v1.14.0")], ""),
            (
                &[
                    no_attributes,
                    AddObject(
                        "{kind: VolumeAttributesClass, metadata: {name: gold}, driverName: disk.acme.io}",
                    ),
                ],
                "301 Deployment/controller/volumeattributesclasses",
            ),
            (
                &[
                    no_patch,
                    RemoveLines("csi-resizer"),
                    RemoveLines("allowVolume"),
                    Replace("v6.4.1", "v5.0.0"),
                ],
                "301 Deployment/controller/persistentvolumes",
            ),
            (
                &[
                    no_patch,
                    RemoveLines("csi-resizer"),
                    RemoveLines("allowVolume"),
                    Replace("v6.4.1", "v4.0.1"),
                ],
                "",
            ),
            (
                &[no_nodes[0], no_nodes[1], Replace("v6.4.1", "v5.0.1")],
                "302 Deployment/controller/csinodes, 302 Deployment/controller/nodes",
            ),
            (&[no_nodes[0], no_nodes[1], no_topology], ""),
            (
                &[no_nodes[0], no_topology, Replace("v6.4.1", "v5.3.0")],
                "301 Deployment/controller/nodes",
            ),
            (&[Replace("v8.2.0", "v6.3.2")], "301 Deployment/controller/volumesnapshotcontents"),
            (&[Replace("v8.2.0", "v6.3.3")], ""),
            (
                &[groups],
                "301 Deployment/controller/volumegroupsnapshotclasses, 301 Deployment/controller/volumegroupsnapshotcontents",
            ),
            (&[groups, Replace("v8.2.0", "v8.7.0")], ""),
        ],
    );
}

#[test]
fn verify_manifests_requires_the_additional_rbac_permissions_that_old_sidecar_versions_need() {
    let no_get = Replace("[nodes], verbs: [get, ", "[nodes], verbs: [");
    let topology = Replace("(ADDRESS),", "(ADDRESS), --feature-gates=Topology=true,");
    let groups = [
        Replace("election=1", "election=1, --enable-volume-group-snapshots"),
        Replace(
            "rules:\n",
            "rules:\n  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: ['*'], verbs: ['*']}\n",
        ),
        AddObject("{kind: VolumeGroupSnapshotClass, metadata: {name: all}, driver: disk.acme.io}"),
        Replace("v8.2.0", "v8.1.1"),
    ];
    expect_findings(
        None,
        &[
            (&[no_get, topology, Replace("v6.4.1", "v2.0.5")], "301 Deployment/controller/nodes"),
            (&[no_get, topology, Replace("v6.4.1", "v2.1.0")], ""),
            (
                &groups,
                "301 Deployment/controller/volumesnapshotcontents, 301 Deployment/controller/volumesnapshots",
            ),
        ],
    );
}

#[test]
fn a_missing_rbac_permission_is_a_warning_instead_of_an_error_if_needed_for_an_unused_feature() {
    let no_secrets = RemoveLines("[secrets]");
    let unused_attacher =
        [RemoveLines("[volumeattachments/status]"), Replace("Required: true", "Required: false")];
    expect_findings(
        None,
        &[
            (&unused_attacher, "302 Deployment/controller/volumeattachments/status"),
            (
                &[no_secrets, Replace("provisioner-secret", "secret")],
                "301 Deployment/controller/secrets",
            ),
        ],
    );
}

#[test]
fn verify_manifests_skips_the_rbac_check_if_the_manifests_grant_nothing_but_an_openshift_scc() {
    let no_rbac = ["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"].map(RemoveKind);
    let binding = AddObject(
        "{kind: ClusterRoleBinding, metadata: {name: admit}, roleRef: {kind: ClusterRole, name: privileged}, subjects: [{kind: ServiceAccount, name: controller, namespace: acme}]}",
    );
    for role in [
        AddObject(
            "{kind: ClusterRole, metadata: {name: privileged}, rules: [{resources: [securitycontextconstraints], verbs: [use]}]}",
        ),
        Replace("name: privileged", "name: 'system:openshift:scc:privileged'"),
    ] {
        let edits = [&no_rbac[..], &[binding, role]].concat();
        expect_not_tested(&edits, "CSI-ID-301", "do not contain the roles");
    }
}

#[test]
fn verify_manifests_requires_rbac_permission_to_read_the_owner_of_csi_storage_capacity_objects() {
    let capacity = [
        &WITH_CAPACITY[..],
        &[
            Replace("Policy: File", "Policy: File, storageCapacity: true"),
            Replace("env: [{name: NAMESPACE", "env: [{name: POD_NAME, value: x}, {name: NAMESPACE"),
        ],
    ]
    .concat();
    let with = |edit| [&capacity[..], &[edit]].concat();
    expect_findings(
        None,
        &[
            (&with(Replace("level=-1", "level=1")), PODS_FINDING),
            (
                &[&with(Replace("level=-1", "level=1"))[..], &[Replace("v6.4.1", "0.2.0")]]
                    .concat(),
                "302 Deployment/controller/pods",
            ),
            (
                &with(Replace("level=-1", "level=2")),
                "301 Deployment/controller/pods, 301 Deployment/controller/replicasets",
            ),
            (
                &with(Replace(", csistoragecapacities", "")),
                "301 Deployment/controller/csistoragecapacities",
            ),
        ],
    );
}

#[test]
fn verify_manifests_recognizes_rbac_permissions_that_are_granted_indirectly_such_as_through_a_group()
 {
    let unbound = "300 Deployment/controller";
    let aggregate = AddObject(
        "{kind: ClusterRole, metadata: {name: all}, aggregationRule: {clusterRoleSelectors: [{matchLabels: {part: csi}}]}}",
    );
    let aggregated = [
        aggregate,
        Replace("ClusterRole, name: acme", "ClusterRole, name: all"),
        Replace("ClusterRole\nmetadata: {", "ClusterRole\nmetadata: {labels: {part: csi}, "),
    ];
    expect_findings(
        None,
        &[
            (&[Replace("serviceAccountName: controller", "serviceAccountName: other")], unbound),
            (
                &[Replace(
                    CONTROLLER_SUBJECT,
                    "{kind: ServiceAccount, name: controller, namespace: default}",
                )],
                unbound,
            ),
            (&[Replace("kind: ClusterRoleBinding", "kind: RoleBinding")], unbound),
            (
                &[Replace(
                    "serviceAccountName: controller",
                    "serviceAccountName: controller\n      automountServiceAccountToken: false",
                )],
                unbound,
            ),
            (
                &[
                    NO_POD_PERMISSION,
                    Replace(
                        CONTROLLER_SUBJECT,
                        "{kind: Group, name: 'system:serviceaccounts:acme'}",
                    ),
                ],
                PODS_FINDING,
            ),
            (
                &[
                    NO_POD_PERMISSION,
                    Replace(
                        CONTROLLER_SUBJECT,
                        "{kind: User, name: 'system:serviceaccount:acme:controller'}",
                    ),
                ],
                PODS_FINDING,
            ),
            (&[NO_POD_PERMISSION, Replace(", namespace: acme}\n", "}\n")], PODS_FINDING),
            (
                &[
                    NO_POD_PERMISSION,
                    Replace("ClusterRole, name: acme", "ClusterRole, name: cluster-admin"),
                ],
                "",
            ),
            (&[NO_POD_PERMISSION, Replace("[nodes]", "['*']")], ""),
            (&[Replace("[volumeattachments/status]", "['*/status']")], ""),
            (&[Replace("[pods],", "[pods], resourceNames: [one],")], PODS_FINDING),
            (&[Replace("[\"\"], resources: [pods]", "[apps], resources: [pods]")], PODS_FINDING),
        ],
    );
    let report = check_text(&edited_manifests(&aggregated), None);
    assert!(report.rows[..3].iter().all(|row| row.result.is_ok()), "{report}");
    expect_not_tested(
        &[&aggregated[..], &[NO_POD_PERMISSION]].concat(),
        "CSI-ID-301",
        "may aggregate",
    );
}

#[test]
fn verify_manifests_reports_missing_rbac_even_if_the_sidecar_image_has_an_unusual_name_or_tag() {
    for image in [
        "csi-resizer@sha256:12",
        "csi-resizer:v2.99.0",
        "google_containers_csi-resizer-arm64:v2.0.0",
        "ose-csi-external-resizer-rhel9:v4.18.0",
    ] {
        expect_findings(
            None,
            &[(
                &[NO_POD_PERMISSION, Replace("csi-resizer:v2.0.0", image)],
                "301 Deployment/controller/pods",
            )],
        );
    }
}

#[test]
fn verify_manifests_skips_the_rbac_check_if_the_needed_or_granted_permissions_cannot_be_determined()
{
    let no_rbac = ["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"].map(RemoveKind);
    for (edits, reason) in [
        (&no_rbac[..], "do not contain the roles"),
        (&no_rbac[..2], "do not contain the roles"),
        (&no_rbac[1..2], "do not contain the roles"),
        (&no_rbac[..1], "ClusterRole/acme is bound, but is not in the manifests"),
        (&[Replace("v2.0.0", "canary")], "sidecar version"),
        (&[Replace("v2.0.0", "v2.99.0")], "sidecar version"),
        (
            &[NO_POD_PERMISSION, Replace("csi-resizer:v2.0.0", "vendor-resizer:v2.0.0")],
            "sidecar version",
        ),
        (
            &[NO_POD_PERMISSION, Replace("election=true", "election=true, --kubeconfig=/guest")],
            "kubeconfig",
        ),
        (
            &[
                Replace("secret-namespace: acme", "secret-namespace: ${pvc.namespace}"),
                RemoveLines("[secrets]"),
            ],
            "each PVC",
        ),
        (
            &[Replace(
                "[volumeattachments], verbs: [get, list, watch, patch]",
                "[volumeattachments], verbs: [list, watch]",
            )],
            "PUBLISH_UNPUBLISH_VOLUME",
        ),
    ] {
        expect_not_tested(edits, "CSI-ID-301", reason);
    }
}

#[test]
fn verify_manifests_requires_different_rbac_if_csi_identity_replaces_the_upstream_sidecars() {
    let stand_in = Replace("csi-resizer:v2.0.0", "csi-resizer:0.2.0");
    let agent = [
        RemoveLines("csi-attacher"),
        RemoveLines("csi-resizer"),
        RemoveLines("csi-snapshotter"),
        Replace(
            "sig-storage/csi-provisioner:v6.4.1, args: [",
            "tools:1, args: [agent, '--controllers=provisioner,attacher,resizer,snapshotter', ",
        ),
    ];
    let with = |edit| [&agent[..], &[edit]].concat();
    expect_findings(
        None,
        &[
            (&[stand_in, NO_POD_PERMISSION, RemoveLines("[volumeattributesclasses]")], ""),
            (
                &[stand_in, RemoveLines("[persistentvolumeclaims/status]")],
                "301 Deployment/controller/persistentvolumeclaims/status",
            ),
            (&with(NO_POD_PERMISSION), ""),
            (&with(RemoveLines("[leases]")), "301 Deployment/controller/leases"),
            (&with(Replace("attacher,", "")), "331 CSIDriver/disk.acme.io"),
        ],
    );
}

#[test]
fn a_driver_with_built_in_sidecar_controllers_needs_rbac_for_leases_unless_deployed_as_a_daemon_set()
 {
    let built_in = [
        RemoveLines("-election"),
        RemoveLines("[leases]"),
        Replace(
            "args: [--endpoint",
            "args: ['--controllers=provisioner,attacher,resizer,snapshotter', --endpoint",
        ),
    ];
    let on_nodes = [&built_in[..], &[Replace("kind: Deployment", "kind: DaemonSet")]].concat();
    expect_findings(None, &[(&built_in, "301 Deployment/controller/leases"), (&on_nodes, "")]);
}

#[test]
fn a_node_plugin_with_a_built_in_snapshotter_needs_rbac_permissions_for_persistent_volumes() {
    let on_node = [
        RemoveKind("Deployment"),
        RemoveKind("StorageClass"),
        Replace("Required: true", "Required: false"),
        Replace("    spec:\n", "    spec:\n      serviceAccountName: controller\n"),
        Replace(
            "          securityContext",
            "          args: [--controllers=snapshotter, --state-dir=/data]\n          securityContext",
        ),
    ];
    let no_pvs = [&on_node[..], &[RemoveLines("[persistentvolumes]")]].concat();
    expect_findings(None, &[(&on_node, ""), (&no_pvs, "301 DaemonSet/node/persistentvolumes")]);
}

#[test]
fn the_message_about_missing_rbac_permissions_says_which_containers_need_which_permissions() {
    let report = check_text(&edited_manifests(&[RemoveLines("[leases]")]), None);
    let message = "Deployment/controller/leases: the service account controller lacks get, update, create on \
        leases.coordination.k8s.io in acme (for provisioner, attacher, resizer, snapshotter)";
    assert!(report.to_string().contains(message) && !report.passed(), "{}", finding_cases(&report));
}
