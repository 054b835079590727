//! Names that refer to nothing, and text that does not reach the cluster.

use super::Edit::{self, Add, Replace};
use super::expect;

const CONTROLLER: Edit =
    Add("{kind: ServiceAccount, metadata: {name: controller, namespace: acme}}");
const NODE: Edit = Add("{kind: ServiceAccount, metadata: {name: node, namespace: acme}}");
const USES_NODE: Edit =
    Replace("      volumes:\n", "      serviceAccountName: node\n      volumes:\n");
const EXPORTED: Edit = Replace("metadata: {", "metadata: {uid: a, ");
const ROLE: Edit = Add("{kind: ClusterRole, metadata: {name: acme-node-role}}");
const BINDING: Edit = Add(
    "{kind: ClusterRoleBinding, metadata: {name: node}, roleRef: {name: acme-node-role, kind: ClusterRole}, subjects: [{name: node, kind: ServiceAccount, namespace: acme}]}",
);

#[test]
fn a_missing_object_fails_only_if_an_unused_object_does_its_job() {
    let good = [CONTROLLER, NODE, USES_NODE, ROLE, BINDING];
    let with = |edit| [&good[..], &[edit]].concat();
    expect(
        None,
        &[
            (&good, ""),
            (&[USES_NODE], ""),
            (&[USES_NODE, CONTROLLER], "304 DaemonSet/node/node"),
            (&with(Replace("Name: node", "Name: old")), "303 DaemonSet/node/old"),
            (
                &with(Replace("Ref: {name: acme-", "Ref: {name: old-")),
                "304 ClusterRoleBinding/node/old-node-role",
            ),
            (
                &with(Replace("Ref: {name: acme-node-role", "Ref: {name: policy")),
                "304 ClusterRoleBinding/node/policy",
            ),
            (&with(Replace("Ref: {name: acme-node-role", "Ref: {name: view")), ""),
            (&good[..4], "304 ClusterRole/acme-node-role"),
            (
                &with(Replace(
                    "ServiceAccount, namespace: acme",
                    "ServiceAccount, namespace: other",
                )),
                "304 ClusterRoleBinding/node/node",
            ),
        ],
    );
}

#[test]
fn settings_that_refer_to_nothing() {
    let uses = Replace(
        "env: [{name: CSI",
        "env: [{name: A, valueFrom: {configMapKeyRef: {name: disk-config, key: a}}}, {name: CSI",
    );
    let map = Add("{kind: ConfigMap, data: {a: b}, metadata: {name: disk-config}}");
    let other_key = Replace("{a: b}", "{c: b}");
    expect(
        None,
        &[
            (&[uses], ""),
            (&[uses, map], ""),
            (
                &[uses, map, Replace("disk-config}", "acme-disk-config}")],
                "304 DaemonSet/node/disk-config",
            ),
            (&[uses, map, other_key], "304 DaemonSet/node/disk-config/a"),
            (&[uses, map, other_key, Replace("key: a", "key: a, optional: true")], ""),
            (
                &[Replace("[--endpoint", "[--node=$(NODE), --endpoint")],
                "304 Deployment/controller/driver/NODE",
            ),
        ],
    );
}

#[test]
fn a_similar_name_does_not_change_the_severity() {
    let mounts = Replace(
        "volumes:\n",
        "volumes:\n        - {name: a, configMap: {name: trusted-ca-bundle}}\n",
    );
    let finding = "304 DaemonSet/node/trusted-ca-bundle";
    expect(
        None,
        &[
            (&[mounts, Add("{kind: ConfigMap, metadata: {name: disk-ca-bundle}}")], finding),
            (&[mounts, Add("{kind: ConfigMap, metadata: {name: dashboards}}")], finding),
            (
                &[
                    mounts,
                    Add("{kind: ConfigMap, metadata: {name: trusted-ca-bundle, namespace: other}}"),
                ],
                "303 DaemonSet/node/trusted-ca-bundle",
            ),
        ],
    );
}

