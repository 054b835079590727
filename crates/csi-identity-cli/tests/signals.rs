//! Tests how `serve`, `agent`, `verify` and `kubelet` stop after a signal.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};

use rustix::process::Signal;

use crate::cli_process::{CliProcess, WAIT_TIMEOUT, serve_in_shell, wait_for};
use crate::test_node::{TestNode, wait_for_registration_state};

/// An unfinished gRPC call to the driver, which stays in flight until this value is dropped.
struct InFlightCall(UnixStream);

impl InFlightCall {
    /// Starts a Probe call with raw HTTP/2 frames, and waits until the driver has received the
    /// call.
    fn start(socket: &str) -> Self {
        // These two bytes encode `:method: POST` and `:scheme: http`. The other headers follow as
        // literals (RFC 7541, 6.2.2).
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
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        // The client sends SETTINGS, HEADERS that do not end the request, and PING. The response to
        // the PING proves that the server has received the call.
        let length = u8::try_from(headers.len()).unwrap();
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).unwrap();
        stream.write_all(&[0, 0, length, 1, 4, 0, 0, 0, 1]).unwrap();
        stream.write_all(&headers).unwrap();
        stream.write_all(b"\0\0\x08\x06\0\0\0\0\0received").unwrap();
        let mut call = Self(stream);
        call.read_until(b"received");
        call
    }

    /// Waits for the HTTP/2 GOAWAY frame, with which the driver announces its shutdown.
    fn wait_for_goaway(&mut self) {
        self.read_until(b"\x07\0\0\0\0\0\x7f\xff\xff\xff");
    }

    /// Reads from the connection until these bytes have arrived.
    fn read_until(&mut self, bytes: &[u8]) {
        let mut received = Vec::new();
        let mut byte = [0];
        while !received.ends_with(bytes) {
            self.0.read_exact(&mut byte).unwrap();
            received.push(byte[0]);
        }
    }
}

#[test]
fn sigterm_and_sigint_make_a_driver_without_in_flight_calls_exit_with_0() {
    for signal in [Signal::TERM, Signal::INT] {
        let node = TestNode::new();
        let driver = node.start_driver_with("--grace 1h");
        driver.signal(signal);
        assert_eq!(driver.wait().code, 0);
        assert_eq!(node.file_names("plugins/disk.acme.io"), [""; 0]);
    }
}

#[test]
fn after_sigterm_the_driver_exits_when_its_in_flight_call_ends() {
    let node = TestNode::new();
    let driver = node.start_driver_with("--grace 1h");
    let mut call = InFlightCall::start(&node.socket());
    driver.signal(Signal::TERM);
    call.wait_for_goaway();
    drop(call);
    assert_eq!(driver.wait().code, 0);
}

#[test]
fn after_sigterm_the_driver_aborts_in_flight_calls_when_the_grace_period_ends() {
    let node = TestNode::new();
    let driver = node.start_driver_with("--grace 100ms");
    let _call = InFlightCall::start(&node.socket());
    assert_eq!(driver.stop().code, 0);
    assert_eq!(node.file_names("plugins/disk.acme.io"), [""; 0]);
}

#[test]
fn a_second_stop_signal_makes_the_driver_exit_without_waiting_for_in_flight_calls() {
    let node = TestNode::new();
    let driver = node.start_driver_with("--grace 1h");
    let mut call = InFlightCall::start(&node.socket());
    driver.signal(Signal::TERM);
    call.wait_for_goaway();
    driver.signal(Signal::INT);
    assert_eq!(driver.wait().code, 130);
    assert_eq!(node.file_names("plugins/disk.acme.io"), [""; 0]);
}

#[test]
fn sigterm_or_sigint_stops_the_agent_command_while_it_waits_for_the_driver_or_the_kubelet() {
    for signal in [Signal::TERM, Signal::INT] {
        let node = TestNode::new();
        let agent = node.start_agent("");
        wait_for_registration_state(&agent, "waiting_for_plugin");
        agent.signal(signal);
        assert_eq!(agent.wait().code, 0);

        let _driver = node.start_driver();
        let agent = node.start_agent("");
        wait_for_registration_state(&agent, "waiting_for_kubelet");
        agent.signal(signal);
        assert_eq!(agent.wait().code, 0);
        assert_eq!(node.file_names("plugins_registry"), [""; 0]);
    }
}

#[test]
fn after_sigterm_the_driver_deregisters_from_the_kubelet_before_its_in_flight_calls_end() {
    let node = TestNode::new();
    let kubelet = node.start_kubelet("");
    let driver = node.start_driver_with(&format!(
        "--node-id node-1 --grace 1h --register {}",
        node.registration_flags()
    ));
    kubelet.wait_for_event("registered", 1);
    let call = InFlightCall::start(&node.socket());
    driver.signal(Signal::TERM);
    kubelet.wait_for_event("deregistered", 1);
    drop(call);
    assert_eq!(driver.wait().code, 0);
    assert_eq!(node.file_names("plugins/disk.acme.io"), [""; 0]);
}

#[test]
fn stopping_the_verify_command_also_stops_the_driver_process_under_test() {
    let node = TestNode::new();
    // The run cannot end before the signal, because it waits for a driver that never gets ready.
    let config = node.path("csi.yaml");
    fs::write(&config, "probe: {ready: false}").unwrap();
    let driver = serve_in_shell(&format!("--name disk.acme.io --config {config}"));
    let verify = format!("verify -e {} --log {} --command", node.socket(), node.path("log"));
    let verify = CliProcess::start_with(&verify, |command| command.arg(driver));
    wait_for(|| UnixStream::connect(node.socket()).is_ok());
    assert_eq!(verify.stop().code, 130);
    wait_for(|| UnixStream::connect(node.socket()).is_err());
}

#[test]
fn simulated_kubelet_in_one_shot_mode_exits_with_1_if_stopped_before_any_driver_registers() {
    let node = TestNode::new();
    let _unresponsive_driver = UnixListener::bind(node.socket()).unwrap();
    let kubelet = CliProcess::start(&format!("kubelet --root-dir {} --once", node.path("")));
    wait_for(|| !kubelet.stdout().is_empty());
    assert_eq!(kubelet.stop().code, 1);
}
