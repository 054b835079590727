//! A plugin without csi-identity: tonic on a Unix socket, set up as its documentation shows.
//!
//! The tests of `interop/run` and the benchmarks of `interop/bench` compare csi-identity with this
//! plugin.

use std::error::Error;
use std::path::Path;

use csi_proto::csi::v1::identity_server::{Identity, IdentityServer};
use csi_proto::csi::v1::{
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest,
    GetPluginInfoResponse, ProbeRequest, ProbeResponse,
};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

struct Plugin;

#[tonic::async_trait]
impl Identity for Plugin {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        Ok(Response::new(GetPluginInfoResponse {
            name: "disk.example.org".to_owned(),
            vendor_version: "1.2.3".to_owned(),
            ..Default::default()
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> Result<Response<GetPluginCapabilitiesResponse>, Status> {
        Ok(Response::new(GetPluginCapabilitiesResponse::default()))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        Ok(Response::new(ProbeResponse { ready: Some(true) }))
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let socket = std::env::args_os().nth(1).ok_or("usage: stock-tonic SOCKET")?;
    // The runtime has one thread, like the runtime of csi-identity.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let incoming = UnixListenerStream::new(UnixListener::bind(Path::new(&socket))?);
        Server::builder()
            .add_service(IdentityServer::new(Plugin))
            .serve_with_incoming(incoming)
            .await?;
        Ok(())
    })
}
