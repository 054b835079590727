//! Verifies signatures with the public key of a certificate that rustls rejects, because the
//! certificate has X.509 version 1 or a short RSA key.

use ring::signature::{RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY, UnparsedPublicKey};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, alg_id};
use rustls::{DigitallySignedStruct, RootCertStore};

/// The public key of an X.509 certificate.
pub(super) struct PublicKey {
    /// The DER-encoded identifier of the key's algorithm.
    algorithm: Vec<u8>,
    /// The bytes of the public key, from the certificate's field `subjectPublicKey`. Their format
    /// depends on the algorithm: for example, a DER-encoded modulus and exponent for RSA.
    bytes: Vec<u8>,
}

impl PublicKey {
    /// Extracts the public key from a certificate, or returns `None` if the certificate is
    /// malformed.
    pub(super) fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        // rustls parses X.509 version 1 only for trust anchors, so a root store does the parsing.
        let mut store = RootCertStore::empty();
        store.add(certificate.clone()).ok()?;
        let key_info = &store.roots.first()?.subject_public_key_info;
        let (algorithm, rest) = split_der(key_info)?;
        let (bit_string, _) = split_der(rest)?;
        // A DER bit string starts with its number of unused bits, which is zero for a key.
        let bytes = bit_string.strip_prefix(&[0])?;
        Some(Self { algorithm: algorithm.to_vec(), bytes: bytes.to_vec() })
    }

    /// Returns whether this key is an RSA key of less than 2048 bits, which rustls does not accept.
    pub(super) fn is_short_rsa(&self) -> bool {
        self.algorithm == *alg_id::RSA_ENCRYPTION && self.bytes.len() < 2048 / 8
    }

    /// Returns whether `signed` is a valid signature of `message` by this key.
    pub(super) fn has_signed(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
        supported: &WebPkiSupportedAlgorithms,
    ) -> bool {
        let signature = signed.signature();
        if self.is_short_rsa() {
            let algorithm = &RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY;
            return UnparsedPublicKey::new(algorithm, &self.bytes)
                .verify(message, signature)
                .is_ok();
        }
        let mut algorithms_of_scheme = supported
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signed.scheme)
            .flat_map(|(_, algorithms)| *algorithms);
        algorithms_of_scheme.any(|algorithm| {
            self.algorithm == *algorithm.public_key_alg_id()
                && algorithm.verify_signature(&self.bytes, message, signature).is_ok()
        })
    }
}

/// Returns the content of the first DER value, and the bytes after that value.
fn split_der(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    // The first byte is the tag. A length above 0x7f follows the marker 0x81 or 0x82.
    match bytes {
        [_, length @ ..=0x7f, rest @ ..] | [_, 0x81, length, rest @ ..] => {
            rest.split_at_checked(usize::from(*length))
        }
        [_, 0x82, high, low, rest @ ..] => {
            rest.split_at_checked(u16::from_be_bytes([*high, *low]).into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn split_der_returns_the_content_of_a_complete_der_value_and_none_for_a_truncated_value(length in 0..600_u16, rest: Vec<u8>) {
            let header = match length.to_be_bytes() {
                [0, low @ ..0x80] => vec![3, low],
                [0, low] => vec![3, 0x81, low],
                [high, low] => vec![3, 0x82, high, low],
            };
            let content = vec![7; length.into()];
            let bytes = [&header[..], &content, &rest].concat();
            prop_assert_eq!(split_der(&bytes), Some((&content[..], &rest[..])));
            prop_assert_eq!(split_der(&bytes[..header.len() + content.len() - 1]), None);
        }
    }
}
