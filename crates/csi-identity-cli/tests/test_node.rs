//! A test helper that runs a driver, its agent and a simulated kubelet in a temporary directory.

use std::fs;
use std::os::unix::net::UnixStream;

use serde_json::Value;
use tempfile::TempDir;

use crate::cli_process::{CliProcess, poll_until_some, temp_dir, wait_for};

/// A temporary kubelet root directory, in which tests start the driver `disk.acme.io`,
/// `csi-identity agent` and a simulated kubelet.
#[derive(Debug)]
pub(crate) struct TestNode {
    directory: TempDir,
}

impl TestNode {
    pub(crate) fn new() -> Self {
        let node = Self { directory: temp_dir() };
        fs::create_dir_all(node.path("plugins/disk.acme.io")).unwrap();
        fs::create_dir(node.path("plugins_registry")).unwrap();
        node
    }

    /// Returns the absolute path of a file in the node's root directory.
    pub(crate) fn path(&self, name: &str) -> String {
        self.directory.path().join(name).into_os_string().into_string().unwrap()
    }

    /// Returns the path of the driver's CSI socket.
    pub(crate) fn socket(&self) -> String {
        self.path("plugins/disk.acme.io/csi.sock")
    }

    pub(crate) fn registration_socket(&self) -> String {
        self.path("plugins_registry/disk.acme.io-reg.sock")
    }

    /// Returns the names of the files in a subdirectory of the node's root directory.
    pub(crate) fn file_names(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(directory)).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    /// Starts a ready driver with the node ID `node-1`.
    pub(crate) fn start_driver(&self) -> CliProcess {
        self.start_driver_with("--node-id node-1")
    }

    /// Starts `csi-identity serve` with these additional flags, and waits until the driver's socket
    /// accepts connections.
    pub(crate) fn start_driver_with(&self, flags: &str) -> CliProcess {
        let socket = self.socket();
        let driver = CliProcess::start(&format!(
            "serve -e {socket} --name disk.acme.io --vendor-version 1.2.3 {flags}"
        ));
        wait_for(|| UnixStream::connect(&socket).is_ok());
        driver
    }

    /// Starts a driver that has this YAML text as its configuration file.
    pub(crate) fn start_driver_with_config(&self, config: &str) -> CliProcess {
        let file = self.path("csi.yaml");
        fs::write(&file, config).unwrap();
        self.start_driver_with(&format!("--node-id node-1 --config {file}"))
    }

    /// Starts a driver whose Probe returns `ready=false`.
    pub(crate) fn start_unready_driver(&self) -> CliProcess {
        self.start_driver_with_config("probe: {ready: false}")
    }

    /// Starts a driver whose Probe returns a gRPC error.
    pub(crate) fn start_failing_driver(&self) -> CliProcess {
        let config = "checks: [{name: pool, path: /no/pool}]\nwhile_starting: error";
        self.start_driver_with_config(config)
    }

    /// Starts `csi-identity agent`, which registers the test driver with the kubelet and serves the
    /// driver's health over HTTP.
    pub(crate) fn start_agent(&self, flags: &str) -> CliProcess {
        let registration = self.registration_flags();
        let socket = self.socket();
        CliProcess::start(&format!(
            "agent -e {socket} {registration} --http-endpoint 127.0.0.1:PORT --probe-timeout 30s \
             {flags}"
        ))
    }

    /// Returns the flags that make a registrar register the driver with this node's kubelet.
    pub(crate) fn registration_flags(&self) -> String {
        let socket = self.socket();
        let registry = self.path("plugins_registry");
        format!("--kubelet-registration-path={socket} --plugin-registration-path={registry}")
    }

    /// Waits until the process `agent` has created the driver's registration socket, and then
    /// starts a simulated kubelet.
    ///
    /// This order saves time, because a running kubelet scans for new sockets only once a second.
    pub(crate) fn start_kubelet_for(&self, agent: &CliProcess, flags: &str) -> KubeletProcess {
        wait_for_registration_state(agent, "waiting_for_kubelet");
        self.start_kubelet(flags)
    }

    /// Starts a simulated kubelet with these additional flags, and waits until the kubelet runs.
    pub(crate) fn start_kubelet(&self, flags: &str) -> KubeletProcess {
        let directory = self.path("");
        let flags = format!("--root-dir {directory} --node-name node-1 -o json {flags}");
        let kubelet = KubeletProcess(CliProcess::start(&format!("kubelet {flags}")));
        kubelet.wait_for_event("started", 1);
        kubelet
    }
}

/// A running `csi-identity kubelet`, which prints its events as JSON lines.
#[derive(Debug)]
pub(crate) struct KubeletProcess(pub(crate) CliProcess);

impl KubeletProcess {
    /// Waits until the simulated kubelet has printed `times` events with this name, and returns the
    /// event with the number `times`, counting from 1.
    #[track_caller]
    pub(crate) fn wait_for_event(&self, name: &str, times: usize) -> Value {
        poll_until_some(|| self.events(name).into_iter().nth(times - 1))
    }

    /// Returns all events with this name that the kubelet has printed so far.
    ///
    /// Attempts that ended before the kubelet knew the driver are left out. GetInfo has a timeout
    /// of only one second, after which the kubelet starts again.
    pub(crate) fn events(&self, name: &str) -> Vec<Value> {
        let output = self.0.stdout();
        // The last line may still be incomplete.
        let lines = output.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let events = lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let needs_driver = ["GetInfo", "refused"].contains(&name);
        events
            .filter(|event| event["event"] == name)
            .filter(|event| !needs_driver || event["driver"].is_string())
            .collect()
    }
}

/// Waits until the HTTP path `/registrationz` of the process `agent` reports this state of the
/// kubelet registration, such as `registered`.
#[track_caller]
pub(crate) fn wait_for_registration_state(agent: &CliProcess, state: &str) {
    wait_for(|| agent.http_get("/registrationz").body.starts_with(state));
}
