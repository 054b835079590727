//! Defines `--role` of `verify` and `explain`, and the line about the services that they leave out.

use clap::ValueEnum;
use csi_testkit::{Observation, Role};

/// The values of `--role`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum RoleArg {
    Node,
    Controller,
}

/// Returns the role of the socket at `--endpoint`. `has_whole_driver` says whether another flag
/// permits calls of all services.
pub(crate) fn resolve(flag: Option<RoleArg>, has_whole_driver: bool) -> Role {
    match flag {
        Some(RoleArg::Node) => Role::Node,
        Some(RoleArg::Controller) => Role::Controller,
        None if has_whole_driver => Role::Both,
        None => Role::Unknown,
    }
}

/// Returns why a command could not do its work if the socket lacks the service that `--role` names.
pub(crate) fn missing_service(flag: Option<RoleArg>, observation: &Observation) -> Option<String> {
    let socket = &observation.plugin;
    let (service, is_served) = match flag? {
        RoleArg::Node => ("Node", socket.node.is_served().max(socket.node_info.is_served())),
        RoleArg::Controller => ("Controller", socket.controller.is_served()),
    };
    (is_served == Some(false))
        .then(|| format!("the socket has no {service} service, which --role expects"))
}

/// Returns the last line of a report, which names the services that were not called with this role,
/// and the flags that test them.
pub(crate) fn uncalled_services(role: Role) -> Option<&'static str> {
    Some(match role {
        Role::Unknown => {
            "Not tested: the Node and Controller services. Add --role node or --role controller, \
             or --one-socket if this socket serves the whole driver."
        }
        Role::Node => "Not tested: the Controller service. Use --role controller on its socket.",
        Role::Controller => "Not tested: the Node service. Use --role node on its socket.",
        Role::Both => return None,
    })
}
