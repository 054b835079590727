//! Tests `switch --format=kustomize`. The cluster tests apply the patches with the real kustomize.

use serde_json::json;

use super::{IMAGE, PROVISIONER, REGISTRAR, chart, parse_yaml, switch, try_switch};

#[test]
fn switch_command_in_kustomize_format_prints_patches_followed_by_the_added_objects() {
    let hook = "lifecycle: {preStop: {exec: {command: [sh, -c, rm -rf /registration/a-reg.sock]}}}";
    let input = chart(&[
        "acme/disk:1".to_owned(),
        "csi-attacher:v4.0.0 --v=5 | env: [{name: A, value: a}]".to_owned(),
        format!("{REGISTRAR} | {hook}"),
        "acme/logger:1".to_owned(),
    ]);
    let output = try_switch(&input, "--nodes --format=kustomize").unwrap();
    let component = &output.objects[0];
    let changes = parse_yaml(component["patches"][1]["patch"].as_str().unwrap());
    assert_eq!(component["patches"][0]["target"], json!({"kind": "Deployment", "name": "acme"}));
    // With a target, kustomize would skip the patch for a renamed workload.
    assert_eq!(component["patches"][1].get("target"), None);
    let marker = |image| json!([{"name": "CSI_IDENTITY_REPLACES", "value": image}]);
    let containers = json!([
        {"name": "c0"},
        {
            "name": "c1",
            "image": IMAGE,
            "env": marker("csi-attacher:v4.0.0"),
            "command": ["/csi-attacher", "--feature-gates=MutableCSINodeAllocatableCount=false"],
        },
        {
            "name": "c2",
            "image": IMAGE,
            "env": marker("csi-node-driver-registrar:v2.17.0"),
            "command": ["/csi-node-driver-registrar"],
            "lifecycle": {"preStop": null},
        },
    ]);
    assert_eq!(changes["spec"], json!({"template": {"spec": {"containers": containers}}}));
    assert_eq!(component["resources"], json!(["added.yaml"]));
    assert_eq!(output.objects[1..], switch(&input, "--nodes").objects[4..]);
}

#[test]
fn patches_test_the_containers_the_account_and_its_roles() {
    let input = chart(&[
        "acme/disk:1",
        "csi-attacher:v4.0.0 | command: [/csi-attacher, --v=5]",
        PROVISIONER,
    ]);
    let component = &try_switch(&input, "--format=kustomize").unwrap().objects[0];
    assert_eq!(component["patches"][2]["target"], json!({"kind": "ClusterRole", "name": "acme"}));
    for (patch, path, value) in [
        (0, "containers/0/name", json!("c0")),
        (0, "containers/1/image", json!("csi-attacher:v4.0.0")),
        (0, "containers/1/command", json!(["/csi-attacher", "--v=5"])),
        (0, "containers/2/command", json!(null)),
        (0, "containers/2/livenessProbe", json!(null)),
        (0, "serviceAccountName", json!("acme")),
        (2, "0", json!({"apiGroups": [""], "resources": ["events"], "verbs": ["create", "patch"]})),
    ] {
        let tests = parse_yaml(component["patches"][patch]["patch"].as_str().unwrap());
        let path = format!("/outdated-patch--run-csi-identity-switch-again/{path}");
        let test = json!({"op": "test", "path": path, "value": value});
        assert!(tests.as_array().unwrap().contains(&test), "{test}");
    }
}

#[test]
fn the_command_in_a_patch_generates_the_same_patches() {
    let input = chart(&["csi-attacher:latest", PROVISIONER, REGISTRAR]);
    let flags = "--format kustomize -n storage --nodes --keep c1 --sidecar-version attacher=4.0 \
        --kube-version v1.34.2 --metrics-port 9850";
    let output = try_switch(&input, flags).unwrap();
    let patch = output.objects[0]["patches"][0]["patch"].as_str().unwrap();
    let command = patch.lines().find_map(|line| line.strip_prefix("# csi-identity switch"));
    let (before, after) = command.unwrap().split_once(&format!("--image={IMAGE}")).unwrap();
    let repeated = try_switch(&input, &format!("{before}{after}")).unwrap();
    assert_eq!((repeated.text, repeated.summary), (output.text, output.summary));
}

#[test]
fn switch_command_in_kustomize_format_fails_if_the_sidecars_were_already_replaced() {
    let switched = switch(&chart(&[PROVISIONER]), "").text;
    let error = try_switch(&switched, "--format=kustomize").err().unwrap();
    assert!(error.contains("c0 is already switched"), "{error}");
}
