//! Calls the driver over its socket.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use csi_identity::{Counted, Metrics, code_name};
use csi_proto::csi::v1::controller_client::ControllerClient;
use csi_proto::csi::v1::controller_service_capability::Type as ControllerType;
use csi_proto::csi::v1::identity_client::IdentityClient;
use csi_proto::csi::v1::node_client::NodeClient;
use csi_proto::csi::v1::plugin_capability::Type as PluginType;
use csi_proto::csi::v1::plugin_capability::service::Type as Service;
use csi_proto::csi::v1::{
    ControllerGetCapabilitiesRequest, GetPluginCapabilitiesRequest, GetPluginInfoRequest,
    NodeGetInfoRequest, ProbeRequest,
};
use grpc_socket::{Channel, ConnectOptions, Endpoint};
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use crate::Options;
use crate::volumes::driver::{Driver, Node, Scope};

/// After these errors, a driver may still be busy with the call, or have done it.
pub(crate) const UNCERTAIN: [Code; 5] = [
    Code::Cancelled,
    Code::DeadlineExceeded,
    Code::Unavailable,
    Code::ResourceExhausted,
    Code::Aborted,
];

/// A connection to a driver.
#[derive(Clone, Debug)]
pub(crate) struct Plugin {
    channel: Counted<Channel>,
    metrics: Metrics,
    time_limit: Duration,
}

impl Plugin {
    /// Connects at the first call. Each call may take `time_limit`.
    pub(crate) fn new(endpoint: Endpoint, time_limit: Duration, metrics: &Metrics) -> Self {
        let channel = Channel::new(endpoint, &ConnectOptions::default());
        Self { channel: metrics.count(channel), metrics: metrics.clone(), time_limit }
    }

    /// Gives each call at least this much time.
    pub(crate) fn wait_at_least(self, time_limit: Duration) -> Self {
        Self { time_limit: self.time_limit.max(time_limit), ..self }
    }

    pub(crate) fn controller(&self) -> ControllerClient<Counted<Channel>> {
        ControllerClient::new(self.channel.clone())
    }

    pub(crate) fn node(&self) -> NodeClient<Counted<Channel>> {
        NodeClient::new(self.channel.clone())
    }

    /// Waits for an answer, but not too long.
    pub(crate) async fn call<T>(
        &self,
        answer: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        match timeout(self.time_limit, answer).await {
            Ok(answer) => Ok(answer?.into_inner()),
            Err(_) => {
                let reason = format!("no answer within {:?}", self.time_limit);
                Err(Status::deadline_exceeded(reason))
            }
        }
    }

    /// Asks the driver what it is. Fails until it is ready.
    pub(crate) async fn describe(&self, options: &Options) -> Result<Driver, Status> {
        let mut identity = IdentityClient::new(self.channel.clone());
        if self.call(identity.probe(ProbeRequest {})).await?.ready == Some(false) {
            return Err(Status::unavailable("the driver is still starting"));
        }
        let info = self.call(identity.get_plugin_info(GetPluginInfoRequest {})).await?;
        self.metrics.set_plugin(&info);
        let name = info.name;

        let request = GetPluginCapabilitiesRequest {};
        let answer = self.call(identity.get_plugin_capabilities(request)).await?;
        let has_topology = answer.capabilities.iter().any(|capability| match &capability.r#type {
            Some(PluginType::Service(service)) => {
                service.r#type() == Service::VolumeAccessibilityConstraints
            }
            _ => false,
        });
        let request = ControllerGetCapabilitiesRequest {};
        let answer = match self.call(self.controller().controller_get_capabilities(request)).await {
            // It has no Controller service, and volumes that need none.
            Err(status) if status.code() == Code::Unimplemented => Default::default(),
            answer => answer?,
        };
        let capabilities = answer.capabilities.into_iter().filter_map(|capability| {
            let ControllerType::Rpc(rpc) = capability.r#type?;
            Some(rpc.r#type())
        });
        let capabilities = capabilities.collect();

        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let identity = format!("{}-{}-{name}", now.as_millis(), now.subsec_nanos() % 10_000);
        if let Some(settings) = &options.cluster {
            let has_topology = has_topology && !settings.ignore_topology;
            return Ok(Driver {
                name,
                scope: Scope::Cluster { has_topology },
                capabilities,
                identity,
            });
        }
        let info = self.call(self.node().node_get_info(NodeGetInfoRequest::default())).await?;
        let node = Node {
            name: options.node_name.clone().unwrap_or(info.node_id),
            topology: info.accessible_topology.unwrap_or_default(),
        };
        if !has_topology || node.topology.segments.is_empty() {
            // Pods could use a volume on other nodes too, and no node would delete it.
            return Err(Status::failed_precondition("volumes on a node need a topology"));
        }
        let identity = format!("{identity}-{}", node.name);
        Ok(Driver { name, scope: Scope::Node(node), capabilities, identity })
    }
}

/// An error of the driver for events and logs.
pub(crate) fn describe(status: &Status) -> String {
    format!("{}: {}", code_name(status.code()), status.message())
}
