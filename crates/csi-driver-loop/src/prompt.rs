//! What the commands share to show a plan and to get the operator's consent.

use std::io::{self, IsTerminal, Write};

#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Consent {
    /// Carry out the plan without asking
    #[arg(long, short)]
    yes: bool,
}

impl Consent {
    /// Call it after printing the plan. Without a terminal, only `--yes` counts.
    pub(crate) fn ask(&self) -> io::Result<bool> {
        let mut answer = String::new();
        if !self.yes && io::stdin().is_terminal() {
            print!("Type yes to carry out this plan: ");
            io::stdout().flush()?;
            io::stdin().read_line(&mut answer)?;
        }
        let is_given = self.yes || answer.trim() == "yes";
        if !is_given {
            eprintln!("Nothing was changed. To carry out this plan, add --yes.");
        }
        Ok(is_given)
    }
}

/// Users choose names, which must not control the operator's terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}
