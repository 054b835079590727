//! Predicts how each caller of a driver reacts to its responses. A caller is a CSI client: the
//! kubelet, a sidecar, Nomad or the command line client `csc`.
//!
//! Each prediction checks the responses in the order in which the caller makes its calls, and
//! applies the caller's timeouts. A caller that needs a response which was not recorded gets no
//! prediction.

use std::fmt;
use std::time::Duration;

use csi_identity::{PluginName, check_node, reserved_labels};
use csi_proto::csi::v1::controller_service_capability::rpc::Type as ControllerRpc;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;
use csi_proto::csi::v1::plugin_capability::service::Type as Service;
use tonic::Code;

use crate::observation::{Answers, Failure, NoAnswer, Observation, Socket};

/// The predicted reaction of one CSI client, such as a sidecar or the kubelet, to a driver.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The name of the CSI client, such as `external-provisioner`.
    pub name: &'static str,
    /// Whether the CSI client works with the driver, or how the client fails.
    pub outcome: Outcome,
    /// The explanation for the user: what the CSI client does, and why.
    pub text: String,
}

/// A CSI client whose reaction cannot be predicted, because it needs a call that was not made or
/// that the driver did not survive.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UntestedCaller {
    /// The name of the CSI client, such as `external-provisioner`.
    pub name: &'static str,
    /// The explanation for the user.
    pub reason: String,
}

/// Whether a CSI client, such as a sidecar, works with a driver, and how the client fails
/// otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The CSI client, such as a sidecar, works normally with the driver.
    Works,
    /// The CSI client, such as a sidecar, retries until the driver's response changes.
    Waits,
    /// The CSI client, such as a sidecar, exits.
    Exits,
    /// The CSI client, such as a sidecar, keeps running, but its operations fail.
    Fails,
    /// The CSI client, such as livenessprobe, causes a restart of the driver.
    Restarts,
    /// The CSI client, such as a sidecar, has nothing to do for this driver.
    NotNeeded,
}

/// The predicted reaction of one CSI client, such as a sidecar. `Ok` describes what the client does
/// if the driver's responses pass all its checks.
type Reaction = Result<&'static str, EarlyOutcome>;

/// A function that predicts how one CSI client, such as a sidecar, reacts to the recorded responses
/// of a driver.
type PredictReaction = fn(&Socket) -> Reaction;

/// The predicted outcome for a CSI client, such as a sidecar, that does not reach its normal
/// operation, for example because it exits or is not needed.
#[derive(Debug)]
struct EarlyOutcome {
    /// The outcome, or `None` if the recorded responses do not show it.
    outcome: Option<Outcome>,
    /// The explanation for the user: what the CSI client does, and why.
    text: String,
    /// Whether the reason for the outcome is that the driver's socket has no Controller service.
    lacks_controller_service: bool,
}

impl EarlyOutcome {
    fn new(outcome: Outcome, text: impl Into<String>) -> Self {
        Self { outcome: Some(outcome), text: text.into(), lacks_controller_service: false }
    }

    fn untested(reason: impl Into<String>) -> Self {
        Self { outcome: None, text: reason.into(), lacks_controller_service: false }
    }
}

/// The reason why a controller sidecar is not needed on a socket.
const NO_CONTROLLER: &str = "the socket has no Controller service";

/// Predicts how the kubelet, each sidecar and other CSI clients react to a driver that has only
/// this one socket. [`explain()`] instead assumes that a declared service that is missing here is
/// on another socket.
pub fn explain_complete(plugin: &Socket) -> Vec<Caller> {
    predict_callers(plugin, true).into_iter().flatten().collect()
}

/// Predicts how the kubelet, each sidecar and other CSI clients react to the responses of a driver.
/// The list lacks the [untested](UntestedCaller) clients, which [`explain_all`] includes.
pub fn explain(plugin: &Socket) -> Vec<Caller> {
    predict_callers(plugin, false).into_iter().flatten().collect()
}

