//! The TLS client for checks of `https://` URLs.
//!
//! A server is trusted if a trusted certificate authority has signed its certificate for the
//! expected name, or if the server's own certificate is in the list of trusted certificates.

mod key;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::version::TLS12;
use rustls::{
    CertificateError, ClientConfig, DEFAULT_VERSIONS, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use self::key::PublicKey;
use crate::read_text;

/// The maximum size of a CA file, in MiB.
const MAX_CA_FILE_MIB: u32 = 16;

/// The settings with which an HTTPS check verifies the server's certificate.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct TlsSettings {
    /// The PEM file with the trusted certificates, or `None` to use the system's certificate
    /// authorities.
    pub(super) ca_file: Option<PathBuf>,
    /// The name to expect in the server's certificate, or `None` to expect the host of the URL.
    pub(super) server_name: Option<String>,
    /// Whether the check accepts any certificate.
    pub(super) skips_verification: bool,
}

impl TlsSettings {
    /// Reads the trusted certificates and builds a TLS connector. Each run of a check builds a new
    /// connector, so that a renewed CA file takes effect.
    pub(super) fn build_connector(&self) -> io::Result<TlsConnector> {
        let trusted = if self.skips_verification {
            None
        } else if let Some(file) = &self.ca_file {
            Some(read_certificates(file)?)
        } else {
            Some(system_certificates()?)
        };
        #[allow(deprecated, reason = "no post-quantum key exchange, but small, and easy to build")]
        let provider = ring::default_provider();
        let algorithms = provider.signature_verification_algorithms;
        // All keys must be short, so that one old authority in a bundle does not rule out TLS 1.3.
        let trusts_only_short_keys =
            trusted.as_ref().is_some_and(|certificates| certificates.iter().all(has_short_rsa_key));
        // ring verifies short keys only with a padding that TLS 1.3 forbids.
        let versions = if trusts_only_short_keys { &[&TLS12][..] } else { DEFAULT_VERSIONS };
        let verifier = CertificateVerifier { trusted, algorithms, trusts_only_short_keys };
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(versions)
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config).into())
    }

    /// Performs the TLS handshake on an open TCP connection to `host`.
    pub(super) async fn handshake(
        &self,
        connector: TlsConnector,
        host: &str,
        stream: TcpStream,
    ) -> Result<TlsStream<TcpStream>, String> {
        let name = self.server_name.as_deref().unwrap_or(host.trim_matches(['[', ']']));
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| format!("invalid server name {name:?}"))?;
        // The future is boxed, because its large buffers would otherwise enlarge the future of
        // every check.
        Box::pin(connector.connect(name, stream)).await.map_err(|error| describe_tls_error(&error))
    }
}

fn has_short_rsa_key(certificate: &CertificateDer<'_>) -> bool {
    PublicKey::from_certificate(certificate).is_some_and(|key| key.is_short_rsa())
}

/// Reads all certificates from a PEM file. Fails if the file contains no certificate.
pub(super) fn read_certificates(file: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let to_error =
        |reason: String| io::Error::other(format!("CA file {}: {reason}", file.display()));
    let text = read_text(file, MAX_CA_FILE_MIB).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => to_error(format!("not in PEM format: {error}")),
        _ => to_error(error.to_string()),
    })?;
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| to_error(error.to_string()))?;
    if certificates.is_empty() {
        return Err(to_error("expected a certificate in PEM format".into()));
    }
    Ok(certificates)
}

/// Returns the certificate authorities of the operating system. Fails if the system has none.
fn system_certificates() -> io::Result<Vec<CertificateDer<'static>>> {
    let certificates = rustls_native_certs::load_native_certs().certs;
    if certificates.is_empty() {
        return Err(io::Error::other("this system has no certificate authorities; set ca_file"));
    }
    Ok(certificates)
}

/// Returns the message for a failed TLS handshake. The message includes advice for the errors that
/// storage arrays often cause.
fn describe_tls_error(error: &io::Error) -> String {
    use CertificateError::{NotValidForName, NotValidForNameContext, UnknownIssuer};
    let advice = match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(Error::InvalidCertificate(UnknownIssuer)) => {
            "put the certificate or its authority into ca_file"
        }
        Some(Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
            "set server_name, or put the server's own certificate into ca_file"
        }
        Some(Error::InvalidCertificate(cause)) if !is_validity_period_error(cause) => {
            // Only the first word is shown, because some errors continue with a list of all
            // algorithms.
            let cause = format!("{cause:?}");
            return format!(
                "unsupported certificate ({}); put only the server's own certificate into ca_file",
                cause.split(' ').next().unwrap_or_default()
            );
        }
        Some(Error::AlertReceived(_) | Error::PeerIncompatible(_)) => {
            "expected TLS 1.2 or 1.3 with ECDHE and AES-GCM or ChaCha20, a key other than P-521, \
             and no client certificate; otherwise use a tcp check"
        }
        _ => return error.to_string(),
    };
    format!("{error}; {advice}")
}

/// A verifier of server certificates that accepts a valid certificate chain, and also accepts a
/// server whose own certificate is trusted. Storage arrays often have a self-signed certificate
/// from the factory, without a usable name, and with X.509 version 1 or a short key.
#[derive(Debug)]
struct CertificateVerifier {
    /// The trusted certificates, or `None` if any server is accepted.
    trusted: Option<Vec<CertificateDer<'static>>>,
    algorithms: WebPkiSupportedAlgorithms,
    /// Whether all trusted certificates have RSA keys of less than 2048 bits.
    trusts_only_short_keys: bool,
}

impl CertificateVerifier {
    /// Checks the handshake signature, which proves that the server owns the key of its
    /// certificate.
    ///
    /// `rustls_result` is the result of the same check by rustls, which rejects X.509 version 1 and
    /// short RSA keys. If rustls has failed but the server's own certificate is trusted, this
    /// method verifies the signature itself.
    fn verify_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
        rustls_result: Result<HandshakeSignatureValid, Error>,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(trusted) = &self.trusted else { return Ok(HandshakeSignatureValid::assertion()) };
        if rustls_result.is_err()
            && let Some(key) = PublicKey::from_certificate(certificate)
            && trusted.contains(certificate)
            && key.has_signed(message, signature, &self.algorithms)
        {
            return Ok(HandshakeSignatureValid::assertion());
        }
        rustls_result
    }
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else { return Ok(ServerCertVerified::assertion()) };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let result = ParsedCertificate::try_from(certificate).and_then(|parsed| {
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots,
                intermediates,
                now,
                algorithms,
            )?;
            verify_server_name(&parsed, name)
        });
        match result {
            // If the server's own certificate is trusted, its issuer and its name do not matter.
            // rustls checks the validity period before the issuer and the name.
            Err(Error::InvalidCertificate(error))
                if !is_validity_period_error(&error) && trusted.contains(certificate) => {}
            result => result?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let rustls_result =
            verify_tls12_signature(message, certificate, signature, &self.algorithms);
        self.verify_signature(message, certificate, signature, rustls_result)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let rustls_result =
            verify_tls13_signature(message, certificate, signature, &self.algorithms);
        self.verify_signature(message, certificate, signature, rustls_result)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        if self.trusts_only_short_keys {
            return vec![SignatureScheme::RSA_PKCS1_SHA256];
        }
        self.algorithms.supported_schemes()
    }
}

/// Returns whether the error says that a certificate has expired or is not valid yet.
fn is_validity_period_error(error: &CertificateError) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    matches!(error, Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. })
}
