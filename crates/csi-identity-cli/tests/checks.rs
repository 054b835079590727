//! The agent's checks, for a plugin whose Probe always says ready.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::cli_process::{Program, free_port, run, wait_for};
use crate::test_node::{Node, wait_for_state};

const FAST: &str = "interval: 50ms, failure_threshold: 1";

/// Replaces the file as the kubelet updates a ConfigMap, and returns its path.
fn configure(node: &Node, text: &str) -> String {
    let version = tempfile::tempdir_in(node.path("")).unwrap().keep();
    fs::write(version.join("config.yaml"), text).unwrap();
    symlink(version, node.path("..data_tmp")).unwrap();
    fs::rename(node.path("..data_tmp"), node.path("..data")).unwrap();
    _ = symlink("..data/config.yaml", node.path("config.yaml"));
    node.path("config.yaml")
}

fn agent(node: &Node, config: &str) -> Program {
    node.agent(&format!("--config {}", configure(node, config)))
}

fn sidecar(name: &str, flags: &str, config: &str) -> Program {
    Program::start_with(flags, |command| command.arg0(name).env("CSI_IDENTITY_CONFIG", config))
}

#[track_caller]
fn wait_until(program: &Program, path: &str, code: u16, text: &str) {
    wait_for(|| {
        let response = program.get(path);
        response.0 == code && response.1.contains(text)
    });
}

#[test]
fn a_failing_check_fails_only_readiness() {
    let node = Node::new();
    let _plugin = node.plugin();
    let port = free_port();
    let check = format!("name: array, tcp: \"127.0.0.1:{port}\", on_failure: error, {FAST}");
    let agent = agent(&node, &format!("checks: [{{{check}}}]"));
    // Pods need a registered plugin to terminate.
    let _kubelet = node.kubelet_for(&agent, "");
    wait_for_state(&agent, "registered");
    for is_open in [false, true, false] {
        let _array = is_open.then(|| TcpListener::bind(("127.0.0.1", port)).unwrap());
        match is_open {
            true => wait_until(&agent, "/readyz", 200, "ok"),
            false => wait_until(&agent, "/readyz", 503, "array: cannot connect to 127.0.0.1"),
        }
        let value = u8::from(is_open);
        wait_until(&agent, "/metrics", 200, &format!("csi_plugin_ready {value}"));
        wait_until(&agent, "/metrics", 200, &format!("passing{{check=\"array\"}} {value}"));
        for path in ["/healthz", "/livez", "/registrationz"] {
            assert_eq!(agent.get(path).0, 200, "{path}");
        }
    }
    assert!(agent.stderr().contains("on_failure: error restarts nothing"));
}

#[test]
fn a_check_that_passes_does_not_hide_the_plugins_probe() {
    let node = Node::new();
    let _plugin = node.starting_plugin();
    let agent = agent(&node, "checks: [{name: root, path: /}]");
    wait_until(&agent, "/metrics", 200, "csi_check_passing{check=\"root\"} 1");
    assert_eq!(agent.get("/readyz"), (503, "driver responded but is not ready".into()));
    wait_until(&agent, "/metrics", 200, "csi_plugin_ready 0");
}

