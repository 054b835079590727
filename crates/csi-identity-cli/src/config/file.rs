//! Reads a configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, anyhow};
use csi_identity::{Check, read_limited};
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_saphyr::{UserMessageFormatter, render_options};

use super::{Settings, text};

/// The size limit of a ConfigMap.
const MAX_MIB: u32 = 1;

/// A valid configuration file.
#[derive(Debug)]
pub(crate) struct File {
    pub(crate) settings: Settings,
    /// The top-level keys as they were written. `settings` does not tell them from defaults.
    pub(crate) keys: BTreeSet<String>,
    /// Only to notice changes. Empty if JSON cannot hold one of them.
    values: BTreeMap<String, Value>,
    pub(super) bytes: Vec<u8>,
}

impl File {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        Self::parse(path, read_bytes(path)?)
    }

    pub(super) fn parse(path: &Path, bytes: Vec<u8>) -> anyhow::Result<Self> {
        let name = path.display().to_string();
        let text = text::decode(bytes.clone()).with_context(|| name.clone())?;
        let explain = |error: serde_saphyr::Error| {
            if let Some(place) = text::odd_space(&text) {
                return anyhow!("{name}: {place}");
            }
            let options = render_options! {
                formatter: &UserMessageFormatter,
                source_name: Some(&name),
            };
            anyhow!("{}", error.render_with_options(options).trim_start_matches("error: "))
        };
        let settings = serde_saphyr::from_str(&text).map_err(explain)?;
        let keys: BTreeMap<String, IgnoredAny> = serde_saphyr::from_str(&text).unwrap_or_default();
        let values = serde_saphyr::from_str(&text).unwrap_or_default();
        Ok(Self { settings, keys: keys.into_keys().collect(), values, bytes })
    }

    pub(crate) fn checks(&self) -> impl Iterator<Item = (String, Check)> {
        self.settings.checks.iter().map(|named| (named.name.clone(), named.check.clone()))
    }

    /// The keys other than `checks` that have another value there.
    pub(super) fn keys_that_differ_from<'a>(
        &'a self,
        other: Option<&'a Self>,
    ) -> BTreeSet<&'a str> {
        let keys = self.keys.iter().chain(other.into_iter().flat_map(|other| &other.keys));
        let differs =
            |key: &&str| self.values.get(*key) != other.and_then(|other| other.values.get(*key));
        keys.map(String::as_str).filter(|key| *key != "checks").filter(differs).collect()
    }
}

pub(super) fn read_bytes(path: &Path) -> anyhow::Result<Vec<u8>> {
    read_limited(path, MAX_MIB).with_context(|| format!("cannot read {}", path.display()))
}
