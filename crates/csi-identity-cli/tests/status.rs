//! Tests `status` against a fake API server that serves fixed objects.

mod dead_mounts;
mod driver_pods;
mod outages;
mod rolling_updates;
mod snapshots;
mod tenant_isolation;
mod unusable_pvcs;

use std::collections::BTreeMap;
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::{fs, thread};

use serde_json::{Value, json};

use crate::cli_process::{CliOutput, CliProcess, ReservedPort, run_cli, temp_dir};
use crate::https;

const DRIVER: &str = "disk.acme.io";
/// The `Date` header of the fake API server. This time differs greatly from the real time, so the
/// tests fail if `csi-identity status` uses the local clock.
const DATE_HEADER: &str = "Thu, 02 Jan 2020 12:00:00 GMT";
/// The current time according to the fake API server, as a Kubernetes timestamp.
const NOW: &str = "2020-01-02T12:00:00Z";
/// A timestamp two hours before [`NOW`]. A PVC or volume that has waited since then is reported as
/// stuck.
const EARLIER: &str = "2020-01-02T10:00:00Z";
const PVCS: &str = "persistentvolumeclaims";
const PVS: &str = "persistentvolumes";
const SNAPSHOT_CONTENTS: &str = "volumesnapshotcontents";
/// The CSINode annotation in which `csi-identity agent` publishes that the driver is ready and
/// registered.
const READY_IDENTITY: &str = "\
version: 1.2.3
capabilities: CONTROLLER_SERVICE
readiness: ready since 2020-01-02T10:00:00Z
registration: registered since 2020-01-02T10:00:00Z
";

/// The objects that the fake API server serves, and the requests that the server refuses.
#[derive(Clone, Default)]
struct FakeCluster {
    /// The objects, by the plural name of their resource. Nodes and pods also have the field
    /// `cells`, which is their row in a Table response.
    objects: BTreeMap<&'static str, Vec<Value>>,
    /// The suffixes of the URL paths for which the server returns 403 Forbidden.
    forbidden_paths: Vec<&'static str>,
    /// The plural names of the resources whose CRD is not installed, so that the server returns
    /// 404.
    missing_crds: Vec<&'static str>,
}

impl FakeCluster {
    /// Creates a cluster in which the driver is ready on each of these nodes.
    fn with_nodes(names: &[&str]) -> Self {
        let mut cluster = Self::default();
        for name in names {
            cluster.add_node(name);
        }
        cluster
    }

    /// Adds a Node, a running driver pod, and a CSINode whose annotation says that the driver is
    /// ready.
    fn add_node(&mut self, name: &str) {
        let pod = format!("{name}-x7k2p");
        let identity = format!("{READY_IDENTITY}pod: storage/{pod}\n");
        let annotations = json!({format!("csi-identity.github.io/{DRIVER}"): identity});
        let metadata = json!({"name": name, "annotations": annotations});
        self.add(
            "csinodes",
            json!({"metadata": metadata, "spec": {"drivers": [{"name": DRIVER}]}}),
        );
        let object = json!({"metadata": {"labels": {"host": name}}});
        self.add("nodes", json!({"cells": [name, "Ready,SchedulingDisabled"], "object": object}));
        let state = json!({"running": {"startedAt": EARLIER}});
        let running = |name| json!({"name": name, "ready": true, "state": state});
        let pod = json!({
            "cells": [pod, "Running", "2/2", "0"],
            "metadata": {"namespace": "storage", "name": pod},
            "spec": {"containers": [{"name": "agent", "args": ["--publish-identity"]}]},
            "status": {"containerStatuses": [running("agent"), running("other")]},
        });
        self.add("pods", pod);
    }

    /// Adds a pending PVC of the driver in the namespace `shop`, and returns the PVC. Each event is
    /// given as `[type, reason, message]`.
    fn add_pvc(&mut self, name: &str, events: &[[&str; 3]]) -> &mut Value {
        for [kind, reason, message] in events {
            self.add_event(name, [kind, reason, message], NOW);
        }
        let metadata = json!({
            "namespace": "shop",
            "name": name,
            "uid": name,
            "creationTimestamp": NOW,
            "annotations": {"volume.kubernetes.io/storage-provisioner": DRIVER},
        });
        let spec =
            json!({"storageClassName": "disk", "resources": {"requests": {"storage": "2Gi"}}});
        self.add(PVCS, json!({"metadata": metadata, "spec": spec}));
        self.last_mut(PVCS)
    }

    /// Adds a bound PVC and its PV `pv-<name>`, and returns the PV.
    fn add_bound_pvc(&mut self, name: &str) -> &mut Value {
        let pvc = self.add_pvc(name, &[]);
        pvc["spec"]["volumeName"] = json!(format!("pv-{name}"));
        pvc["status"] = json!({"capacity": {"storage": "2Gi"}});
        let spec = json!({
            "csi": {"driver": DRIVER},
            "claimRef": {"namespace": "shop", "name": name},
            "persistentVolumeReclaimPolicy": "Delete",
        });
        let metadata = json!({"name": format!("pv-{name}"), "uid": format!("pv-{name}")});
        let status = json!({"phase": "Bound", "lastPhaseTransitionTime": EARLIER});
        self.add(PVS, json!({"metadata": metadata, "spec": spec, "status": status}));
        self.last_mut(PVS)
    }

    /// Adds the pending pod `shop/web`, which uses the named PVC, and returns the pod.
    fn add_pod(&mut self, pvc: &str, node: Option<&str>) -> &mut Value {
        let metadata =
            json!({"namespace": "shop", "name": "web", "uid": "web", "creationTimestamp": EARLIER});
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": pvc}}]);
        let spec = json!({"nodeName": node, "volumes": volumes});
        let status = json!({"phase": "Pending"});
        self.add(
            "pods",
            json!({"cells": [], "metadata": metadata, "spec": spec, "status": status}),
        );
        self.last_mut("pods")
    }

    /// Adds an event for the object with this UID, and returns the event.
    fn add_event(
        &mut self,
        uid: &str,
        [kind, reason, message]: [&str; 3],
        time: &str,
    ) -> &mut Value {
        let event = json!({
            "metadata": {"namespace": "shop"},
            "involvedObject": {"uid": uid, "name": uid},
            "type": kind,
            "reason": reason,
            "message": message,
            "firstTimestamp": time,
            "lastTimestamp": time,
        });
        self.add("events", event);
        self.last_mut("events")
    }

    /// Adds an attached VolumeAttachment for this PV and node, and returns the VolumeAttachment.
    fn add_attachment(&mut self, volume: &str, node: &str) -> &mut Value {
        let source = json!({"persistentVolumeName": volume});
        let spec = json!({"attacher": DRIVER, "nodeName": node, "source": source});
        self.add("volumeattachments", json!({"spec": spec, "status": {"attached": true}}));
        self.last_mut("volumeattachments")
    }

