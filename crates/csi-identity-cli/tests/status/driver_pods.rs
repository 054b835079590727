//! Tests what `status` reports if the driver's own pods do not run.

use serde_json::{Value, json};

use super::{DRIVER, EARLIER, FakeCluster, NOW};

const IMAGE: &str = "registry.example.org/tools:7";

/// Returns a fake cluster with a healthy node DaemonSet and a healthy controller Deployment of the
/// driver. The Deployment does not name the driver, but uses the same driver image as the
/// DaemonSet.
fn cluster_with_driver() -> FakeCluster {
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    let driver = json!({"name": "driver", "image": "acme/disk:1"});
    let volumes = json!([{"hostPath": {"path": format!("/var/lib/kubelet/plugins/{DRIVER}")}}]);
    let status = json!({"desiredNumberScheduled": 1, "currentNumberScheduled": 1, "numberReady": 1, "updatedNumberScheduled": 1});
    cluster.add(
        "daemonsets",
        workload("node", &json!({"containers": [driver], "volumes": volumes}), &status),
    );
    let marker = json!([{"name": "CSI_IDENTITY_REPLACES", "value": "csi-provisioner:v6.0.0"}]);
    let sidecar = json!({"name": "provisioner", "image": IMAGE, "env": marker});
    let status = json!({"replicas": 1, "readyReplicas": 1, "updatedReplicas": 1});
    cluster.add(
        "deployments",
        workload("controller", &json!({"containers": [sidecar, driver]}), &status),
    );
    cluster.last_mut("deployments")["spec"]["replicas"] = json!(1);
    cluster
}

/// Returns a DaemonSet or Deployment in the namespace `storage`, with this pod spec and this
/// status.
fn workload(name: &str, pod: &Value, status: &Value) -> Value {
    let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": {"spec": pod}});
    json!({"metadata": {"namespace": "storage", "name": name, "uid": name}, "spec": spec, "status": status})
}

/// Returns a cluster whose controller pod `ctl-0` is not ready and has this status.
fn cluster_with_unready_pod(status: &Value) -> FakeCluster {
    let mut cluster = cluster_with_driver();
    cluster.last_mut("deployments")["status"]["readyReplicas"] = json!(0);
    let metadata = json!({"namespace": "storage", "name": "ctl-0", "uid": "ctl-0", "creationTimestamp": EARLIER});
    cluster.add(
        "pods",
        json!({"cells": ["ctl-0", "Pending", "0/2", "0"], "metadata": metadata, "status": status}),
    );
    cluster
}

/// Returns the status of a container that is waiting for this reason, and that last exited with
/// code 2.
fn waiting_container(name: &str, reason: &str) -> Value {
    let last_state = json!({"terminated": {"exitCode": 2, "reason": "Error"}});
    json!({"name": name, "image": IMAGE, "state": {"waiting": {"reason": reason, "message": "why"}}, "lastState": last_state})
}

#[test]
fn status_command_suggests_kubectl_debug_with_the_sidecar_image_that_already_runs_in_the_cluster() {
    cluster_with_driver().run_status(DRIVER).assert_exit(0, &[&format!("--image={IMAGE} ")]);
}

#[test]
fn status_command_reports_a_sidecar_image_that_cannot_be_pulled() {
    let cluster = cluster_with_unready_pod(
        &json!({"containerStatuses": [waiting_container("provisioner", "ImagePullBackOff")]}),
    );
    let expected = format!(
        "Deployment storage/controller: pod ctl-0 does not run: container provisioner cannot get its image {IMAGE}"
    );
    cluster.run_status(DRIVER).assert_exit(1, &[&expected, "--image=IMAGE "]);
}

#[test]
fn status_command_matches_a_daemon_set_to_its_driver_by_the_helm_release_name() {
    let release = |name| json!({"meta.helm.sh/release-namespace": "storage", "meta.helm.sh/release-name": name});
    for (driver_annotations, has_other_driver, code) in [
        (release("acme"), true, 1),
        (release("other"), false, 0),
        (json!({}), false, 1),
        (json!({}), true, 0),
    ] {
        let status =
            json!({"containerStatuses": [waiting_container("provisioner", "ImagePullBackOff")]});
        let mut cluster = cluster_with_unready_pod(&status);
        let daemon_set = cluster.last_mut("daemonsets");
        daemon_set["metadata"]["annotations"] = release("acme");
        let pod = &mut daemon_set["spec"]["template"]["spec"];
        pod["volumes"][0]["hostPath"]["path"] = json!("/var/lib/kubelet/plugins/short");
        pod["containers"][0]["args"] = json!(["--kubelet-registration-path=/short/csi.sock"]);
        cluster.add(
            "csidrivers",
            json!({"metadata": {"name": DRIVER, "annotations": driver_annotations}}),
        );
        if has_other_driver {
            cluster.add("csidrivers", json!({"metadata": {"name": "other.acme.io"}}));
        }
        cluster.run_status(DRIVER).assert_exit(code, &[]);
    }
}

#[test]
fn status_command_points_to_the_driver_container_log_if_both_the_driver_and_a_sidecar_crash() {
    let containers =
        ["provisioner", "driver"].map(|name| waiting_container(name, "CrashLoopBackOff"));
    let cluster = cluster_with_unready_pod(&json!({"containerStatuses": containers}));
    cluster
        .run_status("")
        .assert_exit(1, &["exit code 2", "kubectl logs -n storage ctl-0 -c driver --previous"]);
}

