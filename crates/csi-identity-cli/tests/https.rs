//! Serves requests over TLS for the fake API servers, because only such a server gets credentials.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

const CERTIFICATES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../csi-controllers/tests/certificates");

/// Returns the `cluster` entry of a kubeconfig for a URL. With HTTPS, it trusts [`serve_request`].
pub(crate) fn cluster_at(url: &str) -> Value {
    let authority = url.starts_with("https:").then(|| format!("{CERTIFICATES}/ca.crt"));
    json!({"server": url, "certificate-authority": authority})
}

/// Serves one request over TLS. `respond` gets the request line and the headers.
pub(crate) fn serve_request(stream: TcpStream, respond: impl FnOnce(String) -> String) {
    let certificate = CertificateDer::from_pem_file(format!("{CERTIFICATES}/server.crt")).unwrap();
    let key = PrivateKeyDer::from_pem_file(format!("{CERTIFICATES}/leaf.key")).unwrap();
    #[allow(deprecated, reason = "the client has no other provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .unwrap();
    _ = stream.set_nodelay(true);
    let mut stream = StreamOwned::new(ServerConnection::new(Arc::new(config)).unwrap(), stream);
    serve_plain_request(&mut stream, respond);
    stream.conn.send_close_notify();
    _ = stream.flush();
}

/// Serves one request like [`serve_request`], but without TLS.
pub(crate) fn serve_plain_request(
    mut stream: impl Read + Write,
    respond: impl FnOnce(String) -> String,
) {
    let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    if !head.is_empty() {
        _ = stream.write_all(respond(head.join("\n")).as_bytes());
    }
}
