//! Tests the warnings in the summary of `switch`.

use super::{PROVISIONER, REGISTRAR, chart, try_switch};

#[test]
fn a_flag_that_contradicts_the_input_gets_a_warning() {
    let class = "apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass";
    let policy = "apiVersion: policy/v1beta1, kind: PodSecurityPolicy";
    let node = "apiVersion: v1, kind: Node, status: {nodeInfo: {kubeletVersion: v1.30.2}}";
    for (flag, object, is_contradicted) in [
        ("--sidecar-version=csi-provisioner=v4.0", "kind: Secret", true),
        ("--sidecar-version=csi-provisioner=v6.4", "kind: Secret", false),
        ("--namespace=default", "kind: Secret", true),
        ("--namespace=storage", "kind: Secret", false),
        ("--kube-version=1.33", class, true),
        ("--kube-version=1.34", class, false),
        ("--kube-version=1.25", policy, true),
        ("--kube-version=1.24", policy, false),
        ("--kube-version=1.34", node, true),
        ("--kube-version=1.33", node, false),
    ] {
        let input = format!("{}---\n{{{object}, metadata: {{name: a}}}}", chart(&[PROVISIONER]));
        let summary = try_switch(&input, flag).unwrap().summary;
        let has_warning = summary.starts_with(&format!("warning: {flag} contradicts"));
        assert_eq!(has_warning, is_contradicted, "{flag} {object}: {summary}");
    }
}

#[test]
fn a_provisioner_that_stays_in_the_node_pods_is_named() {
    let output = try_switch(&chart(&[REGISTRAR, PROVISIONER]), "").unwrap();
    output.assert_summary_contains("c1 stays the upstream csi-provisioner");
    assert!(!output.summary.contains("c0"), "{}", output.summary);
}
