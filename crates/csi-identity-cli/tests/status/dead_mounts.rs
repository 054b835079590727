//! Tests what `status` reports if a container cannot start with a mounted volume.

use serde_json::json;

use super::{EARLIER, FakeCluster, NOW};

const DEAD: &str = "stat /k/pods/web/volumes/kubernetes.io~csi/pv-data/mount: not connected";
const SUB_PATH: &str = r#"failed to prepare subPath for volumeMount "data" of container "app""#;

#[test]
fn only_a_container_that_still_fails_because_of_its_volume_is_a_problem() {
    let waiting = |reason: &str, message: &str| json!({"state": {"waiting": {"reason": reason, "message": message}}});
    let crashing = |reason: &str| {
        let mut status = waiting("CrashLoopBackOff", "back-off");
        status["lastState"] = json!({"terminated": {"reason": reason, "message": DEAD}});
        status
    };
    for (mut container, event, code) in [
        (waiting("CreateContainerError", DEAD), DEAD, 1),
        (waiting("CreateContainerConfigError", SUB_PATH), SUB_PATH, 1),
        (crashing("StartError"), DEAD, 1),
        (crashing("Error"), DEAD, 0),
        (waiting("CreateContainerError", "no command specified"), DEAD, 0),
        (waiting("CreateContainerError", &DEAD.replace("pv-data", "pv-data-2")), DEAD, 0),
        (waiting("CreateContainerConfigError", &SUB_PATH.replace("data", "config")), SUB_PATH, 0),
        (json!({"state": {"running": {}}}), DEAD, 0),
    ] {
        container["name"] = json!("app");
        for phase in ["Running", "Pending"] {
            let mut cluster = FakeCluster::with_nodes(&["a"]);
            cluster.add_bound_pvc("data");
            cluster.add_pod("data", Some("a"))["status"] =
                json!({"phase": phase, "containerStatuses": [container]});
            cluster.add_event("web", ["Warning", "Failed", event], EARLIER);
            let problem = ["shop/data of pod shop/web", "container app cannot start", event];
            cluster.run_status("").assert_exit(code, if code == 1 { &problem } else { &[] });
        }
    }
}

#[test]
fn a_back_off_does_not_hide_a_failed_restart() {
    for (name, finished_at, code) in [("app", EARLIER, 1), ("app", NOW, 0), ("other", EARLIER, 0)] {
        let container = json!({
            "name": name,
            "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"reason": "Error", "finishedAt": finished_at}},
        });
        let mut cluster = FakeCluster::with_nodes(&["a"]);
        cluster.add_bound_pvc("data");
        cluster.add_pod("data", Some("a"))["status"] =
            json!({"phase": "Running", "containerStatuses": [container]});
        let event = cluster.add_event("web", ["Warning", "Failed", DEAD], EARLIER);
        event["involvedObject"]["fieldPath"] = json!("spec.containers{app}");
        cluster.run_status("").assert_exit(code, &[]);
    }
}

#[test]
fn a_long_error_keeps_its_cause_and_the_remedy() {
    let message = format!("failed to generate container {}: {DEAD}", "f".repeat(500));
    let state = json!({"waiting": {"reason": "CreateContainerError", "message": message}});
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    cluster.add_bound_pvc("data");
    cluster.add_pod("data", Some("a"))["status"] =
        json!({"phase": "Running", "containerStatuses": [{"name": "app", "state": state}]});
    cluster.add_event("web", ["Warning", "Failed", &message], EARLIER);
    let problem = ["of pod shop/web", " ... ", "not connected", "recreate the pod"];
    cluster.run_status("").assert_exit(1, &problem);
}
