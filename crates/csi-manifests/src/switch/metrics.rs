//! Adds a metrics port to each provisioner, attacher, resizer and snapshotter that is *switched*,
//! which means replaced with csi-identity. The PodMonitor in `deploy/monitoring` selects the ports.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::pod::containers_mut;
use super::prepend_if_missing;
use super::summary::WorkloadNotes;
use crate::command_line::Setting;
use crate::installation::Installation;
use crate::objects::{entries, name, text};
use crate::recognition::{Implementation, Sidecar};
use crate::workload::{Container, Workload};

/// The pod label by which csi-identity's Prometheus PodMonitor finds the pods with metrics ports.
/// The label's value is the name of the driver.
const DRIVER_LABEL: &str = "csi-identity/driver";
/// The prefix of the name of each metrics port. The index of the container follows, because the
/// name of a port must be unique in its pod.
const PORT_NAME_PREFIX: &str = "csi-metrics-";
/// The default port of the livenessprobe sidecar, which can be in use although no manifest mentions
/// it.
const LIVENESS_PORT: u16 = 9808;

/// Assigns metrics ports to the provisioner, attacher, resizer and snapshotter containers, and
/// avoids the ports that the manifests already use.
pub(super) struct MetricsPorts {
    /// The lowest port number to use for metrics, or `None` if the user has not passed
    /// `--metrics-port`.
    first_port: Option<u16>,
    /// The ports that any pod in the manifests may use in the host network of a node.
    host_ports: HashSet<u16>,
}

impl MetricsPorts {
    /// Collects the ports that pods with `hostNetwork` or a `hostPort` may already use.
    pub(super) fn new(installation: &Installation<'_>, first_port: Option<u16>) -> Self {
        let mut host_ports = HashSet::new();
        for workload in installation.workloads.iter().chain(&installation.other_workloads) {
            let has_host_port = workload
                .container_specs()
                .flat_map(|container| entries(&container["ports"]))
                .any(|port| port["hostPort"].is_number());
            if uses_host_network(workload) || has_host_port {
                host_ports.extend(mentioned_ports(workload));
            }
        }
        Self { first_port, host_ports }
    }

    /// Adds a metrics port to each provisioner, attacher, resizer and snapshotter of a workload
    /// that was replaced with csi-identity. Also labels the workload's pods for the Prometheus
    /// PodMonitor.
    ///
    /// If the user has not passed `--metrics-port`, this method changes nothing, and only adds a
    /// message that names the containers without a metrics port.
    pub(super) fn add_to_workload(
        &mut self,
        object: &mut Value,
        driver_name: &str,
        notes: &mut WorkloadNotes,
    ) -> Result<(), String> {
        let old_object = object.clone();
        let workload = Workload::new(&old_object);
        let controllers: Vec<_> = workload
            .sidecars()
            .filter(|(container, sidecar)| {
                container.is_switched
                    && sidecar.is_controller()
                    && !has_metrics_port(container.spec)
            })
            .collect();
        let Some(first_port) = self.first_port else {
            note_missing_ports(&controllers, notes);
            return Ok(());
        };

        let mut used_ports = mentioned_ports(&workload);
        if uses_host_network(&workload) {
            used_ports.extend(&self.host_ports);
        }
        let mut free_ports = (first_port..=u16::MAX).filter(|port| !used_ports.contains(port));
        let pod_template =
            if old_object["kind"] == "Pod" { object } else { &mut object["spec"]["template"] };
        let mut added_ports = Vec::new();
        for (container, sidecar) in controllers {
            let name = container.name;
            let Some(flag) = unused_metrics_flag(sidecar) else {
                notes.actions.push(format!(
                    "{name} gets no metrics port, because of its own HTTP flags; scrape it yourself"
                ));
                continue;
            };
            let port = free_ports
                .next()
                .ok_or("--metrics-port: expected enough free ports up to 65535")?;
            for (index, spec) in containers_mut(&mut pod_template["spec"]).enumerate() {
                if spec["name"] == name {
                    add_metrics_port(spec, flag, port, index);
                }
            }
            notes.changes.push(format!("{name} serves its metrics on port {port}"));
            added_ports.push(port);
        }
        if added_ports.is_empty() {
            return Ok(());
        }

        pod_template["metadata"]["labels"][DRIVER_LABEL] =
            driver_label_value(driver_name, &old_object).into();
        if uses_host_network(&workload) {
            let mut advice = format!(
                "uses the network of its node: check that the ports {added_ports:?} are free there"
            );
            if old_object["kind"] == "Deployment" {
                advice += ". Two of its pods no longer fit on one node, so a rolling update needs a \
                           spare node, or maxSurge: 0";
            }
            notes.actions.push(advice);
            self.host_ports.extend(added_ports);
        }
        Ok(())
    }
}

