//! Rules about leader election, port conflicts between sidecars, and liveness probes.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::{BREAKS, ManifestCheck};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::rules::checks;
use csi_manifests::command_line::Setting;
use csi_manifests::installation::Installation;
use csi_manifests::objects::{entries, text};
use csi_manifests::recognition::{Implementation, Job, Sidecar};
use csi_manifests::workload::{Container, Workload};

pub(super) static RULES: &[ManifestCheck] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-321",
        title: "Controllers with several replicas elect a leader",
        severity: Advice,
        source: "the sidecars' flag --leader-election",
        reason: "All replicas call the driver for the same volume at the same time.",
        fix: "Add --leader-election, or run one replica.",
        test: |installation, findings| {
            for workload in &installation.workloads {
                let has_several_pods = workload.has_several_pods();
                for (container, sidecar) in
                    workload.sidecars().filter(|(_, sidecar)| sidecar.is_controller())
                {
                    // The provisioner had this flag before version 2.
                    let old_flag = sidecar.flags.bool_value("enable-leader-election", false);
                    match (
                        old_flag.filter(|is_on| *is_on).or(sidecar.elects_leader()),
                        sidecar.is_per_node(),
                    ) {
                        (Some(false), Some(false)) if has_several_pods => findings.fail(
                            FindingCase::for_container(workload, container).with_fix(
                                "Run one replica, or add this argument:",
                                "- --leader-election",
                            ),
                            format!(
                                "several pods run {} without --leader-election",
                                container.name
                            ),
                        ),
                        (None, _) if has_several_pods => {
                            findings.not_tested(hidden_flags_reason(workload));
                        }
                        _ => findings.pass(),
                    }
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-322",
        title: "The sidecars of a pod listen on different ports",
        severity: BREAKS,
        source: "Kubernetes, the network of a pod",
        reason: "The containers of a pod share their ports, so the second sidecar exits.",
        fix: "Give each sidecar its own port in --http-endpoint or --health-port.",
        test: |installation, findings| {
            for workload in &installation.workloads {
                let listeners = http_listeners(workload);
                for (index, listener) in listeners.iter().enumerate() {
                    let rival =
                        listeners[..index].iter().find(|earlier| earlier.overlaps(listener));
                    match rival {
                        Some(earlier) => findings.fail(
                            listener.case(),
                            format!(
                                "{} and {} both listen on port {}",
                                earlier.container.name, listener.container.name, listener.port
                            ),
                        ),
                        None => findings.pass(),
                    }
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-323",
        title: "Each liveness probe reaches the sidecar that it asks",
        severity: BREAKS,
        source: "Kubernetes, liveness probes",
        reason: "The probe always fails, so the kubelet restarts the container again and again.",
        fix: "Use the same port in the probe and in --http-endpoint or --health-port. Listen on \
            localhost only with hostNetwork and with host: localhost in the probe. \
            /healthz/leader-election needs --leader-election.",
        test: |installation, findings| {
            let by_port = listeners_by_port(installation);
            for workload in &installation.workloads {
                for container in &workload.containers {
                    check_probe_reaches_sidecar(workload, container, findings);
                }
                if let Some((case, message)) = find_probe_with_wrong_port(workload, &by_port) {
                    findings.fail(case, message);
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-324",
        title: "A liveness probe restarts the driver when the driver hangs, and only then",
        severity: Advice,
        source: "Kubernetes, liveness probes; the livenessprobe sidecar",
        reason: "A driver that hangs is never restarted, or a healthy driver is restarted.",
        fix: "Give the driver's container a livenessProbe for /healthz on the port of \
            livenessprobe, or for /livez of csi-identity. Declare a named port in that container.",
        test: |installation, findings| {
            let by_port = listeners_by_port(installation);
            for workload in installation
                .workloads
                .iter()
                .filter(|workload| find_probe_with_wrong_port(workload, &by_port).is_none())
            {
                match find_useless_probe(workload) {
                    Some((case, message)) => findings.fail(case, message),
                    None if http_listeners(workload).is_empty() => {}
                    None => findings.pass(),
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-325",
        title: "Pods in the network of the host listen on different ports",
        severity: Advice,
        source: "Kubernetes, hostNetwork",
        reason: "If both pods are on one node, the second sidecar exits, or its pod stays Pending.",
        fix: "Give each pod its own port in --http-endpoint or --health-port, and in its probes.",
        test: |installation, findings| {
            let mut rivals_by_port = listeners_by_port(installation);
            for rivals in rivals_by_port.values_mut() {
                rivals.retain(|rival| occupies_all_selected_nodes(rival.workload));
            }
            for workload in installation
                .workloads
                .iter()
                .filter(|workload| workload.pod_spec["hostNetwork"] == true)
            {
                let is_daemon_set = workload.object["kind"] == "DaemonSet";
                for listener in http_listeners(workload) {
                    // Two DaemonSets are not compared.
                    let rivals =
                        if is_daemon_set { &[][..] } else { &rivals_by_port[&listener.port] };
                    let mut rivals = rivals.iter().filter(|rival| rival.overlaps(&listener));
                    match rivals.find(|rival| selects_all_nodes_of(rival.workload, workload)) {
                        Some(rival) => findings.fail(
                            listener.case(),
                            format!(
                                "{} listens on port {} of the host too",
                                rival.workload.kind_and_name, listener.port
                            ),
                        ),
                        None => findings.pass(),
                    }
                }
                check_replicas_share_no_host_port(workload, findings);
            }
        },
    },
];

const LOCALHOST: [&str; 4] = ["localhost", "127.0.0.1", "[::1]", "::1"];

/// The ports that the agent has had in the manifests of `deploy/`.
const SHIPPED_AGENT_PORTS: [u16; 3] = [9808, 21808, 22808];

/// The HTTP server that a sidecar runs for health checks or metrics.
struct HttpListener<'a> {
    workload: &'a Workload<'a>,
    container: &'a Container<'a>,
    sidecar: &'a Sidecar,
    /// The host part of the listen address. It is empty if the server listens on all addresses.
    host: &'a str,
    port: u16,
}

impl HttpListener<'_> {
    /// Returns the `--skip` name and the YAML location for a finding about the port of this HTTP
    /// server. The location is the container argument that sets the port.
    fn case(&self) -> FindingCase {
        let case = FindingCase::for_object(self.workload.object)
            .with_suffix(self.port)
            .located_at(self.container.spec);
        case.located_at(self.container.argument_with_flag("health-port"))
            .located_at(self.container.argument_with_flag("http-endpoint"))
    }

    /// Whether two listeners would conflict in one network namespace, because they use the same
    /// port and address.
    fn overlaps(&self, other: &Self) -> bool {
        self.port == other.port
            && (self.host == other.host || self.host.is_empty() || other.host.is_empty())
    }
}

/// Whether a workload is a DaemonSet that uses the host network of every node that its
/// `nodeSelector` selects. Taints are ignored.
fn occupies_all_selected_nodes(workload: &Workload<'_>) -> bool {
    workload.object["kind"] == "DaemonSet"
        && workload.pod_spec["hostNetwork"] == true
        && workload.pod_spec["affinity"]["nodeAffinity"].is_null()
}

/// Whether the `nodeSelector` of `workload` selects every node on which the pods of `other` can run.
fn selects_all_nodes_of(workload: &Workload<'_>, other: &Workload<'_>) -> bool {
    let mut selector = workload.pod_spec["nodeSelector"].as_object().into_iter().flatten();
    selector.all(|(key, value)| *value == "linux" || other.pod_spec["nodeSelector"][key] == *value)
}

/// Reports a Deployment if two of its pods can listen on the same host port of one node, for
/// example during a rolling update. The scheduler puts such pods on different nodes only if they
/// declare the port or have an anti-affinity.
fn check_replicas_share_no_host_port(workload: &Workload<'_>, findings: &mut RuleFindings) {
    let strategy = &workload.object["spec"]["strategy"];
    let surge = &strategy["rollingUpdate"]["maxSurge"];
    let overlaps = workload.has_several_pods()
        || !(strategy["type"] == "Recreate" || *surge == 0 || surge == "0%");
    let is_apart = workload.pod_spec["affinity"]["podAntiAffinity"].is_object()
        || workload
            .containers
            .iter()
            .any(|container| !entries(&container.spec["ports"]).is_empty());
    if let Some(listener) = http_listeners(workload).first()
        && workload.object["kind"] == "Deployment"
        && overlaps
        && !is_apart
    {
        let advice =
            "Run one replica with the strategy Recreate, or declare the port for the scheduler:";
        findings.fail(
            listener
                .case()
                .with_suffix("update")
                .with_fix(advice, format!("ports:\n  - containerPort: {}", listener.port)),
            format!(
                "two pods of {} can need port {} of one host, as during an update",
                workload.kind_and_name, listener.port
            ),
        );
    }
}

/// Returns the HTTP listeners of all workloads, grouped by port.
fn listeners_by_port<'a>(
    installation: &'a Installation<'a>,
) -> HashMap<u16, Vec<HttpListener<'a>>> {
    let mut by_port = HashMap::<_, Vec<_>>::new();
    for listener in installation.workloads.iter().flat_map(http_listeners) {
        by_port.entry(listener.port).or_default().push(listener);
    }
    by_port
}

/// Returns the "not tested" message for a workload whose flags cannot all be read from the
/// manifests.
fn hidden_flags_reason(workload: &Workload<'_>) -> String {
    format!("the manifests do not show all flags of {}", workload.kind_and_name)
}

/// Returns the address on which a sidecar serves HTTP, as `HOST:PORT` or as only the port.
fn listen_address(sidecar: &Sidecar) -> Setting<'_> {
    let flag = |name| sidecar.flags.get(name);
    let address = flag("http-endpoint").or(flag("health-port"));
    match sidecar.origin {
        Implementation::LinkedLibraries => address,
        Implementation::Agent => address.or(flag("metrics-address")),
        _ => {
            let is_livenessprobe = sidecar.has_job(Job::LivenessProbe);
            let fallback =
                if is_livenessprobe { Setting::Given("9808") } else { flag("metrics-address") };
            address.or(fallback)
        }
    }
}

/// Returns the HTTP listeners of a workload's sidecars, as far as the manifests show their ports.
fn http_listeners<'a>(workload: &'a Workload<'a>) -> Vec<HttpListener<'a>> {
    let listener = |(container, sidecar)| {
        let address = listen_address(sidecar).given()?;
        let (host, port) = address.rsplit_once(':').unwrap_or(("", address));
        let host = if ["0.0.0.0", "[::]"].contains(&host) { "" } else { host };
        let port = port.parse().ok().filter(|port| *port != 0)?;
        Some(HttpListener { workload, container, sidecar, host, port })
    };
    workload.sidecars().filter_map(listener).collect()
}

/// Returns the port number of an HTTP probe. Like the kubelet, this resolves a port name only in
/// the probe's own container.
fn probe_port(container: &Container<'_>, request: &Value) -> Option<u16> {
    let mut ports = entries(&container.spec["ports"]).iter();
    let number = match &request["port"] {
        Value::String(name) => &ports.find(|port| port["name"] == *name)?["containerPort"],
        number => number,
    };
    number.as_u64()?.try_into().ok()
}

/// Whether a container other than a sidecar has this port in its `ports`.
fn is_declared(workload: &Workload<'_>, port: u16) -> bool {
    let containers = workload.containers.iter().filter(|container| container.sidecar.is_none());
    containers
        .flat_map(|container| entries(&container.spec["ports"]))
        .any(|declared| declared["containerPort"] == port)
}

/// Reports a container's liveness probe if the probe is meant for a sidecar but cannot reach it.
fn check_probe_reaches_sidecar(
    workload: &Workload<'_>,
    container: &Container<'_>,
    findings: &mut RuleFindings,
) {
    let request = liveness_http_get(container);
    let Some(port) = probe_port(container, request) else { return };
    let listeners = http_listeners(workload);
    let on_port: Vec<_> = listeners.iter().filter(|listener| listener.port == port).collect();
    if !on_port.is_empty() {
        return match why_probe_fails(workload, request, port, &on_port) {
            Some(message) => findings
                .fail(FindingCase::for_container(workload, container).located_at(request), message),
            None => findings.pass(),
        };
    }
    // A driver may listen on any port, even a port that the manifests do not mention.
    let is_sidecar = container.sidecar.as_ref().is_some_and(|sidecar| {
        sidecar.origin != Implementation::LinkedLibraries
            || ["/livez", "/healthz"].contains(&text(&request["path"]))
    });
    let is_hidden =
        workload.sidecars().any(|(_, sidecar)| listen_address(sidecar) == Setting::Hidden);
    let is_mentioned = workload.containers.iter().any(|other| other.mentions(&port.to_string()));
    if is_sidecar && is_hidden {
        findings.not_tested(hidden_flags_reason(workload));
    } else if is_sidecar && !is_mentioned && !is_declared(workload, port) {
        findings.fail(
            FindingCase::for_container(workload, container).located_at(&request["port"]),
            format!("the probe uses port {port}, on which no container listens"),
        );
    }
}

/// Returns the reason why a probe fails although sidecars listen on its port, or `None` if the
/// probe works.
fn why_probe_fails(
    workload: &Workload<'_>,
    request: &Value,
    port: u16,
    listeners: &[&HttpListener<'_>],
) -> Option<String> {
    let host = text(&request["host"]);
    let mut ports =
        workload.containers.iter().flat_map(|container| entries(&container.spec["ports"]));
    let is_on_host = workload.pod_spec["hostNetwork"] == true
        || ports.any(|declared| declared["hostPort"] == port);
    let has_no_election = |listener: &&HttpListener<'_>| {
        matches!(listener.sidecar.origin, Implementation::Upstream(_))
            && listener.sidecar.elects_leader() == Some(false)
    };
    if host.is_empty() && listeners.iter().all(|listener| LOCALHOST.contains(&listener.host)) {
        Some(format!(
            "the probe connects to the pod's IP address, but port {port} is open only on localhost"
        ))
    } else if LOCALHOST.contains(&host) && !is_on_host {
        Some("the probe connects to localhost of the node, but the pod has no hostNetwork".into())
    } else if request["path"] == "/healthz/leader-election" && listeners.iter().all(has_no_election)
    {
        Some("the sidecar serves /healthz/leader-election only with --leader-election".into())
    } else {
        None
    }
}

/// Finds a liveness probe that never runs or that restarts a healthy driver, or a livenessprobe
/// sidecar that no probe calls. Returns the location and the message of the finding.
fn find_useless_probe(workload: &Workload<'_>) -> Option<(FindingCase, String)> {
    let listeners = http_listeners(workload);
    for container in &workload.containers {
        let request = liveness_http_get(container);
        let case =
            |field| FindingCase::for_container(workload, container).located_at(&request[field]);
        let Some(port) = probe_port(container, request) else {
            let Some(name) = request["port"].as_str() else { continue };
            let message =
                format!("the probe never runs, because the container has no port named {name}");
            return Some((case("port"), message));
        };
        let is_csi_identity = listeners
            .iter()
            .any(|listener| listener.port == port && listener.sidecar.is_csi_identity());
        if is_csi_identity && request["path"] == "/readyz" {
            let message =
                "the probe uses /readyz, which also fails while the storage system is down";
            return Some((case("path"), message.into()));
        }
    }
    if let Some(finding) = find_probe_that_misses_agent(workload, |_| true) {
        return Some(finding);
    }
    let HttpListener { container, port, .. } = find_unused_liveness_sidecar(workload)?;
    let case = FindingCase::for_container(workload, container);
    Some(match find_probe_with_unknown_port(workload) {
        Some((driver, other)) => (
            case.located_at(&liveness_http_get(driver)["port"]),
            format!(
                "the probe of {} uses port {other}, but {} listens on port {port}",
                driver.name, container.name
            ),
        ),
        None => (
            case.with_fix(
                "Add this to the driver's container:",
                format!("livenessProbe:\n  httpGet: {{path: /healthz, port: {port}}}"),
            ),
            format!("no liveness probe uses port {port} of {}", container.name),
        ),
    })
}

/// Finds a driver's probe that is meant for a sidecar in its pod, but has another port.
fn find_probe_with_wrong_port(
    workload: &Workload<'_>,
    by_port: &HashMap<u16, Vec<HttpListener<'_>>>,
) -> Option<(FindingCase, String)> {
    // On any other port, the driver may serve /livez itself.
    let is_sidecar_port = |port| {
        let mut listeners = by_port.get(&port).into_iter().flatten();
        SHIPPED_AGENT_PORTS.contains(&port)
            || listeners.any(|other| other.sidecar.has_job(Job::LivenessProbe))
    };
    find_probe_that_misses_agent(workload, is_sidecar_port)
        .or_else(|| find_probe_with_port_of_other_pod(workload, by_port))
}

/// Finds a driver's liveness probe with a wrong port: the port belongs to the livenessprobe sidecar
/// of another pod, and not to the sidecar in the driver's own pod. Returns the location and the
/// message of the finding.
fn find_probe_with_port_of_other_pod(
    workload: &Workload<'_>,
    by_port: &HashMap<u16, Vec<HttpListener<'_>>>,
) -> Option<(FindingCase, String)> {
    let own = find_unused_liveness_sidecar(workload)?;
    let name = if own.sidecar.origin == Implementation::Agent { "agent" } else { "livenessprobe" };
    let (driver, port) = find_probe_with_unknown_port(workload)?;
    let has_driver = |other: &Workload<'_>| {
        other.driver_candidates().any(|sibling| sibling.image == driver.image)
    };
    let other = by_port
        .get(&port)?
        .iter()
        .find(|other| other.sidecar.has_job(Job::LivenessProbe) && has_driver(other.workload))?;
    let case =
        FindingCase::for_container(workload, driver).located_at(&liveness_http_get(driver)["port"]);
    Some((
        case.with_fix(format!("Use the port of this pod's {name}:"), format!("port: {}", own.port)),
        format!("the probe uses port {port}, which belongs to {}", other.workload.kind_and_name),
    ))
}

/// Finds a driver's liveness or startup probe that asks for `/livez` on another port than the
/// agent's, if `should_report` accepts that port. Returns the location and the message of the finding.
fn find_probe_that_misses_agent(
    workload: &Workload<'_>,
    should_report: impl Fn(u16) -> bool,
) -> Option<(FindingCase, String)> {
    let listeners = http_listeners(workload);
    let agent =
        listeners.iter().find(|listener| listener.sidecar.origin == Implementation::Agent)?;
    if workload.sidecars().any(|(_, sidecar)| listen_address(sidecar) == Setting::Hidden) {
        return None;
    }
    // The driver shares the volume of its socket with the agent.
    let agent_mounts = entries(&agent.container.spec["volumeMounts"]);
    let is_shared = |mount: &Value| agent_mounts.iter().any(|own| own["name"] == mount["name"]);
    let drivers = workload.containers.iter().filter(|container| {
        container.sidecar.is_none()
            && entries(&container.spec["volumeMounts"]).iter().any(is_shared)
    });
    let mentioned_words: HashSet<_> = workload.mentioned_words().collect();
    for driver in drivers {
        for probe in ["livenessProbe", "startupProbe"] {
            let request = &driver.spec[probe]["httpGet"];
            let Some(port) = probe_port(driver, request) else { continue };
            // The driver may serve a port itself if it declares the port, or has it as a setting.
            let may_be_open = is_declared(workload, port)
                || !entries(&driver.spec["envFrom"]).is_empty()
                || mentioned_words.contains(&*port.to_string())
                || listeners.iter().any(|listener| listener.port == port);
            if may_be_open || request["path"] != "/livez" || !should_report(port) {
                continue;
            }
            let case = FindingCase::for_container(workload, driver).located_at(&request["port"]);
            return Some((
                case.with_fix("Use the agent's port:", format!("port: {}", agent.port)),
                format!(
                    "the {probe} uses port {port}, but the agent listens on port {}; if the container \
                     serves /livez itself, declaring port {port} in its `ports` ends this finding",
                    agent.port
                ),
            ));
        }
    }
    None
}

/// Returns the `httpGet` of a container's liveness probe, or null if the container has none.
fn liveness_http_get<'a>(container: &Container<'a>) -> &'a Value {
    &container.spec["livenessProbe"]["httpGet"]
}

/// Finds a livenessprobe sidecar that no probe calls. An agent also serves metrics, so it counts only
/// if the driver's probe has an unknown port, other than a declared port for `/livez`.
fn find_unused_liveness_sidecar<'a>(workload: &'a Workload<'a>) -> Option<HttpListener<'a>> {
    http_listeners(workload).into_iter().find(|listener| {
        let is_meant_for_probe = if listener.sidecar.origin == Implementation::Agent {
            find_probe_with_unknown_port(workload).is_some_and(|(driver, port)| {
                liveness_http_get(driver)["path"] != "/livez" || !is_declared(workload, port)
            })
        } else {
            listener.sidecar.jobs == [Job::LivenessProbe]
        };
        is_meant_for_probe
            && workload
                .containers
                .iter()
                .all(|other| probe_port(other, liveness_http_get(other)) != Some(listener.port))
    })
}

/// Finds a driver container whose liveness probe uses an unknown port: no sidecar in the pod
/// listens on it, and no argument or environment variable mentions it. Returns the container and
/// the port.
fn find_probe_with_unknown_port<'a>(
    workload: &'a Workload<'a>,
) -> Option<(&'a Container<'a>, u16)> {
    let mut probes = workload
        .driver_candidates()
        .filter_map(|driver| Some((driver, probe_port(driver, liveness_http_get(driver))?)));
    let mentioned_words: HashSet<_> = workload.mentioned_words().collect();
    probes.find(|(_, port)| {
        !mentioned_words.contains(&*port.to_string())
            && http_listeners(workload).iter().all(|own| own.port != *port)
    })
}
