//! Credentials, certificates and dead connections, against a server with real TLS.

use std::convert::Infallible;
use std::fs;
use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use csi_controllers::Controller;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{Request, Response, Version};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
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
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::{self, Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;

const HTTP1: &[&str] = &["http/1.1"];
const HTTP2: &[&str] = &["h2", "http/1.1"];
const NOTICED: Duration = Duration::from_secs(45);

#[derive(Clone)]
struct RecordedRequest {
    connection: usize,
    version: Version,
    uri: String,
    token: String,
    certificate: Option<CertificateDer<'static>>,
}

/// Its watches are silent, its lists never end, and it refuses the token `old`.
struct TlsServer {
    url: String,
    folder: TempDir,
    seen: Arc<Mutex<Vec<RecordedRequest>>>,
    /// Open connections stay open, and get no more answers.
    freeze: Arc<Notify>,
}

impl TlsServer {
    async fn start(name: &str, protocols: &[&str]) -> Self {
        let key = PrivateKeyDer::from_pem_file(file("leaf.key")).unwrap();
        #[allow(deprecated, reason = "the client has no other provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider);
        let config = config
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(Arc::new(AcceptAnyClientCertificate));
        let mut config = config.with_single_cert(vec![certificate(name)], key).unwrap();
        config.alpn_protocols = protocols.iter().map(|it| it.as_bytes().to_vec()).collect();
        let tls = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let folder = tempfile::tempdir().unwrap();
        let server = Self { url, folder, seen: Arc::default(), freeze: Arc::default() };
        let (seen, freeze) = (server.seen.clone(), server.freeze.clone());
        tokio::spawn(async move {
            for connection in 0.. {
                let tcp = listener.accept().await.unwrap().0;
                tcp.set_nodelay(true).unwrap();
                let (tls, seen, freeze) = (tls.clone(), seen.clone(), freeze.clone());
                tokio::spawn(async move {
                    let Ok(stream) = tls.accept(tcp).await else { return };
                    let certificate =
                        stream.get_ref().1.peer_certificates().map(|it| it[0].clone());
                    let service = service_fn(|request: Request<_>| {
                        let token = request.headers().get("authorization");
                        let token = token.map_or("", |it| it.to_str().unwrap()).to_owned();
                        let (version, uri) = (request.version(), request.uri().to_string());
                        let certificate = certificate.clone();
                        let request =
                            RecordedRequest { connection, version, uri, token, certificate };
                        let response = answer(&request);
                        seen.lock().push(request);
                        async { Ok::<_, Infallible>(response) }
                    });
                    let builder = auto::Builder::new(TokioExecutor::new());
                    let mut served =
                        Box::pin(builder.serve_connection(TokioIo::new(stream), service));
                    tokio::select! {
                        _ = &mut served => {}
                        () = freeze.notified() => pending().await,
                    }
                });
            }
        });
        server
    }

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
        csi_controllers::log_in(config, crate::TEST_TIMEOUT).await.map_err(|it| it.to_string())
    }

    async fn client(&self, user: Value) -> Client {
        self.log_in(trust("ca"), user).await.unwrap()
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.folder.path().join(name);
        fs::write(&path, content).unwrap();
        path
    }

    /// A user whose plugin answers with this status.
    fn plugin(&self, status: Value) -> Value {
        self.write("answer", json!({"status": status}).to_string());
        let script = format!("cd {}; echo >> logins; cat answer", self.folder.path().display());
        json!({"exec": {"command": "/bin/sh", "args": ["-c", script], "interactiveMode": "Never"}})
    }

    fn logins(&self) -> usize {
        fs::read(self.folder.path().join("logins")).unwrap().len()
    }

    fn last(&self) -> RecordedRequest {
        self.seen.lock().last().unwrap().clone()
    }
}

