//! A low-level gRPC client that reports protocol violations, and can abandon a call before its end.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use csi_identity::Endpoint;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Ping, PingPong, SendStream};
use http::{Request, StatusCode};
use prost::Message;
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use super::{Answers, Call, Failure};

/// The size in bytes of the largest response that gRPC clients accept by default.
const MAX_MESSAGE_LEN: usize = 4 << 20;

/// The endpoint of a driver, and the timeout for each call to the driver.
#[derive(Clone, Copy)]
pub(super) struct CallTarget<'a> {
    pub(super) endpoint: &'a Endpoint,
    pub(super) timeout: Duration,
}

/// Calls an RPC on a new connection, as the kubelet does. Blocks the thread until the driver
/// responds or the timeout expires.
pub(crate) fn call_once<T: Message + Default>(
    endpoint: &Endpoint,
    timeout: Duration,
    rpc: &str,
    request: &impl Message,
) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::Lost(format!("cannot connect: {error}")))?;
    runtime.block_on(async {
        let connection = GrpcConnection::open(CallTarget { endpoint, timeout }).await?;
        GrpcConnection { sends_deadline: true, ..connection }.call(rpc, request).await
    })
}

/// A client that records the result of each call. It reconnects if the driver has closed the
/// connection.
pub(super) struct RecordingClient<'a> {
    pub(super) target: CallTarget<'a>,
    connection: GrpcConnection,
    /// How often the client had to reconnect.
    pub(super) lost_connections: usize,
}

impl<'a> RecordingClient<'a> {
    pub(super) async fn connect(target: CallTarget<'a>) -> Result<Self, Failure> {
        Ok(Self { target, connection: GrpcConnection::open(target).await?, lost_connections: 0 })
    }

    /// Calls the RPC of `record` with an empty request, and appends the result to `record`.
    pub(super) async fn record_empty_call<T: Message + Default>(
        &mut self,
        record: &mut Answers<T>,
    ) {
        self.record_call(record, &()).await;
    }

    /// Calls the RPC of `record` with this request, and appends the result to `record`.
    pub(super) async fn record_call<T: Message + Default>(
        &mut self,
        record: &mut Answers<T>,
        request: &impl Message,
    ) {
        let started = Instant::now();
        let result = async { self.connection().await?.call(record.rpc, request).await }.await;
        record.calls.push(Call { result, took: started.elapsed() });
    }

    /// Returns the open connection. If the driver has closed the connection, this counts the loss
    /// and reconnects.
    pub(super) async fn connection(&mut self) -> Result<&mut GrpcConnection, Failure> {
        if self.connection.is_closed() {
            self.lost_connections += 1;
            self.connection = GrpcConnection::open(self.target).await?;
        }
        Ok(&mut self.connection)
    }
}

/// One HTTP/2 connection to a driver.
pub(super) struct GrpcConnection {
    /// How long to wait for each response.
    timeout: Duration,
    /// Whether each request tells the driver the timeout, in the header `grpc-timeout`.
    sends_deadline: bool,
    requests: SendRequest<Bytes>,
    ping: PingPong,
    /// The task that reads and writes the socket. The task ends when the connection is closed.
    io_task: JoinSet<()>,
}

/// A started call whose response has not been read. Dropping the value cancels the call.
type OpenCall = (ResponseFuture, SendStream<Bytes>);

impl GrpcConnection {
    pub(super) async fn open(target: CallTarget<'_>) -> Result<Self, Failure> {
        let stream = UnixStream::connect(target.endpoint.path()).await;
        let stream = stream.map_err(|error| Failure::Lost(format!("cannot connect: {error}")))?;
        let (requests, mut connection) = h2::client::handshake(stream).await?;
        let ping = connection.ping_pong().expect("it is taken once");
        let mut io_task = JoinSet::new();
        io_task.spawn(async { _ = connection.await });
        Ok(Self { timeout: target.timeout, sends_deadline: false, requests, ping, io_task })
    }

    fn is_closed(&mut self) -> bool {
        while self.io_task.try_join_next().is_some() {}
        self.io_task.is_empty()
    }

