//! Tests that `status` judges the provisioner's real events by their cause annotation, and not by
//! their text.

use csi_controllers::status;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde_json::json;
use tonic::Status;

use crate::{TEST_TIMEOUT, TestCluster, eventually};

#[tokio::test(start_paused = true)]
async fn status_command_detects_a_stuck_pvc_from_the_annotations_of_its_events_and_not_from_their_text()
 {
    let cluster = TestCluster::start().await;
    cluster
        .api
        .put("volumesnapshots", json!({"metadata": {"namespace": "default", "name": "monday"}}));
    let group = "snapshot.storage.k8s.io";
    let snapshot = |name| json!({"apiGroup": group, "kind": "VolumeSnapshot", "name": name});
    cluster.create_pvc("uploading", &[("dataSource", snapshot("monday"))]);
    cluster.create_pvc("no-snapshot", &[("dataSource", snapshot("tuesday"))]);
    cluster.create_pvc(
        "no-source",
        &[("dataSource", json!({"kind": "PersistentVolumeClaim", "name": "missing"}))],
    );
    cluster.create_pvc("no-class", &[("storageClassName", json!("missing"))]);
    cluster.create_pvc("refused", &[]);
    cluster.driver.fail_next_calls(vec![Status::permission_denied("wrong password"); 100]);
    let controllers = cluster.run_controllers();
    eventually("five warnings", || cluster.event_messages("ProvisioningFailed").len() == 5).await;
    controllers.abort();
    for mut event in cluster.api.list("events") {
        event["message"] = json!("other words");
        cluster.api.put("events", event);
    }

    let client = cluster.api.client();
    for (age_seconds, expected) in [
        (0, &["default/refused"][..]),
        (120, &["default/no-class", "default/no-snapshot", "default/no-source", "default/refused"]),
    ] {
        let created = Timestamp::now() - SignedDuration::from_secs(age_seconds);
        for mut pvc in cluster.api.list("persistentvolumeclaims") {
            pvc["metadata"]["creationTimestamp"] = json!(created);
            cluster.api.put("persistentvolumeclaims", pvc);
        }
        let report = status::read(client.clone(), None, TEST_TIMEOUT).await.unwrap();
        let pvcs = report.drivers[0].claims.as_ref().unwrap();
        let stuck: Vec<_> = pvcs.iter().filter(|pvc| pvc.stuck).map(|pvc| &pvc.name).collect();
        assert_eq!(stuck, expected, "{pvcs:#?}");
        assert_eq!(pvcs.len(), 5);
    }
}