#[test]
fn one_of_several_addresses_is_enough() {
    let node = Node::new();
    let _plugin = node.plugin();
    // It accepts connections and never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let hangs = silent.local_addr().unwrap();
    let [first, second] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let any_of =
        format!(r#"[{{http: "http://{hangs}"}}, {{tcp: "{first}"}}, {{tcp: "{second}"}}]"#);
    let agent = agent(
        &node,
        &format!("checks: [{{name: monitors, any_of: {any_of}, timeout: 1s, {FAST}}}]"),
    );
    for address in [&first, &second] {
        wait_until(&agent, "/readyz", 503, &format!("within 1s from {hangs}, and cannot connect"));
        let _monitor = TcpListener::bind(address).unwrap();
        wait_until(&agent, "/readyz", 200, "ok");
    }
}

#[test]
fn a_degraded_backend_leaves_the_plugin_ready() {
    let node = Node::new();
    let _plugin = node.plugin();
    let pool = node.path("pool");
    let check = format!("name: archive, path: {pool}, on_failure: degraded, {FAST}");
    let agent = agent(&node, &format!("checks: [{{{check}}}]"));
    wait_until(&agent, "/readyz?verbose", 200, &format!("\"faults\": \"archive: {pool}"));
    wait_until(&agent, "/metrics", 200, "csi_check_passing{check=\"archive\"} 0");
    wait_until(&agent, "/metrics", 200, "csi_plugin_ready 1");
    fs::create_dir(pool).unwrap();
    wait_for(|| !agent.get("/readyz?verbose").1.contains("faults"));
}

#[test]
fn checks_with_the_same_name_both_count() {
    let node = Node::new();
    let _plugin = node.plugin();
    let agent = agent(&node, "checks: [{name: pool, path: /}, {name: pool, path: /no/pool}]");
    wait_until(&agent, "/metrics", 200, "csi_check_passing{check=\"pool\"} 1");
    wait_until(&agent, "/readyz", 503, "pool (2): /no/pool");
}

#[test]
fn a_changed_file_applies_and_an_invalid_one_does_not() {
    let node = Node::new();
    let _plugin = node.plugin();
    let runs = node.path("runs");
    let kept = format!("{{name: kept, exec: [sh, -c, echo >>{runs}], interval: 1h, timeout: 20s}}");
    let agent = agent(&node, &format!("checks: [{kept}]"));
    wait_until(&agent, "/readyz", 200, "ok");

    configure(&node, &format!("checks: [{kept}, {{name: pool, path: /no/pool}}]"));
    wait_until(&agent, "/readyz", 503, "pool: /no/pool");
    for (invalid, error) in [("checks: [{name: pool, pth: /}]", "pth"), ("", "is empty")] {
        configure(&node, invalid);
        wait_for(|| agent.stderr().contains(error));
        wait_until(&agent, "/readyz?verbose", 503, "config.yaml is invalid");
        assert!(agent.get("/readyz").1.starts_with("pool: /no/pool"));
        assert!(agent.get("/metrics").1.contains("csi_identity_config_valid 0"));
    }

    configure(&node, &format!("checks: [{kept}]\ngate_on_readiness: true"));
    wait_until(&agent, "/metrics", 200, "csi_identity_config_valid 1");
    wait_until(&agent, "/readyz", 200, "ok");
    assert!(!agent.get("/metrics").1.contains("pool"));
    assert_eq!(fs::read_to_string(runs).unwrap(), "\n", "the unchanged check was started again");
}

#[test]
fn serve_follows_its_file_too() {
    let node = Node::new();
    let file = configure(&node, "checks: [{name: pool, path: /no/pool}]");
    let _plugin = node.plugin_with(&format!("--config {file}"));
    let probe = format!("probe -e {}", node.socket());
    assert_eq!(run(&probe).code, 1);
    configure(&node, "checks: [{name: pool, path: /}]");
    wait_for(|| run(&probe).code == 0);
    configure(&node, "probe: {ready: false}");
    wait_for(|| run(&probe).code == 1);
}

#[test]
fn an_invalid_file_prevents_the_start_only_if_the_flag_names_it() {
    let node = Node::new();
    let _plugin = node.plugin();
    let file = configure(&node, "checks: [{name: pool, pth: /}]");
    node.agent(&format!("--config {file}")).wait().expect(2, &["pth"]);

    // The address is as Huawei's chart writes it.
    let flags = format!("--csi-address={} --http-endpoint=[127.0.0.1]:PORT", node.socket());
    let livenessprobe = sidecar("livenessprobe", &flags, &file);
    wait_until(&livenessprobe, "/healthz?verbose", 200, "config.yaml is invalid");
    assert!(livenessprobe.stderr().contains("pth"));
    configure(&node, "checks: [{name: pool, path: /no/pool}]");
    wait_until(&livenessprobe, "/readyz", 503, "pool: /no/pool");
    assert_eq!(livenessprobe.get("/healthz"), (200, "ok".into()));
}

#[test]
fn keys_for_serve_are_named() {
    let node = Node::new();
    let agent = agent(&node, "while_starting: error\nchecks: []");
    wait_for(|| agent.stderr().contains("while_starting has no effect"));
}

#[test]
fn mistakes_in_checks_say_what_to_write() {
    let node = Node::new();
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
        let file = configure(&node, &format!("checks: [{{name: array, {check}}}]"));
        run(&format!("config check {file}")).expect(2, &[expected]);
    }
}