#[test]
fn a_missing_role_grants_nothing_if_the_permission_is_in_an_unbound_role_or_the_input_is_an_export()
{
    let binds_missing_role = [
        Edit::Remove("[pods]"),
        Add(
            "{kind: ClusterRoleBinding, metadata: {name: pods}, roleRef: {kind: ClusterRole, name: a-role}, subjects: [{kind: ServiceAccount, name: controller, namespace: acme}]}",
        ),
    ];
    let with = |edit| [&binds_missing_role[..], &[edit]].concat();
    let unbound = Add(
        "{kind: ClusterRole, metadata: {name: a-binding}, rules: [{apiGroups: [''], resources: [pods], verbs: ['*']}]}",
    );
    let dangling = "304 ClusterRoleBinding/pods/a-role";
    let both = format!("301 Deployment/controller/pods, {dangling}");
    expect(
        None,
        &[(&binds_missing_role, dangling), (&with(unbound), &both), (&with(EXPORTED), &both)],
    );
}

#[test]
fn a_service_account_that_the_cluster_lacks_fails() {
    expect(None, &[(&[USES_NODE, CONTROLLER, EXPORTED], "303 DaemonSet/node/node")]);
}

#[test]
fn partial_objects() {
    let patch = Add(
        "{kind: Deployment, metadata: {name: controller, namespace: acme}, spec: {replicas: 3}}",
    );
    expect(
        None,
        &[
            (
                &[patch, Edit::Remove("[pods]")],
                "301 Deployment/controller/pods, 361 Deployment/controller",
            ),
            (&[Add("{kind: ServiceAccountList, items: [{metadata: {name: controller}}]}")], ""),
            (
                &[Add("{kind: Secret, metadata: {name: a}, stringData: null, b: c}")],
                "360 Secret/a/stringData",
            ),
        ],
    );
}

#[test]
fn lost_text() {
    expect(
        None,
        &[
            (
                &[Replace(
                    "---\napiVersion: apps/v1\nkind: Daemon",
                    "apiVersion: apps/v1\nkind: Daemon",
                )],
                "360 DaemonSet/node/kind",
            ),
            (
                &[Replace(
                    "kind: StorageClass",
                    "kind: CustomResourceDefinition\nkind: StorageClass",
                )],
                "360 StorageClass/fast/kind",
            ),
            (&[Replace("kind: StorageClass\n", "")], "360 fast"),
            (
                &[Replace("resources: [pods]", "resources: [a], resources: [pods]")],
                "360 ClusterRole/acme/resources",
            ),
            (
                &[Replace("  csi.storage.k8s.io/", "\u{a0}\u{a0}csi.storage.k8s.io/")],
                "360 StorageClass/fast/indentation",
            ),
            (
                &[Replace(
                    "{name: CSI",
                    "{name: A, valueFrom: null, secretKeyRef: {name: a}}, {name: CSI",
                )],
                "360 DaemonSet/node/secretKeyRef",
            ),
            (
                &[Replace("replicas: 2", "tolerations: [{operator: Exists}]")],
                "360 Deployment/controller/tolerations",
            ),
            (
                &[Replace("replicas: 2", "replicas: 2\n  replicas: 3")],
                "361 Deployment/controller/replicas",
            ),
            (&[Replace("replicas: 2", "replicas: 2\n  replicas: 2")], ""),
            (&[Replace("{name: fast}", "{name: fast, labels: {a: b, a: c}}")], ""),
        ],
    );
}

#[test]
fn an_api_version_that_never_existed_fails() {
    expect(
        None,
        &[
            (
                &[Replace("v1\nkind: CSID", "betav1\nkind: CSID")],
                "362 CSIDriver/disk.acme.io/apiVersion",
            ),
            (&[Replace("v1\nkind: CSID", "v1beta1\nkind: CSID")], ""),
            (&[Replace("apps/v1\nkind: Daemon", "apps.kruise.io/v1alpha1\nkind: Daemon")], ""),
        ],
    );
}
