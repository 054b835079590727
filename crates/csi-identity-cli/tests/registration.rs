//! Plugin, agent and kubelet come, go and disagree.

use std::fs;
use std::path::Path;

use csi_testkit::{FakePlugin, Fault};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::cli_process::{Program, run, wait_for};
use crate::test_node::{Node, wait_for_state};

#[test]
fn a_kubelet_learns_what_it_needs() {
    // The newer one sends an encoded path as `:authority`.
    for version in ["1.28", "1.36"] {
        let node = Node::new();
        let _plugin =
            node.plugin_with("--node-id node-1 --topology acme.io/zone=z1 --max-volumes 16");
        let agent = node.agent("");
        let kubelet = node.kubelet_for(&agent, &format!("--emulate {version}"));
        kubelet.event("registered", 1);
        let info = kubelet.event("GetInfo", 1);
        assert_eq!(info["type"], "CSIPlugin");
        assert_eq!(info["name"], "disk.acme.io");
        assert_eq!(info["endpoint"], node.socket());
        assert_eq!(info["supported_versions"], json!(["1.0.0"]));
        let info = kubelet.event("NodeGetInfo", 1);
        assert_eq!(info["node_id"], "node-1");
        assert_eq!(info["max_volumes_per_node"], 16);
        assert_eq!(info["accessible_topology"], json!({ "acme.io/zone": "z1" }));
        wait_for_state(&agent, "registered");
        assert_eq!(node.list("plugins_registry"), ["disk.acme.io-reg.sock"]);

        assert_eq!(agent.stop().code, 0);
        kubelet.event("deregistered", 1);
        assert_eq!(node.list("plugins_registry"), [""; 0]);
    }
}

#[test]
fn a_kubelet_hears_of_a_plugin_once_it_is_ready() {
    let node = Node::new();
    let plugin = node.starting_plugin();
    let agent = node.agent("");
    wait_for(|| agent.get("/readyz").0 == 503 && agent.get("/livez").0 == 200);
    wait_for_state(&agent, "waiting_for_plugin");
    assert!(!Path::new(&node.registration_socket()).exists());
    {
        let agent = node.agent("--register-when serving");
        wait_for_state(&agent, "waiting_for_kubelet");
    }
    plugin.stop();
    let _plugin = node.plugin();
    wait_for_state(&agent, "waiting_for_kubelet");
}

#[test]
fn a_plugin_that_would_be_refused_is_held_back() {
    for (fault, reason) in [
        (Fault::NoIdentity, "UNIMPLEMENTED"),
        (Fault::EmptyName, "name"),
        (Fault::LongNodeId, "256"),
    ] {
        let node = Node::new();
        let runtime = Runtime::new().unwrap();
        let _context = runtime.enter();
        let plugin = FakePlugin::start(&node.socket().parse().unwrap(), &[fault]).unwrap();
        let agent = node.agent("");
        wait_for(|| agent.get("/registrationz").1.contains(reason));
        wait_for_state(&agent, "waiting_for_plugin");
        assert_eq!(node.list("plugins_registry"), [""; 0]);
        plugin.set_faults(&[]);
        wait_for_state(&agent, "waiting_for_kubelet");
    }
}

#[test]
fn an_agent_restarts() {
    let node = Node::new();
    let _plugin = node.plugin();
    let agent = node.agent("");
    let kubelet = node.kubelet_for(&agent, "");
    kubelet.event("registered", 1);
    agent.stop();
    kubelet.event("deregistered", 1);
    let agent = node.agent("");
    kubelet.event("registered", 2);
    // Killed, it leaves its socket behind.
    drop(agent);
    let agent = node.agent("");
    kubelet.event("registered", 3);
    wait_for_state(&agent, "registered");
}

#[test]
fn a_plugin_restarts() {
    let node = Node::new();
    let agent = node.agent("");
    let plugin = node.plugin();
    let kubelet = node.kubelet_for(&agent, "");
    wait_for_state(&agent, "registered");
    plugin.stop();
    wait_for(|| agent.get("/livez").0 == 503);
    let plugin = node.plugin();
    wait_for(|| agent.get("/livez").0 == 200);
    wait_for_state(&agent, "registered");
    assert_eq!(kubelet.events("registered").len(), 1);

    plugin.stop();
    let _plugin = node.plugin_with("--node-id node-2");
    kubelet.event("registered", 2);
    let nodes = kubelet.events("NodeGetInfo");
    assert_eq!(nodes.last().unwrap()["node_id"], "node-2");
    wait_for_state(&agent, "registered");
}

