//! Tests how the controllers' settings affect the calls to the driver and the requests to the API
//! server.

use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use crate::fake_api_server::FakeApiServer;
use crate::shared_volumes::{attachment, start_with_attachment};
use crate::{TestCluster, eventually, hold_clock};

#[tokio::test(start_paused = true)]
async fn the_worker_threads_flag_limits_the_number_of_pvcs_that_are_provisioned_concurrently() {
    let mut cluster = TestCluster::start().await;
    cluster.set_flags("--worker-threads=2");
    cluster.driver.block_calls();
    for number in 0..5 {
        cluster.create_pvc(&format!("data-{number}"), &[]);
    }
    cluster.run_controllers();
    eventually("two calls have begun", || cluster.driver.call_count("CreateVolume") >= 2).await;
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    // Without the limit of two workers, all five PVCs would have been read by now.
    assert_eq!(cluster.api.request_count("GET persistentvolumeclaims"), 2);
    cluster.driver.unblock_calls();
    eventually("all volumes are created", || cluster.driver.volume_ids().len() == 5).await;
}

#[tokio::test(start_paused = true)]
async fn the_configured_csi_call_timeout_is_enforced_and_sent_to_the_driver_in_the_grpc_timeout_header()
 {
    let mut cluster = start_with_attachment().await;
    cluster.plugin_options.agent.timeout = Duration::from_millis(500);
    cluster.driver.block_calls();
    cluster.run_controllers();
    let error = || attachment(&cluster)["status"]["attachError"].to_string();
    eventually("the attach times out", || error().contains("timed out after 500ms")).await;
    assert_eq!(cluster.driver.last_request_value("grpc-timeout"), "500000u");
}

#[tokio::test(start_paused = true)]
async fn the_kube_api_qps_flag_throttles_the_requests_to_the_api_server() {
    let mut cluster = start_with_attachment().await;
    let started_at = Instant::now();
    cluster.set_flags("--kube-api-qps=3 --kube-api-burst=1");
    cluster.run_controllers();
    eventually("the volume is attached", || attachment(&cluster)["status"]["attached"] == true)
        .await;
    assert!(started_at.elapsed() > Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn with_the_node_deployment_flag_the_provisioner_creates_volumes_without_a_state_directory() {
    let mut cluster = TestCluster::start().await;
    cluster.options.state_dir = None;
    cluster
        .set_flags("--node-deployment --capacity-for-immediate-binding --volume-name-prefix=k8s");
    cluster.api.patch("storageclasses", "disk", &json!({"volumeBindingMode": "Immediate"}));
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    eventually("the capacity is published", || cluster.api.list("csistoragecapacities").len() == 1)
        .await;
    eventually("the volume is created", || {
        cluster.driver.volume_ids().concat().starts_with("vol-k8s-")
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_client_uses_the_proxy_and_the_impersonated_user_of_its_kubeconfig() {
    let _clock = hold_clock();
    let api = FakeApiServer::new();
    let address = api.listen().await;
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = kube::Config::new("http://cluster.invalid:80".parse().unwrap());
    config.proxy_url = format!("http://a:b@{}", proxy.local_addr().unwrap()).parse().ok();
    config.auth_info.impersonate = Some("storage".to_owned());
    tokio::spawn(async move {
        let (connection, _) = proxy.accept().await.unwrap();
        let mut client = BufReader::new(connection);
        // The head of the CONNECT request ends with an empty line, which has two bytes.
        let mut head = String::new();
        while client.read_line(&mut head).await.unwrap() > 2 {}
        assert!(
            head.starts_with("CONNECT cluster.invalid:80") && head.contains("Basic YTpi"),
            "{head}"
        );
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let mut server = TcpStream::connect(address.trim_start_matches("http://")).await.unwrap();
        copy_bidirectional(&mut client, &mut server).await
    });
    let secrets = Api::<Secret>::default_namespaced(csi_controllers::connect(config).unwrap());
    assert_eq!(secrets.get_opt("login").await.unwrap(), None);
    assert_eq!(api.last_headers()["impersonate-user"], "storage");
    assert!(api.last_headers()["user-agent"].as_bytes().starts_with(b"csi-identity/"));
}
