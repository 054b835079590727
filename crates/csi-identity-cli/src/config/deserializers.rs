//! Deserializes configuration values leniently: quoted numbers, environment variables, blank keys.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};

use super::variables::Expanded;

/// Deserializes an optional string, and parses the string with `FromStr`.
pub(super) fn deserialize_from_str<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err: Display>,
{
    let Some(text) = Option::<String>::deserialize(deserializer)? else { return Ok(None) };
    text.parse().map(Some).map_err(D::Error::custom)
}

/// Deserializes an optional duration, such as `1m30s`.
pub(super) fn deserialize_duration<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    let Some(text) = Option::<String>::deserialize(deserializer)? else { return Ok(None) };
    csi_identity::parse_duration(&text).map(Some).map_err(D::Error::custom)
}

/// Deserializes a number or a boolean, which may be written in quotes.
pub(super) fn deserialize_scalar<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<T, D::Error> {
    parse_scalar(Option::<String>::deserialize(deserializer)?.as_deref())
}

/// Parses text as a YAML number or boolean. Absent text is parsed as `null`.
fn parse_scalar<T: DeserializeOwned, E: Error>(text: Option<&str>) -> Result<T, E> {
    let text = text.unwrap_or("null");
    let type_name = std::any::type_name::<T>();
    let expected = if type_name.contains("bool") { "true or false" } else { "a whole number" };
    csi_manifests::yaml::deserialize(text)
        .map_err(|_| E::custom(format!("expected {expected}, got {text:?}")))
}

/// Deserializes an optional string, and replaces `$NAME`, `${NAME}` and `$(NAME)` with the values
/// of environment variables.
pub(super) fn deserialize_with_variables<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Expanded>, D::Error> {
    let Some(text) = Option::<String>::deserialize(deserializer)? else { return Ok(None) };
    Expanded::new(&text).map(Some).map_err(D::Error::custom)
}

/// Deserializes the node ID and expands its variables. A blank ID is an error, because the driver
/// would then silently have no Node service.
pub(super) fn deserialize_node_id<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Expanded>, D::Error> {
    match deserialize_with_variables(deserializer)? {
        Some(name) if !name.secret().is_empty() => Ok(Some(name)),
        _ => {
            Err(D::Error::custom("node_id is blank: expected the name of the node, or no such key"))
        }
    }
}

/// Deserializes a list, and treats a YAML key without a value as an empty list. A key has no value
/// when all its entries are commented out.
pub(super) fn deserialize_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Deserializes the key of the Node taint that is removed once the driver is ready. The key must be
/// a valid label key, and must not start with `node.kubernetes.io/`.
pub(super) fn deserialize_taint_key<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<String>, D::Error> {
    let Some(key) = Option::<String>::deserialize(deserializer)? else { return Ok(None) };
    // These are the same rules as for the flag --startup-taint.
    if key.starts_with("node.kubernetes.io/") || csi_identity::check_label_syntax(&key, "").is_err()
    {
        let example = "disk.acme.io/not-ready";
        return Err(D::Error::custom(format!("expected a key such as {example}, got {key:?}")));
    }
    Ok(Some(key))
}

/// Deserializes the topology segments, and expands the environment variables in their values.
pub(super) fn deserialize_segments<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, Expanded>, D::Error> {
    let mut segments = BTreeMap::new();
    for (key, value) in BTreeMap::<String, String>::deserialize(deserializer)? {
        segments.insert(key, Expanded::new(&value).map_err(D::Error::custom)?);
    }
    Ok(segments)
}

/// Deserializes the IDs of the users that may connect to the driver's socket. A YAML key without a
/// value is an error, because that looks like "nobody" but would allow every user.
pub(super) fn deserialize_uids<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<u32>>, D::Error> {
    let Some(uids) = Option::<Vec<String>>::deserialize(deserializer)? else {
        return Err(D::Error::custom("allow_uids is blank: expected a list, or no such key"));
    };
    let uids: Result<Vec<u32>, _> = uids.iter().map(|uid| parse_scalar(Some(uid))).collect();
    uids.map(Some)
}
