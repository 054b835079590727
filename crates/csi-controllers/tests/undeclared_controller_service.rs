//! Tests the attacher with a driver that does not declare CONTROLLER_SERVICE.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::broken_responses::{broken_responses, response};
use crate::driver_proxy::DriverProxy;
use crate::shared_volumes::{attachment, start_with_attachment};
use crate::{TestCluster, eventually};

/// Runs the attacher with a waiting VolumeAttachment. ControllerGetCapabilities fails with `code`
/// while the returned flag is true.
async fn start_with_error(is_declared: bool, code: Code) -> (TestCluster, Arc<AtomicBool>) {
    let mut cluster = start_with_attachment().await;
    let result = Arc::new(AtomicBool::new(true));
    let fails = Arc::clone(&result);
    DriverProxy::start(&mut cluster, move |method| match method {
        "GetPluginCapabilities" if !is_declared => Some(response(&[0; 5], Some(0))),
        "ControllerGetCapabilities" if fails.load(Ordering::Relaxed) => {
            Some(Status::new(code, "not supported").into_http::<Body>())
        }
        _ => None,
    });
    cluster.run_controllers();
    (cluster, result)
}

fn is_marked_as_attached(cluster: &TestCluster) -> bool {
    attachment(cluster)["status"]["attached"] == true
}

#[tokio::test(start_paused = true)]
async fn each_final_error_of_an_undeclared_controller_service_means_that_no_attach_is_needed() {
    for code in [Code::Unimplemented, Code::Unknown, Code::Internal, Code::InvalidArgument] {
        let (cluster, _) = start_with_error(false, code).await;
        sleep(Duration::from_secs(1)).await;
        assert!(is_marked_as_attached(&cluster), "{code:?}");
        assert_eq!(cluster.driver.call_count("ControllerPublishVolume"), 0, "{code:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_of_a_declared_service_and_an_unknown_outcome_are_retried() {
    for (is_declared, code) in [
        (true, Code::Unknown),
        (true, Code::Internal),
        (false, Code::Cancelled),
        (false, Code::DeadlineExceeded),
        (false, Code::Unavailable),
        (false, Code::ResourceExhausted),
        (false, Code::Aborted),
    ] {
        let (cluster, fails) = start_with_error(is_declared, code).await;
        sleep(Duration::from_secs(20)).await;
        assert!(!is_marked_as_attached(&cluster), "{code:?}");
        fails.store(false, Ordering::Relaxed);
        eventually("attached", || is_marked_as_attached(&cluster)).await;
        assert!(cluster.driver.is_attached("data"), "{code:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_broken_response_of_an_undeclared_service_skips_no_attach() {
    for (name, broken) in broken_responses() {
        let mut cluster = start_with_attachment().await;
        let broken = Mutex::new(Some(broken));
        DriverProxy::start(&mut cluster, move |method| match method {
            "GetPluginCapabilities" => Some(response(&[0; 5], Some(0))),
            "ControllerGetCapabilities" => broken.lock().take(),
            _ => None,
        });
        cluster.run_controllers();
        eventually(name, || is_marked_as_attached(&cluster)).await;
        assert!(cluster.driver.is_attached("data"), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_driver_that_serves_an_undeclared_controller_service_keeps_its_capabilities() {
    let (cluster, fails) = start_with_error(false, Code::Unknown).await;
    // The controllers have not run yet, because the test's runtime has only one thread.
    fails.store(false, Ordering::Relaxed);
    eventually("attached", || is_marked_as_attached(&cluster)).await;
    assert!(cluster.driver.is_attached("data"));
}
