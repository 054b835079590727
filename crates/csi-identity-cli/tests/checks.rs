//! Tests the readiness checks of the configuration file in the agent, and the reloading of the
//! file.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::cli_process::{CliProcess, HttpResponse, WAIT_TIMEOUT, free_port, run_cli, wait_for};
use crate::test_node::{TestNode, wait_for_registration_state};

/// The YAML settings that make a readiness check run often, and count as failed after one failed
/// attempt.
const FAST_TIMING: &str = "interval: 50ms, failure_threshold: 1";

/// Replaces the test's configuration file by swapping a symlink, as the kubelet does for a
/// ConfigMap. Returns the path of the file.
fn write_config(node: &TestNode, text: &str) -> String {
    let version_directory = tempfile::tempdir_in(node.path("")).unwrap().keep();
    fs::write(version_directory.join("config.yaml"), text).unwrap();
    symlink(version_directory, node.path("..data_tmp")).unwrap();
    fs::rename(node.path("..data_tmp"), node.path("..data")).unwrap();
    _ = symlink("..data/config.yaml", node.path("config.yaml"));
    node.path("config.yaml")
}

fn start_agent_with_config(node: &TestNode, config: &str) -> CliProcess {
    node.start_agent(&format!("--config {}", write_config(node, config)))
}

/// Starts the binary under the name of a sidecar, with `$CSI_IDENTITY_CONFIG` set to the path
/// `config`.
fn start_sidecar(name: &str, flags: &str, config: &str) -> CliProcess {
    CliProcess::start_with(flags, |command| command.arg0(name).env("CSI_IDENTITY_CONFIG", config))
}

/// Waits until a GET request for `path` returns this status code and a body that contains `text`.
#[track_caller]
fn wait_for_response(process: &CliProcess, path: &str, code: u16, text: &str) {
    wait_for(|| {
        let response = process.http_get(path);
        response.status == code && response.body.contains(text)
    });
}

#[test]
fn a_failing_readiness_check_fails_the_readyz_endpoint_but_not_healthz_or_livez() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let port = free_port();
    let check = format!("name: array, tcp: \"127.0.0.1:{port}\", on_failure: error, {FAST_TIMING}");
    let agent = start_agent_with_config(&node, &format!("checks: [{{{check}}}]"));
    // The driver must be registered despite the failing check, or its pods could not terminate.
    let _kubelet = node.start_kubelet_for(&agent, "");
    wait_for_registration_state(&agent, "registered");
    for is_open in [false, true, false] {
        let _array = is_open.then(|| TcpListener::bind(("127.0.0.1", port)).unwrap());
        if is_open {
            wait_for_response(&agent, "/readyz", 200, "ok");
        } else {
            wait_for_response(&agent, "/readyz", 503, "array: cannot connect to 127.0.0.1");
        }
        let value = u8::from(is_open);
        wait_for_response(&agent, "/metrics", 200, &format!("csi_plugin_ready {value}"));
        wait_for_response(&agent, "/metrics", 200, &format!("passing{{check=\"array\"}} {value}"));
        for path in ["/healthz", "/livez", "/registrationz"] {
            assert_eq!(agent.http_get(path).status, 200, "{path}");
        }
    }
    assert!(agent.stderr().contains("on_failure: error restarts nothing"));
}

#[test]
fn readyz_endpoint_fails_if_probe_reports_not_ready_even_though_all_configured_checks_pass() {
    let node = TestNode::new();
    let _driver = node.start_unready_driver();
    let agent = start_agent_with_config(&node, "checks: [{name: root, path: /}]");
    wait_for_response(&agent, "/metrics", 200, "csi_check_passing{check=\"root\"} 1");
    assert_eq!(
        agent.http_get("/readyz"),
        HttpResponse { status: 503, body: "driver responded but is not ready".into() }
    );
    wait_for_response(&agent, "/metrics", 200, "csi_plugin_ready 0");
}

