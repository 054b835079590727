//! Splits the results of ListVolumes and ListSnapshots into pages.

use tonic::Status;

/// Sorts `entries` by ID, and returns the page that `starting_token` selects. A `max_entries` of 0
/// means no limit.
///
/// A token holds the last ID of the previous page, so the list may change between two pages.
pub(crate) fn select_page<T>(
    mut all: Vec<T>,
    id: impl Fn(&T) -> &str,
    token: &str,
    max: i32,
) -> Result<(Vec<T>, String), Status> {
    let after = match token.strip_prefix("after:") {
        Some(id) => id,
        None if token.is_empty() => "",
        None => return Err(Status::aborted(format!("invalid starting_token {token:?}"))),
    };
    let max = usize::try_from(max).map_err(|_| {
        Status::invalid_argument(format!("invalid max_entries {max}: expected 0 or more"))
    })?;
    all.retain(|it| id(it) > after);
    all.sort_unstable_by(|a, b| id(a).cmp(id(b)));
    if max == 0 || all.len() <= max {
        return Ok((all, String::new()));
    }
    all.truncate(max);
    let next = format!("after:{}", id(&all[max - 1]));
    Ok((all, next))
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
        fn pagination_returns_each_entry_once_even_if_earlier_entries_are_deleted(
            ids in hash_set("(after:)?[a-cé:]{1,3}", 0..20),
            max in 0..5,
        ) {
            let (mut left, mut seen, mut token) = (Vec::from_iter(ids.clone()), vec![], String::new());
            loop {
                let (entries, next) = select_page(left.clone(), |it| it, &token, max).unwrap();
                prop_assert!(max == 0 || entries.len() <= max as usize);
                left.retain(|it| Some(it) != entries.last());
                seen.extend(entries);
                token = next;
                if token.is_empty() {
                    break;
                }
            }
            prop_assert!(seen.is_sorted() && seen.len() == ids.len(), "{seen:?}");
        }
    }
}
