//! A registrar on a plain tonic server, which no kubelet can talk to.

use std::error::Error;

use csi_proto::pluginregistration::v1::registration_server::{Registration, RegistrationServer};
use csi_proto::pluginregistration::v1::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

struct Registrar(PluginInfo);

#[tonic::async_trait]
impl Registration for Registrar {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(self.0.clone()))
    }

    async fn notify_registration_status(
        &self,
        _: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [socket, name, endpoint] = arguments.as_slice() else {
        return Err("usage: registrar SOCKET DRIVER ENDPOINT".into());
    };
    let registrar = Registrar(PluginInfo {
        r#type: "CSIPlugin".to_owned(),
        name: name.clone(),
        endpoint: endpoint.clone(),
        supported_versions: vec!["1.0.0".to_owned()],
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let incoming = UnixListenerStream::new(UnixListener::bind(socket)?);
        let server = Server::builder().add_service(RegistrationServer::new(registrar));
        Ok(server.serve_with_incoming(incoming).await?)
    })
}
