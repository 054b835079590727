//! The `:authority` of requests, where clients of a Unix socket have no host name to send.
//!
//! Kubelets and gRPC for Python, C++, Ruby and Java send the path of the socket, raw or
//! percent-encoded. `h2`, the HTTP/2 implementation under tonic, rejects both before any handler
//! runs. So servers repair what they receive, and clients can send the same to test that.

mod editor;

use std::fmt::Write;
use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;

pub(crate) use editor::AuthorityEditor;

use crate::Endpoint;

/// What a client sends as `:authority`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Authority {
    /// `localhost`, as most clients do. Every server accepts it.
    #[default]
    Localhost,
    /// The path of the socket, as kubelets up to 1.28 do when they register a plugin.
    Path,
    /// The percent-encoded path of the socket, as kubelets since 1.29 do.
    EncodedPath,
}

impl Authority {
    /// The text that is sent to `endpoint`.
    pub(crate) fn text(self, endpoint: &Endpoint) -> String {
        let path = endpoint.path().display().to_string();
        match self {
            Self::Localhost => "localhost".to_owned(),
            Self::Path => path,
            Self::EncodedPath => percent_encode(&path),
        }
    }
}

/// Encodes an authority as grpc-go does.
fn percent_encode(text: &str) -> String {
    text.bytes().fold(String::new(), |mut encoded, byte| {
        if byte.is_ascii_alphanumeric() || b"-_.~!$&'()*+,;=:[]@".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(encoded, "%{byte:02X}");
        }
        encoded
    })
}

/// An authority that a client has to send so that [`replace_placeholder`] can put `authority` in
/// its place. The Huffman code of `X` has eight bits, so it is as long on the wire as in plain text.
pub(crate) fn placeholder(authority: &str) -> String {
    "X".repeat(authority.len())
}

/// Connects a client to a server and changes the `:authority` of its requests, which would be
/// invalid for the client.
pub(crate) fn replace_placeholder(server: UnixStream, authority: String) -> DuplexStream {
    let (client, relay) = tokio::io::duplex(64 * 1024);
    tokio::spawn(async move {
        let (mut from_client, mut to_client) = tokio::io::split(relay);
        let (mut from_server, mut to_server) = server.into_split();
        let requests = async {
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
        // When one side closes the connection, the other one notices.
        tokio::select! {
            _ = requests => {}
            _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
        }
    });
    client
}