    /// Adds a StorageClass with the binding mode `WaitForFirstConsumer`.
    fn add_storage_class(&mut self, name: &str, provisioner: &str) {
        let mut class = json!({"metadata": {"name": name}, "provisioner": provisioner});
        class["volumeBindingMode"] = json!("WaitForFirstConsumer");
        self.add("storageclasses", class);
    }

    /// Adds a Lease in the namespace `storage`, which the replica `ctl-0` last renewed at the time
    /// `renewed`.
    fn add_lease(&mut self, name: &str, renewed: &str) {
        let spec = json!({"holderIdentity": "ctl-0_f3a9", "leaseDurationSeconds": 15, "renewTime": renewed});
        self.add(
            "leases",
            json!({"metadata": {"namespace": "storage", "name": name}, "spec": spec}),
        );
    }

    fn add(&mut self, plural: &'static str, object: Value) {
        self.objects.entry(plural).or_default().push(object);
    }

    /// Returns the most recently added object of the resource with this plural name.
    fn last_mut(&mut self, plural: &str) -> &mut Value {
        self.objects.get_mut(plural).unwrap().last_mut().unwrap()
    }

    /// Appends a line to the driver's annotation on the last CSINode. The line overrides an earlier
    /// line with the same key.
    fn publish_identity_line(&mut self, line: &str) {
        let key = format!("csi-identity.github.io/{DRIVER}");
        let text = &mut self.last_mut("csinodes")["metadata"]["annotations"][key];
        *text = json!(format!("{}{line}\n", text.as_str().unwrap()));
    }

    /// Returns the status of a container in the most recently added pod. Also gives the pod a
    /// restart count of 1, because `csi-identity status` skips the details of pods that look
    /// healthy.
    fn container_status_mut(&mut self, index: usize) -> &mut Value {
        self.last_mut("pods")["cells"][3] = json!("1 (5m ago)");
        &mut self.last_mut("pods")["status"]["containerStatuses"][index]
    }

    /// Starts the fake API server, and runs `csi-identity status` against the server. The
    /// kubeconfig is split over two files, and uses a login plugin.
    fn run_status(&self, args: &str) -> CliOutput {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let closed_port = ReservedPort::new();
        let server = |port| https::cluster_at(&format!("https://127.0.0.1:{port}"));
        let context = |name, cluster, user| json!({"name": name, "context": {"cluster": cluster, "user": user, "namespace": "shop"}});
        let clusters = json!({
            "clusters": [
                {"name": "up", "cluster": server(address.port())},
                {"name": "down", "cluster": server(closed_port.number())},
            ],
            "contexts": [context("up", "up", "me"), context("down", "down", "me"), context("expired", "up", "old")],
            "current-context": "up",
        });
        let login = json!({"command": "/bin/echo", "args": [r#"{"status": {"token": "fresh"}}"#]});
        let users = json!({"users": [
            {"name": "me", "user": {"exec": login}},
            {"name": "old", "user": {"token": "old"}},
        ]});
        let directory = temp_dir();
        fs::write(directory.path().join("clusters"), clusters.to_string()).unwrap();
        fs::write(directory.path().join("users"), users.to_string()).unwrap();
        let cluster = self.clone();
        let (stop, stopped) = mpsc::channel();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if stopped.try_recv().is_ok() {
                    return;
                }
                https::serve_request(stream, |head| cluster.respond(&head));
            }
        });
        let files = format!("{0}/clusters:{0}/users", directory.path().display());
        let output = CliProcess::start_with(&format!("status {args}"), |command| {
            command.env("KUBECONFIG", files)
        })
        .wait();
        // The servers of all tests together would come close to the limit of open files.
        stop.send(()).unwrap();
        _ = TcpStream::connect(address);
        output
    }

    /// Responds to one list request as an API server would. A page has two objects plus a tenth of
    /// the list, so that even short lists test pagination.
    fn respond(&self, head: &str) -> String {
        // `status` uses discovery only to confirm the 404 of a missing CRD.
        if head.starts_with("GET /apis ") {
            return "HTTP/1.1 200 \r\nconnection: close\r\n\r\n{\"groups\": []}".to_owned();
        }
        let Some((path, query)) =
            head.strip_prefix("GET ").and_then(|target| target.split_once('?'))
        else {
            return String::new();
        };
        let plural = path.rsplit('/').next().unwrap();
        let mut objects = Vec::from_iter(self.objects.get(plural).into_iter().flatten());
        for (selector, is_running) in [("phase%3DRunning", true), ("phase%21%3DRunning", false)] {
            if query.contains(selector) {
                objects.retain(|object| (object["status"]["phase"] == "Running") == is_running);
            }
        }
        let token =
            query.split(['&', ' ']).find_map(|parameter| parameter.strip_prefix("continue="));
        let first = token.map_or(0, |token| token.parse().unwrap());
        let end = objects.len().min(first + 2 + objects.len() / 10);
        let columns = ["Name", "Status", "Ready", "Restarts", "Age", "Node"]
            .map(|name| json!({"name": name}));
        let body = json!({
            "metadata": {"continue": (end < objects.len()).then(|| end.to_string())},
            "columnDefinitions": columns,
            if head.contains("as=Table") { "rows" } else { "items" }: objects[first..end],
        });
        let code = if !head.contains("Bearer fresh") {
            401
        } else if self.forbidden_paths.iter().any(|suffix| path.ends_with(suffix)) {
            403
        } else if self.missing_crds.contains(&plural) {
            404
        } else {
            200
        };
        // The client treats an error as a response of the API server only if the body is a Status.
        let status = json!({"kind": "Status", "code": code});
        let body = if code == 200 { body.to_string() } else { status.to_string() };
        format!("HTTP/1.1 {code} \r\ndate: {DATE_HEADER}\r\nconnection: close\r\n\r\n{body}")
    }
}

/// Asserts the exit code, and that stdout contains `part` with exactly the same whitespace.
#[track_caller]
fn assert_stdout_contains(output: &CliOutput, code: i32, part: &str) {
    output.assert_exit(code, &[]);
    assert!(output.stdout.contains(part), "{}", output.stdout);
}

#[test]
fn status_command_prints_a_table_with_one_row_for_each_driver() {
    let mut cluster = FakeCluster::with_nodes(&["a", "b", "c"]);
    cluster.publish_identity_line("version: 1.3.0");
    cluster.last_mut("csinodes")["spec"]["drivers"] = json!([{"name": DRIVER}, {"name": "nfs.io"}]);
    cluster.add_lease("disk-acme-io", NOW);
    cluster.add_pvc("new", &[]);
    let expected = "\
DRIVER        VERSIONS                         READY  LEADER  WAITING
disk.acme.io  1.2.3 (2 nodes), 1.3.0 (1 node)  3/3    ctl-0   1 PVC
nfs.io        ?                                ?/1    -       -

Unknown:
- nfs.io: version and readiness on 1 node: the driver runs without --publish-identity, or lacks a token or RBAC permissions
";
    assert_stdout_contains(&cluster.run_status(""), 0, expected);
}

