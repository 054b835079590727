//! Rules about the capabilities that a driver declares, and whether the driver has them.

use std::collections::BTreeSet;

use csi_proto::csi::v1::controller_service_capability::Type as ControllerType;
use csi_proto::csi::v1::controller_service_capability::rpc::Type as ControllerRpc;
use csi_proto::csi::v1::node_service_capability::Type as NodeType;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;
use csi_proto::csi::v1::plugin_capability::Type;
use csi_proto::csi::v1::plugin_capability::service::Type as Service;
use csi_proto::csi::v1::plugin_capability::volume_expansion::Type as Expansion;
use csi_proto::csi::v1::{GetPluginCapabilitiesResponse, PluginCapability};

use super::RuleTest::{EachSocket, FirstCalls, NodeSocket, WholeDriver};
use super::Severity::{Advice, Breaks, Must};
use super::process::{expect_same_after_restart, restart_record};
use super::{
    NEEDS_ALL_SOCKETS, Problem, Rule, RuleResult, expect_no_failure, expect_unchanged, failed,
    fails_if, is_error_or_abort, is_implemented, not_tested, on_each_socket, on_socket,
    process_record, separate_controller_socket, skip_if_call_was_aborted,
    skip_if_service_is_unused, skip_if_unimplemented, skip_without_validation,
};
use crate::observation::{Answers, Observation, Socket};
use crate::verify::Profile::{Kubernetes, Nomad};