#[test]
fn a_check_without_a_result_hides_no_failure() {
    let node = Node::new();
    let _plugin = node.plugin();
    let slow = "{name: slow, path: /, interval: 1h, success_threshold: 2}";
    let agent = agent(&node, &format!("checks: [{slow}, {{name: pool, path: /no/pool}}]"));
    wait_until(&agent, "/metrics", 200, "csi_plugin_ready 0");
}

#[test]
fn renaming_a_failing_check_does_not_make_the_plugin_ready() {
    let node = Node::new();
    let _plugin = node.plugin();
    let agent = agent(&node, "checks: [{name: old, path: /no/pool}]");
    wait_until(&agent, "/readyz", 503, "old: /no/pool");
    configure(&node, "checks: [{name: new, exec: [sleep, '30'], timeout: 1m}]");
    wait_until(&agent, "/readyz", 503, "new: not checked yet");
    configure(&node, "checks:\n# - {name: new, path: /no/pool}\n");
    wait_until(&agent, "/readyz", 200, "ok");
    agent.stop().expect(0, &[]);
}

#[test]
fn a_manifest_may_look_like_a_huge_number() {
    let node = Node::new();
    let file = configure(&node, "plugin_info: {manifest: {commit: 1234e567}}");
    run(&format!("config check {file}")).expect(0, &["is valid"]);
}

#[test]
fn a_busy_array_that_redirects_passes_and_is_not_flooded() {
    let node = Node::new();
    let _plugin = node.plugin();
    let array = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/redfish/v1/$metadata", array.local_addr().unwrap());
    let (sender, requests) = mpsc::channel();
    thread::spawn(move || {
        for mut stream in array.incoming().flatten() {
            _ = stream.read(&mut [0; 1024]);
            _ = sender.send(std::time::Instant::now());
            thread::sleep(Duration::from_secs(2));
            _ = stream.write_all(b"HTTP/1.0 302 Found\r\nlocation: /login\r\n\r\n");
        }
    });
    let agent = agent(&node, &format!("checks: [{{name: array, http: '{url}', interval: 0s}}]"));
    wait_until(&agent, "/readyz", 200, "ok");
    let [first, second] = [(); 2].map(|()| requests.recv_timeout(Duration::from_secs(30)).unwrap());
    assert!(second - first > Duration::from_secs(3));
}

#[test]
fn health_fails_after_the_socket_is_deleted() {
    let node = Node::new();
    let _plugin = node.plugin();
    // `serve` would restore its own path.
    let socket = node.path("second-name.sock");
    fs::hard_link(node.socket(), &socket).unwrap();
    let agent = Program::start(&format!("agent -e {socket} --http-endpoint 127.0.0.1:PORT"));
    wait_until(&agent, "/healthz", 200, "ok");
    fs::remove_file(socket).unwrap();
    assert_eq!(["/healthz", "/livez", "/readyz"].map(|path| agent.get(path).0), [500, 503, 503]);
}

#[test]
fn serve_registers_again_at_once_after_an_edit() {
    let node = Node::new();
    let (file, flags) = (configure(&node, "checks: []"), node.registration_flags());
    let plugin = node.plugin_with(&format!("--config {file} --node-id a {flags}"));
    configure(&node, "probe: {ready: false}");
    wait_for(|| plugin.stderr().contains("registering it anyway"));
    assert!(!plugin.stderr().contains("not ready yet"));
}
