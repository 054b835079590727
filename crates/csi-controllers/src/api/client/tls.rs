//! Configures TLS for the API server: the trusted certificates and the client certificate.

use std::sync::Arc;

use hyper_rustls::{
    DefaultServerNameResolver, FixedServerNameResolver, HttpsConnector, ResolveServerName,
};
use kube::Config;
use kube::client::ConfigExt;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, TrustAnchor, UnixTime, alg_id};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InconsistentKeys, RootCertStore,
    SignatureScheme,
};

use super::error::ConnectError;

/// The supported kinds of keys, as text for error messages.
const SUPPORTED_KEY_ALGORITHMS: &str = "RSA with at least 2048 bits, P-256, P-384 or Ed25519";

/// The TLS configuration for connections to the API server.
#[derive(Clone)]
pub(super) struct TlsSettings {
    config: ClientConfig,
    /// Selects the name that the server's certificate must have.
    server_name: Arc<dyn ResolveServerName + Send + Sync>,
}

impl TlsSettings {
    /// Builds the TLS configuration, without a client certificate. Fails if `tls-server-name` or
    /// the certificate authority is invalid.
    pub(super) fn new(config: &Config, has_proxy: bool) -> Result<Self, ConnectError> {
        let provider = default_crypto_provider()?;
        let server_name: Arc<dyn ResolveServerName + Send + Sync> =
            match config.tls_server_name.clone() {
                None => Arc::new(DefaultServerNameResolver::default()),
                Some(name) => {
                    let invalid = ConnectError(format!("invalid tls-server-name {name:?}"));
                    Arc::new(FixedServerNameResolver::new(name.try_into().map_err(|_| invalid)?))
                }
            };
        let roots = match &config.root_cert {
            Some(certificates) if !config.accept_invalid_certs => {
                Some((certificates, build_root_store(certificates, &provider)?))
            }
            _ => None,
        };
        // The credentials are removed, because kube would otherwise run the login plugin.
        let mut anonymous = config.clone();
        anonymous.auth_info = Default::default();
        let may_use_tls = config.cluster_url.scheme_str() == Some("https") || has_proxy;
        if config.accept_invalid_certs || !may_use_tls {
            // Otherwise kube loads the system's CAs, which is slow, and fails if there are none.
            anonymous.root_cert.get_or_insert_default();
        }
        let mut tls =
            anonymous.rustls_client_config().map_err(|error| ConnectError::from_error(&error))?;
        // In a pod, kube's own verifier stays, because it reads the CA file again every minute.
        if let Some((trusted_certificates, store)) = roots
            && config.root_cert_file.is_none()
        {
            let chain_verifier =
                WebPkiServerVerifier::builder_with_provider(store.into(), provider).build();
            let chain_verifier =
                chain_verifier.map_err(|error| ConnectError::from_error(&error))?;
            let verifier = TrustedCertificateVerifier {
                chain_verifier,
                trusted_certificates: trusted_certificates.clone(),
            };
            tls.dangerous().set_certificate_verifier(Arc::new(verifier));
        }
        Ok(Self { config: tls, server_name })
    }

    pub(super) fn crypto_provider(&self) -> Arc<CryptoProvider> {
        Arc::clone(self.config.crypto_provider())
    }

    /// Returns a copy of these TLS settings that presents the given client certificate.
    pub(super) fn with_client_certificate(&self, certificate: Option<Arc<CertifiedKey>>) -> Self {
        let mut tls = self.clone();
        if let Some(certificate) = certificate {
            tls.config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certificate));
            // A resumed TLS session would still use the previous certificate.
            tls.config.resumption = Resumption::default();
        }
        tls
    }

    /// Wraps a connector so that connections to `https` URLs use TLS and offer these ALPN
    /// protocols.
    pub(super) fn wrap_connector<C>(&self, connector: C, protocols: &[&str]) -> HttpsConnector<C> {
        let mut config = self.config.clone();
        config.alpn_protocols =
            protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        HttpsConnector::new(connector, config, false, Arc::clone(&self.server_name))
    }
}

/// Parses a client certificate chain and its private key from PEM, and checks that they match.
pub(super) fn parse_client_certificate(
    chain: &[u8],
    key: &[u8],
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, ConnectError> {
    let chain = parse_certificates(chain, "the client certificate")?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| {
        ConnectError("invalid client key: expected a private key in PEM, not encrypted".to_owned())
    })?;
    let key = provider.key_provider.load_private_key(key);
    let key = key.map_err(|_| {
        ConnectError(format!("unsupported client key: expected {SUPPORTED_KEY_ALGORITHMS}"))
    })?;
    let certificate = CertifiedKey::new(chain, key);
    // Other errors are ignored, because rustls cannot parse X.509 version 1. Only the server has to
    // validate this certificate.
    match certificate.keys_match() {
        Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err(ConnectError("the client key does not belong to the client certificate".to_owned()))
        }
        _ => Ok(Arc::new(certificate)),
    }
}