#[test]
fn a_readiness_check_with_several_alternatives_passes_if_one_alternative_passes() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    // This server accepts connections and never responds.
    let unresponsive_server = TcpListener::bind("127.0.0.1:0").unwrap();
    let unresponsive = unresponsive_server.local_addr().unwrap();
    let first = format!("127.0.0.1:{}", free_port());
    let second = format!("127.0.0.1:{}", free_port());
    let any_of =
        format!(r#"[{{http: "http://{unresponsive}"}}, {{tcp: "{first}"}}, {{tcp: "{second}"}}]"#);
    let agent = start_agent_with_config(
        &node,
        &format!("checks: [{{name: monitors, any_of: {any_of}, timeout: 1s, {FAST_TIMING}}}]"),
    );
    for address in [&first, &second] {
        wait_for_response(
            &agent,
            "/readyz",
            503,
            &format!("within 1s from {unresponsive}, and cannot connect"),
        );
        let _monitor = TcpListener::bind(address).unwrap();
        wait_for_response(&agent, "/readyz", 200, "ok");
    }
}

#[test]
fn a_failing_readiness_check_that_is_configured_as_optional_leaves_the_driver_ready() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let pool = node.path("pool");
    let check = format!("name: archive, path: {pool}, on_failure: degraded, {FAST_TIMING}");
    let agent = start_agent_with_config(&node, &format!("checks: [{{{check}}}]"));
    wait_for_response(&agent, "/readyz?verbose", 200, &format!("\"faults\": \"archive: {pool}"));
    wait_for_response(&agent, "/metrics", 200, "csi_check_passing{check=\"archive\"} 0");
    wait_for_response(&agent, "/metrics", 200, "csi_plugin_ready 1");
    fs::create_dir(pool).unwrap();
    wait_for(|| !agent.http_get("/readyz?verbose").body.contains("faults"));
}

#[test]
fn two_readiness_checks_with_the_same_name_must_both_pass_for_the_driver_to_be_ready() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let agent = start_agent_with_config(
        &node,
        "checks: [{name: pool, path: /}, {name: pool, path: /no/pool}]",
    );
    wait_for_response(&agent, "/metrics", 200, "csi_check_passing{check=\"pool\"} 1");
    wait_for_response(&agent, "/readyz", 503, "pool (2): /no/pool");
}

#[test]
fn agent_command_applies_a_valid_edit_of_its_config_file_and_ignores_an_invalid_edit() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let runs = node.path("runs");
    let kept = format!("{{name: kept, exec: [sh, -c, echo >>{runs}], interval: 1h, timeout: 20s}}");
    let agent = start_agent_with_config(&node, &format!("checks: [{kept}]"));
    wait_for_response(&agent, "/readyz", 200, "ok");

    write_config(&node, &format!("checks: [{kept}, {{name: pool, path: /no/pool}}]"));
    wait_for_response(&agent, "/readyz", 503, "pool: /no/pool");
    for (invalid, error) in [("checks: [{name: pool, pth: /}]", "pth"), ("", "is empty")] {
        write_config(&node, invalid);
        wait_for(|| agent.stderr().contains(error));
        wait_for_response(&agent, "/readyz?verbose", 503, "config.yaml is invalid");
        assert!(agent.http_get("/readyz").body.starts_with("pool: /no/pool"));
        wait_for_response(&agent, "/metrics", 200, "csi_identity_config_valid 0");
    }

    write_config(&node, &format!("checks: [{kept}]\ngate_on_readiness: true"));
    wait_for_response(&agent, "/metrics", 200, "csi_identity_config_valid 1");
    wait_for_response(&agent, "/readyz", 200, "ok");
    wait_for(|| !agent.http_get("/metrics").body.contains("pool"));
    assert_eq!(fs::read_to_string(runs).unwrap(), "\n", "the unchanged check was started again");
}

#[test]
fn serve_command_reloads_its_config_file_after_an_edit() {
    let node = TestNode::new();
    let file = write_config(&node, "checks: [{name: pool, path: /no/pool}]");
    let _driver = node.start_driver_with(&format!("--config {file}"));
    let probe = format!("probe -e {}", node.socket());
    assert_eq!(run_cli(&probe).code, 1);
    write_config(&node, "checks: [{name: pool, path: /}]");
    wait_for(|| run_cli(&probe).code == 0);
    write_config(&node, "probe: {ready: false}");
    wait_for(|| run_cli(&probe).code == 1);
}

