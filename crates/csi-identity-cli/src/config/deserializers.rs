//! Deserializes configuration values leniently: quoted numbers, environment variables, blank keys.

use std::collections::BTreeMap;
use std::env;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};

/// Deserializes an optional string, and parses the string with `FromStr`.
pub(super) fn deserialize_from_str<'de, D, T>(from: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err: Display>,
{
    let text = Option::<String>::deserialize(from)?;
    text.map(|text| text.parse().map_err(D::Error::custom)).transpose()
}

/// Deserializes an optional duration, such as `1m30s`.
pub(super) fn deserialize_duration<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<Duration>, D::Error> {
    let text = Option::<String>::deserialize(from)?;
    text.map(|text| csi_identity::parse_duration(&text).map_err(D::Error::custom)).transpose()
}

/// Deserializes a number or a boolean, which may be written in quotes.
pub(super) fn deserialize_scalar<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    from: D,
) -> Result<T, D::Error> {
    parse_scalar(Option::<String>::deserialize(from)?.as_deref())
}

/// Parses text as a YAML number or boolean. Absent text is parsed as `null`.
fn parse_scalar<T: DeserializeOwned, E: Error>(text: Option<&str>) -> Result<T, E> {
    let text = text.unwrap_or("null");
    let type_name = std::any::type_name::<T>();
    let expected = if type_name.contains("bool") { "true or false" } else { "a whole number" };
    serde_saphyr::from_str(text)
        .map_err(|_| E::custom(format!("expected {expected}, got {text:?}")))
}

/// Deserializes an optional string, and replaces `$NAME`, `${NAME}` and `$(NAME)` with the values
/// of environment variables.
pub(super) fn deserialize_with_variables<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<String>, D::Error> {
    let text = Option::<String>::deserialize(from)?;
    text.map(|text| replace_variables(&text, |name| env::var(name).ok()).map_err(D::Error::custom))
        .transpose()
}

/// Replaces `${NAME}` and `$(NAME)` in an address, URL or path with the values of environment
/// variables. A plain `$NAME` is kept, because Redfish URLs contain parts such as `$metadata`.
pub(super) fn expand_bracketed_variables(text: &str) -> anyhow::Result<String> {
    let mut parts = text.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let whole = format!("${part}");
        expanded += &match part.starts_with(['(', '{']) {
            true => {
                replace_variables(&whole, |name| env::var(name).ok()).map_err(anyhow::Error::msg)?
            }
            false => whole,
        };
    }
    Ok(expanded)
}

/// Deserializes the node ID and expands its variables. A blank ID is an error, because the driver
/// would then silently have no Node service.
pub(super) fn deserialize_node_id<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<String>, D::Error> {
    match deserialize_with_variables(from)? {
        Some(name) if !name.is_empty() => Ok(Some(name)),
        _ => {
            Err(D::Error::custom("node_id is blank: expected the name of the node, or no such key"))
        }
    }
}

/// Deserializes a list, and treats a blank value as an empty list. The value is blank when all
/// entries are commented out.
pub(super) fn deserialize_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Deserializes the key of the startup taint. The key must be a valid label key outside of
/// `node.kubernetes.io/`.
pub(super) fn deserialize_taint_key<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<String>, D::Error> {
    let Some(key) = Option::<String>::deserialize(from)? else { return Ok(None) };
    // The same rules as for --startup-taint
    if key.starts_with("node.kubernetes.io/") || csi_identity::check_label_syntax(&key, "").is_err()
    {
        let example = "disk.acme.io/not-ready";
        return Err(D::Error::custom(format!("expected a key such as {example}, got {key:?}")));
    }
    Ok(Some(key))
}

/// Deserializes the topology segments, and expands the environment variables in their values.
pub(super) fn deserialize_segments<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let mut segments = BTreeMap::<String, String>::deserialize(from)?;
    for value in segments.values_mut() {
        *value = replace_variables(value, |name| env::var(name).ok()).map_err(D::Error::custom)?;
    }
    Ok(segments)
}

/// Deserializes the IDs of the users that may connect. A blank value is an error, because it looks
/// like "nobody" but would allow every user.
pub(super) fn deserialize_uids<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<Vec<u32>>, D::Error> {
    let Some(uids) = Option::<Vec<String>>::deserialize(from)? else {
        return Err(D::Error::custom("allow_uids is blank: expected a list, or no such key"));
    };
    uids.iter().map(|uid| parse_scalar(Some(uid))).collect::<Result<_, _>>().map(Some)
}

/// Replaces `$NAME`, `${NAME}` and `$(NAME)` with the value that `lookup` returns for the name. A
/// `$` without a name is kept. Fails if a variable is not set, or a closing bracket is missing.
fn replace_variables(
    text: &str,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<String, String> {
    let mut replaced = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        replaced.push_str(before);
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let (name, end) = match after.chars().next() {
            Some(open @ ('{' | '(')) => {
                let close = if open == '{' { '}' } else { ')' };
                let end = after.find(close).ok_or_else(|| format!("{text:?} has no {close:?}"))?;
                (&after[1..end], end + 1)
            }
            _ => {
                let end = after.find(|c| !is_name(c)).unwrap_or(after.len());
                (&after[..end], end)
            }
        };
        if name.is_empty() {
            replaced.push('$');
        } else {
            let value = variable(name);
            replaced +=
                &value.ok_or_else(|| format!("the environment variable {name} is not set"))?;
        }
        rest = &after[end..];
    }
    Ok(replaced + rest)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Replaces the variables in a text, in an environment that has only `NODE=node-1`.
    fn replace_with_node_variable(text: &str) -> Result<String, String> {
        replace_variables(text, |name| (name == "NODE").then(|| "node-1".to_owned()))
    }

    #[test]
    fn each_variable_syntax_is_replaced_and_an_unset_variable_is_an_error() {
        for (text, expected) in [
            ("$NODE", "node-1"),
            ("${NODE}", "node-1"),
            ("$(NODE)", "node-1"),
            ("rack-$NODE.local", "rack-node-1.local"),
            ("5 $", "5 $"),
            ("plain", "plain"),
        ] {
            assert_eq!(replace_with_node_variable(text).unwrap(), expected);
        }
        assert_eq!(
            replace_with_node_variable("$NODES").unwrap_err(),
            "the environment variable NODES is not set"
        );
        assert_eq!(replace_with_node_variable("${NODE").unwrap_err(), "\"${NODE\" has no '}'");
    }

    proptest! {
        #[test]
        fn random_text_causes_no_panic_and_is_unchanged_without_a_dollar_sign(text in ".{0,40}") {
            let replaced = replace_with_node_variable(&text);
            if !text.contains('$') {
                prop_assert_eq!(replaced.unwrap(), text);
            }
        }
    }
}
