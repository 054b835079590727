//! Tests the API client's credentials, certificates and timeouts against a server with real TLS.

use std::fs;
use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::middleware::map_response;
use csi_controllers::Controller;
use csi_controllers::test_support::{self, Dialer};
use futures_util::{StreamExt, TryStreamExt, stream};
use h2::Reason;
use http::{Request, Response, Uri, Version};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional, duplex};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::{self, Instant, timeout};
use tokio_rustls::TlsAcceptor;

use crate::fake_api_server::FakeApiServer;
use crate::{TestCluster, captured_log, eventually, hold_clock, shared_volumes};

/// The ALPN protocols of a server that supports only HTTP/1.1.
const HTTP1: &[&str] = &["http/1.1"];
/// The ALPN protocols of a server that prefers HTTP/2.
const HTTP2: &[&str] = &["h2", "http/1.1"];
/// The time within which the client must detect that a response or a connection has stalled.
const MAX_DETECTION_TIME: Duration = Duration::from_secs(45);

/// A request that the fake HTTPS API server has received.
#[derive(Clone)]
struct RecordedRequest {
    /// The serial number of the connection on which the request arrived.
    connection: usize,
    version: Version,
    uri: String,
    /// The value of the `Authorization` header, or an empty string.
    token: String,
    /// The client certificate of the connection, if the client has presented one.
    certificate: Option<CertificateDer<'static>>,
}

/// An HTTPS server that imitates a misbehaving API server, and records all requests.
///
/// Its watches send no events, its list of Nodes stalls, and its list of Secrets never ends. It
/// returns 401 for the bearer token `old`.
struct TlsServer {
    url: String,
    /// The function that connects to the server in memory, for tests in which time passes.
    dialer: Dialer,
    /// The temporary directory for the kubeconfig and the credential files of the test.
    directory: TempDir,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
    /// The signal that makes the fake HTTPS API server stop responding on all its open connections,
    /// without closing them.
    freeze: Arc<Notify>,
}

impl TlsServer {
    /// Starts a server that presents the named test certificate, and offers these ALPN protocols.
    async fn start(certificate_name: &str, protocols: &[&str]) -> Self {
        captured_log::start();
        let tls = tls_acceptor(certificate_name, protocols);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let directory = crate::temp_dir();
        let requests = Arc::default();
        let freeze = Arc::default();
        let handler = ConnectionHandler {
            tls,
            connections: Arc::default(),
            requests: Arc::clone(&requests),
            freeze: Arc::clone(&freeze),
        };
        let tcp_handler = handler.clone();
        tokio::spawn(async move {
            loop {
                let tcp = listener.accept().await.unwrap().0;
                tcp.set_nodelay(true).unwrap();
                tokio::spawn(serve_connection(tcp, tcp_handler.clone()));
            }
        });
        let dialer = Arc::new(move || {
            let (client, server) = duplex(1 << 16);
            tokio::spawn(serve_connection(server, handler.clone()));
            client
        });
        Self { url, dialer, directory, requests, freeze }
    }

    /// Returns a client configuration for this server that trusts the test CA.
    fn config(&self) -> kube::Config {
        let mut config = kube::Config::new(self.url.parse().unwrap());
        config.root_cert = Some(vec![certificate("ca").to_vec()]);
        config
    }

    fn client_in_memory(&self) -> Client {
        test_support::connect(self.config(), Arc::clone(&self.dialer)).unwrap()
    }

    /// Writes a kubeconfig for this server with the given `cluster` and `user` entries, and creates
    /// a client from that kubeconfig.
    async fn log_in(&self, mut cluster: Value, user: Value) -> Result<Client, String> {
        cluster["server"] = json!(self.url);
        let kubeconfig = json!({
            "clusters": [{"name": "c", "cluster": cluster}],
            "users": [{"name": "u", "user": user}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "current-context": "c",
        });
        let path = self.write("kubeconfig", kubeconfig.to_string());
        let config = csi_controllers::find_cluster(Some(&path), None).unwrap();
        csi_controllers::test_support::log_in(config, crate::TEST_TIMEOUT)
            .await
            .map_err(|error| error.to_string())
    }

    /// Returns a client that trusts the test CA and logs in with the given kubeconfig `user` entry.
    async fn client(&self, user: Value) -> Client {
        self.log_in(cluster_trusting("ca"), user).await.unwrap()
    }

    /// Writes a file into the server's temporary directory, and returns the file's path.
    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.directory.path().join(name);
        fs::write(&path, content).unwrap();
        path
    }

