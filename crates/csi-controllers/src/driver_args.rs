//! Provides the entry point for a driver in Rust: [`Args`] parses the command line, and
//! [`Args::serve`] runs the driver and its controllers.

use std::marker::PhantomData;
use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, FromArgMatches, ValueEnum};
use csi_identity::Plugin;

use crate::config::flags::{FlagGroup, VolumeScopeFlags};
use crate::{
    ClusterFlags, ConnectError, Controller, IdentityOptions, Options, Settings, StartError,
    find_cluster, start_with,
};

/// A type that says where the volumes of a driver can be used: [`Local`] or [`Shared`].
pub trait VolumeScope: sealed::VolumeScope {}

/// The type parameter of [`Args`] for a driver whose volumes can be used only on the node that
/// created them. The driver on each node manages the volumes of that node.
#[derive(Clone, Copy, Debug)]
pub enum Local {}

/// The type parameter of [`Args`] for a driver whose volumes are on network storage. The replicas
/// elect a leader, which manages all volumes.
#[derive(Clone, Copy, Debug)]
pub enum Shared {}

impl VolumeScope for Local {}
impl VolumeScope for Shared {}

mod sealed {
    pub trait VolumeScope {
        const IS_LOCAL: bool;
    }

    impl VolumeScope for super::Local {
        const IS_LOCAL: bool = true;
    }

    impl VolumeScope for super::Shared {
        const IS_LOCAL: bool = false;
    }
}

/// The command-line arguments of a driver. `--help` shows only the flags that apply to
/// [`Local`] or to [`Shared`] volumes.
///
/// See the [crate's front page](crate) for an example.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Args<R: VolumeScope> {
    /// The options for the socket, the node ID, registration and health checks.
    pub plugin: csi_identity::Options,
    /// The options that select the controllers and the provisioner's state directory.
    pub controllers: Options,
    /// The limits, intervals and feature gates of the controllers.
    pub settings: Settings,
    kubeconfig: Option<PathBuf>,
    scope: PhantomData<R>,
}

/// Error returned by [`Args::serve`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// A flag or a setting of the [`Plugin`] contradicts the driver's kind of volumes, [`Local`] or
    /// [`Shared`]. An example is `--state-dir` with shared volumes.
    #[error("{0}")]
    Contradiction(&'static str),
    /// The kubeconfig cannot be used.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The controllers cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The driver's gRPC server cannot start, or has failed.
    #[error(transparent)]
    Plugin(#[from] csi_identity::Error),
}

impl<R: VolumeScope> Args<R> {
    /// Serves the driver until the process is told to stop. If the arguments request it, this also
    /// registers the driver and runs its controllers.
    ///
    /// At SIGTERM or SIGINT, and after an error, this method lets running calls finish, stops the
    /// controllers and releases their Leases. For [`Local`] volumes, it calls
    /// [`Plugin::local_volumes`].
    ///
    /// # Errors
    ///
    /// Fails at the start if a flag contradicts [`Local`] or [`Shared`], if the kubeconfig is
    /// invalid, or if the controllers cannot start. Fails later only if [`Plugin::run`] fails. An
    /// API server that is unreachable is not an error, because the controllers retry.
    pub async fn serve(mut self, plugin: Plugin) -> Result<(), ServeError> {
        if let Some(contradiction) = self.find_contradiction(&plugin) {
            return Err(ServeError::Contradiction(contradiction));
        }
        let plugin = if R::IS_LOCAL { plugin.local_volumes() } else { plugin };
        if !R::IS_LOCAL {
            self.controllers.cluster.get_or_insert_default().leader_election = true;
        }
        self.settings.is_mode_fixed = true;
        if let Some(file) = &self.kubeconfig {
            self.controllers.api_server = Some(find_cluster(Some(file), None)?);
        }
        let controllers =
            start_with(plugin.monitor(), &self.plugin, self.controllers, self.settings).await?;
        let result = plugin.run(self.plugin).await;
        controllers.stop().await;
        Ok(result?)
    }

    /// Checks that the flags and the plugin fit the driver's kind of volumes, [`Local`] or
    /// [`Shared`]. Returns the error message, or `None` if they fit.
    fn find_contradiction(&self, plugin: &Plugin) -> Option<&'static str> {
        let Options { controllers, state_dir, cluster, .. } = &self.controllers;
        if R::IS_LOCAL {
            if controllers.contains(&Controller::Attacher) {
                return Some("local volumes are not attached; remove attacher from --controllers");
            }
            if cluster.is_some() {
                return Some("local volumes are managed on their node; leave `cluster` unset");
            }
            return None;
        }
        if state_dir.is_some() {
            return Some("shared volumes need no state directory; remove --state-dir");
        }
        if self.settings.node_deployment {
            return Some("volumes are shared; remove --node-deployment");
        }
        if plugin.has_local_volumes() {
            return Some("the driver has local volumes; use Args<Local>");
        }
        None
    }
}

