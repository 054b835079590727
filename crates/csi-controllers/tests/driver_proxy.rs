//! Provides a gRPC proxy in front of the fake driver, which counts calls and replaces responses.

use std::future::pending;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use csi_identity::Endpoint;
use grpc_socket::{Channel, Listener};
use parking_lot::Mutex;
use tower::ServiceExt;

use crate::TestCluster;

/// The method names of the calls that have passed the proxy.
#[derive(Clone, Default)]
pub(crate) struct DriverProxy(Arc<Mutex<Vec<String>>>);

impl DriverProxy {
    /// Puts a proxy between the controllers and the driver. After the driver has carried out a
    /// call, `replace` gets the method's name, and can return another response.
    pub(crate) fn start(
        cluster: &mut TestCluster,
        replace: impl Fn(&str) -> Option<Response> + Send + Sync + 'static,
    ) -> Self {
        let channel = Channel::new(cluster.plugin_options.endpoint.clone(), &Default::default());
        let proxy = Self::default();
        let calls = Arc::clone(&proxy.0);
        let replace = Arc::new(replace);
        let router = Router::new().fallback(async move |request: Request| {
            let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
            calls.lock().push(method.clone());
            let response = channel.oneshot(request.map(tonic::body::Body::new)).await.unwrap();
            replace(&method).unwrap_or_else(|| response.into_response())
        });
        let endpoint = Endpoint::from_path(cluster.directory.path().join("proxy.sock")).unwrap();
        let listener = Listener::bind(&endpoint, &Default::default()).unwrap();
        tokio::spawn(grpc_socket::serve(listener, router.into(), Default::default(), pending()));
        cluster.plugin_options.endpoint = endpoint;
        proxy
    }

    /// Returns the method names of the calls since the last use of this function.
    pub(crate) fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock())
    }
}
