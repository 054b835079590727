//! Calls any CSI plugin.

use std::error::Error;
use std::iter::successors;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use csi_proto::csi::v1::identity_client::IdentityClient;
use csi_proto::csi::v1::node_client::NodeClient;
use csi_proto::csi::v1::{
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest,
    GetPluginInfoResponse, NodeGetInfoRequest, NodeGetInfoResponse, ProbeRequest,
};
use csi_proto::pluginregistration::v1::registration_client::RegistrationClient;
use csi_proto::pluginregistration::v1::{InfoRequest, PluginInfo};
use futures_util::FutureExt;
use grpc_socket::{Channel, ConnectError, ConnectOptions, Endpoint};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use crate::metrics::{Counted, Metrics};
use crate::readiness::one_line;
use crate::service::FAULTS;

/// Tells an agent that no kubelet is calling.
const USER_AGENT: &str = "csi-identity";

/// A client for any CSI plugin. It connects at the first call, and again when the plugin restarts.
///
/// Answers arrive as the plugin sent them: nothing is checked.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// use csi_identity::Client;
///
/// let plugin = Client::new("unix:///csi/csi.sock".parse()?, Duration::from_secs(3));
/// println!("{}", plugin.plugin_info().await?.name);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    channel: Counted<Channel>,
    timeout: Duration,
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No server answered.
    #[error(transparent)]
    Connect(ConnectError),
    /// The plugin did not answer in time.
    #[error("no answer within {}", humantime::format_duration(*.0))]
    Timeout(Duration),
    /// The connection broke, or the server gave up the call, before the plugin answered.
    #[error("no answer: {0}")]
    Lost(String),
    /// The plugin answered with an error.
    #[error("{}: {}", code_name(.0.code()), .0.message())]
    Status(Status),
}

impl Client {
    /// Calls may take `timeout` each.
    pub fn new(endpoint: Endpoint, timeout: Duration) -> Self {
        Self::with_channel(Channel::new(endpoint, &ConnectOptions::default()), timeout)
    }

    /// Uses an existing channel, for example one with another `:authority`.
    pub fn with_channel(channel: Channel, timeout: Duration) -> Self {
        Self { channel: Metrics::default().count(channel), timeout }
    }

    /// Adds the calls to these metrics.
    pub fn count_in(self, metrics: &Metrics) -> Self {
        Self { channel: self.channel.count_in(metrics), ..self }
    }

    /// Name, version and manifest.
    pub async fn plugin_info(&self) -> Result<GetPluginInfoResponse, CallError> {
        let mut client = IdentityClient::new(self.channel.clone());
        self.answer(client.get_plugin_info(GetPluginInfoRequest {})).await
    }

    /// What the plugin says it can do.
    pub async fn capabilities(&self) -> Result<GetPluginCapabilitiesResponse, CallError> {
        let mut client = IdentityClient::new(self.channel.clone());
        self.answer(client.get_plugin_capabilities(GetPluginCapabilitiesRequest {})).await
    }

    /// Whether the plugin is ready. `None` counts as ready.
    pub async fn probe(&self) -> Result<Option<bool>, CallError> {
        Ok(self.probe_with_faults().await?.0)
    }

    /// The same, and the [faults](crate::ReadinessHandle::set_fault) that the plugin names, in one line.
    pub async fn probe_with_faults(&self) -> Result<(Option<bool>, Option<String>), CallError> {
        let mut client = IdentityClient::new(self.channel.clone());
        let response = self.response(client.probe(ProbeRequest {})).await?;
        let faults = response.metadata().get_bin(FAULTS).and_then(|it| it.to_bytes().ok());
        let faults = faults.map(|it| String::from_utf8_lossy(&it).replace(char::is_control, " "));
        Ok((response.get_ref().ready, faults.as_deref().map(one_line)))
    }

    /// What the kubelet asks when it registers a plugin.
    pub async fn node_info(&self) -> Result<NodeGetInfoResponse, CallError> {
        let mut client = NodeClient::new(self.channel.clone());
        self.answer(client.node_get_info(NodeGetInfoRequest::default())).await
    }

    /// What a registration socket tells the kubelet. An [`Agent`](crate::Agent) does not take this
    /// call for one of the kubelet.
    pub async fn registration_info(&self) -> Result<PluginInfo, CallError> {
        let mut client = RegistrationClient::new(self.channel.clone());
        let mut request = Request::new(InfoRequest {});
        request.metadata_mut().insert("user-agent", MetadataValue::from_static(USER_AGENT));
        self.answer(client.get_info(request)).await
    }

    async fn answer<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CallError> {
        self.response(call).await.map(Response::into_inner)
    }

    async fn response<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Response<T>, CallError> {
        // tonic panics if the details of an error are not what they should be.
        let answer = tokio::time::timeout(self.timeout, AssertUnwindSafe(call).catch_unwind());
        match answer.await {
            Ok(Ok(answer)) => Ok(answer?),
            Ok(Err(_)) => Err(CallError::Lost("the plugin's error cannot be read".to_owned())),
            Err(_) => Err(CallError::Timeout(self.timeout)),
        }
    }
}

/// Whether [`Client::registration_info`] made this call, and not a kubelet.
pub(crate) fn is_ours<T>(request: &Request<T>) -> bool {
    request.metadata().get("user-agent").is_some_and(|agent| agent == USER_AGENT)
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        if let Some(error) = ConnectError::of(&status) {
            return Self::Connect(error);
        }
        // A status from the plugin has no source, only one that was made on this side.
        match successors(status.source(), |&error| error.source()).last() {
            Some(cause) => Self::Lost(cause.to_string()),
            None => Self::Status(status),
        }
    }
}

/// The name of a gRPC code as the specification writes it, such as `FAILED_PRECONDITION`.
pub fn code_name(code: Code) -> String {
    let mut name = String::new();
    for c in format!("{code:?}").chars() {
        if c.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(c.to_ascii_uppercase());
    }
    name
}
