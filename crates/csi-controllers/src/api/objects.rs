//! Reads and writes Kubernetes objects of one kind.
//!
//! [`Api`] replaces kube's `Api`, which logs a whole response that it cannot parse, and mistakes
//! a missing API for a missing object. Here, an object that cannot be parsed never fails its list.
//! With kube, each caller would have to use `DeserializeGuard` for that.

use std::any::TypeId;
use std::borrow::Borrow;
use std::marker::PhantomData;

use http::Response;
use k8s_openapi::NamespaceResourceScope;
use kube::api::{
    DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams, Request, WatchParams,
};
use kube::client::Body;
use kube::core::request::Error as BuildError;
use kube::{Client, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::missing_api::is_missing_api;
use crate::api::parse::{self, ListPage};

/// A Kubernetes object that [`Api`] can read and write.
pub(crate) trait ApiObject:
    Resource<Scope: 'static> + DeserializeOwned + Send + 'static
{
}

impl<K: Resource<Scope: 'static> + DeserializeOwned + Send + 'static> ApiObject for K {}

/// A client for the Kubernetes objects of one kind, in one namespace or in the whole cluster.
pub(crate) struct Api<K> {
    client: Client,
    /// Builds the requests for the URL path of the resource.
    requests: Request,
    /// The URL path of this resource in the namespace `default`, which is cheap to read for a test
    /// of the API server connection. It is `None` if the client's normal path is cheap too, because
    /// the resource is cluster-scoped or the client covers only one namespace.
    single_key_path: Option<String>,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Api<K> {
    fn clone(&self) -> Self {
        Self {
            client: self.client.clone(),
            requests: self.requests.clone(),
            single_key_path: self.single_key_path.clone(),
            kind: PhantomData,
        }
    }
}

impl<K: ApiObject<DynamicType = ()>> Api<K> {
    /// Creates a client for cluster-scoped objects, or for the objects in all namespaces.
    pub(crate) fn all(client: Client) -> Self {
        Self::all_with(client, &())
    }

    /// Creates a client for the objects in one namespace.
    pub(crate) fn namespaced(client: Client, namespace: &str) -> Self {
        Self::namespaced_with(client, namespace, &())
    }
}

impl<K: ApiObject> Api<K> {
    /// Creates a client for the whole cluster, for a kind that is only known at runtime.
    pub(crate) fn all_with(client: Client, kind: &K::DynamicType) -> Self {
        let has_namespace = TypeId::of::<K::Scope>() == TypeId::of::<NamespaceResourceScope>();
        let single_key_path = has_namespace.then(|| K::url_path(kind, Some("default")));
        Self {
            client,
            requests: Request::new(K::url_path(kind, None)),
            single_key_path,
            kind: PhantomData,
        }
    }

    /// Creates a client for one namespace, for a kind that is only known at runtime.
    pub(crate) fn namespaced_with(client: Client, namespace: &str, kind: &K::DynamicType) -> Self {
        let requests = Request::new(K::url_path(kind, Some(namespace)));
        Self { client, requests, single_key_path: None, kind: PhantomData }
    }

    /// Returns the name of the resource, such as `persistentvolumes`.
    pub(crate) fn plural(&self) -> &str {
        self.requests.url_path.rsplit('/').next().unwrap_or_default()
    }

    /// Returns a URL path of this resource that is cheap to read, for a test of the API server
    /// connection. The path covers at most one namespace, so a list that selects one name reads
    /// only one key of etcd.
    pub(crate) fn single_key_path(&self) -> &str {
        self.single_key_path.as_ref().unwrap_or(&self.requests.url_path)
    }

    pub(crate) async fn get(&self, name: &str) -> kube::Result<K> {
        let build = if K::metadata_api() { Request::get_metadata } else { Request::get };
        let request = build(&self.requests, name, &GetParams::default());
        parse::parse_object(&send_request(&self.client, request).await?)
    }

    /// Reads an object, or returns `None` if the object does not exist. A missing API is an error.
    pub(crate) async fn get_opt(&self, name: &str) -> kube::Result<Option<K>> {
        match self.get(name).await {
            Err(kube::Error::Api(status)) if status.is_not_found() && !is_missing_api(&status) => {
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Reads one page of a list. Use [`pagination`](super::pagination) to read a whole list.
    pub(crate) async fn list(&self, query: &ListParams) -> kube::Result<ListPage<K>> {
        let build = if K::metadata_api() { Request::list_metadata } else { Request::list };
        parse::parse_list_page(&send_request(&self.client, build(&self.requests, query)).await?)
    }

    /// Starts a watch at the resourceVersion `version`, over the connection of `client`. The server
    /// ends the watch after `timeout_seconds`.
    pub(crate) async fn watch(
        &self,
        client: &Client,
        query: WatchParams,
        version: &str,
        timeout_seconds: u32,
    ) -> kube::Result<Response<Body>> {
        let request = self.requests.watch(&WatchParams { timeout: None, ..query }, version);
        let mut request = request.map_err(kube::Error::BuildRequest)?;
        // kube rejects a timeout of more than 294 s, so its default is replaced in the finished
        // URI.
        let timeout = format!("timeoutSeconds={timeout_seconds}");
        let uri = request.uri().to_string().replacen("timeoutSeconds=290", &timeout, 1);
        *request.uri_mut() =
            uri.try_into().map_err(http::Error::from).map_err(kube::Error::HttpError)?;
        let response = client.send(request.map(Body::from)).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        let body = response.into_body().collect_bytes().await?;
        match serde_json::from_slice(&body) {
            Ok(status) => Err(kube::Error::Api(status)),
            Err(_) => Err(parse::unexpected_response_error()),
        }
    }

    pub(crate) async fn patch(&self, name: &str, patch: &Patch<Value>) -> kube::Result<K> {
        let build = if K::metadata_api() { Request::patch_metadata } else { Request::patch };
        let request = build(&self.requests, name, &PatchParams::default(), patch);
        parse::parse_object(&send_request(&self.client, request).await?)
    }

    pub(crate) async fn patch_status(&self, name: &str, patch: &Patch<Value>) -> kube::Result<K> {
        let request =
            self.requests.patch_subresource("status", name, &PatchParams::default(), patch);
        parse::parse_object(&send_request(&self.client, request).await?)
    }

    pub(crate) async fn delete(&self, name: &str, parameters: &DeleteParams) -> kube::Result<()> {
        send_request(&self.client, self.requests.delete(name, parameters)).await.map(drop)
    }
}

impl<K: ApiObject + Serialize> Api<K> {
    pub(crate) async fn create(&self, object: &K) -> kube::Result<K> {
        parse::parse_object(&self.post(object).await?)
    }

    /// Creates an object without returning it. Only the resourceVersion in the response is parsed,
    /// to confirm that the response comes from the API server and not from a proxy.
    ///
    /// If `object` is passed by value, its memory is freed before the request waits to be sent.
    pub(crate) async fn create_without_parsing(&self, object: impl Borrow<K>) -> kube::Result<()> {
        let saved = parse::parse_minimal_metadata(&self.post(object).await?);
        match saved.resource_version {
            Some(_) => Ok(()),
            None => Err(parse::unexpected_response_error()),
        }
    }

    /// Replaces a whole object. `object` has no `managedFields`, so the API server keeps the
    /// `managedFields` that it has stored.
    pub(crate) async fn replace(&self, name: &str, object: &K) -> kube::Result<K> {
        let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
        let request = self.requests.replace(name, &PostParams::default(), body);
        parse::parse_object(&send_request(&self.client, request).await?)
    }

    /// Sends the request that creates an object, and returns the response body.
    async fn post(&self, object: impl Borrow<K>) -> kube::Result<String> {
        let body = serde_json::to_vec(object.borrow()).map_err(kube::Error::SerdeError)?;
        drop(object);
        send_request(&self.client, self.requests.create(&PostParams::default(), body)).await
    }
}

/// Sends a request and returns the response body as text, so that kube neither parses nor logs the
/// body.
pub(super) async fn send_request(
    client: &Client,
    request: Result<http::Request<Vec<u8>>, BuildError>,
) -> kube::Result<String> {
    client.request_text(request.map_err(kube::Error::BuildRequest)?).await
}
