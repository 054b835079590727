//! Tests how manifests are read: lists, several files, invalid text and objects of any shape.

use csi_testkit::verify::Profile;
use csi_testkit::verify::manifests::{Manifests, Options, check, rules};
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::{GOOD_MANIFESTS, NO_PROPAGATION, check_text, edited_manifests, finding_cases};

fn parse_objects(text: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(text).unwrap()
}

#[test]
fn verify_manifests_reports_a_mistake_once_if_the_input_has_both_a_daemon_set_and_its_pod() {
    let mut items = parse_objects(&edited_manifests(&[NO_PROPAGATION]));
    let owner = json!({"kind": "DaemonSet", "name": "node"});
    let spec = items.last().unwrap()["spec"]["template"]["spec"].clone();
    items.push(json!({"kind": "Pod", "metadata": {"name": "node-x", "ownerReferences": [owner]}, "spec": spec}));
    let list = json!({"kind": "List", "items": items});
    assert_eq!(finding_cases(&check_text(&list.to_string(), None)), "315 DaemonSet/node/driver");
}

#[test]
fn verify_manifests_reports_an_object_defined_in_two_files_and_checks_only_the_later_definition() {
    let mut manifests = Manifests::default();
    manifests.read(&edited_manifests(&[NO_PROPAGATION])).unwrap();
    manifests.read(GOOD_MANIFESTS).unwrap();
    assert_eq!(
        finding_cases(&check(&manifests, None, &Options::default()).unwrap()),
        "361 DaemonSet/node"
    );
}

#[test]
fn verify_manifests_returns_an_explanatory_error_for_unusable_input_such_as_invalid_yaml() {
    let crd = "kind: CustomResourceDefinition\nspec: {}\n---\n";
    for (text, expected) in [
        ("", "got 0 other objects"),
        ("{kind: CSIDriver, metadata: {name: disk.acme.io}}", "expected the pods"),
        ("kind: DaemonSet\nkind: CSIDriver\n", "a --- may be missing"),
        ("a: b\nc:\u{a0}d\ne: f\n", "got a no-break"),
        ("spec:\n\ta: b\n", "got a tab"),
        ("a: b\nc\u{ff1a}d\ne: f\n", "got a full-width colon"),
        (
            "{kind: Deployment, spec: {template: {spec: {containers: [{image: 'nfs-subdir-external-provisioner:v4.0.2'}]}}}}",
            "got 1 other objects",
        ),
        ("{{- if .Values.rbac }}\nkind: Role\n{{- end }}\n", "got a Helm template"),
        ("kind: CSIDriver\nmetadata:\n  name: {{ .Values.name }}\n", "got a Helm template"),
        ("kind: CSIDriver\nmetadata:\n  name: '{{ .Values.name }}'\n", "got a Helm template"),
        (&format!("{crd}a: b\nc: d: e\n"), "invalid YAML in line 5"),
    ] {
        let mut manifests = Manifests::default();
        let result =
            manifests.read(text).and_then(|()| check(&manifests, None, &Options::default()));
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    let mut options = Options::default();
    options.profile = Profile::Nomad;
    let error = check(&Manifests::default(), None, &options).unwrap_err();
    assert!(error.to_string().contains("only with the profile kubernetes"), "{error}");
}

#[test]
fn the_list_of_manifest_validation_rules_is_sorted_by_rule_id() {
    let ids: Vec<_> = rules().map(|rule| rule.id).collect();
    assert!(ids.is_sorted_by(|id, next| id < next) && ids[0] == "CSI-ID-300", "{ids:?}");
}

/// Appends the JSON pointers of `value` and of all its nested values to `pointers`.
fn collect_json_pointers(value: &Value, pointer: String, pointers: &mut Vec<String>) {
    for (key, child) in value.as_object().into_iter().flatten() {
        collect_json_pointers(child, format!("{pointer}/{}", key.replace('/', "~1")), pointers);
    }
    for (index, child) in value.as_array().into_iter().flatten().enumerate() {
        collect_json_pointers(child, format!("{pointer}/{index}"), pointers);
    }
    pointers.push(pointer);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    #[test]
    fn verify_manifests_does_not_panic_on_randomly_damaged_kubernetes_objects(
        changes in prop::collection::vec((any::<Index>(), any::<Index>(), "[-$()/:=é.a0]{0,8}"), 1..40)
    ) {
        let good = Value::from(parse_objects(GOOD_MANIFESTS));
        let mut pointers = Vec::new();
        collect_json_pointers(&good, String::new(), &mut pointers);
        pointers.pop();
        let mut items = good.clone();
        for (target, choice, text) in changes {
            let other = good.pointer(choice.get::<String>(&pointers)).unwrap().clone();
            let values = [json!(null), json!(-1), json!(true), json!([]), json!({}), json!(text), other];
            if let Some(value) = items.pointer_mut(target.get::<String>(&pointers)) {
                *value = choice.get(&values).clone();
            }
        }
        let mut manifests = Manifests::default();
        manifests.read(&json!({"kind": "List", "items": items}).to_string()).unwrap();
        match check(&manifests, None, &Options::default()) {
            Ok(report) => prop_assert_eq!(report.rows.len(), rules().count()),
            Err(error) => prop_assert!(error.to_string().starts_with("expected the pods")),
        }
    }
}
