//! Whether the sidecars start, and whether liveness probes reach them.

use serde_json::Value;

use super::{BREAKS, Check};
use crate::sidecars::{Flag, Translation, go};
use crate::verify::Rule;
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::Findings;
use crate::verify::manifests::flags::{HIDDEN, Setting};
use crate::verify::manifests::sidecar::{Job, Origin, Sidecar};
use crate::verify::manifests::workload::{Container, Workload};
use crate::verify::objects::{entries, text};
use crate::verify::rules::Test::Manifests;

pub(super) static CHECKS: &[Check] = &[
    Check {
        rule: Rule {
            id: "CSI-ID-320",
            title: "Each sidecar knows its flags, and has the variables that they require",
            severity: BREAKS,
            source: "the main function of each upstream sidecar",
            reason: "The sidecar exits when it starts.",
            fix: "Remove a flag or feature gate that this version does not know. Set a variable with a \
                fieldRef: NODE_NAME from spec.nodeName, NAMESPACE from metadata.namespace, and \
                POD_NAME from metadata.name.",
            test: Manifests,
        },
        run: |all, findings| {
            for workload in &all.workloads {
                for (container, sidecar) in workload.sidecars() {
                    report_unknown_options(workload, container, sidecar, findings);
                    for (flag, variable) in required_variables(sidecar) {
                        findings.fail_if(
                            container.variable(variable) == Setting::Absent,
                            format!("{}/{variable}", workload.case(container)),
                            &format!("--{flag} needs the variable {variable}"),
                        );
                    }
                }
            }
        },
    },
    Check {
        rule: Rule {
            id: "CSI-ID-321",
            title: "Controllers with several replicas elect a leader",
            severity: Advice,
            source: "the sidecars' flag --leader-election",
            reason: "All replicas call the driver for the same volume at the same time.",
            fix: "Add --leader-election, or run one replica.",
            test: Manifests,
        },
        run: |all, findings| {
            for workload in &all.workloads {
                let has_replicas = workload.has_replicas();
                for (container, sidecar) in
                    workload.sidecars().filter(|(_, sidecar)| sidecar.is_controller())
                {
                    match (sidecar.elects_leader(), sidecar.is_per_node()) {
                        (Some(false), Some(false)) if has_replicas => findings.fail(
                            workload.case(container),
                            "several pods run this controller without --leader-election",
                        ),
                        (None, _) if has_replicas => findings.not_tested(hidden(workload)),
                        _ => findings.pass(),
                    }
                }
            }
        },
    },
    Check {
        rule: Rule {
            id: "CSI-ID-322",
            title: "The sidecars of a pod listen on different ports",
            severity: BREAKS,
            source: "Kubernetes, the network of a pod",
            reason: "The containers of a pod share their ports, so the second sidecar exits.",
            fix: "Give each sidecar its own port in --http-endpoint or --health-port.",
            test: Manifests,
        },
        run: |all, findings| {
            for workload in &all.workloads {
                let listeners = listeners(workload);
                for (index, one) in listeners.iter().enumerate() {
                    let rival = listeners[..index].iter().find(|other| other.overlaps(one));
                    match rival {
                        Some(other) => findings.fail(
                            format!("{}/{}", workload.label, one.port),
                            format!(
                                "{} and {} both listen on port {}",
                                other.container.name, one.container.name, one.port
                            ),
                        ),
                        None => findings.pass(),
                    }
                }
            }
        },
    },
    Check {
        rule: Rule {
            id: "CSI-ID-323",
            title: "Each liveness probe reaches the sidecar that it asks",
            severity: BREAKS,
            source: "Kubernetes, liveness probes",
            reason: "The probe always fails, so the kubelet restarts the container again and again.",
            fix: "Use the same port in the probe and in --http-endpoint or --health-port. Listen on \
                localhost only with hostNetwork and with host: localhost in the probe. \
                /healthz/leader-election needs --leader-election.",
            test: Manifests,
        },
        run: |all, findings| {
            for workload in &all.workloads {
                for container in &workload.containers {
                    report_probe(workload, container, findings);
                }
            }
        },
    },
    Check {
        rule: Rule {
            id: "CSI-ID-324",
            title: "A liveness probe restarts the driver when the driver hangs, and only then",
            severity: Advice,
            source: "Kubernetes, liveness probes; the livenessprobe sidecar",
            reason: "A driver that hangs is never restarted, or a healthy driver is restarted.",
            fix: "Give the driver's container a livenessProbe for /healthz on the port of \
                livenessprobe, or for /livez of csi-identity. Declare a named port in that container.",
            test: Manifests,
        },
        run: |all, findings| {
            for workload in &all.workloads {
                match useless_probe(workload) {
                    Some((container, seen)) => findings.fail(workload.case(container), seen),
                    None if listeners(workload).is_empty() => {}
                    None => findings.pass(),
                }
            }
        },
    },
    Check {
        rule: Rule {
            id: "CSI-ID-325",
            title: "Pods in the network of the host listen on different ports",
            severity: Advice,
            source: "Kubernetes, hostNetwork",
            reason: "If both pods are on one node, the second sidecar exits, or its pod stays Pending.",
            fix: "Give each pod its own port in --http-endpoint or --health-port, and in its probes.",
            test: Manifests,
        },
        run: |all, findings| {
            let on_host = || all.workloads.iter().filter(|it| it.pod["hostNetwork"] == true);
            for node_pod in on_host().filter(|it| it.object["kind"] == "DaemonSet") {
                for other in on_host().filter(|other| runs_next_to(node_pod, other)) {
                    let taken = listeners(node_pod);
                    for one in listeners(other) {
                        findings.fail_if(
                            taken.iter().any(|rival| rival.overlaps(&one)),
                            format!("{}/{}", other.label, one.port),
                            &format!("{} listens on the same port of the host", node_pod.label),
                        );
                    }
                }
            }
        },
    },
];

