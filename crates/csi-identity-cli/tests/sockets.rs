//! Tests the permissions of the driver's socket, and what `serve` does if the path already exists.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;

use serde_json::{Value, json};

use crate::cli_process::{CliOutput, CliProcess, run_cli, wait_for};
use crate::test_node::TestNode;

/// Starts `csi-identity serve` on this socket, without waiting for the socket to exist.
fn start_serve(socket: &str) -> CliProcess {
    CliProcess::start(&format!("serve -e {socket} --name disk.acme.io --vendor-version 1.2.3"))
}

#[test]
fn the_driver_socket_has_mode_0600_unless_the_socket_mode_flag_is_given() {
    for (flag, mode) in [("", 0o600), ("--socket-mode 0660", 0o660), ("--socket-mode 666", 0o666)] {
        let node = TestNode::new();
        let _driver = node.start_driver_with(flag);
        let permissions = fs::metadata(node.socket()).unwrap().permissions();
        assert_eq!(permissions.mode() & 0o777, mode, "{flag}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn each_client_command_reaches_a_socket_by_a_long_or_relative_path() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let directory = node.path(&"d".repeat(110));
    fs::create_dir(&directory).unwrap();
    fs::hard_link(node.socket(), format!("{directory}/csi.sock")).unwrap();
    let bench = "bench --duration 50ms --warmup 0s";
    for command in ["info", "capabilities", "probe --wait", "explain", "verify", bench] {
        for path in [&format!("unix://{directory}/csi.sock"), "csi.sock"] {
            let args = format!("{command} -e {path}");
            let process = CliProcess::start_with(&args, |command| command.current_dir(&directory));
            process.wait().assert_exit(0, &[]);
        }
    }
    let missing = format!("{directory}/missing.sock");
    run_cli(&format!("info -e {missing}")).assert_exit(2, &[&missing]);
    start_serve(&missing).wait().assert_exit(2, &["at most 107 bytes"]);
    run_cli(&format!("verify --command true -e {missing}")).assert_exit(2, &["at most 107 bytes"]);
}

#[test]
fn the_agent_and_the_sidecars_refuse_a_relative_or_long_path_and_so_does_verify() {
    let node = TestNode::new();
    let pod = node.path("pod.yaml");
    let long = format!("/{}/csi.sock", "d".repeat(110));
    for (address, error) in [
        ("$ADDRESS", "an absolute path"),
        ("\"/csi/csi.sock\"", "an absolute path"),
        ("csi.sock", "an absolute path"),
        (&long, "a path of at most"),
    ] {
        let flag = format!("--csi-address={address}");
        for (name, arguments) in [
            ("csi-identity", vec!["agent", "--register", &flag]),
            ("csi-provisioner", vec![&flag]),
            ("livenessprobe", vec![&flag, "--http-endpoint=127.0.0.1:0"]),
        ] {
            let container = json!({"image": format!("{name}:0.1.2"), "args": arguments});
            let manifest = json!({"kind": "Pod", "spec": {"containers": [container]}});
            fs::write(&pod, manifest.to_string()).unwrap();
            run_cli(&format!("verify --manifests {pod} --only CSI-ID-320"))
                .assert_exit(1, &[error]);
            let process =
                CliProcess::start_with(&arguments.join(" "), |command| command.arg0(name));
            process.wait().assert_exit(2, &[error]);
        }
    }
}

/// Checks CSI-ID-320 for a pod with this container. `own_endpoint` is the command's `CSI_ENDPOINT`.
fn verify_container(container: &Value, own_endpoint: Option<&str>) -> CliOutput {
    let node = TestNode::new();
    let _driver = own_endpoint.map(|_| node.start_driver());
    let pod = node.path("pod.yaml");
    let manifest = json!({"kind": "Pod", "spec": {"containers": [container]}});
    fs::write(&pod, manifest.to_string()).unwrap();
    let socket = node.socket();
    let args = format!("verify --manifests {pod} --only CSI-ID-320");
    let process = CliProcess::start_with(&args, |command| {
        command.current_dir(Path::new(&socket).parent().unwrap());
        command.envs(own_endpoint.map(|endpoint| ("CSI_ENDPOINT", endpoint)))
    });
    process.wait()
}

#[test]
fn verify_does_not_blame_manifests_for_the_relative_endpoint_in_its_own_environment() {
    let env = json!([{"name": "CSI_ENDPOINT", "value": "unix:///csi/csi.sock"}]);
    for container in [
        json!({"image": "csi-provisioner:0.1.2", "args": ["--timeout=30s"]}),
        json!({"image": "csi-identity:0.1.2", "args": ["agent", "--register"], "env": env}),
    ] {
        verify_container(&container, Some("csi.sock")).assert_exit(0, &["passed"]);
    }
}

#[test]
fn verify_reports_an_invalid_endpoint_in_the_variable_of_an_agent() {
    for value in ["unix://csi/csi.sock", "csi.sock", ""] {
        let env = json!([{"name": "CSI_ENDPOINT", "value": value}]);
        let args = ["agent", "--register", "-v"];
        let container = json!({"image": "csi-identity:0.1.2", "args": args, "env": env});
        verify_container(&container, None).assert_exit(1, &["rejects CSI_ENDPOINT", value]);
    }
}

#[test]
fn verify_reports_conflicting_flags_of_an_agent_whose_endpoint_is_in_its_variable() {
    let env = json!([{"name": "CSI_ENDPOINT", "value": "/csi/csi.sock"}]);
    let args = ["agent", "--controllers=provisioner", "--strict-topology"];
    let container = json!({"image": "csi-identity:0.1.2", "args": args, "env": env});
    verify_container(&container, None).assert_exit(1, &["needs --leader-election"]);
}

#[test]
fn verify_accepts_an_endpoint_variable_that_is_hidden_or_that_the_container_does_not_use() {
    let from_config_map = json!({"configMapKeyRef": {"name": "driver", "key": "endpoint"}});
    let invalid = json!([{"name": "CSI_ENDPOINT", "value": "unix://csi/csi.sock"}]);
    for mut container in [
        json!({"env": [{"name": "CSI_ENDPOINT", "valueFrom": from_config_map}]}),
        json!({"env": [{"name": "CSI_ENDPOINT", "value": "${ENDPOINT}"}]}),
        json!({"envFrom": [{"configMapRef": {"name": "driver"}}]}),
        json!({"env": invalid, "args": ["agent", "--register", "-e", "/csi/csi.sock"]}),
        json!({"env": invalid, "args": ["agent", "--register", "-e/csi/csi.sock"]}),
        json!({"env": invalid, "args": ["agent", "--register", "-vve", "/csi/csi.sock"]}),
        json!({"env": invalid, "args": ["agent", "--register", "-qe/csi/csi.sock"]}),
        json!({"env": invalid, "envFrom": [{}], "args": ["agent", "--register", "-e", "$(PATH)"]}),
        json!({"env": invalid, "image": "csi-provisioner:0.1.2", "args": []}),
    ] {
        let fields = container.as_object_mut().unwrap();
        fields.entry("image").or_insert(json!("csi-identity:0.1.2"));
        fields.entry("args").or_insert(json!(["agent", "--register"]));
        verify_container(&container, None).assert_exit(0, &["passed"]);
    }
}

#[test]
fn verify_reports_an_agent_without_an_endpoint() {
    run_cli("agent --register").assert_exit(2, &["--endpoint"]);
    for mut container in [
        json!({}),
        json!({"command": ["/csi-identity"]}),
        json!({"env": [{"name": "ADDRESS", "value": "/csi/csi.sock"}]}),
        json!({"args": ["agent", "--register", "-v", "--http-endpoint=:9808"]}),
        json!({"args": ["agent", "--controllers=attacher", "--leader-election", "--extra-create-metadata"]}),
    ] {
        let fields = container.as_object_mut().unwrap();
        fields.insert("image".to_owned(), json!("csi-identity:0.1.2"));
        fields.entry("args").or_insert(json!(["agent", "--register"]));
        // The variable of the command's own shell is not the container's.
        for own_endpoint in [None, Some("csi.sock")] {
            verify_container(&container, own_endpoint).assert_exit(1, &["has no endpoint"]);
        }
    }
}

#[test]
fn verify_accepts_an_agent_whose_endpoint_the_manifests_may_hide() {
    let env =
        json!([{"name": "FLAG", "valueFrom": {"configMapKeyRef": {"name": "a", "key": "b"}}}]);
    let script = "exec /csi-identity agent --register -e $(cat /etc/endpoint)";
    for mut container in [
        json!({"envFrom": [{"secretRef": {"name": "driver"}}]}),
        json!({"name": "registrar", "command": ["sh", "-c"], "args": [script]}),
        json!({"command": ["/entrypoint.sh"]}),
        json!({"command": ["/run-csi-identity"]}),
        json!({"env": env, "args": ["agent", "--register=true", "-v", "$(FLAG)"]}),
        json!({"args": ["agent", "--register=true", "${FLAG}"]}),
    ] {
        let fields = container.as_object_mut().unwrap();
        fields.insert("image".to_owned(), json!("csi-identity:0.1.2"));
        fields.entry("args").or_insert(json!(["agent", "--register"]));
        let output = verify_container(&container, None);
        assert!(output.code != 1 && !output.stdout.contains("endpoint"), "{}", output.stdout);
    }
}

#[test]
fn verify_accepts_each_spelling_of_the_endpoint_flag_of_an_agent() {
    for flag in [
        "--endpoint /csi/csi.sock",
        "--csi-address=/csi/csi.sock",
        "-e=/csi/csi.sock",
        "-v -e /csi/csi.sock",
        "-v --endpoint=/csi/csi.sock",
        "-qeunix:///csi/csi.sock",
    ] {
        let args = Vec::from_iter(["agent", "--register"].into_iter().chain(flag.split(' ')));
        let container = json!({"image": "csi-identity:0.1.2", "args": args});
        verify_container(&container, None).assert_exit(0, &["passed"]);
    }
}

#[test]
fn serve_command_replaces_the_stale_socket_of_a_killed_driver() {
    let node = TestNode::new();
    for _ in 0..3 {
        // Dropping kills the driver, so its socket file stays behind.
        let _driver = node.start_driver();
        run_cli(&format!("probe -e {}", node.socket())).assert_exit(0, &["ready"]);
    }
    assert_eq!(node.file_names("plugins/disk.acme.io"), ["csi.sock"]);
}

#[test]
fn serve_command_fails_if_another_process_listens_on_the_driver_socket() {
    let node = TestNode::new();
    let _other_listener = UnixListener::bind(node.socket()).unwrap();
    start_serve(&node.socket()).wait().assert_exit(2, &[&node.socket()]);
    UnixStream::connect(node.socket()).unwrap();
    assert_eq!(node.file_names("plugins/disk.acme.io"), ["csi.sock"]);
}

#[test]
fn serve_command_fails_without_deleting_anything_if_another_kind_of_file_is_at_its_socket_path() {
    let node = TestNode::new();
    fs::write(node.path("file"), "data").unwrap();
    fs::create_dir(node.path("folder")).unwrap();
    symlink("/nowhere", node.path("link")).unwrap();
    let _datagram = UnixDatagram::bind(node.path("datagram")).unwrap();
    for name in ["file", "folder", "link", "datagram"] {
        let inode = |path: &str| fs::symlink_metadata(path).unwrap().ino();
        let path = node.path(name);
        let before = inode(&path);
        start_serve(&path).wait().assert_exit(2, &[&path]);
        assert_eq!(inode(&path), before, "{name}");
    }
    assert_eq!(fs::read(node.path("file")).unwrap(), b"data");
}

#[test]
fn serve_command_fails_and_names_the_socket_directory_if_that_directory_is_missing() {
    let node = TestNode::new();
    let directory = node.path("missing");
    start_serve(&format!("{directory}/csi.sock")).wait().assert_exit(2, &[&directory]);
    assert!(!Path::new(&directory).exists());
}

#[test]
fn a_stopping_driver_removes_its_socket_file_unless_another_process_has_replaced_that_file() {
    let node = TestNode::new();
    assert_eq!(node.start_driver().stop().code, 0);
    assert_eq!(node.file_names("plugins/disk.acme.io"), [""; 0]);

    let driver = node.start_driver();
    // The file is replaced in one step, because the driver creates a missing socket again.
    let _other_listener = UnixListener::bind(node.path("other.sock")).unwrap();
    fs::rename(node.path("other.sock"), node.socket()).unwrap();
    assert_eq!(driver.stop().code, 0);
    UnixStream::connect(node.socket()).unwrap();
}

#[test]
fn if_two_drivers_start_concurrently_on_the_same_socket_path_one_runs_and_the_other_exits() {
    let node = TestNode::new();
    for _ in 0..5 {
        let mut drivers = [start_serve(&node.socket()), start_serve(&node.socket())];
        wait_for(|| drivers.iter_mut().any(|driver| driver.has_exited()));
        let [mut first, second] = drivers;
        let (winner, loser) = if first.has_exited() { (second, first) } else { (first, second) };
        loser.wait().assert_exit(2, &[&node.socket()]);
        wait_for(|| run_cli(&format!("probe -e {}", node.socket())).code == 0);
        assert_eq!(winner.stop().code, 0);
        assert_eq!(node.file_names("plugins/disk.acme.io"), [""; 0]);
    }
}

#[test]
fn a_deleted_driver_socket_is_created_again() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    fs::remove_file(node.socket()).unwrap();
    wait_for(|| UnixStream::connect(node.socket()).is_ok());
    run_cli(&format!("probe -e {}", node.socket())).assert_exit(0, &["ready"]);
}
