//! Explains to the user why the API server cannot be reached.

use std::error::Error as StdError;
use std::io;
use std::iter::successors;

use hyper_util::client::legacy;
use rustls::{AlertDescription, CertificateError};

use crate::api::error::format_with_causes;

/// Error returned when the API server cannot be found or reached, or a login fails.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
#[non_exhaustive]
pub struct ConnectError(pub(super) String);

impl ConnectError {
    /// Returns the error for an invalid server URL, with any user and password hidden.
    pub(super) fn invalid_address(server: &str) -> Self {
        // Everything before the last @ may be a password.
        let server = match server.rsplit_once('@') {
            Some((_, host)) => format!("***@{host}"),
            None => server.to_owned(),
        };
        Self(format!("invalid server {server:?}: expected a URL such as https://HOST:PORT"))
    }

    /// Converts an error of the HTTP client or of TLS into a readable message.
    ///
    /// The original error is not kept as the `source`. If it were, kube would log that error, and
    /// would mistake an unexpected EOF for the regular end of a watch.
    pub(super) fn from_error(error: &(dyn StdError + 'static)) -> Self {
        let mut causes =
            successors(Some(error), |&cause| match cause.downcast_ref::<io::Error>() {
                // `io::Error::source` skips the error that the `io::Error` wraps.
                Some(io_error) => io_error.get_ref().map(|inner| inner as _),
                None => cause.source(),
            });
        if let Some(text) = causes.find_map(|cause| explain_tls_error(cause.downcast_ref()?)) {
            return Self(text.to_owned());
        }
        // The message of hyper's own error is only "client error (Connect)".
        if error.is::<legacy::Error>()
            && let Some(cause) = error.source()
        {
            return Self(format_with_causes(cause));
        }
        Self(format_with_causes(error))
    }
}

impl From<ConnectError> for kube::Error {
    fn from(error: ConnectError) -> Self {
        Self::Service(error.into())
    }
}

/// Returns a readable message for a TLS error that rustls shows only as the name of an enum
/// variant. Returns `None` for all other errors.
fn explain_tls_error(error: &rustls::Error) -> Option<&'static str> {
    use CertificateError::*;
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage, PeerIncompatible};
    Some(match error {
        InvalidCertificate(error) => match error {
            ExpiredContext { .. } | NotValidYetContext { .. } => return None,
            NotValidForName | NotValidForNameContext { .. } => {
                "the server's certificate is for another name; check the address, or set \
                 tls-server-name"
            }
            UnknownIssuer | BadSignature => {
                "the server's certificate is signed by an unknown authority; check \
                 certificate-authority"
            }
            UnsupportedSignatureAlgorithmContext { .. }
            | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
                "the server's certificate is signed with an unsupported algorithm, such as P-521, \
                 ML-DSA or SHA-1"
            }
            _ => {
                "the server's certificate is unusable; expected X.509 version 3, for a server and \
                 not for an authority"
            }
        },
        AlertReceived(AlertDescription::HandshakeFailure | AlertDescription::ProtocolVersion)
        | PeerIncompatible(_) => {
            "the TLS handshake failed; the server may need an unsupported algorithm, such as P-521 \
             or ML-DSA, or a client certificate"
        }
        AlertReceived(
            AlertDescription::BadCertificate
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateRequired
            | AlertDescription::UnknownCA,
        ) => "the server expects a valid client certificate",
        AlertReceived(_) => "the server ended the TLS connection with an error",
        InvalidMessage(_) => "the server does not use TLS; check the address",
        _ => return None,
    })
}
