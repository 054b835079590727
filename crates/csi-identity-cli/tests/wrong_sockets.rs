//! Tests the error messages of the commands when a socket does not lead to a CSI driver.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::thread;

use crate::cli_process::{
    CliProcess, HttpResponse, binary_path, isolated_command, run_cli, wait_for,
};
use crate::test_node::{TestNode, wait_for_registration_state};

/// The commands that call a driver's socket, and exit with 2 if no driver responds.
const CLIENT_COMMANDS: [&str; 5] = ["info", "capabilities", "probe", "explain", "bench"];

/// Asserts that the commands `info`, `capabilities`, `probe`, `explain` and `bench` all exit with 2
/// on this socket, with an error that contains each of `texts`.
fn assert_clients_exit_with_2(socket: &str, timeout: &str, texts: &[&str]) {
    for command in CLIENT_COMMANDS {
        run_cli(&format!("{command} -e {socket} --timeout {timeout}")).assert_exit(2, texts);
    }
}

/// Listens on a Unix socket in a background thread, and passes each connection to
/// `handle_connection`.
fn serve_connections(socket: &str, handle_connection: impl Fn(UnixStream) + Send + 'static) {
    let listener = UnixListener::bind(socket).unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            handle_connection(stream.unwrap());
        }
    });
}

#[test]
fn commands_that_call_a_driver_exit_with_2_and_name_the_socket_path_if_nothing_listens() {
    let node = TestNode::new();
    fs::write(node.path("file"), "").unwrap();
    symlink("/nowhere", node.path("link")).unwrap();
    drop(UnixListener::bind(node.path("stale.sock")).unwrap());
    for name in ["missing.sock", "missing/csi.sock", "file", "plugins", "link", "stale.sock"] {
        let socket = node.path(name);
        assert_clients_exit_with_2(&socket, "10s", &[&socket]);
    }
}

#[test]
fn an_http1_server_on_the_driver_socket_causes_an_error_that_names_the_wrong_protocol() {
    let node = TestNode::new();
    serve_connections(&node.socket(), |mut stream| {
        let _ = stream.read(&mut [0; 1024]);
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n");
    });
    assert_clients_exit_with_2(&node.socket(), "10s", &["HTTP/1.1", &node.socket()]);
    // For `verify`, the wrong protocol is a failed rule, and not a connection error.
    run_cli(&format!("verify -e {}", node.socket())).assert_exit(1, &["CSI-ID-", "HTTP/1.1"]);
    let agent = node.start_agent("");
    wait_for(|| agent.http_get("/registrationz").body.contains("HTTP/1.1"));
    wait_for_registration_state(&agent, "waiting_for_plugin");
    assert_eq!(agent.http_get("/healthz").status, 500);
}

#[test]
fn commands_that_call_a_driver_exit_with_2_if_the_server_closes_the_connection() {
    let node = TestNode::new();
    serve_connections(&node.socket(), drop);
    assert_clients_exit_with_2(&node.socket(), "10s", &[&node.socket()]);
}

#[test]
fn commands_that_call_a_driver_time_out_if_the_server_never_responds() {
    let node = TestNode::new();
    let _listener = UnixListener::bind(node.socket()).unwrap();
    assert_clients_exit_with_2(&node.socket(), "300ms", &["300ms"]);
}

#[test]
fn commands_report_grpc_code_unimplemented_if_the_endpoint_is_a_registration_socket() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let _agent = node.start_agent("");
    let socket = node.registration_socket();
    wait_for(|| Path::new(&socket).exists());
    for command in ["info", "capabilities", "probe"] {
        run_cli(&format!("{command} -e {socket}")).assert_exit(1, &["UNIMPLEMENTED"]);
    }
    let other = CliProcess::start(&format!("agent -e {socket} --http-endpoint 127.0.0.1:PORT"));
    let HttpResponse { status, body } = other.http_get("/healthz");
    assert_eq!(status, 500);
    assert!(body.contains("UNIMPLEMENTED"), "{body}");
}

#[test]
#[ignore = "needs root"]
fn the_permission_error_for_a_driver_socket_of_another_user_shows_the_file_mode_and_the_uid() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    // The binary is copied, because another user may have no access to the repository.
    let program = node.path("csi-identity");
    assert!(isolated_command("cp").arg(binary_path()).arg(&program).status().unwrap().success());
    for name in ["", "plugins", "plugins/disk.acme.io", "csi-identity"] {
        fs::set_permissions(node.path(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    for command in CLIENT_COMMANDS {
        let mut program = isolated_command(&program);
        program.args([command, "-e", &node.socket()]).uid(65534).gid(65534);
        let output = program.output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{error}");
        for text in [&node.socket(), "ermission", "0600", "65534"] {
            assert!(error.contains(text), "{error}");
        }
    }
}