    /// Starts calls without reading their responses, and waits until the driver has received them.
    /// The first `unfinished` calls send no request message, and the next `complete` calls send an
    /// empty message.
    pub(super) async fn start_calls(
        &mut self,
        rpc: &str,
        unfinished: usize,
        complete: usize,
    ) -> Result<Vec<OpenCall>, Failure> {
        let call_timeout = self.timeout;
        let started = async {
            let mut calls = Vec::new();
            for number in 0..unfinished + complete {
                let request: Option<&[u8]> = (number >= unfinished).then_some(&[]);
                calls.push(self.start_call(rpc, request).await?);
            }
            // The driver responds to a ping after it has read everything before the ping. Servers
            // close a connection after a few pings if they sent no response in between.
            self.ping.ping(Ping::opaque()).await?;
            Ok(calls)
        };
        timeout(call_timeout, started).await.map_err(|_| Failure::TimedOut(call_timeout))?
    }

    /// Closes the socket without an HTTP/2 shutdown, as happens when a client is killed.
    pub(super) async fn close(mut self) {
        self.io_task.shutdown().await;
    }

    /// Sends the headers and the request of a call. If `request` is `None`, the call stays open and
    /// the driver waits for the request.
    async fn start_call(
        &mut self,
        rpc: &str,
        request: Option<&[u8]>,
    ) -> Result<OpenCall, h2::Error> {
        let mut head = Request::post(format!("http://localhost/csi.v1.{rpc}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if self.sends_deadline {
            // gRPC allows at most eight digits in this header.
            head = head.header(
                "grpc-timeout",
                format!("{}m", self.timeout.as_millis().clamp(1, 99_999_999)),
            );
        }
        let head = head.body(()).expect("the names of RPCs are valid paths");
        self.requests = self.requests.clone().ready().await?;
        let (response, mut body) = self.requests.send_request(head, false)?;
        if let Some(message) = request {
            let len = u32::try_from(message.len()).expect("requests are short");
            let frame = [&[0], &len.to_be_bytes()[..], message].concat();
            body.send_data(frame.into(), true)?;
        }
        Ok((response, body))
    }

    /// Calls an RPC such as `Identity/Probe`, and decodes its response.
    pub(super) async fn call<T: Message + Default>(
        &mut self,
        rpc: &str,
        request: &impl Message,
    ) -> Result<T, Failure> {
        let call_timeout = self.timeout;
        let exchange = async {
            let (response, _) = self.start_call(rpc, Some(&request.encode_to_vec())).await?;
            read_response(response).await
        };
        let message = timeout(call_timeout, exchange)
            .await
            .map_err(|_| Failure::TimedOut(call_timeout))??;
        T::decode(message).map_err(|error| Failure::NotProtobuf(error.to_string()))
    }
}

/// Reads a response, checks it as a gRPC client does, and returns the encoded protobuf message.
async fn read_response(response: ResponseFuture) -> Result<Bytes, Failure> {
    let (head, mut body) = response.await?.into_parts();
    let content_type = head.headers.get("content-type").map(|value| value.as_bytes());
    if head.status != StatusCode::OK
        || !content_type.is_some_and(|value| value.starts_with(b"application/grpc"))
    {
        let content_type = content_type.unwrap_or_default().escape_ascii();
        let status = head.status;
        return Err(Failure::NotGrpc(format!("HTTP {status}, content type \"{content_type}\"")));
    }
    let mut received = BytesMut::new();
    while let Some(data) = body.data().await {
        let data = data?;
        body.flow_control().release_capacity(data.len())?;
        received.extend_from_slice(&data);
        if received.len() > MAX_MESSAGE_LEN {
            return Err(Failure::NotGrpc("the answer has more than 4 MiB".to_owned()));
        }
    }
    let trailers = body.trailers().await?.unwrap_or(head.headers);
    let status = Status::from_header_map(&trailers)
        .ok_or_else(|| Failure::NotGrpc("the answer has no grpc-status".to_owned()))?;
    if status.code() != Code::Ok {
        return Err(Failure::Error {
            code: status.code(),
            message: status.message().to_owned(),
            has_details: !status.details().is_empty(),
        });
    }
    // The first byte says whether the message is compressed. The next four bytes are its length.
    let mut message = received.freeze();
    let complete = message.len() >= 5
        && message.get_u8() == 0
        && usize::try_from(message.get_u32()).is_ok_and(|len| len == message.len());
    if complete { Ok(message) } else { Err(Failure::NotGrpc("expected one message".to_owned())) }
}

impl From<h2::Error> for Failure {
    fn from(error: h2::Error) -> Self {
        match error.reason() {
            Some(reason) if error.is_reset() => {
                Self::Lost(format!("the driver reset the call with {reason:?}"))
            }
            _ => Self::Lost(format!("connection lost: {error}")),
        }
    }
}
