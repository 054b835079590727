//! How `serve` and `agent` stop.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};

use rustix::process::Signal;

use crate::cli_process::{Program, binary, wait_for};
use crate::test_node::{Node, wait_for_state};

/// A gRPC call that is in flight until this is dropped.
struct OpenCall(UnixStream);

impl OpenCall {
    fn start(socket: &str) -> Self {
        // A POST request over http, with the other headers as literals (RFC 7541, 6.2.2).
        let mut headers = vec![0x83, 0x86];
        for (name, value) in [
            (":authority", "localhost"),
            (":path", "/csi.v1.Identity/Probe"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ] {
            headers.push(0);
            for text in [name, value] {
                headers.push(u8::try_from(text.len()).unwrap());
                headers.extend(text.as_bytes());
            }
        }
        let mut stream = UnixStream::connect(socket).unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        // SETTINGS, then HEADERS that end the headers but not the request, then PING.
        let length = u8::try_from(headers.len()).unwrap();
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).unwrap();
        stream.write_all(&[0, 0, length, 1, 4, 0, 0, 0, 1]).unwrap();
        stream.write_all(&headers).unwrap();
        stream.write_all(b"\0\0\x08\x06\0\0\0\0\0received").unwrap();
        let mut call = Self(stream);
        call.wait_for(b"received");
        call
    }

    /// Waits for the frame with which a server announces that it stops.
    fn wait_for_goaway(&mut self) {
        self.wait_for(b"\x07\0\0\0\0\0\x7f\xff\xff\xff");
    }

    fn wait_for(&mut self, bytes: &[u8]) {
        let mut received = Vec::new();
        wait_for(|| {
            let mut byte = [0];
            while !received.ends_with(bytes) {
                self.0.read_exact(&mut byte).unwrap();
                received.push(byte[0]);
            }
            true
        });
    }
}

#[test]
fn either_signal_stops_an_idle_plugin() {
    for signal in [Signal::TERM, Signal::INT] {
        let node = Node::new();
        let plugin = node.plugin_with("--grace 1h");
        plugin.signal(signal);
        assert_eq!(plugin.wait().code, 0);
        assert_eq!(node.list("plugins/disk.acme.io"), [""; 0]);
    }
}

#[test]
fn calls_in_flight_may_finish() {
    let node = Node::new();
    let plugin = node.plugin_with("--grace 1h");
    let mut call = OpenCall::start(&node.socket());
    plugin.signal(Signal::TERM);
    call.wait_for_goaway();
    drop(call);
    assert_eq!(plugin.wait().code, 0);
}

#[test]
fn calls_are_cut_after_the_grace_period() {
    let node = Node::new();
    let plugin = node.plugin_with("--grace 100ms");
    let _call = OpenCall::start(&node.socket());
    assert_eq!(plugin.stop().code, 0);
    assert_eq!(node.list("plugins/disk.acme.io"), [""; 0]);
}

#[test]
fn a_second_signal_stops_a_plugin_at_once() {
    let node = Node::new();
    let plugin = node.plugin_with("--grace 1h");
    let mut call = OpenCall::start(&node.socket());
    plugin.signal(Signal::TERM);
    call.wait_for_goaway();
    plugin.signal(Signal::INT);
    assert_eq!(plugin.wait().code, 130);
    assert_eq!(node.list("plugins/disk.acme.io"), [""; 0]);
}

#[test]
fn an_agent_stops_whatever_it_waits_for() {
    for signal in [Signal::TERM, Signal::INT] {
        let node = Node::new();
        let agent = node.agent("");
        wait_for_state(&agent, "waiting_for_plugin");
        agent.signal(signal);
        assert_eq!(agent.wait().code, 0);

        let _plugin = node.plugin();
        let agent = node.agent("");
        wait_for_state(&agent, "waiting_for_kubelet");
        agent.signal(signal);
        assert_eq!(agent.wait().code, 0);
        assert_eq!(node.list("plugins_registry"), [""; 0]);
    }
}

#[test]
fn a_plugin_leaves_the_kubelet_before_it_stops() {
    let node = Node::new();
    let kubelet = node.kubelet("");
    let plugin = node.plugin_with(&format!(
        "--node-id node-1 --grace 1h --register {}",
        node.registration_flags()
    ));
    kubelet.event("registered", 1);
    let call = OpenCall::start(&node.socket());
    plugin.signal(Signal::TERM);
    kubelet.event("deregistered", 1);
    drop(call);
    assert_eq!(plugin.wait().code, 0);
    assert_eq!(node.list("plugins/disk.acme.io"), [""; 0]);
}

#[test]
fn a_stopped_verify_stops_the_plugin_that_it_started() {
    let node = Node::new();
    let plugin = format!("{} serve --name disk.acme.io --vendor-version 1", binary().display());
    let verify = format!("verify -e {} --command", node.socket());
    let verify = Program::start_with(&verify, |command| command.arg(plugin));
    wait_for(|| UnixStream::connect(node.socket()).is_ok());
    assert_eq!(verify.stop().code, 130);
    wait_for(|| UnixStream::connect(node.socket()).is_err());
}

#[test]
fn a_signal_ends_a_wait() {
    let node = Node::new();
    let _silent = UnixListener::bind(node.socket()).unwrap();
    let program = Program::start(&format!("kubelet --root-dir {} --once", node.path("")));
    wait_for(|| !program.stdout().is_empty());
    assert_eq!(program.stop().code, 1);
}
