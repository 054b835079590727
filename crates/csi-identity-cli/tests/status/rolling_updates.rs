//! Tests that `status` allows a minute for each phase of a rolling update of the driver.

use super::*;

/// Marks the most recently added pod as terminating, with a grace period of 30 seconds that ends at
/// `deadline`.
fn terminate_last_pod(cluster: &mut FakeCluster, deadline: &str) {
    cluster.last_mut("pods")["cells"][1] = json!("Terminating");
    let metadata = &mut cluster.last_mut("pods")["metadata"];
    metadata["deletionTimestamp"] = json!(deadline);
    metadata["deletionGracePeriodSeconds"] = json!(30);
}

#[test]
fn status_command_tolerates_the_replacement_of_a_node_plugin_pod_for_one_minute() {
    /// Removes the driver pod of the node named `a`, and adds a Kubernetes Event that says that the
    /// pod was killed at the time `killed`.
    fn remove_old_pod(cluster: &mut FakeCluster, killed: &str) {
        cluster.objects.get_mut("pods").unwrap().pop();
        cluster.add_event("a-x7k2p", ["Normal", "Killing", ""], killed);
    }
    /// Removes the driver pod of the node named `a`, and adds a pending replacement pod on `node`.
    /// `age` is the age of the new pod, such as `60s`.
    fn replace_old_pod(cluster: &mut FakeCluster, age: &str, node: &str) {
        remove_old_pod(cluster, EARLIER);
        cluster.add("pods", json!({"cells": ["a-b4n9z", "Pending", "0/2", "0", age, node]}));
    }
    let cases: [StatusCase; 9] = [
        (|_| {}, 1, "stale identity on a"),
        (
            |cluster| remove_old_pod(cluster, EARLIER),
            1,
            "run `kubectl annotate csinode --all csi-identity.github.io/disk.acme.io-`",
        ),
        (
            |cluster| terminate_last_pod(cluster, NOW),
            0,
            "while its pod starts or stops, stale identity on a",
        ),
        (|cluster| terminate_last_pod(cluster, "2020-01-02T11:59:29Z"), 1, "stale identity on a"),
        (
            |cluster| remove_old_pod(cluster, NOW),
            0,
            "the pod that published the identity was deleted",
        ),
        (
            |cluster| remove_old_pod(cluster, EARLIER),
            1,
            "the pod that published the identity was deleted",
        ),
        (
            |cluster| replace_old_pod(cluster, "60s", "a"),
            0,
            "the pod that published the identity was deleted",
        ),
        (
            |cluster| replace_old_pod(cluster, "61s", "a"),
            1,
            "the pod that published the identity was deleted",
        ),
        (
            |cluster| replace_old_pod(cluster, "5s", "b"),
            1,
            "the pod that published the identity was deleted",
        ),
    ];
    check_cases(
        |cluster| cluster.container_status_mut(0)["state"] = json!({"terminated": {}}),
        &cases,
    );
}

#[test]
fn status_command_exits_with_0_for_a_starting_node_plugin_pod_and_with_1_for_a_failing_pod() {
    const LATER: &str = "2020-01-02T12:00:05Z";
    let prepare = |cluster: &mut FakeCluster| {
        cluster.last_mut("pods")["status"]["containerStatuses"][0]["state"]["running"]["startedAt"] =
            json!(NOW);
        cluster.publish_identity_line(&format!(
            "readiness: ready since {NOW}\nregistration: registered since {NOW}"
        ));
    };
    let cases: [StatusCase; 9] = [
        (
            |cluster| cluster.container_status_mut(0)["ready"] = json!(false),
            0,
            "its container is not ready",
        ),
        (
            |cluster| {
                cluster
                    .publish_identity_line(&format!("readiness: not_ready since {NOW}: starting"));
            },
            0,
            "starting",
        ),
        (
            |cluster| {
                cluster.publish_identity_line(&format!(
                    "registration: waiting_for_kubelet since {NOW}"
                ));
            },
            0,
            "not registered on a",
        ),
        (
            |cluster| cluster.last_mut("csinodes")["spec"] = json!({}),
            0,
            "the CSINode does not list the driver",
        ),
        (
            |cluster| {
                cluster.publish_identity_line(&format!("readiness: broken since {NOW}: no iscsid"));
            },
            1,
            "no iscsid",
        ),
        (
            |cluster| {
                cluster.publish_identity_line(&format!(
                    "readiness: not_ready since {LATER}: array lost"
                ));
            },
            1,
            "array lost",
        ),
        (
            |cluster| {
                cluster.publish_identity_line(&format!(
                    "registration: refused since {NOW}: wrong name"
                ));
            },
            1,
            "wrong name",
        ),
        (
            |cluster| {
                cluster.container_status_mut(0)["ready"] = json!(false);
                cluster.container_status_mut(0)["lastState"] =
                    json!({"terminated": {"finishedAt": EARLIER}});
            },
            1,
            "its container is not ready",
        ),
        (
            |cluster| {
                cluster.container_status_mut(0)["ready"] = json!(false);
                cluster.container_status_mut(0)["state"]["running"]["startedAt"] =
                    json!("2020-01-02T11:58:59Z");
            },
            1,
            "its container is not ready",
        ),
    ];
    check_cases(prepare, &cases);
}

