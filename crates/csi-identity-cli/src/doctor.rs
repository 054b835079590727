//! `csi-identity doctor`: finds out why the kubelet on this node does not find a driver.
//!
//! A *registrar* is the process that offers a driver to the kubelet, such as node-driver-registrar
//! or `csi-identity agent`. It listens on a *registration socket* in the kubelet's directory
//! `plugins_registry`. The *observations* are the collected data, and a *finding* is one problem
//! with its fix.
//!
//! The command collects all data first, and only then draws conclusions. It changes nothing on the
//! node or in the cluster.
//!
//! 1. [`node`] finds the kubelet, the registrars and the sockets through /proc.
//! 2. [`sockets`] calls the sockets, while [`cluster`] lists objects from the API server. Their
//!    results form the [`NodeObservations`].
//! 3. [`diagnosis`] turns the observations into findings. This step does no I/O, so unit tests can
//!    cover each cause.
//! 4. [`report`] prints the findings.

mod cluster;
mod diagnosis;
mod filesystem_view;
mod node;
mod observations;
mod process;
mod procfs;
mod report;
mod sockets;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use csi_identity::{PluginName, parse_duration};

use self::observations::NodeObservations;
use crate::output::OutputFormat;

/// The directory where `kubectl debug node/...` mounts the filesystem of the node.
const DEBUG_ROOT: &str = "/host";

/// Find out why a kubelet does not find a driver
///
/// The command inspects the kubelet, the drivers' sockets and their responses, and tells you what
/// to fix. It takes a few seconds and changes nothing. Run it as root on the node, or in a
/// privileged pod that can see the node's processes and files.
/// With access to the API server, it checks the objects of the cluster too.
#[derive(Debug, clap::Args)]
pub(crate) struct DoctorCommand {
    /// Check only this driver, such as disk.acme.io; all drivers by default
    driver: Option<PluginName>,
    /// Look for the node's filesystem here [default: /host if it exists, or else /]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Wait this long for each socket's response; the kubelet still rejects a registrar that needs
    /// over 1s [default: 1s for a registrar, 2s for a driver]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Print the result in this format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    output: OutputFormat,
}

impl DoctorCommand {
    /// Runs `csi-identity doctor`: inspects the node and prints its problems. The exit code is 1 if
    /// there is a problem.
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        ensure!(self.timeout != Some(Duration::ZERO), "expected a --timeout above 0");
        let driver = self.driver.as_ref().map(PluginName::as_str);
        let root = self.root.unwrap_or_else(default_host_root);
        let observations = observe_node(&root, self.timeout).await?;
        let findings = diagnosis::diagnose(&observations, driver);
        report::write_report(out, self.output, &observations, driver, &findings)?;
        Ok(if findings.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) })
    }
}

/// Returns the path of the node's filesystem: `/host` inside a debug pod, and otherwise `/`.
fn default_host_root() -> PathBuf {
    let is_debug_pod = Path::new(DEBUG_ROOT).join("proc/1").exists();
    PathBuf::from(if is_debug_pod { DEBUG_ROOT } else { "/" })
}

/// Collects all data for the diagnosis of the node whose filesystem is at `root`. An unreachable
/// API server is no error; the report lists the cluster as not checked.
async fn observe_node(
    root: &Path,
    call_timeout: Option<Duration>,
) -> anyhow::Result<NodeObservations> {
    let node = node::inspect_node(root)?;
    let (mut observations, cluster) = tokio::join!(
        sockets::query_sockets(&node, call_timeout),
        cluster::read_cluster_state(node.name.clone())
    );
    match cluster {
        Ok(cluster) => observations.cluster = Some(cluster),
        Err(reason) => observations.unchecked.push(format!(
            "the cluster: {reason}. `kubectl get csinode NODE -o yaml` lists the drivers that the \
             kubelet accepted; StorageClasses and PersistentVolumes must use the same names"
        )),
    }
    Ok(observations)
}
