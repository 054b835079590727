//! Tests that `switch` keeps a sidecar, or requires a flag, if our image might lack a feature.

use super::{ATTACHER, CSI_DRIVER, IMAGE, PROVISIONER, chart, switch, try_switch};

/// Runs `csi-identity switch`, and asserts that the first container keeps its upstream image and
/// that the summary contains `reason`.
#[track_caller]
fn assert_not_switched(input: &str, flags: &str, reason: &str) {
    let output = switch(input, flags);
    assert_ne!(output.containers()[0]["image"], IMAGE, "{input}");
    output.assert_summary_contains(reason);
}

/// Runs `csi-identity switch`, and asserts that the first container gets the csi-identity image.
#[track_caller]
fn assert_switched(input: &str, flags: &str) {
    let output = switch(input, flags);
    assert_eq!(output.containers()[0]["image"], IMAGE, "{}", output.summary);
}

#[test]
fn switch_command_keeps_an_upstream_snapshotter_that_uses_group_snapshot_api_v1alpha1_or_v1beta1() {
    let gate = "--feature-gates=CSIVolumeGroupSnapshot=true";
    assert_not_switched(
        &chart(&["csi-snapshotter:v8.0.1 --enable-volume-group-snapshots"]),
        "",
        "/v1alpha1",
    );
    assert_not_switched(&chart(&[format!("csi-snapshotter:v8.3.0 {gate}")]), "", "/v1beta1");
    assert_switched(&chart(&[format!("csi-snapshotter:v8.4.0 {gate}")]), "");
    assert_switched(&chart(&["csi-snapshotter:v8.3.0"]), "");
}

#[test]
fn switch_command_keeps_a_sidecar_that_uses_an_old_api_unless_the_cluster_has_v1_of_that_api() {
    let gate = "--feature-gates=VolumeAttributesClass=true";
    for (input, resource, first_version, earlier_version) in [
        (
            chart(&[format!("csi-provisioner:v5.0.2 {gate}")]),
            "VolumeAttributesClasses",
            "1.34",
            "1.33",
        ),
        (
            chart(&[format!("csi-resizer:v1.11.2 {gate}")]),
            "VolumeAttributesClasses",
            "v1.35.1-eks-1",
            "1.31",
        ),
        (
            chart(&["csi-provisioner:v3.1.0 --enable-capacity"]),
            "CSIStorageCapacities",
            "1.24",
            "1.23",
        ),
    ] {
        assert_not_switched(&input, "", "add --kube-version");
        assert_not_switched(&input, &format!("--kube-version={earlier_version}"), resource);
        assert_switched(&input, &format!("--kube-version={first_version}"));
    }
}

#[test]
fn switch_command_keeps_an_upstream_provisioner_that_restores_from_v1beta1_volume_snapshots() {
    assert_not_switched(
        &chart(&["csi-provisioner:v2.2.0", "csi-snapshotter:v3.0.3"]),
        "",
        "v1beta1",
    );
    assert_switched(&chart(&["csi-provisioner:v2.2.0", "csi-snapshotter:v4.0.0"]), "");
}

#[test]
fn switch_command_asks_for_the_upstream_sidecar_version_if_the_image_tag_is_not_an_upstream_version()
 {
    for image in
        ["csi-provisioner:24.10.1", "csi-provisioner:0.99.0", "acme-csi-provisioner:v4.5.0"]
    {
        let error = try_switch(&chart(&[image]), "").err().expect(image);
        assert!(error.contains("--sidecar-version=csi-provisioner=vX.Y.Z"), "{error}");
    }
}

#[test]
fn switch_command_replaces_the_sidecars_of_drivers_that_may_have_in_tree_volumes() {
    let input = chart(&[PROVISIONER, "release@sha256:12"]);
    for input in [
        input.replace("disk.acme.io", "cinder.csi.openstack.org"),
        input.replace(CSI_DRIVER, ""),
        chart(&[PROVISIONER, "driver:v3.3.1 | name: vsphere-csi-controller"]),
    ] {
        assert_switched(&input, "");
    }
}

#[test]
fn switch_command_keeps_upstream_sidecars_in_pods_for_an_unsupported_os_or_cpu_architecture() {
    let with_affinity = |label: &str, values: &str| {
        let expression =
            format!("{{key: kubernetes.io/{label}, operator: In, values: [{values}]}}");
        let required = format!("{{nodeSelectorTerms: [{{matchExpressions: [{expression}]}}]}}");
        chart(&[ATTACHER])
            + &format!(
                "   affinity: {{nodeAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {required}}}}}"
            )
    };
    for (input, reason) in [
        (with_affinity("os", "linux, windows"), "Windows"),
        (with_affinity("arch", "s390x"), "no image for s390x"),
        (with_affinity("arch", "amd64, arm64").replace(": In,", ": NotIn,"), "other than amd64"),
        (chart(&[ATTACHER]) + "   nodeSelector: {beta.kubernetes.io/os: windows}", "Windows"),
        (chart(&[format!("{ATTACHER} | command: [csi-attacher.exe]")]), "Windows"),
        (chart(&["csi-attacher-ppc64le:v4.0.0"]), "no image for ppc64le"),
    ] {
        assert_not_switched(&input, "", reason);
    }
    let mixed = switch(&with_affinity("arch", "amd64, s390x"), "");
    assert_eq!(mixed.containers()[0]["image"], IMAGE);
    mixed.assert_summary_contains("may be scheduled to s390x");
}

#[test]
fn switch_command_keeps_upstream_controllers_that_could_be_scheduled_on_unsupported_ppc64le_nodes()
{
    let node_pods = "\n---\nkind: DaemonSet\nmetadata: {name: node}\nspec: {template: {spec: {\
        nodeSelector: {kubernetes.io/arch: ppc64le}, \
        containers: [{name: registrar, image: 'csi-node-driver-registrar:v2.17.0'}]}}}\n";
    let output = switch(&(chart(&[ATTACHER]) + node_pods), "");
    assert_eq!(output.containers()[0]["image"], ATTACHER);
    output.assert_summary_contains("node pods run only on ppc64le");
    let on_amd64 = chart(&[ATTACHER]) + "   nodeSelector: {kubernetes.io/arch: amd64}" + node_pods;
    assert_eq!(switch(&on_amd64, "").containers()[0]["image"], IMAGE);
}

#[test]
fn switch_command_replaces_sidecars_that_use_v1beta1_volume_attributes_classes() {
    let gate = "--feature-gates=VolumeAttributesClass=true";
    let beta_class = "---\n{apiVersion: storage.k8s.io/v1beta1, kind: VolumeAttributesClass, metadata: {name: a}}";
    for input in [
        chart(&[format!("csi-provisioner:v5.1.0 {gate}")]),
        chart(&[format!("csi-resizer:v1.12.0 {gate}")]),
        chart(&[PROVISIONER]) + beta_class,
        chart(&["csi-resizer:v2.0.0 | env: [{name: ENABLE_VAC_FALLBACK, value: 'true'}]"]),
    ] {
        assert_switched(&input, "");
        assert_switched(&input, "--kube-version=1.31");
    }
}
