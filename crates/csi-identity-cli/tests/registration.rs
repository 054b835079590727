//! Tests the registration while the driver, the agent and the kubelet start, stop and fail.

use std::fs;
use std::path::Path;

use csi_testkit::{FakePlugin, Fault};
use rustix::process::Signal;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::cli_process::{CliProcess, HttpResponse, run_cli, wait_for};
use crate::test_node::{TestNode, wait_for_registration_state};

#[test]
fn the_kubelet_receives_the_plugin_info_and_the_node_info_during_driver_registration() {
    // The newer kubelet sends an encoded path as `:authority`.
    for version in ["1.28", "1.36"] {
        let node = TestNode::new();
        let _driver =
            node.start_driver_with("--node-id node-1 --topology acme.io/zone=z1 --max-volumes 16");
        let agent = node.start_agent("");
        let kubelet = node.start_kubelet_for(&agent, &format!("--emulate {version}"));
        kubelet.wait_for_event("registered", 1);
        let info = kubelet.wait_for_event("GetInfo", 1);
        assert_eq!(info["type"], "CSIPlugin");
        assert_eq!(info["name"], "disk.acme.io");
        assert_eq!(info["endpoint"], node.socket());
        assert_eq!(info["supported_versions"], json!(["1.0.0"]));
        let info = kubelet.wait_for_event("NodeGetInfo", 1);
        assert_eq!(info["node_id"], "node-1");
        assert_eq!(info["max_volumes_per_node"], 16);
        assert_eq!(info["accessible_topology"], json!({ "acme.io/zone": "z1" }));
        wait_for_registration_state(&agent, "registered");
        assert_eq!(node.file_names("plugins_registry"), ["disk.acme.io-reg.sock"]);

        assert_eq!(agent.stop().code, 0);
        kubelet.wait_for_event("deregistered", 1);
        assert_eq!(node.file_names("plugins_registry"), [""; 0]);
    }
}

#[test]
fn by_default_the_registration_socket_is_not_created_while_the_driver_is_unready() {
    let node = TestNode::new();
    let driver = node.start_unready_driver();
    let agent = node.start_agent("");
    wait_for(|| agent.http_get("/readyz").status == 503 && agent.http_get("/livez").status == 200);
    wait_for(|| agent.http_get("/registrationz").body.contains("not ready yet"));
    wait_for_registration_state(&agent, "waiting_for_plugin");
    assert!(!Path::new(&node.registration_socket()).exists());
    {
        let agent = node.start_agent("--register-when serving");
        wait_for_registration_state(&agent, "waiting_for_kubelet");
    }
    driver.stop();
    let _driver = node.start_driver();
    wait_for_registration_state(&agent, "waiting_for_kubelet");
}

#[test]
fn no_registration_socket_is_created_while_the_driver_returns_invalid_plugin_or_node_info() {
    for (fault, reason) in [
        (Fault::NoIdentity, "UNIMPLEMENTED"),
        (Fault::EmptyName, "name"),
        (Fault::LongNodeId, "256"),
    ] {
        let node = TestNode::new();
        let runtime = Runtime::new().unwrap();
        let _context = runtime.enter();
        let driver = FakePlugin::start(&node.socket().parse().unwrap(), &[fault]).unwrap();
        let agent = node.start_agent("");
        wait_for(|| agent.http_get("/registrationz").body.contains(reason));
        wait_for_registration_state(&agent, "waiting_for_plugin");
        assert_eq!(node.file_names("plugins_registry"), [""; 0]);
        driver.set_faults(&[]);
        wait_for_registration_state(&agent, "waiting_for_kubelet");
    }
}

#[test]
fn agent_command_registers_the_driver_with_the_kubelet_again_after_its_own_restart() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let agent = node.start_agent("");
    let kubelet = node.start_kubelet_for(&agent, "");
    kubelet.wait_for_event("registered", 1);
    agent.stop();
    kubelet.wait_for_event("deregistered", 1);
    let agent = node.start_agent("");
    kubelet.wait_for_event("registered", 2);
    // Dropping kills the agent, which leaves its registration socket behind.
    drop(agent);
    let agent = node.start_agent("");
    kubelet.wait_for_event("registered", 3);
    wait_for_registration_state(&agent, "registered");
}

