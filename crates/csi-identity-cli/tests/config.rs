//! Tests the parsing of the configuration file, and the error messages for invalid files.

use std::fs;

use serde_json::json;

use crate::cli_process::{CliOutput, CliProcess, run_cli, wait_for};
use crate::test_node::TestNode;

/// A first line for configuration files, which gives the driver a name and a version.
const PLUGIN_INFO: &str = "plugin_info: {name: disk.acme.io, vendor_version: \"1.2.3\"}\n";

/// Runs `csi-identity config check` on a file with this text. In the output, the file's path is
/// replaced by `FILE`.
fn check_config(config: &str) -> CliOutput {
    let node = TestNode::new();
    let file = node.path("csi.yaml");
    fs::write(&file, config).unwrap();
    let mut output = run_cli(&format!("config check {file}"));
    // The path is removed, because its digits could be mistaken for a line or column number.
    for text in [&mut output.stdout, &mut output.stderr] {
        *text = text.replace(&file, "FILE");
    }
    output
}

#[test]
fn the_example_config_is_valid_and_shows_every_key() {
    let example = run_cli("config example").stdout;
    assert_eq!(check_config(&example).code, 0);
    let schema = run_cli("config schema").json();
    for key in schema["properties"].as_object().unwrap().keys() {
        assert!(example.contains(&format!("{key}:")), "{key}");
    }
}

#[test]
fn each_command_rejects_a_file_without_keys() {
    let node = TestNode::new();
    let (file, socket) = (node.path("empty.yaml"), node.socket());
    for config in ["", "{}", "# checks: []"] {
        fs::write(&file, config).unwrap();
        for command in [
            "config check".to_owned(),
            format!("agent -e {socket} --http-endpoint 127.0.0.1:0 --config"),
            format!("serve -e {socket} --name a.io --vendor-version 1 --config"),
        ] {
            run_cli(&format!("{command} {file}")).assert_exit(2, &["is empty", "`checks: []`"]);
        }
    }
}

#[test]
fn an_agent_whose_file_was_never_valid_does_not_claim_to_keep_settings() {
    let node = TestNode::new();
    let file = node.path("empty.yaml");
    fs::write(&file, "").unwrap();
    let args = format!("agent -e {} --http-endpoint 127.0.0.1:PORT", node.socket());
    let agent = CliProcess::start_with(&args, |command| command.env("CSI_IDENTITY_CONFIG", &file));
    wait_for(|| agent.stderr().contains("invalid configuration"));
    assert!(agent.stderr().contains("not ready until the file is valid"), "{}", agent.stderr());
}

#[test]
fn config_errors_are_reported_with_line_and_column() {
    for (config, line, column) in [
        ("chekcs: []", "2", "1"),
        ("startup_timeout: soon", "2", "18"),
        ("checks:\n- {name: pool, path: /pool, interval: soon}", "3", "39"),
        ("checks:\n- {name: pool, path: /pool, colour: red}", "3", "29"),
        ("while_starting: maybe", "2", "17"),
        ("endpoint: tcp://host:1", "2", "11"),
        ("node: {node_id: [1]}", "2", "17"),
        ("node: {node_id: a}\nnode: {node_id: b}", "3", "1"),
    ] {
        let output = check_config(&format!("{PLUGIN_INFO}{config}\n"));
        assert_ne!(output.code, 0, "{config}");
        let text = output.stdout.clone() + &output.stderr;
        let numbers: Vec<_> = text
            .split(|character: char| !character.is_ascii_digit())
            .filter(|number| !number.is_empty())
            .collect();
        assert!(numbers.windows(2).any(|pair| pair == [line, column]), "{config}: {output:#?}");
    }
}

#[test]
fn config_file_accepts_alternative_notations_such_as_quoted_numbers() {
    for config in [
        "node: {node_id: $HOME}",
        "node: {node_id: a, max_volumes_per_node: \"16\"}",
        "gate_on_readiness: \"true\"",
        "gate_on_readiness: yes",
        "socket: {group: '1000', allow_uids: ['0', 1000]}",
        "checks:\n- {name: web, http: 'http://array.acme.io/health'}",
        "checks:\n- {name: web, http: {url: 'http://array.acme.io/', status: '401'}}",
        "checks:\n- {name: database, exec: pg_isready -q, failure_threshold: '2'}",
        "checks:\n- {name: pool, mount: /pool}",
        "checks:\n- {name: backend, grpc: 'unix:///run/csi.sock'}",
    ] {
        let output = check_config(&format!("{PLUGIN_INFO}{config}\n"));
        assert_eq!(output.code, 0, "{config}: {output:#?}");
    }
}

