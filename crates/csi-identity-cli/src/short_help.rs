//! Limits the output of `-h` to the everyday flags. `--help` shows all flags.

use clap::Command;

/// The flags that `-h` shows, for each command that has too many flags for one screen.
const EVERYDAY_FLAGS: [(&str, &[&str]); 4] = [
    ("csi-identity", &["verbose"]),
    (
        "serve",
        &[
            "config",
            "endpoint",
            "name",
            "vendor-version",
            "capability",
            "node-id",
            "register",
            "kubelet-registration-path",
            "http-endpoint",
        ],
    ),
    (
        "agent",
        &[
            "endpoint",
            "config",
            "kubelet-registration-path",
            "http-endpoint",
            "controllers",
            "state-dir",
            "kubeconfig",
            "leader-election",
        ],
    ),
    (
        "verify",
        &[
            "endpoint",
            "role",
            "command",
            "skip",
            "strict",
            "format",
            "list",
            "volumes",
            "class",
            "manifests",
        ],
    ),
];

/// The last line of the output of `-h`.
const HINT: &str = "Use --help to see all flags.";

/// Hides all but the everyday flags from the `-h` of a command and of its subcommands.
pub(crate) fn shorten(mut command: Command) -> Command {
    if let Some((_, everyday)) = EVERYDAY_FLAGS.iter().find(|(name, _)| *name == command.get_name())
    {
        command = command.mut_args(|flag| {
            let is_hidden = flag.get_long().is_some_and(|name| !everyday.contains(&name));
            flag.hide_short_help(is_hidden)
        });
    }
    let ending = command.get_after_help().cloned().unwrap_or_default();
    let short_ending = format!("{ending}\n\n{HINT}").trim_start().to_owned();
    command.after_help(short_ending).after_long_help(ending).mut_subcommands(shorten)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn each_everyday_flag_exists_and_is_shown() {
        let cli = shorten(Cli::command());
        for (name, everyday) in EVERYDAY_FLAGS {
            let flags = cli.find_subcommand(name).unwrap_or(&cli).get_arguments();
            let shown = flags.filter(|flag| !flag.is_hide_short_help_set());
            assert_eq!(shown.count(), everyday.len(), "{name}");
        }
    }
}
