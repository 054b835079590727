//! Tests each rule for a driver's responses with an observation that breaks the rule.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use csi_proto::csi::v1::controller_service_capability as controller;
use csi_proto::csi::v1::controller_service_capability::rpc::Type as ControllerRpc;
use csi_proto::csi::v1::node_service_capability as node;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;
use csi_proto::csi::v1::plugin_capability::volume_expansion::Type as Expansion;
use csi_proto::csi::v1::plugin_capability::{Service, Type, VolumeExpansion};
use csi_proto::csi::v1::{
    ControllerGetCapabilitiesResponse, ControllerServiceCapability, GetPluginCapabilitiesResponse,
    GetPluginInfoResponse, NodeGetCapabilitiesResponse, NodeGetInfoResponse, NodeServiceCapability,
    PluginCapability, ProbeResponse, Topology,
};
use tonic::Code;

use super::{Problem, Profile, RULES, Report};
use crate::observation::{
    Answers, Call, Failure, MARKER_SECRET, Observation, Process, Restart, Socket,
};

#[test]
fn a_correct_driver_passes_all_rules() {
    let mut seen = correct_driver();
    let two_sockets = ["CSI-ID-027", "CSI-ID-036"];
    assert_eq!(rules_with_problem(&seen, |problem| matches!(problem, Problem::Failed(_))), [""; 0]);
    assert_eq!(
        rules_with_problem(&seen, |problem| matches!(problem, Problem::NotTested(_))),
        two_sockets
    );
    seen.controller = Some(seen.plugin.clone());
    assert_eq!(rules_with_problem(&seen, |_| true), [""; 0]);
}

#[test]
fn a_driver_that_did_not_start_passes_no_rule() {
    let mut seen = correct_driver();
    seen.plugin = Socket::new(Path::new("/run/csi/csi.sock"));
    seen.plugin.unusable = Some("the plugin did not start".into());
    seen.process = Some(Err("exit status: 3".into()));
    let mut report = Report::new(&seen, Profile::Kubernetes);
    assert_eq!(report.rows.iter().filter(|row| row.result.is_ok()).count(), 0, "{report}");
    report.rows.retain(|row| row.rule.id == "CSI-ID-003");
    assert!(!report.passed());
    assert_eq!(
        rules_with_problem(&seen, |problem| matches!(problem, Problem::Failed(_))),
        ["CSI-ID-170"]
    );
}

#[test]
fn each_fault_fails_its_own_rule_and_no_other_rule() {
    for (id, add_fault) in FAULTS {
        let mut seen = correct_driver();
        add_fault(&mut seen);
        if *id != "CSI-ID-176" {
            let plugin = seen.plugin.clone();
            if let Some(Ok(Process { restart: Ok(restart), .. })) = &mut seen.process {
                restart.socket = plugin;
            }
        }
        let failed = rules_with_problem(&seen, |problem| matches!(problem, Problem::Failed(_)));
        assert_eq!(failed, [*id], "{}", Report::new(&seen, Profile::Kubernetes));
    }
    // Every rule needs a fault. This comparison also fails if two rules have the same ID.
    let mut with_fault: Vec<_> = FAULTS.iter().map(|(id, _)| *id).collect();
    let mut rules: Vec<_> = RULES.iter().flat_map(|(_, it)| *it).map(|rule| rule.id).collect();
    with_fault.sort_unstable();
    with_fault.dedup();
    rules.sort_unstable();
    assert_eq!(rules, with_fault);
}

#[test]
fn capabilities_that_change_after_a_restart_fail_the_driver() {
    let mut seen = correct_driver();
    edit_restart(&mut seen, |it| {
        edit_responses(&mut it.socket.capabilities, |it| it.capabilities.clear());
    });
    assert_eq!(rules_with_problem(&seen, |_| true), ["CSI-ID-027", "CSI-ID-035", "CSI-ID-036"]);
}