#[test]
fn blank_or_ambiguous_config_values_are_rejected_with_their_line_and_column() {
    for (config, position, message) in [
        (
            "node: {node_id: $NO_SUCH_NAME}",
            "line 2 column 17",
            "the environment variable NO_SUCH_NAME is not set",
        ),
        ("node:\n  node_id:", "line 3 column 10", "expected the name of the node"),
        ("socket:\n  allow_uids:", "line 3 column 13", "expected a list"),
        ("startup_timeout: 5M", "line 2 column 18", "expected m for minutes"),
        ("node: {max_volumes_per_node: many}", "line 2 column 30", "expected a whole number"),
        ("gate_on_readiness: maybe", "line 2 column 20", "expected true or false"),
        ("checks:\n- name: a\n  tcp: host\n  interval: 5s\n", "line 4 column 8", "host:port"),
        (
            "checks:\n- name: a\n  tcp:\u{a0}host:1\n  interval: 5s\n",
            "line 4 column 7",
            "no-break space",
        ),
        (
            "checks:\n- {name: a, exec: 'test -e /a && true'}",
            "line 3 column 19",
            "there is no shell",
        ),
    ] {
        let output = check_config(&format!("{PLUGIN_INFO}{config}\n"));
        assert_ne!(output.code, 0, "{config}");
        for expected in [position, message] {
            assert!(output.stderr.contains(expected), "{config}: {output:#?}");
        }
    }
}

#[test]
fn serve_command_does_not_start_with_a_missing_or_invalid_config_file() {
    let node = TestNode::new();
    let file = node.path("csi.yaml");
    let serve = format!("serve --config {file} -e {}", node.socket());
    run_cli(&serve).assert_exit(2, &[&file]);
    run_cli(&format!("config check {file}")).assert_exit(2, &[&file]);
    fs::write(&file, "plugin_info: {name: disk_a, vendor_version: \"1\"}").unwrap();
    run_cli(&serve).assert_exit(2, &[&file, "name"]);
    assert_eq!(node.file_names("plugins/disk.acme.io"), [""; 0]);
}

#[test]
fn flags_override_the_settings_of_the_config_file() {
    let node = TestNode::new();
    let config = r#"{
        "plugin_info": {
            "name": "file.acme.io",
            "vendor_version": "0",
            "manifest": { "a": "file", "b": "file" }
        },
        "plugin_capabilities": { "capabilities": [
            { "service": { "type": "CONTROLLER_SERVICE" } },
            { "service": { "type": "NODE_SERVICE" } }
        ] }
    }"#;
    fs::write(node.path("csi.json"), config).unwrap();
    let _driver =
        node.start_driver_with(&format!("--config {} --manifest b=flag", node.path("csi.json")));
    let info = run_cli(&format!("info -o json -e {}", node.socket())).json();
    let manifest = json!({ "a": "file", "b": "flag" });
    assert_eq!(
        info,
        json!({ "name": "disk.acme.io", "vendor_version": "1.2.3", "manifest": manifest })
    );
    let capabilities = run_cli(&format!("capabilities -o json -e {}", node.socket())).json();
    let controller = json!({ "service": { "type": "CONTROLLER_SERVICE" } });
    assert_eq!(capabilities["capabilities"], json!([controller]));
}

#[test]
fn the_json_response_of_an_identity_rpc_is_accepted_as_a_config_file() {
    for (response, command, expected) in [
        (
            r#"{"name": "a.acme.io", "vendor_version": "2", "manifest": {"url": "https://a"}}"#,
            "info",
            "https://a",
        ),
        (
            r#"{"capabilities": [{"service": {"type": "CONTROLLER_SERVICE"}}]}"#,
            "capabilities",
            "CONTROLLER",
        ),
        (r#"{"ready": true}"#, "probe", r#""ready": true"#),
        (r#"{"ready": false}"#, "probe", r#""ready": false"#),
    ] {
        let text = format!("// 示例\r\n{response}\r\n// the end: NOT_READY\r\n");
        check_config(&text).assert_exit(0, &["is valid"]);
        let node = TestNode::new();
        let file = node.path("response.json");
        let socket = node.socket();
        fs::write(&file, text).unwrap();
        let _driver = CliProcess::start(&format!("serve -e {socket} --config {file}"));
        wait_for(|| run_cli(&format!("{command} -e {socket} -o json")).stdout.contains(expected));
    }
}

#[test]
fn a_misspelled_key_in_a_json_config_file_is_named_in_the_error() {
    check_config(r#"{"name": "a.io", "vendor_verison": "1"}"#)
        .assert_exit(2, &["`vendor_verison`"]);
}
