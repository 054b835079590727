//! Reads the user's StorageClasses, VolumeSnapshotClasses, parameters and secrets.
//!
//! A class is a StorageClass or a VolumeSnapshotClass. A plain file has only keys and values, and
//! no Kubernetes objects.

mod key_value_files;
mod redaction;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::{fmt, io};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

use self::key_value_files::{KeyValueFile, StringMap};
pub(super) use self::settings::RequestSettings;
use crate::DriverLog;
use csi_manifests::objects::{self, invalid_data};
use csi_manifests::yaml::YamlReader;

/// The parameters and secrets that the driver gets for volumes and snapshots. The default value has
/// none.
///
/// The files may contain objects of other drivers. The objects to use are chosen when the driver
/// has returned its name.
#[derive(Clone, Default)]
pub struct Classes {
    /// The StorageClasses, VolumeSnapshotClasses and CSIDrivers from all files.
    objects: Vec<Value>,
    secrets: Vec<Secret>,
    /// The secrets from a secrets file of the test suite csi-sanity, by RPC name.
    secrets_by_rpc: BTreeMap<String, StringMap>,
    /// The parameters of volumes from a file of plain keys and values.
    parameters: Option<StringMap>,
    /// The parameters of snapshots from a file of plain keys and values.
    snapshot_parameters: Option<StringMap>,
    /// The names of the classes that the user has selected.
    chosen_names: Vec<String>,
    reader: YamlReader,
}

/// A Kubernetes Secret, or a file of plain keys and values that the user has given as secrets.
#[derive(Clone, PartialEq)]
struct Secret {
    /// The name of the Secret. It is empty for a file of plain keys and values.
    name: String,
    namespace: String,
    /// Whether the user has given this Secret in a separate secrets file, so that it is surely
    /// meant for the driver. If false, the Secret was only found among other objects, and may
    /// belong to other software.
    is_explicit: bool,
    /// Whether the Secret's type shows that Kubernetes or Helm uses it for something else, such as
    /// a certificate.
    has_other_purpose: bool,
    /// The decoded keys and values, or the reason why they cannot be decoded. The error is reported
    /// only if the driver needs this Secret.
    values: Result<StringMap, String>,
}

/// Whether a file of plain keys and values contains secrets, volume parameters or snapshot
/// parameters.
#[derive(Clone, Copy, PartialEq)]
enum FilePurpose {
    Secrets,
    Parameters,
    SnapshotParameters,
}

impl Classes {
    /// Reads StorageClasses, VolumeSnapshotClasses, CSIDrivers and Secrets from YAML or JSON, and
    /// skips other objects. Call it once for each file.
    ///
    /// The file may also be csi-sanity's file of secrets, or lines of `KEY: VALUE` or `KEY=VALUE`,
    /// which are secrets too.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid or ambiguous, or contains none of these objects or formats.
    pub fn read(&mut self, text: &str) -> io::Result<()> {
        self.read_as(text, FilePurpose::Secrets)
    }

    /// Reads a file like [`read`](Self::read), but treats plain keys and values as the parameters
    /// of volumes, as csi-sanity does. The driver gets a Secret from this file only if a class
    /// refers to the Secret.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`read`](Self::read).
    pub fn read_parameters(&mut self, text: &str) -> io::Result<()> {
        self.read_as(text, FilePurpose::Parameters)
    }

    /// Reads a file like [`read_parameters`](Self::read_parameters), but treats plain keys and
    /// values as the parameters of snapshots.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`read`](Self::read).
    pub fn read_snapshot_parameters(&mut self, text: &str) -> io::Result<()> {
        self.read_as(text, FilePurpose::SnapshotParameters)
    }

    /// Selects a StorageClass or VolumeSnapshotClass by its name, if the driver has several.
    pub fn choose(&mut self, name: impl Into<String>) {
        self.chosen_names.push(name.into());
    }

    /// Returns the text with each secret replaced by `***`. This also finds secrets that are
    /// encoded as JSON, as base64 or for a URL.
    pub fn hide_secrets(&self, text: &str) -> String {
        redaction::hide(text, self.entries_to_hide())
    }

    /// Keeps the secrets out of a driver's log file.
    ///
    /// # Errors
    ///
    /// Fails if the directory for temporary files cannot be written.
    #[doc(hidden)]
    pub fn hide_secrets_in(&self, log: &DriverLog) -> io::Result<()> {
        let secrets: Vec<_> =
            self.entries_to_hide().map(|(key, value)| (key.clone(), value.clone())).collect();
        if secrets.is_empty() {
            return Ok(());
        }
        log.redact_with(move |text| {
            redaction::hide(text, secrets.iter().map(|(key, value)| (key, value)))
        })
    }

    /// Returns the texts whose presence proves that a driver has exposed a credential, each after its
    /// key. The driver may repeat its `parameters`, so a value that they contain proves nothing.
    pub(super) fn telltale_secrets(&self, parameters: &StringMap) -> Vec<(String, String)> {
        let is_public = |secret: &str| parameters.values().any(|value| value.contains(secret));
        redaction::telltales(self.secret_entries(), is_public)
    }

    /// Returns the key and the value of each secret.
    fn secret_entries(&self) -> impl Iterator<Item = (&String, &String)> {
        let maps = self.secrets.iter().flat_map(|secret| &secret.values);
        maps.chain(self.secrets_by_rpc.values()).flatten()
    }

