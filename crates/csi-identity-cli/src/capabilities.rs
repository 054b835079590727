//! `csi-identity capabilities`: prints a driver's GetPluginCapabilities response.

use std::io::Write;
use std::process::ExitCode;

use csi_identity::proto::csi::v1::plugin_capability::{Type, service, volume_expansion};
use csi_identity::proto::csi::v1::{GetPluginCapabilitiesResponse, PluginCapability};
use serde_json::{Value, json};

use crate::query::QueryFlags;

/// Show the capabilities that a driver declares
#[derive(Debug, clap::Args)]
pub(crate) struct CapabilitiesCommand {
    #[command(flatten)]
    query: QueryFlags,
}

impl CapabilitiesCommand {
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let answer = self.query.client().capabilities().await;
        self.query.print(out, answer, to_text, to_json)
    }
}

/// Returns the kind, number and name of a capability, or `None` if the capability is empty.
fn describe(capability: &PluginCapability) -> Option<(&'static str, i32, Option<&'static str>)> {
    Some(match capability.r#type.as_ref()? {
        Type::Service(it) => {
            let known = service::Type::try_from(it.r#type).ok();
            ("service", it.r#type, known.map(|known| known.as_str_name()))
        }
        Type::VolumeExpansion(it) => {
            let known = volume_expansion::Type::try_from(it.r#type).ok();
            ("volume_expansion", it.r#type, known.map(|known| known.as_str_name()))
        }
    })
}

/// Formats the capabilities as text, with one line for each capability.
fn to_text(answer: &GetPluginCapabilitiesResponse) -> String {
    if answer.capabilities.is_empty() {
        return "none\n".to_owned();
    }
    let line = |capability| match describe(capability) {
        Some((kind, _, Some(name))) => format!("{name:<32} {kind}\n"),
        Some((kind, number, None)) => format!("{:<32} {kind}\n", format!("UNKNOWN({number})")),
        None => format!("{:<32} neither service nor volume_expansion\n", "EMPTY"),
    };
    answer.capabilities.iter().map(line).collect()
}

/// Converts the response to JSON by the rules of protobuf, with the field names of the .proto file.
fn to_json(answer: &GetPluginCapabilitiesResponse) -> Value {
    let capability = |capability| match describe(capability) {
        Some((kind, _, Some(name))) => json!({ kind: { "type": name } }),
        Some((kind, number, None)) => json!({ kind: { "type": number } }),
        None => json!({}),
    };
    json!({ "capabilities": answer.capabilities.iter().map(capability).collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use csi_identity::proto::csi::v1::plugin_capability::{Service, VolumeExpansion};

    use super::*;

    #[test]
    fn unknown_and_empty_capabilities_are_shown() {
        let service = |number| Some(Type::Service(Service { r#type: number }));
        let types = [
            service(1),
            service(7),
            Some(Type::VolumeExpansion(VolumeExpansion { r#type: 2 })),
            None,
        ];
        let capabilities = types.map(|r#type| PluginCapability { r#type }).to_vec();
        let answer = GetPluginCapabilitiesResponse { capabilities };
        assert_eq!(
            to_text(&answer),
            "CONTROLLER_SERVICE               service\n\
             UNKNOWN(7)                       service\n\
             OFFLINE                          volume_expansion\n\
             EMPTY                            neither service nor volume_expansion\n"
        );
        let expected = json!({ "capabilities": [
            { "service": { "type": "CONTROLLER_SERVICE" } },
            { "service": { "type": 7 } },
            { "volume_expansion": { "type": "OFFLINE" } },
            {},
        ] });
        assert_eq!(to_json(&answer), expected);
    }
}