/// Returns the prediction for each CSI client of the driver's main socket, or the reason why the
/// client has no prediction.
pub fn explain_all(observation: &Observation) -> Vec<Result<Caller, UntestedCaller>> {
    let must_have_controller =
        observation.controller.is_none() && observation.is_controller_socket_known();
    predict_callers(&observation.plugin, must_have_controller)
}

/// Predicts how the kubelet, each sidecar and other CSI clients react to a driver. If
/// `must_have_controller` is true, a declared Controller service cannot be on another socket, so
/// the clients that need the service exit if it is missing.
fn predict_callers(
    plugin: &Socket,
    must_have_controller: bool,
) -> Vec<Result<Caller, UntestedCaller>> {
    let is_controller_missing = must_have_controller
        && plugin.capabilities.declares(Service::ControllerService) == Ok(true);
    let callers: [(_, PredictReaction); 10] = [
        ("node-driver-registrar", node_driver_registrar),
        ("kubelet", kubelet),
        ("livenessprobe", livenessprobe),
        ("external-provisioner", provisioner),
        ("external-attacher", attacher),
        ("external-resizer", resizer),
        ("external-snapshotter", snapshotter),
        ("external-snapshot-metadata", snapshot_metadata),
        ("Nomad", nomad),
        ("csc", csc),
    ];
    let caller = |(name, predict): (_, PredictReaction)| {
        if let Some(end) = plugin.end() {
            return Err(UntestedCaller { name, reason: end.to_owned() });
        }
        let (outcome, text) = match predict(plugin) {
            Ok(text) => (Outcome::Works, text.to_owned()),
            Err(early) if early.lacks_controller_service && is_controller_missing => {
                (Outcome::Exits, format!("CONTROLLER_SERVICE is declared, but {NO_CONTROLLER}"))
            }
            Err(EarlyOutcome { outcome: Some(outcome), text, .. }) => (outcome, text),
            Err(EarlyOutcome { outcome: None, text, .. }) => {
                return Err(UntestedCaller { name, reason: text });
            }
        };
        Ok(Caller { name, outcome, text })
    };
    callers.map(caller).into()
}

/// Predicts whether node-driver-registrar can register the driver with the kubelet.
fn node_driver_registrar(plugin: &Socket) -> Reaction {
    only_needed_with_node(plugin)?;
    expect_name_within(plugin, 1)?;
    check_registration(plugin)
        .map_err(|reason| exits(format!("the kubelet refuses the driver: {reason}")))?;
    Ok("registers the driver with the kubelet")
}

/// Predicts whether the kubelet accepts the driver's registration.
fn kubelet(plugin: &Socket) -> Reaction {
    only_needed_with_node(plugin)?;
    check_registration(plugin)
        .map_err(|reason| fails(format!("does not register the driver: {reason}")))?;
    let labels = plugin.node_info.first().map(reserved_labels).unwrap_or_default().join(" ");
    if !labels.is_empty() {
        let text =
            format!("registers the driver if an administrator has labelled the Node with {labels}");
        return Err(EarlyOutcome::new(Outcome::Works, text));
    }
    Ok("registers the driver")
}

/// Checks what the kubelet and the API server check when a driver registers. The error is their
/// reason to refuse the driver.
fn check_registration(plugin: &Socket) -> Result<(), String> {
    let name = &plugin.info.first().map_err(|reason| reason.to_string())?.name;
    let node = plugin.node_info.first().map_err(|reason| reason.to_string())?;
    name.parse::<PluginName>().map_err(|error| error.to_string())?;
    check_node(node).map_err(|error| error.to_string())
}

/// Predicts whether livenessprobe reports the driver as healthy.
fn livenessprobe(plugin: &Socket) -> Reaction {
    expect_name_within(plugin, 60)?;
    let probe = response_within(3, &plugin.probe).map_err(|error| restarts(error.text))?;
    if probe.ready == Some(false) {
        return Err(restarts("Probe returns ready=false"));
    }
    Ok("reports the driver as healthy")
}

