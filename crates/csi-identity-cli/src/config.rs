//! Defines the settings in the configuration file, and the command `csi-identity config`.
//!
//! `serve` and `agent` both read this file. The names and doc comments of the types that derive
//! `JsonSchema` appear in the output of `csi-identity config schema`.

mod checks;
mod deserializers;
mod file;
mod reload;
mod text_file;
mod variables;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::ValueEnum;
use csi_identity::{
    Check, Endpoint, Plugin, PluginName, Readiness, Service, check_label_syntax, decode_text,
};
use csi_manifests::yaml;
use schemars::{JsonSchema, schema_for};
use serde::Deserialize;

use crate::output::write_json;
use checks::NamedCheck;
use deserializers::{
    deserialize_duration, deserialize_from_str, deserialize_list, deserialize_node_id,
    deserialize_scalar, deserialize_segments, deserialize_taint_key, deserialize_uids,
    deserialize_with_variables,
};
pub(crate) use file::ConfigFile;
pub(crate) use reload::{ConfigWatcher, DEFAULT_FILE_NAME, FileVersion};
use variables::Expanded;
pub(crate) use variables::without_environment;

/// Check a configuration file, or show an example
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigCommand {
    #[command(subcommand)]
    command: ConfigSubcommand,
}

#[derive(Debug, clap::Subcommand)]
enum ConfigSubcommand {
    /// Check a configuration file
    Check {
        /// Check this YAML or JSON file
        file: PathBuf,
    },
    /// Show the JSON Schema of the file, for editors
    Schema,
    /// Show a file with every key and its meaning
    Example,
}

