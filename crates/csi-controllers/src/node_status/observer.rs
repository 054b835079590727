//! Combines the driver's version, capabilities, readiness and registration state into its
//! [`Identity`].

use std::time::Duration;

use csi_identity::proto::csi::v1::PluginCapability;
use csi_identity::proto::csi::v1::plugin_capability::{Type, service, volume_expansion};
use csi_identity::{Backoff, CallError, Client, Monitor, Options, PluginName, RegistrationState};
use futures_util::future::OptionFuture;
use grpc_socket::{Channel, ConnectOptions};
use k8s_openapi::jiff::Timestamp;
use tokio::sync::watch;

use super::annotation::{Condition, Identity, sanitize_text};

/// The timeout of NodeGetInfo, which is the same as in the kubelet.
const NODE_INFO_TIMEOUT: Duration = Duration::from_secs(120);
/// The largest number of plugin capabilities that are published on the CSINode. CSI defines fewer
/// than ten.
const MAX_CAPABILITIES: usize = 32;

/// A driver's name, and the version, capabilities and health to publish for that driver on the
/// CSINode.
#[derive(Clone, PartialEq)]
pub(super) struct ObservedIdentity {
    pub(super) driver: String,
    pub(super) identity: Identity,
}

/// The driver's name, version and capabilities, which stay the same while the driver's process
/// runs.
#[derive(Clone)]
struct PluginDescription {
    name: PluginName,
    version: String,
    capabilities: Option<Vec<String>>,
}

/// Sends the driver's version, capabilities and health to `observed` whenever they change. Nothing
/// is sent before the driver has reported its name. While the driver is down, its last known
/// version is sent.
pub(super) async fn observe_identity(
    monitor: &Monitor,
    plugin_options: &Options,
    pod: Option<&str>,
    observed: watch::Sender<Option<ObservedIdentity>>,
) -> ! {
    let (sender, mut description) = watch::channel(None);
    let mut describing = Box::pin(keep_describing_plugin(monitor, plugin_options, sender));
    let mut probe_results = monitor.readiness();
    let mut registration_status = monitor.registration();
    let mut latest_faults = monitor.faults();
    let mut readiness = None;
    loop {
        let probe = probe_results.borrow_and_update().clone();
        readiness =
            probe.map(|probe| Condition::from_probe(&probe, readiness.as_ref(), Timestamp::now()));
        let registration = registration_status.borrow_and_update().as_ref().map(|status| {
            // The reason is omitted during a normal registration, so that its steps do not each
            // cause a write.
            let is_routine =
                status.state == RegistrationState::WaitingForKubelet && !status.problem;
            let reason = if is_routine { "" } else { &status.reason };
            Condition::new(
                status.state.as_str(),
                status.since.try_into().unwrap_or_default(),
                reason,
            )
        });
        let faults = latest_faults.borrow_and_update().as_deref().map(sanitize_text);
        let current_description = description.borrow_and_update().clone();
        if let Some(PluginDescription { name, version, capabilities }) = current_description
            && let Some(readiness) = readiness.clone()
        {
            let pod = pod.map(sanitize_text);
            let identity = Identity { version, capabilities, readiness, faults, registration, pod };
            let new = ObservedIdentity { driver: name.to_string(), identity };
            observed.send_if_modified(|old| old.replace(new.clone()) != Some(new));
        }
        tokio::select! {
            never = &mut describing => return never,
            Ok(()) = description.changed() => {}
            Ok(()) = probe_results.changed() => {}
            Ok(()) = latest_faults.changed() => {}
            Ok(()) = registration_status.changed() => {}
        }
    }
}

/// Calls NodeGetInfo until the call succeeds, and returns the driver's node ID.
pub(super) async fn wait_for_node_id(plugin_options: &Options) -> String {
    let mut has_warned = false;
    let mut backoff = Backoff::new(plugin_options.endpoint.clone());
    loop {
        match Client::new(plugin_options.endpoint.clone(), NODE_INFO_TIMEOUT).node_info().await {
            Ok(node) => return node.node_id,
            Err(error @ CallError::Status(_)) if !has_warned => {
                tracing::warn!(%error, "NodeGetInfo failed, so the node is unknown; set --node-name");
                has_warned = true;
            }
            Err(_) => {}
        }
        backoff.wait(Backoff::AFTER_ERROR).await;
    }
}

/// Sends the driver's name, version and capabilities to `sender`. Queries them again after each
/// lost connection, because the next driver process may be another version.
async fn keep_describing_plugin(
    monitor: &Monitor,
    plugin_options: &Options,
    sender: watch::Sender<Option<PluginDescription>>,
) -> ! {
    let mut backoff = Backoff::new(plugin_options.endpoint.clone());
    loop {
        let channel = Channel::new(plugin_options.endpoint.clone(), &ConnectOptions::default());
        let client = Client::with_channel(channel.clone(), plugin_options.agent.timeout);
        let description = describe_plugin(&client.count_in(&monitor.metrics())).await;
        let is_complete =
            description.as_ref().is_some_and(|description| description.capabilities.is_some());
        if description.is_some() {
            sender.send_replace(description);
        }
        // The backoff also applies after a success, because some drivers close the connection after
        // each call.
        tokio::join!(
            backoff.wait(Backoff::AFTER_ERROR),
            OptionFuture::from(is_complete.then(|| channel.closed()))
        );
    }
}

/// Queries the driver's name, version and capabilities. Returns `None` if the driver does not
/// respond or its name is invalid.
///
/// Errors are not logged here, because the registration and the health checks already report them.
async fn describe_plugin(client: &Client) -> Option<PluginDescription> {
    let info = client.plugin_info().await.ok()?;
    let capabilities = client.capabilities().await.ok().map(|response| {
        let mut names: Vec<_> = response.capabilities.iter().filter_map(capability_name).collect();
        // A driver that keeps its capabilities in a map returns them in any order.
        names.sort();
        names.dedup();
        names.truncate(MAX_CAPABILITIES);
        names
    });
    let name = info.name.parse().ok()?;
    let version = sanitize_text(&info.vendor_version);
    Some(PluginDescription { name, version, capabilities })
}

/// Returns the name under which a plugin capability is published on the CSINode, such as
/// `CONTROLLER_SERVICE`.
fn capability_name(capability: &PluginCapability) -> Option<String> {
    Some(match capability.r#type? {
        Type::Service(service) => match service::Type::try_from(service.r#type) {
            Ok(known) => known.as_str_name().to_owned(),
            Err(_) => format!("UNKNOWN({})", service.r#type),
        },
        Type::VolumeExpansion(expansion) => {
            match volume_expansion::Type::try_from(expansion.r#type) {
                Ok(known) => format!("VOLUME_EXPANSION_{}", known.as_str_name()),
                Err(_) => format!("VOLUME_EXPANSION_UNKNOWN({})", expansion.r#type),
            }
        }
    })
}