#[test]
fn an_invalid_config_file_is_fatal_for_the_agent_command_if_given_with_the_config_flag() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let file = write_config(&node, "checks: [{name: pool, pth: /}]");
    node.start_agent(&format!("--config {file}")).wait().assert_exit(2, &["pth"]);

    // Huawei's chart writes the IPv4 address in brackets like this.
    let flags = format!("--csi-address={} --http-endpoint=[127.0.0.1]:PORT", node.socket());
    let livenessprobe = start_sidecar("livenessprobe", &flags, &file);
    wait_for_response(&livenessprobe, "/healthz?verbose", 200, "config.yaml is invalid");
    assert!(livenessprobe.stderr().contains("pth"));
    write_config(&node, "checks: [{name: pool, path: /no/pool}]");
    wait_for_response(&livenessprobe, "/readyz", 503, "pool: /no/pool");
    assert_eq!(livenessprobe.http_get("/healthz"), HttpResponse { status: 200, body: "ok".into() });
}

#[test]
fn an_agent_that_has_never_read_a_valid_config_file_is_not_ready_but_is_live_and_registers() {
    for text in [Some("checks: [{name: pool, pth: /}]"), Some("checks: ["), Some(""), None] {
        let node = TestNode::new();
        let _driver = node.start_driver();
        let file = text.map_or(node.path("config.yaml"), |text| write_config(&node, text));
        let flags = format!("{} --http-endpoint=127.0.0.1:PORT", node.registration_flags());
        let agent =
            start_sidecar("csi-identity", &format!("agent -e {} {flags}", node.socket()), &file);
        wait_for_response(&agent, "/readyz", 503, "config.yaml has not been valid since the start");
        let _kubelet = node.start_kubelet_for(&agent, "");
        wait_for_registration_state(&agent, "registered");
        for path in ["/healthz", "/livez", "/registrationz"] {
            assert_eq!(agent.http_get(path).status, 200, "{path}");
        }

        // The agent must not be ready between the repair and the first result of the file's check.
        write_config(&node, "checks: [{name: pool, exec: [sleep, '60'], timeout: 50s}]");
        wait_for_response(&agent, "/readyz", 503, "pool: not checked yet");
        write_config(&node, "checks: []");
        wait_for_response(&agent, "/readyz", 200, "ok");
        write_config(&node, "checks: [");
        wait_for_response(&agent, "/readyz?verbose", 200, "config.yaml is invalid");
    }
}

#[test]
fn a_registrar_follows_publish_identity_in_an_invalid_config_file_so_that_status_shows_the_reason()
{
    for text in [
        r#"{"chekcs": [], "publish_identity": true}"#,
        "checks: [\npublish_identity: true",
        "gate_on_readiness: maybe\npublish_identity: true",
    ] {
        let node = TestNode::new();
        let _driver = node.start_driver();
        let file = write_config(&node, text);
        let args = format!("agent -e {} {}", node.socket(), node.registration_flags());
        let agent = start_sidecar("csi-identity", &args, &file);
        wait_for(|| agent.stderr().contains("no API server: --publish-identity"));
    }
}

#[test]
fn agent_command_warns_if_a_grpc_check_asks_for_both_probe_and_a_health_service() {
    let node = TestNode::new();
    let grpc = format!("{{endpoint: {}, service: csi, health_service: db}}", node.socket());
    let agent = start_agent_with_config(&node, &format!("checks: [{{name: db, grpc: {grpc}}}]"));
    wait_for(|| agent.stderr().contains("service: csi has no effect"));
}

#[test]
fn agent_command_warns_about_config_keys_that_are_meant_for_the_serve_command() {
    let node = TestNode::new();
    let agent = start_agent_with_config(&node, "while_starting: error\nchecks: []");
    wait_for(|| agent.stderr().contains("while_starting has no effect"));
}