#[test]
fn status_command_for_one_driver_names_the_nodes_with_problems_and_the_reasons() {
    let mut cluster = FakeCluster::with_nodes(&["a", "b", "c"]);
    cluster.publish_identity_line(&format!("readiness: not_ready since {NOW}: array is down"));
    cluster.publish_identity_line("version: 1.3.0\ncapabilities: none");
    cluster.add("csinodes", json!({"metadata": {"name": "d"}, "spec": {"drivers": null}}));
    cluster.add_lease("disk-acme-io", NOW);
    cluster.add_lease("external-attacher-leader-disk-acme-io", EARLIER);
    let expected = "\
Driver:        disk.acme.io
Versions:      1.2.3 (2 nodes), 1.3.0 (1 node)
Capabilities:  CONTROLLER_SERVICE
Nodes:         2 ready of 3 registered
Controllers:   unknown (no failing calls reported)
Leaders:       ctl-0 (provisioner), none (attacher)
Waiting:       -

Problems:
- not ready on c since 2020-01-02T12:00:00Z: array is down
- the attacher has no leader: Lease storage/external-attacher-leader-disk-acme-io is not held

Good to know:
- version 1.3.0 on c
- other capabilities on c: none
- absent from d

To examine a node, with your own build of the image csi-identity:
  kubectl --context=up debug node/c ";
    let output = cluster.run_status("disk.acme.io --context up");
    assert_stdout_contains(&output, 1, expected);
    output.assert_exit(1, &["--image=IMAGE ", "-- doctor disk.acme.io"]);
    cluster.run_status("typo.acme.io").assert_exit(1, &["not registered on any node"]);
}

#[test]
fn status_command_suggests_kubectl_debug_on_a_node_where_the_driver_is_installed() {
    let mut cluster = FakeCluster::with_nodes(&["b"]);
    cluster.add("csinodes", json!({"metadata": {"name": "a"}, "spec": {}}));
    cluster.run_status(DRIVER).assert_exit(0, &["absent from a", "debug node/b"]);
}

#[test]
fn status_command_derives_the_driver_state_on_each_node_from_the_node_and_its_driver_pod() {
    type Change = fn(&mut FakeCluster);
    let cases: [(&str, Change); 19] = [
        ("ready", |_| {}),
        ("ready", |cluster| cluster.container_status_mut(1)["state"] = json!({"waiting": {}})),
        ("stale", |cluster| cluster.container_status_mut(0)["state"] = json!({"waiting": {}})),
        ("stale", |cluster| {
            cluster.container_status_mut(0)["state"]["running"]["startedAt"] = json!(NOW);
        }),
        ("stale", |cluster| {
            cluster.container_status_mut(0)["lastState"] =
                json!({"terminated": {"finishedAt": NOW}});
        }),
        ("stale", |cluster| cluster.publish_identity_line("pod: storage/gone")),
        ("stale", |cluster| {
            cluster.publish_identity_line("pod: storage/static");
            cluster.container_status_mut(0)["state"]["running"]["startedAt"] = json!(NOW);
            cluster.last_mut("pods")["cells"] = json!(["static", "Running", "2/2", "0"]);
            cluster.last_mut("pods")["metadata"]["name"] = json!("static");
        }),
        ("not_ready", |cluster| cluster.container_status_mut(0)["ready"] = json!(false)),
        ("not_ready", |cluster| {
            cluster
                .publish_identity_line(&format!("registration: registered since {NOW}: it died"));
        }),
        ("node_down", |cluster| cluster.last_mut("nodes")["cells"][1] = json!("NotReady")),
        ("node_down", |cluster| cluster.last_mut("nodes")["cells"][1] = json!("Unknown")),
        ("unknown", |cluster| cluster.last_mut("nodes")["cells"][1] = json!("Reworded")),
        ("node_down", |cluster| cluster.last_mut("nodes")["cells"][0] = json!("another")),
        ("not_registered", |cluster| cluster.last_mut("csinodes")["spec"] = json!({})),
        ("not_registered", |cluster| {
            cluster.publish_identity_line(&format!("registration: refused since {NOW}: no"));
        }),
        ("unknown", |cluster| {
            cluster.last_mut("nodes")["cells"][1] = json!("NotReady");
            cluster.last_mut("csinodes")["metadata"]["creationTimestamp"] = json!(NOW);
        }),
        ("unknown", |cluster| cluster.publish_identity_line("pod:")),
        ("unknown", |cluster| cluster.publish_identity_line("pod: a?b/c")),
        ("unknown", |cluster| cluster.publish_identity_line("readiness: ready")),
    ];
    let mut cluster = FakeCluster::default();
    for (index, (_, change)) in cases.iter().enumerate() {
        cluster.add_node(&format!("node-{index}"));
        change(&mut cluster);
    }
    let report = cluster.run_status("-o json").json();
    for (index, (state, _)) in cases.iter().enumerate() {
        let node = &report["drivers"][0]["nodes"][index];
        assert_eq!(node["state"], *state, "{node}");
    }
}

#[test]
fn status_command_ignores_the_leftover_csinode_annotation_of_an_uninstalled_driver() {
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    cluster.publish_identity_line("pod: storage/gone");
    cluster.last_mut("csinodes")["spec"] = json!({});
    cluster.run_status("").assert_exit(0, &["No CSI driver found."]);
}

#[test]
fn status_command_exits_with_1_if_the_driver_is_not_ready_in_the_pod_that_holds_the_leader_lease() {
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    cluster.add_lease("foreign", "9999-12-31T23:59:59.000000Z");
    cluster.add_lease("disk-acme-io", NOW);
    for (unready_holder, code, text) in
        [("earlier_77c1", 0, "ctl-0"), ("ctl-0_f3a9", 1, "not ready in the leader ctl-0")]
    {
        cluster.last_mut("leases")["metadata"]["annotations"] =
            json!({"csi-identity/holder-not-ready": unready_holder});
        cluster.run_status("").assert_exit(code, &[text]);
    }
}

#[test]
fn status_command_names_the_leaders_pod_only_if_the_annotation_describes_the_latest_renewal() {
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    cluster.add_lease("disk-acme-io", NOW);
    cluster.last_mut("leases")["spec"]["holderIdentity"] = json!("host-7");
    for (time, code, text) in [(EARLIER, 0, "host-7"), (NOW, 1, "not ready in the leader ctl-0")] {
        cluster.last_mut("leases")["metadata"]["annotations"] = json!({
            "csi-identity/holder-not-ready": "ctl-0_f3a9",
            "csi-identity/renewed-by": format!("ctl-0_f3a9 on host-7 at {time}"),
        });
        cluster.run_status("").assert_exit(code, &[text]);
    }
}