#[test]
fn a_restarted_driver_is_not_registered_again_unless_its_node_id_changed() {
    let node = TestNode::new();
    let agent = node.start_agent("");
    let driver = node.start_driver();
    let kubelet = node.start_kubelet_for(&agent, "");
    wait_for_registration_state(&agent, "registered");
    kubelet.wait_for_event("registered", 1);
    driver.stop();
    wait_for(|| agent.http_get("/livez").status == 503);
    // The state has a reason until the agent has checked the new driver.
    wait_for(|| agent.http_get("/registrationz").body != "registered");
    let driver = node.start_driver();
    wait_for(|| agent.http_get("/livez").status == 200);
    wait_for(|| agent.http_get("/registrationz").body == "registered");
    assert_eq!(kubelet.events("registered").len(), 1);

    driver.stop();
    let _driver = node.start_driver_with("--node-id node-2");
    kubelet.wait_for_event("registered", 2);
    assert_eq!(kubelet.wait_for_event("NodeGetInfo", 2)["node_id"], "node-2");
    wait_for_registration_state(&agent, "registered");
}

#[test]
fn a_deleted_registration_socket_is_created_again() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let agent = node.start_agent("");
    let kubelet = node.start_kubelet_for(&agent, "");
    kubelet.wait_for_event("registered", 1);
    wait_for_registration_state(&agent, "registered");
    fs::remove_file(node.registration_socket()).unwrap();
    kubelet.wait_for_event("registered", 2);
    wait_for_registration_state(&agent, "registered");
}

#[test]
fn agent_command_retries_a_registration_that_the_kubelet_refused() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let agent = node.start_agent("");
    // This version of the kubelet never tries the same socket again.
    let kubelet = node.start_kubelet_for(&agent, "--emulate 1.35 --fault refuse-first=1");
    kubelet.wait_for_event("refused", 1);
    kubelet.wait_for_event("registered", 1);
    wait_for_registration_state(&agent, "registered");
}

#[test]
fn agent_command_with_exit_on_refusal_flag_exits_with_1_if_the_kubelet_refuses_the_driver() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let agent = node.start_agent("");
    let _kubelet = node.start_kubelet_for(&agent, "--fault refuse=node-is-full");
    wait_for(|| {
        let HttpResponse { status, body } = agent.http_get("/registrationz");
        status == 503 && body.starts_with("refused") && body.contains("node-is-full")
    });
    agent.stop();
    let output = node.start_agent("--exit-on-refusal").wait();
    assert_eq!(output.code, 1);
    assert!(output.stderr.contains("node-is-full"), "{}", output.stderr);
    assert_eq!(node.file_names("plugins_registry"), [""; 0]);
}

#[test]
fn a_restarted_kubelet_registers_the_driver_again() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let agent = node.start_agent("");
    for _ in 0..2 {
        let kubelet = node.start_kubelet("");
        kubelet.wait_for_event("registered", 1);
        wait_for_registration_state(&agent, "registered");
    }
}

#[test]
fn a_second_agent_process_takes_over_the_kubelet_registration_when_the_first_process_exits() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let first = node.start_agent("");
    let kubelet = node.start_kubelet_for(&first, "");
    wait_for_registration_state(&first, "registered");
    kubelet.wait_for_event("registered", 1);
    let second = node.start_agent("");
    wait_for_registration_state(&second, "blocked");
    assert_eq!(first.http_get("/registrationz").status, 200);
    assert_eq!(kubelet.events("registered").len(), 1);
    drop(first);
    kubelet.wait_for_event("registered", 2);
    wait_for_registration_state(&second, "registered");
}

#[test]
fn a_directory_at_the_registration_socket_path_blocks_registration_until_removed() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    fs::create_dir(node.registration_socket()).unwrap();
    let agent = node.start_agent("");
    wait_for_registration_state(&agent, "blocked");
    assert!(agent.http_get("/registrationz").body.contains(&node.registration_socket()));
    fs::remove_dir(node.registration_socket()).unwrap();
    wait_for_registration_state(&agent, "waiting_for_kubelet");
}

#[test]
fn the_registration_state_file_reports_a_problem_until_a_kubelet_registers_the_driver() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let file = node.path("state.json");
    let agent = node.start_agent(&format!("--state-file {file} --expect-kubelet-within 100ms"));
    let state_file_has = |field: &str, value: serde_json::Value| {
        let state = fs::read_to_string(&file).unwrap_or_default();
        serde_json::from_str::<serde_json::Value>(&state).is_ok_and(|state| state[field] == value)
    };
    wait_for(|| {
        state_file_has("state", json!("waiting_for_kubelet"))
            && state_file_has("problem", json!(true))
    });
    assert!(agent.http_get("/registrationz").body.contains(&node.path("plugins_registry")));
    let _kubelet = node.start_kubelet("");
    wait_for(|| {
        state_file_has("state", json!("registered")) && state_file_has("problem", json!(false))
    });
    assert!(state_file_has("driver", json!("disk.acme.io")));
}

