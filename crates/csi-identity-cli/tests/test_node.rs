//! A Kubernetes node in a temporary folder, with a plugin, its agent and a simulated kubelet.

use std::fs;
use std::os::unix::net::UnixStream;

use serde_json::Value;
use tempfile::TempDir;

use crate::cli_process::{Program, retry, wait_for};

#[derive(Debug)]
pub(crate) struct Node {
    folder: TempDir,
}

impl Node {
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
    pub(crate) fn list(&self, folder: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(folder)).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    pub(crate) fn plugin(&self) -> Program {
        self.plugin_with("--node-id node-1")
    }

    pub(crate) fn plugin_with(&self, flags: &str) -> Program {
        let socket = self.socket();
        let plugin = Program::start(&format!(
            "serve -e {socket} --name disk.acme.io --vendor-version 1.2.3 {flags}"
        ));
        wait_for(|| UnixStream::connect(&socket).is_ok());
        plugin
    }

    /// A plugin with more settings, in YAML.
    pub(crate) fn plugin_with_config(&self, config: &str) -> Program {
        let file = self.path("csi.yaml");
        fs::write(&file, config).unwrap();
        self.plugin_with(&format!("--node-id node-1 --config {file}"))
    }

    /// A plugin that answers Probe with `ready=false`.
    pub(crate) fn starting_plugin(&self) -> Program {
        self.plugin_with_config("probe: {ready: false}")
    }

    /// A plugin that answers Probe with an error.
    pub(crate) fn broken_plugin(&self) -> Program {
        let config = "checks: [{name: pool, path: /no/pool}]\nwhile_starting: error";
        self.plugin_with_config(config)
    }

    /// An agent that registers the plugin and reports its health.
    pub(crate) fn agent(&self, flags: &str) -> Program {
        let registration = self.registration_flags();
        let socket = self.socket();
        Program::start(&format!(
            "agent -e {socket} {registration} --http-endpoint 127.0.0.1:PORT {flags}"
        ))
    }

    pub(crate) fn registration_flags(&self) -> String {
        let (socket, registry) = (self.socket(), self.path("plugins_registry"));
        format!("--kubelet-registration-path={socket} --plugin-registration-path={registry}")
    }

    /// A kubelet that starts when the agent waits for it. Later it looks for sockets only once a
    /// second.
    pub(crate) fn kubelet_for(&self, agent: &Program, flags: &str) -> Kubelet {
        wait_for_state(agent, "waiting_for_kubelet");
        self.kubelet(flags)
    }

    pub(crate) fn kubelet(&self, flags: &str) -> Kubelet {
        let folder = self.path("");
        let flags = format!("--root-dir {folder} --node-name node-1 -o json {flags}");
        let kubelet = Kubelet(Program::start(&format!("kubelet {flags}")));
        kubelet.event("started", 1);
        kubelet
    }
}

#[derive(Debug)]
pub(crate) struct Kubelet(pub(crate) Program);

impl Kubelet {
    /// Waits until an event has happened this many times, and returns the last one.
    #[track_caller]
    pub(crate) fn event(&self, name: &str, times: usize) -> Value {
        retry(|| self.events(name).into_iter().nth(times - 1))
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
pub(crate) fn wait_for_state(agent: &Program, state: &str) {
    wait_for(|| agent.get("/registrationz").1.starts_with(state));
}