    /// Returns a kubeconfig `user` entry whose exec plugin prints an ExecCredential with the given
    /// `status`.
    ///
    /// The plugin prints a file that this function overwrites. So another call also changes the
    /// output for the entries that were returned earlier.
    fn exec_plugin_user(&self, status: Value) -> Value {
        self.write("answer", json!({"status": status}).to_string());
        let script = format!("cd {}; echo >> logins; cat answer", self.directory.path().display());
        json!({"exec": {"command": "/bin/sh", "args": ["-c", script], "interactiveMode": "Never"}})
    }

    /// Returns how often the client has run the exec plugin of its kubeconfig to log in.
    fn login_count(&self) -> usize {
        fs::read(self.directory.path().join("logins")).unwrap().len()
    }

    fn last_request(&self) -> RecordedRequest {
        self.requests.lock().last().unwrap().clone()
    }
}

/// Returns the TLS settings of a server with the named test certificate and these ALPN protocols.
fn tls_acceptor(certificate_name: &str, protocols: &[&str]) -> TlsAcceptor {
    let key = PrivateKeyDer::from_pem_file(fixture_path("leaf.key")).unwrap();
    #[allow(deprecated, reason = "the client has no other provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider);
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(Arc::new(AcceptAnyClientCertificate));
    let mut config = config.with_single_cert(vec![certificate(certificate_name)], key).unwrap();
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    TlsAcceptor::from(Arc::new(config))
}

/// Serves a fake API server over TCP and TLS, and returns a configuration that logs in as `user`.
pub(crate) async fn listen_with_tls(dialer: Dialer, user: Value) -> kube::Config {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = tls_config(&listener.local_addr().unwrap().to_string(), user);
    tokio::spawn(async move {
        loop {
            tokio::spawn(forward_tls(listener.accept().await.unwrap().0, Arc::clone(&dialer)));
        }
    });
    config
}

/// Makes the controllers of `cluster` connect to `router` in memory, with TLS and HTTP/2.
pub(crate) fn serve_with_http2(cluster: &mut TestCluster, router: Router) {
    cluster.options.api_server = Some(tls_config("127.0.0.1", json!({})));
    let tls = tls_acceptor("server", HTTP2);
    cluster.dialer = Arc::new(move || {
        let (client, server) = duplex(1 << 16);
        let handshake = tls.accept(server);
        let service = TowerToHyperService::new(router.clone());
        tokio::spawn(async move {
            let Ok(stream) = handshake.await else { return };
            let builder = auto::Builder::new(TokioExecutor::new());
            _ = builder.serve_connection(TokioIo::new(stream), service).await;
        });
        client
    });
}

fn tls_config(address: &str, user: Value) -> kube::Config {
    let mut config = kube::Config::new(format!("https://{address}").parse().unwrap());
    config.root_cert = Some(vec![certificate("ca").to_vec()]);
    config.auth_info = serde_json::from_value(user).unwrap();
    config
}

/// Decrypts a connection, and passes it on to a fake API server.
async fn forward_tls(stream: impl AsyncRead + AsyncWrite + Unpin, dialer: Dialer) {
    if let Ok(mut stream) = tls_acceptor("server", HTTP1).accept(stream).await {
        _ = copy_bidirectional(&mut stream, &mut dialer()).await;
    }
}

/// The state that all connections of a [`TlsServer`] share.
#[derive(Clone)]
struct ConnectionHandler {
    tls: TlsAcceptor,
    /// The number of connections so far.
    connections: Arc<AtomicUsize>,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
    freeze: Arc<Notify>,
}