#[test]
fn status_command_exits_with_1_for_a_lease_without_holder_unless_a_handover_is_in_progress() {
    /// Clears the holder of the most recently added Lease at `time`, and adds an annotation
    /// `csi-identity/NAME` for each name in `annotations`.
    fn release_lease(cluster: &mut FakeCluster, time: &str, annotations: &[&str]) {
        let lease = cluster.last_mut("leases");
        lease["spec"] = json!({"holderIdentity": "", "leaseDurationSeconds": 1, "renewTime": time});
        for key in annotations {
            lease["metadata"]["annotations"][format!("csi-identity/{key}")] = json!("ctl");
        }
    }
    let cases: [StatusCase; 4] = [
        (|cluster| release_lease(cluster, "2020-01-02T11:59:00Z", &[]), 0, "none (provisioner)"),
        (|cluster| release_lease(cluster, "2020-01-02T11:58:58Z", &[]), 1, "has no leader"),
        (
            |cluster| release_lease(cluster, NOW, &["holder-not-ready", "successor"]),
            0,
            "none (provisioner)",
        ),
        (|cluster| release_lease(cluster, NOW, &["holder-not-ready"]), 1, "has no leader"),
    ];
    check_cases(|cluster| cluster.add_lease("disk-acme-io", NOW), &cases);
}

#[test]
fn status_command_ignores_the_leftover_lease_of_an_attacher_only_if_the_driver_needs_no_attaching()
{
    let attacher = "external-attacher-leader-disk-acme-io";
    for (lease, attach_required, code) in [
        (attacher, Some(false), 0),
        (attacher, Some(true), 1),
        (attacher, None, 1),
        ("disk-acme-io", Some(false), 1),
    ] {
        let mut cluster = FakeCluster::with_nodes(&["a"]);
        let spec = json!({"attachRequired": attach_required});
        cluster.add("csidrivers", json!({"metadata": {"name": DRIVER}, "spec": spec}));
        cluster.add_lease(lease, EARLIER);
        let output = cluster.run_status("");
        let has_advice =
            output.stdout.contains(&format!("kubectl delete lease -n storage {lease}"));
        assert_eq!((output.code, has_advice), (code, code == 1), "{output:#?}");
    }
}

#[test]
fn status_command_sees_no_problem_in_a_pvc_that_waits_for_a_pv_with_its_selector() {
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    let pvc = cluster.add_pvc("data", &[["Warning", "ProvisioningFailed", "not supported"]]);
    pvc["metadata"]["creationTimestamp"] = json!(EARLIER);
    pvc["spec"]["selector"] = json!({"matchLabels": {"velero.io/dynamic-pv-restore": "one"}});
    cluster.add_pod("data", None);
    cluster.run_status(DRIVER).assert_exit(0, &["shop/data", "it has a selector"]);
}

#[test]
fn status_command_counts_an_expansion_from_the_later_of_its_request_and_its_condition() {
    for (requested, resizing, code) in [(EARLIER, NOW, 0), (NOW, EARLIER, 0), (EARLIER, EARLIER, 1)]
    {
        let mut cluster = FakeCluster::with_nodes(&["a"]);
        cluster.add_bound_pvc("data");
        let pvc = cluster.last_mut(PVCS);
        let fields = json!({"f:spec": {"f:resources": {"f:requests": {}}}});
        pvc["metadata"]["managedFields"] = json!([{"time": requested, "fieldsV1": fields}]);
        let condition = json!({"type": "Resizing", "lastTransitionTime": resizing});
        pvc["status"] = json!({"capacity": {"storage": "1Gi"}, "conditions": [condition]});
        cluster.run_status(DRIVER).assert_exit(code, &["waits for expansion"]);
    }
}

#[test]
fn status_command_lists_each_waiting_pvc_and_volume_attachment_with_its_reason() {
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    cluster.add("storageclasses", json!({"metadata": {"name": "disk"}, "provisioner": DRIVER}));
    let routine_event = ["Normal", "ExternalProvisioning", "waiting"];
    cluster.add_pvc("failed", &[["Warning", "ProvisioningFailed", "pool is full"], routine_event]);
    cluster.add_pvc("old", &[routine_event])["metadata"]["creationTimestamp"] = json!(EARLIER);
    for (name, reason) in [("unused", "WaitForFirstConsumer"), ("used", "WaitForPodScheduled")] {
        cluster.add_pvc(name, &[["Normal", reason, "pod"]])["metadata"]["annotations"] = json!({});
    }
    for (name, size) in [("bound", "2048Mi"), ("small", "1Gi")] {
        let pvc = cluster.add_pvc(name, &[["Warning", "VolumeResizeFailed", "too large"]]);
        pvc["spec"]["volumeName"] = json!(name);
        pvc["status"] = json!({"capacity": {"storage": size}});
    }
    for (name, deleted, status) in [
        ("fine", None, json!({"attached": true})),
        ("in", None, json!({"attachError": {"message": "no slot"}})),
        ("out", Some(NOW), json!({"attached": true, "detachError": {"message": "busy"}})),
    ] {
        let spec =
            json!({"attacher": DRIVER, "nodeName": "a", "source": {"persistentVolumeName": name}});
        let metadata = json!({"deletionTimestamp": deleted});
        cluster.add(
            "volumeattachments",
            json!({"metadata": metadata, "spec": spec, "status": status}),
        );
    }
    let expected = "4 PVCs, 2 attachments

Problems:
- PVC shop/failed waits for a volume since 2020-01-02T12:00:00Z: pool is full
- PVC shop/old waits for a volume since 2020-01-02T10:00:00Z: waiting
- PVC shop/small waits for expansion since 2020-01-02T12:00:00Z: too large
- volume in on a waits for attachment: no slot
- volume out on a waits for detachment since 2020-01-02T12:00:00Z: busy

Good to know:
- PVC shop/used waits for a node since 2020-01-02T12:00:00Z: pod
";
    assert_stdout_contains(&cluster.run_status(DRIVER), 1, expected);
}

