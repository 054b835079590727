//! A gRPC client for the Identity service, NodeGetInfo and the registration socket of any CSI
//! driver.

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
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Response, Status};

use crate::identity::service::FAULTS_KEY;
use crate::metrics::{Counted, Metrics};
use crate::text::{one_line, printable_line};

/// The `user-agent` of this client's GetInfo calls. The registration service of this crate uses the
/// value to tell these calls apart from calls of the kubelet.
const USER_AGENT: &str = "csi-identity";

/// A client for any CSI driver. It connects at the first call, and again when the driver restarts.
///
/// The client does not validate responses.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// use csi_identity::Client;
///
/// let client = Client::new("unix:///csi/csi.sock".parse()?, Duration::from_secs(3));
/// println!("{}", client.plugin_info().await?.name);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    channel: Counted<Channel>,
    timeout: Duration,
}

/// Error returned when a call of a [`Client`] fails.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The client could not connect to the driver's socket.
    #[error(transparent)]
    Connect(ConnectError),
    /// The driver did not respond in time.
    #[error("no answer within {}", humantime::format_duration(*.0))]
    Timeout(Duration),
    /// The connection broke, or the server reset the call, before the driver responded.
    #[error("no answer: {}", printable_line(.0))]
    Lost(String),
    /// The driver returned an error. `Display` escapes and shortens the driver's message.
    #[error("{}: {}", code_name(.0.code()), printable_line(.0.message()))]
    Status(Status),
}

impl Client {
    /// Creates a client that waits at most `timeout` for each call, including its connection.
    pub fn new(endpoint: Endpoint, timeout: Duration) -> Self {
        Self::with_channel(Channel::new(endpoint, &ConnectOptions::default()), timeout)
    }

    /// Creates a client that uses an existing channel, for example a channel with another
    /// `:authority`. Use [`new`](Self::new) if the default channel is enough.
    pub fn with_channel(channel: Channel, timeout: Duration) -> Self {
        Self { channel: Metrics::default().count(channel), timeout }
    }

    /// Records the duration and gRPC code of this client's calls in `metrics`.
    pub fn count_in(self, metrics: &Metrics) -> Self {
        Self { channel: self.channel.count_in(metrics), ..self }
    }

    /// Calls GetPluginInfo, which returns the name, the version and the manifest.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the driver does not respond or returns an error.
    pub async fn plugin_info(&self) -> Result<GetPluginInfoResponse, CallError> {
        let mut client = IdentityClient::new(self.channel.clone());
        self.wait_for_message(client.get_plugin_info(GetPluginInfoRequest {})).await
    }

    /// Calls GetPluginCapabilities.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the driver does not respond or returns an error.
    pub async fn capabilities(&self) -> Result<GetPluginCapabilitiesResponse, CallError> {
        let mut client = IdentityClient::new(self.channel.clone());
        self.wait_for_message(client.get_plugin_capabilities(GetPluginCapabilitiesRequest {})).await
    }

    /// Calls Probe and returns the field `ready` of the response. `None` means that the driver has
    /// omitted the field, which CSI defines as ready.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the driver does not respond or returns an error. A broken driver
    /// returns FAILED_PRECONDITION.
    pub async fn probe(&self) -> Result<Option<bool>, CallError> {
        let (ready, _faults) = self.probe_with_faults().await?;
        Ok(ready)
    }

    /// Calls Probe, and returns the field `ready` like [`probe`](Self::probe). The second value
    /// lists the driver's [faults](crate::ReadinessHandle::set_fault), which are storage problems
    /// that leave the driver ready, or is `None` if there are none.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`probe`](Self::probe).
    pub async fn probe_with_faults(&self) -> Result<(Option<bool>, Option<String>), CallError> {
        let mut client = IdentityClient::new(self.channel.clone());
        let response = self.wait_for_response(client.probe(ProbeRequest {})).await?;
        Ok((response.get_ref().ready, faults_from_metadata(response.metadata())))
    }

    /// Calls NodeGetInfo, as the kubelet does when it registers a driver.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the driver does not respond or returns an error. A driver without
    /// a Node service returns UNIMPLEMENTED.
    pub async fn node_info(&self) -> Result<NodeGetInfoResponse, CallError> {
        let mut client = NodeClient::new(self.channel.clone());
        self.wait_for_message(client.node_get_info(NodeGetInfoRequest::default())).await
    }

    /// Calls GetInfo on a registration socket. An [`Agent`](crate::Agent) does not mistake this
    /// call for a call from the kubelet.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the registrar does not respond or returns an error. A driver's
    /// own socket returns UNIMPLEMENTED.
    pub async fn registration_info(&self) -> Result<PluginInfo, CallError> {
        let mut client = RegistrationClient::new(self.channel.clone());
        let mut request = Request::new(InfoRequest {});
        request.metadata_mut().insert("user-agent", MetadataValue::from_static(USER_AGENT));
        self.wait_for_message(client.get_info(request)).await
    }

    /// Waits for a call until the client's timeout, and returns the response message without its
    /// metadata.
    async fn wait_for_message<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CallError> {
        self.wait_for_response(call).await.map(Response::into_inner)
    }

    /// Waits for a call until the client's timeout, and returns the response with its metadata.
    async fn wait_for_response<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Response<T>, CallError> {
        // tonic panics if the driver sends an error with malformed details.
        let call = AssertUnwindSafe(call).catch_unwind();
        match tokio::time::timeout(self.timeout, call).await {
            Ok(Ok(result)) => Ok(result?),
            Ok(Err(_panic)) => Err(CallError::Lost("the driver's error cannot be read".to_owned())),
            Err(_elapsed) => Err(CallError::Timeout(self.timeout)),
        }
    }
}

/// Returns the storage problems that a driver has listed in the gRPC metadata of its Probe
/// response, as one line, or `None` if it has listed none.
fn faults_from_metadata(metadata: &MetadataMap) -> Option<String> {
    let bytes = metadata.get_bin(FAULTS_KEY)?.to_bytes().ok()?;
    let text = String::from_utf8_lossy(&bytes).replace(char::is_control, " ");
    Some(one_line(&text))
}

/// Returns whether a GetInfo request comes from [`Client::registration_info`] instead of a kubelet.
pub(crate) fn is_sent_by_csi_identity<T>(request: &Request<T>) -> bool {
    request.metadata().get("user-agent").is_some_and(|user_agent| user_agent == USER_AGENT)
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        if let Some(error) = ConnectError::of(&status) {
            return Self::Connect(error);
        }
        // A status that the driver has sent has no source. Only a status that the client has
        // created for a transport error has a source.
        let root_cause = successors(status.source(), |&error| error.source()).last();
        match root_cause {
            Some(cause) => Self::Lost(cause.to_string()),
            None => Self::Status(status),
        }
    }
}

/// Returns whether a gRPC error code is *final*. After a final error from CreateVolume or
/// CreateSnapshot, Kubernetes assumes that the driver has created nothing.
///
/// Every code is final except CANCELLED, DEADLINE_EXCEEDED, UNAVAILABLE and ABORTED. After one of
/// these four codes, Kubernetes retries the call even if the PVC or VolumeSnapshot is deleted.
pub fn is_final_code(code: Code) -> bool {
    !matches!(code, Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable | Code::Aborted)
}

/// Returns the name of a gRPC code as the CSI specification writes it, such as
/// `FAILED_PRECONDITION`.
#[doc(hidden)]
pub fn code_name(code: Code) -> String {
    let mut name = String::new();
    for character in format!("{code:?}").chars() {
        if character.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(character.to_ascii_uppercase());
    }
    name
}