#[test]
fn config_check_command_rejects_an_invalid_readiness_check_and_says_what_is_expected() {
    let node = TestNode::new();
    for (check, expected) in [
        ("tcp: [a:1, b:1]", "any_of: [{tcp: FIRST}, {tcp: SECOND}]"),
        ("http: {url: 'https://a', server_name: 'a:8088'}", "without a port"),
        ("tcp: '$(NOT_SET):2049'", "NOT_SET is not set"),
        ("http: 'http://${NOT_SET}/'", "NOT_SET is not set"),
        ("path: '/$(NOT_SET)'", "NOT_SET is not set"),
        ("tcp: '$HOST_IP:2049'", "$(VARIABLE)"),
        ("tcp: '192.0.2.300:2049'", "an IP address"),
        ("tcp: 'a:0'", "a port from 1"),
        ("path: ''", "expected a path"),
        ("path: /, timeout: 0s", "above 0"),
        ("http: {url: 'http://a', status: 2000}", "from 200 to 599"),
        ("http: {url: 'https://a', ca_file: config.yaml}", "expected a certificate"),
        ("exec: ['']", "expected a command"),
        ("http: {url: 'https://a', server_name: '*.acme.io'}", "wildcard"),
        ("http: {url: 'http://a', status: 204, body: ok}", "has no body"),
        ("any_of: []", "at least one entry"),
        ("any_of: [{tcp: 'a:1', path: /}]", "in each entry of any_of"),
        ("any_of: [{tcp: 'a:1', interval: 1s}]", "interval"),
        ("path: /, any_of: [{tcp: 'a:1'}]", "expected one of"),
        ("http: {url: 'http://a', ca_file: /ca.crt}", "need an https:// URL"),
        ("http: {url: 'https://a', ca_file: /ca.crt, insecure_skip_verify: true}", "got both"),
    ] {
        let file = write_config(&node, &format!("checks: [{{name: array, {check}}}]"));
        run_cli(&format!("config check {file}")).assert_exit(2, &[expected]);
    }
}

#[test]
fn configuration_errors_do_not_quote_the_value_of_an_environment_variable() {
    let node = TestNode::new();
    let check = |target: &str| format!("checks: [{{name: array, {target}}}]");
    let driver = |rest: &str| format!("plugin_info: {{name: a.io, vendor_version: '1'}}\n{rest}");
    for (config, value, expected) in [
        (check("http: 'https://admin:${VALUE}@array/'"), "s3cr3t", "no user name or password"),
        (check("http: 'https://admin:${VALUE}@array/'"), "1/s3cr3t", "no user name or password"),
        (check("http: '${VALUE}'"), "https://admin:s3cr3t@array/", "user name or password"),
        (check("http: 'ftp://array/${VALUE}'"), "s3cr3t", "ftp://array/${VALUE}"),
        (check("http: 'http://${VALUE}/'"), "s3cr3t!", "got \"${VALUE}\""),
        (check("tcp: '$(VALUE)'"), "s3cr3t", "\"$(VALUE)\": expected host:port"),
        (check("grpc: '${VALUE}'"), "unix://s3cr3t", "invalid endpoint \"${VALUE}\""),
        (check("http: {url: 'https://a', ca_file: '${VALUE}'}"), "/s3cr3t", "${VALUE} does not"),
        (driver("node: {node_id: $VALUE}"), &"s3cr3t".repeat(50), "node ID \"$VALUE\""),
        (driver("node: {accessible_topology: {segments: {a: $VALUE}}}"), "s3cr3t!", "\"$VALUE\""),
        ("{name: a.io, vendor_version: $VALUE}".into(), &"s3cr3t".repeat(50), "\"$VALUE\""),
    ] {
        let args = format!("config check {}", write_config(&node, &config));
        let output = CliProcess::start_with(&args, |command| command.env("VALUE", value)).wait();
        let text = output.stdout + &output.stderr;
        assert!(text.contains(expected) && !text.contains("s3cr3t"), "{config}: {text}");
    }
}

#[test]
fn failed_checks_show_an_environment_variable_instead_of_its_value() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let address = format!("127.0.0.1:{}", free_port());
    let config = "checks:
      - {name: tcp, tcp: '${ADDRESS}'}
      - {name: query, http: 'http://${ADDRESS}/health?token=${TOKEN}'}
      - {name: url, any_of: [{path: /no/file}, {http: '${URL}'}]}
      - {name: ca, http: {url: 'https://${ADDRESS}/', ca_file: '/no/${TOKEN}'}}
      - {name: path, path: '/no/${TOKEN}'}
      - {name: mount, mount: '/no/${TOKEN}'}
      - {name: grpc, grpc: 'unix:///${TOKEN}/csi.sock'}";
    let config = write_config(&node, config);
    let args = format!("agent -vv -e {} --http-endpoint 127.0.0.1:PORT -c {config}", node.socket());
    let agent = CliProcess::start_with(&args, |command| {
        let command = command.env("ADDRESS", &address).env("TOKEN", "s3cr3t");
        command.env("URL", format!("http://{address}/s3cr3t"))
    });
    wait_for(|| agent.stderr().matches("check failed").count() == 7);
    wait_for_response(&agent, "/readyz", 503, "tcp: cannot connect to ${ADDRESS}");
    wait_for_response(&agent, "/readyz", 503, "path: /no/${TOKEN}: No such file");
    let responses = ["/readyz?verbose", "/metrics"].map(|path| agent.http_get(path).body);
    let shown = agent.stderr() + &responses.concat();
    assert!(!shown.contains("s3cr3t") && !shown.contains(&address), "{shown}");
}

