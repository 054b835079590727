//! What `status` says if the driver's own pods do not run.

use serde_json::{Value, json};

use super::{Cluster, DRIVER, EARLIER, NOW};

const IMAGE: &str = "registry.example.org/tools:7";

/// A driver with a healthy DaemonSet, and a switched Deployment that has only the driver's image in common with it.
fn installed() -> Cluster {
    let mut cluster = Cluster::with_nodes(&["a"]);
    let driver = json!({"name": "driver", "image": "acme/disk:1"});
    let volumes = json!([{"hostPath": {"path": format!("/var/lib/kubelet/plugins/{DRIVER}")}}]);
    let status = json!({"desiredNumberScheduled": 1, "currentNumberScheduled": 1, "numberReady": 1, "updatedNumberScheduled": 1});
    cluster.add(
        "daemonsets",
        app("node", &json!({"containers": [driver], "volumes": volumes}), &status),
    );
    let marker = json!([{"name": "CSI_IDENTITY_REPLACES", "value": "csi-provisioner:v6.0.0"}]);
    let sidecar = json!({"name": "provisioner", "image": IMAGE, "env": marker});
    let status = json!({"replicas": 1, "readyReplicas": 1, "updatedReplicas": 1});
    cluster
        .add("deployments", app("controller", &json!({"containers": [sidecar, driver]}), &status));
    cluster.last("deployments")["spec"]["replicas"] = json!(1);
    cluster
}

fn app(name: &str, pod: &Value, status: &Value) -> Value {
    let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": {"spec": pod}});
    json!({"metadata": {"namespace": "storage", "name": name, "uid": name}, "spec": spec, "status": status})
}

/// The driver, with a controller pod that is not ready.
fn with_pod(status: &Value) -> Cluster {
    let mut cluster = installed();
    cluster.last("deployments")["status"]["readyReplicas"] = json!(0);
    let metadata = json!({"namespace": "storage", "name": "ctl-0", "uid": "ctl-0", "creationTimestamp": EARLIER});
    cluster.add(
        "pods",
        json!({"cells": ["ctl-0", "Pending", "0/2", "0"], "metadata": metadata, "status": status}),
    );
    cluster
}

fn waiting(name: &str, reason: &str) -> Value {
    let last = json!({"terminated": {"exitCode": 2, "reason": "Error"}});
    json!({"name": name, "image": IMAGE, "state": {"waiting": {"reason": reason, "message": "why"}}, "lastState": last})
}

#[test]
fn the_debug_command_has_the_image_that_the_driver_runs() {
    installed().status(DRIVER).expect(0, &[&format!("--image={IMAGE} ")]);
}

#[test]
fn an_image_that_cannot_be_pulled_is_named_with_its_pod_and_is_not_suggested() {
    let cluster =
        with_pod(&json!({"containerStatuses": [waiting("provisioner", "ImagePullBackOff")]}));
    let expected = format!(
        "Deployment storage/controller: pod ctl-0 does not run: container provisioner cannot get its image {IMAGE}"
    );
    cluster.status(DRIVER).expect(1, &[&expected, "--image=IMAGE "]);
}

#[test]
fn a_node_plugin_without_the_name_belongs_to_the_driver_of_its_helm_release_or_to_the_only_driver()
{
    let release = |name| json!({"meta.helm.sh/release-namespace": "storage", "meta.helm.sh/release-name": name});
    for (of_driver, has_other_driver, code) in [
        (release("acme"), true, 1),
        (release("other"), false, 0),
        (json!({}), false, 1),
        (json!({}), true, 0),
    ] {
        let status = json!({"containerStatuses": [waiting("provisioner", "ImagePullBackOff")]});
        let mut cluster = with_pod(&status);
        let daemon_set = cluster.last("daemonsets");
        daemon_set["metadata"]["annotations"] = release("acme");
        let pod = &mut daemon_set["spec"]["template"]["spec"];
        pod["volumes"][0]["hostPath"]["path"] = json!("/var/lib/kubelet/plugins/short");
        pod["containers"][0]["args"] = json!(["--kubelet-registration-path=/short/csi.sock"]);
        cluster.add("csidrivers", json!({"metadata": {"name": DRIVER, "annotations": of_driver}}));
        if has_other_driver {
            cluster.add("csidrivers", json!({"metadata": {"name": "other.acme.io"}}));
        }
        cluster.status(DRIVER).expect(code, &[]);
    }
}

#[test]
fn if_the_driver_and_a_sidecar_crash_the_log_of_the_driver_is_named() {
    let containers = ["provisioner", "driver"].map(|name| waiting(name, "CrashLoopBackOff"));
    let cluster = with_pod(&json!({"containerStatuses": containers}));
    cluster
        .status("")
        .expect(1, &["exit code 2", "kubectl logs -n storage ctl-0 -c driver --previous"]);
}

#[test]
fn a_pod_that_is_starting_is_no_problem_but_one_without_a_node_is() {
    with_pod(&json!({"containerStatuses": [waiting("driver", "ContainerCreating")]}))
        .status("")
        .expect(0, &[]);
    let refusal =
        json!({"type": "PodScheduled", "reason": "Unschedulable", "message": "no free ports"});
    with_pod(&json!({"conditions": [refusal]}))
        .status("")
        .expect(1, &["cannot be scheduled: no free ports"]);
}

#[test]
fn a_pod_that_waits_for_a_volume_shows_the_event_of_the_kubelet() {
    let mut cluster =
        with_pod(&json!({"containerStatuses": [waiting("driver", "ContainerCreating")]}));
    cluster.add_event("ctl-0", ["Warning", "FailedMount", "configmap ceph not found"], NOW);
    cluster
        .status("")
        .expect(1, &["pod ctl-0 does not run: it cannot start: configmap ceph not found"]);
}

#[test]
fn a_workload_that_cannot_create_pods_shows_the_reason() {
    let mut cluster = installed();
    let failure = json!({"type": "ReplicaFailure", "status": "True", "message": "exceeded quota"});
    cluster.last("deployments")["status"] = json!({"conditions": [failure]});
    cluster.last("daemonsets")["status"] = json!({"desiredNumberScheduled": 1});
    cluster.add_event("node", ["Warning", "FailedCreate", "serviceaccount node not found"], NOW);
    cluster.status("").expect(
        1,
        &[
            "DaemonSet storage/node cannot create its pods: serviceaccount node not found",
            "Deployment storage/controller cannot create its pods: exceeded quota",
        ],
    );
}

#[test]
fn a_daemon_set_that_any_user_could_have_written_is_ignored() {
    let mut cluster = installed();
    let mut imitation = cluster.last("daemonsets").clone();
    imitation["metadata"] = json!({"namespace": "shop", "name": "fake", "uid": "fake"});
    imitation["status"] = json!({"desiredNumberScheduled": 1});
    cluster.add("daemonsets", imitation);
    cluster.add_event("fake", ["Warning", "FailedCreate", "violates PodSecurity"], NOW);
    cluster.status("").expect(0, &[]);
}