/// Parses the certificates in a PEM file, and fails if the file has none. `description` names the
/// file in the error.
pub(super) fn parse_certificates(
    pem: &[u8],
    description: &str,
) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
    let parsed = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok();
    parsed.filter(|certificates| !certificates.is_empty()).ok_or_else(|| {
        ConnectError(format!("cannot read {description}: expected certificates in PEM"))
    })
}

/// Returns the process-wide crypto provider of rustls, and installs one if needed.
///
/// kube uses the same provider. rustls would panic if no provider is installed and the build
/// contains two.
fn default_crypto_provider() -> Result<Arc<CryptoProvider>, ConnectError> {
    if CryptoProvider::get_default().is_none() {
        // The installation fails only if another thread has just installed a provider.
        #[cfg(feature = "ring")]
        #[allow(deprecated, reason = "no post-quantum key exchange, but small, and easy to build")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        // Creating a builder installs the only provider of the build. rustls has no function that
        // returns this provider.
        #[cfg(not(feature = "ring"))]
        #[allow(deprecated, reason = "its successor needs the provider that we look for")]
        let _ = std::panic::catch_unwind(ClientConfig::builder);
    }
    let advice = "install one in main, or turn on the feature ring of csi-controllers";
    let provider = CryptoProvider::get_default().cloned();
    provider.ok_or_else(|| ConnectError(format!("rustls has no crypto provider; {advice}")))
}

/// Builds the store of trusted root certificates. Fails if no certificate is valid, or if all
/// certificates use the curve P-521 and the provider does not support that curve.
fn build_root_store(
    certificates: &[Vec<u8>],
    provider: &CryptoProvider,
) -> Result<RootCertStore, ConnectError> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(certificates.iter().map(|der| CertificateDer::from(&der[..])));
    if store.is_empty() {
        return Err(ConnectError("the certificate authority has no valid certificate".to_owned()));
    }
    // The first two bytes are the DER tag and the length of the key's algorithm.
    let is_p521 = |root: &TrustAnchor<'_>| {
        let algorithm = root.subject_public_key_info.get(2..);
        algorithm.is_some_and(|algorithm| algorithm.starts_with(&alg_id::ECDSA_P521))
    };
    let algorithms = provider.signature_verification_algorithms.all;
    let supports_p521 =
        algorithms.iter().any(|algorithm| algorithm.public_key_alg_id() == alg_id::ECDSA_P521);
    if !supports_p521 && store.roots.iter().all(is_p521) {
        return Err(ConnectError(format!(
            "the certificate authority has a key on the curve P-521, which is not supported; \
             expected {SUPPORTED_KEY_ALGORITHMS}"
        )));
    }
    Ok(store)
}

/// Verifies the API server's certificate like the standard verifier, with one exception that Go
/// also makes. If the server's certificate is itself in the list of trusted certificates, its
/// issuer does not have to be known, and the certificate can be a certificate authority.
#[derive(Debug)]
struct TrustedCertificateVerifier {
    chain_verifier: Arc<WebPkiServerVerifier>,
    trusted_certificates: Vec<Vec<u8>>,
}

impl ServerCertVerifier for TrustedCertificateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.trusted_certificates.iter().any(|trusted| trusted[..] == certificate[..]) {
            return self.chain_verifier.verify_server_cert(
                certificate,
                intermediates,
                name,
                ocsp,
                now,
            );
        }
        match self.chain_verifier.verify_server_cert(certificate, &[], name, ocsp, now) {
            // webpki finds these errors only after it has checked the dates, so the name remains to
            // be checked. Tests cover this order.
            Err(Error::InvalidCertificate(error)) if is_allowed_for_trusted_certificate(&error) => {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain_verifier.supported_verify_schemes()
    }
}

/// Returns whether the error only says that the issuer is unknown, or that the certificate is a
/// certificate authority.
fn is_allowed_for_trusted_certificate(error: &CertificateError) -> bool {
    match error {
        CertificateError::UnknownIssuer => true,
        CertificateError::Other(other) => {
            matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity))
        }
        _ => false,
    }
}