#[test]
fn status_command_exits_with_0_for_an_unregistered_driver_while_its_daemon_set_replaces_pods() {
    /// Adds a DaemonSet for the named driver, and an event of the DaemonSet with this reason and
    /// time.
    fn add_daemon_set(cluster: &mut FakeCluster, driver: &str, reason: &str, time: &str) {
        let volumes = json!([{"hostPath": {"path": format!("/var/lib/kubelet/plugins/{driver}")}}]);
        let spec = json!({"template": {"spec": {"volumes": volumes}}});
        let metadata = json!({"namespace": "storage", "name": "disk"});
        cluster.add("daemonsets", json!({"metadata": metadata, "spec": spec}));
        cluster.add_event("disk", ["Normal", reason, ""], time);
    }
    let cases: [StatusCase; 4] = [
        (
            |cluster| add_daemon_set(cluster, DRIVER, "SuccessfulDelete", NOW),
            0,
            "DaemonSet storage/disk is starting",
        ),
        (
            |cluster| add_daemon_set(cluster, DRIVER, "SuccessfulCreate", NOW),
            0,
            "DaemonSet storage/disk is starting",
        ),
        (
            |cluster| add_daemon_set(cluster, DRIVER, "SuccessfulCreate", EARLIER),
            1,
            "not registered on any node",
        ),
        (
            |cluster| add_daemon_set(cluster, "my.disk.acme.io", "SuccessfulCreate", NOW),
            1,
            "not registered on any node",
        ),
    ];
    check_cases(
        |cluster| *cluster.last_mut("csinodes") = json!({"metadata": {"name": "a"}, "spec": {}}),
        &cases,
    );
}

#[test]
fn status_command_exits_with_0_for_an_unready_leader_pod_that_is_starting_or_terminating() {
    fn release_lease(cluster: &mut FakeCluster) -> &mut FakeCluster {
        cluster.last_mut("leases")["spec"]["holderIdentity"] = json!("");
        cluster
    }
    let prepare = |cluster: &mut FakeCluster| {
        cluster.add_lease("disk-acme-io", NOW);
        cluster.last_mut("leases")["metadata"]["annotations"] =
            json!({"csi-identity/holder-not-ready": "ctl-0_f3a9"});
        cluster.add("pods", json!({"cells": ["ctl-0", "Running"], "metadata": {"name": "ctl-0"}}));
    };
    let cases: [StatusCase; 5] = [
        (|_| {}, 1, "not ready in the leader ctl-0"),
        (
            |cluster| terminate_last_pod(cluster, NOW),
            0,
            "while its pod starts or stops, not ready in the leader",
        ),
        (
            |cluster| cluster.last_mut("pods")["metadata"]["creationTimestamp"] = json!(NOW),
            0,
            "not ready in the leader",
        ),
        (|cluster| terminate_last_pod(release_lease(cluster), NOW), 0, "none (provisioner)"),
        (|cluster| terminate_last_pod(release_lease(cluster), EARLIER), 1, "has no leader"),
    ];
    check_cases(prepare, &cases);
}
