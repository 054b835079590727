//! Declares the command-line flags of [`Options`] and [`ClusterOptions`] for each kind of binary.

use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Command, FromArgMatches, Id, ValueEnum};
use csi_identity::parse_duration;

use crate::config::tuning_flags::FlagGroup;
use crate::{ClusterOptions, Controller, Options, Settings};

/// The kind of binary that parses the flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BinaryKind {
    /// A driver with local volumes, which uses `Args<Local>`.
    Local,
    /// A driver with shared volumes, which uses `Args<Shared>`.
    Shared,
    /// A binary that supports both deployment modes. With `--leader-election`, it manages the
    /// volumes of the whole cluster, and otherwise the local volumes of its node.
    Agent,
    /// The `csi-identity` CLI. clap accepts any combination of flags for it, because the CLI
    /// validates the combination itself.
    Sidecar,
    /// A user's binary that flattens [`Options`] or [`ClusterOptions`] into its own arguments.
    Custom,
}

/// The command-line flags of [`ClusterOptions`] for the `csi-identity` binary.
///
/// `IS_SIDECAR` turns off clap's checks of which flags need each other. If it is false, clap
/// rejects most of the flags unless `--leader-election` is set.
#[derive(Clone, Debug, Default)]
pub struct ClusterFlags<const IS_SIDECAR: bool>(ClusterOptions);

impl<const IS_SIDECAR: bool> ClusterFlags<IS_SIDECAR> {
    /// Returns the parsed [`ClusterOptions`], and copies the values of `--default-fstype` and
    /// `--extra-create-metadata` into `settings`.
    pub fn apply(&self, settings: &mut Settings) -> ClusterOptions {
        self.0.copy_deprecated_fields_to(settings);
        self.0.clone()
    }
}

/// Returns the flags that set the fields of [`Options`].
pub(crate) fn general_flags(binary: BinaryKind) -> Vec<Arg> {
    // A driver with local volumes still parses `attacher`, so that its error can give the reason.
    let controllers = Controller::value_variants().iter().filter_map(|controller| {
        let is_hidden = binary == BinaryKind::Local && *controller == Controller::Attacher;
        Some(controller.to_possible_value()?.hide(is_hidden))
    });
    let controllers =
        PossibleValuesParser::new(controllers).try_map(|name| Controller::from_str(&name, false));
    vec![
        flag_with_value("controllers", "controllers", "NAME")
            .help("Run these controllers in this process [default: none]")
            .action(ArgAction::Append)
            .value_delimiter(',')
            .value_parser(controllers),
        flag_with_value("state_dir", "state-dir", "DIR")
            .help("Record unfinished CreateVolume calls in this directory, so that a restart leaks no volume")
            .value_parser(clap::value_parser!(PathBuf))
            .hide(binary == BinaryKind::Shared),
        flag_with_value("node_name", "node-name", "NAME")
            .help("Set the name of the Node object [default: the node ID]")
            .env("NODE_NAME"),
        flag_with_value("pod_name", "pod-name", "NAME")
            .help("Set the name of the driver's pod, which owns the CSIStorageCapacity objects")
            .env("POD_NAME"),
        flag_with_value("pod_uid", "pod-uid", "UID")
            .help("Set the UID of the driver's pod")
            .env("POD_UID"),
    ]
}

