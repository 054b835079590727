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
    let [tests, changes] =
        [0, 1].map(|index| parse_yaml(component["patches"][index]["patch"].as_str().unwrap()));
    assert_eq!(component["patches"][1]["target"], json!({"kind": "Deployment", "name": "acme"}));
    assert_eq!(
        tests[0],
        json!({"op": "test", "path": "/spec/template/spec/containers/1/image", "value": "csi-attacher:v4.0.0"})
    );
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
fn kustomize_patches_from_the_switch_command_first_check_that_the_container_is_unchanged() {
    let input = chart(&["csi-attacher:v4.0.0 | command: [/csi-attacher, --v=5]"]);
    let component = &try_switch(&input, "--format=kustomize").unwrap().objects[0];
    let tests = parse_yaml(component["patches"][0]["patch"].as_str().unwrap());
    let values: Vec<_> = tests.as_array().unwrap().iter().map(|test| &test["value"]).collect();
    assert_eq!(json!(values), json!(["csi-attacher:v4.0.0", "c0", ["/csi-attacher", "--v=5"]]));
}

#[test]
fn switch_command_in_kustomize_format_fails_if_the_sidecars_were_already_replaced() {
    let switched = switch(&chart(&[PROVISIONER]), "").text;
    let error = try_switch(&switched, "--format=kustomize").err().unwrap();
    assert!(error.contains("c0 is already switched"), "{error}");
}