/// Predicts whether an upstream sidecar gets past its first step, in which it calls Probe until the
/// driver is ready. The error says whether the sidecar keeps waiting or exits.
fn wait_until_ready(plugin: &Socket) -> Result<(), EarlyOutcome> {
    let waits = |reason: String| {
        EarlyOutcome::new(Outcome::Waits, format!("retries every second: {reason}"))
    };
    match plugin.probe.first() {
        Ok(probe) if probe.ready == Some(false) => Err(waits("Probe returns ready=false".into())),
        Ok(_) => Ok(()),
        Err(reason) => match reason.failure {
            Failure::TimedOut(_) | Failure::Error { code: Code::DeadlineExceeded, .. } => {
                Err(waits(reason.to_string()))
            }
            _ => Err(reason.into()),
        },
    }
}

/// Predicts whether external-provisioner starts and creates volumes.
fn provisioner(plugin: &Socket) -> Reaction {
    only_needed_with_controller(plugin, &[ControllerRpc::CreateDeleteVolume])?;
    wait_until_ready(plugin)?;
    expect_name_within(plugin, 10)?;
    response_within(10, &plugin.capabilities)?;
    response_within(10, &plugin.controller)?;
    if !plugin.capabilities.declares(Service::ControllerService)? {
        return Err(fails("creates no volumes: CONTROLLER_SERVICE is not declared"));
    }
    let has_topology = plugin.node_info.first().is_ok_and(|node| {
        node.accessible_topology.as_ref().is_some_and(|topology| !topology.segments.is_empty())
    });
    let declares_topology =
        plugin.capabilities.declares(Service::VolumeAccessibilityConstraints)?;
    if declares_topology && plugin.node_info.first().is_ok() && !has_topology {
        return Ok("creates volumes only with --feature-gates=Topology=false, or with \
            --immediate-topology=false for Immediate binding: NodeGetInfo returns no topology");
    }
    if !declares_topology && has_topology {
        return Ok("creates volumes, but ignores the topology");
    }
    Ok("creates volumes")
}

/// Predicts whether external-attacher starts and attaches volumes.
fn attacher(plugin: &Socket) -> Reaction {
    only_needed_with_controller(plugin, &[])?;
    wait_until_ready(plugin)?;
    expect_name_within(plugin, 1)?;
    response_within(1, &plugin.capabilities)?;
    let can_attach = plugin.controller.declares(ControllerRpc::PublishUnpublishVolume);
    if !plugin.capabilities.declares(Service::ControllerService)? {
        if can_attach == Ok(true) {
            return Err(fails("does not attach volumes: CONTROLLER_SERVICE is not declared"));
        }
        return Ok("marks volumes as attached");
    }
    expect_one_second_in_total(&[plugin.capabilities.fastest(), plugin.controller.fastest()])?;
    Ok(if can_attach? { "attaches volumes" } else { "marks volumes as attached" })
}

/// Predicts whether external-resizer starts and expands or modifies volumes.
fn resizer(plugin: &Socket) -> Reaction {
    let node_expands = plugin.node.declares(NodeRpc::ExpandVolume) == Ok(true);
    let wanted = [ControllerRpc::ExpandVolume, ControllerRpc::ModifyVolume];
    let may_leave_it_to_node = node_expands || !plugin.node.was_called();
    only_needed_with_controller(plugin, if may_leave_it_to_node { &[] } else { &wanted })?;
    wait_until_ready(plugin)?;
    expect_name_within(plugin, 10)?;
    response_within(10, &plugin.capabilities)?;
    if !plugin.capabilities.declares(Service::ControllerService)? {
        return Err(exits("CONTROLLER_SERVICE is not declared"));
    }
    response_within(10, &plugin.controller)?;
    if plugin.controller.declares(ControllerRpc::ExpandVolume)? {
        Ok("expands volumes")
    } else if node_expands {
        Ok("leaves the expansion of volumes to the node")
    } else if plugin.controller.declares(ControllerRpc::ModifyVolume)? {
        Ok("modifies volumes")
    } else {
        Err(EarlyOutcome::untested("is needed only if the node plugin declares EXPAND_VOLUME"))
    }
}

