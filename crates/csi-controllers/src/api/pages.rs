//! Reads long lists from the API server.

use std::fmt::Debug;

use kube::Api;
use kube::api::ListParams;
use serde::de::DeserializeOwned;

/// Objects that are in memory at the same time.
pub(crate) const PAGE_SIZE: u32 = 100;

/// Goes through all objects that match a query.
pub(crate) async fn for_each<K>(
    objects: &Api<K>,
    query: ListParams,
    mut handle: impl FnMut(K),
) -> kube::Result<()>
where
    K: Clone + DeserializeOwned + Debug,
{
    let never = |object| {
        handle(object);
        false
    };
    any(objects, query, never).await.map(drop)
}

/// The same, until one is wanted. Returns whether there was one.
pub(crate) async fn any<K>(
    objects: &Api<K>,
    query: ListParams,
    mut is_wanted: impl FnMut(K) -> bool,
) -> kube::Result<bool>
where
    K: Clone + DeserializeOwned + Debug,
{
    let mut page = query.limit(PAGE_SIZE);
    loop {
        let list = objects.list(&page).await?;
        if list.items.into_iter().any(&mut is_wanted) {
            return Ok(true);
        }
        match list.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => page = page.continue_token(&token),
            None => return Ok(false),
        }
    }
}