#[test]
fn with_two_sockets_each_service_is_checked_only_on_its_own_socket() {
    let failed = |seen: &Observation| {
        rules_with_problem(seen, |problem| matches!(problem, Problem::Failed(_)))
    };
    let mut node = correct_driver();
    let mut controller = correct_driver();
    fail_calls(&mut node.plugin.controller, Code::Internal, "nil pointer dereference");
    fail_calls(&mut controller.plugin.node_info, Code::Internal, "nil pointer dereference");
    for alone in [&node, &controller] {
        assert_eq!(failed(alone).len(), 1);
        assert_eq!(failed(&Observation { complete: false, ..alone.clone() }), [""; 0]);
    }
    fail_calls(&mut node.plugin.with_secret, Code::Unimplemented, "");
    let swapped = Observation { controller: Some(node.plugin.clone()), ..controller.clone() };
    assert_eq!(failed(&swapped), ["CSI-ID-052", "CSI-ID-057", "CSI-ID-089"]);
    assert_eq!(failed(&Observation { controller: Some(controller.plugin), ..node }), [""; 0]);
}

#[test]
fn the_report_names_the_removed_capability_volume_condition() {
    let mut seen = correct_driver();
    FAULTS.iter().find(|(id, _)| *id == "CSI-ID-031").unwrap().1(&mut seen);
    assert!(
        Report::new(&seen, Profile::Kubernetes)
            .to_string()
            .contains("Node declares VOLUME_CONDITION")
    );
}

#[test]
fn the_directory_mode_is_ignored_for_a_socket_in_an_empty_dir_volume() {
    let pod = tempfile::tempdir().unwrap();
    for (name, counts) in [("kubernetes.io~empty-dir/socket", false), ("socket", true)] {
        let directory = pod.path().join(name);
        std::fs::create_dir_all(&directory).unwrap();
        assert_eq!(Socket::new(&directory.join("csi.sock")).directory_mode.is_some(), counts);
    }
}