/// One test case for `csi-identity status`: a function that changes the fake cluster, the expected
/// exit code, and a text that the output must contain.
type StatusCase = (fn(&mut FakeCluster), i32, &'static str);

/// The line with which `csi-identity status` says that no PVC, volume or snapshot is waiting.
const NOTHING_WAITS: &str = "Waiting:       -\n";

/// Runs `csi-identity status` once for each test case, and asserts the exit code and the output
/// that the test case expects.
///
/// Each test case starts with a healthy fake cluster that has the node `a` and the bound PVC
/// `data`. That cluster is changed first by `prepare`, and then by the test case.
#[track_caller]
fn check_cases(prepare: fn(&mut FakeCluster), cases: &[StatusCase]) {
    for (index, (change, code, text)) in cases.iter().enumerate() {
        let mut cluster = FakeCluster::with_nodes(&["a"]);
        cluster.add_storage_class("disk", DRIVER);
        cluster.add_bound_pvc("data");
        prepare(&mut cluster);
        change(&mut cluster);
        println!("case {index}");
        assert_stdout_contains(&cluster.run_status(DRIVER), *code, text);
    }
}

/// Returns the `managedFields` of an object whose `fields` were written at `time`, and whose status
/// was written just now.
fn managed_fields(time: &str, fields: Value) -> Value {
    json!([{"time": time, "fieldsV1": fields}, {"time": NOW, "fieldsV1": {"f:status": {}}}])
}

#[test]
fn status_command_measures_the_provisioning_delay_from_when_the_scheduler_selected_a_node() {
    const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
    /// Annotates the most recently added PVC with its selected node, as the scheduler would have
    /// done at `time`.
    fn select_node(cluster: &mut FakeCluster, node: &str, time: &str) {
        let metadata = &mut cluster.last_mut(PVCS)["metadata"];
        metadata["annotations"][SELECTED_NODE] = json!(node);
        let fields = json!({"f:metadata": {"f:annotations": {format!("f:{SELECTED_NODE}"): {}}}});
        metadata["managedFields"] = managed_fields(time, fields);
    }
    fn mark_unschedulable(cluster: &mut FakeCluster, message: &str) {
        let condition = json!({"type": "PodScheduled", "status": "False", "message": message});
        cluster.last_mut("pods")["status"]["conditions"] = json!([condition]);
    }
    let prepare = |cluster: &mut FakeCluster| {
        cluster.add_pvc("new", &[])["metadata"]["creationTimestamp"] = json!(EARLIER);
        cluster.add_pod("new", None);
    };
    let cases: [StatusCase; 9] = [
        (
            |cluster| mark_unschedulable(cluster, "1 disk.acme.io CSI driver is not installed"),
            1,
            "not installed",
        ),
        (
            |cluster| cluster.last_mut("pods")["spec"]["nodeName"] = json!("a"),
            1,
            "its pod has a nodeName",
        ),
        (
            |cluster| select_node(cluster, "a", NOW),
            0,
            "shop/new of pod shop/web on a waits for a volume since 2020-01-02T12",
        ),
        (|cluster| select_node(cluster, "a", EARLIER), 1, "waits for a volume since 2020-01-02T10"),
        (|cluster| select_node(cluster, "b", EARLIER), 1, ": the Node was deleted"),
        (
            |cluster| mark_unschedulable(cluster, "Insufficient cpu"),
            0,
            "waits for a node since 2020-01-02T10:00:00Z: Insufficient cpu",
        ),
        (
            |cluster| mark_unschedulable(cluster, "1 node(s) did not have enough free storage"),
            1,
            "free storage",
        ),
        (
            |cluster| {
                cluster.add_event("new", ["Warning", "ProvisioningFailed", "full"], EARLIER);
                cluster.objects.get_mut("pods").unwrap().pop();
            },
            0,
            NOTHING_WAITS,
        ),
        (
            |cluster| {
                select_node(cluster, "a", EARLIER);
                let source = json!({"apiGroup": "import.io", "kind": "Image", "name": "large"});
                cluster.last_mut(PVCS)["spec"]["dataSourceRef"] = source;
            },
            0,
            "a volume populator fills it from Image large",
        ),
    ];
    check_cases(prepare, &cases);
}

#[test]
fn status_command_counts_the_waiting_time_of_a_volume_expansion_from_when_the_pvc_was_edited() {
    /// Raises the requested size of the most recently added PVC, as if a user had edited the PVC at
    /// `time`, and sets the PVC's conditions.
    fn request_expansion(cluster: &mut FakeCluster, time: &str, conditions: Value) {
        let pvc = cluster.last_mut(PVCS);
        pvc["spec"]["resources"]["requests"]["storage"] = json!("3Gi");
        let fields = json!({"f:spec": {"f:resources": {"f:requests": {"f:storage": {}}}}});
        pvc["metadata"]["managedFields"] = managed_fields(time, fields);
        pvc["status"]["conditions"] = conditions;
    }
    fn resize_pending_condition() -> Value {
        json!({"type": "FileSystemResizePending", "lastTransitionTime": EARLIER})
    }
    let cases: [StatusCase; 8] = [
        (|_| {}, 0, NOTHING_WAITS),
        (|cluster| request_expansion(cluster, NOW, json!([])), 0, "waits for expansion"),
        (
            |cluster| request_expansion(cluster, EARLIER, json!([])),
            1,
            "shop/data of pod shop/web on a waits for expansion",
        ),
        (
            |cluster| request_expansion(cluster, EARLIER, json!([resize_pending_condition()])),
            1,
            "the kubelet has not finished the expansion",
        ),
        (
            |cluster| {
                request_expansion(cluster, EARLIER, json!([resize_pending_condition()]));
                cluster.last_mut("pods")["metadata"]["creationTimestamp"] = json!(NOW);
            },
            0,
            "the kubelet finishes the expansion",
        ),
        (
            |cluster| {
                request_expansion(cluster, EARLIER, json!([resize_pending_condition()]));
                cluster.objects.get_mut("pods").unwrap().pop();
            },
            0,
            "the kubelet finishes the expansion",
        ),
        (
            |cluster| {
                request_expansion(
                    cluster,
                    NOW,
                    json!([resize_pending_condition(), {"type": "NodeResizeError", "message": "EIO"}]),
                );
            },
            1,
            "EIO",
        ),
        (
            |cluster| {
                let pvc = cluster.last_mut(PVCS);
                pvc["spec"]["volumeAttributesClassName"] = json!("fast");
                let fields = json!({"f:spec": {"f:volumeAttributesClassName": {}}});
                pvc["metadata"]["managedFields"] = managed_fields(EARLIER, fields);
            },
            1,
            "waits for modification since 2020-01-02T10",
        ),
    ];
    check_cases(
        |cluster| cluster.add_pod("data", Some("a"))["status"]["phase"] = json!("Running"),
        &cases,
    );
}

#[test]
fn status_command_reports_a_pod_that_cannot_mount_its_volume() {
    /// Adds a FailedMount event about this volume to the pod `web`, and returns the event.
    fn add_mount_failure<'a>(
        cluster: &'a mut FakeCluster,
        volume: &str,
        time: &str,
    ) -> &'a mut Value {
        let message =
            format!("MountVolume.SetUp failed for volume \"{volume}\" : rpc error: bad disk");
        cluster.add_event("web", ["Warning", "FailedMount", &message], time)
    }
    const MOUNT_PROBLEM: &str = "- volume shop/data of pod shop/web on a waits for mounting since \
        2020-01-02T10:00:00Z: MountVolume.SetUp failed: rpc error: bad disk\n";
    /// Makes the most recently added pod look as it does after a reboot of its node: the pod has no
    /// sandbox, its container is in `state`, and its mount fails.
    fn reboot_node(cluster: &mut FakeCluster, state: &str) {
        let sandbox = json!({"type": "PodReadyToStartContainers", "status": "False", "lastTransitionTime": EARLIER});
        let containers = json!([{"state": {state: {}}}]);
        cluster.last_mut("pods")["status"] =
            json!({"phase": "Running", "conditions": [sandbox], "containerStatuses": containers});
        add_mount_failure(cluster, "pv-data", NOW)["firstTimestamp"] =
            json!("2020-01-01T00:00:00Z");
    }
    let cases: [StatusCase; 18] = [
        (
            |cluster| {
                let reworded = "cannot mount \"pv-data\": bad disk";
                cluster.add_event("web", ["Warning", "FailedMount", reworded], EARLIER);
            },
            1,
            "bad disk",
        ),
        (|cluster| reboot_node(cluster, "terminated"), 1, MOUNT_PROBLEM),
        (|cluster| reboot_node(cluster, "running"), 0, NOTHING_WAITS),
        (
            |cluster| {
                add_mount_failure(cluster, "pv-data", EARLIER)["count"] = json!(4);
                add_mount_failure(cluster, "config", NOW);
            },
            0,
            "bad disk",
        ),
        (
            |cluster| {
                add_mount_failure(cluster, "pv-data", EARLIER);
                cluster.add_attachment("pv-data", "a");
                cluster.add_attachment("pv-data", "b")["metadata"]["deletionTimestamp"] =
                    json!(NOW);
            },
            1,
            MOUNT_PROBLEM,
        ),
        (|_| {}, 0, NOTHING_WAITS),
        (|cluster| _ = add_mount_failure(cluster, "pv-data", EARLIER), 1, MOUNT_PROBLEM),
        (|cluster| _ = add_mount_failure(cluster, "pv-data", NOW), 0, "bad disk"),
        (|cluster| add_mount_failure(cluster, "pv-data", NOW)["count"] = json!(3), 1, "bad disk"),
        (|cluster| _ = add_mount_failure(cluster, "config", EARLIER), 0, NOTHING_WAITS),
        (
            |cluster| {
                add_mount_failure(cluster, "pv-data", EARLIER);
                cluster.forbidden_paths =
                    vec![PVS, "v1/pods", "v1/events", "v1/persistentvolumeclaims"];
            },
            1,
            MOUNT_PROBLEM,
        ),
        (
            |cluster| {
                add_mount_failure(cluster, "pv-data", EARLIER);
                cluster.last_mut(PVS)["spec"]["csi"]["driver"] = json!("other.io");
            },
            0,
            NOTHING_WAITS,
        ),
        (
            |cluster| {
                add_mount_failure(cluster, "pv-data", EARLIER);
                cluster.add_event("web", ["Normal", "Pulling", "image"], NOW);
            },
            0,
            NOTHING_WAITS,
        ),
        (
            |cluster| {
                add_mount_failure(cluster, "pv-data", EARLIER);
                let condition = json!({"type": "PodReadyToStartContainers", "status": "True"});
                cluster.last_mut("pods")["status"]["conditions"] = json!([condition]);
            },
            0,
            NOTHING_WAITS,
        ),
        (
            |cluster| {
                add_mount_failure(cluster, "keys", EARLIER);
                cluster.last_mut("pods")["spec"]["volumes"] =
                    json!([{"name": "keys", "csi": {"driver": DRIVER}}]);
            },
            1,
            "volume keys of pod shop/web",
        ),
        (
            |cluster| {
                let text =
                    "Waiting for detach for volume \"pv-data\" Volume is already used by pod(s) b";
                cluster.add_event("web", ["Warning", "FailedAttachVolume", text], EARLIER);
            },
            0,
            "already used by pod(s) b",
        ),
        (
            |cluster| {
                add_mount_failure(cluster, "pv-data", EARLIER);
                let source = json!({"persistentVolumeName": "pv-data"});
                let spec = json!({"attacher": DRIVER, "nodeName": "a", "source": source});
                let status = json!({"attachError": {"message": "no slot"}});
                cluster.add("volumeattachments", json!({"spec": spec, "status": status}));
            },
            1,
            "1 attachment\n\nProblems:\n- volume pv-data of pod shop/web on a waits for attachment: no slot",
        ),
        (
            |cluster| {
                cluster.last_mut("pods")["metadata"]["deletionTimestamp"] = json!(EARLIER);
                cluster.last_mut("pods")["status"]["phase"] = json!("Failed");
            },
            1,
            "shop/data of pod shop/web on a waits for unmounting",
        ),
    ];
    check_cases(|cluster| _ = cluster.add_pod("data", Some("a")), &cases);
}