const LOCALHOST: [&str; 4] = ["localhost", "127.0.0.1", "[::1]", "::1"];

/// The HTTP server of a sidecar.
struct Listener<'a> {
    container: &'a Container<'a>,
    sidecar: &'a Sidecar,
    /// Empty for all addresses.
    host: &'a str,
    port: u16,
}

impl Listener<'_> {
    fn overlaps(&self, other: &Self) -> bool {
        self.port == other.port
            && (self.host == other.host || self.host.is_empty() || other.host.is_empty())
    }
}

/// Whether a DaemonSet selects the nodes of a controller pod. Taints are not considered.
fn runs_next_to(daemon_set: &Workload<'_>, other: &Workload<'_>) -> bool {
    let mut selector = daemon_set.pod["nodeSelector"].as_object().into_iter().flatten();
    other.object["kind"] != "DaemonSet"
        && daemon_set.pod["affinity"]["nodeAffinity"].is_null()
        && selector
            .all(|(key, value)| *value == "linux" || other.pod["nodeSelector"][key] == *value)
}

fn hidden(workload: &Workload<'_>) -> String {
    format!("the manifests do not show all flags of {}", workload.label)
}

fn report_unknown_options(
    workload: &Workload<'_>,
    container: &Container<'_>,
    sidecar: &Sidecar,
    findings: &mut Findings,
) {
    let (Origin::Upstream(_) | Origin::StandIn, &[job]) = (sidecar.origin, &sidecar.jobs[..])
    else {
        return;
    };
    if sidecar.flags.is_hidden() {
        return findings.not_tested(hidden(workload));
    }
    findings.pass();
    let Origin::Upstream(version) = sidecar.origin else {
        let arguments: Vec<_> =
            container.arguments().iter().map(|it| it.replace(HIDDEN, "$()")).collect();
        if let Err(reason) = Translation::new(job, &arguments, &|_| None, &|_| Ok(())) {
            findings.fail(workload.case(container), reason);
        }
        return;
    };
    let case = |name: &str| format!("{}/{name}", workload.case(container));
    let release = format!("the {} {}", job.name(), container.image.tag);
    // A vendor's build, which has a suffix in its tag, may have flags of its own.
    let may_have_more = sidecar.has_unknown_version() || container.image.tag.contains(['-', '_']);
    for go::Argument { name, value, .. } in &sidecar.flags.values {
        let value = value.as_deref().unwrap_or("true");
        match Flag::named(name).find(|flag| flag.is_for(job)) {
            Some(flag) if flag.exists_upstream(job, version) => findings.fail_if(
                !value.contains(HIDDEN)
                    && !value.contains("${")
                    && go::normalize(flag.kind, value.trim_start_matches('-')).is_none(),
                case(name),
                &format!("{release} rejects the value {value:?} for {name}"),
            ),
            None if may_have_more => findings
                .not_tested(format!("the rules do not know whether {release} has the flag {name}")),
            _ => findings.fail(case(name), format!("{release} does not know the flag {name}")),
        }
    }
    // The sidecars also accept the gates of Kubernetes' libraries, which the table does not list.
    for gate in sidecar.flags.gates().filter_map(|(name, _)| Flag::gate(job, name)) {
        let seen = format!("{release} does not know the feature gate {}", gate.name);
        findings.fail_if(!gate.exists_upstream(job, version), case(gate.name), &seen);
    }
}

/// Returns flags that are set, each with a variable that it needs.
fn required_variables(sidecar: &Sidecar) -> Vec<(&'static str, &'static str)> {
    let Origin::Upstream(version) = sidecar.origin else { return Vec::new() };
    let is_provisioner = sidecar.does(Job::Provisioner) && version >= (2, 2, 0);
    let is_snapshotter = sidecar.does(Job::Snapshotter) && version >= (5, 0, 0);
    let level = sidecar.flags.get("capacity-ownerref-level").or(Setting::Given("1"));
    let has_owner = level.given().is_some_and(|level| !level.starts_with('-'));
    [
        (is_provisioner || is_snapshotter, "node-deployment", "NODE_NAME"),
        (is_provisioner, "enable-capacity", "NAMESPACE"),
        (is_provisioner && has_owner, "enable-capacity", "POD_NAME"),
    ]
    .into_iter()
    .filter(|(applies, flag, _)| *applies && sidecar.flags.switch(flag, false) == Some(true))
    .map(|(_, flag, variable)| (flag, variable))
    .collect()
}

