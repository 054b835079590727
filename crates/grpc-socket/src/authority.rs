//! Handles the HTTP/2 `:authority` header on Unix sockets, where clients have no host name to send.
//!
//! Kubelets and gRPC for Python, C++, Ruby and Java send the path of the socket, raw or
//! percent-encoded. `h2`, the HTTP/2 implementation under tonic, rejects both forms before any
//! handler runs. So this crate's servers repair the header, and its clients can send both forms to
//! test other servers.

mod editor;

use std::io;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;

pub(crate) use editor::AuthorityEditor;

use crate::Endpoint;

/// The ASCII characters that grpc-go percent-encodes in the `:authority` header.
const ENCODED_BY_GRPC_GO: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'/')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// The form of the HTTP/2 `:authority` header that a client sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Authority {
    /// The client sends `localhost` as the HTTP/2 `:authority`. Most clients do that, and every
    /// server accepts it.
    #[default]
    Localhost,
    /// The client sends the raw path of the socket as the HTTP/2 `:authority`, as kubelets up to
    /// 1.28 do when they register a plugin.
    Path,
    /// The client sends the percent-encoded path of the socket as the HTTP/2 `:authority`, as
    /// kubelets since 1.29 do.
    EncodedPath,
}

impl Authority {
    /// Returns the value of the `:authority` header for requests to `endpoint`.
    pub(crate) fn text(self, endpoint: &Endpoint) -> String {
        let path = endpoint.path().display().to_string();
        match self {
            Self::Localhost => "localhost".to_owned(),
            Self::Path => path,
            Self::EncodedPath => utf8_percent_encode(&path, ENCODED_BY_GRPC_GO).to_string(),
        }
    }
}

/// Returns a string of `X`s that is as long as `authority`. The client's HTTP library accepts this
/// string as the `:authority` header, and [`replace_placeholder`] later overwrites it with the real
/// value.
///
/// HTTP/2 header compression encodes `X` in exactly eight bits. The placeholder therefore has the
/// same length on the wire as in plain text.
pub(crate) fn placeholder(authority: &str) -> String {
    "X".repeat(authority.len())
}

/// Starts a relay between an HTTP/2 client and `server`, and returns the client's end of the relay.
/// The relay overwrites the [`placeholder`] in the `:authority` header of each request with
/// `authority`, a value that the client's HTTP library would refuse to send.
pub(crate) fn replace_placeholder(server: UnixStream, authority: String) -> DuplexStream {
    let (client, relay) = tokio::io::duplex(64 * 1024);
    tokio::spawn(async move {
        let (mut from_client, mut to_client) = tokio::io::split(relay);
        let (mut from_server, mut to_server) = server.into_split();
        let forward_requests = async {
            let mut editor = AuthorityEditor::replace(authority);
            let mut buffer = vec![0; 16 * 1024];
            loop {
                let len = from_client.read(&mut buffer).await?;
                if len == 0 {
                    return io::Result::Ok(());
                }
                editor.edit(&mut buffer[..len]);
                to_server.write_all(&buffer[..len]).await?;
            }
        };
        // The relay ends as soon as one side closes, which closes the connection to the other side.
        tokio::select! {
            _ = forward_requests => {}
            _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
        }
    });
    client
}