    /// Returns the key and the value of each secret, and of each parameter that looks like a secret,
    /// because a file of secrets may have been given as parameters by mistake.
    fn entries_to_hide(&self) -> impl Iterator<Item = (&String, &String)> {
        let parameters = self.parameters.iter().chain(&self.snapshot_parameters).flatten();
        self.secret_entries().chain(parameters.filter(|(key, _)| redaction::is_credential(key)))
    }

    /// Detects the format of a file, and adds its content. `purpose` says what plain keys and
    /// values mean.
    fn read_as(&mut self, text: &str, purpose: FilePurpose) -> io::Result<()> {
        let text = &self.reader.start_file(text)?;
        if let Some(values) = key_value_files::read_assignments(text)? {
            return self.add_values(values, purpose);
        }
        let documents = objects::parse_objects(&mut self.reader, text)?;
        match key_value_files::read_map(text, &documents)? {
            Some(KeyValueFile::Values(values)) => self.add_values(values, purpose),
            Some(KeyValueFile::ByRpc(_)) if !self.secrets_by_rpc.is_empty() => {
                Err(invalid_data("expected one file with csi-sanity's secrets, got two"))
            }
            Some(KeyValueFile::ByRpc(secrets)) => {
                self.secrets_by_rpc = secrets;
                Ok(())
            }
            None => self.add_objects(documents, purpose),
        }
    }

    /// Adds the content of a file of plain keys and values, as secrets or as parameters.
    fn add_values(&mut self, values: StringMap, purpose: FilePurpose) -> io::Result<()> {
        let parameters = match purpose {
            FilePurpose::Parameters => &mut self.parameters,
            FilePurpose::SnapshotParameters => &mut self.snapshot_parameters,
            FilePurpose::Secrets => {
                self.secrets.push(Secret {
                    name: String::new(),
                    namespace: String::new(),
                    is_explicit: true,
                    has_other_purpose: false,
                    values: Ok(values),
                });
                return Ok(());
            }
        };
        match parameters.replace(values) {
            Some(_) => Err(invalid_data(
                "expected one file of plain parameters, got two; secrets belong after --secrets, \
                 and the parameters of snapshots after --snapshot-class",
            )),
            None => Ok(()),
        }
    }

    /// Adds the classes, CSIDrivers and Secrets among these Kubernetes objects. Fails if there are
    /// none.
    fn add_objects(&mut self, documents: Vec<Value>, purpose: FilePurpose) -> io::Result<()> {
        let is_class = |object: &Value| {
            matches!(text_at(object, "/kind"), "StorageClass" | "VolumeSnapshotClass")
        };
        let is_explicit = purpose == FilePurpose::Secrets && !documents.iter().any(is_class);
        let mut is_used = false;
        for object in &documents {
            match text_at(object, "/kind") {
                "Secret" => self.secrets.push(Secret::new(object, is_explicit)),
                "CSIDriver" | "StorageClass" | "VolumeSnapshotClass" => {
                    // Two files may have the same object.
                    if !self.objects.contains(object) {
                        self.objects.push(object.clone());
                    }
                }
                "" if object.is_object() => {
                    return Err(invalid_data(
                        "expected Kubernetes objects, or one map of plain keys and values, got a \
                         document without `kind`",
                    ));
                }
                _ => continue,
            }
            is_used = true;
        }
        if is_used {
            return Ok(());
        }
        let first_kind =
            documents.iter().map(|object| text_at(object, "/kind")).find(|kind| !kind.is_empty());
        let got = first_kind.map_or("no object".to_owned(), |kind| format!("the kind {kind:?}"));
        Err(invalid_data(format!(
            "expected a StorageClass, a VolumeSnapshotClass or a Secret, got {got}"
        )))
    }
}

impl fmt::Debug for Classes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Classes").finish_non_exhaustive()
    }
}

impl Secret {
    fn new(object: &Value, is_explicit: bool) -> Self {
        let kind = text_at(object, "/type");
        let other_purposes = [
            "kubernetes.io/tls",
            "kubernetes.io/docker",
            "kubernetes.io/service-account",
            "helm.sh/",
        ];
        Self {
            name: text_at(object, "/metadata/name").to_owned(),
            namespace: text_at(object, "/metadata/namespace").to_owned(),
            is_explicit,
            has_other_purpose: other_purposes.iter().any(|prefix| kind.starts_with(prefix)),
            values: decode_secret_data(object),
        }
    }
}

/// Returns the keys and values of a Secret object, from its base64 `data` and its `stringData`.
fn decode_secret_data(secret: &Value) -> Result<StringMap, String> {
    let mut values = string_map(&secret["data"])?;
    for (key, value) in &mut values {
        let bytes = BASE64_STANDARD.decode(value.split_whitespace().collect::<String>()).ok();
        let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
        *value = text.ok_or_else(|| format!("invalid data {key:?}: expected text in base64"))?;
    }
    values.extend(string_map(&secret["stringData"])?);
    Ok(values)
}

/// Converts a JSON object into a map of strings. Like the API server, this rejects numbers and
/// booleans as values.
fn string_map(map: &Value) -> Result<StringMap, String> {
    if !(map.is_object() || map.is_null()) {
        return Err("expected a map of keys and values".to_owned());
    }
    let entries = map.as_object().into_iter().flatten().map(|(key, value)| match value {
        Value::String(text) => Ok((key.clone(), text.clone())),
        Value::Null => Ok((key.clone(), String::new())),
        _ => Err(format!("invalid value of {key:?}: expected text; put it in quotes")),
    });
    entries.collect()
}

/// Returns the string at a JSON pointer, or an empty string if there is no string.
fn text_at<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}
