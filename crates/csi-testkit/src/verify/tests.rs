//! Tests each rule for a driver's responses, with invented responses that break the rule.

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
fn verify_command_finds_no_rule_violation_in_a_correct_driver() {
    let mut observation = correct_driver();
    let two_sockets = ["CSI-ID-027", "CSI-ID-036"];
    assert_eq!(
        rules_with_problem(&observation, |problem| matches!(problem, Problem::Failed(_))),
        [""; 0]
    );
    assert_eq!(
        rules_with_problem(&observation, |problem| matches!(problem, Problem::NotTested(_))),
        two_sockets
    );
    observation.controller = Some(observation.plugin.clone());
    assert_eq!(rules_with_problem(&observation, |_| true), [""; 0]);
}

#[test]
fn verify_command_marks_no_rule_as_passed_if_the_driver_did_not_start() {
    let mut observation = correct_driver();
    observation.plugin = Socket::new(Path::new("/run/csi/csi.sock"));
    observation.plugin.unusable = Some("the plugin did not start".into());
    observation.process = Some(Err("exit status: 3".into()));
    let mut report = Report::new(&observation, Profile::Kubernetes);
    assert_eq!(report.rows.iter().filter(|row| row.result.is_ok()).count(), 0, "{report}");
    report.rows.retain(|row| row.rule.id == "CSI-ID-003");
    assert!(!report.passed());
    assert_eq!(
        rules_with_problem(&observation, |problem| matches!(problem, Problem::Failed(_))),
        ["CSI-ID-170"]
    );
}

#[test]
fn each_conformance_rule_has_an_example_driver_that_violates_this_rule_and_no_other() {
    for (id, add_fault) in FAULTS {
        let mut observation = correct_driver();
        add_fault(&mut observation);
        if *id != "CSI-ID-176" {
            let plugin = observation.plugin.clone();
            if let Some(Ok(Process { restart: Ok(restart), .. })) = &mut observation.process {
                restart.socket = plugin;
            }
        }
        let failed =
            rules_with_problem(&observation, |problem| matches!(problem, Problem::Failed(_)));
        assert_eq!(failed, [*id], "{}", Report::new(&observation, Profile::Kubernetes));
    }
    // Every rule needs a fault. This comparison also fails if two rules have the same ID.
    let mut with_fault: Vec<_> = FAULTS.iter().map(|(id, _)| *id).collect();
    let mut rules: Vec<_> =
        RULES.iter().flat_map(|(_, rules)| *rules).map(|rule| rule.id).collect();
    with_fault.sort_unstable();
    with_fault.dedup();
    rules.sort_unstable();
    assert_eq!(rules, with_fault);
}

#[test]
fn verify_command_reports_a_driver_whose_capabilities_change_after_a_restart() {
    let mut observation = correct_driver();
    edit_restart(&mut observation, |restart| {
        edit_responses(&mut restart.socket.capabilities, |response| response.capabilities.clear());
    });
    assert_eq!(
        rules_with_problem(&observation, |_| true),
        ["CSI-ID-027", "CSI-ID-035", "CSI-ID-036"]
    );
}