#[test]
fn reports_escape_special_characters_in_the_driver_name() {
    let mut seen = correct_driver();
    seen.process = None;
    set_name(&mut seen, "\x1b<a&|b>.io");
    let report = Report::new(&seen, Profile::Kubernetes);
    assert!(!report.passed());
    let text = report.to_string();
    assert!(text.starts_with(r"\u{1b}<a&|b>.io 1.2.3 at /run/csi/csi.sock: failed (1 M"), "{text}");
    assert!(report.markdown().contains(r"\\u{1b}\<a\&\|b\>.io"));
    let junit = report.junit();
    assert!(junit.contains(r#"failures="1" skipped="12""#), "{junit}");
    assert!(junit.contains(r"\u{1b}&lt;a&amp;|b&gt;.io"), "{junit}");
    assert_eq!(report.json()["passed"], false);
}

/// Returns the IDs of the rules that have a problem for which `is_wanted` returns true.
fn rules_with_problem(seen: &Observation, is_it: fn(&Problem) -> bool) -> Vec<&'static str> {
    let rows = Report::new(seen, Profile::Kubernetes).rows.into_iter();
    rows.filter(|row| row.result.as_ref().is_err_and(is_it)).map(|row| row.rule.id).collect()
}

/// A function that changes the observation of a correct driver so that it shows one fault.
type AddFault = fn(&mut Observation);

/// The ID of each rule, with a change to the observation that breaks only that rule.
const FAULTS: &[(&str, AddFault)] = &[
    ("CSI-ID-001", |seen| fail_calls(&mut seen.plugin.info, Code::Unimplemented, "")),
    ("CSI-ID-002", |seen| fail_calls(&mut seen.plugin.capabilities, Code::Unimplemented, "")),
    ("CSI-ID-003", |seen| fail_calls(&mut seen.plugin.probe, Code::Unimplemented, "")),
    ("CSI-ID-004", |seen| fail_calls(&mut seen.plugin.info, Code::Internal, "no name")),
    ("CSI-ID-005", |seen| fail_calls(&mut seen.plugin.capabilities, Code::Internal, "no list")),
    ("CSI-ID-006", |seen| set_results(&mut seen.plugin.probe, Err(Failure::TimedOut(SECOND)))),
    ("CSI-ID-007", |seen| seen.plugin.unusable = Some("it speaks HTTP/1.1".into())),
    ("CSI-ID-008", |seen| set_results(&mut seen.plugin.probe, lost_connection())),
    ("CSI-ID-010", |seen| set_name(seen, "")),
    ("CSI-ID-011", |seen| set_name(seen, &format!("{}.acme.io", "x".repeat(56)))),
    ("CSI-ID-012", |seen| set_name(seen, "disk_1.acme.io")),
    ("CSI-ID-013", |seen| set_name(seen, "disk-.acme.io")),
    ("CSI-ID-014", |seen| set_name(seen, "Disk.acme.io")),
    ("CSI-ID-015", |seen| set_name(seen, "disk")),
    ("CSI-ID-019", |seen| set_version(seen, "")),
    ("CSI-ID-020", |seen| set_version(seen, &format!("1.2.3-{}", "x".repeat(123)))),
    ("CSI-ID-021", |seen| set_version(seen, "latest")),
    ("CSI-ID-022", |seen| {
        edit_responses(&mut seen.plugin.info, |info| {
            info.manifest = [("a".into(), "x".repeat(4096))].into();
        });
    }),
    ("CSI-ID-024", |seen| set_name(seen, "disk.with-a-rather-long-name.storage.acme.io")),
    ("CSI-ID-025", |seen| edit_last_response(&mut seen.plugin.info, |info| info.name.push('x'))),
    ("CSI-ID-026", |seen| {
        edit_last_response(&mut seen.plugin.info, |info| info.vendor_version.push('4'));
    }),
    ("CSI-ID-027", |seen| {
        seen.controller = Some(seen.plugin.clone());
        set_name(seen, "other.acme.io");
    }),
    ("CSI-ID-030", |seen| declare_capability(seen, None)),
    ("CSI-ID-031", |seen| {
        let r#type = Some(node::Type::Rpc(node::Rpc { r#type: 4 }));
        edit_responses(&mut seen.plugin.node, |it| {
            it.capabilities.push(NodeServiceCapability { r#type });
        });
    }),
    ("CSI-ID-032", |seen| declare_capability(seen, Some(Type::Service(Service { r#type: 99 })))),
    ("CSI-ID-033", |seen| declare_capability(seen, Some(Type::Service(Service { r#type: 1 })))),
    ("CSI-ID-035", |seen| {
        edit_last_response(&mut seen.plugin.capabilities, |it| it.capabilities.clear());
    }),
    ("CSI-ID-036", |seen| {
        seen.controller = Some(seen.plugin.clone());
        declare_capability(seen, Some(expansion(Expansion::Offline)));
    }),
    ("CSI-ID-038", |seen| seen.plugin.info.calls[2].result = grpc_error(Code::Internal, "busy")),
    ("CSI-ID-040", |seen| fail_calls(&mut seen.plugin.controller, Code::Unimplemented, "")),
    ("CSI-ID-041", |seen| undeclare_service(seen, 1)),
    ("CSI-ID-042", |seen| fail_calls(&mut seen.plugin.group_controller, Code::Unimplemented, "")),
    ("CSI-ID-043", |seen| undeclare_service(seen, 3)),
    ("CSI-ID-044", |seen| fail_calls(&mut seen.plugin.snapshot_metadata, Code::Unimplemented, "")),
    ("CSI-ID-045", |seen| undeclare_service(seen, 4)),
    ("CSI-ID-046", |seen| undeclare_service(seen, 2)),
    ("CSI-ID-047", |seen| {
        edit_responses(&mut seen.plugin.node_info, |it| it.accessible_topology = None);
    }),
    ("CSI-ID-048", |seen| {
        edit_responses(&mut seen.plugin.controller, |it| it.capabilities.clear());
        edit_responses(&mut seen.plugin.node, |it| it.capabilities.clear());
    }),
    ("CSI-ID-049", |seen| {
        declare_capability(seen, Some(expansion(Expansion::Offline)));
        edit_responses(&mut seen.plugin.controller, |it| it.capabilities.clear());
    }),
    ("CSI-ID-052", |seen| fail_calls(&mut seen.plugin.controller, Code::Internal, "no list")),
    ("CSI-ID-053", |seen| fail_calls(&mut seen.plugin.declared_rpcs[0].1, Code::Unimplemented, "")),
    ("CSI-ID-054", |seen| fail_calls(&mut seen.plugin.node_info, Code::Unimplemented, "")),
    ("CSI-ID-055", |seen| fail_calls(&mut seen.plugin.node, Code::Unimplemented, "")),
    ("CSI-ID-057", |seen| fail_calls(&mut seen.plugin.with_secret, Code::Unimplemented, "")),
    ("CSI-ID-060", |seen| fail_calls(&mut seen.plugin.probe, Code::Unavailable, "no array")),
    ("CSI-ID-061", |seen| fail_calls(&mut seen.plugin.probe, Code::FailedPrecondition, "no array")),
    ("CSI-ID-062", |seen| edit_responses(&mut seen.plugin.probe, |it| it.ready = Some(false))),
    ("CSI-ID-063", |seen| edit_responses(&mut seen.plugin.probe, |it| it.ready = None)),
    ("CSI-ID-064", |seen| set_duration(&mut seen.plugin.probe, SECOND * 4)),
    ("CSI-ID-065", |seen| set_duration(&mut seen.plugin.probe, SECOND * 2)),
    ("CSI-ID-066", |seen| seen.plugin.probe.calls[1].result = grpc_error(Code::Internal, "busy")),
    ("CSI-ID-067", |seen| edit_last_response(&mut seen.plugin.probe, |it| it.ready = Some(false))),
    ("CSI-ID-068", |seen| {
        set_results(&mut seen.plugin.probe, decode_error("ready: invalid wire type"));
    }),
    ("CSI-ID-069", |seen| {
        set_duration(&mut seen.plugin.probe, SECOND / 5);
        set_duration(&mut seen.plugin.probe_at_once, SECOND);
    }),
    ("CSI-ID-070", |seen| {
        set_duration(&mut seen.plugin.probe, SECOND / 2);
        set_duration(&mut seen.plugin.info_during_probe, SECOND / 2);
    }),
    ("CSI-ID-071", |seen| set_duration(&mut seen.plugin.info, SECOND * 2)),
    ("CSI-ID-072", |seen| {
        set_duration(&mut seen.plugin.capabilities, SECOND / 2);
        set_duration(&mut seen.plugin.controller, SECOND);
    }),
    ("CSI-ID-080", |seen| set_node_id_length(seen, 0)),
    ("CSI-ID-081", |seen| set_node_id_length(seen, 257)),
    ("CSI-ID-082", |seen| set_node_id_length(seen, 129)),
    ("CSI-ID-083", |seen| {
        edit_responses(&mut seen.plugin.node_info, |it| it.max_volumes_per_node = -1);
    }),
    ("CSI-ID-085", |seen| set_topology_keys(seen, &["acme.io/zone", "acme.com/rack"])),
    ("CSI-ID-086", |seen| set_topology_keys(seen, &["acme.io/zone", "acme.io/Zone"])),
    ("CSI-ID-091", |seen| set_topology_keys(seen, &[&format!("{}.acme.io/zone", "x".repeat(56))])),
    ("CSI-ID-092", |seen| {
        edit_responses(&mut seen.plugin.node_info, |it| {
            it.accessible_topology =
                Some(Topology { segments: [("zone".into(), "".into())].into() });
        });
    }),
    ("CSI-ID-087", |seen| set_topology_keys(seen, &["Acme.io/zone"])),
    ("CSI-ID-093", |seen| set_topology_keys(seen, &["topology.kubernetes.io/protocol.iscsi"])),
    ("CSI-ID-088", |seen| {
        edit_last_response(&mut seen.plugin.node_info, |it| it.node_id.push('x'));
    }),
    ("CSI-ID-089", |seen| fail_calls(&mut seen.plugin.node_info, Code::Internal, "no ID")),
    ("CSI-ID-095", |seen| {
        fail_calls(&mut seen.plugin.snapshot_metadata, Code::InvalidArgument, "");
    }),
    ("CSI-ID-096", |seen| {
        let failure =
            Failure::Error { code: Code::Internal, message: "a".into(), has_details: true };
        set_results(&mut seen.plugin.snapshot_metadata, Err(failure));
    }),
    ("CSI-ID-098", |seen| {
        fail_calls(&mut seen.plugin.with_secret, Code::InvalidArgument, MARKER_SECRET);
    }),
    ("CSI-ID-110", |seen| set_results(&mut seen.plugin.info, decode_error("buffer underflow"))),
    ("CSI-ID-111", |seen| {
        set_results(&mut seen.plugin.info, decode_error("name: invalid wire type"));
    }),
    ("CSI-ID-112", |seen| {
        set_results(&mut seen.plugin.info, decode_error("name: not UTF-8 encoded"));
    }),
    ("CSI-ID-114", |seen| {
        set_results(&mut seen.plugin.info, Err(Failure::NotGrpc("HTTP 404".into())));
    }),
    ("CSI-ID-124", |seen| seen.plugin.lost_connections = 1),
    ("CSI-ID-130", |seen| set_results(&mut seen.plugin.path_authority, lost_connection())),
    ("CSI-ID-131", |seen| set_results(&mut seen.plugin.encoded_authority, lost_connection())),
    ("CSI-ID-141", |seen| set_results(&mut seen.plugin.probe_after_cancel, lost_connection())),
    ("CSI-ID-142", |seen| set_results(&mut seen.plugin.probe_after_lost_client, lost_connection())),
    ("CSI-ID-144", |seen| set_results(&mut seen.plugin.probe_during_open_call, lost_connection())),
    ("CSI-ID-145", |seen| set_results(&mut seen.plugin.probe_at_once, lost_connection())),
    ("CSI-ID-161", |seen| seen.plugin.mode = Some(0o666)),
    ("CSI-ID-163", |seen| seen.plugin.directory_mode = Some(0o777)),
    ("CSI-ID-170", |seen| seen.process = Some(Err("exit status: 3".into()))),
    ("CSI-ID-171", |seen| edit_process(seen, |it| it.started_after = SECOND * 3)),
    ("CSI-ID-172", |seen| edit_process(seen, |it| it.exit_status = None)),
    ("CSI-ID-173", |seen| edit_process(seen, |it| it.left_files = vec!["csi.sock".into()])),
    ("CSI-ID-174", |seen| edit_process(seen, |it| it.extra_files = vec!["csi.lock".into()])),
    ("CSI-ID-175", |seen| edit_restart(seen, |it| it.after_crash = Err("address in use".into()))),
    ("CSI-ID-176", |seen| {
        edit_restart(seen, |it| edit_responses(&mut it.socket.info, |it| it.name.push('x')));
    }),
    ("CSI-ID-177", |seen| edit_restart(seen, |it| it.kept_socket = false)),
    ("CSI-ID-178", |seen| {
        edit_process(seen, |it| it.exit_status = Some(ExitStatus::from_raw(1 << 8)));
    }),
    ("CSI-ID-179", |seen| edit_process(seen, |it| it.restart = Err("lock file exists".into()))),
];

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Returns the observation of a driver that passes all rules and has all services on one socket.
pub(crate) fn correct_driver() -> Observation {
    let mut plugin = Socket::new(Path::new("/run/csi/csi.sock"));
    let info = GetPluginInfoResponse {
        name: "disk.acme.io".into(),
        vendor_version: "1.2.3".into(),
        ..Default::default()
    };
    for answers in [
        &mut plugin.info,
        &mut plugin.path_authority,
        &mut plugin.encoded_authority,
        &mut plugin.info_during_probe,
    ] {
        set_results(answers, Ok(info.clone()));
    }
    for answers in [
        &mut plugin.probe,
        &mut plugin.probe_at_once,
        &mut plugin.probe_during_open_call,
        &mut plugin.probe_after_cancel,
        &mut plugin.probe_after_lost_client,
    ] {
        set_results(answers, Ok(ProbeResponse { ready: Some(true) }));
    }
    let services = (1..=4).map(|number| Type::Service(Service { r#type: number }));
    let capabilities = services.chain([expansion(Expansion::Online)]);
    let capabilities = capabilities.map(|it| PluginCapability { r#type: Some(it) }).collect();
    set_results(&mut plugin.capabilities, Ok(GetPluginCapabilitiesResponse { capabilities }));
    let controller = [
        ControllerRpc::CreateDeleteVolume,
        ControllerRpc::PublishUnpublishVolume,
        ControllerRpc::CreateDeleteSnapshot,
        ControllerRpc::ExpandVolume,
    ];
    let capabilities = controller.map(|rpc| ControllerServiceCapability {
        r#type: Some(controller::Type::Rpc(controller::Rpc { r#type: rpc.into() })),
    });
    let capabilities = capabilities.into();
    set_results(&mut plugin.controller, Ok(ControllerGetCapabilitiesResponse { capabilities }));
    let expand = node::Type::Rpc(node::Rpc { r#type: NodeRpc::ExpandVolume.into() });
    let capabilities = vec![NodeServiceCapability { r#type: Some(expand) }];
    set_results(&mut plugin.node, Ok(NodeGetCapabilitiesResponse { capabilities }));
    let topology = Topology { segments: [("acme.io/zone".into(), "z1".into())].into() };
    let node = NodeGetInfoResponse {
        node_id: "node-1".into(),
        max_volumes_per_node: 16,
        accessible_topology: Some(topology),
    };
    set_results(&mut plugin.node_info, Ok(node));
    set_results(&mut plugin.group_controller, Ok(Default::default()));
    set_results(&mut plugin.snapshot_metadata, Ok(Default::default()));
    fail_calls(&mut plugin.with_secret, Code::InvalidArgument, "volume_id is missing");
    let mut expand = Answers::not_called("Controller/ControllerExpandVolume");
    fail_calls(&mut expand, Code::InvalidArgument, "volume_id is missing");
    plugin.declared_rpcs = vec![("EXPAND_VOLUME", expand)];
    let restart = Restart { socket: plugin.clone(), kept_socket: true, after_crash: Ok(SECOND) };
    let process = Process {
        started_after: SECOND,
        extra_files: Vec::new(),
        exit_status: Some(ExitStatus::default()),
        left_files: Vec::new(),
        restart: Ok(restart),
    };
    Observation {
        plugin,
        controller: None,
        complete: true,
        process: Some(Ok(process)),
        took: SECOND,
    }
}

/// Replaces the recorded calls of an RPC with three calls that have this result.
fn set_results<T: Clone>(answers: &mut Answers<T>, result: Result<T, Failure>) {
    answers.calls = vec![Call { result, took: Duration::ZERO }; 3];
}

/// Replaces the recorded calls of an RPC with calls that return this gRPC error.
pub(crate) fn fail_calls<T: Clone>(answers: &mut Answers<T>, code: Code, message: &str) {
    set_results(answers, grpc_error(code, message));
}

fn grpc_error<T>(code: Code, message: &str) -> Result<T, Failure> {
    Err(Failure::Error { code, message: message.into(), has_details: false })
}

fn lost_connection<T>() -> Result<T, Failure> {
    Err(Failure::Lost("connection reset".into()))
}

fn decode_error<T>(reason: &str) -> Result<T, Failure> {
    Err(Failure::NotProtobuf(reason.into()))
}

/// Sets the duration of every recorded call of an RPC.
pub(crate) fn set_duration<T>(answers: &mut Answers<T>, took: Duration) {
    answers.calls.iter_mut().for_each(|call| call.took = took);
}

/// Applies `change` to every successful response of an RPC.
pub(crate) fn edit_responses<T>(answers: &mut Answers<T>, change: impl Fn(&mut T)) {
    answers.calls.iter_mut().filter_map(|call| call.result.as_mut().ok()).for_each(change);
}

fn edit_last_response<T>(answers: &mut Answers<T>, change: fn(&mut T)) {
    change(answers.calls.last_mut().unwrap().result.as_mut().unwrap());
}

fn set_name(seen: &mut Observation, name: &str) {
    edit_responses(&mut seen.plugin.info, |info| info.name = name.into());
}

fn set_version(seen: &mut Observation, version: &str) {
    edit_responses(&mut seen.plugin.info, |info| info.vendor_version = version.into());
}

pub(crate) fn set_node_id_length(seen: &mut Observation, len: usize) {
    edit_responses(&mut seen.plugin.node_info, |node| node.node_id = "n".repeat(len));
}

fn set_topology_keys(seen: &mut Observation, keys: &[&str]) {
    let segments = keys.iter().map(|key| ((*key).into(), "a".into())).collect();
    let topology = Topology { segments };
    edit_responses(&mut seen.plugin.node_info, |node| {
        node.accessible_topology = Some(topology.clone());
    });
}

fn expansion(way: Expansion) -> Type {
    Type::VolumeExpansion(VolumeExpansion { r#type: way.into() })
}

fn declare_capability(seen: &mut Observation, capability: Option<Type>) {
    let capability = PluginCapability { r#type: capability };
    edit_responses(&mut seen.plugin.capabilities, |it| it.capabilities.push(capability));
}

/// Removes the service with this protobuf number from the driver's declared capabilities.
pub(crate) fn undeclare_service(seen: &mut Observation, service: i32) {
    let service = Some(Type::Service(Service { r#type: service }));
    edit_responses(&mut seen.plugin.capabilities, |it| {
        it.capabilities.retain(|it| it.r#type != service);
    });
}

fn edit_process(seen: &mut Observation, change: impl FnOnce(&mut Process)) {
    change(seen.process.as_mut().unwrap().as_mut().unwrap());
}

fn edit_restart(seen: &mut Observation, change: impl FnOnce(&mut Restart)) {
    edit_process(seen, |process| change(process.restart.as_mut().unwrap()));
}