pub(super) static RULES: &[Rule] = &[
    Rule {
        id: "CSI-ID-030",
        title: "Each capability has a type",
        severity: Advice,
        source: "csi.proto, PluginCapability",
        reason: "An entry without a type means nothing, and csi-sanity fails.",
        fix: "Set the type of each capability. An unset type appears as UNKNOWN.",
        test: FirstCalls(|socket| {
            let capabilities = &socket.capabilities.first()?.capabilities;
            let empty = capabilities.iter().any(has_no_type);
            fails_if!(empty, "GetPluginCapabilities has an entry without a type")
        }),
    },
    Rule {
        id: "CSI-ID-031",
        title: "Each Controller and Node capability is defined in CSI 1.14",
        severity: Advice,
        source: "csi.proto, ControllerServiceCapability and NodeServiceCapability",
        reason: "UNKNOWN has no meaning, and CSI has removed VOLUME_CONDITION (11 in the \
                 Controller service, 4 in the Node service). Current callers ignore these values.",
        fix: "Leave out the capability. Report the health of volumes with GET_VOLUME_HEALTH.",
        test: EachSocket(expect_defined_service_capabilities),
    },
    Rule {
        id: "CSI-ID-032",
        title: "Each capability is defined in CSI 1.14",
        severity: Advice,
        source: "csi.proto, PluginCapability",
        reason: "No known caller reads this capability, and csi-sanity fails. A newer \
                 specification may define it.",
        fix: "Use the constants that are generated from csi.proto.",
        test: FirstCalls(|socket| {
            let capabilities = &socket.capabilities.first()?.capabilities;
            let found = capabilities
                .iter()
                .find(|capability| is_undefined(capability))
                .map(capability_name);
            fails_if!(found.is_some(), "the driver declares {}", found.unwrap_or_default())
        }),
    },
    Rule {
        id: "CSI-ID-033",
        title: "No capability is listed twice",
        severity: Advice,
        source: "csi.proto, PluginCapability",
        reason: "Duplicates are harmless, but often mean that the driver appends to the same list \
                 in each call.",
        fix: "Build the list once, when the driver starts.",
        test: FirstCalls(|socket| {
            let capabilities = &socket.capabilities.first()?.capabilities;
            let different: BTreeSet<_> = capabilities.iter().map(capability_name).collect();
            let all = capabilities.len();
            let different = different.len();
            fails_if!(
                different < all,
                "the driver lists {all} capabilities, of which only {different} are different"
            )
        }),
    },
    Rule {
        id: "CSI-ID-035",
        title: "The capabilities do not change",
        severity: Must,
        source: "CSI specification, GetPluginCapabilities",
        reason: "Callers read the capabilities once, at startup. Their behaviour would depend on \
                 when they started.",
        fix: "Build the list when the driver starts, regardless of the state of the storage \
              system.",
        test: WholeDriver(|observation| {
            on_each_socket(observation, |socket| {
                expect_unchanged(&socket.capabilities, capability_list)
            })?;
            let Ok(after) = process_record(observation).and_then(restart_record) else {
                return Ok(());
            };
            expect_same_after_restart(
                &observation.plugin.capabilities,
                &after.socket.capabilities,
                capability_list,
            )
        }),
    },
    Rule {
        id: "CSI-ID-036",
        title: "The node and controller instances declare the same capabilities",
        severity: Must,
        source: "CSI specification, GetPluginCapabilities",
        reason: "A caller may ask any instance. If the node instance does not declare \
                 CONTROLLER_SERVICE, Nomad uses no controller.",
        fix: "Use the same list in both binaries. It must cover what all instances serve together.",
        test: WholeDriver(|observation| {
            let controller = separate_controller_socket(observation)?;
            if observation.plugin.info.first()?.vendor_version
                != controller.info.first()?.vendor_version
            {
                return not_tested("the two instances have different versions");
            }
            let node = capability_list(observation.plugin.capabilities.first()?);
            let controller = capability_list(controller.capabilities.first()?);
            fails_if!(
                node != controller,
                "the node instance declares {node}, but the controller instance declares \
                 {controller}"
            )
        }),
    },
    Rule {
        id: "CSI-ID-038",
        title: "GetPluginInfo and GetPluginCapabilities always work",
        severity: Breaks(&[Kubernetes]),
        source: "csi-lib-utils 0.24",
        reason: "A sidecar exits if its call fails, and its container restarts.",
        fix: "Return both responses from memory.",
        test: EachSocket(|socket| {
            skip_if_call_was_aborted(socket)?;
            socket.info.first()?;
            socket.capabilities.first()?;
            expect_no_failure(socket.info.failures().chain(socket.capabilities.failures()), |_| {
                true
            })
        }),
    },
    Rule {
        id: "CSI-ID-040",
        title: "CONTROLLER_SERVICE is declared only if the driver has a Controller service",
        severity: Must,
        source: "csi.proto, PluginCapability.Service",
        reason: "external-provisioner, external-attacher and external-resizer call the Controller \
            service and exit.",
        fix: "Register the Controller service on the gRPC server, or do not declare it.",
        test: WholeDriver(|observation| {
            expect_served_if_declared(observation, Service::ControllerService, |socket| {
                is_implemented(&socket.controller)
            })
        }),
    },
    Rule {
        id: "CSI-ID-041",
        title: "A Controller service is declared",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "external-provisioner, external-attacher, external-resizer, Nomad",
        reason: "Callers ignore the service. Volumes are not created, and they appear attached \
                 when they are not.",
        fix: "Return CONTROLLER_SERVICE from GetPluginCapabilities.",
        test: EachSocket(|socket| {
            expect_declared_if_served(&socket.controller, socket, Service::ControllerService)
        }),
    },
    Rule {
        id: "CSI-ID-042",
        title: "GROUP_CONTROLLER_SERVICE is declared only if the driver has a GroupController \
                service",
        severity: Must,
        source: "csi.proto, PluginCapability.Service",
        reason: "Volume group snapshots fail.",
        fix: "Register the GroupController service on the gRPC server, or do not declare it.",
        test: WholeDriver(|observation| {
            expect_served_if_declared(observation, Service::GroupControllerService, |socket| {
                is_implemented(&socket.group_controller)
            })
        }),
    },
    Rule {
        id: "CSI-ID-043",
        title: "A GroupController service is declared",
        severity: Advice,
        source: "CSI specification, GetPluginCapabilities",
        reason: "Kubernetes works without it, but other orchestrators may not use the service.",
        fix: "Return GROUP_CONTROLLER_SERVICE from GetPluginCapabilities.",
        test: EachSocket(|socket| {
            expect_declared_if_served(
                &socket.group_controller,
                socket,
                Service::GroupControllerService,
            )
        }),
    },
    Rule {
        id: "CSI-ID-044",
        title: "SNAPSHOT_METADATA_SERVICE is declared only if the driver has a SnapshotMetadata \
                service",
        severity: Must,
        source: "csi.proto, PluginCapability.Service",
        reason: "external-snapshot-metadata starts, but all its calls return UNIMPLEMENTED.",
        fix: "Register the SnapshotMetadata service on the gRPC server, or do not declare it.",
        test: WholeDriver(|observation| {
            expect_served_if_declared(observation, Service::SnapshotMetadataService, |socket| {
                is_implemented(&socket.snapshot_metadata)
            })
        }),
    },
    Rule {
        id: "CSI-ID-045",
        title: "A SnapshotMetadata service is declared",
        severity: Breaks(&[Kubernetes]),
        source: "external-snapshot-metadata",
        reason: "external-snapshot-metadata does not start.",
        fix: "Return SNAPSHOT_METADATA_SERVICE from GetPluginCapabilities.",
        test: EachSocket(|socket| {
            expect_declared_if_served(
                &socket.snapshot_metadata,
                socket,
                Service::SnapshotMetadataService,
            )
        }),
    },
    Rule {
        id: "CSI-ID-046",
        title: "A driver with topology declares VOLUME_ACCESSIBILITY_CONSTRAINTS",
        severity: Must,
        source: "csi.proto, NodeGetInfoResponse.accessible_topology",
        reason: "Volumes get no node affinity, so pods start on nodes that cannot reach them.",
        fix: "Return VOLUME_ACCESSIBILITY_CONSTRAINTS from GetPluginCapabilities. If no PV \
            uses the topology, NodeGetInfo may return no topology instead.",
        test: NodeSocket(|socket| {
            let declared = socket.capabilities.declares(Service::VolumeAccessibilityConstraints)?;
            let topology = &socket.node_info.first()?.accessible_topology;
            let segments = topology.as_ref().map_or(0, |topology| topology.segments.len());
            fails_if!(
                segments > 0 && !declared,
                "NodeGetInfo has {segments} topology segments, but the capability is missing"
            )
        }),
    },
    Rule {
        id: "CSI-ID-047",
        title: "A driver that declares VOLUME_ACCESSIBILITY_CONSTRAINTS has a topology",
        severity: Advice,
        source: "external-provisioner, topology.go",
        reason: "With its default flags, external-provisioner creates no volumes: \"no topology \
            key found\".",
        fix: "Return accessible_topology from NodeGetInfo, remove the capability, or run the \
              provisioner with --feature-gates=Topology=false.",
        test: NodeSocket(|socket| {
            let declared = socket.capabilities.declares(Service::VolumeAccessibilityConstraints)?;
            let topology = &socket.node_info.first()?.accessible_topology;
            let empty = topology.as_ref().is_none_or(|topology| topology.segments.is_empty());
            fails_if!(declared && empty, "NodeGetInfo returns no topology")
        }),
    },
    Rule {
        id: "CSI-ID-048",
        title: "A driver that declares ONLINE expansion can expand volumes",
        severity: Must,
        source: "csi.proto, PluginCapability.VolumeExpansion",
        reason: "Users expect to expand volumes that are in use, but neither service can expand a \
                 volume.",
        fix: "Declare EXPAND_VOLUME in the Controller or Node service, or do not declare ONLINE.",
        test: WholeDriver(|observation| {
            if !observation.plugin.capabilities.declares_expansion(Expansion::Online)? {
                return Ok(());
            }
            let node =
                observation.plugin.node.declares(NodeRpc::ExpandVolume).map_err(Problem::from);
            let controller = controller_can_expand(observation);
            if node == Ok(true) || controller == Ok(true) {
                return Ok(());
            }
            fails_if!(!node? && !controller?, "neither Controller nor Node declares EXPAND_VOLUME")
        }),
    },
    Rule {
        id: "CSI-ID-049",
        title: "A driver that declares OFFLINE expansion can expand volumes in its Controller \
                service",
        severity: Must,
        source: "csi.proto, PluginCapability.VolumeExpansion",
        reason: "Only the Controller service can expand a volume that no node uses.",
        fix: "Declare EXPAND_VOLUME in the Controller service, or declare ONLINE instead of \
              OFFLINE.",
        test: WholeDriver(|observation| {
            if !observation.plugin.capabilities.declares_expansion(Expansion::Offline)? {
                return Ok(());
            }
            fails_if!(
                !controller_can_expand(observation)?,
                "the Controller service does not declare EXPAND_VOLUME"
            )
        }),
    },
    Rule {
        id: "CSI-ID-052",
        title: "ControllerGetCapabilities does not fail",
        severity: Breaks(&[Kubernetes]),
        source: "external-provisioner, external-attacher, external-resizer, external-snapshotter",
        reason: "The sidecars call it at startup, and exit if it fails.",
        fix: "Return the list from memory.",
        test: WholeDriver(|observation| {
            on_socket(observation.controller_socket(), |socket| {
                skip_if_unimplemented(&socket.controller)?;
                skip_if_service_is_unused(
                    observation,
                    &socket.controller,
                    &socket.with_secret,
                    &socket.node_info,
                )?;
                expect_no_failure(socket.controller.failures(), is_error_or_abort)
            })
        }),
    },
    Rule {
        id: "CSI-ID-053",
        title: "Declared storage RPCs are implemented",
        severity: Must,
        source: "CSI specification, Controller Service RPC and Node Service RPC",
        reason: "Orchestrators call the RPC because of the capability, and each call fails.",
        fix: "Implement the RPC, or do not declare its capability.",
        test: EachSocket(|socket| {
            if socket.declared_rpcs.is_empty() {
                return not_tested("needs --empty-requests, and a driver with storage RPCs");
            }
            for (capability, record) in &socket.declared_rpcs {
                let rpc = record.name();
                fails_if!(
                    !is_implemented(record)?,
                    "{capability} is declared, but {rpc} is not implemented"
                )?;
            }
            Ok(())
        }),
    },
    Rule {
        id: "CSI-ID-057",
        title: "A Controller service implements ValidateVolumeCapabilities",
        severity: Must,
        source: "CSI specification, ValidateVolumeCapabilities",
        reason: "This RPC needs no capability, so callers expect every Controller service to \
                 implement it.",
        fix: "Implement ValidateVolumeCapabilities. Return NOT_FOUND if the volume does not exist.",
        test: EachSocket(|socket| {
            skip_without_validation(socket)?;
            fails_if!(
                socket.with_secret.is_served() == Some(false),
                "ValidateVolumeCapabilities is not implemented"
            )
        }),
    },
];

