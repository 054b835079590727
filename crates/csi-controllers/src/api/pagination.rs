//! Reads long lists from the API server page by page.

use kube::api::ListParams;

use crate::api::client::is_response_too_large;
use crate::api::objects::{Api, ApiObject};
use crate::api::parse::ListPage;

/// The number of objects in one page of a list. Only one page is in memory at a time.
pub(crate) const PAGE_SIZE: u32 = 100;

/// Reads a list of objects one page at a time.
pub(crate) struct PaginatedList<'a, K> {
    objects: &'a Api<K>,
    /// The query for the next page, or `None` after the last page.
    query: Option<ListParams>,
}

impl<'a, K: ApiObject> PaginatedList<'a, K> {
    pub(crate) fn new(objects: &'a Api<K>, query: ListParams) -> Self {
        Self { objects, query: Some(query.limit(PAGE_SIZE)) }
    }

    /// Reads the next page, or returns `None` after the last page. Logs a warning for each object
    /// that cannot be parsed.
    pub(crate) async fn next_page(&mut self) -> kube::Result<Option<ListPage<K>>> {
        let Some(mut query) = self.query.take() else { return Ok(None) };
        let page = loop {
            match (self.objects.list(&query).await, &mut query.limit) {
                // A smaller page is requested, so that the large objects of one namespace cannot
                // hide the objects of other namespaces.
                (Err(error), Some(limit)) if is_response_too_large(&error) && *limit > 1 => {
                    *limit = limit.div_ceil(4);
                }
                (page, _) => break page?,
            }
        };
        for unparsable in &page.unparsable {
            tracing::warn!("skipping one of the {}: {unparsable}", self.objects.plural());
        }
        let token = page.metadata.continue_.as_deref().filter(|token| !token.is_empty());
        self.query = token.map(|token| query.continue_token(token));
        Ok(Some(page))
    }
}

/// Calls `handle` for each object that matches `query`. Objects that cannot be parsed are skipped.
pub(crate) async fn for_each_object<K: ApiObject>(
    objects: &Api<K>,
    query: ListParams,
    mut handle: impl FnMut(K),
) -> kube::Result<()> {
    let handle_and_continue = |object| {
        handle(object);
        false
    };
    any_object(objects, query, handle_and_continue).await.map(drop)
}

/// Returns whether `is_wanted` is true for any object that matches `query`. Reading stops at the
/// first such object.
pub(crate) async fn any_object<K: ApiObject>(
    objects: &Api<K>,
    query: ListParams,
    mut is_wanted: impl FnMut(K) -> bool,
) -> kube::Result<bool> {
    let mut pages = PaginatedList::new(objects, query);
    while let Some(page) = pages.next_page().await? {
        if page.items.into_iter().any(&mut is_wanted) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hyper::server::conn::http1;
    use hyper_util::rt::TokioIo;
    use hyper_util::service::TowerToHyperService;
    use k8s_openapi::api::core::v1::PersistentVolume;
    use kube::Client;
    use kube::client::Body;
    use serde_json::json;

    use super::*;
    use crate::api::client::{ApiServer, RateLimiter};

    #[tokio::test(start_paused = true)]
    async fn only_the_first_page_of_a_list_counts_for_the_rate_limit() {
        let router = axum::Router::new().fallback(async |uri: http::Uri| {
            let token = if uri.to_string().contains("continue=") { "" } else { "x" };
            axum::Json(json!({"metadata": {"continue": token}, "items": [{"metadata": {}}]}))
        });
        let dialer = Arc::new(move || {
            let (client, server) = tokio::io::duplex(1024);
            let service = TowerToHyperService::new(router.clone());
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(server), service));
            client
        });
        let url = "http://localhost:0".parse().unwrap();
        let one_per_hour = RateLimiter::new(Some(1.0 / 3600.0), std::num::NonZeroU32::MIN);
        let server = ApiServer::new(kube::Config::new(url), Some(dialer)).unwrap();
        let pvs = Api::<PersistentVolume>::all(server.new_client(1, one_per_hour).unwrap());
        let mut object_count = 0;
        let list = for_each_object(&pvs, ListParams::default(), |_| object_count += 1);
        tokio::time::timeout(std::time::Duration::from_secs(60), list).await.unwrap().unwrap();
        assert_eq!(object_count, 2);
    }

    /// Checks that a paginated list returns an error if its second page fails. An incomplete list
    /// must not look complete, because the controllers delete and detach the volumes that no listed
    /// object uses.
    #[tokio::test]
    async fn listing_objects_returns_an_error_instead_of_a_partial_list_if_a_later_page_fails() {
        let server = tower::service_fn(async |request: http::Request<Body>| {
            let (code, body) = if request.uri().to_string().contains("continue=") {
                (410, json!({"code": 410, "reason": "Expired"}))
            } else {
                (
                    200,
                    json!({"metadata": {"continue": "x"}, "items": [{"metadata": {"name": "a"}}]}),
                )
            };
            http::Response::builder().status(code).body(Body::from(body.to_string().into_bytes()))
        });
        let pvs = Api::<PersistentVolume>::all(Client::new(server, "default"));
        let mut object_count = 0;
        let result = for_each_object(&pvs, ListParams::default(), |_| object_count += 1).await;
        assert_eq!((object_count, result.is_err()), (1, true));
    }
}
