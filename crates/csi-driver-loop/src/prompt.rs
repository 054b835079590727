//! Asks the operator for consent before a command applies its plan, and makes names safe to print.

use std::io::{self, IsTerminal};

use anyhow::ensure;

#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Consent {
    /// Make the changes without asking for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
}

impl Consent {
    /// Asks the operator whether to apply the plan that the command has just printed. Fails unless
    /// the operator types "yes" or has passed `--yes`.
    pub(crate) fn ask(&self) -> anyhow::Result<()> {
        if self.yes {
            return Ok(());
        }
        ensure!(io::stdin().is_terminal(), "nothing was changed; add --yes to apply this plan");
        eprint!("Apply this plan? Type yes: ");
        let mut response = String::new();
        io::stdin().read_line(&mut response)?;
        ensure!(response.trim() == "yes", "nothing was changed");
        Ok(())
    }
}

/// Replaces each control character in a text with `?`.
///
/// Users choose the names that commands print, and a name must not control the operator's terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}
