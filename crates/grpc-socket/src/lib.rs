//! gRPC servers and clients on Unix sockets.
//!
//! A server needs a [`Listener`]. A listener replaces a stale socket, but never a socket that is in
//! use. It accepts every gRPC client, including kubelets and clients in Python, C++, Ruby and Java,
//! whose `:authority` a plain tonic server rejects.
//!
//! ```no_run
//! # async fn example(greeter: tonic::service::Routes) -> Result<(), Box<dyn std::error::Error>> {
//! use grpc_socket::{BindOptions, Listener};
//! use tonic::transport::Server;
//!
//! let endpoint = "unix:///run/greeter.sock".parse()?;
//! let listener = Listener::bind(&endpoint, &BindOptions::default())?;
//! Server::builder().add_routes(greeter).serve_with_incoming(listener).await?;
//! # Ok(())
//! # }
//! ```
//!
//! To also get limits for clients, graceful shutdown, and a new socket if the socket is deleted,
//! pass the listener to [`serve`](serve()) instead of tonic's `Server`.
//!
//! A client needs a [`Channel`], which works with the clients that tonic generates. Its errors
//! state the cause, such as a missing directory, missing permissions, or a server that does not
//! speak gRPC.
//!
//! The crate is tested on Linux. It also compiles for macOS, but has not run there yet. On macOS, a
//! socket's path can have at most 103 bytes instead of 107, and [`PathWatch`] polls instead of
//! using inotify.
//!
//! The crate re-exports [`tonic`], [`hyper`] and [`tokio`], because their types are part of its
//! API. Before 1.0, it moves to a new major version of these crates only in a new minor version of
//! its own.

mod authority;
mod connect;
mod connection;
mod endpoint;
mod listener;
mod path_error;
mod response;
mod serve;
mod temp_dir;
mod watch;

pub use authority::Authority;
pub use connect::{Channel, ConnectError, ConnectOptions};
pub use connection::Connection;
pub use endpoint::{Endpoint, InvalidEndpoint};
pub use listener::{BindError, BindOptions, Listener};
pub use serve::{Limits, ServeError, ServeOptions, serve};
pub use temp_dir::temp_dir;
pub use watch::PathWatch;
pub use {hyper, tokio, tonic};