impl<R: VolumeScope> clap::Args for Args<R> {
    fn augment_args(command: Command) -> Command {
        let kubeconfig = Arg::new("kubeconfig")
            .long("kubeconfig")
            .value_name("FILE")
            .value_parser(clap::value_parser!(PathBuf))
            .help("Use this kubeconfig [default: the pod's service account]");
        let add_controller_flags = |command: Command| {
            let command = command.next_help_heading(FlagGroup::General.help_heading());
            let command = Options::augment_args(command);
            let command = if R::IS_LOCAL { command } else { ClusterFlags::augment_args(command) };
            command.arg(kubeconfig).mut_args(hide_if_inapplicable::<R>)
        };
        let add_setting_flags = if R::IS_LOCAL {
            VolumeScopeFlags::<true>::augment_args
        } else {
            VolumeScopeFlags::<false>::augment_args
        };
        command
            .args(flags_without_groups(csi_identity::Options::augment_args))
            .args(flags_without_groups(add_controller_flags))
            .args(flags_without_groups(add_setting_flags))
            .args(flags_without_groups(IdentityOptions::augment_args))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<R: VolumeScope> FromArgMatches for Args<R> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut controllers = Options::from_arg_matches(matches)?;
        let mut settings = Settings::from_arg_matches(matches)?;
        if !R::IS_LOCAL {
            controllers.cluster = Some(ClusterFlags::from_arg_matches(matches)?.into());
        }
        let plugin = csi_identity::Options::from_arg_matches(matches)?;
        // Some controllers have another default timeout, so an explicit `--timeout=10s` differs
        // from no flag.
        if matches.value_source("timeout") == Some(ValueSource::CommandLine) {
            settings.timeout = Some(plugin.agent.timeout);
        }
        let kubeconfig = matches.get_one("kubeconfig").cloned();
        Ok(Self { plugin, controllers, settings, kubeconfig, scope: PhantomData })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Hides a flag or a value from `--help` if the driver's kind of volumes leaves no choice. It is
/// still parsed, so that [`Args::serve`] can explain a contradiction.
fn hide_if_inapplicable<R: VolumeScope>(flag: Arg) -> Arg {
    match (flag.get_id().as_str(), R::IS_LOCAL) {
        ("state_dir" | "leader_election", false) => flag.hide(true),
        ("controllers", true) => {
            let names = Controller::value_variants().iter().filter_map(|controller| {
                Some(controller.to_possible_value()?.hide(*controller == Controller::Attacher))
            });
            let parser = PossibleValuesParser::new(names);
            flag.value_parser(parser.try_map(|name| Controller::from_str(&name, false)))
        }
        _ => flag,
    }
}

/// Returns the clap flags that the function `add` adds to an empty command. The argument groups and
/// the current help heading of that command are discarded.
///
/// The flags become part of a driver's own command line. There, an argument group could clash with
/// a group of the driver, and the heading would also apply to the driver's later flags.
fn flags_without_groups(add: impl FnOnce(Command) -> Command) -> Vec<Arg> {
    add(Command::new("").next_display_order(None)).get_arguments().cloned().collect()
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::config::resolved::ResolvedConfig;

    #[derive(Parser)]
    #[command(no_binary_name = true, mut_args = |flag| flag.env(None))]
    struct DriverArgs<R: VolumeScope> {
        #[command(flatten)]
        csi: Args<R>,
        #[arg(long)]
        data_dir: Option<PathBuf>,
    }

    fn parse<R: VolumeScope>(flags: &str) -> Args<R> {
        DriverArgs::try_parse_from(flags.split_whitespace()).unwrap().csi
    }

    fn plugin() -> Plugin {
        Plugin::new("disk.acme.io", "1.2.3").unwrap()
    }

    #[test]
    fn a_drivers_help_hides_the_flags_that_do_not_apply_to_its_local_or_shared_volumes() {
        let [local, shared] = [DriverArgs::<Local>::command(), DriverArgs::<Shared>::command()]
            .map(|mut command| {
                command.clone().debug_assert();
                command.render_long_help().to_string()
            });
        for (text, expected) in [
            ("--state-dir", [true, false]),
            ("--node-deployment-max-delay", [true, false]),
            ("--leader-election-namespace", [false, true]),
            ("--leader-election-lease-duration", [false, true]),
            ("--leader-election\n", [false, false]),
            ("- attacher", [false, true]),
            ("--max-entries", [false, true]),
            ("--extra-create-metadata", [true, true]),
        ] {
            assert_eq!([&local, &shared].map(|help| help.contains(text)), expected, "{text}");
        }
        assert!(local.find("--data-dir") < local.find("Controllers:"), "{local}");
    }

    #[test]
    fn the_flags_extra_create_metadata_and_default_fstype_apply_to_both_local_and_shared_volumes() {
        fn resolve<R: VolumeScope>() -> (bool, String, usize) {
            let flags = "--controllers=provisioner --extra-create-metadata --default-fstype=xfs";
            let args = parse::<R>(flags);
            let config = ResolvedConfig::new(&args.plugin.agent, args.controllers, args.settings);
            let no_effect_warnings =
                config.warnings.iter().filter(|warning| warning.contains("no effect")).count();
            (
                config.settings.extra_create_metadata,
                config.settings.default_fstype,
                no_effect_warnings,
            )
        }
        assert_eq!(
            [resolve::<Local>(), resolve::<Shared>()],
            [(); 2].map(|()| (true, "xfs".into(), 0))
        );
    }

    #[test]
    fn the_flags_for_the_whole_cluster_set_the_cluster_options_of_a_driver_with_shared_volumes() {
        let flags = "--leader-election --leader-election-namespace=storage --strict-topology \
                     --enable-capacity --controller-publish-readonly --extra-modify-metadata \
                     --reconcile-sync=5s";
        let cluster = parse::<Shared>(flags).controllers.cluster.unwrap();
        assert!(cluster.leader_election && cluster.strict_topology && cluster.enable_capacity);
        assert!(cluster.controller_publish_readonly && cluster.extra_modify_metadata);
        assert_eq!(cluster.leader_election_namespace.as_deref(), Some("storage"));
        assert_eq!(cluster.reconcile_sync.as_secs(), 5);
    }

    #[test]
    fn an_explicit_timeout_flag_replaces_the_snapshotters_60s_timeout_even_if_it_equals_the_flags_default()
     {
        for (flags, expected) in [("", 60), ("--timeout=10s", 10), ("--timeout=2m", 120)] {
            let args = parse::<Shared>(flags);
            let config = ResolvedConfig::new(&args.plugin.agent, args.controllers, args.settings);
            assert_eq!(config.call_timeout(Controller::Snapshotter).as_secs(), expected, "{flags}");
        }
    }

    #[tokio::test]
    async fn serving_a_driver_with_contradictory_flags_fails_with_an_error_that_says_what_to_change()
     {
        for (result, expected) in [
            (parse::<Local>("--controllers=attacher").serve(plugin()).await, "remove attacher"),
            (parse::<Local>("--controllers=provisioner").serve(plugin()).await, "set --state-dir"),
            (parse::<Local>("--node-id=").serve(plugin()).await, "invalid node ID"),
            (parse::<Shared>("--state-dir=/a").serve(plugin()).await, "remove --state-dir"),
            (
                parse::<Shared>("--node-deployment").serve(plugin()).await,
                "remove --node-deployment",
            ),
            (parse::<Shared>("").serve(plugin().local_volumes()).await, "Args<Local>"),
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
