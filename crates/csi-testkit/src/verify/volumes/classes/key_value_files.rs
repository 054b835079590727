//! Parses the files that are not Kubernetes objects: csi-sanity's parameters and secrets, and
//! `KEY=VALUE` lines.

use std::collections::{BTreeMap, HashMap};
use std::io;

use serde_json::Value;

use csi_manifests::objects::invalid_data;
use csi_manifests::yaml;

/// The keys and values of parameters or of a secret.
pub(super) type StringMap = HashMap<String, String>;

/// Each RPC that takes secrets, with the prefix of the StorageClass or VolumeSnapshotClass
/// parameter that names its Secret, such as `provisioner` for `provisioner-secret-name`. The
/// secrets file of the test suite csi-sanity instead uses the RPC's name, as in
/// `CreateVolumeSecret`.
pub(super) const RPCS_WITH_SECRETS: [(&str, &str); 12] = [
    ("CreateVolume", "provisioner"),
    ("DeleteVolume", "provisioner"),
    ("ControllerPublishVolume", "controller-publish"),
    ("ControllerUnpublishVolume", "controller-publish"),
    ("ControllerExpandVolume", "controller-expand"),
    ("NodeStageVolume", "node-stage"),
    ("NodePublishVolume", "node-publish"),
    ("NodeExpandVolume", "node-expand"),
    ("CreateSnapshot", "snapshotter"),
    ("DeleteSnapshot", "snapshotter"),
    ("ListSnapshots", "snapshotter-list"),
    ("GetSnapshot", "snapshotter-list"),
];

/// The RPCs that may appear in a secrets file of the test suite csi-sanity, but whose secrets this
/// crate does not use.
const UNUSED_RPCS_WITH_SECRETS: [&str; 2] =
    ["ControllerValidateVolumeCapabilities", "ControllerModifyVolume"];

/// The content of a YAML or JSON file that is not a Kubernetes object.
pub(super) enum KeyValueFile {
    /// One flat map of keys and values.
    Values(StringMap),
    /// The secrets from a secrets file of the test suite csi-sanity, by RPC name.
    ByRpc(BTreeMap<String, StringMap>),
}

/// Parses a file of `KEY=VALUE` lines. Returns `None` if the file has another format, judging by
/// its first line that is neither empty nor a comment.
pub(super) fn read_assignments(text: &str) -> io::Result<Option<StringMap>> {
    let mut values = StringMap::new();
    for (line, number) in text.lines().map(str::trim_start).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let assignment = line.strip_prefix("export ").unwrap_or(line).split_once('=');
        let is_key = |key: &str| {
            !key.is_empty()
                && key.chars().all(|character| {
                    character.is_ascii_alphanumeric() || "-_./".contains(character)
                })
        };
        let problem = match assignment.filter(|(key, _)| is_key(key)) {
            None if values.is_empty() => return Ok(None),
            None => "expected KEY=VALUE, as in the lines before",
            // A shell removes the quotes, and `kubectl --from-env-file` keeps them.
            Some((_, value)) if value.starts_with(['"', '\'']) => {
                "the quotes may or may not be part of the value; remove them, or write KEY: VALUE"
            }
            Some((key, value)) => match values.insert(key.to_owned(), value.to_owned()) {
                Some(_) => "the key has a value already",
                None => continue,
            },
        };
        return Err(invalid_data(format!("line {number}: {problem}")));
    }
    Ok(Some(values).filter(|values| !values.is_empty()))
}

/// Parses a file with a single map that is not a Kubernetes object. Returns `None` for other files.
pub(super) fn read_map(text: &str, documents: &[Value]) -> io::Result<Option<KeyValueFile>> {
    let [Value::Object(map)] = documents else { return Ok(None) };
    // Some drivers have a parameter such as `kind: Managed`.
    let has_kind = |kind: &str| map.get("kind").is_some_and(|found| found == kind);
    let is_known =
        ["StorageClass", "VolumeSnapshotClass", "Secret", "CSIDriver"].into_iter().any(has_kind);
    if is_known
        || map.contains_key("apiVersion")
        || (map.contains_key("kind") && map.contains_key("metadata"))
    {
        return Ok(None);
    }
    let is_rpc = |name: &str| {
        RPCS_WITH_SECRETS.iter().any(|(rpc, _)| *rpc == name)
            || UNUSED_RPCS_WITH_SECRETS.contains(&name)
    };
    let is_for_rpc = |key: &String| key.strip_suffix("Secret").is_some_and(is_rpc);
    // The file is parsed again into strings, which keeps `0640` and `1.10` as they are written, as
    // csi-sanity does.
    let unreadable =
        |_| invalid_data("expected one document, each key once, and text as each value");
    if !map.keys().any(is_for_rpc) {
        if let Some((key, _)) = map.iter().find(|(_, value)| value.is_object() || value.is_array())
        {
            return Err(invalid_data(format!(
                "expected a Kubernetes object, or plain keys and values, got a nested value for \
                 {key:?}"
            )));
        }
        return Ok(Some(KeyValueFile::Values(with_empty_defaults(
            yaml::deserialize(text).map_err(unreadable)?,
        ))));
    }
    if let Some(key) = map.keys().find(|key| !is_for_rpc(key)) {
        return Err(invalid_data(format!(
            "expected the keys of csi-sanity's secrets, such as CreateVolumeSecret, got {key:?}"
        )));
    }
    let by_key: BTreeMap<String, Option<_>> = yaml::deserialize(text).map_err(unreadable)?;
    let secrets_by_rpc = by_key.into_iter().map(|(key, values)| {
        (key.trim_end_matches("Secret").to_owned(), with_empty_defaults(values.unwrap_or_default()))
    });
    Ok(Some(KeyValueFile::ByRpc(secrets_by_rpc.collect())))
}

/// Replaces each null value of a map with an empty string.
fn with_empty_defaults(values: HashMap<String, Option<String>>) -> StringMap {
    values.into_iter().map(|(key, value)| (key, value.unwrap_or_default())).collect()
}
