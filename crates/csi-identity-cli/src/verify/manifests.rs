//! Reads the files of `verify --manifests`, and validates the arguments of agent containers.

use std::cell::RefCell;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches};
use csi_testkit::verify::manifests::Manifests;

use crate::manifest_files::read_manifest_files;
use crate::{Cli, Command};

#[derive(Debug, clap::Args)]
#[command(about = None, long_about = None, next_help_heading = "With manifests")]
#[group(id = "with-manifests")]
pub(super) struct ManifestFlags {
    /// Check the driver's Kubernetes manifests in these files or directories; - is standard input
    ///
    /// Pass the output of helm template, kustomize or kubectl get -o yaml.
    /// The check needs no cluster and no driver. With --endpoint or --command, it also compares the
    /// manifests with the driver's capabilities.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    manifests: Vec<PathBuf>,
}

impl ManifestFlags {
    /// Returns whether the command line has no `--manifests`.
    pub(super) fn is_empty(&self) -> bool {
        self.manifests.is_empty()
    }

    /// Reads and parses all manifest files. Returns `None` if `--manifests` was not given.
    pub(super) fn read(&self) -> anyhow::Result<Option<Manifests>> {
        if self.is_empty() {
            return Ok(None);
        }
        let mut manifests = Manifests::default();
        read_manifest_files(&self.manifests, |file, text| match file {
            Some(file) => manifests.read_named(&file.display().to_string(), text),
            None => manifests.read(text),
        })?;
        Ok(Some(manifests))
    }
}

/// Checks whether this binary would accept the arguments of a container in a manifest. Conflicts
/// between flags are checked only if `has_all_arguments` says that the manifest shows every
/// argument.
pub(super) fn validate_agent_arguments(
    arguments: &[String],
    has_all_arguments: bool,
) -> Result<(), String> {
    thread_local!(static PARSER: RefCell<clap::Command> = RefCell::new(parser_without_variables()));
    let line = ["csi-identity"].into_iter().chain(arguments.iter().map(String::as_str));
    let matches = PARSER.with_borrow_mut(|parser| parser.try_get_matches_from_mut(line));
    match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(Cli { command: Command::Agent(agent), .. }) if has_all_arguments => {
            agent.controllers.resolve_mode().map(drop).map_err(|error| error.to_string())
        }
        // A missing argument is not an error, because the manifest may not show that argument.
        Err(error) if error.kind() != ErrorKind::MissingRequiredArgument => {
            let text = error.to_string();
            Err(text.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned())
        }
        _ => Ok(()),
    }
}

/// Returns the parser of this binary, but with an agent that ignores environment variables, because
/// the variables of this process say nothing about a container. The agent needs no `--endpoint`,
/// because the container may have `CSI_ENDPOINT`.
fn parser_without_variables() -> clap::Command {
    Cli::command().mut_subcommand("agent", |agent| {
        let agent =
            agent.mut_arg("endpoint", |flag| flag.required(false).default_value("/csi.sock"));
        agent.mut_args(|flag| flag.env(None))
    })
}
