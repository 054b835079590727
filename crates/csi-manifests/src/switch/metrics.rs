//! Gives each of our controllers a port for its metrics, which `deploy/monitoring` then selects.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::pod::containers_mut;
use super::prepend_if_missing;
use super::summary::WorkloadNotes;
use crate::flags::Setting;
use crate::installation::Installation;
use crate::objects::{entries, name, text};
use crate::sidecar::{Origin, Sidecar};
use crate::workload::{Container, Workload};

/// The label of the pods with such ports. Its value names the driver.
const DRIVER_LABEL: &str = "csi-identity/driver";
/// The start of the names of the ports. A name has to be unique in its pod.
const PORT_NAME_PREFIX: &str = "csi-metrics-";
/// The default port of livenessprobe, which its arguments may not mention.
const LIVENESS_PORT: u16 = 9808;

/// Chooses ports that nothing else in the manifests uses.
pub(super) struct MetricsPorts {
    /// The first port to try, or `None` if the user has not asked for metrics.
    first: Option<u16>,
    /// The ports that any pod may use in the network of a node.
    on_hosts: HashSet<u16>,
}

impl MetricsPorts {
    pub(super) fn new(installation: &Installation<'_>, first: Option<u16>) -> Self {
        let mut on_hosts = HashSet::new();
        for workload in installation.workloads.iter().chain(&installation.other_workloads) {
            let mut ports =
                workload.container_specs().flat_map(|container| entries(&container["ports"]));
            if uses_host_network(workload) || ports.any(|port| port["hostPort"].is_number()) {
                on_hosts.extend(mentioned_ports(workload));
            }
        }
        Self { first, on_hosts }
    }

    /// Adds the ports to a workload that is already switched, or notes that its controllers have none.
    pub(super) fn add_to_workload(
        &mut self,
        object: &mut Value,
        driver: &str,
        notes: &mut WorkloadNotes,
    ) -> Result<(), String> {
        let before = object.clone();
        let workload = Workload::new(&before);
        let controllers = workload.sidecars().filter(|(container, sidecar)| {
            container.is_switched && sidecar.is_controller() && !has_metrics_port(container.spec)
        });
        let controllers: Vec<_> = controllers.collect();
        let Some(first) = self.first else {
            note_missing_ports(&controllers, notes);
            return Ok(());
        };
        let mut used = mentioned_ports(&workload);
        if uses_host_network(&workload) {
            used.extend(&self.on_hosts);
        }
        let mut free = (first..=u16::MAX).filter(|port| !used.contains(port));
        let template =
            if before["kind"] == "Pod" { object } else { &mut object["spec"]["template"] };
        let mut added = Vec::new();
        for (container, sidecar) in controllers {
            let name = container.name;
            let Some(flag) = unused_metrics_flag(sidecar) else {
                notes.actions.push(format!(
                    "{name} gets no metrics port, because of its own HTTP flags; scrape it yourself"
                ));
                continue;
            };
            let port =
                free.next().ok_or("--metrics-port: expected enough free ports up to 65535")?;
            let containers = containers_mut(&mut template["spec"]).enumerate();
            containers
                .filter(|(_, spec)| spec["name"] == name)
                .for_each(|(index, spec)| add_metrics_port(spec, flag, port, index));
            notes.changes.push(format!("{name} serves its metrics on port {port}"));
            added.push(port);
        }
        if added.is_empty() {
            return Ok(());
        }
        template["metadata"]["labels"][DRIVER_LABEL] = driver_label_value(driver, &before).into();
        if uses_host_network(&workload) {
            notes.actions.push(format!(
                "uses the network of its node: check that the ports {added:?} are free there. Two of its pods \
                 no longer fit on one node, so a rolling update needs a spare node, or maxSurge: 0"
            ));
            self.on_hosts.extend(added);
        }
        Ok(())
    }
}

fn note_missing_ports(controllers: &[(&Container<'_>, &Sidecar)], notes: &mut WorkloadNotes) {
    let mut names = Vec::new();
    for (container, sidecar) in controllers {
        if ["metrics-address", "http-endpoint"]
            .iter()
            .all(|flag| sidecar.flags.get(flag) == Setting::Absent)
        {
            names.push(container.name);
        }
    }
    if !names.is_empty() {
        let names = names.join(", ");
        notes.unchanged.push(format!(
            "no metrics port in {names}, so their alerts cannot fire; add --metrics-port"
        ));
    }
}

/// Returns a flag that opens a port and that the container does not use. Both flags serve the metrics.
fn unused_metrics_flag(sidecar: &Sidecar) -> Option<&'static str> {
    let has_usual_path = sidecar.flags.get("metrics-path").or(Setting::Given("/metrics"))
        == Setting::Given("/metrics");
    if sidecar.origin != Origin::StandIn || !has_usual_path {
        return None;
    }
    // Even an empty value in the arguments would override the command.
    ["metrics-address", "http-endpoint"]
        .into_iter()
        .find(|flag| sidecar.flags.all(flag).next().is_none())
}

/// Makes a container listen on a port. With the declared port, the scheduler keeps pods of the host network apart.
fn add_metrics_port(container: &mut Value, flag: &str, port: u16, index: usize) {
    if let Some(command) = container["command"].as_array_mut() {
        command.insert(command.len().min(1), format!("--{flag}=:{port}").into());
    }
    let declared = json!({"name": format!("{PORT_NAME_PREFIX}{index}"), "containerPort": port, "protocol": "TCP"});
    prepend_if_missing(&mut container["ports"], declared);
}

fn has_metrics_port(container: &Value) -> bool {
    entries(&container["ports"])
        .iter()
        .any(|port| text(&port["name"]).starts_with(PORT_NAME_PREFIX))
}

fn uses_host_network(workload: &Workload<'_>) -> bool {
    workload.pod["hostNetwork"] == true
}

/// Returns every number in the containers that could be a port.
fn mentioned_ports(workload: &Workload<'_>) -> HashSet<u16> {
    let specs: String = workload.container_specs().map(Value::to_string).collect();
    let numbers = specs
        .split(|letter: char| !letter.is_ascii_digit())
        .filter_map(|digits| digits.parse().ok());
    numbers.chain([LIVENESS_PORT]).collect()
}

/// Returns the driver's name, or else the workload's name, as a valid value of a label.
fn driver_label_value(driver: &str, workload: &Value) -> String {
    let value: String =
        if driver.is_empty() { name(workload) } else { driver }.chars().take(63).collect();
    value.trim_end_matches(['-', '.']).to_owned()
}
