//! Tests how the commands read users' files: encodings, comments, anchors and limits.
//!
//! `interop/bench --manifests` measures how CPU time and memory grow with the input.

#[path = "../../csi-testkit/tests/manifests/noise.rs"]
mod noise;

use std::fs;

use fastrand::Rng;
use serde_json::{Value, json};

pub(crate) use self::noise::with_yaml_noise;
use crate::cli_process::{CliOutput, CliProcess, binary_path, isolated_command, run_cli, temp_dir};
use crate::test_node::TestNode;

const DRIVER: &str = include_str!("../../csi-testkit/tests/manifests/driver.yaml");
const SWITCH: &str = "switch --nodes --image=example.org/tools:7 --kube-version=1.34";
const VERIFY: &str = "verify -o json --manifests";
/// The commands that read YAML, each without its file.
const READERS: [&str; 5] = [
    SWITCH,
    VERIFY,
    "config check",
    "verify --endpoint=/missing/csi.sock --volumes --secrets",
    "status --kubeconfig",
];

/// Encodes a text as UTF-8, or as UTF-16 with a byte-order mark.
pub(crate) fn in_random_encoding(text: &str, random: &mut Rng) -> Vec<u8> {
    let with_mark = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
    match random.u8(..4) {
        0 => with_mark.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        1 => with_mark.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        _ => text.into(),
    }
}

/// Runs a command with these files as its last arguments. Their names are `0.yaml` and so on.
fn run_on_files(command: &str, files: &[impl AsRef<[u8]>]) -> CliOutput {
    let directory = temp_dir();
    let mut args = command.to_owned();
    for (index, content) in files.iter().enumerate() {
        fs::write(directory.path().join(format!("{index}.yaml")), content).unwrap();
        args += &format!(" {index}.yaml");
    }
    CliProcess::start_with(&args, |command| command.current_dir(directory.path())).wait()
}

/// Returns the driver's manifests with a wrong field and a repeated key.
fn faulty_driver() -> String {
    DRIVER
        .replace(", mountPropagation: Bidirectional", "")
        .replace("  replicas: 2\n", "  replicas: 3\n  replicas: 2\n")
}

/// Returns the case and the quoted YAML of each finding of `verify --manifests`.
fn findings(manifests: &[u8]) -> Vec<Value> {
    let output = run_on_files(VERIFY, &[manifests]);
    output.assert_exit(1, &[]);
    let findings = output.json()["findings"].as_array().unwrap().clone();
    findings
        .iter()
        .map(|finding| json!([finding["case"], finding["location"]["snippet"]]))
        .collect()
}

fn parse_documents(output: &CliOutput) -> Vec<Value> {
    output.assert_exit(0, &[]);
    serde_saphyr::from_multiple(&output.stdout).unwrap()
}

/// Returns a List with the driver's objects, of which one has a wrong field, followed by these items.
fn list_with_driver(items: &str) -> String {
    let text = DRIVER.replace(", mountPropagation: Bidirectional", "");
    let objects: Vec<Value> = serde_saphyr::from_multiple(&text).unwrap();
    let driver: String = objects.iter().map(|object| format!("- {object}\n")).collect();
    format!("kind: List\nitems:\n{driver}{items}")
}

fn config_map(name: usize, labels: &str) -> String {
    format!(
        "- apiVersion: v1\n  kind: ConfigMap\n  metadata:\n    name: c{name}\n    labels: {labels}\n"
    )
}

/// Returns a document in which aliases repeat about 120,000 values.
fn nested_aliases() -> String {
    let mut text = "---\npassword: hunter2\nl0: &l0 x\n".to_owned();
    for level in 1..=5 {
        text += &format!("l{level}: &l{level} [{}]\n", format!("*l{},", level - 1).repeat(10));
    }
    text
}

#[test]
fn noise_in_manifests_changes_neither_the_findings_nor_the_switched_objects() {
    let faulty = faulty_driver();
    let expected_findings = findings(faulty.as_bytes());
    assert_eq!(expected_findings.len(), 2, "{expected_findings:?}");
    let clean = run_on_files(SWITCH, &[DRIVER]);
    for seed in 0..12 {
        let random = &mut Rng::with_seed(seed);
        let text = with_yaml_noise(&faulty, random);
        assert_eq!(findings(&in_random_encoding(&text, random)), expected_findings, "seed {seed}");

        let text = with_yaml_noise(DRIVER, random);
        let output = run_on_files(SWITCH, &[in_random_encoding(&text, random)]);
        assert_eq!(parse_documents(&output), parse_documents(&clean), "seed {seed}");
        assert_eq!(output.stderr, clean.stderr, "seed {seed}");
        let text = text.replace('\u{feff}', "");
        for document in text.split("\n---").filter(|document| !document.contains("containers:")) {
            assert!(output.stdout.contains(document), "seed {seed}: {document}");
        }
    }
}