#[test]
fn status_command_exits_with_1_if_a_pod_waits_for_a_volume_that_is_needlessly_attached_to_another_node()
 {
    fn add_pod_on_other_node(cluster: &mut FakeCluster, phase: &str, deleted: Option<&str>) {
        let pod = cluster.add_pod("data", Some("b"));
        pod["metadata"] = json!({"namespace": "shop", "name": "old", "deletionTimestamp": deleted});
        pod["status"]["phase"] = json!(phase);
    }
    let prepare = |cluster: &mut FakeCluster| {
        cluster.add_attachment("pv-data", "b");
        cluster.add_pod("data", Some("a"));
    };
    let cases: [StatusCase; 8] = [
        (|_| {}, 1, "it stays attached to b, where no pod uses it"),
        (|cluster| add_pod_on_other_node(cluster, "Succeeded", None), 1, "no pod uses it"),
        (
            |cluster| cluster.last_mut("pods")["metadata"]["creationTimestamp"] = json!(NOW),
            0,
            "attached to b",
        ),
        (|cluster| add_pod_on_other_node(cluster, "Running", None), 0, "pod shop/old uses it on b"),
        (
            |cluster| add_pod_on_other_node(cluster, "Running", Some(NOW)),
            0,
            "pod shop/old uses it on b",
        ),
        (|cluster| add_pod_on_other_node(cluster, "Pending", None), 0, "pod shop/old uses it on b"),
        (|cluster| _ = cluster.add_attachment("pv-data", "a"), 0, NOTHING_WAITS),
        (
            |cluster| _ = cluster.add_event("web", ["Normal", "Pulling", "image"], NOW),
            0,
            NOTHING_WAITS,
        ),
    ];
    check_cases(prepare, &cases);
}

#[test]
fn status_command_exits_with_1_if_a_volume_attachment_is_marked_as_attached_but_has_an_attach_error()
 {
    fn set_attach_error(cluster: &mut FakeCluster, message: &str) {
        let error = json!({"message": message, "time": NOW});
        cluster.last_mut("volumeattachments")["status"]["attachError"] = error;
    }
    let cases: [StatusCase; 3] = [
        (|_| {}, 0, NOTHING_WAITS),
        (
            |cluster| set_attach_error(cluster, "taken"),
            1,
            "the storage has lost the attachment: taken",
        ),
        (
            |cluster| set_attach_error(cluster, "DEADLINE_EXCEEDED"),
            1,
            "pv-data on a waits for attachment",
        ),
    ];
    check_cases(|cluster| _ = cluster.add_attachment("pv-data", "a"), &cases);
}

