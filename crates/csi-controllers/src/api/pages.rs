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
    let mut page = query.limit(PAGE_SIZE);
    loop {
        let list = objects.list(&page).await?;
        list.items.into_iter().for_each(&mut handle);
        match list.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => page = page.continue_token(&token),
            None => return Ok(()),
        }
    }
}
