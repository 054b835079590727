//! `csi-identity completions` and `csi-identity man`: print shell completions and manual pages.

use std::io::Write;
use std::process::ExitCode;

use anyhow::Context;
use clap::CommandFactory;
use clap_complete::Shell;

use crate::Cli;

/// Print the completion script for a shell
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  csi-identity completions bash > /etc/bash_completion.d/csi-identity")]
pub(crate) struct CompletionsCommand {
    /// Print the script for this shell
    shell: Shell,
}

impl CompletionsCommand {
    pub(crate) fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        // `generate` panics if a write fails, so the script goes to a buffer first.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "csi-identity", &mut script);
        out.write_all(&script)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Print the manual page
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  csi-identity man | man -l -
  csi-identity man serve > csi-identity-serve.1")]
pub(crate) struct ManCommand {
    /// Describe this command instead of the whole CLI
    command: Option<String>,
}

impl ManCommand {
    pub(crate) fn run(self, mut out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let mut page = Cli::command();
        page.build();
        if let Some(name) = self.command {
            let command = page.find_subcommand(&name).cloned();
            page = command.with_context(|| format!("unknown command {name:?}"))?;
        }
        clap_mangen::Man::new(page).render(&mut out)?;
        Ok(ExitCode::SUCCESS)
    }
}
