//! The plugin's socket: who may use it, and what happens to a file that is already there.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::path::Path;

use crate::cli_process::{Program, run, wait_for};
use crate::test_node::Node;

fn serve(socket: &str) -> Program {
    Program::start(&format!("serve -e {socket} --name disk.acme.io --vendor-version 1.2.3"))
}

#[test]
fn only_the_owner_may_connect_by_default() {
    for (flag, mode) in [("", 0o600), ("--socket-mode 0660", 0o660), ("--socket-mode 666", 0o666)] {
        let node = Node::new();
        let _plugin = node.plugin_with(flag);
        let permissions = fs::metadata(node.socket()).unwrap().permissions();
        assert_eq!(permissions.mode() & 0o777, mode, "{flag}");
    }
}

#[test]
fn a_killed_plugin_is_replaced() {
    let node = Node::new();
    for _ in 0..3 {
        // Killed when dropped, so that the socket stays.
        let _plugin = node.plugin();
        run(&format!("probe -e {}", node.socket())).expect(0, &["ready"]);
    }
    assert_eq!(node.list("plugins/disk.acme.io"), ["csi.sock"]);
}

#[test]
fn a_socket_in_use_is_not_taken() {
    let node = Node::new();
    let _theirs = UnixListener::bind(node.socket()).unwrap();
    serve(&node.socket()).wait().expect(2, &[&node.socket()]);
    UnixStream::connect(node.socket()).unwrap();
    assert_eq!(node.list("plugins/disk.acme.io"), ["csi.sock"]);
}

#[test]
fn other_files_are_left_alone() {
    let node = Node::new();
    fs::write(node.path("file"), "data").unwrap();
    fs::create_dir(node.path("folder")).unwrap();
    symlink("/nowhere", node.path("link")).unwrap();
    let _datagram = UnixDatagram::bind(node.path("datagram")).unwrap();
    for name in ["file", "folder", "link", "datagram"] {
        let inode = |path: &str| fs::symlink_metadata(path).unwrap().ino();
        let path = node.path(name);
        let before = inode(&path);
        serve(&path).wait().expect(2, &[&path]);
        assert_eq!(inode(&path), before, "{name}");
    }
    assert_eq!(fs::read(node.path("file")).unwrap(), b"data");
}

#[test]
fn a_missing_folder_is_named() {
    let node = Node::new();
    let folder = node.path("missing");
    serve(&format!("{folder}/csi.sock")).wait().expect(2, &[&folder]);
    assert!(!Path::new(&folder).exists());
}

#[test]
fn only_its_own_socket_is_removed_at_the_end() {
    let node = Node::new();
    assert_eq!(node.plugin().stop().code, 0);
    assert_eq!(node.list("plugins/disk.acme.io"), [""; 0]);

    let plugin = node.plugin();
    fs::remove_file(node.socket()).unwrap();
    let _theirs = UnixListener::bind(node.socket()).unwrap();
    assert_eq!(plugin.stop().code, 0);
    UnixStream::connect(node.socket()).unwrap();
}

#[test]
fn one_of_two_plugins_gets_the_socket() {
    let node = Node::new();
    for _ in 0..5 {
        let mut plugins = [serve(&node.socket()), serve(&node.socket())];
        wait_for(|| plugins.iter_mut().any(|plugin| plugin.has_exited()));
        let [first, second] = plugins;
        let (winner, loser) =
            if first.stderr().contains("error") { (second, first) } else { (first, second) };
        loser.wait().expect(2, &[&node.socket()]);
        wait_for(|| run(&format!("probe -e {}", node.socket())).code == 0);
        assert_eq!(winner.stop().code, 0);
        assert_eq!(node.list("plugins/disk.acme.io"), [""; 0]);
    }
}

#[test]
fn a_deleted_socket_comes_back() {
    let node = Node::new();
    let _plugin = node.plugin();
    fs::remove_file(node.socket()).unwrap();
    wait_for(|| UnixStream::connect(node.socket()).is_ok());
    run(&format!("probe -e {}", node.socket())).expect(0, &["ready"]);
}