#[test]
fn noise_in_a_configuration_file_does_not_change_the_driver() {
    const SETTINGS: &str = "plugin_info:\n  name: disk.acme.io\n  vendor_version: 1.10\n  manifest:\n    \
        commit: 1234e567\nplugin_capabilities:\n  capabilities:\n    - CONTROLLER_SERVICE\n";
    let example = run_cli("config example").stdout;
    let clean = run_on_files("config check", &[&example]);
    for seed in 0..8 {
        let random = &mut Rng::with_seed(seed);
        let text = in_random_encoding(&with_yaml_noise(&example, random), random);
        let output = run_on_files("config check", &[text]);
        assert_eq!((output.code, &output.stdout), (0, &clean.stdout), "seed {seed}: {output:#?}");

        let node = TestNode::new();
        let file = node.path("config.yaml");
        let socket = node.path("noise.sock");
        fs::write(&file, in_random_encoding(&with_yaml_noise(SETTINGS, random), random)).unwrap();
        let _driver = CliProcess::start(&format!("serve -e {socket} --config {file}"));
        run_cli(&format!("probe -e {socket} --wait")).assert_exit(0, &[]);
        run_cli(&format!("info -e {socket}")).assert_exit(0, &["disk.acme.io", "1.10", "1234e567"]);
        run_cli(&format!("capabilities -e {socket}")).assert_exit(0, &["CONTROLLER_SERVICE"]);
    }
}

#[test]
fn a_ca_file_is_read_in_each_encoding() {
    let certificate = include_str!("../../csi-controllers/tests/certificates/ca.crt");
    let directory = temp_dir();
    let config = directory.path().join("config.yaml");
    fs::write(&config, "checks: [{name: a, http: {url: 'https://localhost', ca_file: ca.crt}}]")
        .unwrap();
    for seed in 0..8 {
        let text = ["", "\u{feff}"][seed % 2].to_owned() + certificate;
        let bytes = in_random_encoding(&text, &mut Rng::with_seed(seed as u64));
        fs::write(directory.path().join("ca.crt"), bytes).unwrap();
        let output = run_on_files(&format!("{SWITCH} --config={}", config.display()), &[DRIVER]);
        let documents = parse_documents(&output);
        assert!(
            documents.iter().any(|object| object["data"]["ca.crt"] == certificate),
            "seed {seed}"
        );
    }
}

#[test]
fn switch_command_names_a_ca_file_that_is_too_large_for_a_config_map() {
    let certificate = include_str!("../../csi-controllers/tests/certificates/ca.crt");
    let directory = temp_dir();
    let config = directory.path().join("config.yaml");
    fs::write(&config, "checks: [{name: a, http: {url: 'https://localhost', ca_file: ca.crt}}]")
        .unwrap();
    fs::write(
        directory.path().join("ca.crt"),
        certificate.repeat((1 << 20) / certificate.len() + 1),
    )
    .unwrap();
    run_on_files(&format!("{SWITCH} --config={}", config.display()), &[DRIVER])
        .assert_exit(2, &["ca.crt", "at most 1 MiB"]);
}

/// Runs `switch --config` with these checks, in a shell that has the variable `NAS`.
fn switch_with_checks(checks: &str, container_fields: &str) -> CliOutput {
    let directory = temp_dir();
    fs::write(directory.path().join("config.yaml"), format!("checks: [{checks}]")).unwrap();
    let pod =
        pod_with("").replace("name: a, image", &format!("{container_fields} name: side, image"));
    fs::write(directory.path().join("pod.yaml"), pod).unwrap();
    let args = format!("{SWITCH} --config=config.yaml pod.yaml");
    CliProcess::start_with(&args, |command| command.current_dir(&directory).env("NAS", "nas"))
        .wait()
}

