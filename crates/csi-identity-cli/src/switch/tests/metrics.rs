//! Tests how `switch --metrics-port` assigns ports to the controllers.

use serde_json::{Value, json};

use super::{ATTACHER, LIVENESS, PROVISIONER, chart, command_line, switch};
use crate::Command;

/// Returns the first port that a container declares, and asserts that the container's arguments
/// make csi-identity listen on that port.
fn metrics_port(container: &Value) -> u64 {
    let port = container["ports"][0]["containerPort"].as_u64().unwrap();
    let cli =
        crate::sidecars::parse_as_sidecar(command_line(container).into_iter().map(Into::into))
            .unwrap();
    let Command::Agent(agent) = cli.command else { unreachable!() };
    let addresses = [agent.options.http_endpoint, agent.options.metrics_endpoint];
    assert!(addresses.contains(&Some(format!(":{port}"))), "{container}");
    port
}

#[test]
fn switch_command_lists_the_controllers_that_export_no_metrics_if_no_metrics_port_is_given() {
    let output =
        switch(&chart(&[PROVISIONER, &format!("{ATTACHER} --http-endpoint=:8080"), LIVENESS]), "");
    output.assert_summary_contains("no metrics port in c0, so");
}

#[test]
fn switch_command_gives_each_controller_a_metrics_port_that_is_free_in_its_pod() {
    let input = chart(&[
        format!("{PROVISIONER} --http-endpoint=:9807"),
        format!("{ATTACHER} --metrics-address=:9810"),
        LIVENESS.to_owned(),
    ]);
    let output = switch(&input, "--metrics-port=9807");
    let [provisioner, attacher, liveness] = output.containers() else { unreachable!() };
    assert_eq!([provisioner, attacher].map(metrics_port), [9809, 9811]);
    assert!(liveness["ports"].is_null());
    let labels = &output.object("Deployment")["spec"]["template"]["metadata"]["labels"];
    assert_eq!(*labels, json!({"csi-identity/driver": "disk.acme.io"}));
}

#[test]
fn switch_command_gives_host_network_pods_metrics_ports_that_do_not_collide() {
    let first = chart(&[PROVISIONER]) + "   hostNetwork: true\n";
    let second =
        first[first.find("kind: Deployment").unwrap()..].replace("{name: acme}", "{name: other}");
    let exporter = "{kind: DaemonSet, metadata: {name: a}, spec: {template: {spec: \
        {hostNetwork: true, containers: [{name: a, args: ['--listen=:9850']}]}}}}";
    let output = switch(&format!("{first}---\n{second}---\n{exporter}\n"), "--metrics-port=9850");
    let deployments = output.objects.iter().filter(|object| object["kind"] == "Deployment");
    let ports = deployments
        .map(|object| metrics_port(&object["spec"]["template"]["spec"]["containers"][0]));
    assert_eq!(Vec::from_iter(ports), [9851, 9852]);
    output.assert_summary_contains("needs a spare node");
}

/// Returns the summary for a workload of this kind that has `hostNetwork` and gets a metrics port.
fn host_network_summary(kind: &str) -> String {
    let input = chart(&[PROVISIONER]).replace("Deployment", kind) + "   hostNetwork: true\n";
    switch(&input, "--nodes --metrics-port=9850").summary
}

#[test]
fn only_a_deployment_with_host_network_needs_a_spare_node_or_no_surge() {
    for kind in ["Deployment", "StatefulSet", "DaemonSet"] {
        let summary = host_network_summary(kind);
        for advice in ["spare node", "maxSurge: 0"] {
            assert_eq!(summary.contains(advice), kind == "Deployment", "{summary}");
        }
    }
}

#[test]
fn each_kind_of_workload_with_host_network_needs_free_ports_on_its_node() {
    for kind in ["Deployment", "StatefulSet", "DaemonSet"] {
        let summary = host_network_summary(kind);
        assert!(summary.contains("check that the ports [9850] are free there"), "{summary}");
    }
}
