//! What the commands share to show a plan and to get the operator's consent.

use std::io::{self, IsTerminal};

use anyhow::ensure;

#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Consent {
    /// Apply the plan without asking
    #[arg(long)]
    pub(crate) yes: bool,
}

impl Consent {
    /// Call it after printing the plan. Fails unless the operator agrees.
    pub(crate) fn ask(&self) -> anyhow::Result<()> {
        if self.yes {
            return Ok(());
        }
        ensure!(io::stdin().is_terminal(), "nothing was changed; add --yes to apply this plan");
        eprint!("Apply this plan? Type yes: ");
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        ensure!(answer.trim() == "yes", "nothing was changed");
        Ok(())
    }
}

/// Users choose names, which must not control the operator's terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}