#[test]
fn switch_command_looks_for_the_variables_of_the_configuration_in_the_containers() {
    let check = "{name: a, tcp: '${NAS}:2222'}";
    switch_with_checks(check, "").assert_exit(2, &["variable NAS", "container side"]);
    let output = switch_with_checks(check, "envFrom: [{secretRef: {name: a}}],");
    let note = "Needs action:\n  Pod/a\n    check that side gets the variable NAS from envFrom";
    assert!(output.code == 0 && output.stderr.contains(note), "{output:#?}");
    let env = "env: [{name: X, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}],";
    for target in [
        "tcp: '${X}:2222'",
        "tcp: 'nas:$(X)'",
        "tcp: '${X}'",
        "tcp: '[${X}]:${X}'",
        "http: '${X}/health'",
        "http: {url: '${X}://a', ca_file: '${X}/ca.crt'}",
        "grpc: '${X}'",
        "path: '/data/${HOSTNAME}'",
    ] {
        switch_with_checks(&format!("{{name: a, {target}}}"), env).assert_exit(0, &[]);
    }
    for target in ["tcp: '${X}:0'", "http: 'htp://${X}'", "tcp: '${X:1'"] {
        switch_with_checks(&format!("{{name: a, {target}}}"), env).assert_exit(2, &["config.yaml"]);
    }
}

/// Returns a pod that `switch` rewrites. The further lines start in line 5.
fn pod_with(lines: &str) -> String {
    let spec = "spec: {containers: [{name: a, image: 'csi-attacher:v4.13.1'}]}";
    format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: a}}\n{spec}\n{lines}\n")
}

#[track_caller]
fn assert_rewrites(lines: &str, expected: &str) {
    let output = run_on_files(SWITCH, &[pod_with(lines) + "last: field"]);
    output.assert_exit(0, &["example.org/tools:7"]);
    assert!(output.stdout.contains(&format!("\n{expected}\nlast: field")), "{}", output.stdout);
}

#[test]
fn switch_command_keeps_text_that_looks_like_a_number_or_a_boolean() {
    for text in
        ["0x600a0b8000aa11bb22cc33dd44ee55ff", "+0xffffffffffffffff", "tRue", "nULL", ".iNf"]
    {
        assert_rewrites(&format!("x: {text}"), &format!("x: \"{text}\""));
    }
}

#[test]
fn switch_command_keeps_each_number() {
    assert_rewrites("x: 123456789.12345679", "x: 123456789.12345679");
    assert_rewrites("x: [08, 010, 1_0_, 0X1f, 0b-11]", "x:\n- 8.0\n- 8\n- 10\n- 31\n- -3");
}

#[test]
fn switch_command_writes_keys_as_kubernetes_reads_them() {
    assert_rewrites(
        "x: {on: a, 0x10: b, 1.10: c, 1e6: d}",
        "x:\n  \"true\": a\n  \"16\": b\n  \"1.1\": c\n  \"1e+06\": d",
    );
}