#[test]
fn verify_command_ignores_errors_of_the_controller_service_on_the_node_socket_and_vice_versa() {
    let failed = |observation: &Observation| {
        rules_with_problem(observation, |problem| matches!(problem, Problem::Failed(_)))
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
    let swapped = Observation { controller: Some(node.plugin), ..controller };
    assert_eq!(failed(&swapped), ["CSI-ID-052", "CSI-ID-057", "CSI-ID-089"]);
}

#[test]
fn a_call_that_a_running_driver_aborts_never_counts_as_a_response() {
    let cases: [(AddFault, &[&str]); 7] = [
        (|driver| set_results(&mut driver.plugin.info, lost_connection()), &["001", "004"]),
        (|driver| set_results(&mut driver.plugin.probe, lost_connection()), &["060", "061"]),
        (|driver| set_results(&mut driver.plugin.node_info, lost_connection()), &["054"]),
        (|driver| set_results(&mut driver.plugin.controller, lost_connection()), &["040", "041"]),
        (|driver| set_results(&mut driver.plugin.with_secret, lost_connection()), &["057", "098"]),
        (|driver| set_results(&mut driver.plugin.declared_rpcs[0].1, lost_connection()), &["053"]),
        (
            |driver| {
                undeclare_service(driver, 3);
                set_results(&mut driver.plugin.group_controller, lost_connection());
                set_results(&mut driver.plugin.snapshot_metadata, lost_connection());
            },
            &["043", "044", "045"],
        ),
    ];
    for (add_fault, numbers) in cases {
        let mut observation = correct_driver();
        add_fault(&mut observation);
        let untested =
            rules_with_problem(&observation, |problem| matches!(problem, Problem::NotTested(_)));
        for number in numbers {
            assert!(untested.iter().any(|id| id.ends_with(number)), "{number}: {untested:?}");
        }
    }
}

#[test]
fn a_driver_that_ends_fails_one_rule_and_passes_no_rule_about_its_process() {
    let cases: [(AddFault, &str); 3] = [
        (|_| (), "CSI-ID-008"),
        (
            |driver| set_results(&mut driver.plugin.probe_after_cancel, lost_connection()),
            "CSI-ID-141",
        ),
        (
            |driver| set_results(&mut driver.plugin.probe_after_lost_client, lost_connection()),
            "CSI-ID-142",
        ),
    ];
    for (add_fault, id) in cases {
        let mut observation = correct_driver();
        add_fault(&mut observation);
        observation.plugin.unusable = Some("the driver ended".into());
        let failed =
            rules_with_problem(&observation, |problem| matches!(problem, Problem::Failed(_)));
        assert_eq!(failed, [id]);
        assert!(rules_with_problem(&observation, |_| true).contains(&"CSI-ID-178"));
    }
}

#[test]
fn verify_command_reports_a_driver_that_declares_the_obsolete_volume_condition_capability() {
    let mut observation = correct_driver();
    FAULTS.iter().find(|(id, _)| *id == "CSI-ID-031").unwrap().1(&mut observation);
    assert!(
        Report::new(&observation, Profile::Kubernetes)
            .to_string()
            .contains("Node declares VOLUME_CONDITION")
    );
}

#[test]
fn verify_command_ignores_the_permissions_of_a_socket_directory_that_is_an_emptydir_volume() {
    let pod = tempfile::tempdir().unwrap();
    for (name, counts) in [("kubernetes.io~empty-dir/socket", false), ("socket", true)] {
        let directory = pod.path().join(name);
        std::fs::create_dir_all(&directory).unwrap();
        assert_eq!(Socket::new(&directory.join("csi.sock")).directory_mode.is_some(), counts);
    }
}

#[test]
fn verify_command_escapes_special_characters_of_the_driver_name_in_its_reports() {
    let mut observation = correct_driver();
    observation.process = None;
    set_name(&mut observation, "\x1b<a&|b>.io");
    let report = Report::new(&observation, Profile::Kubernetes);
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
fn rules_with_problem(
    observation: &Observation,
    is_wanted: fn(&Problem) -> bool,
) -> Vec<&'static str> {
    let rows = Report::new(observation, Profile::Kubernetes).rows.into_iter();
    rows.filter(|row| row.result.as_ref().is_err_and(is_wanted)).map(|row| row.rule.id).collect()
}

/// A function that adds one fault to the recorded responses of a correct driver.
type AddFault = fn(&mut Observation);

/// The ID of each rule, with a function that changes a correct driver's recorded responses so that
/// they break only that rule.
const FAULTS: &[(&str, AddFault)] = &[
    ("CSI-ID-001", |driver| fail_calls(&mut driver.plugin.info, Code::Unimplemented, "")),
    ("CSI-ID-002", |driver| fail_calls(&mut driver.plugin.capabilities, Code::Unimplemented, "")),
    ("CSI-ID-003", |driver| fail_calls(&mut driver.plugin.probe, Code::Unimplemented, "")),
    ("CSI-ID-004", |driver| fail_calls(&mut driver.plugin.info, Code::Internal, "no name")),
    ("CSI-ID-005", |driver| fail_calls(&mut driver.plugin.capabilities, Code::Internal, "no list")),
    ("CSI-ID-006", |driver| set_results(&mut driver.plugin.probe, Err(Failure::TimedOut(SECOND)))),
    ("CSI-ID-007", |driver| {
        let unusable = Some("it speaks HTTP/1.1".into());
        driver.plugin = Socket { unusable, ..Socket::new(Path::new("/run/csi/csi.sock")) };
    }),
    ("CSI-ID-008", |driver| set_results(&mut driver.plugin.probe, lost_connection())),
    ("CSI-ID-010", |driver| set_name(driver, "")),
    ("CSI-ID-011", |driver| set_name(driver, &format!("{}.acme.io", "x".repeat(56)))),
    ("CSI-ID-012", |driver| set_name(driver, "disk_1.acme.io")),
    ("CSI-ID-013", |driver| set_name(driver, "disk-.acme.io")),
    ("CSI-ID-014", |driver| set_name(driver, "Disk.acme.io")),
    ("CSI-ID-015", |driver| set_name(driver, "disk")),
    ("CSI-ID-019", |driver| set_version(driver, "")),
    ("CSI-ID-020", |driver| set_version(driver, &format!("1.2.3-{}", "x".repeat(123)))),
    ("CSI-ID-021", |driver| set_version(driver, "latest")),
    ("CSI-ID-022", |driver| {
        edit_responses(&mut driver.plugin.info, |info| {
            info.manifest = [("a".into(), "x".repeat(4096))].into();
        });
    }),
    ("CSI-ID-024", |driver| set_name(driver, "disk.with-a-rather-long-name.storage.acme.io")),
    ("CSI-ID-025", |driver| {
        edit_last_response(&mut driver.plugin.info, |info| info.name.push('x'));
    }),
    ("CSI-ID-026", |driver| {
        edit_last_response(&mut driver.plugin.info, |info| info.vendor_version.push('4'));
    }),
    ("CSI-ID-027", |driver| {
        driver.controller = Some(driver.plugin.clone());
        set_name(driver, "other.acme.io");
    }),
    ("CSI-ID-030", |driver| declare_capability(driver, None)),
    ("CSI-ID-031", |driver| {
        let r#type = Some(node::Type::Rpc(node::Rpc { r#type: 4 }));
        edit_responses(&mut driver.plugin.node, |response| {
            response.capabilities.push(NodeServiceCapability { r#type });
        });
    }),
    ("CSI-ID-032", |driver| {
        declare_capability(driver, Some(Type::Service(Service { r#type: 99 })));
    }),
    ("CSI-ID-033", |driver| declare_capability(driver, Some(Type::Service(Service { r#type: 1 })))),
    ("CSI-ID-035", |driver| {
        edit_last_response(&mut driver.plugin.capabilities, |response| {
            response.capabilities.clear();
        });
    }),
    ("CSI-ID-036", |driver| {
        driver.controller = Some(driver.plugin.clone());
        declare_capability(driver, Some(expansion(Expansion::Offline)));
    }),
    ("CSI-ID-038", |driver| {
        driver.plugin.info.calls[2].result = grpc_error(Code::Internal, "busy");
    }),
    ("CSI-ID-040", |driver| fail_calls(&mut driver.plugin.controller, Code::Unimplemented, "")),
    ("CSI-ID-041", |driver| undeclare_service(driver, 1)),
    ("CSI-ID-042", |driver| {
        fail_calls(&mut driver.plugin.group_controller, Code::Unimplemented, "");
    }),
    ("CSI-ID-043", |driver| undeclare_service(driver, 3)),
    ("CSI-ID-044", |driver| {
        fail_calls(&mut driver.plugin.snapshot_metadata, Code::Unimplemented, "");
    }),
    ("CSI-ID-045", |driver| undeclare_service(driver, 4)),
    ("CSI-ID-046", |driver| undeclare_service(driver, 2)),
    ("CSI-ID-047", |driver| {
        edit_responses(&mut driver.plugin.node_info, |response| {
            response.accessible_topology = None;
        });
    }),
    ("CSI-ID-048", |driver| {
        edit_responses(&mut driver.plugin.controller, |response| response.capabilities.clear());
        edit_responses(&mut driver.plugin.node, |response| response.capabilities.clear());
    }),
    ("CSI-ID-049", |driver| {
        declare_capability(driver, Some(expansion(Expansion::Offline)));
        edit_responses(&mut driver.plugin.controller, |response| response.capabilities.clear());
    }),
    ("CSI-ID-052", |driver| fail_calls(&mut driver.plugin.controller, Code::Internal, "no list")),
    ("CSI-ID-052", |driver| set_results(&mut driver.plugin.controller, lost_connection())),
    ("CSI-ID-053", |driver| {
        fail_calls(&mut driver.plugin.declared_rpcs[0].1, Code::Unimplemented, "");
    }),
    ("CSI-ID-054", |driver| fail_calls(&mut driver.plugin.node_info, Code::Unimplemented, "")),
    ("CSI-ID-055", |driver| fail_calls(&mut driver.plugin.node, Code::Unimplemented, "")),
    ("CSI-ID-055", |driver| set_results(&mut driver.plugin.node, lost_connection())),
    ("CSI-ID-057", |driver| fail_calls(&mut driver.plugin.with_secret, Code::Unimplemented, "")),
    ("CSI-ID-060", |driver| fail_calls(&mut driver.plugin.probe, Code::Unavailable, "no array")),
    ("CSI-ID-061", |driver| {
        fail_calls(&mut driver.plugin.probe, Code::FailedPrecondition, "no array");
    }),
    ("CSI-ID-062", |driver| {
        edit_responses(&mut driver.plugin.probe, |response| response.ready = Some(false));
    }),
    ("CSI-ID-063", |driver| {
        edit_responses(&mut driver.plugin.probe, |response| response.ready = None);
    }),
    ("CSI-ID-064", |driver| set_duration(&mut driver.plugin.probe, SECOND * 4)),
    ("CSI-ID-065", |driver| set_duration(&mut driver.plugin.probe, SECOND * 2)),
    ("CSI-ID-066", |driver| {
        driver.plugin.probe.calls[1].result = grpc_error(Code::Internal, "busy");
    }),
    ("CSI-ID-067", |driver| {
        edit_last_response(&mut driver.plugin.probe, |response| response.ready = Some(false));
    }),
    ("CSI-ID-068", |driver| {
        set_results(&mut driver.plugin.probe, decode_error("ready: invalid wire type"));
    }),
    ("CSI-ID-069", |driver| {
        set_duration(&mut driver.plugin.probe, SECOND / 5);
        set_duration(&mut driver.plugin.probe_at_once, SECOND);
    }),
    ("CSI-ID-070", |driver| {
        set_duration(&mut driver.plugin.probe, SECOND / 2);
        set_duration(&mut driver.plugin.info_during_probe, SECOND / 2);
    }),
    ("CSI-ID-071", |driver| set_duration(&mut driver.plugin.info, SECOND * 2)),
    ("CSI-ID-072", |driver| {
        set_duration(&mut driver.plugin.capabilities, SECOND / 2);
        set_duration(&mut driver.plugin.controller, SECOND);
    }),
    ("CSI-ID-080", |driver| set_node_id_length(driver, 0)),
    ("CSI-ID-081", |driver| set_node_id_length(driver, 257)),
    ("CSI-ID-082", |driver| set_node_id_length(driver, 129)),
    ("CSI-ID-083", |driver| {
        edit_responses(&mut driver.plugin.node_info, |response| response.max_volumes_per_node = -1);
    }),
    ("CSI-ID-085", |driver| set_topology_keys(driver, &["acme.io/zone", "acme.com/rack"])),
    ("CSI-ID-086", |driver| set_topology_keys(driver, &["acme.io/zone", "acme.io/Zone"])),
    ("CSI-ID-091", |driver| {
        set_topology_keys(driver, &[&format!("{}.acme.io/zone", "x".repeat(56))]);
    }),
    ("CSI-ID-092", |driver| {
        edit_responses(&mut driver.plugin.node_info, |response| {
            response.accessible_topology =
                Some(Topology { segments: [("zone".into(), "".into())].into() });
        });
    }),
    ("CSI-ID-087", |driver| set_topology_keys(driver, &["Acme.io/zone"])),
    ("CSI-ID-093", |driver| set_topology_keys(driver, &["topology.kubernetes.io/protocol.iscsi"])),
    ("CSI-ID-088", |driver| {
        edit_last_response(&mut driver.plugin.node_info, |response| response.node_id.push('x'));
    }),
    ("CSI-ID-089", |driver| fail_calls(&mut driver.plugin.node_info, Code::Internal, "no ID")),
    ("CSI-ID-089", |driver| set_results(&mut driver.plugin.node_info, lost_connection())),
    ("CSI-ID-095", |driver| {
        fail_calls(&mut driver.plugin.snapshot_metadata, Code::InvalidArgument, "");
    }),
    ("CSI-ID-096", |driver| {
        let failure =
            Failure::Error { code: Code::Internal, message: "a".into(), has_details: true };
        set_results(&mut driver.plugin.snapshot_metadata, Err(failure));
    }),
    ("CSI-ID-098", |driver| {
        fail_calls(&mut driver.plugin.with_secret, Code::InvalidArgument, MARKER_SECRET);
    }),
    ("CSI-ID-110", |driver| set_results(&mut driver.plugin.info, decode_error("buffer underflow"))),
    ("CSI-ID-111", |driver| {
        set_results(&mut driver.plugin.info, decode_error("name: invalid wire type"));
    }),
    ("CSI-ID-112", |driver| {
        set_results(&mut driver.plugin.info, decode_error("name: not UTF-8 encoded"));
    }),
    ("CSI-ID-114", |driver| {
        set_results(&mut driver.plugin.info, Err(Failure::NotGrpc("HTTP 404".into())));
    }),
    ("CSI-ID-124", |driver| driver.plugin.lost_connections = 1),
    ("CSI-ID-130", |driver| set_results(&mut driver.plugin.path_authority, lost_connection())),
    ("CSI-ID-131", |driver| set_results(&mut driver.plugin.encoded_authority, lost_connection())),
    ("CSI-ID-141", |driver| set_results(&mut driver.plugin.probe_after_cancel, lost_connection())),
    ("CSI-ID-142", |driver| {
        set_results(&mut driver.plugin.probe_after_lost_client, lost_connection());
    }),
    ("CSI-ID-144", |driver| {
        set_results(&mut driver.plugin.probe_during_open_call, lost_connection());
    }),
    ("CSI-ID-145", |driver| set_results(&mut driver.plugin.probe_at_once, lost_connection())),
    ("CSI-ID-161", |driver| driver.plugin.mode = Some(0o666)),
    ("CSI-ID-163", |driver| driver.plugin.directory_mode = Some(0o777)),
    ("CSI-ID-170", |driver| driver.process = Some(Err("exit status: 3".into()))),
    ("CSI-ID-171", |driver| edit_process(driver, |process| process.started_after = SECOND * 3)),
    ("CSI-ID-172", |driver| edit_process(driver, |process| process.exit_status = None)),
    ("CSI-ID-173", |driver| {
        edit_process(driver, |process| process.left_files = vec!["csi.sock".into()]);
    }),
    ("CSI-ID-174", |driver| {
        edit_process(driver, |process| process.extra_files = vec!["csi.lock".into()]);
        edit_process(driver, |process| process.left_files = vec!["csi.lock".into()]);
    }),
    ("CSI-ID-175", |driver| {
        edit_restart(driver, |restart| restart.after_crash = Err("address in use".into()));
    }),
    ("CSI-ID-176", |driver| {
        edit_restart(driver, |restart| {
            edit_responses(&mut restart.socket.info, |info| info.name.push('x'));
        });
    }),
    ("CSI-ID-177", |driver| edit_restart(driver, |restart| restart.kept_socket = false)),
    ("CSI-ID-178", |driver| {
        edit_process(driver, |process| process.exit_status = Some(ExitStatus::from_raw(1 << 8)));
    }),
    ("CSI-ID-179", |driver| {
        edit_process(driver, |process| process.restart = Err("lock file exists".into()));
    }),
];

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Returns the recorded responses of an invented driver that passes all rules and has all services
/// on one socket.
pub(crate) fn correct_driver() -> Observation {
    let mut plugin = Socket::new(Path::new("/run/csi/csi.sock"));
    let info = GetPluginInfoResponse {
        name: "disk.acme.io".into(),
        vendor_version: "1.2.3".into(),
        ..Default::default()
    };
    for record in [
        &mut plugin.info,
        &mut plugin.path_authority,
        &mut plugin.encoded_authority,
        &mut plugin.info_during_probe,
    ] {
        set_results(record, Ok(info.clone()));
    }
    for record in [
        &mut plugin.probe,
        &mut plugin.probe_at_once,
        &mut plugin.probe_during_open_call,
        &mut plugin.probe_after_cancel,
        &mut plugin.probe_after_lost_client,
    ] {
        set_results(record, Ok(ProbeResponse { ready: Some(true) }));
    }
    let services = (1..=4).map(|number| Type::Service(Service { r#type: number }));
    let capabilities = services.chain([expansion(Expansion::Online)]);
    let capabilities =
        capabilities.map(|capability| PluginCapability { r#type: Some(capability) }).collect();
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
fn set_results<T: Clone>(record: &mut Answers<T>, result: Result<T, Failure>) {
    record.calls = vec![Call { result, took: Duration::ZERO }; 3];
}

/// Replaces the recorded calls of an RPC with calls that return this gRPC error.
pub(crate) fn fail_calls<T: Clone>(record: &mut Answers<T>, code: Code, message: &str) {
    set_results(record, grpc_error(code, message));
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
pub(crate) fn set_duration<T>(record: &mut Answers<T>, took: Duration) {
    record.calls.iter_mut().for_each(|call| call.took = took);
}

/// Applies `change` to every successful response of an RPC.
pub(crate) fn edit_responses<T>(record: &mut Answers<T>, change: impl Fn(&mut T)) {
    record.calls.iter_mut().filter_map(|call| call.result.as_mut().ok()).for_each(change);
}

fn edit_last_response<T>(record: &mut Answers<T>, change: fn(&mut T)) {
    change(record.calls.last_mut().unwrap().result.as_mut().unwrap());
}

fn set_name(observation: &mut Observation, name: &str) {
    edit_responses(&mut observation.plugin.info, |info| info.name = name.into());
}

fn set_version(observation: &mut Observation, version: &str) {
    edit_responses(&mut observation.plugin.info, |info| info.vendor_version = version.into());
}

pub(crate) fn set_node_id_length(observation: &mut Observation, len: usize) {
    edit_responses(&mut observation.plugin.node_info, |node| node.node_id = "n".repeat(len));
}

fn set_topology_keys(observation: &mut Observation, keys: &[&str]) {
    let segments = keys.iter().map(|key| ((*key).into(), "a".into())).collect();
    let topology = Topology { segments };
    edit_responses(&mut observation.plugin.node_info, |node| {
        node.accessible_topology = Some(topology.clone());
    });
}

fn expansion(expansion: Expansion) -> Type {
    Type::VolumeExpansion(VolumeExpansion { r#type: expansion.into() })
}

fn declare_capability(observation: &mut Observation, capability: Option<Type>) {
    let capability = PluginCapability { r#type: capability };
    edit_responses(&mut observation.plugin.capabilities, |response| {
        response.capabilities.push(capability);
    });
}

/// Removes the service with this protobuf number from the driver's declared capabilities.
pub(crate) fn undeclare_service(observation: &mut Observation, service: i32) {
    let service = Some(Type::Service(Service { r#type: service }));
    edit_responses(&mut observation.plugin.capabilities, |response| {
        response.capabilities.retain(|capability| capability.r#type != service);
    });
}

fn edit_process(observation: &mut Observation, change: impl FnOnce(&mut Process)) {
    change(observation.process.as_mut().unwrap().as_mut().unwrap());
}

fn edit_restart(observation: &mut Observation, change: impl FnOnce(&mut Restart)) {
    edit_process(observation, |process| change(process.restart.as_mut().unwrap()));
}
