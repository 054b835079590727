//! Tests `verify` against drivers with and without faults, over real sockets.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::controller_service_capability::{Rpc, Type, rpc};
use csi_identity::proto::csi::v1::{
    ControllerGetCapabilitiesRequest, ControllerGetCapabilitiesResponse,
    ControllerServiceCapability,
};
use csi_identity::{Endpoint, Listener, Options, Plugin};
use csi_testkit::verify::{Problem, Profile};
use csi_testkit::{FakePlugin, Fault, ObserveOptions, Report, observe, verify};
use futures_util::future::{join_all, pending};
use tonic::{Request, Response, Status};

use crate::helpers::{hide_stalls_from_timers, temp_dir};

#[tokio::test]
async fn verify_command_reports_the_expected_rule_violations_for_each_simulated_driver_bug() {
    hide_stalls_from_timers();
    let faults = [
        (None, &[][..]),
        (Some(Fault::NoIdentity), &["CSI-ID-001", "CSI-ID-002", "CSI-ID-003"]),
        (Some(Fault::EmptyName), &["CSI-ID-010"]),
        (Some(Fault::SlowInfo), &["CSI-ID-071"]),
        (Some(Fault::NoTopology), &["CSI-ID-047"]),
        (Some(Fault::ProbeFails), &["CSI-ID-060"]),
        (Some(Fault::ProbeHangs), &["CSI-ID-006"]),
        (Some(Fault::NotReady), &["CSI-ID-062"]),
        (Some(Fault::LongNodeId), &["CSI-ID-081"]),
        (Some(Fault::ReservedTopology), &["CSI-ID-093"]),
        (Some(Fault::UndeclaredController), &["CSI-ID-041"]),
        (Some(Fault::DiesWithFirstClient), &["CSI-ID-142"]),
        (Some(Fault::PlainTonic), &["CSI-ID-130", "CSI-ID-131"]),
    ];
    let reports = join_all(faults.iter().map(|(fault, _)| verify_fake_driver(*fault))).await;
    for ((fault, rules), report) in faults.iter().zip(reports) {
        let failed = report.rows.iter().filter(|row| matches!(row.result, Err(Problem::Failed(_))));
        let failed: Vec<_> = failed.map(|row| row.rule.id).collect();
        assert_eq!(failed, *rules, "{fault:?}: {report}");
    }
}

/// Starts a fake driver with this fault, and returns its report for Kubernetes.
async fn verify_fake_driver(fault: Option<Fault>) -> Report {
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    let _plugin = FakePlugin::start(&endpoint, fault.as_slice()).unwrap();
    // The timeout is longer than the slowest response of any fault.
    let options = ObserveOptions { timeout: Duration::from_secs(3), ..Default::default() };
    Report::new(&observe(&endpoint, &options).await.unwrap(), Profile::Kubernetes)
}

#[tokio::test]
async fn the_duration_of_a_call_follows_the_same_clock_as_its_timeout() {
    const STALL: Duration = Duration::from_millis(100);
    hide_stalls_from_timers();
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    let _plugin = FakePlugin::start(&endpoint, &[]).unwrap();
    // As on a very busy machine, the thread stalls before each request and response is read.
    tokio::spawn(async {
        loop {
            std::thread::sleep(STALL);
            tokio::task::yield_now().await;
        }
    });
    let options = ObserveOptions { gentle: true, ..Default::default() };
    let took = observe(&endpoint, &options).await.unwrap().plugin.probe.calls[0].took;
    assert!(took < STALL, "{took:?}");
}

#[tokio::test]
async fn a_driver_built_with_the_csi_identity_crate_passes_the_conformance_checks_in_strict_mode() {
    hide_stalls_from_timers();
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap().node_id("node-1").unwrap();
    let options = Options { endpoint: endpoint.clone(), ..Options::default() };
    let mut report = tokio::select! {
        running = plugin.run_until(options, pending()) => panic!("{running:?}"),
        report = verify(endpoint) => report.unwrap(),
    };
    report.strict = true;
    report.assert_passed();
}

#[tokio::test]
async fn a_declared_get_node_info_has_to_be_implemented() {
    struct EmptyController;
    #[tonic::async_trait]
    impl Controller for EmptyController {
        async fn controller_get_capabilities(
            &self,
            _: Request<ControllerGetCapabilitiesRequest>,
        ) -> Result<Response<ControllerGetCapabilitiesResponse>, Status> {
            let rpc = Rpc { r#type: rpc::Type::GetNodeInfo.into() };
            let capabilities = vec![ControllerServiceCapability { r#type: Some(Type::Rpc(rpc)) }];
            Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities }))
        }
    }

    hide_stalls_from_timers();
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap().controller(EmptyController);
    let listener = Listener::bind(&endpoint, &Default::default()).unwrap();
    tokio::spawn(plugin.serve(listener, pending()));
    let options = ObserveOptions { empty_requests: true, ..Default::default() };
    let report = Report::new(&observe(&endpoint, &options).await.unwrap(), Profile::Kubernetes);
    let row = report.rows.iter().find(|row| row.rule.id == "CSI-ID-053").unwrap();
    assert!(matches!(row.result, Err(Problem::Failed(_))), "{report}");
}

#[tokio::test]
async fn one_slow_call_of_controller_get_capabilities_breaks_no_rule() {
    struct SlowOnce(AtomicBool);
    #[tonic::async_trait]
    impl Controller for SlowOnce {
        async fn controller_get_capabilities(
            &self,
            _: Request<ControllerGetCapabilitiesRequest>,
        ) -> Result<Response<ControllerGetCapabilitiesResponse>, Status> {
            if self.0.swap(false, Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(1100)).await;
            }
            Ok(Response::new(ControllerGetCapabilitiesResponse::default()))
        }
    }

    hide_stalls_from_timers();
    for gentle in [false, true] {
        let directory = temp_dir();
        let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
        let plugin =
            Plugin::new("disk.acme.io", "1.2.3").unwrap().controller(SlowOnce(true.into()));
        let listener = Listener::bind(&endpoint, &Default::default()).unwrap();
        tokio::spawn(plugin.serve(listener, pending()));
        let options = ObserveOptions { gentle, ..Default::default() };
        let observation = observe(&endpoint, &options).await.unwrap();
        assert!(observation.plugin.controller.calls[0].took > Duration::from_secs(1));
        let report = Report::new(&observation, Profile::Kubernetes);
        let row = report.rows.iter().find(|row| row.rule.id == "CSI-ID-072").unwrap();
        assert!(row.result.is_ok(), "{report}");
    }
}
