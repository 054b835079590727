//! A low-level gRPC client that reports protocol violations, and can abandon a call before its end.
//! It also notices when the driver ends.

use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime};

use bytes::{Buf, Bytes, BytesMut};
use csi_identity::Endpoint;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Ping, PingPong, SendStream};
use http::{Request, StatusCode};
use prost::Message;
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

/// The inode and the creation time of a socket file. A restarted driver has another file.
type SocketFile = (u64, SystemTime);

impl CallTarget<'_> {
    fn socket_file(self) -> Option<SocketFile> {
        let metadata = self.endpoint.path().metadata().ok()?;
        Some((metadata.ino(), metadata.modified().ok()?))
    }

    /// Whether the server that has created `file` no longer accepts connections. A server that only
    /// hangs is still there.
    async fn has_lost_server(self, file: Option<SocketFile>) -> bool {
        // A process that is exiting may still accept a connection, but does not respond to a ping.
        let ping = async { GrpcConnection::open(self).await?.ping().await };
        // The file is compared again, because a new process may have responded to the ping.
        self.socket_file() != file
            || matches!(ping.await, Err(Failure::Lost(_)))
            || self.socket_file() != file
    }
}

/// The failure of [`call_once`].
pub(crate) struct FailedCall {
    pub(crate) failure: Failure,
    /// Whether the driver has accepted the connection for the call.
    pub(crate) was_connected: bool,
    /// Whether the call has failed because the driver has ended.
    pub(crate) has_driver_ended: bool,
}

/// Calls an RPC on a new connection, as the kubelet does. Blocks the thread until the driver
/// responds or the timeout expires.
pub(crate) fn call_once<T: Message + Default>(
    endpoint: &Endpoint,
    timeout: Duration,
    rpc: &str,
    request: &impl Message,
) -> Result<T, FailedCall> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| FailedCall {
        failure: Failure::Lost(format!("cannot connect: {error}")),
        was_connected: false,
        has_driver_ended: false,
    })?;
    runtime.block_on(async {
        let target = CallTarget { endpoint, timeout };
        let file = target.socket_file();
        let (failure, was_connected) = match GrpcConnection::open(target).await {
            Ok(mut connection) => {
                connection.sends_deadline = true;
                match connection.call(rpc, request).await {
                    Ok(response) => return Ok(response),
                    Err(failure) => (failure, true),
                }
            }
            Err(failure) => (failure, false),
        };
        let has_driver_ended =
            matches!(failure, Failure::Lost(_)) && target.has_lost_server(file).await;
        Err(FailedCall { failure, was_connected, has_driver_ended })
    })
}

/// Returns the text for a driver that has ended at this step, such as `during Probe`.
pub(crate) fn describe_end(step: &str) -> String {
    format!("the driver ended {step}")
}

/// A client that records the result of each call. It reconnects if the driver has closed the
/// connection. After the driver's end it makes no more calls, which could end the next process too.
pub(super) struct RecordingClient<'a> {
    pub(super) target: CallTarget<'a>,
    connection: GrpcConnection,
    /// The socket file at the time of the first connection.
    file: Option<SocketFile>,
    /// How often the client had to reconnect.
    pub(super) lost_connections: usize,
    /// The current or latest step of the test, such as `during Probe`.
    pub(super) step: String,
    /// The description of the driver's end, once the client has noticed the end.
    end: Option<String>,
}

impl<'a> RecordingClient<'a> {
    pub(super) async fn connect(target: CallTarget<'a>) -> Result<Self, Failure> {
        Ok(Self {
            target,
            file: target.socket_file(),
            connection: GrpcConnection::open(target).await?,
            lost_connections: 0,
            step: "before the first call".to_owned(),
            end: None,
        })
    }

    /// Calls the RPC of `record` with an empty request, and appends the result to `record`.
    pub(super) async fn record_empty_call<T: Message + Default>(
        &mut self,
        record: &mut Answers<T>,
    ) {
        self.record_call(record, &()).await;
    }

    /// Calls the RPC of `record` with this request, and appends the result to `record`. Does
    /// nothing if the driver has already ended.
    pub(super) async fn record_call<T: Message + Default>(
        &mut self,
        record: &mut Answers<T>,
        request: &impl Message,
    ) {
        if self.is_known_to_have_ended().await {
            return;
        }
        self.step = format!("during {}", record.name());
        record.calls.push(self.call(record.rpc, request).await);
        self.step = format!("after {}", record.name());
    }

    /// Makes one call as a part of the current [`step`](Self::step).
    pub(super) async fn call<T: Message + Default>(
        &mut self,
        rpc: &str,
        request: &impl Message,
    ) -> Call<T> {
        let started = Instant::now();
        let result = async { self.connection().await?.call(rpc, request).await }.await;
        let took = started.elapsed();
        if matches!(result, Err(Failure::Lost(_))) {
            self.find_end().await;
        }
        Call { result, took }
    }

    /// Returns the open connection. If a running driver has closed the connection, this counts the
    /// loss and reconnects.
    pub(super) async fn connection(&mut self) -> Result<&mut GrpcConnection, Failure> {
        if self.is_known_to_have_ended().await {
            return Err(Failure::Lost(self.end.clone().unwrap_or_default()));
        }
        if self.connection.is_closed() {
            self.lost_connections += 1;
            self.connection = GrpcConnection::open(self.target).await?;
        }
        Ok(&mut self.connection)
    }

    /// Checks whether the driver has ended, and returns the description of its end.
    pub(super) async fn find_end(&mut self) -> Option<&str> {
        // A driver that only refuses further clients still responds on the old connection.
        if self.end.is_none()
            && self.target.has_lost_server(self.file).await
            && matches!(self.connection.ping().await, Err(Failure::Lost(_)))
        {
            self.end = Some(describe_end(&self.step));
        }
        self.end.as_deref()
    }

    /// Whether the driver has ended. This contacts the driver only if the connection is closed.
    async fn is_known_to_have_ended(&mut self) -> bool {
        self.end.is_some() || (self.connection.is_closed() && self.find_end().await.is_some())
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
        let stream = target.endpoint.connect().await;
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

    /// Waits until the driver responds to an HTTP/2 ping.
    async fn ping(&mut self) -> Result<(), Failure> {
        let pong = timeout(self.timeout, self.ping.ping(Ping::opaque())).await;
        pong.map_err(|_| Failure::TimedOut(self.timeout))??;
        Ok(())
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