/// Adds a message for the user that names the containers in `controllers` that have no metrics
/// port.
fn note_missing_ports(controllers: &[(&Container<'_>, &Sidecar)], notes: &mut WorkloadNotes) {
    let mut names = Vec::new();
    for (container, sidecar) in controllers {
        let is_absent = |flag| sidecar.flags.get(flag) == Setting::Absent;
        if is_absent("metrics-address") && is_absent("http-endpoint") {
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

/// Returns a flag that can be added to a container to make it serve metrics: `metrics-address`, or
/// else `http-endpoint`.
///
/// Returns `None` if the container already has both flags, or serves its metrics at a path other
/// than `/metrics`. Also returns `None` unless the container runs csi-identity under the binary
/// name of an upstream sidecar.
fn unused_metrics_flag(sidecar: &Sidecar) -> Option<&'static str> {
    let metrics_path = sidecar.flags.get("metrics-path");
    let has_default_path = matches!(metrics_path, Setting::Absent | Setting::Given("/metrics"));
    if sidecar.origin != Implementation::ReplacementImage || !has_default_path {
        return None;
    }
    // A flag with an empty value counts as used, because it would override the flag that we add.
    ["metrics-address", "http-endpoint"]
        .into_iter()
        .find(|flag| sidecar.flags.all_values(flag).next().is_none())
}

/// Adds the flag for a metrics port to a container's `command`, and declares the port in `ports`.
///
/// With `hostNetwork`, the declared port also keeps the scheduler from putting two of the pods on
/// one node, where their ports would conflict.
fn add_metrics_port(container: &mut Value, flag: &str, port: u16, container_index: usize) {
    if let Some(command) = container["command"].as_array_mut() {
        let after_binary = command.len().min(1);
        command.insert(after_binary, format!("--{flag}=:{port}").into());
    }
    let port_name = format!("{PORT_NAME_PREFIX}{container_index}");
    let declared_port = json!({"name": port_name, "containerPort": port, "protocol": "TCP"});
    prepend_if_missing(&mut container["ports"], declared_port);
}

/// Whether an earlier run of the command `csi-identity switch` has already given the container a
/// metrics port.
fn has_metrics_port(container: &Value) -> bool {
    entries(&container["ports"])
        .iter()
        .any(|port| text(&port["name"]).starts_with(PORT_NAME_PREFIX))
}

fn uses_host_network(workload: &Workload<'_>) -> bool {
    workload.pod_spec["hostNetwork"] == true
}

/// Returns the ports that a workload may use: every number up to 65535 that occurs anywhere in its
/// containers, and the default port of livenessprobe.
fn mentioned_ports(workload: &Workload<'_>) -> HashSet<u16> {
    let containers_as_json: String = workload.container_specs().map(Value::to_string).collect();
    let numbers = containers_as_json
        .split(|character: char| !character.is_ascii_digit())
        .filter_map(|digits| digits.parse().ok());
    numbers.chain([LIVENESS_PORT]).collect()
}

/// Returns the value for the pod label `csi-identity/driver`: the driver's name, or the workload's
/// name if the driver is unknown. The name is shortened to a valid label value.
fn driver_label_value(driver_name: &str, workload: &Value) -> String {
    let full_name = if driver_name.is_empty() { name(workload) } else { driver_name };
    let shortened: String = full_name.chars().take(63).collect();
    shortened.trim_end_matches(['-', '.']).to_owned()
}
