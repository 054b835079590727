//! Tests what the findings for manifests show in each report format.

use csi_testkit::Report;
use csi_testkit::verify::Notes;
use csi_testkit::verify::manifests::{Manifests, Options, check_with_notes};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::Edit::{AddObject, RemoveLines, Replace};
use super::{NO_PROPAGATION, edited_manifests};

/// Checks the manifests in `text` as the file `a,b.yaml`, whose comma tests the escaping of names.
fn report_and_notes(text: &str) -> (Report, Notes) {
    let mut manifests = Manifests::default();
    manifests.read_named("a,b.yaml", text).unwrap();
    check_with_notes(&manifests, None, &Options::default()).unwrap()
}

/// Checks the manifests in `text`, and returns the report as text, JSON, JUnit, Markdown and GitHub
/// annotations.
fn all_formats(text: &str) -> [String; 5] {
    let (report, notes) = report_and_notes(text);
    let report = report.with(&notes);
    [
        report.to_string(),
        report.json().to_string(),
        report.junit(),
        report.markdown(),
        report.github(),
    ]
}

#[test]
fn every_report_format_shows_where_a_manifest_mistake_is_and_how_to_fix_the_mistake() {
    let text = edited_manifests(&[
        RemoveLines("[pods]"),
        RemoveLines("[leases]"),
        RemoveLines("[events]"),
        Replace("v4.13.1", "canary"),
        Replace("kind: Role\n", "# Source: acme/templates/role.yaml\nkind: Role\n"),
    ]);
    let formats = all_formats(&text);
    for fact in [
        "lacks list, watch on pods",
        "a,b.yaml",
        "acme/templates/role.yaml",
        "name: acme",
        "Add this rule to Role/acme",
        "resources: [events]",
        "CSI-ID-302:Deployment/controller/events",
        "csi-attacher:canary may need more",
    ] {
        formats.iter().for_each(|report| assert!(report.contains(fact), "{fact}: {report}"));
    }
    let [text, json, .., github] = formats;
    assert!(
        text.contains("(2 BREAKS, 1 ADVICE") && !text.contains("nothing that the rule"),
        "{text}"
    );
    assert!(text.lines().all(|line| !(line.contains("pods") && line.contains("leases"))), "{text}");
    let json: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(
        json["rules"][1]["cases"],
        json!([json["findings"][0]["case"], json["findings"][1]["case"]])
    );
    assert!(
        github.contains("\n::warning title=CSI-ID-302,file=a%2Cb.yaml,line=26::ADVICE"),
        "{github}"
    );
}

#[test]
fn verify_manifests_finds_no_problem_after_its_suggested_rbac_rules_are_pasted_into_the_roles() {
    let mut text = edited_manifests(&[RemoveLines("apiGroups")]);
    let (report, notes) = report_and_notes(&text);
    assert!(!report.passed());
    for finding in notes.findings {
        let kind = if finding.fix.contains("ClusterRole/acme") {
            "{name: acme}"
        } else {
            "namespace: acme}"
        };
        let rules = format!("{kind}\nrules:\n");
        text = text.replace(&rules, &format!("{rules}{}\n", finding.paste.unwrap()));
    }
    let (report, notes) = report_and_notes(&text);
    assert!(notes.findings.is_empty(), "{report}");
}

#[test]
fn verify_manifests_shows_no_secret_value_in_any_report_format() {
    let text = edited_manifests(&[
        Replace("parameters:", "parameters:\n  pin: 31415926 # 31415926"),
        Replace("election=1", "election=1, --password=31415926, --token:31415926"),
        Replace("{name: CSI", "{name: PIN, value: 31415926}, {name: CSI"),
        AddObject("{kind: Secret, metadata: {name: login}, stringData: {a: '31415926'}}"),
        AddObject("{kind: Secret, metadata: {name: login}, stringData: {b: '31415926'}}"),
    ]);
    let items: Vec<Value> = serde_saphyr::from_multiple(&text).unwrap();
    for text in [text, json!({"kind": "List", "items": items}).to_string()] {
        assert_eq!(
            report_and_notes(&text).1.findings.iter().flat_map(|finding| &finding.location).count(),
            3
        );
        all_formats(&text)
            .iter()
            .for_each(|report| assert!(!report.contains("31415926"), "{report}"));
    }
}

#[test]
fn markup_and_control_characters_from_manifests_are_escaped_in_each_report_format() {
    let key = Replace(
        "csi.storage.k8s.io/fstype",
        r#""csi.storage.k8s.io/__A__[b](c)<d>```类%0A\e[31m\n::error::""#,
    );
    let [text, _, junit, markdown, github] = all_formats(&edited_manifests(&[key]));
    assert!(!text.contains('\x1b') && !text.contains("\n::"), "{text}");
    assert!(junit.contains("&lt;d&gt;```类") && !junit.contains("<d>"), "{junit}");
    assert!(
        markdown.contains(r"\_\_A\_\_\[b\](c)\<d\>") && markdown.contains("  ````\n"),
        "{markdown}"
    );
    assert!(github.lines().count() == 2 && github.contains("%250A"), "{github}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 30, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    #[test]
    fn verify_manifests_reports_the_correct_line_number_despite_comments_crlf_or_json_input(
        start in "\u{feff}?(# 类\n|\n|---\n|---\nkind: CustomResourceDefinition\n---\n|---\na: b\n\\.\\.\\.\n---\n){0,5}",
        end in "\r?\n",
        is_list: bool,
    ) {
        let mut text = edited_manifests(&[NO_PROPAGATION]);
        if is_list {
            let items: Vec<Value> = serde_saphyr::from_multiple(&text).unwrap();
            text = format!("{:#}", json!({"kind": "List", "items": items}));
        }
        let text = (start + &text).replace('\n', &end);
        let location = report_and_notes(&text).1.findings.remove(0).location.unwrap();
        let line = text.lines().nth(location.line - 1).unwrap();
        prop_assert_eq!(location.snippet.replace('"', ""), "mountPath: /var/lib/kubelet");
        prop_assert!(line.replace('"', "").contains("mountPath: /var/lib/kubelet"));
    }
}
