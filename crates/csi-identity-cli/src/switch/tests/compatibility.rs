//! If a feature might stop with our image, the sidecar stays or the command asks.

use super::{ATTACHER, CSI_DRIVER, IMAGE, PROVISIONER, chart, run, switch};

#[track_caller]
fn assert_stays(input: &str, flags: &str, reason: &str) {
    let output = switch(input, flags);
    assert_ne!(output.containers()[0]["image"], IMAGE, "{input}");
    output.says(reason);
}

#[track_caller]
fn assert_switched(input: &str, flags: &str) {
    let output = switch(input, flags);
    assert_eq!(output.containers()[0]["image"], IMAGE, "{}", output.summary);
}

#[test]
fn a_snapshotter_stays_if_its_group_snapshots_use_an_older_api() {
    let gate = "--feature-gates=CSIVolumeGroupSnapshot=true";
    assert_stays(
        &chart(&["csi-snapshotter:v8.0.1 --enable-volume-group-snapshots"]),
        "",
        "/v1alpha1",
    );
    assert_stays(&chart(&[format!("csi-snapshotter:v8.3.0 {gate}")]), "", "/v1beta1");
    assert_switched(&chart(&[format!("csi-snapshotter:v8.4.0 {gate}")]), "");
    assert_switched(&chart(&["csi-snapshotter:v8.3.0"]), "");
}

#[test]
fn a_sidecar_with_a_beta_storage_api_stays_unless_the_cluster_has_v1() {
    let gate = "--feature-gates=VolumeAttributesClass=true";
    let beta_class = "---\n{apiVersion: storage.k8s.io/v1beta1, kind: VolumeAttributesClass, metadata: {name: a}}";
    for (input, resource, first_version, earlier_version) in [
        (
            chart(&[format!("csi-provisioner:v5.3.0 {gate}")]),
            "VolumeAttributesClasses",
            "1.34",
            "1.33",
        ),
        (
            chart(&[format!("csi-resizer:v1.14.0 {gate}")]),
            "VolumeAttributesClasses",
            "v1.35.1-eks-1",
            "1.31",
        ),
        (chart(&[PROVISIONER]) + beta_class, "VolumeAttributesClasses", "1.34", "1.33"),
        (
            chart(&["csi-resizer:v2.0.0 | env: [{name: ENABLE_VAC_FALLBACK, value: 'true'}]"]),
            "VolumeAttributesClasses",
            "1.34",
            "1.33",
        ),
        (
            chart(&["csi-provisioner:v3.1.0 --enable-capacity"]),
            "CSIStorageCapacities",
            "1.24",
            "1.23",
        ),
    ] {
        assert_stays(&input, "", "add --kube-version");
        assert_stays(&input, &format!("--kube-version={earlier_version}"), resource);
        assert_switched(&input, &format!("--kube-version={first_version}"));
    }
}

#[test]
fn a_provisioner_stays_if_it_restores_snapshots_of_the_beta_api() {
    assert_stays(&chart(&["csi-provisioner:v2.2.0", "csi-snapshotter:v3.0.3"]), "", "v1beta1");
    assert_switched(&chart(&["csi-provisioner:v2.2.0", "csi-snapshotter:v4.0.0"]), "");
}

#[test]
fn a_tag_that_may_be_the_version_of_a_product_needs_the_upstream_version() {
    for image in
        ["csi-provisioner:24.10.1", "csi-provisioner:0.99.0", "acme-csi-provisioner:v4.5.0"]
    {
        let error = run(&chart(&[image]), "").err().expect(image);
        assert!(error.contains("--sidecar-version=csi-provisioner=vX.Y.Z"), "{error}");
    }
}

#[test]
fn controllers_stay_if_the_driver_is_unknown_or_has_in_tree_volumes_under_any_image_name() {
    let input = chart(&[PROVISIONER, "release@sha256:12"]);
    assert_switched(&input, "");
    for (input, reason) in [
        (
            input.replace("disk.acme.io", "cinder.csi.openstack.org"),
            "in-tree volumes of this driver",
        ),
        (input.replace(CSI_DRIVER, ""), "do not show the driver"),
    ] {
        assert_stays(&input, "", reason);
        assert_switched(&input, "--no-in-tree-volumes");
    }
    assert_switched(&chart(&[PROVISIONER, "acme/disk:1"]).replace(CSI_DRIVER, ""), "");
}

#[test]
fn a_pod_for_another_platform_stays() {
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
        assert_stays(&input, "", reason);
    }
    let mixed = switch(&with_affinity("arch", "amd64, s390x"), "");
    assert_eq!(mixed.containers()[0]["image"], IMAGE);
    mixed.says("may be scheduled to s390x");
}

#[test]
fn the_controllers_stay_if_the_node_pods_need_another_architecture_unless_they_select_ours() {
    let node_pods = "\n---\nkind: DaemonSet\nmetadata: {name: node}\nspec: {template: {spec: {\
        nodeSelector: {kubernetes.io/arch: ppc64le}, \
        containers: [{name: registrar, image: 'csi-node-driver-registrar:v2.17.0'}]}}}\n";
    let output = switch(&(chart(&[ATTACHER]) + node_pods), "");
    assert_eq!(output.containers()[0]["image"], ATTACHER);
    output.says("node pods run only on ppc64le");
    let on_amd64 = chart(&[ATTACHER]) + "   nodeSelector: {kubernetes.io/arch: amd64}" + node_pods;
    assert_eq!(switch(&on_amd64, "").containers()[0]["image"], IMAGE);
}

#[test]
fn a_sidecar_stays_if_a_config_map_may_turn_on_its_fallback_to_an_older_api() {
    let variable = "{name: ENABLE_VAC_FALLBACK, valueFrom: {configMapKeyRef: {name: a, key: b}}}";
    let input = chart(&[format!("csi-resizer:v2.0.0 | env: [{variable}]")]);
    assert_stays(&input, "", "VolumeAttributesClasses");
}