#[test]
fn switch_command_converts_json_that_is_not_also_yaml() {
    let json = r#"{"kind": "ConfigMap", "data": {"url": "a\/b"}}"#;
    run_on_files(SWITCH, &[&pod_with(r#"x: {"a":}"#), json]).assert_exit(0, &["url: a/b"]);
}

#[test]
fn a_merge_key_overrides_the_keys_above_it_but_not_those_below_it() {
    assert_rewrites(
        "base: &base {tier: base, zone: base}\nx:\n  tier: own\n  <<: *base\n  zone: own",
        "x:\n  tier: base\n  zone: own",
    );
}

#[test]
fn a_comment_can_follow_a_document_marker_without_a_space() {
    let commented = DRIVER.replace("\n---\n", "\n---# part: controller\n");
    run_on_files(VERIFY, &[&commented]).assert_exit(0, &[]);
    let mut output = run_on_files(SWITCH, &[commented]);
    output.stdout = output.stdout.replace("---# part: controller", "---");
    assert_eq!(output.stdout, run_on_files(SWITCH, &[DRIVER]).stdout);
}

#[test]
fn yaml_that_kubernetes_reads_differently_is_refused_with_its_line_and_the_remedy() {
    for (lines, line, remedy) in [
        ("...\nkind: Secret", "line 6", "start it with a line `---`"),
        ("---kind: Secret", "line 5", "start a new line"),
        ("x: [nas:]", "line 5", "put the value in quotes"),
        ("x: [?a]", "line 5", "put the value in quotes"),
        ("x: &a:b c", "line 5", "only letters, digits"),
        ("x: .inf", "line 5", "put the value in quotes"),
        ("~: x", "line 5", "put the key in quotes"),
    ] {
        for command in [SWITCH, VERIFY] {
            run_on_files(command, &[pod_with(lines)]).assert_exit(2, &[line, remedy]);
        }
    }
}

#[test]
fn a_unicode_line_break_stops_switch_only_in_a_document_that_it_rewrites() {
    let field = "x: 'a \u{2028} b'";
    run_on_files(SWITCH, &[pod_with(field)]).assert_exit(2, &["Pod/a: line 5", "as an escape"]);
    let output = run_on_files(SWITCH, &[pod_with(&format!("---\n{field}"))]);
    assert!(output.code == 0 && output.stdout.contains(field), "{output:#?}");
}

#[test]
fn the_items_of_a_list_can_share_one_anchor() {
    let items = |first: &str, others: &str| -> String {
        (0..300).map(|index| config_map(index, if index == 0 { first } else { others })).collect()
    };
    let shared = list_with_driver(&items("&labels {app: a}", "*labels"));
    let repeated = list_with_driver(&items("{app: a}", "{app: a}"));
    assert_eq!(findings(shared.as_bytes()), findings(repeated.as_bytes()));
    let [shared, repeated] = [shared, repeated].map(|text| run_on_files(SWITCH, &[text]));
    assert_eq!(parse_documents(&shared), parse_documents(&repeated));
}

#[test]
fn each_value_that_looks_like_a_huge_number_keeps_its_text() {
    let labels = |index| {
        format!("{{é: é, commit: {index}e567, b: &b{index} -1e999, c: *b{index}, d: .5e999}}")
    };
    let items: String = (1..=50).map(|index| config_map(index, &labels(index))).collect();
    let list = parse_documents(&run_on_files(SWITCH, &[list_with_driver(&items)])).remove(0);
    let last = list["items"].as_array().unwrap().last().unwrap();
    let expected =
        json!({"é": "é", "commit": "50e567", "b": "-1e999", "c": "-1e999", "d": ".5e999"});
    assert_eq!(last["metadata"]["labels"], expected);
}

#[test]
fn the_limit_on_aliases_covers_all_documents_and_all_files() {
    let limit = "at most 1000000 keys and values in anchors and aliases in the whole input";
    let document = nested_aliases();
    for command in [SWITCH, VERIFY] {
        run_on_files(command, &[document.repeat(5)]).assert_exit(2, &["0.yaml", limit]);
        run_on_files(command, &[&document; 5]).assert_exit(2, &["4.yaml", limit]);
    }
}

#[test]
fn the_limit_on_the_size_covers_all_files_and_names_the_remedy() {
    let limit = "at most 64 MiB in the whole input; export only the driver's objects";
    let crd = format!("kind: CustomResourceDefinition\n#{}", "x".repeat(33 << 20));
    run_on_files(SWITCH, &[&crd; 2]).assert_exit(2, &["1.yaml", limit]);
    run_on_files(VERIFY, &[crd.repeat(2)]).assert_exit(2, &["0.yaml", limit]);
}

#[test]
fn a_syntax_error_does_not_hide_an_earlier_template_or_kustomization() {
    for command in [SWITCH, VERIFY] {
        for (first, hint) in [
            ("kind: Role\nmetadata:\n  name: '{{ .Release.Name }}'\n", "got a Helm template"),
            ("resources: [1.yaml]\n", "got a kustomization"),
        ] {
            let invalid = "---\npassword: @PASSWORD@";
            run_on_files(command, &[first, invalid]).assert_exit(2, &["0.yaml", hint]);
            run_on_files(command, &[first.to_owned() + invalid]).assert_exit(2, &[hint]);
            run_on_files(command, &[invalid, first]).assert_exit(2, &["0.yaml", "in line 2"]);
        }
    }
}

#[test]
fn switch_command_keeps_the_text_of_a_crd_that_lacks_its_separator() {
    let crd = "kind: CustomResourceDefinition\nspec: {group: acme.io}\n";
    let joined = DRIVER.replacen("kind: DaemonSet", &format!("{crd}kind: DaemonSet"), 1);
    let output = run_on_files(SWITCH, &[joined]);
    assert!(output.code == 0 && output.stdout.contains(crd), "{output:#?}");
}

#[test]
fn a_rule_reports_each_of_many_findings() {
    let maps =
        (0..1200).map(|index| format!("---\nkind: ConfigMap\nmetadata: {{name: c{index}}}\n"));
    let text = DRIVER.to_owned() + &maps.collect::<String>();
    let all = run_on_files(VERIFY, &[&text]);
    assert_eq!(all.json()["findings"].as_array().unwrap().len(), 1200);
}

#[test]
fn a_configuration_error_quotes_only_what_the_user_has_written() {
    let config = "---\n\u{feff}plugin_info:\n  vendor_version: 1234e567\n  nmae: a.b\n";
    run_on_files("config check", &[config]).assert_exit(2, &["vendor_version: 1234e567", "nmae"]);
}

#[test]
fn each_reader_names_the_reason_for_a_refusal_and_quotes_no_secret() {
    let nested =
        |depth| format!("password: hunter2\nkey: {}{}", "[".repeat(depth), "]".repeat(depth));
    let nested_by_alias =
        format!("a: &a {0}hunter2{1}\nb: {0}*a{1}", "[".repeat(40), "]".repeat(40));
    let long_aliases = format!("a: &a {}\nb: [{}]", "hunter2".repeat(20_000), "*a,".repeat(500));
    let many_aliases = nested_aliases() + "l6: [*l5, *l5, *l5, *l5, *l5, *l5, *l5, *l5, *l5]";
    for command in READERS {
        for (content, reason) in [
            (nested(64).into_bytes(), "at most 64 levels of nesting"),
            (nested(10_000).into_bytes(), "at most 64 levels of nesting"),
            (nested_by_alias.clone().into_bytes(), "at most 64 levels of nesting"),
            (long_aliases.clone().into_bytes(), "MiB of text"),
            (many_aliases.clone().into_bytes(), "at most 1000000 keys and values"),
            (b"a: b\npassword: hunter2 \xe9".to_vec(), "got other bytes in line 2"),
            (b"a\0:\0 \0b\0".to_vec(), "expected text in UTF-8"),
        ] {
            let output = run_on_files(command, &[content]);
            output.assert_exit(2, &[reason]);
            assert!(!output.stderr.contains("hunter2"), "{command}: {output:#?}");
        }
    }
    let output = run_on_files("status --kubeconfig", &["users:\n- user:\n\ttoken: hunter2\n"]);
    output.assert_exit(2, &["in line 3", "tab"]);
    assert!(!output.stderr.contains("hunter2"), "{output:#?}");
}

#[test]
fn the_limit_on_text_from_variables_covers_all_containers() {
    // Each pod inserts 12.6 MiB.
    let env = format!("{{name: A, value: x}}{}", ", {name: A, value: $(A)$(A)}".repeat(16));
    let container = format!("{{name: a, env: [{env}], args: [{}]}}", "$(A),".repeat(200));
    let pod = format!("---\n{{apiVersion: v1, kind: Pod, spec: {{containers: [{container}]}}}}\n");
    for command in [SWITCH, VERIFY] {
        run_on_files(command, &[DRIVER, &pod.repeat(2)]).assert_exit(0, &[]);
        run_on_files(command, &[DRIVER, &pod.repeat(3)])
            .assert_exit(2, &["at most 32 MiB of text from $(NAME) references"]);
    }
}

#[test]
fn a_long_variable_that_is_often_repeated_hides_no_other_flag() {
    let networks = "10.0.0.0/16,".repeat(100);
    let copies = "{name: B, value: $(A)}, ".repeat(20);
    let env = format!("{{name: A, value: '{networks}'}}, {copies}{{name: ADDRESS, value: /wrong");
    let text = DRIVER.replace("{name: ADDRESS, value: ", &env);
    run_on_files(VERIFY, &[text]).assert_exit(1, &["CSI-ID-310:Deployment/controller/provisioner"]);
}

/// Runs a command with a limit on its data, and expects success.
#[cfg(target_os = "linux")]
#[track_caller]
fn assert_fits_into(max_kib: usize, command: &str, manifests: &str) {
    let directory = temp_dir();
    fs::write(directory.path().join("0.yaml"), manifests).unwrap();
    // The limit includes what the program needs without any input.
    let script = format!("ulimit -d {} && exec \"$0\" {command} 0.yaml", max_kib + 12_000);
    let mut shell = isolated_command("sh");
    let output =
        shell.args(["-c", &script]).arg(binary_path()).current_dir(&directory).output().unwrap();
    assert!(output.status.success(), "{:.1000}", String::from_utf8_lossy(&output.stderr));
}

#[cfg(target_os = "linux")]
#[test]
fn switch_command_needs_at_most_twenty_times_the_size_of_its_input() {
    let labels = "{app.kubernetes.io/name: example, app.kubernetes.io/part-of: shop}";
    let list =
        list_with_driver(&String::from_iter((0..12_000).map(|index| config_map(index, labels))));
    assert_fits_into(20 * list.len() / 1024, SWITCH, &list);
}