/// Returns `HOST:PORT`, or only the port.
fn address(sidecar: &Sidecar) -> Setting<'_> {
    let flag = |name| sidecar.flags.get(name);
    let address = flag("http-endpoint").or(flag("health-port"));
    match sidecar.origin {
        Origin::BuiltIn => address,
        Origin::Agent => address.or(flag("metrics-address")),
        _ if sidecar.does(Job::LivenessProbe) => address.or(Setting::Given("9808")),
        _ => address.or(flag("metrics-address")),
    }
}

fn listeners<'a>(workload: &'a Workload<'a>) -> Vec<Listener<'a>> {
    let listener = |(container, sidecar)| {
        let address = address(sidecar).given()?;
        let (host, port) = address.rsplit_once(':').unwrap_or(("", address));
        let host = if ["0.0.0.0", "[::]"].contains(&host) { "" } else { host };
        let port = port.parse().ok().filter(|port| *port != 0)?;
        Some(Listener { container, sidecar, host, port })
    };
    workload.sidecars().filter_map(listener).collect()
}

/// Returns the port of an HTTP probe. The kubelet looks for a name only in the probe's container.
fn port(container: &Container<'_>, request: &Value) -> Option<u16> {
    let mut ports = entries(&container.spec["ports"]).iter();
    let number = match &request["port"] {
        Value::String(name) => &ports.find(|port| port["name"] == *name)?["containerPort"],
        number => number,
    };
    number.as_u64()?.try_into().ok()
}

fn report_probe(workload: &Workload<'_>, container: &Container<'_>, findings: &mut Findings) {
    let request = &container.spec["livenessProbe"]["httpGet"];
    let Some(port) = port(container, request) else { return };
    let listeners = listeners(workload);
    let on_port: Vec<_> = listeners.iter().filter(|listener| listener.port == port).collect();
    if !on_port.is_empty() {
        return match unanswered(workload, request, port, &on_port) {
            Some(seen) => findings.fail(workload.case(container), seen),
            None => findings.pass(),
        };
    }
    // A driver may serve any port, also one that the manifests do not mention.
    let is_sidecar = container.sidecar.as_ref().is_some_and(|sidecar| {
        sidecar.origin != Origin::BuiltIn
            || ["/livez", "/healthz"].contains(&text(&request["path"]))
    });
    let is_hidden = workload.sidecars().any(|(_, sidecar)| address(sidecar) == Setting::Hidden);
    let is_mentioned = workload.containers.iter().any(|other| other.mentions(&port.to_string()));
    let is_declared = workload.drivers().filter(|driver| driver.sidecar.is_none()).any(|driver| {
        entries(&driver.spec["ports"]).iter().any(|declared| declared["containerPort"] == port)
    });
    if is_sidecar && is_hidden {
        findings.not_tested(hidden(workload));
    } else if is_sidecar && !is_mentioned && !is_declared {
        findings.fail(
            workload.case(container),
            format!("the probe uses port {port}, on which no container listens"),
        );
    }
}

/// Returns why a probe fails although sidecars listen on its port.
fn unanswered(
    workload: &Workload<'_>,
    request: &Value,
    port: u16,
    listeners: &[&Listener<'_>],
) -> Option<String> {
    let host = text(&request["host"]);
    let mut ports = workload.containers.iter().flat_map(|it| entries(&it.spec["ports"]));
    let is_on_host = workload.pod["hostNetwork"] == true || ports.any(|it| it["hostPort"] == port);
    let has_no_election = |listener: &&Listener<'_>| {
        matches!(listener.sidecar.origin, Origin::Upstream(_))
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

fn useless_probe<'a>(workload: &'a Workload<'a>) -> Option<(&'a Container<'a>, String)> {
    let listeners = listeners(workload);
    let mut probed = Vec::new();
    for container in &workload.containers {
        let request = &container.spec["livenessProbe"]["httpGet"];
        let path = text(&request["path"]);
        let Some(port) = port(container, request) else {
            let Some(name) = request["port"].as_str() else { continue };
            return Some((
                container,
                format!("the probe never runs, because the container has no port named {name}"),
            ));
        };
        let is_ours =
            listeners.iter().any(|listener| listener.port == port && listener.sidecar.is_ours());
        if is_ours && path == "/readyz" {
            return Some((
                container,
                "the probe uses /readyz, which also fails while the storage system is down".into(),
            ));
        }
        probed.push(port);
    }
    let unused = listeners.iter().find(|listener| {
        listener.sidecar.jobs == [Job::LivenessProbe]
            && listener.sidecar.origin != Origin::Agent
            && !probed.contains(&listener.port)
    })?;
    Some((unused.container, format!("no liveness probe uses port {} of this sidecar", unused.port)))
}
