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
        let response = self.query.client().capabilities().await;
        self.query.print(out, response, to_text, to_json)
    }
}

/// The kind, number and name of one CSI plugin capability, as `csi-identity capabilities` prints
/// them.
struct CapabilityDescription {
    /// The kind of the capability: `service` or `volume_expansion`.
    kind: &'static str,
    /// The number of the capability's type in the protobuf enum.
    number: i32,
    /// The name of the capability's type, such as `CONTROLLER_SERVICE`, or `None` if the type's
    /// enum number is unknown to the CSI version of this binary.
    name: Option<&'static str>,
}

/// Returns the kind, number and name of a capability, or `None` if the capability is empty.
fn describe(capability: &PluginCapability) -> Option<CapabilityDescription> {
    match capability.r#type.as_ref()? {
        Type::Service(service) => {
            let number = service.r#type;
            let name = service::Type::try_from(number).ok().map(|known| known.as_str_name());
            Some(CapabilityDescription { kind: "service", number, name })
        }
        Type::VolumeExpansion(expansion) => {
            let number = expansion.r#type;
            let name =
                volume_expansion::Type::try_from(number).ok().map(|known| known.as_str_name());
            Some(CapabilityDescription { kind: "volume_expansion", number, name })
        }
    }
}

/// Formats the capabilities as text, with one line for each capability.
pub(crate) fn to_text(response: &GetPluginCapabilitiesResponse) -> String {
    if response.capabilities.is_empty() {
        return "none\n".to_owned();
    }
    let format_line = |capability| {
        let Some(CapabilityDescription { kind, number, name }) = describe(capability) else {
            return format!("{:<32} neither service nor volume_expansion\n", "EMPTY");
        };
        let name = name.map_or_else(|| format!("UNKNOWN({number})"), str::to_owned);
        format!("{name:<32} {kind}\n")
    };
    response.capabilities.iter().map(format_line).collect()
}

/// Converts the response to JSON by the rules of protobuf, with the field names of the .proto file.
fn to_json(response: &GetPluginCapabilitiesResponse) -> Value {
    let capability_to_json = |capability| {
        let Some(CapabilityDescription { kind, number, name }) = describe(capability) else {
            return json!({});
        };
        match name {
            Some(name) => json!({ kind: { "type": name } }),
            None => json!({ kind: { "type": number } }),
        }
    };
    let capabilities: Vec<_> = response.capabilities.iter().map(capability_to_json).collect();
    json!({ "capabilities": capabilities })
}

#[cfg(test)]
mod tests {
    use csi_identity::proto::csi::v1::plugin_capability::{Service, VolumeExpansion};

    use super::*;

    #[test]
    fn capabilities_command_prints_a_placeholder_for_an_unrecognized_or_empty_capability() {
        let service = |number| Some(Type::Service(Service { r#type: number }));
        let types = [
            service(1),
            service(7),
            Some(Type::VolumeExpansion(VolumeExpansion { r#type: 2 })),
            None,
        ];
        let capabilities = types.map(|r#type| PluginCapability { r#type }).to_vec();
        let response = GetPluginCapabilitiesResponse { capabilities };
        assert_eq!(
            to_text(&response),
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
        assert_eq!(to_json(&response), expected);
    }
}
