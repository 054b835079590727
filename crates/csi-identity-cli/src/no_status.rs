//! Takes the place of `status.rs` in a program without a Kubernetes client.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use anyhow::bail;

/// Show what is wrong with the drivers in a cluster (needs a build with --features kubernetes)
#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    // Any arguments, so that the error is about the build and not about a flag.
    #[arg(hide = true, allow_hyphen_values = true)]
    _arguments: Vec<OsString>,
}

impl Status {
    pub(crate) async fn run(self, _: &mut dyn Write) -> anyhow::Result<ExitCode> {
        bail!("status needs a build with --features kubernetes")
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    #[tokio::test]
    async fn any_arguments_get_the_explanation() {
        for line in ["status", "status disk.acme.io -o json", "status --context prod"] {
            let matches = Status::augment_args(Command::new("status"))
                .try_get_matches_from(line.split(' '))
                .unwrap();
            let status = Status::from_arg_matches(&matches).unwrap();
            let error = status.run(&mut Vec::new()).await.unwrap_err();
            assert!(error.to_string().contains("--features kubernetes"), "{line}");
        }
    }
}