impl ConfigCommand {
    pub(crate) fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        match self.command {
            ConfigSubcommand::Check { file } => validate_file(&file, out)?,
            ConfigSubcommand::Schema => write_json(out, &schema_for!(Settings))?,
            ConfigSubcommand::Example => out.write_all(include_bytes!("example.yaml"))?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Validates a configuration file and the CA files that it names, for `csi-identity config check`.
fn validate_file(path: &Path, out: &mut dyn Write) -> anyhow::Result<()> {
    let settings = ConfigFile::read(path)?.settings;
    for NamedCheck { check, .. } in &settings.checks {
        for ca_file in check.clone().ca_files() {
            if ca_file.exists() {
                let result = Check::validate_ca_file(ca_file);
                result.map_err(|error| anyhow!(check.apply_masks(&error.to_string())))?;
            } else {
                let ca_file = check.apply_masks(&ca_file.to_string_lossy());
                writeln!(out, "note: {ca_file} does not exist here; the container needs it")?;
            }
        }
    }
    // A file without a driver name is valid too, because flags may add the name and the version.
    if settings.plugin_info.name.is_some() {
        let _ = settings.into_plugin()?;
    }
    writeln!(out, "{} is valid", path.display())?;
    Ok(())
}

/// Settings of `csi-identity serve` and `csi-identity agent`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Settings {
    /// Socket to serve the driver on, such as unix:///run/csi/csi.sock
    #[serde(deserialize_with = "deserialize_from_str")]
    #[schemars(with = "String")]
    pub(crate) endpoint: Option<Endpoint>,
    /// What GetPluginInfo returns
    pub(crate) plugin_info: Info,
    /// What GetPluginCapabilities returns
    pub(crate) plugin_capabilities: Capabilities,
    /// What NodeGetInfo returns
    pub(crate) node: Node,
    /// Checks of the driver's dependencies
    #[serde(deserialize_with = "deserialize_list")]
    checks: Vec<NamedCheck>,
    /// A fixed result for Probe, instead of checks
    probe: Option<Probe>,
    /// Make Probe fail if the driver is still starting after this time; no limit by default
    #[serde(deserialize_with = "deserialize_duration")]
    #[schemars(with = "String")]
    pub(crate) startup_timeout: Option<Duration>,
    /// What Probe returns until the driver is ready for the first time
    pub(crate) while_starting: Option<WhileStarting>,
    /// While the driver is not ready, `serve` rejects storage calls and the controllers pause
    #[serde(deserialize_with = "deserialize_scalar")]
    pub(crate) gate_on_readiness: bool,
    /// Publish version and readiness in the CSINode; for an agent that registers the driver
    #[serde(deserialize_with = "deserialize_scalar")]
    pub(crate) publish_identity: bool,
    /// Remove this taint once the driver is registered and ready; for an agent that registers it
    #[serde(deserialize_with = "deserialize_taint_key")]
    pub(crate) startup_taint: Option<String>,
    /// Who may connect
    pub(crate) socket: Socket,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Info {
    /// At most 63 letters, digits, '-' and '.'
    #[serde(deserialize_with = "deserialize_from_str")]
    #[schemars(with = "String")]
    pub(crate) name: Option<PluginName>,
    #[serde(deserialize_with = "deserialize_with_variables")]
    #[schemars(with = "Option<String>")]
    pub(crate) vendor_version: Option<Expanded>,
    /// Additional information about the driver, as keys and values
    pub(crate) manifest: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Capabilities {
    pub(crate) capabilities: Vec<Capability>,
}

/// A capability in CSI's own form, or just the name of a service
#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema, ValueEnum)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", deny_unknown_fields)]
#[value(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Capability {
    ControllerService,
    /// CSI has no such capability. Guides list it, so it is accepted.
    #[value(hide = true)]
    NodeService,
    GroupControllerService,
    SnapshotMetadataService,
    VolumeAccessibilityConstraints,
    #[serde(rename = "service")]
    #[value(skip)]
    Service {
        r#type: Box<Capability>,
    },
    #[serde(rename = "volume_accessibility_constraints")]
    #[value(skip)]
    Constraints {
        #[serde(deserialize_with = "deserialize_scalar")]
        required: bool,
    },
    #[serde(rename = "volume_expansion")]
    #[value(skip)]
    VolumeExpansion {
        r#type: VolumeExpansion,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize, JsonSchema, ValueEnum)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum VolumeExpansion {
    /// Volumes can be expanded while they are in use
    #[serde(alias = "online")]
    Online,
    /// Volumes can be expanded only while they are not in use
    #[serde(alias = "offline")]
    Offline,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Node {
    /// Name of the node, as the driver's Controller service knows it
    #[serde(deserialize_with = "deserialize_node_id")]
    #[schemars(with = "Option<String>")]
    pub(crate) node_id: Option<Expanded>,
    /// Maximum number of volumes on the node; 0 for no limit
    #[serde(deserialize_with = "deserialize_scalar")]
    pub(crate) max_volumes_per_node: Option<u32>,
    pub(crate) accessible_topology: Topology,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Topology {
    #[serde(deserialize_with = "deserialize_segments")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub(crate) segments: BTreeMap<String, Expanded>,
}

#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Probe {
    #[serde(deserialize_with = "deserialize_scalar")]
    ready: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize, JsonSchema, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub(crate) enum WhileStarting {
    /// Return ready=false, which makes callers wait
    NotReady,
    /// Return an error, which makes the upstream sidecars exit
    Error,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Socket {
    /// Permissions, such as "0660"
    #[serde(deserialize_with = "deserialize_from_str")]
    #[schemars(with = "String")]
    pub(crate) mode: Option<FileMode>,
    /// ID of the group
    #[serde(deserialize_with = "deserialize_scalar")]
    pub(crate) group: Option<u32>,
    /// IDs of the users that may connect; all users by default
    #[serde(deserialize_with = "deserialize_uids")]
    pub(crate) allow_uids: Option<Vec<u32>>,
}

/// The permission bits of a file, which users write in octal, such as `0660`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct FileMode(pub(crate) u32);

impl FromStr for FileMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match u32::from_str_radix(text, 8) {
            Ok(mode) if mode <= 0o777 => Ok(Self(mode)),
            _ => Err(format!("invalid mode {text:?}: expected octal digits such as 0660")),
        }
    }
}

impl Settings {
    /// Reads only `gate_on_readiness` and `publish_identity` from a file that has a mistake
    /// elsewhere. Without these keys, the gate would be open and `status` would not show that the
    /// mistake keeps the agent from being ready.
    fn from_invalid_file(bytes: &[u8]) -> Self {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct ReadinessKeys {
            #[serde(deserialize_with = "deserialize_scalar")]
            gate_on_readiness: bool,
            #[serde(deserialize_with = "deserialize_scalar")]
            publish_identity: bool,
        }
        let text = text_file::without_json_comments(decode_text(bytes).unwrap_or_default());
        // After a syntax error, the lines of the top-level keys can still be read one by one.
        let top_level_lines = text.lines().filter(|line| !line.starts_with(char::is_whitespace));
        let mut settings = Self::default();
        for part in top_level_lines.chain([text.as_str()]) {
            let keys: ReadinessKeys = yaml::deserialize(part).unwrap_or_default();
            settings.gate_on_readiness |= keys.gate_on_readiness;
            settings.publish_identity |= keys.publish_identity;
        }
        settings
    }

    /// Returns the names of the readiness checks that have the setting `on_failure: error`, which
    /// means that a restart of the driver may fix their failure.
    pub(crate) fn checks_that_ask_for_a_restart(&self) -> impl Iterator<Item = &str> {
        self.checks.iter().filter(|check| check.asks_for_restart).map(|check| check.name.as_str())
    }

    /// Returns mutable references to the paths of the CA certificate files that the HTTPS readiness
    /// checks use.
    pub(crate) fn ca_files(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.checks.iter_mut().flat_map(|named_check| named_check.check.ca_files())
    }

    /// Returns whether `self` and `other` are equal in all settings except the list of readiness
    /// checks.
    pub(crate) fn differs_only_in_checks(&self, other: &Self) -> bool {
        Self { checks: other.checks.clone(), ..self.clone() } == *other
    }

    /// Builds the driver that these settings describe. Fails if the name or the version is missing,
    /// or if a value is invalid.
    pub(crate) fn into_plugin(self) -> anyhow::Result<Plugin> {
        let info = self.plugin_info;
        let name = info.name.context("the driver has no name: add --name or plugin_info.name")?;
        let version = info.vendor_version.context(
            "the driver has no version: add --vendor-version or plugin_info.vendor_version",
        )?;
        let mut plugin = version.parse(|version| Plugin::new(name.as_str(), version))?;
        for (key, value) in &info.manifest {
            plugin = plugin.manifest(key, value)?;
        }
        for capability in &self.plugin_capabilities.capabilities {
            plugin = capability.declare(plugin);
        }
        if let Some(node_id) = &self.node.node_id {
            plugin = node_id.parse(|node_id| plugin.node_id(node_id))?;
        }
        for (key, value) in &self.node.accessible_topology.segments {
            // The key is checked alone, so that its error quotes the key.
            check_label_syntax(key, "")?;
            plugin = value.parse(|value| plugin.topology(key, value))?;
        }
        plugin = plugin.max_volumes(self.node.max_volumes_per_node.unwrap_or(0));
        for NamedCheck { name, check, .. } in self.checks {
            plugin = plugin.check(&name, check);
        }
        if let Some(Probe { ready: false }) = self.probe {
            let reason = "set to not ready in the configuration".to_owned();
            plugin.readiness().set("probe", Readiness::Starting(reason));
        }
        if let Some(timeout) = self.startup_timeout {
            plugin = plugin.startup_timeout(timeout);
        }
        if let Some(WhileStarting::Error) = self.while_starting {
            plugin = plugin.fail_while_starting();
        }
        if self.gate_on_readiness {
            plugin = plugin.gate_on_readiness();
        }
        Ok(plugin)
    }
}

impl Capability {
    /// Adds this capability to the capabilities that the driver reports.
    fn declare(&self, plugin: Plugin) -> Plugin {
        match self {
            Self::ControllerService => plugin.served_elsewhere(Service::Controller),
            Self::GroupControllerService => plugin.served_elsewhere(Service::GroupController),
            Self::SnapshotMetadataService => plugin.served_elsewhere(Service::SnapshotMetadata),
            Self::VolumeAccessibilityConstraints | Self::Constraints { required: true } => {
                plugin.accessibility_constraints()
            }
            // CSI has no capability for the Node service.
            Self::NodeService | Self::Constraints { required: false } => plugin,
            Self::Service { r#type } => r#type.declare(plugin),
            Self::VolumeExpansion { r#type } => plugin.volume_expansion(match r#type {
                VolumeExpansion::Online => csi_identity::VolumeExpansion::Online,
                VolumeExpansion::Offline => csi_identity::VolumeExpansion::Offline,
            }),
        }
    }
}
