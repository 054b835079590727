//! Tests of HTTPS checks, with the kinds of certificates that storage arrays have.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use csi_identity::{Check, Readiness};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::TEST_TIMEOUT;
use crate::checks::first_check_result;

fn certificate_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/certificates").join(name)
}

/// Starts a local HTTPS server with this certificate, and returns a check of that server. The
/// server closes its connections without a TLS `close_notify`.
fn check_of_new_server(certificate: &str) -> Check {
    #[allow(deprecated, reason = "the client has no other provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key = PrivateKeyDer::from_pem_file(certificate_path("server.key")).unwrap();
    let chain = vec![CertificateDer::from_pem_file(certificate_path(certificate)).unwrap()];
    let key = CertifiedKey::new(chain, provider.key_provider.load_private_key(key).unwrap());
    let config =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.unwrap().with_no_client_auth();
    let config = Arc::new(config.with_cert_resolver(Arc::new(SingleCertAndKey::from(key))));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}/health", listener.local_addr().unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let connection = ServerConnection::new(Arc::clone(&config)).unwrap();
            let mut stream = StreamOwned::new(connection, stream.unwrap());
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nall is well");
        }
    });
    Check::http(&url).unwrap().body("is well").timeout(TEST_TIMEOUT)
}

#[tokio::test]
async fn https_health_check_passes_only_if_the_certificate_is_trusted_or_verification_is_turned_off()
 {
    let check_with_ca_file =
        |certificate, trusted| check_of_new_server(certificate).ca_file(certificate_path(trusted));
    let with_server_name = |check: Check| check.server_name("array.example.org");
    for (check, failure) in [
        (with_server_name(check_with_ca_file("server.crt", "ca.crt")), None),
        (with_server_name(check_with_ca_file("server.crt", "server.crt")), None),
        (check_with_ca_file("self-signed.crt", "self-signed.crt"), None),
        (check_of_new_server("expired.crt").insecure_skip_verify(), None),
        (check_of_new_server("version-1.crt").insecure_skip_verify(), None),
        (check_with_ca_file("server.crt", "ca.crt"), Some("set server_name")),
        (with_server_name(check_with_ca_file("self-signed.crt", "self-signed.crt")), None),
        (check_with_ca_file("server.crt", "server.crt"), None),
        // The server does not have the key of this certificate.
        (check_with_ca_file("ca.crt", "ca.crt"), Some("BadSignature")),
        (
            with_server_name(check_with_ca_file("server.crt", "self-signed.crt")),
            Some("into ca_file"),
        ),
        (check_with_ca_file("self-signed.crt", "ca.crt"), Some("into ca_file")),
        (check_of_new_server("self-signed.crt"), Some("ca_file")),
        (check_with_ca_file("version-1.crt", "version-1.crt"), None),
        (check_with_ca_file("version-1.crt", "ca.crt"), Some("into ca_file")),
        (check_with_ca_file("expired.crt", "expired.crt"), Some("expired")),
        (
            check_with_ca_file("server.crt", "server.key"),
            Some("expected a certificate in PEM format"),
        ),
        (check_with_ca_file("server.crt", "missing.crt"), Some("missing.crt: No such file")),
    ] {
        match (first_check_result(check.clone()).await, failure) {
            (Readiness::Ready, None) => {}
            (Readiness::Starting(reason), Some(expected)) if reason.contains(expected) => {}
            (readiness, _) => panic!("{check:?}: expected {failure:?}, got {readiness:?}"),
        }
    }
}
