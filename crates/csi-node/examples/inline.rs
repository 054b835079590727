//! A driver for inline volumes: each attribute becomes a file, in which `{pod}` is the pod's name.

use std::fs;
use std::path::Path;

use clap::Parser;
use csi_identity::Plugin;
use csi_identity::tonic::{self, Status};
use csi_node::{At, Inline, InlineService, InlineVolume};

struct Files;

#[tonic::async_trait]
impl Inline for Files {
    async fn fill(&self, volume: &InlineVolume, dir: &Path) -> Result<(), Status> {
        let pod = volume.pod.get("pod.name");
        let pod = pod.ok_or_else(|| Status::failed_precondition("set podInfoOnMount: true"))?;
        for (name, text) in &volume.attributes {
            // The pod's author chooses the name, so it must not lead out of the directory.
            if Path::new(name).file_name() != Some(name.as_ref()) {
                return Err(Status::invalid_argument(format!("{name:?} is not a file name")));
            }
            fs::write(dir.join(name), text.replace("{pod}", pod)).at(name)?;
        }
        Ok(())
    }
}

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    plugin: csi_identity::Options,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_ansi(false).init();
    let plugin = Plugin::new("files.acme.io", "0.1.0")?.with(InlineService::new(Files));
    Ok(plugin.run(Args::parse().plugin).await?)
}
