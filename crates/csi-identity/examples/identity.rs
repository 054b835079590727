//! A driver that serves only the Identity service, on the socket in `CSI_ENDPOINT`.

use csi_identity::{Check, Options, Plugin, Service};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let endpoint = std::env::var("CSI_ENDPOINT")?.parse()?;
    let plugin = Plugin::new("disk.acme.io", "1.2.3")? // GetPluginInfo
        .served_elsewhere(Service::Controller) // GetPluginCapabilities
        .check("devices", Check::path("/dev")); // Probe
    Ok(plugin.run(Options { endpoint, ..Options::default() }).await?)
}