#[test]
fn a_deleted_registration_socket_comes_back() {
    let node = Node::new();
    let _plugin = node.plugin();
    let agent = node.agent("");
    let kubelet = node.kubelet_for(&agent, "");
    kubelet.event("registered", 1);
    wait_for_state(&agent, "registered");
    fs::remove_file(node.registration_socket()).unwrap();
    kubelet.event("registered", 2);
    wait_for_state(&agent, "registered");
}

#[test]
fn a_refused_plugin_is_offered_again() {
    let node = Node::new();
    let _plugin = node.plugin();
    let agent = node.agent("");
    // This version never tries the same socket again.
    let kubelet = node.kubelet_for(&agent, "--emulate 1.35 --fault refuse-first=1");
    kubelet.event("refused", 1);
    kubelet.event("registered", 1);
    wait_for_state(&agent, "registered");
}

#[test]
fn a_refusal_is_reported_and_can_end_the_agent() {
    let node = Node::new();
    let _plugin = node.plugin();
    let agent = node.agent("");
    let _kubelet = node.kubelet_for(&agent, "--fault refuse=node-is-full");
    wait_for(|| {
        let (code, status) = agent.get("/registrationz");
        code == 503 && status.starts_with("refused") && status.contains("node-is-full")
    });
    agent.stop();
    let output = node.agent("--exit-on-refusal").wait();
    assert_eq!(output.code, 1);
    assert!(output.stderr.contains("node-is-full"), "{}", output.stderr);
    assert_eq!(node.list("plugins_registry"), [""; 0]);
}

#[test]
fn a_kubelet_restarts() {
    let node = Node::new();
    let _plugin = node.plugin();
    let agent = node.agent("");
    for _ in 0..2 {
        let kubelet = node.kubelet("");
        kubelet.event("registered", 1);
        wait_for_state(&agent, "registered");
    }
}

#[test]
fn a_second_agent_takes_over_when_the_first_one_exits() {
    let node = Node::new();
    let _plugin = node.plugin();
    let first = node.agent("");
    let kubelet = node.kubelet_for(&first, "");
    wait_for_state(&first, "registered");
    let second = node.agent("");
    wait_for_state(&second, "blocked");
    assert_eq!(first.get("/registrationz").0, 200);
    assert_eq!(kubelet.events("registered").len(), 1);
    drop(first);
    kubelet.event("registered", 2);
    wait_for_state(&second, "registered");
}

#[test]
fn another_file_in_place_of_the_registration_socket() {
    let node = Node::new();
    let _plugin = node.plugin();
    fs::create_dir(node.registration_socket()).unwrap();
    let agent = node.agent("");
    wait_for_state(&agent, "blocked");
    assert!(agent.get("/registrationz").1.contains(&node.registration_socket()));
    fs::remove_dir(node.registration_socket()).unwrap();
    wait_for_state(&agent, "waiting_for_kubelet");
}

#[test]
fn the_state_file_says_whether_a_kubelet_is_missing() {
    let node = Node::new();
    let _plugin = node.plugin();
    let file = node.path("state.json");
    let agent = node.agent(&format!("--state-file {file} --expect-kubelet-within 100ms"));
    let has = |field: &str, value: serde_json::Value| {
        let state = fs::read_to_string(&file).unwrap_or_default();
        serde_json::from_str::<serde_json::Value>(&state).is_ok_and(|state| state[field] == value)
    };
    wait_for(|| has("state", json!("waiting_for_kubelet")) && has("problem", json!(true)));
    assert!(agent.get("/registrationz").1.contains(&node.path("plugins_registry")));
    let _kubelet = node.kubelet("");
    wait_for(|| has("state", json!("registered")) && has("problem", json!(false)));
    assert!(has("driver", json!("disk.acme.io")));
}

