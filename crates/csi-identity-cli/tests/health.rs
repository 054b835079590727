//! What the agent answers over HTTP.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::cli_process::{Program, wait_for};
use crate::test_node::{Node, wait_for_state};

fn assert_codes(agent: &Program, healthz: u16, livez: u16, readyz: u16) {
    let codes = ["/healthz", "/livez", "/readyz"].map(|path| agent.get(path).0);
    assert_eq!(codes, [healthz, livez, readyz]);
}

#[test]
fn the_codes_tell_ready_starting_broken_and_dead_plugins_apart() {
    let node = Node::new();
    let agent = Program::start(&format!(
        "agent -e {} --http-endpoint 127.0.0.1:PORT --probe-timeout 20s",
        node.socket()
    ));
    assert_codes(&agent, 500, 503, 503);
    {
        let _plugin = node.plugin();
        assert_codes(&agent, 200, 200, 200);
        assert_eq!(agent.get("/healthz").1.trim(), "ok");
    }
    // Its socket is still there, but nothing listens.
    assert_codes(&agent, 500, 503, 503);
    assert!(agent.get("/healthz").1.contains(&node.socket()));
    {
        let _plugin = node.starting_plugin();
        assert_codes(&agent, 500, 200, 503);
    }
    {
        // It only says this way that it is starting.
        let _plugin = node.broken_plugin();
        assert_codes(&agent, 500, 200, 503);
        assert!(agent.get("/healthz").1.contains("NOT_READY"));
    }
    {
        let config = "checks: [{name: pool, path: /no/pool}]\nstartup_timeout: 1ms";
        let _plugin = node.plugin_with_config(config);
        assert_codes(&agent, 500, 503, 503);
    }
    let plugin = node.plugin();
    assert_codes(&agent, 200, 200, 200);
    plugin.stop();
    assert_codes(&agent, 500, 503, 503);
    assert_eq!(agent.get("/registrationz").0, 404);
    assert_eq!(agent.get("/nope").0, 404);
}

#[test]
fn registrationz_is_200_once_the_plugin_is_registered() {
    let node = Node::new();
    let agent = node.agent("");
    wait_for_state(&agent, "waiting_for_plugin");
    assert_eq!(agent.get("/registrationz").0, 404);
    let _plugin = node.plugin();
    wait_for_state(&agent, "waiting_for_kubelet");
    assert_eq!(agent.get("/registrationz").0, 503);
    let _kubelet = node.kubelet("");
    wait_for_state(&agent, "registered");
    assert_eq!(agent.get("/registrationz").0, 200);
}

#[test]
fn metrics() {
    let node = Node::new();
    let agent = node.agent("--metrics-path /numbers");
    // Looks for a line that has all these parts.
    let has = |parts: &[&str]| {
        let (code, metrics) = agent.get("/numbers");
        assert_eq!(code, 200);
        metrics.lines().any(|line| parts.iter().all(|part| line.contains(part)))
    };
    wait_for(|| has(&["csi_registration_state{", "\"waiting_for_plugin\"", "} 1"]));
    let plugin = node.plugin();
    let kubelet = node.kubelet("");
    kubelet.event("registered", 1);
    assert_eq!(agent.get("/healthz").0, 200);
    wait_for(|| has(&["csi_registration_state{", "\"registered\"", "} 1"]));
    assert!(has(&["csi_registration_state{", "\"waiting_for_plugin\"", "} 0"]));
    assert!(has(&["csi_plugin_answering 1"]));
    assert!(has(&["csi_probe_duration_seconds_count "]));
    assert!(has(&["csi_identity_build_info{"]));
    let probes =
        ["csi_sidecar_operations_seconds_count{", "\"disk.acme.io\"", "\"OK\"", "/Probe\""];
    wait_for(|| has(&probes));
    plugin.stop();
    assert_eq!(agent.get("/healthz").0, 500);
    assert!(has(&["csi_plugin_answering 0"]));
    assert_eq!(agent.get("/metrics").0, 404);
}

#[test]
fn a_taken_port_is_an_error_before_anything_starts() {
    let node = Node::new();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let http = format!("--http-endpoint {address}");
    let port = address.rsplit(':').next().unwrap();
    let (socket, registration) = (node.socket(), node.registration_flags());
    Program::start(&format!("agent -e {socket} {registration} {http}")).wait().expect(2, &[port]);
    let serve = format!("serve -e {socket} --name disk.acme.io --vendor-version 1 {http}");
    Program::start(&serve).wait().expect(2, &[port]);
    assert_eq!(node.list("plugins/disk.acme.io"), [""; 0]);
}

#[test]
fn probes_get_through_however_many_connections_others_hold() {
    let node = Node::new();
    let _plugin = node.plugin();
    let agent = node.agent("");
    assert_eq!(agent.get("/healthz").0, 200);
    let connect = || TcpStream::connect(("127.0.0.1", agent.port())).unwrap();
    // Clients that are silent, have an unfinished request, or keep the connection after a request
    for request in ["", "GET /healthz HTTP/1.1\r\n", "GET /none HTTP/1.1\r\nhost: node\r\n\r\n"] {
        let mut crowd = Vec::from_iter((0..400).map(|_| connect()));
        // The agent has closed some of them.
        crowd.iter_mut().for_each(|client| _ = client.write_all(request.as_bytes()));
        let start = Instant::now();
        assert_eq!(agent.get("/healthz").0, 200);
        // Idle connections are closed after 10 s anyway.
        assert!(start.elapsed() < Duration::from_secs(5), "{request:?}");
    }
}
