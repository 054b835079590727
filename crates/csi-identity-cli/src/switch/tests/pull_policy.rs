//! Tests that `switch` lets the pods start with an imported image, which no registry serves.

use serde_json::{Value, json};

use super::{
    ATTACHER, IMAGE, PROVISIONER, REGISTRAR, SwitchOutput, chart, parse_yaml, switch, try_switch,
};

const IMPORTED: &str = "--image=local.invalid/csi-identity:0.1.2";

fn with_policy(container: &str, policy: &str) -> String {
    format!("{container} | imagePullPolicy: {policy}")
}

fn policies(output: &SwitchOutput) -> Value {
    output.containers().iter().map(|container| container["imagePullPolicy"].clone()).collect()
}

#[test]
fn an_imported_image_gets_the_policy_if_not_present_instead_of_always() {
    for (sidecar, flags) in [(PROVISIONER, ""), (REGISTRAR, "--nodes")] {
        let input = chart(&[with_policy(sidecar, "Always")]);
        let output = switch(&input, &format!("{IMPORTED} {flags}"));
        assert_eq!(policies(&output), json!(["IfNotPresent"]));
        output.assert_summary_contains("c0 gets imagePullPolicy: IfNotPresent instead of Always");

        let output = try_switch(&input, &format!("{IMPORTED} {flags} --format=kustomize")).unwrap();
        let patch = parse_yaml(output.objects[0]["patches"][1]["patch"].as_str().unwrap());
        let container = &patch["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(container["imagePullPolicy"], "IfNotPresent");
        output.assert_summary_contains("c0 gets imagePullPolicy: IfNotPresent instead of Always");
    }
}

#[test]
fn a_switched_container_loses_the_policy_always_when_it_gets_an_imported_image() {
    let switched = switch(&chart(&[with_policy(PROVISIONER, "Always")]), "").text;
    let output = switch(&switched, IMPORTED);
    assert_eq!(policies(&output), json!(["IfNotPresent"]));
    output.assert_summary_contains("c0 gets imagePullPolicy: IfNotPresent instead of Always");
}

#[test]
fn an_image_in_a_registry_keeps_the_policy_always() {
    for image in [IMAGE, "local.invalid.example.org/tools:1", "example.org/local.invalid/tools:1"] {
        let input = chart(&[with_policy(PROVISIONER, "Always")]);
        let output = switch(&input, &format!("--image={image}"));
        assert_eq!(policies(&output), json!(["Always"]));
        assert!(!output.summary.contains("imagePullPolicy"), "{}", output.summary);
    }
}

#[test]
fn an_imported_image_changes_no_other_policy_and_no_container_that_keeps_its_image() {
    let input = chart(&[
        with_policy("local.invalid/disk:1", "Always"),
        with_policy(ATTACHER, "Always"),
        with_policy("csi-resizer:v2.0.0", "Never"),
        with_policy("csi-snapshotter:v8.7.1", "IfNotPresent"),
        PROVISIONER.to_owned(),
    ]);
    let output = switch(&input, &format!("{IMPORTED} --keep=c1"));
    assert_eq!(policies(&output), json!(["Always", "Always", "Never", "IfNotPresent", null]));
    output.assert_summary_contains("c2, c3, c4 get the new image");
    assert!(!output.summary.contains("imagePullPolicy"), "{}", output.summary);

    let node_pod = chart(&[with_policy(REGISTRAR, "Always")]);
    assert_eq!(switch(&node_pod, IMPORTED).text, node_pod);
}
