//! RBAC permissions, by version, flag and kind of binding.

use super::Edit::{self, Add, Remove, Replace, Without};
use super::{WITH_CAPACITY, edited, expect, expect_not_tested, findings, report};

const NO_PODS: Edit = Remove("[pods]");
const PODS: &str = "301 Deployment/controller/pods";
const SUBJECT: &str = "{kind: ServiceAccount, name: controller, namespace: acme}";

#[test]
fn versions_and_flags_decide_what_is_needed() {
    let no_attributes = Remove("[volumeattributesclasses]");
    let attributes = "302 Deployment/controller/volumeattributesclasses";
    let no_patch = Replace("create, patch, delete", "create, delete");
    let no_nodes = [Remove("[nodes]"), Remove("[csinodes]")];
    let no_topology = Replace("(ADDRESS),", "(ADDRESS), --feature-gates=Topology=false,");
    let groups = Replace(
        "--leader-election=1",
        "--leader-election=1, --feature-gates=CSIVolumeGroupSnapshot=true",
    );
    expect(
        None,
        &[
            (&[NO_PODS], PODS),
            (
                &[
                    NO_PODS,
                    Replace("election=true", "election=true, -handle-volume-inuse-error=false"),
                ],
                "",
            ),
            (
                &[
                    NO_PODS,
                    Replace(
                        "sig-storage/csi-resizer:v2.0.0",
                        "'hub:5000/mirrored-sig-storage-csi-resizer:v2.0.0-build.3@sha256:ab'",
                    ),
                ],
                PODS,
            ),
            // An informer without watch lists again and again. Newer informers need no list.
            (
                &[Replace("[pods], verbs: [list, watch]", "[pods], verbs: [list]")],
                "302 Deployment/controller/pods",
            ),
            (&[Replace("[pods], verbs: [list, watch]", "[pods], verbs: [watch]")], PODS),
            (
                &[
                    Replace("[pods], verbs: [list, watch]", "[pods], verbs: [watch]"),
                    Replace("v2.0.0", "v2.1.0"),
                ],
                "302 Deployment/controller/pods",
            ),
            (&[Remove("[events]")], "302 Deployment/controller/events"),
            (&[Remove("[leases]")], "301 Deployment/controller/leases"),
            (
                &[Replace("election=true", "election=true, --leader-election-namespace=other")],
                "301 Deployment/controller/leases",
            ),
            (
                &[Remove("[volumeattachments/status]")],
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
                    Add(
                        "{kind: VolumeAttributesClass, metadata: {name: gold}, driverName: disk.acme.io}",
                    ),
                ],
                "301 Deployment/controller/volumeattributesclasses",
            ),
            (
                &[
                    no_patch,
                    Remove("csi-resizer"),
                    Remove("allowVolume"),
                    Replace("v6.4.1", "v5.0.0"),
                ],
                "301 Deployment/controller/persistentvolumes",
            ),
            (
                &[
                    no_patch,
                    Remove("csi-resizer"),
                    Remove("allowVolume"),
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
fn old_versions_need_more() {
    let no_get = Replace("[nodes], verbs: [get, ", "[nodes], verbs: [");
    let topology = Replace("(ADDRESS),", "(ADDRESS), --feature-gates=Topology=true,");
    let groups = [
        Replace("election=1", "election=1, --enable-volume-group-snapshots"),
        Replace(
            "rules:\n",
            "rules:\n  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: ['*'], verbs: ['*']}\n",
        ),
        Add("{kind: VolumeGroupSnapshotClass, metadata: {name: all}, driver: disk.acme.io}"),
        Replace("v8.2.0", "v8.1.1"),
    ];
    expect(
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
fn only_what_is_used_breaks() {
    let no_secrets = Remove("[secrets]");
    let unused_attacher =
        [Remove("[volumeattachments/status]"), Replace("Required: true", "Required: false")];
    expect(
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
fn a_binding_that_only_admits_the_pod_is_not_its_rbac() {
    let no_rbac = ["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"].map(Without);
    let binding = Add(
        "{kind: ClusterRoleBinding, metadata: {name: admit}, roleRef: {kind: ClusterRole, name: privileged}, subjects: [{kind: ServiceAccount, name: controller, namespace: acme}]}",
    );
    for role in [
        Add(
            "{kind: ClusterRole, metadata: {name: privileged}, rules: [{resources: [securitycontextconstraints], verbs: [use]}]}",
        ),
        Replace("name: privileged", "name: 'system:openshift:scc:privileged'"),
    ] {
        let edits = [&no_rbac[..], &[binding, role]].concat();
        expect_not_tested(&edits, "CSI-ID-301", "do not contain the roles");
    }
}

#[test]
fn capacities_need_their_owner() {
    let capacity = [
        &WITH_CAPACITY[..],
        &[
            Replace("Policy: File", "Policy: File, storageCapacity: true"),
            Replace("env: [{name: NAMESPACE", "env: [{name: POD_NAME, value: x}, {name: NAMESPACE"),
        ],
    ]
    .concat();
    let with = |edit| [&capacity[..], &[edit]].concat();
    expect(
        None,
        &[
            (&with(Replace("level=-1", "level=1")), PODS),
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
fn every_kind_of_binding_is_followed() {
    let unbound = "300 Deployment/controller";
    let aggregate = Add(
        "{kind: ClusterRole, metadata: {name: all}, aggregationRule: {clusterRoleSelectors: [{matchLabels: {part: csi}}]}}",
    );
    let aggregated = [
        aggregate,
        Replace("ClusterRole, name: acme", "ClusterRole, name: all"),
        Replace("ClusterRole\nmetadata: {", "ClusterRole\nmetadata: {labels: {part: csi}, "),
    ];
    expect(
        None,
        &[
            (&[Replace("serviceAccountName: controller", "serviceAccountName: other")], unbound),
            (
                &[Replace(SUBJECT, "{kind: ServiceAccount, name: controller, namespace: default}")],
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
                &[NO_PODS, Replace(SUBJECT, "{kind: Group, name: 'system:serviceaccounts:acme'}")],
                PODS,
            ),
            (
                &[
                    NO_PODS,
                    Replace(SUBJECT, "{kind: User, name: 'system:serviceaccount:acme:controller'}"),
                ],
                PODS,
            ),
            (&[NO_PODS, Replace(", namespace: acme}\n", "}\n")], PODS),
            (
                &[NO_PODS, Replace("ClusterRole, name: acme", "ClusterRole, name: cluster-admin")],
                "",
            ),
            (&[NO_PODS, Replace("[nodes]", "['*']")], ""),
            (&[Replace("[volumeattachments/status]", "['*/status']")], ""),
            (&[Replace("[pods],", "[pods], resourceNames: [one],")], PODS),
            (&[Replace("[\"\"], resources: [pods]", "[apps], resources: [pods]")], PODS),
        ],
    );
    let report = report(&edited(&aggregated), None);
    assert!(report.rows[..3].iter().all(|row| row.result.is_ok()), "{report}");
    expect_not_tested(&[&aggregated[..], &[NO_PODS]].concat(), "CSI-ID-301", "may aggregate");
}

#[test]
fn an_unusual_image_does_not_turn_the_check_off() {
    for image in [
        "csi-resizer@sha256:12",
        "csi-resizer:v2.99.0",
        "google_containers_csi-resizer-arm64:v2.0.0",
        "ose-csi-external-resizer-rhel9:v4.18.0",
    ] {
        expect(
            None,
            &[(&[NO_PODS, Replace("csi-resizer:v2.0.0", image)], "301 Deployment/controller/pods")],
        );
    }
}

#[test]
fn permissions_that_the_manifests_do_not_show_are_not_tested() {
    let no_rbac = ["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"].map(Without);
    for (edits, reason) in [
        (&no_rbac[..], "do not contain the roles"),
        (&no_rbac[..2], "do not contain the roles"),
        (&no_rbac[1..2], "do not contain the roles"),
        (&no_rbac[..1], "ClusterRole/acme is bound, but is not in the manifests"),
        (&[Replace("v2.0.0", "canary")], "sidecar version"),
        (&[Replace("v2.0.0", "v2.99.0")], "sidecar version"),
        (&[NO_PODS, Replace("csi-resizer:v2.0.0", "vendor-resizer:v2.0.0")], "sidecar version"),
        (&[NO_PODS, Replace("election=true", "election=true, --kubeconfig=/guest")], "kubeconfig"),
        (
            &[
                Replace("secret-namespace: acme", "secret-namespace: ${pvc.namespace}"),
                Remove("[secrets]"),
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
fn our_controllers_have_their_own_needs() {
    let stand_in = Replace("csi-resizer:v2.0.0", "csi-resizer:0.2.0");
    let agent = [
        Remove("csi-attacher"),
        Remove("csi-resizer"),
        Remove("csi-snapshotter"),
        Replace(
            "sig-storage/csi-provisioner:v6.4.1, args: [",
            "tools:1, args: [agent, '--controllers=provisioner,attacher,resizer,snapshotter', ",
        ),
    ];
    let with = |edit| [&agent[..], &[edit]].concat();
    expect(
        None,
        &[
            (&[stand_in, NO_PODS, Remove("[volumeattributesclasses]")], ""),
            (
                &[stand_in, Remove("[persistentvolumeclaims/status]")],
                "301 Deployment/controller/persistentvolumeclaims/status",
            ),
            (&with(NO_PODS), ""),
            (&with(Remove("[leases]")), "301 Deployment/controller/leases"),
            (&with(Replace("attacher,", "")), "331 CSIDriver/disk.acme.io"),
        ],
    );
}

#[test]
fn built_in_controllers_elect_a_leader_unless_they_run_on_every_node() {
    let built_in = [
        Remove("-election"),
        Remove("[leases]"),
        Replace(
            "args: [--endpoint",
            "args: ['--controllers=provisioner,attacher,resizer,snapshotter', --endpoint",
        ),
    ];
    let on_nodes = [&built_in[..], &[Replace("kind: Deployment", "kind: DaemonSet")]].concat();
    expect(None, &[(&built_in, "301 Deployment/controller/leases"), (&on_nodes, "")]);
}

#[test]
fn our_snapshotter_on_a_node_watches_pvs() {
    let on_node = [
        Without("Deployment"),
        Without("StorageClass"),
        Replace("Required: true", "Required: false"),
        Replace("    spec:\n", "    spec:\n      serviceAccountName: controller\n"),
        Replace(
            "          securityContext",
            "          args: [--controllers=snapshotter, --state-dir=/data]\n          securityContext",
        ),
    ];
    let no_pvs = [&on_node[..], &[Remove("[persistentvolumes]")]].concat();
    expect(None, &[(&on_node, ""), (&no_pvs, "301 DaemonSet/node/persistentvolumes")]);
}

#[test]
fn a_finding_says_what_to_add() {
    let report = report(&edited(&[Remove("[leases]")]), None);
    let seen = "Deployment/controller/leases: the service account controller lacks get, update, create on \
        leases.coordination.k8s.io in acme (for provisioner, attacher, resizer, snapshotter)";
    assert!(report.to_string().contains(seen) && !report.passed(), "{}", findings(&report));
}