/// Predicts whether external-snapshotter starts and takes snapshots.
fn snapshotter(plugin: &Socket) -> Reaction {
    only_needed_with_controller(plugin, &[ControllerRpc::CreateDeleteSnapshot])?;
    expect_name_within(plugin, 60)?;
    wait_until_ready(plugin)?;
    response_within(60, &plugin.controller)?;
    Ok("takes snapshots")
}

/// Predicts whether external-snapshot-metadata starts.
fn snapshot_metadata(plugin: &Socket) -> Reaction {
    let declared = plugin.capabilities.declares(Service::SnapshotMetadataService) != Ok(false);
    only_needed_if(declared, "SNAPSHOT_METADATA_SERVICE is not declared")?;
    untested_without(plugin, &plugin.controller)?;
    expect_name_within(plugin, 60)?;
    wait_until_ready(plugin)?;
    response_within(60, &plugin.capabilities)?;
    Ok("passes on snapshot metadata")
}

/// Predicts whether Nomad accepts the driver as healthy.
fn nomad(plugin: &Socket) -> Reaction {
    let has_controller =
        plugin.controller.was_called() && plugin.controller.is_served() != Some(false);
    let has_node = plugin.node_info.was_called() && plugin.node_info.is_served() != Some(false);
    let has_only_identity_calls = !plugin.controller.was_called() && !plugin.node_info.was_called();
    only_needed_if(
        has_controller || has_node || has_only_identity_calls,
        "found neither a Controller nor a Node service on the socket",
    )?;
    let probe = response_within(5, &plugin.probe).map_err(|error| restarts(error.text))?;
    if probe.ready == Some(false) {
        return Err(restarts("Probe returns ready=false for 30 seconds"));
    }
    expect_name_within(plugin, 1).map_err(|error| restarts(error.text))?;
    let unhealthy =
        |error: EarlyOutcome| fails(format!("reports the driver as unhealthy: {}", error.text));
    response_within(30, &plugin.capabilities).map_err(unhealthy)?;
    if has_only_identity_calls {
        return Err(EarlyOutcome::untested("needs --role, to call more services"));
    }
    if has_controller {
        response_within(30, &plugin.controller).map_err(unhealthy)?;
    }
    if has_node {
        if response_within(30, &plugin.node_info).map_err(unhealthy)?.node_id.is_empty() {
            return Err(unhealthy(exits("the node ID is empty")));
        }
        response_within(30, &plugin.node).map_err(unhealthy)?;
    }
    Ok("uses the driver")
}

/// Predicts the reaction of `csc`, the command line client of gocsi.
fn csc(plugin: &Socket) -> Reaction {
    response_within(60, &plugin.info)?;
    response_within(60, &plugin.capabilities)?;
    if response_within(60, &plugin.probe)?.ready.is_none() {
        return Err(exits("Probe does not set ready, which csc reads through a nil pointer"));
    }
    Ok("prints the responses")
}

/// Returns `Ok` if `is_needed` is true. Otherwise, this predicts that the sidecar or other CSI
/// client has nothing to do for the driver, with `otherwise` as the explanation.
fn only_needed_if(is_needed: bool, otherwise: &str) -> Result<(), EarlyOutcome> {
    if is_needed {
        return Ok(());
    }
    Err(EarlyOutcome::new(Outcome::NotNeeded, otherwise))
}

/// Makes no prediction if the socket's role has excluded the RPC of `record`. A driver that hangs
/// gets no such call either, but each client then fails at its Identity calls.
fn untested_without<T>(plugin: &Socket, record: &Answers<T>) -> Result<(), EarlyOutcome> {
    match record.first() {
        Err(reason) if !record.was_called() && !plugin.hangs() => {
            Err(EarlyOutcome::untested(reason.why_not_tested()))
        }
        _ => Ok(()),
    }
}

/// Returns `Ok` if the driver has a Node service. Otherwise, this predicts that the client is not
/// needed.
fn only_needed_with_node(plugin: &Socket) -> Result<(), EarlyOutcome> {
    untested_without(plugin, &plugin.node_info)?;
    only_needed_if(plugin.node_info.is_served() != Some(false), "the driver has no Node service")
}