#[test]
fn status_command_exits_with_0_for_a_starting_driver_pod_and_with_1_for_an_unschedulable_pod() {
    cluster_with_unready_pod(
        &json!({"containerStatuses": [waiting_container("driver", "ContainerCreating")]}),
    )
    .run_status("")
    .assert_exit(0, &[]);
    let refusal =
        json!({"type": "PodScheduled", "reason": "Unschedulable", "message": "no free ports"});
    cluster_with_unready_pod(&json!({"conditions": [refusal]}))
        .run_status("")
        .assert_exit(1, &["cannot be scheduled: no free ports"]);
}

#[test]
fn status_command_shows_the_kubelet_event_of_a_driver_pod_that_cannot_mount_a_volume() {
    let mut cluster = cluster_with_unready_pod(
        &json!({"containerStatuses": [waiting_container("driver", "ContainerCreating")]}),
    );
    cluster.add_event("ctl-0", ["Warning", "FailedMount", "configmap ceph not found"], NOW);
    cluster
        .run_status("")
        .assert_exit(1, &["pod ctl-0 does not run: it cannot start: configmap ceph not found"]);
}

#[test]
fn status_command_shows_why_a_daemon_set_or_deployment_of_the_driver_cannot_create_pods() {
    let mut cluster = cluster_with_driver();
    let failure = json!({"type": "ReplicaFailure", "status": "True", "message": "exceeded quota"});
    cluster.last_mut("deployments")["status"] = json!({"conditions": [failure]});
    cluster.last_mut("daemonsets")["status"] = json!({"desiredNumberScheduled": 1});
    cluster.add_event("node", ["Warning", "FailedCreate", "serviceaccount node not found"], NOW);
    cluster.run_status("").assert_exit(
        1,
        &[
            "DaemonSet storage/node cannot create its pods: serviceaccount node not found",
            "Deployment storage/controller cannot create its pods: exceeded quota",
        ],
    );
}

#[test]
fn status_command_ignores_a_copy_of_the_driver_daemon_set_in_a_tenant_namespace() {
    let mut cluster = cluster_with_driver();
    let mut imitation = cluster.last_mut("daemonsets").clone();
    imitation["metadata"] = json!({"namespace": "shop", "name": "fake", "uid": "fake"});
    imitation["status"] = json!({"desiredNumberScheduled": 1});
    cluster.add("daemonsets", imitation);
    cluster.add_event("fake", ["Warning", "FailedCreate", "violates PodSecurity"], NOW);
    cluster.run_status("").assert_exit(0, &[]);
}

#[test]
fn an_unschedulable_pod_is_a_problem_in_a_rollout_but_not_as_a_spare_replica() {
    let refusal = json!({"type": "PodScheduled", "reason": "Unschedulable"});
    for (desired, existing, code) in [(1, 2, 1), (2, 3, 1), (2, 2, 0)] {
        let mut cluster = cluster_with_unready_pod(&json!({"conditions": [refusal]}));
        let deployment = cluster.last_mut("deployments");
        deployment["spec"]["replicas"] = json!(desired);
        deployment["status"] =
            json!({"replicas": existing, "readyReplicas": 1, "updatedReplicas": desired});
        cluster.run_status("").assert_exit(code, &[]);
    }
}

#[test]
fn a_rollout_that_stalls_without_an_error_is_a_problem() {
    for (unready_since, progress, code, text) in [
        (NOW, "ReplicaSetUpdated", 0, ""),
        ("2020-01-01T00:00:00Z", "ReplicaSetUpdated", 1, "so the rollout cannot finish: probe"),
        (NOW, "ProgressDeadlineExceeded", 1, "controller cannot finish its rollout: why"),
        (NOW, "DeploymentPaused", 1, "controller cannot finish its rollout: why"),
    ] {
        let ready = json!({"type": "Ready", "status": "False", "message": "probe", "lastTransitionTime": unready_since});
        let mut cluster = cluster_with_unready_pod(&json!({"conditions": [ready]}));
        let conditions = json!([{"type": "Progressing", "reason": progress, "message": "why"}]);
        cluster.last_mut("deployments")["status"] = json!({"replicas": 2, "readyReplicas": 1, "updatedReplicas": 1, "conditions": conditions});
        cluster.run_status("").assert_exit(code, &[text]);
    }
}

#[test]
fn a_pod_that_does_not_terminate_blocks_the_rollout_of_a_daemon_set() {
    const LONG_AGO: &str = "2020-01-01T00:00:00Z";
    for (deleted_at, strategy, code) in
        [(LONG_AGO, "RollingUpdate", 1), (NOW, "RollingUpdate", 0), (LONG_AGO, "OnDelete", 0)]
    {
        let mut cluster = cluster_with_driver();
        let daemon_set = cluster.last_mut("daemonsets");
        daemon_set["status"]["updatedNumberScheduled"] = json!(0);
        daemon_set["spec"]["updateStrategy"] = json!({"type": strategy});
        let metadata =
            json!({"namespace": "storage", "name": "old", "deletionTimestamp": deleted_at});
        cluster.add(
            "pods",
            json!({"cells": ["old", "Terminating", "2/2", "0"], "metadata": metadata}),
        );
        cluster.run_status("").assert_exit(code, &[]);
    }
}

#[test]
fn the_only_pod_of_a_workload_is_a_problem_if_it_stays_unready() {
    let ready =
        json!({"type": "Ready", "status": "False", "lastTransitionTime": "2020-01-01T00:00:00Z"});
    let cluster = cluster_with_unready_pod(&json!({"conditions": [ready]}));
    cluster.run_status("").assert_exit(1, &["ctl-0 does not run: it stays unready"]);
}