#[test]
fn one_process_serves_and_registers() {
    let node = Node::new();
    let registration = node.registration_flags();
    let plugin = node.plugin_with(&format!(
        "--node-id node-1 --register {registration} --http-endpoint 127.0.0.1:PORT"
    ));
    let kubelet = node.kubelet_for(&plugin, "");
    kubelet.event("registered", 1);
    wait_for_state(&plugin, "registered");
    assert_eq!(plugin.get("/healthz").0, 200);
    assert_eq!(plugin.stop().code, 0);
    kubelet.event("deregistered", 1);
    assert_eq!(node.list("plugins_registry"), [""; 0]);
}

#[test]
fn a_kubelet_that_restarts_while_the_plugin_is_away() {
    let node = Node::new();
    let agent = node.agent("");
    {
        let _plugin = node.plugin();
        let _kubelet = node.kubelet_for(&agent, "");
        wait_for_state(&agent, "registered");
    }
    let kubelet = node.kubelet("");
    // It has forgotten the plugin and cannot register it now.
    wait_for(|| agent.get("/registrationz").0 != 200);
    assert_eq!(kubelet.events("registered").len(), 0);
    let _plugin = node.plugin();
    kubelet.event("registered", 1);
    wait_for_state(&agent, "registered");
}

#[test]
fn a_removed_registration_folder_ends_the_agent() {
    let node = Node::new();
    let _plugin = node.plugin();
    // A container keeps seeing the folder that was mounted. So does a process that is in it.
    let registry = node.path("plugins_registry");
    let agent = Program::start_with(
        &format!(
            "agent -e {0} --http-endpoint 127.0.0.1:PORT --kubelet-registration-path {0} \
             --plugin-registration-path /proc/self/cwd",
            node.socket()
        ),
        |command| command.current_dir(&registry),
    );
    wait_for_state(&agent, "waiting_for_kubelet");
    fs::remove_dir_all(&registry).unwrap();
    // Its container is restarted then, and mounts the new one.
    agent.wait().expect(2, &["restart the container"]);
}

#[test]
fn a_host_name_in_the_topology_has_to_be_that_of_the_node() {
    let node = Node::new();
    let kubelet = node.kubelet("");
    let _plugin = node.plugin_with("--node-id node-1 --topology kubernetes.io/hostname=other");
    let _agent = node.agent("");
    kubelet.event("refused", 1);
    run(&format!("info -e {}", node.socket())).expect(0, &[]);
}

#[test]
fn publishing_without_an_api_server_costs_one_warning() {
    let unreachable = format!("--master http://127.0.0.1:{}", crate::cli_process::free_port());
    for (server, text, attempts) in [("", "no API server", 1), (&*unreachable, "cannot publish", 3)]
    {
        let node = Node::new();
        let _plugin = node.plugin();
        let (socket, flags) = (node.socket(), node.registration_flags());
        let args = format!("agent -v -e {socket} {flags} --publish-identity --pod-name a {server}");
        let agent = Program::start_with(&args, |command| command.env_clear());
        node.kubelet("").event("registered", 1);
        wait_for(|| agent.stderr().matches(text).count() >= attempts);
        let output = agent.stop();
        assert_eq!((output.code, output.stderr.matches("WARN").count()), (0, 1), "{output:#?}");
    }
}

#[test]
fn only_an_explicit_flag_waits_for_readiness_beyond_30_seconds() {
    let nodes = [Node::new(), Node::new()];
    let _plugins = nodes.each_ref().map(Node::starting_plugin);
    let patient = nodes[0].agent("--register-when=ready");
    wait_for(|| patient.get("/registrationz").1.contains("not ready yet"));
    let (start, agent) = (std::time::Instant::now(), nodes[1].agent(""));
    let has_socket = |node: &Node| Path::new(&node.registration_socket()).exists();
    wait_for(|| has_socket(&nodes[1]) || start.elapsed().as_secs() >= 25);
    wait_for(|| has_socket(&nodes[1]));
    assert!(start.elapsed().as_secs() >= 30 && !has_socket(&nodes[0]));
    assert!(agent.stderr().contains("registering it anyway"));
}