#[test]
fn serve_command_with_register_flag_registers_the_driver_without_a_separate_registrar() {
    let node = TestNode::new();
    let registration = node.registration_flags();
    let driver = node.start_driver_with(&format!(
        "--node-id node-1 --register {registration} --http-endpoint 127.0.0.1:PORT"
    ));
    let kubelet = node.start_kubelet_for(&driver, "");
    kubelet.wait_for_event("registered", 1);
    wait_for_registration_state(&driver, "registered");
    assert_eq!(driver.http_get("/healthz").status, 200);
    assert_eq!(driver.stop().code, 0);
    kubelet.wait_for_event("deregistered", 1);
    assert_eq!(node.file_names("plugins_registry"), [""; 0]);
}

#[test]
fn a_kubelet_that_restarts_during_a_driver_outage_registers_the_driver_afterwards() {
    let node = TestNode::new();
    let agent = node.start_agent("");
    {
        let _driver = node.start_driver();
        let _kubelet = node.start_kubelet_for(&agent, "");
        wait_for_registration_state(&agent, "registered");
    }
    let kubelet = node.start_kubelet("");
    // The new kubelet does not know the driver, and cannot register the driver during the outage.
    wait_for(|| agent.http_get("/registrationz").status != 200);
    assert_eq!(kubelet.events("registered").len(), 0);
    let _driver = node.start_driver();
    kubelet.wait_for_event("registered", 1);
    wait_for_registration_state(&agent, "registered");
}

#[test]
fn agent_command_exits_if_its_mounted_registration_directory_is_deleted() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    // A container keeps seeing a mounted directory after its deletion. The working directory of a
    // process behaves in the same way, so the test uses that instead of a mount.
    let registry = node.path("plugins_registry");
    let agent = CliProcess::start_with(
        &format!(
            "agent -e {0} --http-endpoint 127.0.0.1:PORT --kubelet-registration-path {0} \
             --plugin-registration-path /proc/self/cwd",
            node.socket()
        ),
        |command| command.current_dir(&registry),
    );
    wait_for_registration_state(&agent, "waiting_for_kubelet");
    // A running agent could create its socket again before the directory is removed.
    agent.pause();
    fs::remove_dir_all(&registry).unwrap();
    agent.signal(Signal::CONT);
    // The exit restarts the agent's container, which then mounts the new directory.
    agent.wait().assert_exit(2, &["restart the container"]);
}

#[test]
fn simulated_kubelet_refuses_a_driver_whose_hostname_topology_label_differs_from_the_node_name() {
    let node = TestNode::new();
    let kubelet = node.start_kubelet("");
    let _driver =
        node.start_driver_with("--node-id node-1 --topology kubernetes.io/hostname=other");
    let _agent = node.start_agent("");
    kubelet.wait_for_event("refused", 1);
    run_cli(&format!("info -e {}", node.socket())).assert_exit(0, &[]);
}

#[test]
fn agent_command_warns_once_if_publishing_the_driver_status_to_the_api_server_keeps_failing() {
    let unreachable = format!("--master http://127.0.0.1:{}", crate::cli_process::free_port());
    for (server, text, attempts) in [("", "no API server", 1), (&*unreachable, "cannot publish", 3)]
    {
        let node = TestNode::new();
        let _driver = node.start_driver();
        let socket = node.socket();
        let flags = node.registration_flags();
        let args = format!("agent -v -e {socket} {flags} --publish-identity --pod-name a {server}");
        let agent = CliProcess::start(&args);
        node.start_kubelet("").wait_for_event("registered", 1);
        wait_for(|| agent.stderr().matches(text).count() >= attempts);
        let output = agent.stop();
        assert_eq!((output.code, output.stderr.matches("WARN").count()), (0, 1), "{output:#?}");
    }
}

#[test]
fn with_the_flag_register_when_ready_a_driver_that_is_not_ready_gets_no_registration_socket() {
    let node = TestNode::new();
    let _driver = node.start_unready_driver();
    let agent = node.start_agent("--register-when=ready");
    wait_for(|| agent.http_get("/registrationz").body.contains("not ready yet"));
    assert!(!Path::new(&node.registration_socket()).exists());
}