/// Serves one connection of the fake HTTPS API server, and records its requests in `requests`.
/// After `freeze` is notified, the connection stays open but gets no more responses.
async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    handler: ConnectionHandler,
) {
    let ConnectionHandler { tls, connections, requests, freeze } = handler;
    let connection = connections.fetch_add(1, Ordering::Relaxed);
    let Ok(stream) = tls.accept(stream).await else { return };
    let (_, session) = stream.get_ref();
    let certificate = session.peer_certificates().map(|chain| chain[0].clone());
    let service = service_fn(|request: Request<_>| {
        let authorization = request.headers().get("authorization");
        let request = RecordedRequest {
            connection,
            version: request.version(),
            uri: request.uri().to_string(),
            token: authorization.map_or("", |header| header.to_str().unwrap()).to_owned(),
            certificate: certificate.clone(),
        };
        let response = response_for(&request);
        requests.lock().push(request);
        async { Ok::<_, !>(response) }
    });
    let builder = auto::Builder::new(TokioExecutor::new());
    let mut served = Box::pin(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        biased;
        () = freeze.notified() => pending().await,
        _ = &mut served => {}
    }
}

/// Returns the response of the fake HTTPS API server to a request. Depending on the request's token
/// and URI, the response succeeds, fails, stalls or never ends.
fn response_for(request: &RecordedRequest) -> Response<Body> {
    let stalling_after = |first_chunk| {
        let chunks = stream::iter([Ok::<_, !>(first_chunk)]).chain(stream::pending());
        Body::from_stream(chunks)
    };
    let uri = &request.uri;
    let (status, body) = if request.token == "Bearer old" {
        (401, Body::empty())
    } else if uri.contains("watch=true") {
        (200, stalling_after(""))
    } else if uri.contains("nodes") {
        (200, stalling_after("{"))
    } else if uri.contains("csi-identity-check") {
        (500, Body::empty())
    } else if uri.contains("secrets") {
        let megabyte = Ok::<_, !>(Bytes::from(vec![b' '; 1 << 20]));
        (200, Body::from_stream(stream::repeat(megabyte)))
    } else if uri.contains("persistentvolumeclaims") {
        (200, Body::from(r#"{"metadata": {"resourceVersion": "1"}, "items": []}"#))
    } else {
        (200, Body::empty())
    };
    Response::builder().status(status).body(body).unwrap()
}

/// A verifier that accepts every client certificate. The real API server accepts certificates of
/// X.509 version 1, which the verifier of rustls cannot check.
#[derive(Debug)]
struct AcceptAnyClientCertificate;

type TlsResult<T> = Result<T, rustls::Error>;

impl ClientCertVerifier for AcceptAnyClientCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> TlsResult<ClientCertVerified> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> TlsResult<HandshakeSignatureValid> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> TlsResult<HandshakeSignatureValid> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

/// Returns the path of a file in `tests/certificates`.
fn fixture_path(name: &str) -> String {
    format!("{}/tests/certificates/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Reads the certificate `NAME.crt` from `tests/certificates`.
fn certificate(name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(fixture_path(&format!("{name}.crt"))).unwrap()
}

/// Returns a kubeconfig `cluster` entry that trusts only the named test certificate.
fn cluster_trusting(name: &str) -> Value {
    json!({"certificate-authority": fixture_path(&format!("{name}.crt"))})
}

/// Sends `GET /version` to the API server, and returns the error message if the request fails.
async fn request_version(client: &Client) -> Result<(), String> {
    let request = Request::get("/version").body(Vec::new()).unwrap();
    client.request_text(request).await.map(drop).map_err(|error| error.to_string())
}

/// Starts a watch of Nodes. The returned future completes when the watch ends, and yields the
/// watch's error message if the watch has failed.
async fn start_watch(client: &Client) -> impl Future<Output = Option<String>> + use<> {
    let request = Request::get("/nodes?watch=true&timeoutSeconds=290").body(Vec::new()).unwrap();
    let mut events = Box::pin(client.request_events::<Node>(request).await.unwrap());
    async move { events.try_next().await.err().map(|error| error.to_string()) }
}

/// Moves tokio's clock forward without waiting.
async fn advance_clock(seconds: u64) {
    time::advance(Duration::from_secs(seconds)).await;
}

/// Runs `work`, and returns its result and the time that it took on the paused clock.
async fn measure<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let start = Instant::now();
    let result = timeout(Duration::from_secs(600), work).await.unwrap();
    (result, start.elapsed())
}

#[tokio::test(start_paused = true)]
async fn idle_watches_stay_open_on_one_http2_connection_and_fail_when_that_connection_stops_responding()
 {
    let server = TlsServer::start("server", HTTP2).await;
    let client = server.client_in_memory();
    let mut first = Box::pin(start_watch(&client).await);
    let connection = server.last_request().connection;
    // An idle watch stays open.
    let (result, _) = measure(timeout(Duration::from_secs(100), &mut first)).await;
    assert!(result.is_err());
    let second = start_watch(&client).await;
    assert_eq!(
        (server.last_request().connection, server.last_request().version),
        (connection, Version::HTTP_2)
    );
    assert!(server.last_request().uri.contains("timeoutSeconds=290"));

    server.freeze.notify_waiters();
    let ((first, second), elapsed) = measure(async { tokio::join!(first, second) }).await;
    assert!(
        first.is_some() && second.is_some() && elapsed < MAX_DETECTION_TIME,
        "{first:?} {elapsed:?}"
    );
    assert!(first.unwrap().contains("connection lost"));
    drop(start_watch(&client).await);
    assert_ne!(server.last_request().connection, connection);
}

#[tokio::test(start_paused = true)]
async fn a_watch_moves_to_a_new_connection_if_the_periodic_health_check_of_its_connection_returns_500()
 {
    let server = TlsServer::start("server", HTTP2).await;
    let mut cluster = TestCluster::start().await;
    cluster.options.api_server = Some(server.config());
    cluster.dialer = Arc::clone(&server.dialer);
    cluster.options.controllers = vec![Controller::Resizer];
    cluster.options.cluster = Some(Default::default());
    cluster.run_controllers();
    let connections_for = |uri_part: &str| -> Vec<usize> {
        let requests = server.requests.lock();
        let matching = requests.iter().filter(|request| request.uri.contains(uri_part));
        // This server cannot stream a list.
        let matching = matching.filter(|request| !request.uri.contains("sendInitialEvents"));
        matching.map(|request| request.connection).collect()
    };
    eventually("a second watch starts", || connections_for("watch=true").len() > 1).await;
    let watch_connections = connections_for("watch=true");
    assert_eq!(connections_for("csi-identity-check")[0], watch_connections[0]);
    assert_ne!(watch_connections[0], watch_connections[1]);
}

#[tokio::test(start_paused = true)]
async fn the_api_client_rejects_a_response_larger_than_64_mib() {
    let _clock = hold_clock();
    let server = TlsServer::start("server", HTTP2).await;
    let request = Request::get("/secrets").body(Vec::new()).unwrap();
    let error = server.client(json!({})).await.request_text(request).await.unwrap_err();
    assert!(error.to_string().ends_with("larger than 64 MiB"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn without_http2_a_watch_gets_a_short_timeout_and_fails_if_it_stalls() {
    let server = TlsServer::start("server", HTTP1).await;
    let client = server.client_in_memory();
    // The client requests the first watch before it knows that the server lacks HTTP/2 pings. So
    // that watch ends without an error when it stays idle.
    let (error, elapsed) = measure(start_watch(&client).await).await;
    assert!(error.is_none() && elapsed < MAX_DETECTION_TIME, "{error:?} {elapsed:?}");
    let (error, elapsed) = measure(start_watch(&client).await).await;
    assert!(server.last_request().uri.ends_with("watch=true&timeoutSeconds=35"));
    assert!(
        error.unwrap().ends_with("the response stalled for 40s") && elapsed < MAX_DETECTION_TIME
    );
}

#[tokio::test(start_paused = true)]
async fn a_stalled_api_server_request_times_out_and_the_next_request_succeeds() {
    let server = TlsServer::start("server", HTTP2).await;
    let client = server.client_in_memory();
    request_version(&client).await.unwrap();
    let (list, elapsed) =
        measure(client.request_text(Request::get("/nodes").body(Vec::new()).unwrap())).await;
    assert!(
        list.unwrap_err().to_string().ends_with("stalled for 30s") && elapsed < MAX_DETECTION_TIME
    );
    request_version(&client).await.unwrap();
    server.freeze.notify_waiters();
    let (result, elapsed) = measure(request_version(&client)).await;
    assert!(result.is_err() && elapsed < MAX_DETECTION_TIME);
    request_version(&client).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_api_server_certificate_must_be_trusted_unexpired_and_issued_for_the_server_name() {
    let _clock = hold_clock();
    for (presented, trusted, server_name, expected_error) in [
        ("server", "ca", "", None),
        ("server", "server", "", None),
        ("server", "other", "", Some("signed by an unknown authority")),
        ("server", "expired", "", Some("signed by an unknown authority")),
        ("server", "ca", "cluster.example", Some("is for another name")),
        ("server", "server", "cluster.example", Some("is for another name")),
        ("expired", "ca", "", Some("expired")),
        ("expired", "expired", "", Some("expired")),
        ("client", "client", "", Some("is unusable")),
        // These certificates are certificate authorities.
        ("proxy", "proxy", "", None),
        ("proxy", "ca", "", Some("is unusable")),
        ("proxy", "proxy", "cluster.example", Some("is for another name")),
        ("expired-proxy", "expired-proxy", "", Some("expired")),
    ] {
        let server = TlsServer::start(presented, HTTP2).await;
        let mut cluster = cluster_trusting(trusted);
        cluster["tls-server-name"] = json!(server_name);
        let result = request_version(&server.log_in(cluster, json!({})).await.unwrap()).await;
        let is_expected = match expected_error {
            Some(text) => result.as_ref().is_err_and(|error| error.contains(text)),
            None => result.is_ok(),
        };
        assert!(is_expected, "{presented} {trusted} {server_name}: {result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_kubeconfig_with_invalid_certificates_or_credentials_gives_an_error_that_names_the_problem()
 {
    let _clock = hold_clock();
    let server = TlsServer::start("server", HTTP2).await;
    let chain = fixture_path("client.crt");
    let key = fixture_path("other.key");
    server.write("empty", "\n");
    for (authority, user, error) in [
        ("p521", json!({}), "has a key on the curve P-521, which is not supported"),
        ("ca", json!({"client-certificate": chain, "client-key": key}), "does not belong"),
        ("ca", json!({"client-certificate": chain, "client-key": chain}), "invalid client key"),
        ("ca", json!({"client-certificate": chain}), "got only one"),
        (
            "ca",
            json!({"client-certificate": chain, "client-key-data": "?"}),
            "client-key-data: expected",
        ),
        ("ca", json!({"token": "a\nb"}), "invalid token"),
        ("ca", json!({"tokenFile": "missing"}), "cannot read tokenFile /"),
        ("ca", json!({"tokenFile": "/missing/"}), "cannot read tokenFile /missing/"),
        ("ca", json!({"tokenFile": "empty"}), "is empty"),
        ("ca", json!({"exec": {"command": "false"}}), "plugin false: failed with exit status: 1"),
        ("ca", json!({"exec": {"command": "./a", "installHint": "Get\nit"}}), "not found: Get it"),
        ("ca", server.exec_plugin_user(json!({})), "no token and no certificate"),
    ] {
        let message = server.log_in(cluster_trusting(authority), user).await.map(drop).unwrap_err();
        assert!(message.contains(error), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn empty_and_unused_kubeconfig_fields_are_ignored() {
    let _clock = hold_clock();
    let server = TlsServer::start("server", HTTP2).await;
    let cluster = json!({"certificate-authority": "", "insecure-skip-tls-verify": true});
    for mut user in [
        json!({"username": "", "password": ""}),
        json!({"client-certificate": "", "client-key": "", "tokenFile": ""}),
        json!({"client-key": "removed.key"}),
    ] {
        user["token"] = json!("fresh");
        request_version(&server.log_in(cluster.clone(), user).await.unwrap()).await.unwrap();
        assert_eq!(server.last_request().token, "Bearer fresh");
    }
}

#[tokio::test(start_paused = true)]
async fn the_api_client_trims_its_token_file_and_reads_it_again_after_a_401_or_after_a_minute() {
    let _clock = hold_clock();
    let server = TlsServer::start("server", HTTP2).await;
    server.write("token", "old\n");
    let client = server.client(json!({"tokenFile": "token"})).await;
    request_version(&client).await.unwrap_err();
    for (token, seconds) in [("after-a-refusal", 3), ("after-a-minute", 61)] {
        server.write("token", format!("{token}\n"));
        advance_clock(seconds).await;
        request_version(&client).await.unwrap();
        assert_eq!(server.last_request().token, format!("Bearer {token}"));
    }
    fs::remove_file(server.directory.path().join("token")).unwrap();
    advance_clock(61).await;
    request_version(&client).await.unwrap();
    assert_eq!(server.last_request().token, "Bearer after-a-minute");
}

#[tokio::test(start_paused = true)]
async fn the_api_client_reloads_a_changed_certificate_file_after_a_minute_and_accepts_x509_version_1()
 {
    let _clock = hold_clock();
    let server = TlsServer::start("server", HTTP2).await;
    let install_certificate =
        |name| server.write("user.crt", fs::read(fixture_path(&format!("{name}.crt"))).unwrap());
    install_certificate("client");
    let key = fixture_path("leaf.key");
    let user = json!({"token": "", "client-certificate": "user.crt", "client-key": key});
    let client = server.client(user).await;
    let _open_watch = start_watch(&client).await;
    assert_eq!(server.last_request().certificate, Some(certificate("client")));
    assert_eq!(server.last_request().token, "");
    install_certificate("version-1");
    advance_clock(61).await;
    let _open_watch = start_watch(&client).await;
    assert_eq!(server.last_request().certificate, Some(certificate("version-1")));
}

#[tokio::test(start_paused = true)]
async fn a_kubeconfig_exec_plugin_runs_again_only_after_a_401_or_when_its_token_has_expired() {
    let _clock = hold_clock();
    let server = TlsServer::start("server", HTTP2).await;
    let client = server.client(server.exec_plugin_user(json!({"token": "old"}))).await;
    advance_clock(3600).await;
    request_version(&client).await.unwrap_err();
    assert_eq!(server.login_count(), 1);

    server
        .exec_plugin_user(json!({"token": "short", "expirationTimestamp": "2001-01-01T00:00:00Z"}));
    tokio::try_join!(request_version(&client), request_version(&client), request_version(&client))
        .unwrap();
    assert_eq!((server.login_count(), &*server.last_request().token), (2, "Bearer short"));

    let chain = fs::read_to_string(fixture_path("client.crt")).unwrap();
    let key = fs::read_to_string(fixture_path("leaf.key")).unwrap();
    server.exec_plugin_user(json!({"clientCertificateData": chain, "clientKeyData": key}));
    advance_clock(3).await;
    request_version(&client).await.unwrap();
    assert_eq!(
        (server.login_count(), server.last_request().certificate),
        (3, Some(certificate("client")))
    );
}

#[tokio::test]
async fn the_kubeconfig_exec_plugin_runs_only_once_for_all_api_clients_of_the_controllers() {
    let server = TlsServer::start("server", HTTP2).await;
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster.as_mut().unwrap().leader_election = true;
    let user = server.exec_plugin_user(json!({"token": "fresh"}));
    cluster.options.api_server = Some(tls_config("127.0.0.1", user));
    let plain_dialer = cluster.api.dialer();
    cluster.dialer = Arc::new(move || {
        let (client, server) = duplex(1 << 16);
        tokio::spawn(forward_tls(server, Arc::clone(&plain_dialer)));
        client
    });
    cluster.run_controllers();
    eventually("the PVCs are listed", || {
        cluster.api.request_count("WATCH persistentvolumeclaims") > 0
    })
    .await;
    assert_eq!(cluster.api.last_headers()["authorization"], "Bearer fresh");
    assert_eq!(server.login_count(), 1);
}

#[tokio::test]
async fn a_server_without_tls_gets_the_impersonation_but_no_credentials() {
    captured_log::start();
    let users = [
        json!({"token": "secret"}),
        json!({"tokenFile": "/missing"}),
        json!({"username": "me", "password": "secret"}),
        json!({"exec": {"command": "false"}}),
        json!({"auth-provider": {"name": "oidc", "config": {"id-token": "secret"}}}),
    ];
    for mut user in users {
        let api = FakeApiServer::new();
        let mut config = FakeApiServer::config();
        user["as"] = json!("reader");
        config.auth_info = serde_json::from_value(user).unwrap();
        let client = test_support::connect(config, api.dialer()).unwrap();
        kube::Api::<Node>::all(client).list(&Default::default()).await.unwrap();
        assert_eq!(api.last_headers().get("authorization"), None);
        assert_eq!(api.last_headers()["impersonate-user"], "reader");
        assert_eq!(captured_log::count("the credentials are ignored"), 1);
    }
}

#[tokio::test]
async fn the_headers_from_a_kubeconfig_can_have_text_outside_ascii() {
    let provider = |name| json!({"auth-provider": {"name": name, "config": {"id-token": "运维"}}});
    for (user, header, expected) in [
        (json!({"as": "运维"}), "impersonate-user", &["运维"][..]),
        (json!({"as": "me", "as-uid": "é"}), "impersonate-uid", &["é"]),
        (json!({"as": "me", "as-groups": ["运维", "a"]}), "impersonate-group", &["运维", "a"]),
        (
            json!({"as": "me", "as-user-extra": {"acme.io/é 1%": ["运维", "a"]}}),
            "impersonate-extra-acme.io%2f%c3%a9%201%25",
            &["运维", "a"],
        ),
        (json!({"token": "运维"}), "authorization", &["Bearer 运维"]),
        (json!({"username": "运维", "password": "é"}), "authorization", &["Basic 6L+Q57u0OsOp"]),
        (provider("oidc"), "authorization", &["Bearer 运维"]),
        (provider("gcp"), "authorization", &["Bearer 运维"]),
    ] {
        let api = FakeApiServer::new();
        let client = csi_controllers::connect(listen_with_tls(api.dialer(), user).await).unwrap();
        kube::Api::<Node>::all(client).list(&Default::default()).await.unwrap();
        let headers = api.last_headers();
        let values = headers.get_all(header).iter();
        let values = Vec::from_iter(values.map(|value| str::from_utf8(value.as_bytes()).unwrap()));
        assert_eq!(values, expected, "{header}");
    }
}

/// Runs a provisioner behind a gateway that ends the response to each matching request with a
/// reset, two seconds after it has begun.
async fn run_behind_resetting_gateway(is_reset: fn(&str) -> bool, reason: Reason) -> TestCluster {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    let gateway = map_response(move |uri: Uri, mut response: Response<Body>| async move {
        if !is_reset(&uri.to_string()) {
            return response;
        }
        response.headers_mut().remove("content-length");
        response.map(|body| {
            let data = body.into_data_stream().map(|chunk| Ok(chunk.unwrap()));
            let data =
                data.chain(stream::pending()).take_until(time::sleep(Duration::from_secs(2)));
            Body::from_stream(data.chain(stream::iter([Err(h2::Error::from(reason))])))
        })
    });
    let router = cluster.api.router().layer(gateway);
    serve_with_http2(&mut cluster, router);
    cluster.run_controllers();
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_a_gateway_resets_resumes_and_warns_only_if_the_reset_names_an_error() {
    for reason in [Reason::NO_ERROR, Reason::INTERNAL_ERROR] {
        let cluster = run_behind_resetting_gateway(|uri| uri.contains("watch=true"), reason).await;
        time::sleep(Duration::from_secs(20)).await;
        cluster.create_pvc("data", &[]);
        eventually("the PVC is bound", || cluster.is_bound("data")).await;
        let watches = cluster.api.request_count("WATCH persistentvolumeclaims");
        assert!((3..=11).contains(&watches), "{watches}");
        assert_eq!(captured_log::count("cannot watch") == 0, reason == Reason::NO_ERROR);
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_that_a_gateway_resets_is_an_error_even_if_the_reset_names_no_error() {
    let is_list = |uri: &str| uri.contains("/persistentvolumeclaims?");
    let cluster = run_behind_resetting_gateway(is_list, Reason::NO_ERROR).await;
    // The streamed list is cut off too, because its end is never marked.
    cluster.api.ignore_streamed_lists();
    let warning = "cannot watch persistentvolumeclaims, retrying: API server: connection lost";
    eventually(warning, || captured_log::count(warning) > 0).await;
    assert_eq!(cluster.api.request_count("GET persistentvolumeclaims"), 1);
}
