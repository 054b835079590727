//! Finds the names of this process's pod and node in its service account token.
//!
//! If this process replaces node-driver-registrar in an unchanged Helm chart, it gets neither
//! `POD_NAME` nor `NODE_NAME`. The token names the pod since Kubernetes 1.21, and the node since
//! 1.30. Between these versions, the process needs the RBAC permission to `get` its pod.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::{ApiResource, DynamicObject};
use serde_json::Value;

use super::node_object::RetryBackoff;

use crate::api::objects::Api;

const SERVICE_ACCOUNT_TOKEN_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

/// The names of this process's pod and node, as far as the service account token contains them.
#[derive(Debug, Default, PartialEq)]
pub(super) struct OwnPod {
    pub(super) name: Option<String>,
    node: Option<String>,
}

impl OwnPod {
    /// Reads the names of this pod and its node from the service account token. Both names are
    /// `None` if there is no valid token.
    pub(super) fn read() -> Self {
        let token = std::fs::read_to_string(SERVICE_ACCOUNT_TOKEN_FILE).unwrap_or_default();
        Self::from_token(&token).unwrap_or_default()
    }

    /// Returns the name of the node on which this process runs. The name comes from the service
    /// account token, or else from this process's Pod object. Transient errors are retried.
    ///
    /// Returns `None` if the token names no pod, if the Pod does not exist, or if RBAC forbids
    /// reading the Pod.
    pub(super) async fn find_node_name(&self, client: &Client) -> Option<String> {
        if self.node.is_some() {
            return self.node.clone();
        }
        let name = self.name.as_ref()?;
        let resource = ApiResource::erase::<Pod>(&());
        let pods = Api::<DynamicObject>::namespaced_with(
            client.clone(),
            client.default_namespace(),
            &resource,
        );
        let mut retry = RetryBackoff::new("read the pod to find its node");
        loop {
            match pods.get(name).await {
                Ok(pod) => return pod.data["spec"]["nodeName"].as_str().map(str::to_owned),
                Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => return None,
                Err(error) => retry.wait(Err(error.into())).await,
            }
        }
    }

    /// Reads the names of the pod and the node from the payload of a JSON Web Token, without
    /// verifying the signature.
    fn from_token(token: &str) -> Option<Self> {
        let payload = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
        let jwt_claims: Value = serde_json::from_slice(&payload).ok()?;
        let name =
            |kind: &str| jwt_claims["kubernetes.io"][kind]["name"].as_str().map(str::to_owned);
        Some(Self { name: name("pod"), node: name("node") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pod_name_and_node_name_are_read_from_the_service_account_token_if_it_contains_them() {
        for (jwt_claims, pod, node) in [
            (r#"{"kubernetes.io":{"pod":{"name":"a"},"node":{"name":"b"}}}"#, Some("a"), Some("b")),
            (r#"{"kubernetes.io":{"pod":{"name":"a"}}}"#, Some("a"), None),
            (r#"{"kubernetes.io/serviceaccount/namespace":"default"}"#, None, None),
        ] {
            let token = format!("header.{}.signature\n", URL_SAFE_NO_PAD.encode(jwt_claims));
            let expected = OwnPod { name: pod.map(Into::into), node: node.map(Into::into) };
            assert_eq!(OwnPod::from_token(&token), Some(expected));
        }
        assert_eq!(OwnPod::from_token("not a token"), None);
    }
}
