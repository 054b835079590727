//! Tests a driver that is built with csi-identity, on a simulated node.

use csi_identity::Plugin;
use csi_testkit::Node;

#[tokio::test]
async fn a_running_driver_registers_again_after_a_kubelet_restart_and_a_stopped_driver_is_deregistered()
 {
    let node = Node::start().await.unwrap();
    let plugin = Plugin::new("disk.acme.io", "1.0.0").unwrap();
    let running = tokio::spawn(plugin.run(node.options("disk.acme.io")));
    node.registered("disk.acme.io").await.unwrap();
    node.kubelet().restart();
    node.deregistered("disk.acme.io").await.unwrap();
    node.registered("disk.acme.io").await.unwrap();
    running.abort();
    node.deregistered("disk.acme.io").await.unwrap();
}

#[tokio::test]
async fn a_driver_with_the_longest_valid_name_is_registered() {
    let node = Node::start().await.unwrap();
    let name = "a".repeat(63);
    tokio::spawn(Plugin::new(&name, "1.0.0").unwrap().run(node.options(&name)));
    node.registered(&name).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_timeout_error_of_waiting_for_driver_registration_shows_the_last_kubelet_event() {
    let node = Node::start().await.unwrap();
    let error = node.registered("disk.acme.io").await.unwrap_err().to_string();
    assert!(
        error.starts_with("disk.acme.io was not registered within 10s; last event: ")
            && error.contains("started"),
        "{error}"
    );
}