/// Returns `Ok` if the driver has a Controller service with one of these capabilities. Otherwise,
/// this predicts that the sidecar is not needed. An empty list accepts any Controller service.
fn only_needed_with_controller(
    plugin: &Socket,
    capabilities: &[ControllerRpc],
) -> Result<(), EarlyOutcome> {
    untested_without(plugin, &plugin.controller)?;
    if plugin.controller.is_served() == Some(false) {
        let not_needed = EarlyOutcome::new(Outcome::NotNeeded, NO_CONTROLLER);
        return Err(EarlyOutcome { lacks_controller_service: true, ..not_needed });
    }
    let declared = |rpc: &ControllerRpc| plugin.controller.declares(*rpc) != Ok(false);
    let names: Vec<_> = capabilities.iter().map(ControllerRpc::as_str_name).collect();
    let otherwise = format!("the Controller service does not declare {}", names.join(" or "));
    only_needed_if(capabilities.is_empty() || capabilities.iter().any(declared), &otherwise)
}

/// Returns the first recorded response of an RPC. If the call failed, or if even the fastest call
/// took more than `seconds`, this instead predicts that the calling sidecar exits.
fn response_within<T>(seconds: u64, calls: &Answers<T>) -> Result<&T, EarlyOutcome> {
    let response = calls.first()?;
    let took = calls.fastest().unwrap_or_default();
    if took > Duration::from_secs(seconds) {
        return Err(exits(format!("{} takes {took:.1?}", calls.name())));
    }
    Ok(response)
}

/// Predicts that the calling sidecar exits unless GetPluginInfo returns a name within `seconds`.
fn expect_name_within(plugin: &Socket, seconds: u64) -> Result<(), EarlyOutcome> {
    let info = response_within(seconds, &plugin.info)?;
    if info.name.is_empty() { Err(exits("the name is empty")) } else { Ok(()) }
}

/// Predicts that the calling sidecar exits if these calls take more than one second together,
/// because the sidecar uses one timeout for all of them.
fn expect_one_second_in_total(calls: &[Option<Duration>]) -> Result<(), EarlyOutcome> {
    let took: Duration = calls.iter().flatten().sum();
    let slow = took > Duration::from_secs(1);
    if slow { Err(exits(format!("its first calls take {took:.1?}"))) } else { Ok(()) }
}

fn exits(reason: impl Into<String>) -> EarlyOutcome {
    EarlyOutcome::new(Outcome::Exits, reason)
}

fn fails(text: impl Into<String>) -> EarlyOutcome {
    EarlyOutcome::new(Outcome::Fails, text)
}

fn restarts(reason: impl Into<String>) -> EarlyOutcome {
    EarlyOutcome::new(Outcome::Restarts, reason)
}