#[test]
fn metrics_report_not_ready_if_one_readiness_check_fails_while_another_has_no_result_yet() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let slow = "{name: slow, path: /, interval: 1h, success_threshold: 2}";
    let agent = start_agent_with_config(
        &node,
        &format!("checks: [{slow}, {{name: pool, path: /no/pool}}]"),
    );
    wait_for_response(&agent, "/metrics", 200, "csi_plugin_ready 0");
}

#[test]
fn replacing_a_failing_readiness_check_keeps_the_driver_unready_until_the_new_check_has_run() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let agent = start_agent_with_config(&node, "checks: [{name: old, path: /no/pool}]");
    wait_for_response(&agent, "/readyz", 503, "old: /no/pool");
    write_config(&node, "checks: [{name: new, exec: [sleep, '30'], timeout: 1m}]");
    wait_for_response(&agent, "/readyz", 503, "new: not checked yet");
    write_config(&node, "checks:\n# - {name: new, path: /no/pool}\n");
    wait_for_response(&agent, "/readyz", 200, "ok");
    agent.stop().assert_exit(0, &[]);
}

#[test]
fn a_commit_hash_in_the_config_file_is_accepted_even_if_the_hash_looks_like_a_huge_float() {
    let node = TestNode::new();
    let file = write_config(&node, "plugin_info: {manifest: {commit: 1234e567}}");
    run_cli(&format!("config check {file}")).assert_exit(0, &["is valid"]);
}

#[test]
fn an_http_readiness_check_passes_if_the_server_responds_slowly_with_status_302() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let array = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/redfish/v1/$metadata", array.local_addr().unwrap());
    let start = Instant::now();
    let (sender, requests) = mpsc::channel();
    thread::spawn(move || {
        for mut stream in array.incoming().flatten() {
            _ = stream.read(&mut [0; 1024]);
            _ = sender.send(Instant::now());
            thread::sleep(Duration::from_secs(2));
            _ = stream.write_all(b"HTTP/1.0 302 Found\r\nlocation: /login\r\n\r\n");
        }
    });
    let agent = start_agent_with_config(
        &node,
        &format!("checks: [{{name: array, http: '{url}', interval: 0s}}]"),
    );
    wait_for_response(&agent, "/readyz", 200, "ok");
    requests.recv_timeout(WAIT_TIMEOUT).unwrap();
    let second = requests.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert!(second - start > Duration::from_secs(3));
}

#[test]
fn all_health_endpoints_fail_after_the_driver_socket_is_deleted() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    // The test uses a hard link, because `serve` would recreate the socket at its own path.
    let socket = node.path("second-name.sock");
    fs::hard_link(node.socket(), &socket).unwrap();
    let agent = CliProcess::start(&format!("agent -e {socket} --http-endpoint 127.0.0.1:PORT"));
    wait_for_response(&agent, "/healthz", 200, "ok");
    fs::remove_file(socket).unwrap();
    assert_eq!(
        ["/healthz", "/livez", "/readyz"].map(|path| agent.http_get(path).status),
        [500, 503, 503]
    );
}

#[test]
fn serve_command_registers_an_unready_driver_with_the_kubelet_after_the_config_file_is_edited() {
    let node = TestNode::new();
    let file = write_config(&node, "checks: []");
    let flags = node.registration_flags();
    let driver = node.start_driver_with(&format!("--config {file} --node-id a {flags}"));
    wait_for(|| fs::exists(node.registration_socket()).unwrap());
    write_config(&node, "probe: {ready: false}");
    wait_for(|| driver.stderr().contains("registering it anyway"));
    assert!(!driver.stderr().contains("not ready yet"));
}
