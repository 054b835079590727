//! Replaces the example's HTTP client with a simulated network that is slow, loses responses and
//! hangs.

use std::future::pending;

use csi_volumes::http_error;
pub(crate) use reqwest::Method;
use serde_json::Value;
use tokio::time::sleep;
use tonic::Status;

use super::backend::SimulatedCloud;

pub(crate) type Result<T> = std::result::Result<T, Status>;
pub(crate) type Map = std::collections::HashMap<String, String>;

/// The API client that the example cloud driver uses in this test. It sends requests to the
/// simulated cloud.
pub(crate) struct Cloud {
    pub(crate) backend: SimulatedCloud,
    /// The zone for new volumes whose request has no topology.
    pub(crate) zone: String,
}

impl Cloud {
    /// Sends a request to the simulated cloud, and parses the response. If the secret `token` has
    /// the value `wrong`, the result is HTTP 401.
    pub(crate) async fn send<T: serde::de::DeserializeOwned>(
        &self,
        method: Method,
        path: &[&str],
        data: &Value,
        secrets: &Map,
    ) -> Result<T> {
        if secrets.get("token").is_some_and(|token| token == "wrong") {
            return Err(http_error(401, "wrong token"));
        }
        let backend = self.backend.clone();
        let data = data.clone();
        // A request that was sent arrives even if the driver is killed.
        let response = tokio::spawn(deliver(backend, method, path.join("/"), data));
        Ok(serde_json::from_value(response.await.unwrap()?).unwrap())
    }
}

/// Passes one request to the simulated cloud and returns its response, with random delays, rate
/// limits, hangs and lost responses.
async fn deliver(
    backend: SimulatedCloud,
    method: Method,
    path: String,
    data: Value,
) -> Result<Value> {
    let plan = backend.plan();
    let (hang_probability, loss_probability) = match method {
        Method::GET => (plan.hanging_lookup, plan.lost_response),
        Method::POST if !path.contains('/') => (plan.hanging_change, plan.lost_creation),
        _ => (plan.hanging_change, plan.lost_response),
    };
    let request = format!("{method} {path} {data}");
    sleep(backend.random_duration(plan.latency)).await;
    if backend.fault_happens(plan.rate_limit) {
        backend.log(format!("    {request}: 429"));
        return Err(http_error(429, "too many requests"));
    }
    if backend.fault_happens(hang_probability / 2.0) {
        backend.log(format!("    {request}: never arrives"));
        pending::<()>().await;
    }
    let response = backend.respond(&method, &path, &data);
    match &response {
        Ok(body) => backend.log(format!("    {request}: {body}")),
        Err(error) => backend.log(format!("    {request}: {error:?}")),
    }
    if backend.fault_happens(hang_probability / 2.0) {
        backend.log(format!("    {request}: the response never arrives"));
        pending::<()>().await;
    }
    sleep(backend.random_duration(plan.latency)).await;
    if backend.fault_happens(loss_probability) {
        backend.log(format!("    {request}: the response is lost"));
        return Err(http_error(502, "bad gateway"));
    }
    response.map_err(|(status, text)| match status {
        403 => Status::resource_exhausted(text),
        _ => http_error(status, text),
    })
}