#[test]
fn status_command_exits_with_1_if_a_missing_driver_is_the_sole_reason_why_a_pod_is_unschedulable() {
    fn mark_unschedulable(cluster: &mut FakeCluster, message: &str) {
        let condition = json!({"type": "PodScheduled", "status": "False", "message": message});
        cluster.add_pod("data", None)["status"]["conditions"] = json!([condition]);
    }
    let cases: [StatusCase; 4] = [
        (
            |cluster| {
                mark_unschedulable(
                    cluster,
                    "1 disk.acme.io CSI driver is not installed on the node",
                );
            },
            1,
            "PVC shop/data of pod shop/web waits for a node",
        ),
        (
            |cluster| {
                mark_unschedulable(
                    cluster,
                    "1 my.disk.acme.io CSI driver is not installed on the node",
                );
            },
            0,
            NOTHING_WAITS,
        ),
        (
            |cluster| {
                mark_unschedulable(
                    cluster,
                    "1 disk.acme.io CSI driver is not installed, 2 Insufficient cpu",
                );
            },
            0,
            "Insufficient cpu",
        ),
        (
            |cluster| mark_unschedulable(cluster, "1 node(s) exceed max volume count"),
            0,
            "max volume count",
        ),
    ];
    check_cases(|_| {}, &cases);
}

#[test]
fn status_command_exits_with_1_if_a_pod_needs_a_pv_whose_node_was_deleted() {
    let prepare = |cluster: &mut FakeCluster| {
        let term =
            json!({"matchExpressions": [{"key": "host", "operator": "In", "values": ["b"]}]});
        cluster.last_mut(PVS)["spec"]["nodeAffinity"] =
            json!({"required": {"nodeSelectorTerms": [term]}});
    };
    let cases: [StatusCase; 5] = [
        (
            |cluster| {
                cluster.last_mut("nodes")["object"]["metadata"]["labels"]["host"] = json!("fsn1");
                cluster.add_pod("data", None);
            },
            0,
            "10:00:00Z: no node has host=b",
        ),
        (|_| {}, 0, "volume pv-data waits for a node: its node was deleted: no node has host=b"),
        (
            |cluster| _ = cluster.add_pod("data", None),
            1,
            "pv-data of pod shop/web waits for a node since 2020",
        ),
        (|cluster| cluster.add_node("b"), 0, NOTHING_WAITS),
        (
            |cluster| cluster.last_mut(PVS)["status"]["phase"] = json!("Released"),
            1,
            "deletion since 2020-01-02T10:00:00Z: its node was deleted",
        ),
    ];
    check_cases(prepare, &cases);
}

#[test]
fn status_command_lists_a_pv_in_phase_released_as_waiting_for_deletion() {
    fn mark_deleted(cluster: &mut FakeCluster, plural: &str, finalizer: &str) {
        cluster.last_mut(plural)["metadata"]["deletionTimestamp"] = json!(EARLIER);
        cluster.last_mut(plural)["metadata"]["finalizers"] = json!([finalizer]);
    }
    let cases: [StatusCase; 10] = [
        (
            |cluster| {
                cluster.last_mut(PVS)["status"]["lastPhaseTransitionTime"] = json!(EARLIER);
                cluster.add_event("pv-data", ["Warning", "VolumeFailedDelete", "busy"], EARLIER);
                cluster.add_event("pv-data", ["Normal", "VolumeKept", "The volume stays"], NOW);
            },
            0,
            "The volume stays",
        ),
        (|_| {}, 0, "volume pv-data waits for deletion"),
        (|cluster| mark_deleted(cluster, PVS, "backup.io/keep"), 0, NOTHING_WAITS),
        (
            |cluster| mark_deleted(cluster, PVS, "external-attacher/disk-acme-io"),
            0,
            "waits for deletion",
        ),
        (
            |cluster| mark_deleted(cluster, PVCS, "kubernetes.io/pvc-protection"),
            0,
            "Waiting:       1 volume",
        ),
        (
            |cluster| {
                mark_deleted(cluster, PVCS, "provisioner.storage.kubernetes.io/cloning-protection");
            },
            1,
            "shop/data waits for deletion",
        ),
        // Before Kubernetes 1.25, a PV has no `lastPhaseTransitionTime`, and its release does not
        // update the time in `managedFields`.
        (
            |cluster| {
                let pv = cluster.last_mut(PVS);
                pv["status"] = json!({"phase": "Released"});
                pv["metadata"]["managedFields"] = json!([{"time": EARLIER}]);
            },
            0,
            "volume pv-data waits for deletion",
        ),
        (
            |cluster| cluster.last_mut(PVS)["status"]["lastPhaseTransitionTime"] = json!(EARLIER),
            1,
            "1 volume",
        ),
        (
            |cluster| {
                _ = cluster.add_event("pv-data", ["Warning", "VolumeFailedDelete", "busy"], NOW);
            },
            1,
            ": busy",
        ),
        (
            |cluster| {
                cluster.last_mut(PVS)["spec"]["persistentVolumeReclaimPolicy"] = json!("Retain");
            },
            0,
            NOTHING_WAITS,
        ),
    ];
    let prepare = |cluster: &mut FakeCluster| {
        cluster.last_mut(PVS)["status"] =
            json!({"phase": "Released", "lastPhaseTransitionTime": NOW});
    };
    check_cases(prepare, &cases);
}

#[test]
fn status_command_exits_with_0_for_a_snapshot_that_was_taken_but_is_not_yet_ready_to_use() {
    fn mark_deleted(cluster: &mut FakeCluster, annotation: &str) {
        cluster.last_mut(SNAPSHOT_CONTENTS)["metadata"] = json!({
            "deletionTimestamp": EARLIER,
            "annotations": {format!("snapshot.storage.kubernetes.io/{annotation}"): "yes"},
            "finalizers": ["snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"],
        });
    }
    let prepare = |cluster: &mut FakeCluster| {
        let snapshot_ref = json!({"namespace": "shop", "name": "monday"});
        let spec = json!({"driver": DRIVER, "volumeSnapshotRef": snapshot_ref});
        cluster.add(
            SNAPSHOT_CONTENTS,
            json!({"metadata": {"creationTimestamp": EARLIER}, "spec": spec}),
        );
    };
    let cases: [StatusCase; 7] = [
        (
            |cluster| {
                mark_deleted(cluster, "other");
                cluster.last_mut(SNAPSHOT_CONTENTS)["spec"]["source"] =
                    json!({"snapshotHandle": "imported"});
            },
            1,
            "waits for deletion",
        ),
        (|_| {}, 1, "snapshot shop/monday waits for completion since 2020-01-02T10"),
        (
            |cluster| cluster.last_mut(SNAPSHOT_CONTENTS)["status"] = json!({"readyToUse": true}),
            0,
            NOTHING_WAITS,
        ),
        (
            |cluster| cluster.last_mut(SNAPSHOT_CONTENTS)["status"] = json!({"creationTime": 1}),
            0,
            "the snapshot was taken",
        ),
        (
            |cluster| {
                cluster.last_mut(SNAPSHOT_CONTENTS)["status"] =
                    json!({"creationTime": 1, "error": {"message": "lost"}});
            },
            1,
            "lost",
        ),
        (|cluster| mark_deleted(cluster, "volumesnapshot-being-deleted"), 1, "waits for deletion"),
        (|cluster| mark_deleted(cluster, "other"), 0, NOTHING_WAITS),
    ];
    check_cases(prepare, &cases);
}

