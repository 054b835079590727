//! Tests the agent's HTTP endpoints for health, registration and metrics.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::cli_process::{CliProcess, wait_for};
use crate::test_node::{TestNode, wait_for_registration_state};

/// Asserts the HTTP status codes that the agent returns for `/healthz`, `/livez` and `/readyz`.
fn assert_health_statuses(agent: &CliProcess, healthz: u16, livez: u16, readyz: u16) {
    let codes = ["/healthz", "/livez", "/readyz"].map(|path| agent.http_get(path).0);
    assert_eq!(codes, [healthz, livez, readyz]);
}

#[test]
fn health_status_codes_distinguish_ready_starting_failing_and_stopped_drivers() {
    let node = TestNode::new();
    let agent = CliProcess::start(&format!(
        "agent -e {} --http-endpoint 127.0.0.1:PORT --probe-timeout 20s",
        node.socket()
    ));
    assert_health_statuses(&agent, 500, 503, 503);
    {
        let _plugin = node.start_driver();
        assert_health_statuses(&agent, 200, 200, 200);
        assert_eq!(agent.http_get("/healthz").1.trim(), "ok");
    }
    // Its socket is still there, but nothing listens.
    assert_health_statuses(&agent, 500, 503, 503);
    assert!(agent.http_get("/healthz").1.contains(&node.socket()));
    {
        let _plugin = node.start_unready_driver();
        assert_health_statuses(&agent, 500, 200, 503);
    }
    {
        // It only says this way that it is starting.
        let _plugin = node.start_failing_driver();
        assert_health_statuses(&agent, 500, 200, 503);
        assert!(agent.http_get("/healthz").1.contains("NOT_READY"));
    }
    {
        let config = "checks: [{name: pool, path: /no/pool}]\nstartup_timeout: 1ms";
        let _plugin = node.start_driver_with_config(config);
        assert_health_statuses(&agent, 500, 503, 503);
    }
    let plugin = node.start_driver();
    assert_health_statuses(&agent, 200, 200, 200);
    plugin.stop();
    assert_health_statuses(&agent, 500, 503, 503);
    assert_eq!(agent.http_get("/registrationz").0, 404);
    assert_eq!(agent.http_get("/nope").0, 404);
}

#[test]
fn registrationz_returns_200_once_the_driver_is_registered() {
    let node = TestNode::new();
    let agent = node.start_agent("");
    wait_for_registration_state(&agent, "waiting_for_plugin");
    assert_eq!(agent.http_get("/registrationz").0, 404);
    let _plugin = node.start_driver();
    wait_for_registration_state(&agent, "waiting_for_kubelet");
    assert_eq!(agent.http_get("/registrationz").0, 503);
    let _kubelet = node.start_kubelet("");
    wait_for_registration_state(&agent, "registered");
    assert_eq!(agent.http_get("/registrationz").0, 200);
}

#[test]
fn metrics_show_the_registration_state_and_whether_the_driver_responds() {
    let node = TestNode::new();
    let agent = node.start_agent("--metrics-path /numbers");
    // Looks for a line that has all these parts.
    let has = |parts: &[&str]| {
        let (code, metrics) = agent.http_get("/numbers");
        assert_eq!(code, 200);
        metrics.lines().any(|line| parts.iter().all(|part| line.contains(part)))
    };
    wait_for(|| has(&["csi_registration_state{", "\"waiting_for_plugin\"", "} 1"]));
    let plugin = node.start_driver();
    let kubelet = node.start_kubelet("");
    kubelet.wait_for_event("registered", 1);
    assert_eq!(agent.http_get("/healthz").0, 200);
    wait_for(|| has(&["csi_registration_state{", "\"registered\"", "} 1"]));
    assert!(has(&["csi_registration_state{", "\"waiting_for_plugin\"", "} 0"]));
    assert!(has(&["csi_plugin_answering 1"]));
    assert!(has(&["csi_probe_duration_seconds_count "]));
    assert!(has(&["csi_identity_build_info{"]));
    let probes =
        ["csi_sidecar_operations_seconds_count{", "\"disk.acme.io\"", "\"OK\"", "/Probe\""];
    wait_for(|| has(&probes));
    plugin.stop();
    assert_eq!(agent.http_get("/healthz").0, 500);
    assert!(has(&["csi_plugin_answering 0"]));
    assert_eq!(agent.http_get("/metrics").0, 404);
}

#[test]
fn an_http_port_in_use_is_an_error_and_leaves_no_driver_socket() {
    let node = TestNode::new();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let http = format!("--http-endpoint {address}");
    let port = address.rsplit(':').next().unwrap();
    let (socket, registration) = (node.socket(), node.registration_flags());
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
    let _plugin = node.start_driver();
    let agent = node.start_agent("");
    assert_eq!(agent.http_get("/healthz").0, 200);
    let connect = || TcpStream::connect(("127.0.0.1", agent.port())).unwrap();
    // Clients that are silent, have an unfinished request, or keep the connection after a request
    for request in ["", "GET /healthz HTTP/1.1\r\n", "GET /none HTTP/1.1\r\nhost: node\r\n\r\n"] {
        let mut crowd = Vec::from_iter((0..400).map(|_| connect()));
        // The agent has closed some of them.
        crowd.iter_mut().for_each(|client| _ = client.write_all(request.as_bytes()));
        let start = Instant::now();
        assert_eq!(agent.http_get("/healthz").0, 200);
        // Idle connections are closed after 10 s anyway.
        assert!(start.elapsed() < Duration::from_secs(5), "{request:?}");
    }
}
