//! Registers a DRA driver with the kubelet.
//!
//! The kubelet finds the socket in `plugins_registry`, requests the driver's name and endpoint, and
//! reports whether it accepts the driver. A tonic server without this crate would reject these
//! calls.
//!
//! ```text
//! cargo run --example dra_driver -- /var/lib/kubelet/plugins_registry/gpu.acme.io-reg.sock
//! ```

use csi_proto::pluginregistration::v1::registration_server::{Registration, RegistrationServer};
use csi_proto::pluginregistration::v1::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use grpc_socket::{BindOptions, Endpoint, Listener, ServeOptions};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

struct Driver;

#[tonic::async_trait]
impl Registration for Driver {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: "DRAPlugin".into(),
            name: "gpu.acme.io".into(),
            // The driver serves `v1.DRAPlugin` here, on a second socket.
            endpoint: "/var/lib/kubelet/plugins/gpu.acme.io/dra.sock".into(),
            supported_versions: vec!["v1.DRAPlugin".into()],
        }))
    }

    async fn notify_registration_status(
        &self,
        status: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let status = status.into_inner();
        if status.plugin_registered {
            println!("registered");
        } else {
            println!("refused: {}", status.error);
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint: Endpoint = std::env::args().nth(1).ok_or("expected a socket path")?.parse()?;
    let listener = Listener::bind_watched(&endpoint, &BindOptions::default())?;
    let routes = Routes::new(RegistrationServer::new(Driver));
    // The kubelet deregisters the driver when the socket is removed.
    let shutdown = async {
        let _ = tokio::signal::ctrl_c().await;
    };
    grpc_socket::serve(listener, routes, ServeOptions::default(), shutdown).await?;
    Ok(())
}