fn answer(request: &RecordedRequest) -> Response<Body> {
    let endless = |first| stream::iter([Ok::<_, Infallible>(first)]).chain(stream::pending());
    let (status, body) = match request {
        RecordedRequest { token, .. } if token == "Bearer old" => (401, Body::empty()),
        RecordedRequest { uri, .. } if uri.contains("watch=true") => {
            (200, Body::from_stream(endless("")))
        }
        RecordedRequest { uri, .. } if uri.contains("nodes") => {
            (200, Body::from_stream(endless("{")))
        }
        RecordedRequest { uri, .. } if uri.contains("csi-identity-check") => (500, Body::empty()),
        RecordedRequest { uri, .. } if uri.contains("secrets") => {
            let megabyte = Ok::<_, Infallible>(Bytes::from(vec![b' '; 1 << 20]));
            (200, Body::from_stream(stream::repeat(megabyte)))
        }
        RecordedRequest { uri, .. } if uri.contains("persistentvolumeclaims") => {
            (200, Body::from(r#"{"metadata": {"resourceVersion": "1"}, "items": []}"#))
        }
        _ => (200, Body::empty()),
    };
    Response::builder().status(status).body(body).unwrap()
}

/// rustls cannot check certificates of version 1, as the API server does.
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

fn file(name: &str) -> String {
    format!("{}/tests/certificates/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn certificate(name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(file(&format!("{name}.crt"))).unwrap()
}

fn trust(name: &str) -> Value {
    json!({"certificate-authority": file(&format!("{name}.crt"))})
}

async fn call(client: &Client) -> Result<(), String> {
    let request = Request::get("/version").body(Vec::new()).unwrap();
    client.request_text(request).await.map(drop).map_err(|it| it.to_string())
}

/// Starts a watch. The future ends with it, and has its error if there is one.
async fn watch(client: &Client) -> impl Future<Output = Option<String>> + use<> {
    let request = Request::get("/nodes?watch=true&timeoutSeconds=290").body(Vec::new()).unwrap();
    let mut events = Box::pin(client.request_events::<Node>(request).await.unwrap());
    async move { events.try_next().await.err().map(|it| it.to_string()) }
}

async fn skip(seconds: u64) {
    time::pause();
    time::advance(Duration::from_secs(seconds)).await;
    time::resume();
}

/// Runs with a made-up clock. Its steps are small, so that sockets keep up with it.
async fn fast<T>(work: impl Future<Output = T>) -> (T, Duration) {
    time::pause();
    let start = Instant::now();
    let steps = async {
        while start.elapsed() < Duration::from_secs(600) {
            sleep(Duration::from_millis(50)).await;
        }
    };
    let result = tokio::select! {
        result = work => (result, start.elapsed()),
        () = steps => panic!("it never ends"),
    };
    time::resume();
    result
}

#[tokio::test]
async fn quiet_watches_share_a_connection_until_it_dies() {
    let server = TlsServer::start("server", HTTP2).await;
    let client = server.client(json!({})).await;
    let (mut first, connection) = (Box::pin(watch(&client).await), server.last().connection);
    assert!(fast(timeout(Duration::from_secs(100), &mut first)).await.0.is_err());
    let second = watch(&client).await;
    assert_eq!((server.last().connection, server.last().version), (connection, Version::HTTP_2));
    assert!(server.last().uri.contains("timeoutSeconds=290"));

    server.freeze.notify_waiters();
    let ((first, second), took) = fast(async { tokio::join!(first, second) }).await;
    assert!(first.is_some() && second.is_some() && took < NOTICED, "{first:?} {took:?}");
    assert!(first.unwrap().contains("connection lost"));
    drop(watch(&client).await);
    assert_ne!(server.last().connection, connection);
}

#[tokio::test]
async fn watches_leave_a_connection_whose_server_cannot_read() {
    let (server, mut cluster) =
        (TlsServer::start("server", HTTP2).await, crate::TestCluster::start().await);
    let mut config = kube::Config::new(server.url.parse().unwrap());
    config.root_cert = Some(vec![certificate("ca").to_vec()]);
    cluster.options.api_server = Some(config);
    cluster.options.controllers = vec![Controller::Resizer];
    cluster.options.cluster = Some(Default::default());
    cluster.run_controllers();
    let connections = |part: &str| -> Vec<usize> {
        let seen = server.seen.lock();
        seen.iter().filter(|it| it.uri.contains(part)).map(|it| it.connection).collect()
    };
    crate::eventually("a second watch", || connections("watch=true").len() > 1).await;
    let watches = connections("watch=true");
    assert_eq!(connections("csi-identity-check")[0], watches[0]);
    assert_ne!(watches[0], watches[1]);
}

#[tokio::test]
async fn a_response_has_a_size_limit() {
    let server = TlsServer::start("server", HTTP2).await;
    let request = Request::get("/secrets").body(Vec::new()).unwrap();
    let error = server.client(json!({})).await.request_text(request).await.unwrap_err();
    assert!(error.to_string().ends_with("larger than 64 MiB"), "{error}");
}

#[tokio::test]
async fn without_http2_watches_are_short() {
    let server = TlsServer::start("server", HTTP1).await;
    let client = server.client(json!({})).await;
    // The first was asked for in the hope of pings, so its silence is not a failure.
    let (error, took) = fast(watch(&client).await).await;
    assert!(error.is_none() && took < NOTICED, "{error:?} {took:?}");
    let (error, took) = fast(watch(&client).await).await;
    assert!(server.last().uri.ends_with("watch=true&timeoutSeconds=35"));
    assert!(error.unwrap().ends_with("the response stalled for 40s") && took < NOTICED);
}

#[tokio::test]
async fn lists_and_calls_have_a_limit() {
    let server = TlsServer::start("server", HTTP2).await;
    let client = server.client(json!({})).await;
    call(&client).await.unwrap();
    let (list, took) =
        fast(client.request_text(Request::get("/nodes").body(Vec::new()).unwrap())).await;
    assert!(list.unwrap_err().to_string().ends_with("stalled for 30s") && took < NOTICED);
    call(&client).await.unwrap();
    server.freeze.notify_waiters();
    let (result, took) = fast(call(&client)).await;
    assert!(result.is_err() && took < NOTICED);
    call(&client).await.unwrap();
}

#[tokio::test]
async fn which_server_is_trusted() {
    for (shown, trusted, name, error) in [
        ("server", "ca", "", None),
        ("server", "server", "", None),
        ("server", "other", "", Some("signed by an unknown authority")),
        ("server", "expired", "", Some("signed by an unknown authority")),
        ("server", "ca", "cluster.example", Some("is for another name")),
        ("server", "server", "cluster.example", Some("is for another name")),
        ("expired", "ca", "", Some("expired")),
        ("expired", "expired", "", Some("expired")),
        ("client", "client", "", Some("is unusable")),
    ] {
        let (server, mut cluster) = (TlsServer::start(shown, HTTP2).await, trust(trusted));
        cluster["tls-server-name"] = json!(name);
        let result = call(&server.log_in(cluster, json!({})).await.unwrap()).await;
        let is_right = match error {
            Some(text) => result.as_ref().is_err_and(|it| it.contains(text)),
            None => result.is_ok(),
        };
        assert!(is_right, "{shown} {trusted} {name}: {result:?}");
    }
}

#[tokio::test]
async fn what_cannot_work_is_refused_before_a_request() {
    let server = TlsServer::start("server", HTTP2).await;
    let (chain, key) = (file("client.crt"), file("other.key"));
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
        ("ca", server.plugin(json!({})), "no token and no certificate"),
    ] {
        let message = server.log_in(trust(authority), user).await.map(drop).unwrap_err();
        assert!(message.contains(error), "{message}");
    }
}

#[tokio::test]
async fn empty_and_unused_values_do_not_count() {
    let server = TlsServer::start("server", HTTP2).await;
    let cluster = json!({"certificate-authority": "", "insecure-skip-tls-verify": true});
    for mut user in [
        json!({"username": "", "password": ""}),
        json!({"client-certificate": "", "client-key": "", "tokenFile": ""}),
        json!({"client-key": "removed.key"}),
    ] {
        user["token"] = json!("fresh");
        call(&server.log_in(cluster.clone(), user).await.unwrap()).await.unwrap();
        assert_eq!(server.last().token, "Bearer fresh");
    }
}

#[tokio::test]
async fn a_token_file_is_trimmed_and_read_again() {
    let server = TlsServer::start("server", HTTP2).await;
    server.write("token", "old\n");
    let client = server.client(json!({"tokenFile": "token"})).await;
    call(&client).await.unwrap_err();
    for (token, seconds) in [("after-a-refusal", 3), ("after-a-minute", 61)] {
        server.write("token", format!("{token}\n"));
        skip(seconds).await;
        call(&client).await.unwrap();
        assert_eq!(server.last().token, format!("Bearer {token}"));
    }
    fs::remove_file(server.folder.path().join("token")).unwrap();
    skip(61).await;
    call(&client).await.unwrap();
    assert_eq!(server.last().token, "Bearer after-a-minute");
}

#[tokio::test]
async fn a_client_certificate_is_read_again_and_may_have_version_1() {
    let server = TlsServer::start("server", HTTP2).await;
    let install = |name| server.write("user.crt", fs::read(file(&format!("{name}.crt"))).unwrap());
    install("client");
    let user =
        json!({"token": "", "client-certificate": "user.crt", "client-key": file("leaf.key")});
    let client = server.client(user).await;
    let _running = watch(&client).await;
    assert_eq!(server.last().certificate, Some(certificate("client")));
    assert_eq!(server.last().token, "");
    install("version-1");
    skip(61).await;
    let _running = watch(&client).await;
    assert_eq!(server.last().certificate, Some(certificate("version-1")));
}

#[tokio::test]
async fn a_plugin_runs_again_only_after_a_refusal_or_the_expiry() {
    let server = TlsServer::start("server", HTTP2).await;
    let client = server.client(server.plugin(json!({"token": "old"}))).await;
    skip(3600).await;
    call(&client).await.unwrap_err();
    assert_eq!(server.logins(), 1);

    server.plugin(json!({"token": "short", "expirationTimestamp": "2001-01-01T00:00:00Z"}));
    tokio::try_join!(call(&client), call(&client), call(&client)).unwrap();
    assert_eq!((server.logins(), &*server.last().token), (2, "Bearer short"));

    let [chain, key] = ["client.crt", "leaf.key"].map(|it| fs::read_to_string(file(it)).unwrap());
    server.plugin(json!({"clientCertificateData": chain, "clientKeyData": key}));
    skip(3).await;
    call(&client).await.unwrap();
    assert_eq!((server.logins(), server.last().certificate), (3, Some(certificate("client"))));
}

#[tokio::test]
async fn the_clients_of_the_controllers_share_a_login() {
    let server = TlsServer::start("server", HTTP2).await;
    let mut cluster = crate::shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster.as_mut().unwrap().leader_election = true;
    let user = serde_json::from_value(server.plugin(json!({"token": "fresh"}))).unwrap();
    cluster.options.api_server.as_mut().unwrap().auth_info = user;
    cluster.run_controllers();
    crate::eventually("a list", || cluster.api.request_count("GET persistentvolumeclaims") > 0)
        .await;
    assert_eq!(cluster.api.last_headers()["authorization"], "Bearer fresh");
    assert_eq!(server.logins(), 1);
}
