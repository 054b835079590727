//! Tests that the Probe of `serve` reflects each kind of check in the configuration file.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::thread;

use crate::cli_process::{free_port, run_cli, wait_for};
use crate::test_node::TestNode;

/// Starts a driver with this readiness check. Then uses `set_backend_up` to make the check's target
/// work, fail and work again, and asserts that Probe reports ready, not ready and ready.
fn assert_probe_tracks_backend(node: &TestNode, check: &str, mut set_backend_up: impl FnMut(bool)) {
    let timing = "interval: 100ms, failure_threshold: 1";
    let _driver =
        node.start_driver_with_config(&format!("checks: [{{name: backend, {check}, {timing}}}]"));
    let probe = format!("probe -e {}", node.socket());
    let is_error = check.contains("on_failure: error");
    let failure_text =
        if is_error { "FAILED_PRECONDITION: NOT_READY: backend" } else { "not ready" };
    for (is_up, expected) in [(true, "ready"), (false, failure_text), (true, "ready")] {
        set_backend_up(is_up);
        wait_for(|| {
            let output = run_cli(&probe);
            output.code == i32::from(!is_up) && output.stdout.starts_with(expected)
        });
    }
}

#[test]
fn driver_readiness_depends_on_whether_the_tcp_readiness_check_can_connect() {
    let port = free_port();
    let mut listener = None;
    assert_probe_tracks_backend(&TestNode::new(), &format!("tcp: \"127.0.0.1:{port}\""), |is_up| {
        listener = is_up.then(|| TcpListener::bind(("127.0.0.1", port)).unwrap());
    });
}

#[test]
fn driver_readiness_depends_on_whether_the_http_readiness_check_gets_status_200() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    let node = TestNode::new();
    let status = node.path("status");
    fs::write(&status, "500").unwrap();
    let file = status.clone();
    thread::spawn(move || {
        for stream in server.incoming() {
            let mut stream = stream.unwrap();
            let _ = stream.read(&mut [0; 1024]);
            let Ok(status) = fs::read_to_string(&file) else { return };
            let _ = write!(stream, "HTTP/1.1 {status} x\r\ncontent-length: 2\r\n\r\nok");
        }
    });
    assert_probe_tracks_backend(
        &node,
        &format!("http: {{url: \"http://{address}/health\", body: ok}}"),
        |is_up| {
            fs::write(&status, if is_up { "200" } else { "503" }).unwrap();
        },
    );
}

#[test]
fn driver_readiness_depends_on_whether_a_configured_command_succeeds_or_a_configured_file_exists() {
    for check in ["exec: [test, -e, FILE]", "path: FILE", "path: FILE, on_failure: error"] {
        let node = TestNode::new();
        let file = node.path("ready");
        assert_probe_tracks_backend(&node, &check.replace("FILE", &file), |is_up| {
            let _ = if is_up { fs::write(&file, "") } else { fs::remove_file(&file) };
        });
    }
}

#[test]
fn driver_readiness_depends_on_whether_the_configured_filesystem_is_mounted() {
    let node = TestNode::new();
    let link = node.path("mounted");
    assert_probe_tracks_backend(
        &node,
        &format!("mount: {{path: {link}, fs_type: proc}}"),
        |is_up| {
            let _ = fs::remove_file(&link);
            symlink(if is_up { "/proc" } else { "/" }, &link).unwrap();
        },
    );
}

#[test]
fn driver_readiness_depends_on_whether_the_configured_grpc_backend_is_running() {
    for service in ["csi", "health"] {
        let node = TestNode::new();
        let backend = TestNode::new();
        let mut driver = None;
        let socket = backend.socket();
        assert_probe_tracks_backend(
            &node,
            &format!("grpc: {{endpoint: {socket}, service: {service}}}"),
            |is_up| {
                driver = is_up.then(|| backend.start_driver_with("--grpc-health"));
            },
        );
    }
}

#[test]
fn the_config_file_decides_whether_probe_returns_not_ready_or_an_error_while_the_driver_starts() {
    const CHECK: &str = "checks: [{name: pool, path: /no/pool}]";
    for (config, response) in [
        ("probe: {ready: true}", "ready"),
        ("probe: {ready: false}", "not ready"),
        (CHECK, "not ready"),
        (&format!("{CHECK}\nstartup_timeout: 50ms"), "FAILED_PRECONDITION: NOT_READY"),
        (&format!("{CHECK}\nwhile_starting: error"), "FAILED_PRECONDITION: NOT_READY"),
    ] {
        let node = TestNode::new();
        let _driver = node.start_driver_with_config(config);
        wait_for(|| run_cli(&format!("probe -e {}", node.socket())).stdout.starts_with(response));
    }
}
