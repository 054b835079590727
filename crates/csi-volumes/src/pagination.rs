//! Splits the results of ListVolumes and ListSnapshots into pages.

use tonic::Status;

/// One page of a ListVolumes or ListSnapshots result.
pub(crate) struct Page<T> {
    pub(crate) entries: Vec<T>,
    /// The `starting_token` for the next page, or an empty string on the last page.
    pub(crate) next_token: String,
}

/// Sorts `entries` by ID, and returns the page that `starting_token` selects. A `max_entries` of 0
/// means no limit.
///
/// A token holds the last ID of the previous page instead of an index. So the token stays valid if
/// entries are added or deleted between two requests.
pub(crate) fn select_page<T>(
    mut entries: Vec<T>,
    id_of: impl Fn(&T) -> &str,
    starting_token: &str,
    max_entries: i32,
) -> Result<Page<T>, Status> {
    let previous_id = match starting_token.strip_prefix("after:") {
        Some(id) => id,
        None if starting_token.is_empty() => "",
        None => return Err(Status::aborted(format!("invalid starting_token {starting_token:?}"))),
    };
    let max_entries = usize::try_from(max_entries).map_err(|_| {
        Status::invalid_argument(format!("invalid max_entries {max_entries}: expected 0 or more"))
    })?;
    entries.retain(|entry| id_of(entry) > previous_id);
    entries.sort_unstable_by(|left, right| id_of(left).cmp(id_of(right)));
    if max_entries == 0 || entries.len() <= max_entries {
        return Ok(Page { entries, next_token: String::new() });
    }
    entries.truncate(max_entries);
    let next_token = format!("after:{}", id_of(&entries[max_entries - 1]));
    Ok(Page { entries, next_token })
}

#[cfg(test)]
mod tests {
    use proptest::collection::hash_set;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn pagination_returns_each_entry_once_even_if_entries_are_deleted_between_pages(
            ids in hash_set("(after:)?[a-cé:]{1,3}", 0..20),
            max in 0..5,
        ) {
            let mut remaining = Vec::from_iter(ids.clone());
            let mut listed = vec![];
            let mut token = String::new();
            loop {
                let Page { entries, next_token } =
                    select_page(remaining.clone(), |id| id, &token, max).unwrap();
                prop_assert!(max == 0 || entries.len() <= max as usize);
                remaining.retain(|id| Some(id) != entries.last());
                listed.extend(entries);
                token = next_token;
                if token.is_empty() {
                    break;
                }
            }
            prop_assert!(listed.is_sorted() && listed.len() == ids.len(), "{listed:?}");
        }
    }
}