impl From<NoAnswer<'_>> for EarlyOutcome {
    fn from(reason: NoAnswer<'_>) -> Self {
        exits(reason.to_string())
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Works => "works",
            Self::Waits => "waits",
            Self::Exits => "exits",
            Self::Fails => "fails",
            Self::Restarts => "restarts it",
            Self::NotNeeded => "not needed",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Exits, Fails, NotNeeded, Restarts, Waits, Works};
    use super::*;
    use crate::verify::tests::{
        SECOND, correct_driver, edit_responses, fail_calls, set_duration, set_node_id_length,
        undeclare_service,
    };

    #[test]
    fn explain_command_predicts_that_all_csi_clients_work_with_a_correct_driver() {
        for caller in explain(&correct_driver().plugin) {
            assert_eq!(caller.outcome, Works, "{caller:?}");
        }
    }

    #[test]
    fn explain_command_predicts_how_kubelet_and_sidecars_react_to_a_faulty_driver() {
        let cases: &[(_, fn(&mut Observation), _, _)] = &[
            ("node-driver-registrar", delay_plugin_info, Exits, "takes 2.0s"),
            (
                "node-driver-registrar",
                |observation| set_node_id_length(observation, 257),
                Exits,
                "refuses the driver",
            ),
            (
                "kubelet",
                |observation| set_node_id_length(observation, 257),
                Fails,
                "invalid node ID",
            ),
            ("kubelet", remove_node_service, NotNeeded, "no Node service"),
            (
                "livenessprobe",
                fail_probe_with_precondition,
                Restarts,
                "FAILED_PRECONDITION: no array",
            ),
            ("livenessprobe", set_not_ready, Restarts, "ready=false"),
            ("external-provisioner", set_not_ready, Waits, "retries every second"),
            (
                "external-provisioner",
                |observation| undeclare_service(observation, 1),
                Fails,
                "creates no volumes",
            ),
            (
                "external-provisioner",
                |observation| undeclare_service(observation, 2),
                Works,
                "ignores the topology",
            ),
            (
                "external-provisioner",
                remove_topology,
                Works,
                "only with --feature-gates=Topology=false",
            ),
            (
                "external-attacher",
                |observation| undeclare_service(observation, 1),
                Fails,
                "does not attach volumes",
            ),
            ("external-attacher", delay_capability_calls, Exits, "take 1."),
            (
                "external-resizer",
                |observation| undeclare_service(observation, 1),
                Exits,
                "CONTROLLER_SERVICE",
            ),
            ("external-resizer", clear_controller_capabilities, Works, "leaves the expansion"),
            (
                "external-snapshotter",
                clear_controller_capabilities,
                NotNeeded,
                "CREATE_DELETE_SNAPSHOT",
            ),
            ("external-snapshotter", fail_probe_with_precondition, Exits, "FAILED_PRECONDITION"),
            (
                "external-snapshot-metadata",
                |observation| undeclare_service(observation, 4),
                NotNeeded,
                "is not declared",
            ),
            ("Nomad", set_not_ready, Restarts, "ready=false"),
            ("Nomad", |observation| set_node_id_length(observation, 0), Fails, "unhealthy"),
            ("csc", unset_ready, Exits, "nil pointer"),
        ];
        for (name, add_fault, outcome, text) in cases {
            let mut observation = correct_driver();
            add_fault(&mut observation);
            let callers = explain(&observation.plugin);
            let caller = callers.iter().find(|caller| caller.name == *name).unwrap();
            assert_eq!(caller.outcome, *outcome, "{caller:?}");
            assert!(caller.text.contains(text), "{caller:?}");
        }
    }

    #[test]
    fn explain_command_predicts_a_provisioner_exit_if_the_declared_controller_service_is_unimplemented()
     {
        let mut observation = correct_driver();
        fail_calls(&mut observation.plugin.controller, Code::Unimplemented, "");
        let outcome = |callers: Vec<Caller>| callers[3].outcome;
        assert_eq!(outcome(explain(&observation.plugin)), NotNeeded);
        assert_eq!(outcome(explain_complete(&observation.plugin)), Exits);
    }

    fn delay_plugin_info(observation: &mut Observation) {
        set_duration(&mut observation.plugin.info, SECOND * 2);
    }

    fn delay_capability_calls(observation: &mut Observation) {
        set_duration(&mut observation.plugin.capabilities, SECOND / 2);
        set_duration(&mut observation.plugin.controller, SECOND * 3 / 4);
    }

    fn remove_node_service(observation: &mut Observation) {
        fail_calls(&mut observation.plugin.node_info, Code::Unimplemented, "");
    }

    fn remove_topology(observation: &mut Observation) {
        edit_responses(&mut observation.plugin.node_info, |response| {
            response.accessible_topology = None;
        });
    }

    fn clear_controller_capabilities(observation: &mut Observation) {
        edit_responses(&mut observation.plugin.controller, |response| {
            response.capabilities.clear();
        });
    }

    fn fail_probe_with_precondition(observation: &mut Observation) {
        fail_calls(&mut observation.plugin.probe, Code::FailedPrecondition, "no array");
    }

    fn set_not_ready(observation: &mut Observation) {
        edit_responses(&mut observation.plugin.probe, |response| response.ready = Some(false));
    }

    fn unset_ready(observation: &mut Observation) {
        edit_responses(&mut observation.plugin.probe, |response| response.ready = None);
    }
}
