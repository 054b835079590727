//! Tests that a start or a resync makes no request for an object that needs no work, and still finds
//! the objects that need work.

use std::time::Duration;

use csi_controllers::Controller::{Attacher, Provisioner, Resizer, Snapshotter};
use csi_identity::ControllerCapability::{ExpandVolume, ModifyVolume, PublishUnpublishVolume};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::expansion::{
    PRE_RESIZE_CAPACITY_ANNOTATION, put_bound_pvc_and_pv, start_resizer_with_capabilities,
};
use crate::fake_api_server::FakeApiServer;
use crate::fake_driver::DRIVER_NAME;
use crate::{TestCluster, eventually};

const PVCS: &str = "persistentvolumeclaims";
const PVS: &str = "persistentvolumes";

/// Creates a bound volume of 1 GiB whose PVC requests `size`, and patches its PVC and PV.
fn put_volume(cluster: &TestCluster, name: &str, size: &str, pvc: &Value, pv: &Value) {
    put_bound_pvc_and_pv(cluster, name, size);
    cluster.api.patch(PVCS, name, pvc);
    cluster.api.patch(PVS, name, pv);
}

/// Returns the patch that gives a PV the annotation with its old size, and a new size.
fn annotated_pv(size: &str) -> Value {
    let metadata = json!({"annotations": {PRE_RESIZE_CAPACITY_ANNOTATION: "1"}});
    json!({"metadata": metadata, "spec": {"capacity": {"storage": size}}})
}

#[tokio::test(start_paused = true)]
async fn finished_and_foreign_objects_cost_no_request_at_a_start_or_a_resync() {
    for manages_all_nodes in [false, true] {
        let capabilities = [ExpandVolume, ModifyVolume, PublishUnpublishVolume];
        let mut cluster = TestCluster::start_with_capabilities(&capabilities).await;
        cluster.options.controllers = vec![Provisioner, Resizer, Snapshotter];
        cluster.set_flags("--resync-period=10s");
        cluster.api.delete("storageclasses", "disk");
        if manages_all_nodes {
            cluster.manage_all_nodes();
            cluster.options.controllers.push(Attacher);
            let status = json!({
                "allocatedResources": {"storage": "2Gi"},
                "allocatedResourceStatuses": {"storage": "NodeResizePending"},
            });
            put_volume(
                &cluster,
                "awaits-kubelet",
                "2Gi",
                &json!({"status": status}),
                &annotated_pv("2Gi"),
            );
        }
        let expanded = json!({"status": {"allocatedResources": {"storage": "1Gi"}}});
        put_volume(&cluster, "expanded", "1Gi", &expanded, &json!({}));
        let modifying = json!({"spec": {"volumeAttributesClassName": "gold"}});
        let foreign_pv = json!({"spec": {"csi": {"driver": "other.acme.io"}}});
        put_volume(&cluster, "foreign", "2Gi", &modifying, &foreign_pv);
        for (name, driver, is_finished) in
            [("expanded", DRIVER_NAME, true), ("foreign", "other.acme.io", false)]
        {
            let labels = json!({"snapshot.storage.kubernetes.io/managed-by": "node-1"});
            let metadata = json!({"name": name, "labels": labels});
            let source = json!({"persistentVolumeName": name});
            let spec = json!({"attacher": driver, "nodeName": "node-1", "source": source});
            let status = json!({"attached": is_finished});
            cluster.api.put(
                "volumeattachments",
                json!({"metadata": metadata, "spec": spec, "status": status}),
            );
            let spec = json!({"driver": driver, "source": {"volumeHandle": name}});
            let status = json!({"readyToUse": is_finished});
            cluster.api.put(
                "volumesnapshotcontents",
                json!({"metadata": metadata, "spec": spec, "status": status}),
            );
        }
        let controllers = cluster.run_controllers();
        eventually("a resync has happened", || {
            cluster.api.request_count("WATCH persistentvolumeclaims") > 1
        })
        .await;
        sleep(Duration::from_secs(2)).await;
        controllers.abort();
        let mut requests = cluster.api.single_object_requests();
        // This event reports the health of the driver itself.
        requests.retain(|request| !request.contains(&format!("/events/{DRIVER_NAME}.")));
        assert_eq!(requests, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_resizer_finds_its_work_whichever_watch_is_late() {
    for late_resource in [PVCS, PVS] {
        let mut cluster = start_resizer_with_capabilities(&[ExpandVolume], "1Gi").await;
        cluster.manage_all_nodes();
        cluster.api.patch(PVS, "data", &annotated_pv("1Gi"));
        let is_annotated =
            |name| cluster.api.get(PVS, name).unwrap()["metadata"]["annotations"] != json!({});
        cluster.run_controllers();
        eventually("the annotation is removed at the start", || !is_annotated("data")).await;

        cluster.api.stall_watches(Some(late_resource));
        put_bound_pvc_and_pv(&cluster, "growing", "2Gi");
        put_volume(&cluster, "grown", "1Gi", &json!({}), &annotated_pv("1Gi"));
        sleep(Duration::from_secs(1)).await;
        cluster.api.stall_watches(None);
        eventually("both volumes are finished", || {
            cluster.pvc("growing")["status"]["capacity"]["storage"] == "2Gi"
                && !is_annotated("grown")
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_start_needs_a_list_request_only_if_the_server_cannot_stream_the_list() {
    type Configure = fn(&FakeApiServer);
    let servers: [(Configure, usize); 3] =
        [(|_| {}, 0), (FakeApiServer::use_old_etcd, 1), (FakeApiServer::ignore_streamed_lists, 1)];
    for (configure, lists) in servers {
        let mut cluster = start_resizer_with_capabilities(&[ExpandVolume], "2Gi").await;
        cluster.manage_all_nodes();
        configure(&cluster.api);
        cluster.driver.block_calls();
        cluster.run_controllers();
        eventually("the expansion has begun", || {
            cluster.driver.call_count("ControllerExpandVolume") == 1
        })
        .await;
        // The expansion reads its PV once.
        assert_eq!(cluster.api.request_count("GET persistentvolumes"), lists + 1);
    }
}
