//! Sockets on which no CSI plugin answers.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::thread;

use crate::cli_process::{Program, binary, run, wait_for};
use crate::test_node::{Node, wait_for_state};

const COMMANDS: [&str; 5] = ["info", "capabilities", "probe", "explain", "bench"];

/// Every command that asks a plugin says what is wrong with this socket.
fn assert_no_connection(socket: &str, timeout: &str, texts: &[&str]) {
    for command in COMMANDS {
        run(&format!("{command} -e {socket} --timeout {timeout}")).expect(2, texts);
    }
}

/// Serves a socket with a function for each connection.
fn serve(socket: &str, answer: impl Fn(UnixStream) + Send + 'static) {
    let listener = UnixListener::bind(socket).unwrap();
    thread::spawn(move || listener.incoming().for_each(|stream| answer(stream.unwrap())));
}

#[test]
fn nothing_to_connect_to() {
    let node = Node::new();
    fs::write(node.path("file"), "").unwrap();
    symlink("/nowhere", node.path("link")).unwrap();
    drop(UnixListener::bind(node.path("stale.sock")).unwrap());
    for name in ["missing.sock", "missing/csi.sock", "file", "plugins", "link", "stale.sock"] {
        let socket = node.path(name);
        assert_no_connection(&socket, "10s", &[&socket]);
    }
}

#[test]
fn a_web_server() {
    let node = Node::new();
    serve(&node.socket(), |mut stream| {
        let _ = stream.read(&mut [0; 1024]);
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n");
    });
    assert_no_connection(&node.socket(), "10s", &["HTTP/1.1", &node.socket()]);
    // This breaks a rule.
    run(&format!("verify -e {}", node.socket())).expect(1, &["CSI-ID-", "HTTP/1.1"]);
    let agent = node.agent("");
    wait_for(|| agent.get("/registrationz").1.contains("HTTP/1.1"));
    wait_for_state(&agent, "waiting_for_plugin");
    assert_eq!(agent.get("/healthz").0, 500);
}

#[test]
fn a_server_that_hangs_up() {
    let node = Node::new();
    serve(&node.socket(), drop);
    assert_no_connection(&node.socket(), "10s", &[&node.socket()]);
}

#[test]
fn a_server_that_never_answers() {
    let node = Node::new();
    let _listener = UnixListener::bind(node.socket()).unwrap();
    assert_no_connection(&node.socket(), "300ms", &["300ms"]);
}

#[test]
fn the_registration_socket_in_place_of_the_plugins() {
    let node = Node::new();
    let _plugin = node.plugin();
    let _agent = node.agent("");
    let socket = node.registration_socket();
    wait_for(|| Path::new(&socket).exists());
    for command in ["info", "capabilities", "probe"] {
        run(&format!("{command} -e {socket}")).expect(1, &["UNIMPLEMENTED"]);
    }
    let other = Program::start(&format!("agent -e {socket} --http-endpoint 127.0.0.1:PORT"));
    let (code, answer) = other.get("/healthz");
    assert_eq!(code, 500);
    assert!(answer.contains("UNIMPLEMENTED"), "{answer}");
}

#[test]
#[ignore = "needs root"]
fn a_socket_of_another_user() {
    let node = Node::new();
    fs::set_permissions(node.path(""), fs::Permissions::from_mode(0o755)).unwrap();
    let _plugin = node.plugin();
    // Others may not even reach the folder of the repository.
    let program = node.path("csi-identity");
    assert!(Command::new("cp").arg(binary()).arg(&program).status().unwrap().success());
    for command in COMMANDS {
        let mut program = Command::new(&program);
        program.args([command, "-e", &node.socket()]).uid(65534).gid(65534);
        let output = program.output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{error}");
        for text in [&node.socket(), "ermission", "0600", "65534"] {
            assert!(error.contains(text), "{error}");
        }
    }
}