/// Returns the name that a plugin capability has in csi.proto. An undefined or missing type gives
/// `UNKNOWN` with its number, such as `UNKNOWN(0)`.
fn capability_name(capability: &PluginCapability) -> String {
    let (name, number) = match &capability.r#type {
        Some(Type::Service(service)) => (service.r#type().as_str_name(), service.r#type),
        Some(Type::VolumeExpansion(expansion)) => {
            (expansion.r#type().as_str_name(), expansion.r#type)
        }
        None => ("UNKNOWN", 0),
    };
    if name == "UNKNOWN" { format!("UNKNOWN({number})") } else { name.to_owned() }
}

/// Fails the rule if the Controller service or the Node service declares a capability that CSI does
/// not define.
fn expect_defined_service_capabilities(socket: &Socket) -> RuleResult {
    /// The protobuf number that the capability VOLUME_CONDITION had in the Controller service,
    /// before the CSI specification removed that capability.
    const CONTROLLER_VOLUME_CONDITION: i32 = 11;
    const NODE_VOLUME_CONDITION: i32 = 4;

    if socket.node.first().is_err() {
        socket.controller.first()?;
    }
    let describe = |service: &str, number: i32, volume_condition: i32| {
        if number == volume_condition {
            format!("{service} declares VOLUME_CONDITION, which CSI has removed")
        } else {
            format!("{service} declares UNKNOWN({number})")
        }
    };
    let mut undefined = Vec::new();
    if let Some(response) = socket.controller.good().next() {
        for capability in &response.capabilities {
            let number = capability.r#type.map_or(0, |ControllerType::Rpc(rpc)| rpc.r#type);
            if number == 0 || ControllerRpc::try_from(number).is_err() {
                undefined.push(describe("Controller", number, CONTROLLER_VOLUME_CONDITION));
            }
        }
    }
    if let Some(response) = socket.node.good().next() {
        for capability in &response.capabilities {
            let number = capability.r#type.map_or(0, |NodeType::Rpc(rpc)| rpc.r#type);
            if number == 0 || NodeRpc::try_from(number).is_err() {
                undefined.push(describe("Node", number, NODE_VOLUME_CONDITION));
            }
        }
    }
    fails_if!(!undefined.is_empty(), "{}", undefined.join(", "))
}

/// Whether the type of a plugin capability is missing, or has protobuf's default value 0.
fn has_no_type(capability: &PluginCapability) -> bool {
    match &capability.r#type {
        Some(Type::Service(service)) => service.r#type == 0,
        Some(Type::VolumeExpansion(expansion)) => expansion.r#type == 0,
        None => true,
    }
}

