//! Tests references to missing objects, and YAML that is lost before it reaches the cluster.

use csi_testkit::verify::manifests::{Manifests, Options, check};

use super::Edit::{self, AddObject, Replace};
use super::expect_findings;

const CONTROLLER_ACCOUNT: Edit =
    AddObject("{kind: ServiceAccount, metadata: {name: controller, namespace: acme}}");
const NODE_ACCOUNT: Edit =
    AddObject("{kind: ServiceAccount, metadata: {name: node, namespace: acme}}");
const POD_USES_NODE_ACCOUNT: Edit =
    Replace("      volumes:\n", "      serviceAccountName: node\n      volumes:\n");
const AS_CLUSTER_EXPORT: Edit = Replace("metadata: {", "metadata: {uid: a, ");
const NODE_ROLE: Edit = AddObject("{kind: ClusterRole, metadata: {name: acme-node-role}}");
const NODE_ROLE_BINDING: Edit = AddObject(
    "{kind: ClusterRoleBinding, metadata: {name: node}, roleRef: {name: acme-node-role, kind: ClusterRole}, subjects: [{name: node, kind: ServiceAccount, namespace: acme}]}",
);

#[test]
fn verify_manifests_reports_broken_references_to_service_accounts_and_roles() {
    let good =
        [CONTROLLER_ACCOUNT, NODE_ACCOUNT, POD_USES_NODE_ACCOUNT, NODE_ROLE, NODE_ROLE_BINDING];
    let with = |edit| [&good[..], &[edit]].concat();
    expect_findings(
        None,
        &[
            (&good, ""),
            (&[POD_USES_NODE_ACCOUNT], ""),
            (&[POD_USES_NODE_ACCOUNT, CONTROLLER_ACCOUNT], "304 DaemonSet/node/node"),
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
fn verify_manifests_reports_a_reference_to_a_missing_config_map_key_or_environment_variable() {
    let uses = Replace(
        "env: [{name: CSI",
        "env: [{name: A, valueFrom: {configMapKeyRef: {name: disk-config, key: a}}}, {name: CSI",
    );
    let map = AddObject("{kind: ConfigMap, data: {a: b}, metadata: {name: disk-config}}");
    let other_key = Replace("{a: b}", "{c: b}");
    expect_findings(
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
fn a_missing_config_map_is_a_warning_but_becomes_an_error_if_found_in_the_wrong_namespace() {
    let mounts = Replace(
        "volumes:\n",
        "volumes:\n        - {name: a, configMap: {name: trusted-ca-bundle}}\n",
    );
    let finding = "304 DaemonSet/node/trusted-ca-bundle";
    expect_findings(
        None,
        &[
            (&[mounts, AddObject("{kind: ConfigMap, metadata: {name: disk-ca-bundle}}")], finding),
            (&[mounts, AddObject("{kind: ConfigMap, metadata: {name: dashboards}}")], finding),
            (
                &[
                    mounts,
                    AddObject(
                        "{kind: ConfigMap, metadata: {name: trusted-ca-bundle, namespace: other}}",
                    ),
                ],
                "303 DaemonSet/node/trusted-ca-bundle",
            ),
        ],
    );
}

#[test]
fn verify_manifests_reports_a_role_binding_that_refers_to_a_missing_role() {
    let binds_missing_role = [
        Edit::RemoveLines("[pods]"),
        AddObject(
            "{kind: ClusterRoleBinding, metadata: {name: pods}, roleRef: {kind: ClusterRole, name: a-role}, subjects: [{kind: ServiceAccount, name: controller, namespace: acme}]}",
        ),
    ];
    let with = |edit| [&binds_missing_role[..], &[edit]].concat();
    let unbound = AddObject(
        "{kind: ClusterRole, metadata: {name: a-binding}, rules: [{apiGroups: [''], resources: [pods], verbs: ['*']}]}",
    );
    let dangling = "304 ClusterRoleBinding/pods/a-role";
    let both = format!("301 Deployment/controller/pods, {dangling}");
    expect_findings(
        None,
        &[
            (&binds_missing_role, dangling),
            (&with(unbound), &both),
            (&with(AS_CLUSTER_EXPORT), &both),
        ],
    );
}

#[test]
fn verify_manifests_fails_if_objects_exported_from_a_cluster_lack_the_service_account_of_a_pod() {
    expect_findings(
        None,
        &[(
            &[POD_USES_NODE_ACCOUNT, CONTROLLER_ACCOUNT, AS_CLUSTER_EXPORT],
            "303 DaemonSet/node/node",
        )],
    );
}

#[test]
fn verify_manifests_reports_an_object_that_is_defined_twice_or_has_wrongly_indented_keys() {
    let patch = AddObject(
        "{kind: Deployment, metadata: {name: controller, namespace: acme}, spec: {replicas: 3}}",
    );
    expect_findings(
        None,
        &[
            (
                &[patch, Edit::RemoveLines("[pods]")],
                "301 Deployment/controller/pods, 361 Deployment/controller",
            ),
            (
                &[AddObject("{kind: ServiceAccountList, items: [{metadata: {name: controller}}]}")],
                "",
            ),
            (
                &[AddObject("{kind: Secret, metadata: {name: a}, stringData: null, b: c}")],
                "360 Secret/a/stringData",
            ),
        ],
    );
}

#[test]
fn verify_manifests_reports_yaml_mistakes_that_silently_drop_an_object_or_a_field() {
    expect_findings(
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
fn verify_manifests_reports_an_object_whose_api_version_never_existed_in_kubernetes() {
    expect_findings(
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

#[test]
fn verify_manifests_reports_a_misspelled_kind_of_a_built_in_api_group() {
    expect_findings(
        None,
        &[
            (&[Replace("kind: DaemonSet", "kind: Daemonset")], "362 Daemonset/node/kind"),
            (&[Replace("kind: DaemonSet", "kind: DeamonSets")], "362 DeamonSets/node/kind"),
            (
                &[Replace("kind: StorageClass", "kind: storage-class")],
                "362 storage-class/fast/kind",
            ),
            (&[Replace("SnapshotClass", "SnapShotClass")], "362 VolumeSnapShotClass/daily/kind"),
            (&[AddObject("{kind: Servce, metadata: {name: a}}")], "362 Servce/a/kind"),
            (&[AddObject("{kind: list, metadata: {name: a}, items: []}")], "362 list/a/kind"),
        ],
    );
    let mut manifests = Manifests::default();
    manifests.read("{apiVersion: apps/v1, kind: Daemonset, metadata: {name: node}}").unwrap();
    let error = check(&manifests, None, &Options::default()).unwrap_err().to_string();
    assert!(error.ends_with("Daemonset/node may mean DaemonSet"), "{error}");
}

#[test]
fn verify_manifests_accepts_custom_resources_and_unchecked_removed_or_newer_kinds() {
    for (api_version, kind) in [
        ("apps.kruise.io/v1alpha1", "Daemonset"),
        ("gateway.networking.k8s.io/v1", "Gateway"),
        ("batch/v1", "CronJob"),
        ("policy/v1beta1", "PodSecurityPolicy"),
        ("v1", "PodList"),
    ] {
        let text =
            format!("{}---\n{{apiVersion: {api_version}, kind: {kind}}}", super::GOOD_MANIFESTS);
        let report = super::check_text(&text, None);
        let row = report.rows.iter().find(|row| row.rule.id == "CSI-ID-362").unwrap();
        assert!(row.result.is_ok(), "{kind}: {report}");
    }
    let newer = AddObject("{kind: PodCheckpoint, metadata: {name: a}}");
    super::expect_not_tested(&[newer], "CSI-ID-362", "PodCheckpoint is wrong, or newer");
}
