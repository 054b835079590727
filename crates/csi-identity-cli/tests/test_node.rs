//! A Kubernetes node in a temporary folder, with a plugin, its agent and a simulated kubelet.

use std::fs;
use std::os::unix::net::UnixStream;

use serde_json::Value;
use tempfile::TempDir;

use crate::cli_process::{CliProcess, poll_until_some, wait_for};

#[derive(Debug)]
pub(crate) struct TestNode {
    folder: TempDir,
}

impl TestNode {
    pub(crate) fn new() -> Self {
        let node = Self { folder: tempfile::tempdir().unwrap() };
        fs::create_dir_all(node.path("plugins/disk.acme.io")).unwrap();
        fs::create_dir(node.path("plugins_registry")).unwrap();
        node
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.folder.path().join(name).into_os_string().into_string().unwrap()
    }

    /// The plugin's socket.
    pub(crate) fn socket(&self) -> String {
        self.path("plugins/disk.acme.io/csi.sock")
    }

    pub(crate) fn registration_socket(&self) -> String {
        self.path("plugins_registry/disk.acme.io-reg.sock")
    }

    /// Names of the files in a folder of the node.
    pub(crate) fn file_names(&self, folder: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(folder)).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    pub(crate) fn start_driver(&self) -> CliProcess {
        self.start_driver_with("--node-id node-1")
    }

    pub(crate) fn start_driver_with(&self, flags: &str) -> CliProcess {
        let socket = self.socket();
        let plugin = CliProcess::start(&format!(
            "serve -e {socket} --name disk.acme.io --vendor-version 1.2.3 {flags}"
        ));
        wait_for(|| UnixStream::connect(&socket).is_ok());
        plugin
    }

    /// A plugin with more settings, in YAML.
    pub(crate) fn start_driver_with_config(&self, config: &str) -> CliProcess {
        let file = self.path("csi.yaml");
        fs::write(&file, config).unwrap();
        self.start_driver_with(&format!("--node-id node-1 --config {file}"))
    }

    /// A plugin that answers Probe with `ready=false`.
    pub(crate) fn start_unready_driver(&self) -> CliProcess {
        self.start_driver_with_config("probe: {ready: false}")
    }

    /// A plugin that answers Probe with an error.
    pub(crate) fn start_failing_driver(&self) -> CliProcess {
        let config = "checks: [{name: pool, path: /no/pool}]\nwhile_starting: error";
        self.start_driver_with_config(config)
    }

    /// An agent that registers the plugin and reports its health.
    pub(crate) fn start_agent(&self, flags: &str) -> CliProcess {
        let registration = self.registration_flags();
        let socket = self.socket();
        CliProcess::start(&format!(
            "agent -e {socket} {registration} --http-endpoint 127.0.0.1:PORT {flags}"
        ))
    }

    pub(crate) fn registration_flags(&self) -> String {
        let (socket, registry) = (self.socket(), self.path("plugins_registry"));
        format!("--kubelet-registration-path={socket} --plugin-registration-path={registry}")
    }

    /// A kubelet that starts when the agent waits for it. Later it looks for sockets only once a
    /// second.
    pub(crate) fn start_kubelet_for(&self, agent: &CliProcess, flags: &str) -> KubeletProcess {
        wait_for_registration_state(agent, "waiting_for_kubelet");
        self.start_kubelet(flags)
    }

    pub(crate) fn start_kubelet(&self, flags: &str) -> KubeletProcess {
        let folder = self.path("");
        let flags = format!("--root-dir {folder} --node-name node-1 -o json {flags}");
        let kubelet = KubeletProcess(CliProcess::start(&format!("kubelet {flags}")));
        kubelet.wait_for_event("started", 1);
        kubelet
    }
}

#[derive(Debug)]
pub(crate) struct KubeletProcess(pub(crate) CliProcess);

impl KubeletProcess {
    /// Waits until an event has happened this many times, and returns the last one.
    #[track_caller]
    pub(crate) fn wait_for_event(&self, name: &str, times: usize) -> Value {
        poll_until_some(|| self.events(name).into_iter().nth(times - 1))
    }

    pub(crate) fn events(&self, name: &str) -> Vec<Value> {
        let output = self.0.stdout();
        let lines = output.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let events = lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
        events.filter(|event| event["event"] == name).collect()
    }
}

/// Waits until an agent reports this state of the registration.
#[track_caller]
pub(crate) fn wait_for_registration_state(agent: &CliProcess, state: &str) {
    wait_for(|| agent.http_get("/registrationz").1.starts_with(state));
}
