//! Tests how changes of the readiness reach the gRPC health service and a `Monitor`.

use std::future::pending;
use std::time::Duration;

use csi_identity::{Agent, AgentOptions, Check, Fault, Readiness};
use grpc_socket::Channel;
use tokio::time::Instant;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::{RunningPlugin, new_plugin, reserve_port, wait_until};

#[tokio::test]
async fn the_grpc_health_service_follows_the_readiness() {
    let plugin = new_plugin().grpc_health();
    let handle = plugin.readiness();
    let running = RunningPlugin::start(plugin);
    let mut client = HealthClient::new(Channel::new(running.endpoint.clone(), &Default::default()));
    for (readiness, expected) in [
        (Readiness::broken("down"), ServingStatus::NotServing),
        (Readiness::Ready, ServingStatus::Serving),
    ] {
        handle.set("array", readiness);
        wait_until(async || {
            let response = client.check(HealthCheckRequest::default()).await.unwrap();
            response.get_ref().status() == expected
        })
        .await;
    }
}

#[tokio::test]
async fn a_driver_is_not_ready_after_its_shutdown() {
    let plugin = new_plugin();
    let readiness = plugin.readiness();
    RunningPlugin::start(plugin).stop().await;
    assert!(readiness.get().is_broken());
}

#[tokio::test]
async fn a_fault_of_the_agent_reaches_its_monitor_without_a_probe() {
    let running = RunningPlugin::start(new_plugin());
    let agent = Agent::bind(running.endpoint.clone(), AgentOptions::default()).await.unwrap();
    let readiness = agent.readiness();
    let faults = agent.monitor().faults();
    tokio::spawn(agent.run_until(pending()));
    for reason in ["slow", "full", "hot"] {
        readiness.set_fault("disk", Some(Fault::Degraded(reason.into())));
        wait_until(async || *faults.borrow() == Some(format!("disk: {reason}"))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_monitor_has_no_readiness_until_the_first_result_of_a_check() {
    let plugin = new_plugin();
    plugin.readiness().set_fault("disk", Some(Fault::Degraded("slow".into())));
    let running = RunningPlugin::start(plugin);
    let agent = Agent::bind(running.endpoint.clone(), AgentOptions::default()).await.unwrap();
    let silent_server = reserve_port().listen(1).unwrap();
    let check = Check::http(&format!("http://{}", silent_server.local_addr().unwrap())).unwrap();
    agent.checks().replace([("array".into(), check.timeout(Duration::from_secs(2)))]);
    let monitor = agent.monitor();
    let readiness = monitor.readiness();
    let faults = monitor.faults();
    let start = Instant::now();
    tokio::spawn(agent.run_until(pending()));
    tokio::spawn(async move { monitor.keep_probing(Duration::from_secs(60)).await });
    // The fault shows that the monitor has received the response of Probe.
    wait_until(async || faults.borrow().is_some()).await;
    assert_eq!(*readiness.borrow(), None);
    wait_until(async || readiness.borrow().is_some()).await;
    assert_eq!(start.elapsed().as_secs(), 2);
}