#[test]
fn status_command_reports_an_unfinished_volume_group_snapshot_like_a_single_snapshot() {
    const GROUPS: &str = "volumegroupsnapshotcontents";
    const PREFIX: &str = "groupsnapshot.storage.kubernetes.io/volumegroupsnapshot";
    let prepare = |cluster: &mut FakeCluster| {
        let snapshot_ref = json!({"namespace": "shop", "name": "all"});
        let spec = json!({"driver": DRIVER, "volumeGroupSnapshotRef": snapshot_ref});
        cluster.add(
            GROUPS,
            json!({"metadata": {"uid": "all", "creationTimestamp": NOW}, "spec": spec}),
        );
    };
    let cases: [StatusCase; 6] = [
        (|_| {}, 0, "snapshot shop/all waits for completion"),
        (
            |cluster| cluster.last_mut(GROUPS)["metadata"]["creationTimestamp"] = json!(EARLIER),
            1,
            "shop/all",
        ),
        (
            |cluster| cluster.last_mut(GROUPS)["status"] = json!({"creationTime": EARLIER}),
            0,
            "the snapshot was taken",
        ),
        (
            |cluster| cluster.last_mut(GROUPS)["status"] = json!({"readyToUse": true}),
            0,
            NOTHING_WAITS,
        ),
        (
            |cluster| {
                _ = cluster.add_event(
                    "all",
                    ["Warning", "GroupSnapshotCreationFailed", "full"],
                    NOW,
                );
            },
            1,
            ": full",
        ),
        (
            |cluster| {
                cluster.last_mut(GROUPS)["metadata"] = json!({
                    "deletionTimestamp": EARLIER,
                    "annotations": {format!("{PREFIX}-being-deleted"): "yes"},
                    "finalizers": [format!("{PREFIX}content-bound-protection")],
                });
            },
            1,
            "snapshot shop/all waits for deletion",
        ),
    ];
    check_cases(prepare, &cases);
}

#[test]
fn status_command_exits_with_1_if_the_csi_driver_of_a_storage_class_is_not_installed() {
    let mut cluster = FakeCluster::default();
    for provisioner in ["nfs-client", "rancher.io/local-path", "nfs.acme.io"] {
        cluster.add_storage_class(provisioner, provisioner);
    }
    let annotations = json!({"pv.kubernetes.io/provisioned-by": "nfs.acme.io"});
    cluster.add(PVS, json!({"metadata": {"annotations": annotations}}));
    for provisioner in ["nfs-client", "nfs.acme.io"] {
        cluster.add_pvc(provisioner, &[])["metadata"]["annotations"] =
            json!({"volume.kubernetes.io/storage-provisioner": provisioner});
    }
    cluster.run_status("").assert_exit(0, &["No CSI driver found."]);
    cluster.add_storage_class("disk", DRIVER);
    cluster.run_status("").assert_exit(1, &["disk.acme.io: not registered on any node"]);
}

#[test]
fn status_command_summarizes_different_failures_on_250_nodes_in_fewer_than_24_lines() {
    let mut cluster = FakeCluster::default();
    for index in 0..250 {
        cluster.add_node(&format!("node-{index}"));
        cluster
            .publish_identity_line(&format!("readiness: broken since {NOW}: disk {index} failed"));
        cluster.container_status_mut(0)["ready"] = json!(false);
    }
    let output = cluster.run_status(DRIVER);
    output.assert_exit(1, &["0 ready of 250", "and 245 more: 248 other reasons"]);
    assert!(output.stdout.lines().count() < 24);
}

#[test]
fn status_command_shows_partial_results_if_some_rbac_permissions_are_missing() {
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    cluster.add_pvc("new", &[]);
    for (forbidden, code, texts) in [
        ("/pods", 0, ["1.2.3 ?/1", "pods in namespace storage: not allowed"]),
        ("/nodes", 0, ["1.2.3 ?/1", "the Node cannot be read"]),
        ("/csinodes", 0, ["?/?", "1 PVC"]),
        ("/volumeattachments", 0, ["1/1", "1 PVC, ? attachments"]),
        ("/pods", 0, ["1 PVC, ? mounts", "- pods: not allowed"]),
        ("/persistentvolumes", 0, ["1 PVC, ? volumes", "persistentvolumes: not allowed"]),
        ("contents", 0, ["1 PVC, ? snapshots", "volumesnapshotcontents: not allowed"]),
        ("v1/persistentvolumeclaims", 0, ["1 PVC", "claims outside namespace shop"]),
        ("", 2, ["API server", "RBAC forbids all lists"]),
    ] {
        cluster.forbidden_paths = vec![forbidden];
        cluster.run_status("").assert_exit(code, &texts);
    }
}

#[test]
fn status_command_exits_with_2_if_it_cannot_connect_or_log_in_to_the_api_server() {
    let cluster = FakeCluster::default();
    cluster
        .run_status("--context down")
        .assert_exit(2, &["https://127.0.0.1:", "Connection refused"]);
    cluster
        .run_status("--context expired")
        .assert_exit(2, &["log in again", "run a kubectl command"]);
    cluster
        .run_status("--context typo")
        .assert_exit(2, &["typo", "check --kubeconfig and --context"]);
    run_cli("status --kubeconfig /missing").assert_exit(2, &["/missing"]);
}

#[test]
fn status_command_escapes_control_characters_that_come_from_kubernetes_objects() {
    let text = "a\u{1b}[2J\u{9b}\u{7}\rb";
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    cluster
        .publish_identity_line(&format!("version: {text}\nreadiness: {text} since {NOW}: {text}"));
    cluster.add_pvc("failed", &[["Warning", "ProvisioningFailed", text]]);
    cluster.add_lease("disk-acme-io", NOW);
    cluster.last_mut("leases")["spec"]["holderIdentity"] = json!(text);
    for args in ["", DRIVER, "-o json"] {
        let output = cluster.run_status(args);
        output.assert_exit(1, &["[2J"]);
        assert!(
            !output.stdout.contains(|character: char| character.is_control() && character != '\n'),
            "{args}"
        );
    }
}

#[test]
fn status_command_says_that_an_http_server_that_returns_401_got_no_credentials() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            https::serve_plain_request(stream, |_| "HTTP/1.0 401 Unauthorized\r\n\r\n".to_owned());
        }
    });
    let kubeconfig = json!({
        "current-context": "a",
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "users": [{"name": "a", "user": {"token": "fresh"}}],
        "clusters": [{"name": "a", "cluster": https::cluster_at(&url)}],
    });
    let directory = temp_dir();
    let file = directory.path().join("kubeconfig");
    fs::write(&file, kubeconfig.to_string()).unwrap();
    let output = CliProcess::start_with("status", |command| command.env("KUBECONFIG", file)).wait();
    output.assert_exit(2, &["no credentials were sent", "use https://", "kubectl proxy"]);
    assert!(!output.stderr.contains("log in again"), "{}", output.stderr);
}