/// Returns the flags that set the fields of [`ClusterOptions`]. A driver with local volumes gets
/// only `--default-fstype` and `--extra-create-metadata`.
pub(crate) fn cluster_flags(binary: BinaryKind) -> Vec<Arg> {
    let leader_election_if = |is_required: bool| is_required.then_some("leader_election");
    let election_is_optional = matches!(binary, BinaryKind::Agent | BinaryKind::Custom);
    let default_fstype = flag_with_value("default_fstype", "default-fstype", "TYPE")
        .help("Use this filesystem if the StorageClass sets none")
        .default_value("")
        .hide_default_value(true)
        .requires_all(leader_election_if(binary == BinaryKind::Custom));
    let extra_create_metadata = bool_flag("extra_create_metadata", "extra-create-metadata")
        .help("Pass the names of PVCs, PVs and snapshots to the driver")
        .requires_all(leader_election_if(binary == BinaryKind::Custom));
    if binary == BinaryKind::Local {
        return vec![default_fstype, extra_create_metadata];
    }
    vec![
        bool_flag("leader_election", "leader-election")
            .help("Elect one replica, which runs the controllers for the whole cluster")
            .help_heading(FlagGroup::Election.help_heading())
            // A state directory is unsafe with leader election, because another replica may have
            // finished the recorded volumes long ago.
            .conflicts_with_all(election_is_optional.then_some("state_dir"))
            .hide(binary == BinaryKind::Shared),
        flag_with_value("leader_election_namespace", "leader-election-namespace", "NAME")
            .help("Keep the Leases in this namespace [default: the pod's namespace]")
            .help_heading(FlagGroup::Election.help_heading())
            .requires_all(leader_election_if(election_is_optional)),
        bool_flag("strict_topology", "strict-topology")
            .help("Create a volume only in the topology of the selected node")
            .requires_all(leader_election_if(election_is_optional)),
        default_fstype,
        bool_flag("enable_capacity", "enable-capacity")
            .help("Publish the free capacity of each topology segment")
            .requires_all(leader_election_if(election_is_optional)),
        bool_flag("controller_publish_readonly", "controller-publish-readonly")
            .help("Mark a PV as read-only if the only access mode of its PVC is ReadOnlyMany")
            .requires_all(leader_election_if(election_is_optional)),
        extra_create_metadata,
        bool_flag("extra_modify_metadata", "extra-modify-metadata")
            .help("Pass the names of the PVC and the PV to ControllerModifyVolume")
            .requires_all(leader_election_if(election_is_optional)),
        flag_with_value("reconcile_sync", "reconcile-sync", "TIME")
            .help("Compare the VolumeAttachments with the driver's list of volumes this often")
            .default_value("1m")
            .value_parser(parse_duration)
            .requires_all(leader_election_if(election_is_optional)),
    ]
}

impl clap::Args for Options {
    fn group_id() -> Option<Id> {
        Some("controller-options".into())
    }

    fn augment_args(command: Command) -> Command {
        add_flag_group(command, Self::group_id(), general_flags(BinaryKind::Custom))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Options {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        parse_from_default(matches)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        if let Some(controllers) = matches.get_many("controllers") {
            self.controllers = controllers.copied().collect();
        }
        self.state_dir = flag_value(matches, "state_dir").or(self.state_dir.take());
        self.node_name = flag_value(matches, "node_name").or(self.node_name.take());
        self.pod_name = flag_value(matches, "pod_name").or(self.pod_name.take());
        self.pod_uid = flag_value(matches, "pod_uid").or(self.pod_uid.take());
        Ok(())
    }
}

impl clap::Args for ClusterOptions {
    fn group_id() -> Option<Id> {
        Some("cluster-options".into())
    }

    fn augment_args(command: Command) -> Command {
        add_flag_group(command, Self::group_id(), cluster_flags(BinaryKind::Custom))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ClusterOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        parse_from_default(matches)
    }

    #[expect(deprecated, reason = "existing drivers read these fields")]
    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for (id, field) in [
            ("leader_election", &mut self.leader_election),
            ("strict_topology", &mut self.strict_topology),
            ("enable_capacity", &mut self.enable_capacity),
            ("controller_publish_readonly", &mut self.controller_publish_readonly),
            ("extra_create_metadata", &mut self.extra_create_metadata),
            ("extra_modify_metadata", &mut self.extra_modify_metadata),
        ] {
            *field = flag_value(matches, id).unwrap_or(*field);
        }
        self.leader_election_namespace = flag_value(matches, "leader_election_namespace")
            .or(self.leader_election_namespace.take());
        self.default_fstype = flag_value(matches, "default_fstype").unwrap_or_default();
        self.reconcile_sync = flag_value(matches, "reconcile_sync").unwrap_or(self.reconcile_sync);
        Ok(())
    }
}

