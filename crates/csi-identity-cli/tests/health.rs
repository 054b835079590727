//! Tests the agent's HTTP endpoints for health, registration and metrics.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::cli_process::{CliProcess, HttpResponse, wait_for};
use crate::test_node::{TestNode, wait_for_registration_state};

/// Asserts the HTTP status codes that a running `csi-identity agent` returns for `/healthz`,
/// `/livez` and `/readyz`.
fn assert_health_statuses(agent: &CliProcess, healthz: u16, livez: u16, readyz: u16) {
    let codes = ["/healthz", "/livez", "/readyz"].map(|path| agent.http_get(path).status);
    assert_eq!(codes, [healthz, livez, readyz]);
}

#[test]
fn the_status_codes_of_the_http_health_endpoints_follow_the_state_of_the_driver() {
    let node = TestNode::new();
    let agent = CliProcess::start(&format!(
        "agent -e {} --http-endpoint 127.0.0.1:PORT --probe-timeout 20s",
        node.socket()
    ));
    assert_health_statuses(&agent, 500, 503, 503);
    {
        let _driver = node.start_driver();
        assert_health_statuses(&agent, 200, 200, 200);
        assert_eq!(agent.http_get("/healthz").body.trim(), "ok");
    }
    // The driver was killed, so its socket still exists, but nothing listens.
    assert_health_statuses(&agent, 500, 503, 503);
    assert!(agent.http_get("/healthz").body.contains(&node.socket()));
    {
        let _driver = node.start_unready_driver();
        assert_health_statuses(&agent, 500, 200, 503);
    }
    {
        // This driver uses an error only to say that it is still starting, so /livez passes.
        let _driver = node.start_failing_driver();
        assert_health_statuses(&agent, 500, 200, 503);
        assert!(agent.http_get("/healthz").body.contains("NOT_READY"));
    }
    {
        let config = "checks: [{name: pool, path: /no/pool}]\nstartup_timeout: 1ms";
        let _driver = node.start_driver_with_config(config);
        wait_for(|| agent.http_get("/livez").status == 503);
        assert_health_statuses(&agent, 500, 503, 503);
    }
    let driver = node.start_driver();
    assert_health_statuses(&agent, 200, 200, 200);
    driver.stop();
    assert_health_statuses(&agent, 500, 503, 503);
    assert_eq!(agent.http_get("/registrationz").status, 404);
    assert_eq!(agent.http_get("/nope").status, 404);
}

#[test]
fn registrationz_endpoint_fails_until_the_kubelet_has_registered_the_driver() {
    let node = TestNode::new();
    let agent = node.start_agent("");
    wait_for_registration_state(&agent, "waiting_for_plugin");
    assert_eq!(agent.http_get("/registrationz").status, 404);
    let _driver = node.start_driver();
    wait_for_registration_state(&agent, "waiting_for_kubelet");
    assert_eq!(agent.http_get("/registrationz").status, 503);
    let _kubelet = node.start_kubelet("");
    wait_for_registration_state(&agent, "registered");
    assert_eq!(agent.http_get("/registrationz").status, 200);
}

#[test]
fn metrics_show_the_registration_state_and_whether_the_driver_responds() {
    let node = TestNode::new();
    let agent = node.start_agent("--metrics-path /numbers");
    // This returns whether one line of the metrics contains all the parts.
    let has_metric = |parts: &[&str]| {
        let HttpResponse { status, body: metrics } = agent.http_get("/numbers");
        assert_eq!(status, 200);
        metrics.lines().any(|line| parts.iter().all(|part| line.contains(part)))
    };
    wait_for(|| has_metric(&["csi_registration_state{", "\"waiting_for_plugin\"", "} 1"]));
    let driver = node.start_driver();
    let kubelet = node.start_kubelet("");
    kubelet.wait_for_event("registered", 1);
    assert_eq!(agent.http_get("/healthz").status, 200);
    wait_for(|| has_metric(&["csi_registration_state{", "\"registered\"", "} 1"]));
    assert!(has_metric(&["csi_registration_state{", "\"waiting_for_plugin\"", "} 0"]));
    assert!(has_metric(&["csi_plugin_answering 1"]));
    assert!(has_metric(&["csi_probe_duration_seconds_count "]));
    assert!(has_metric(&["csi_identity_build_info{"]));
    let probes =
        ["csi_sidecar_operations_seconds_count{", "\"disk.acme.io\"", "\"OK\"", "/Probe\""];
    wait_for(|| has_metric(&probes));
    driver.stop();
    assert_eq!(agent.http_get("/healthz").status, 500);
    assert!(has_metric(&["csi_plugin_answering 0"]));
    assert_eq!(agent.http_get("/metrics").status, 404);
}

#[test]
fn agent_and_serve_commands_exit_with_2_and_leave_no_socket_if_the_http_port_is_in_use() {
    let node = TestNode::new();
    let occupied_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = occupied_port.local_addr().unwrap().to_string();
    let http = format!("--http-endpoint {address}");
    let port = address.rsplit(':').next().unwrap();
    let socket = node.socket();
    let registration = node.registration_flags();
    CliProcess::start(&format!("agent -e {socket} {registration} {http}"))
        .wait()
        .assert_exit(2, &[port]);
    let serve = format!("serve -e {socket} --name disk.acme.io --vendor-version 1 {http}");
    CliProcess::start(&serve).wait().assert_exit(2, &[port]);
    assert_eq!(node.file_names("plugins/disk.acme.io"), [""; 0]);
}

#[test]
fn healthz_responds_while_other_clients_hold_400_connections() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let agent = node.start_agent("");
    assert_eq!(agent.http_get("/healthz").status, 200);
    let connect = || TcpStream::connect(("127.0.0.1", agent.port())).unwrap();
    // The clients send nothing, send an unfinished request, or stay connected after a request.
    for request in ["", "GET /healthz HTTP/1.1\r\n", "GET /none HTTP/1.1\r\nhost: node\r\n\r\n"] {
        let start = Instant::now();
        let mut clients = Vec::from_iter((0..400).map(|_| connect()));
        // Writes may fail, because the agent has already closed some of the connections.
        for client in &mut clients {
            _ = client.write_all(request.as_bytes());
        }
        assert_eq!(agent.http_get("/healthz").status, 200);
        // The response must not depend on the idle timeout, which closes connections after 10 s.
        assert!(start.elapsed() < Duration::from_secs(10), "{request:?}");
    }
}
