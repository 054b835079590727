//! `csi-identity info`: prints a driver's GetPluginInfo response.

use std::fmt::Write as _;
use std::io::Write;
use std::process::ExitCode;

use csi_identity::proto::csi::v1::GetPluginInfoResponse;
use csi_identity::{PluginInfo, PluginName};
use serde_json::json;

use crate::output::printable;
use crate::query::QueryFlags;

/// Show a driver's name, version and manifest
///
/// The command warns if the driver's name or version will cause problems.
#[derive(Debug, clap::Args)]
pub(crate) struct InfoCommand {
    #[command(flatten)]
    query: QueryFlags,
}

impl InfoCommand {
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let response = self.query.client().plugin_info().await;
        if let Ok(info) = &response {
            log_warnings(info);
        }
        self.query.print(out, response, to_text, |info| {
            json!({
                "name": info.name,
                "vendor_version": info.vendor_version,
                "manifest": info.manifest,
            })
        })
    }
}

/// Formats the name, the version and the manifest as text, with control characters escaped.
pub(crate) fn to_text(info: &GetPluginInfoResponse) -> String {
    let mut text = format!(
        "name:           {}\nvendor_version: {}\n",
        printable(&info.name),
        printable(&info.vendor_version)
    );
    if !info.manifest.is_empty() {
        text.push_str("manifest:\n");
    }
    for (key, value) in &info.manifest {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "  {}: {}", printable(key), printable(value));
    }
    text
}

/// Logs a warning if the driver's name or version is invalid, or is valid but not recommended.
fn log_warnings(info: &GetPluginInfoResponse) {
    let name = info.name.parse::<PluginName>();
    match name.and_then(|name| PluginInfo::new(name, &info.vendor_version)) {
        Ok(info) => {
            for warning in info.warnings() {
                tracing::warn!("{warning}");
            }
        }
        Err(error) => tracing::warn!("{error}"),
    }
}