impl<const IS_SIDECAR: bool> clap::Args for ClusterFlags<IS_SIDECAR> {
    fn augment_args(command: Command) -> Command {
        let binary = if IS_SIDECAR { BinaryKind::Sidecar } else { BinaryKind::Agent };
        command.args(cluster_flags(binary))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const IS_SIDECAR: bool> FromArgMatches for ClusterFlags<IS_SIDECAR> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        parse_from_default(matches)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

/// Declares a flag that takes no value. The value parser is set explicitly, so that the
/// `csi-identity` CLI can recognize boolean flags before clap has filled in its defaults.
fn bool_flag(id: &'static str, long: &'static str) -> Arg {
    Arg::new(id).long(long).action(ArgAction::SetTrue).value_parser(clap::value_parser!(bool))
}

fn flag_with_value(id: &'static str, long: &'static str, value_name: &'static str) -> Arg {
    Arg::new(id).long(long).value_name(value_name).action(ArgAction::Set)
}

/// Adds flags to a command as one argument group. clap needs the group to flatten a type as an
/// `Option`.
fn add_flag_group(command: Command, id: Option<Id>, flags: Vec<Arg>) -> Command {
    let members = flags.iter().map(Arg::get_id);
    let group = id.map(|id| ArgGroup::new(id).multiple(true).args(members));
    command.groups(group).args(flags)
}

/// Creates the default options, and applies the parsed flags to them.
fn parse_from_default<T: Default + FromArgMatches>(matches: &ArgMatches) -> Result<T, clap::Error> {
    let mut options = T::default();
    options.update_from_arg_matches(matches)?;
    Ok(options)
}

/// Returns the value of a flag, or `None` if the flag has no value or this binary does not have the
/// flag.
fn flag_value<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Option<T> {
    matches.try_get_one(id).ok().flatten().cloned()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::error::ErrorKind;
    use clap::{CommandFactory, Parser};

    use super::*;

    #[derive(Debug, Parser)]
    #[command(no_binary_name = true, mut_args = |flag| flag.env(None))]
    struct CustomBinaryArgs {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        cluster: Option<ClusterOptions>,
    }

    fn parse(flags: &str) -> Result<CustomBinaryArgs, ErrorKind> {
        CustomBinaryArgs::try_parse_from(flags.split_whitespace()).map_err(|error| error.kind())
    }

    #[test]
    fn parsing_the_controller_flags_stores_each_value_in_the_matching_field_of_the_options() {
        CustomBinaryArgs::command().debug_assert();
        let flags = "--controllers=resizer,attacher --controllers=provisioner --state-dir=/state \
                     --node-name=node --pod-name=pod --pod-uid=uid";
        let CustomBinaryArgs { options, cluster } = parse(flags).unwrap();
        let expected = [Controller::Resizer, Controller::Attacher, Controller::Provisioner];
        assert_eq!(options.controllers, expected);
        assert_eq!(options.state_dir, Some("/state".into()));
        let names = [options.node_name, options.pod_name, options.pod_uid];
        assert_eq!(names.map(Option::unwrap), ["node", "pod", "uid"]);
        assert!(cluster.is_none());

        let flags = "--leader-election --leader-election-namespace=storage --strict-topology \
                     --enable-capacity --controller-publish-readonly --extra-modify-metadata \
                     --reconcile-sync=5s";
        let cluster = parse(flags).unwrap().cluster.unwrap();
        assert!(cluster.leader_election && cluster.strict_topology && cluster.enable_capacity);
        assert!(cluster.controller_publish_readonly && cluster.extra_modify_metadata);
        assert_eq!(cluster.leader_election_namespace.as_deref(), Some("storage"));
        assert_eq!(cluster.reconcile_sync, Duration::from_secs(5));
    }

    #[test]
    fn leader_election_flag_is_required_by_strict_topology_and_default_fstype_and_conflicts_with_state_dir()
     {
        for (flags, expected) in [
            ("--strict-topology", ErrorKind::MissingRequiredArgument),
            ("--default-fstype=xfs", ErrorKind::MissingRequiredArgument),
            ("--leader-election --state-dir=/state", ErrorKind::ArgumentConflict),
        ] {
            assert_eq!(parse(flags).unwrap_err(), expected, "{flags}");
        }
    }
}
