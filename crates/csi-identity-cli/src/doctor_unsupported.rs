//! Replaces `doctor.rs` on systems other than Linux, where the command only returns an error.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use anyhow::bail;

/// Find out why a kubelet does not find a driver (needs Linux)
#[derive(Debug, clap::Args)]
pub(crate) struct DoctorCommand {
    // All arguments are accepted, so that the error is about the system and not about a flag.
    #[arg(hide = true, allow_hyphen_values = true)]
    _arguments: Vec<OsString>,
}

impl DoctorCommand {
    pub(crate) async fn run(self, _: &mut dyn Write) -> anyhow::Result<ExitCode> {
        bail!("doctor needs Linux: run it on the node, for example with `kubectl debug node/NODE`")
    }
}
