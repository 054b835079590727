//! Implements the HTTP client for the cloud's REST API.

use std::time::Duration;

pub(crate) use reqwest::Method;
use serde_json::Value;
use tonic::Status;

pub(crate) type Result<T> = std::result::Result<T, Status>;
pub(crate) type Map = std::collections::HashMap<String, String>;

#[derive(Clone, clap::Args)]
pub(crate) struct Cloud {
    /// Call the cloud at this HTTP or HTTPS URL; for a private CA, set SSL_CERT_FILE
    #[arg(long, value_name = "URL")]
    api: reqwest::Url,
    /// Use this token for calls whose secret has no key `token`
    #[arg(long, env = "CLOUD_TOKEN", hide_env_values = true)]
    token: String,
    /// Report this zone for the node, and create volumes without a topology there
    #[arg(long, env = "ZONE", default_value = "a")]
    pub(crate) zone: String,
    /// Look for attached disks in this directory
    #[arg(long, default_value = "/dev/disk/by-id")]
    pub(crate) by_id: std::path::PathBuf,
    #[arg(skip = http_client())]
    http: reqwest::Client,
}

impl Cloud {
    /// Sends one request to the cloud, and parses the JSON response. This method never retries,
    /// because Kubernetes retries the whole gRPC call.
    ///
    /// The request has its own timeout, because the Node service uses this method too. Unlike the
    /// Controller service, the Node service never cancels a driver method that hangs.
    pub(crate) async fn send<T: serde::de::DeserializeOwned>(
        &self,
        method: Method,
        path: &[&str],
        data: &Value,
        secrets: &Map,
    ) -> Result<T> {
        // An ID can be any text. A URL can escape every ID except these two.
        if path.contains(&".") || path.contains(&"..") {
            return Err(Status::not_found("no such ID"));
        }
        let mut url = self.api.clone();
        url.path_segments_mut().map_err(|()| Status::internal("--api has no path"))?.extend(path);
        let token = secrets.get("token").unwrap_or(&self.token);
        let request = self.http.request(method.clone(), url).bearer_auth(token);
        let request = if method == Method::GET { request.query(data) } else { request.json(data) };
        let to_unavailable =
            |error| Status::unavailable(format!("{:#}", anyhow::Error::new(error)));
        let response =
            request.timeout(Duration::from_secs(90)).send().await.map_err(to_unavailable)?;
        match response.status().as_u16() {
            200..300 => response.json().await.map_err(to_unavailable),
            // This cloud uses 403 for quotas and for the attach limit.
            403 => Err(Status::resource_exhausted(response.text().await.map_err(to_unavailable)?)),
            status => Err(csi_volumes::http_error(
                status,
                &response.text().await.map_err(to_unavailable)?,
            )),
        }
    }
}

/// Returns a client that trusts the system's CA certificates. Unlike reqwest's default client, it
/// also starts in an image without certificates, which is enough for HTTP.
fn http_client() -> reqwest::Client {
    #[allow(deprecated, reason = "no post-quantum key exchange, but csi-controllers uses it too")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut roots = rustls_native_certs::load_native_certs().certs;
    // One unusable certificate would make the whole client fail.
    roots.retain(|root| rustls::RootCertStore::empty().add(root.clone()).is_ok());
    let roots = roots.iter().flat_map(|root| reqwest::Certificate::from_der(root));
    reqwest::Client::builder().tls_certs_only(roots).build().expect("cannot create the HTTP client")
}