/// Whether a plugin capability has a number that the CSI specification does not define.
fn is_undefined(capability: &PluginCapability) -> bool {
    match &capability.r#type {
        Some(Type::Service(service)) => Service::try_from(service.r#type).is_err(),
        Some(Type::VolumeExpansion(expansion)) => Expansion::try_from(expansion.r#type).is_err(),
        None => false,
    }
}

/// Returns the names of all declared capabilities as one sorted list, so that two responses can be
/// compared.
fn capability_list(response: &GetPluginCapabilitiesResponse) -> String {
    let names: BTreeSet<_> = response.capabilities.iter().map(capability_name).collect();
    format!("[{}]", Vec::from_iter(names).join(", "))
}

/// Fails the rule if the driver declares a service, but the controller's socket does not serve it.
fn expect_served_if_declared(
    observation: &Observation,
    service: Service,
    is_served: fn(&Socket) -> Result<bool, Problem>,
) -> RuleResult {
    if !observation.plugin.capabilities.declares(service)? {
        return Ok(());
    }
    on_socket(observation.controller_socket(), |socket| {
        if is_served(socket)? {
            return Ok(());
        }
        if !observation.is_controller_socket_known() {
            return not_tested(NEEDS_ALL_SOCKETS);
        }
        let service = service.as_str_name();
        failed(format!("{service} is declared, but the controller's socket lacks the service"))
    })
}

/// Fails the rule if the socket implements the RPC in `record`, but does not declare that RPC's
/// service.
fn expect_declared_if_served<T>(
    record: &Answers<T>,
    socket: &Socket,
    service: Service,
) -> RuleResult {
    if service != Service::ControllerService
        && !record.was_called()
        && !socket.capabilities.declares(service)?
    {
        return not_tested(
            "needs --command and the controller's socket, to call undeclared services",
        );
    }
    if !is_implemented(record)? {
        let service = record.rpc.split('/').next().unwrap_or_default();
        return not_tested(format!("the socket has no {service} service"));
    }
    let declared = socket.capabilities.declares(service)?;
    let rpc = record.name();
    let service = service.as_str_name();
    fails_if!(!declared, "{rpc} is implemented, but {service} is not declared")
}

/// Whether the driver's Controller service declares EXPAND_VOLUME. Returns [`Problem::NotTested`]
/// if that service may be on a socket that was not observed.
fn controller_can_expand(observation: &Observation) -> Result<bool, Problem> {
    let controller = &observation.controller_socket().controller;
    is_implemented(controller)?;
    match controller.declares(ControllerRpc::ExpandVolume) {
        Ok(can_expand) => Ok(can_expand),
        Err(_) if observation.is_controller_socket_known() => Ok(false),
        Err(_) => Err(Problem::NotTested(NEEDS_ALL_SOCKETS.to_owned())),
    }
}
