//! Publishes the state of the driver on this node in an annotation on the CSINode, and removes a
//! startup taint from the Node.
//!
//! The [`observer`] collects the driver's state, and the [`publisher`] writes that state at the
//! times that the [`write_schedule`] allows. The published state is called the driver's *identity*:
//! its version, capabilities, readiness and registration. [`startup_taint`] works independently of
//! these three.

pub(crate) mod annotation;
mod node_object;
mod observer;
mod own_pod;
mod publisher;
mod startup_taint;
mod write_schedule;

use csi_identity::{Monitor, check_label_syntax};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINode;
use kube::Client;
use tokio::sync::watch;

use self::node_object::NodeObjectClient;
use self::own_pod::OwnPod;
use self::publisher::IdentityPublisher;
use self::startup_taint::StartupTaintRemover;

const HELP_HEADING: &str = "Identity in the cluster";

/// The options that publish the driver's state on this node, and that remove a startup taint. Both
/// features are off by default, because they need RBAC permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
#[command(about = None, long_about = None)]
#[group(id = "identity-options")]
#[non_exhaustive]
pub struct IdentityOptions {
    /// Publish version, capabilities, readiness and registration in an annotation of the CSINode
    #[arg(long, help_heading = HELP_HEADING)]
    pub publish_identity: bool,
    /// Remove this taint from the node once the driver is registered and ready
    #[arg(long, value_name = "KEY", value_parser = parse_taint_key, help_heading = HELP_HEADING)]
    pub startup_taint: Option<String>,
}

impl IdentityOptions {
    /// Whether neither `--publish-identity` nor `--startup-taint` is set.
    pub fn is_idle(&self) -> bool {
        !self.publish_identity && self.startup_taint.is_none()
    }
}

/// Runs two tasks until `stop` is set, each only if `options` enables it. One task publishes the
/// driver's state in an annotation on the CSINode, and removes that annotation at the end. The
/// other task removes the startup taint from the Node.
///
/// The caller has to ensure that `monitor` keeps calling Probe.
pub(crate) async fn run_node_status(
    options: &IdentityOptions,
    node_name: Option<&str>,
    pod_name: Option<&str>,
    client: Client,
    monitor: &Monitor,
    plugin_options: &csi_identity::Options,
    stop: watch::Receiver<bool>,
) {
    let stopped = async || _ = stop.clone().wait_for(|stop| *stop).await;
    let own_pod = OwnPod::read();
    let pod_name = pod_name.or(own_pod.name.as_deref());
    let find_node = async {
        match own_pod.find_node_name(&client).await {
            Some(name) => name,
            None => observer::wait_for_node_id(plugin_options).await,
        }
    };
    let node = match node_name {
        Some(name) => name.to_owned(),
        None => tokio::select! {
            name = find_node => name,
            () = stopped() => return,
        },
    };
    let csi_node = || NodeObjectClient::new::<CSINode>(&client, &node);

    let publish = async {
        if !options.publish_identity {
            return;
        }
        let pod = pod_name.map(|name| format!("{}/{name}", client.default_namespace()));
        if pod.is_none() {
            tracing::warn!("without --pod-name, `csi-identity status` cannot confirm readiness");
        }
        let (sender, observed) = watch::channel(None);
        let mut publisher = IdentityPublisher::new(csi_node(), observed);
        tokio::select! {
            never = observer::observe_identity(monitor, plugin_options, pod.as_deref(), sender) => never,
            never = publisher.run() => never,
            () = stopped() => publisher.remove_annotation().await,
        }
    };
    let remove_taint = async {
        let Some(key) = &options.startup_taint else { return };
        if !plugin_options.agent.register
            && plugin_options.agent.kubelet_registration_path.is_none()
        {
            return tracing::warn!(key, "the taint stays: --startup-taint needs --register");
        }
        let node = NodeObjectClient::new::<Node>(&client, &node);
        tokio::select! {
            never = StartupTaintRemover { key, node, csi_node: csi_node(), monitor }.run() => never,
            () = stopped() => {}
        }
    };
    tokio::join!(publish, remove_taint);
}

/// Validates the key for `--startup-taint`. The taints that Kubernetes itself manages are rejected.
fn parse_taint_key(key: &str) -> Result<String, &'static str> {
    if key.starts_with("node.kubernetes.io/") {
        return Err("expected a key in the driver's domain; Kubernetes manages this taint");
    }
    match check_label_syntax(key, "") {
        Ok(()) => Ok(key.to_owned()),
        Err(_) => Err("expected a key without value and effect, such as disk.acme.io/not-ready"),
    }
}

#[cfg(test)]
mod tests {
    use super::parse_taint_key;

    #[test]
    fn the_startup_taint_flag_rejects_a_key_that_is_invalid_or_managed_by_kubernetes() {
        let autoscaler_key = "startup-taint.cluster-autoscaler.kubernetes.io/disk";
        for key in ["starting", "disk.acme.io/not-ready", autoscaler_key] {
            assert_eq!(parse_taint_key(key).as_deref(), Ok(key));
        }
        for key in ["", "a:NoSchedule", "a=b", "a/b/c", "node.kubernetes.io/unschedulable"] {
            assert!(parse_taint_key(key).is_err(), "{key}");
        }
    }
}
