//! Names that refer to nothing, and text that does not reach the cluster.

use super::Edit::{self, Add, Replace};
use super::expect;

const CONTROLLER: Edit =
    Add("{kind: ServiceAccount, metadata: {name: controller, namespace: acme}}");
const NODE: Edit = Add("{kind: ServiceAccount, metadata: {name: node, namespace: acme}}");
const USES_NODE: Edit =
    Replace("      volumes:\n", "      serviceAccountName: node\n      volumes:\n");
const ROLE: Edit = Add("{kind: ClusterRole, metadata: {name: acme-node-role}}");
const BINDING: Edit = Add(
    "{kind: ClusterRoleBinding, metadata: {name: node}, roleRef: {name: acme-node-role, kind: ClusterRole}, subjects: [{name: node, kind: ServiceAccount, namespace: acme}]}",
);

#[test]
fn a_missing_object_fails_only_if_its_counterpart_is_unused() {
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
                "303 ClusterRoleBinding/node/old-node-role",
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
                "303 DaemonSet/node/disk-config",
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
fn similar_names() {
    let secret = [
        Replace("volumes:\n", "volumes:\n        - {name: a, secret: {secretName: disk-cred}}\n"),
        Add("{kind: Secret, metadata: {name: disk-creds}}"),
    ];
    let unrelated = [
        Replace(
            "volumes:\n",
            "volumes:\n        - {name: a, configMap: {name: ceph-csi-config}}\n",
        ),
        Add("{kind: ConfigMap, metadata: {name: grafana-csi-config}}"),
    ];
    expect(None, &[(&secret, "304 DaemonSet/node/disk-cred"), (&unrelated, "")]);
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
            (&[Add("{kind: Secret, metadata: {name: null}}")], "362 Secret//metadata"),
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
fn objects_that_the_api_server_rejects() {
    expect(
        None,
        &[
            (
                &[Replace("v1\nkind: CSID", "betav1\nkind: CSID")],
                "362 CSIDriver/disk.acme.io/apiVersion",
            ),
            (
                &[Replace("v1\nkind: CSID", "v1beta1\nkind: CSID")],
                "363 CSIDriver/disk.acme.io/apiVersion",
            ),
            (&[Replace("apps/v1\nkind: Daemon", "apps.kruise.io/v1alpha1\nkind: Daemon")], ""),
            (&[Replace("DaemonSet", "Daemonset")], "362 Daemonset/node/kind"),
            (
                &[Replace("replicas: 2", "selector: {matchLabels: {app: a}}")],
                "362 Deployment/controller/selector",
            ),
            (&[Replace("registry, hostPath", "other, hostPath")], "362 DaemonSet/node/registry"),
            (&[Replace("name: resizer", "name: attacher")], "362 Deployment/controller/containers"),
            (
                &[Replace("{name: CSI", "{name: A, value: 1}, {name: CSI")],
                "362 DaemonSet/node/driver/A",
            ),
            (
                &[Replace("controller, namespace: acme}]", "controller}]")],
                "362 ClusterRoleBinding/acme/subjects",
            ),
        ],
    );
}
