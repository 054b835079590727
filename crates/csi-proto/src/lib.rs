//! Messages, clients and servers of the [Container Storage Interface][csi] and of the kubelet's
//! plugin registration.
//!
//! The code is generated from `proto/` and committed, so no `protoc` is needed. Debug output hides
//! secrets, service account tokens, mount flags and publish contexts. Server methods that you do
//! not implement return UNIMPLEMENTED. The specification lists the gRPC error codes of each call.
//!
//! The crate re-exports [`tonic`], [`prost`] and [`prost_types`], because their types are part of
//! its API. Before 1.0, it moves to a new major version of these crates only in a new minor version
//! of its own.
//!
//! [csi]: https://github.com/container-storage-interface/spec
#![allow(missing_docs, clippy::allow_attributes, reason = "generated code")]

use std::collections::HashMap;
use std::fmt;

pub use {prost, prost_types, tonic};

/// The messages, clients and servers of the Container Storage Interface, specification 1.14.
pub mod csi {
    pub mod v1 {
        include!("generated/csi.v1.rs");
        include!("generated/csi.v1.debug.rs");
    }
}

/// A wrapper whose `Debug` output redacts the map values whose keys look like credentials. For
/// example, the kubelet adds service account tokens to the context of a volume.
struct WithoutCredentials<'a>(&'a HashMap<String, String>);

impl fmt::Debug for WithoutCredentials<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.0.iter().map(|(key, value)| {
            let shown_value = if is_credential_key(key) { "(redacted)" } else { value };
            (key, shown_value)
        });
        f.debug_map().entries(entries).finish()
    }
}

/// Returns whether a map key suggests that its value is a credential, as `accountKey` does.
fn is_credential_key(key: &str) -> bool {
    let key = key.to_lowercase();
    let credential_words = ["credential", "password", "secret", "token"];
    credential_words.iter().any(|word| key.contains(word)) || key.ends_with("key")
}

/// The messages, client and server of the protocol with which a driver registers with the kubelet.
pub mod pluginregistration {
    pub mod v1 {
        include!("generated/pluginregistration.rs");
    }
}
