//! Each phase of a rolling update may take a minute.

use super::*;

/// The deletion of the last pod began 30 s before `deadline`.
fn terminate(cluster: &mut Cluster, deadline: &str) {
    cluster.last("pods")["cells"][1] = json!("Terminating");
    let metadata = &mut cluster.last("pods")["metadata"];
    metadata["deletionTimestamp"] = json!(deadline);
    metadata["deletionGracePeriodSeconds"] = json!(30);
}

#[test]
fn the_old_pod_of_a_node_may_stop() {
    fn remove(cluster: &mut Cluster, killed: &str) {
        cluster.objects.get_mut("pods").unwrap().pop();
        cluster.add_event("a-x7k2p", ["Normal", "Killing", ""], killed);
    }
    fn replace(cluster: &mut Cluster, age: &str, node: &str) {
        remove(cluster, EARLIER);
        cluster.add("pods", json!({"cells": ["a-b4n9z", "Pending", "0/2", "0", age, node]}));
    }
    let cases: [Case; 8] = [
        (|_| {}, 1, "stale identity on a"),
        (|it| terminate(it, NOW), 0, "while its pod starts or stops, stale identity on a"),
        (|it| terminate(it, "2020-01-02T11:59:29Z"), 1, "stale identity on a"),
        (|it| remove(it, NOW), 0, "the pod that published the identity was deleted"),
        (|it| remove(it, EARLIER), 1, "the pod that published the identity was deleted"),
        (|it| replace(it, "60s", "a"), 0, "the pod that published the identity was deleted"),
        (|it| replace(it, "61s", "a"), 1, "the pod that published the identity was deleted"),
        (|it| replace(it, "5s", "b"), 1, "the pod that published the identity was deleted"),
    ];
    check(|it| it.container(0)["state"] = json!({"terminated": {}}), &cases);
}

#[test]
fn the_new_pod_of_a_node_may_start_but_not_fail() {
    const LATER: &str = "2020-01-02T12:00:05Z";
    let prepare = |it: &mut Cluster| {
        it.last("pods")["status"]["containerStatuses"][0]["state"]["running"]["startedAt"] =
            json!(NOW);
        it.publish(&format!("readiness: ready since {NOW}\nregistration: registered since {NOW}"));
    };
    let cases: [Case; 9] = [
        (|it| it.container(0)["ready"] = json!(false), 0, "its container is not ready"),
        (|it| it.publish(&format!("readiness: not_ready since {NOW}: starting")), 0, "starting"),
        (
            |it| it.publish(&format!("registration: waiting_for_kubelet since {NOW}")),
            0,
            "not registered on a",
        ),
        (|it| it.last("csinodes")["spec"] = json!({}), 0, "the CSINode does not list the driver"),
        (|it| it.publish(&format!("readiness: broken since {NOW}: no iscsid")), 1, "no iscsid"),
        (
            |it| it.publish(&format!("readiness: not_ready since {LATER}: array lost")),
            1,
            "array lost",
        ),
        (
            |it| it.publish(&format!("registration: refused since {NOW}: wrong name")),
            1,
            "wrong name",
        ),
        (
            |it| {
                it.container(0)["ready"] = json!(false);
                it.container(0)["lastState"] = json!({"terminated": {"finishedAt": EARLIER}});
            },
            1,
            "its container is not ready",
        ),
        (
            |it| {
                it.container(0)["ready"] = json!(false);
                it.container(0)["state"]["running"]["startedAt"] = json!("2020-01-02T11:58:59Z");
            },
            1,
            "its container is not ready",
        ),
    ];
    check(prepare, &cases);
}

#[test]
fn a_driver_may_be_on_no_node_while_its_daemon_set_replaces_the_pods() {
    fn add(cluster: &mut Cluster, driver: &str, reason: &str, time: &str) {
        let volumes = json!([{"hostPath": {"path": format!("/var/lib/kubelet/plugins/{driver}")}}]);
        let spec = json!({"template": {"spec": {"volumes": volumes}}});
        let metadata = json!({"namespace": "storage", "name": "disk"});
        cluster.add("daemonsets", json!({"metadata": metadata, "spec": spec}));
        cluster.add_event("disk", ["Normal", reason, ""], time);
    }
    let cases: [Case; 4] = [
        (|it| add(it, DRIVER, "SuccessfulDelete", NOW), 0, "DaemonSet storage/disk is starting"),
        (|it| add(it, DRIVER, "SuccessfulCreate", NOW), 0, "DaemonSet storage/disk is starting"),
        (|it| add(it, DRIVER, "SuccessfulCreate", EARLIER), 1, "not registered on any node"),
        (|it| add(it, "my.disk.acme.io", "SuccessfulCreate", NOW), 1, "not registered on any node"),
    ];
    check(|it| *it.last("csinodes") = json!({"metadata": {"name": "a"}, "spec": {}}), &cases);
}

#[test]
fn the_driver_of_a_leader_may_stop_before_the_leader() {
    fn release(cluster: &mut Cluster) -> &mut Cluster {
        cluster.last("leases")["spec"]["holderIdentity"] = json!("");
        cluster
    }
    let prepare = |it: &mut Cluster| {
        it.add_lease("disk-acme-io", NOW);
        it.last("leases")["metadata"]["annotations"] =
            json!({"csi-identity/holder-not-ready": "ctl-0_f3a9"});
        it.add("pods", json!({"cells": ["ctl-0", "Running"], "metadata": {"name": "ctl-0"}}));
    };
    let cases: [Case; 5] = [
        (|_| {}, 1, "not ready in the leader ctl-0"),
        (|it| terminate(it, NOW), 0, "while its pod starts or stops, not ready in the leader"),
        (
            |it| it.last("pods")["metadata"]["creationTimestamp"] = json!(NOW),
            0,
            "not ready in the leader",
        ),
        (|it| terminate(release(it), NOW), 0, "none (provisioner)"),
        (|it| terminate(release(it), EARLIER), 1, "has no leader"),
    ];
    check(prepare, &cases);
}
