//! Tests what `status` reports while the storage backend is down.

use serde_json::{Value, json};

use super::{DRIVER, EARLIER, FakeCluster, NOW};

/// Returns a healthy fake cluster with one Kubernetes Event from `time`, in which a controller has
/// published this JSON report about its health.
fn cluster_with_health_report(report: &Value, time: &str) -> FakeCluster {
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    let event = cluster.add_event(DRIVER, ["Warning", "ControllerHealth", ""], time);
    event["metadata"]["annotations"] = json!({"csi-identity/health": report.to_string()});
    cluster
}

#[test]
fn status_command_exits_with_1_for_a_recent_event_about_failing_csi_calls_but_ignores_an_old_event()
{
    let outage = json!({"instance": "ctl-0", "method": "CreateVolume", "since": EARLIER, "objects": 3, "last_attempt": NOW, "error": "full"});
    let report = json!({"outages": [outage]});
    let expected = format!(
        "outage: CreateVolume has been failing in ctl-0 since {EARLIER} for 3 objects (last attempt {NOW}, no success yet): full"
    );
    cluster_with_health_report(&report, NOW).run_status("").assert_exit(1, &[&expected]);
    cluster_with_health_report(&report, EARLIER)
        .run_status(DRIVER)
        .assert_exit(0, &["Controllers: unknown"]);
}

#[test]
fn status_command_accepts_a_health_event_if_either_of_its_times_is_recent() {
    let pause = json!({"instance": "ctl-0", "controllers": ["attacher"], "since": EARLIER, "reason": "down"});
    for (managed, last, code) in [(EARLIER, NOW, 1), (NOW, EARLIER, 1), (EARLIER, EARLIER, 0)] {
        let mut cluster = cluster_with_health_report(&json!({"pause": pause}), last);
        cluster.last_mut("events")["metadata"]["managedFields"] = json!([{"time": managed}]);
        cluster.run_status("").assert_exit(code, &[]);
    }
}

#[test]
fn status_command_prints_controller_warnings_about_unsupported_apis_but_exits_with_0() {
    let cluster =
        cluster_with_health_report(&json!({"warnings": ["group snapshots do not work"]}), NOW);
    for arguments in ["", DRIVER] {
        cluster.run_status(arguments).assert_exit(0, &["Warnings:", "group snapshots do not work"]);
    }
}

#[test]
fn status_command_exits_with_1_if_the_provisioner_waits_for_its_driver_and_no_other_replica_is_leader()
 {
    let pause = json!({"instance": "ctl-1", "controllers": ["provisioner"], "since": NOW, "reason": "no array"});
    let mut cluster = cluster_with_health_report(&json!({"pause": pause}), NOW);
    let expected = format!("paused in ctl-1 (provisioner) since {NOW}: no array");
    cluster.run_status(DRIVER).assert_exit(1, &["Controllers: paused", &expected]);
    cluster.add_lease("disk-acme-io", NOW);
    cluster.run_status(DRIVER).assert_exit(0, &[&expected]);
}

#[test]
fn status_command_reports_no_missing_leader_while_the_provisioner_waits_for_its_driver() {
    let pause = json!({"instance": "ctl-0", "controllers": ["provisioner"], "since": NOW, "reason": "no socket"});
    let mut cluster = cluster_with_health_report(&json!({"pause": pause}), NOW);
    cluster.add_lease("disk-acme-io", EARLIER);
    let problems = cluster.run_status("-o json").json()["drivers"][0]["problems"].take();
    assert_eq!(problems.as_array().unwrap().len(), 1, "{problems}");
}

#[test]
fn status_command_merges_the_same_mount_error_of_different_volumes_into_one_line() {
    for (names, causes, expected_lines) in [
        (["a/1", "a/2", "a/3", "a/4"], ["timed out"; 4], 1),
        (["a/1", "a/2", "a/3", "a/4"], ["timed out", "timed out", "denied", "denied"], 2),
        (["ann", "bob", "eve", "joe"], ["timed out"; 4], 1),
    ] {
        let mut cluster = FakeCluster::with_nodes(&["a"]);
        for (index, (name, cause)) in names.iter().zip(causes).enumerate() {
            let pvc = format!("data-{index}");
            cluster.add_bound_pvc(&pvc);
            let pod = &mut cluster.add_pod(&pvc, Some("a"))["metadata"];
            pod["name"] = json!(pvc);
            pod["uid"] = json!(format!("pod-{index}"));
            let error = format!("rpc error: code = Internal desc = cannot mount {name} {cause}");
            let message = format!("MountVolume.SetUp failed for volume \"pv-{pvc}\" : {error}");
            cluster.add_event(&format!("pod-{index}"), ["Warning", "FailedMount", &message], NOW)
                ["count"] = json!(5);
        }
        let problems = cluster.run_status("-o json").json()["drivers"][0]["problems"].take();
        assert_eq!(problems.as_array().unwrap().len(), expected_lines, "{problems}");
    }
}

#[test]
fn status_command_explains_a_pending_pvc_with_its_most_informative_event() {
    let generic = ["Normal", "ExternalProvisioning", "verify that the provisioner is running"];
    let running = ["Normal", "Provisioning", "Creating a volume"];
    let aborted = ["Warning", "ProvisioningFailed", "ABORTED: the volume is locked"];
    let timeout = ["Warning", "ProvisioningFailed", "DEADLINE_EXCEEDED: no response"];
    let limited = ["Warning", "ProvisioningFailed", "UNAVAILABLE: rate limit exceeded"];
    for (old, new, expected) in [
        (running, &[generic][..], running),
        (aborted, &[running, generic], running),
        (generic, &[aborted, running], aborted),
        (timeout, &[running, aborted, generic], timeout),
        (limited, &[timeout], limited),
    ] {
        let mut cluster = FakeCluster::with_nodes(&["a"]);
        cluster.add_event("data", old, EARLIER);
        cluster.add_pvc("data", new);
        assert_eq!(
            cluster.run_status("-o json").json()["drivers"][0]["claims"][0]["reason"],
            expected[2]
        );
    }
}
