//! Reads and parses a configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use csi_identity::{Check, decode_text, read_limited};
use csi_manifests::yaml::{self, YamlError};
use serde::de::IgnoredAny;
use serde_saphyr::{UserMessageFormatter, render_options};

use super::{Settings, text_file};

/// The maximum size of a configuration file in MiB, which equals the size limit of a ConfigMap.
const MAX_FILE_MIB: u32 = 1;

/// A configuration file that has been parsed successfully.
#[derive(Clone, Debug)]
pub(crate) struct ConfigFile {
    pub(crate) settings: Settings,
    /// The top-level keys that are written in the configuration file. The parsed settings cannot
    /// show whether a value comes from the file or is a default.
    pub(crate) keys: BTreeSet<String>,
    /// Whether the configuration file has the short form: it contains only the response that one
    /// Identity RPC should return, such as `{"ready": true}` for Probe.
    pub(crate) is_response: bool,
    /// The unparsed content of the configuration file.
    pub(crate) bytes: Vec<u8>,
}

impl ConfigFile {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        Self::parse(path, read_bytes(path)?)
    }

    /// Parses the content of a configuration file. `path` appears in errors, and is the base for
    /// relative paths of CA files.
    ///
    /// An empty file is an error, so that an accidental truncation does not remove all checks.
    pub(super) fn parse(path: &Path, bytes: Vec<u8>) -> anyhow::Result<Self> {
        let name = path.display().to_string();
        let text = decode_text(&bytes).with_context(|| name.clone())?;
        let text = text_file::without_json_comments(text);
        let explain = |error| explain_yaml_error(&error, &name, &text);

        // A syntax error is ignored here, because parsing the settings reports the same error.
        let keys: BTreeMap<String, IgnoredAny> = yaml::deserialize(&text).unwrap_or_default();
        let keys: BTreeSet<_> = keys.into_keys().collect();
        let has_any_key = |wanted: &[&str]| wanted.iter().any(|key| keys.contains(*key));
        let may_be_response = !has_any_key(&["plugin_info", "checks"]);
        let mut settings = Settings::default();
        let mut is_response = true;
        if may_be_response && has_any_key(&["name", "vendor_version", "manifest"]) {
            settings.plugin_info = yaml::deserialize(&text).map_err(explain)?;
        } else if may_be_response && has_any_key(&["capabilities"]) {
            settings.plugin_capabilities = yaml::deserialize(&text).map_err(explain)?;
        } else if may_be_response && has_any_key(&["ready"]) {
            settings.probe = yaml::deserialize(&text).map_err(explain)?;
        } else {
            settings = yaml::deserialize(&text).map_err(explain)?;
            is_response = false;
        }

        ensure!(!keys.is_empty(), "{name} is empty; to run no checks, write `checks: []`");
        for ca_file in settings.ca_files() {
            *ca_file = path.parent().unwrap_or(path).join(&ca_file);
        }
        Ok(Self { settings, keys, is_response, bytes })
    }

    /// Returns the readiness checks in the file, each with its name.
    pub(crate) fn checks(&self) -> impl Iterator<Item = (String, Check)> {
        self.settings
            .checks
            .iter()
            .map(|named_check| (named_check.name.clone(), named_check.check.clone()))
    }
}

/// Reads the content of a configuration file, and fails if the file exceeds [`MAX_FILE_MIB`].
pub(super) fn read_bytes(path: &Path) -> anyhow::Result<Vec<u8>> {
    read_limited(path, MAX_FILE_MIB).with_context(|| format!("cannot read {}", path.display()))
}

/// Turns a YAML error into a message for the user. If the text has a non-ASCII space, the message
/// points to that space instead, because the parser would report a misleading position.
fn explain_yaml_error(error: &YamlError, file_name: &str, text: &str) -> anyhow::Error {
    let error = match error {
        YamlError::AboveLimit(limit) => return anyhow!("{file_name}: {limit}"),
        YamlError::Invalid(error) => error,
    };
    if let Some(message) = text_file::find_non_ascii_space(text) {
        return anyhow!("{file_name}: {message}");
    }
    let options = render_options! {
        formatter: &UserMessageFormatter,
        source_name: Some(file_name),
    };
    anyhow!("{}", error.render_with_options(options).trim_start_matches("error: "))
}
