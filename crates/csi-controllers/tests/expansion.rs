//! Tests how the resizer expands or modifies a volume after its PVC is changed.

use std::time::Duration;

use csi_controllers::Controller;
use csi_identity::{ControllerCapability, Readiness};
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::Status;

use crate::{TestCluster, crash_at_each_request, eventually, fake_driver};

/// The annotation of a PV that keeps the volume's previous size until the kubelet has finished the
/// expansion.
pub(crate) const PRE_RESIZE_CAPACITY_ANNOTATION: &str =
    "volume.alpha.kubernetes.io/pre-resize-capacity";

/// Returns a test cluster for the resizer, with a volume of 1 GiB whose PVC requests `size`. The
/// fake driver does not support ControllerExpandVolume, so only the kubelet expands volumes.
async fn start_resizer(size: &str) -> TestCluster {
    start_resizer_with_capabilities(&[], size).await
}

/// Returns a cluster that is configured for the resizer, with a volume of 1 GiB whose PVC `data`
/// requests `size`. The driver has the additional `capabilities`.
pub(crate) async fn start_resizer_with_capabilities(
    capabilities: &[ControllerCapability],
    size: &str,
) -> TestCluster {
    let mut cluster = TestCluster::start_with_capabilities(capabilities).await;
    cluster.options.controllers = vec![Controller::Resizer];
    put_bound_pvc_and_pv(&cluster, "data", size);
    cluster
}

/// Creates a PV of 1 GiB on `node-1`, and a PVC that is bound to the PV and requests `size`. Both
/// objects get the same name.
pub(crate) fn put_bound_pvc_and_pv(cluster: &TestCluster, name: &str, size: &str) {
    let metadata = json!({"namespace": "default", "name": name, "uid": name});
    let pvc = json!({
        "metadata": metadata,
        "spec": {"volumeName": name, "resources": {"requests": {"storage": size}}},
        "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}},
    });
    cluster.api.put("persistentvolumeclaims", pvc);
    let on_node = json!({"key": fake_driver::TOPOLOGY_KEY, "operator": "In", "values": ["node-1"]});
    let pv = json!({
        "metadata": {
            "name": name,
            "annotations": {},
            "labels": {
                "csi.storage.k8s.io/drivername": fake_driver::DRIVER_NAME,
                "csi.storage.k8s.io/managed-by": "external-provisioner-node-1",
            },
        },
        "spec": {
            "capacity": {"storage": "1Gi"},
            "claimRef": metadata,
            "csi": {"driver": fake_driver::DRIVER_NAME, "volumeHandle": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        },
        "status": {"phase": "Bound"},
    });
    cluster.api.put("persistentvolumes", pv);
}

/// Returns the resize status of a PVC, such as `NodeResizePending`, and the capacity of its PV.
fn resize_status_and_pv_size(cluster: &TestCluster, name: &str) -> (Value, Value) {
    let pvc = cluster.api.get("persistentvolumeclaims", name).unwrap();
    let pv = cluster.api.get("persistentvolumes", name).unwrap();
    let resize_status = pvc["status"]["allocatedResourceStatuses"]["storage"].clone();
    (resize_status, pv["spec"]["capacity"]["storage"].clone())
}

/// Returns the capacity of a PV, such as `1Gi`.
fn pv_size(cluster: &TestCluster, name: &str) -> Value {
    let (_, size) = resize_status_and_pv_size(cluster, name);
    size
}

/// Creates the pod `job` on `node-1`, which uses the PVC `data`.
fn put_pod_using_pvc(cluster: &TestCluster) {
    let volumes = json!([{"persistentVolumeClaim": {"claimName": "data"}}]);
    let spec = json!({"nodeName": "node-1", "volumes": volumes});
    cluster.api.put("pods", json!({"metadata": {"name": "job"}, "spec": spec}));
}

/// Updates a PVC's status as the kubelet does when it has expanded the volume on the node.
fn expand_on_node(cluster: &TestCluster, name: &str) {
    let size = pv_size(cluster, name);
    let status = json!({
        "capacity": {"storage": size},
        "allocatedResourceStatuses": null,
        "conditions": [],
    });
    cluster.api.patch("persistentvolumeclaims", name, &json!({"status": status}));
}

#[tokio::test(start_paused = true)]
async fn for_a_volume_that_only_the_kubelet_expands_the_resizer_recovers_from_a_crash_at_any_api_request()
 {
    let is_pending = |cluster: &TestCluster| {
        let pv = cluster.api.get("persistentvolumes", "data").unwrap();
        resize_status_and_pv_size(cluster, "data") == (json!("NodeResizePending"), json!("2Gi"))
            && pv["metadata"]["annotations"][PRE_RESIZE_CAPACITY_ANNOTATION] == "1Gi"
    };
    crash_at_each_request(async || start_resizer("2Gi").await, is_pending).await;

    let prepare_after_node_expansion = async || {
        let cluster = start_resizer("2Gi").await;
        let controllers = cluster.run_controllers();
        eventually("the expansion waits for the kubelet", || is_pending(&cluster)).await;
        controllers.abort();
        expand_on_node(&cluster, "data");
        cluster
    };
    crash_at_each_request(prepare_after_node_expansion, |cluster| {
        let pv = cluster.api.get("persistentvolumes", "data").unwrap();
        pv["metadata"]["annotations"] == json!({})
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn after_two_expansions_the_pre_resize_capacity_annotation_of_the_pv_has_the_size_after_the_first()
 {
    let cluster = start_resizer("2Gi").await;
    cluster.run_controllers();
    let is_pending = |size| {
        resize_status_and_pv_size(&cluster, "data") == (json!("NodeResizePending"), json!(size))
    };
    eventually("the expansion waits for the kubelet", || is_pending("2Gi")).await;
    let larger_request = json!({"spec": {"resources": {"requests": {"storage": "3Gi"}}}});
    cluster.api.patch("persistentvolumeclaims", "data", &larger_request);
    expand_on_node(&cluster, "data");
    eventually("the second expansion waits for the kubelet", || is_pending("3Gi")).await;
    let pv = cluster.api.get("persistentvolumes", "data").unwrap();
    assert_eq!(pv["metadata"]["annotations"][PRE_RESIZE_CAPACITY_ANNOTATION], "2Gi");
}

/// The fake driver has 100 GiB of free space. The two PVCs grow by 60 GiB and 50 GiB, so only one
/// of them fits.
#[tokio::test(start_paused = true)]
async fn an_expansion_is_refused_while_another_pending_expansion_needs_the_free_space() {
    let cluster = start_resizer("61Gi").await;
    cluster.run_controllers();
    let pending = (json!("NodeResizePending"), json!("61Gi"));
    eventually("the first expansion is accepted", || {
        resize_status_and_pv_size(&cluster, "data") == pending
    })
    .await;

    put_bound_pvc_and_pv(&cluster, "more", "51Gi");
    let refused = (json!("ControllerResizeInfeasible"), json!("1Gi"));
    eventually("the second expansion is refused", || {
        resize_status_and_pv_size(&cluster, "more") == refused
    })
    .await;
    let reason = "50Gi more needed, but only 40Gi free on node-1";
    let pvc = cluster.api.get("persistentvolumeclaims", "more").unwrap();
    assert_eq!(pvc["status"]["conditions"][1]["message"], reason);
    eventually("the event is emitted", || cluster.event_messages("VolumeResizeFailed") == [reason])
        .await;

    // Once the first PV is deleted, its pending expansion no longer needs the space.
    let deletion = json!({"metadata": {"deletionTimestamp": "2026-01-02T03:04:05Z"}});
    cluster.api.patch("persistentvolumes", "data", &deletion);
    let pending = (json!("NodeResizePending"), json!("51Gi"));
    eventually("the second expansion is accepted", || {
        resize_status_and_pv_size(&cluster, "more") == pending
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_pending_expansion_in_a_class_without_capacity_takes_no_space_from_other_classes() {
    let cluster = start_resizer("500Gi").await;
    let class = json!({
        "metadata": {"name": "unsafe"},
        "provisioner": fake_driver::DRIVER_NAME,
        "parameters": {"refusal": "the pool is on Btrfs"},
    });
    cluster.api.put("storageclasses", class);
    cluster.api.patch(
        "persistentvolumes",
        "data",
        &json!({"spec": {"storageClassName": "unsafe"}}),
    );
    cluster.run_controllers();
    let is_pending = |name| resize_status_and_pv_size(&cluster, name).0 == "NodeResizePending";
    eventually("the first expansion is left to the kubelet", || is_pending("data")).await;
    put_bound_pvc_and_pv(&cluster, "more", "2Gi");
    eventually("the second expansion is accepted", || is_pending("more")).await;
}

#[tokio::test(start_paused = true)]
async fn an_expansion_that_exceeds_the_free_space_proceeds_after_the_user_lowers_the_requested_size()
 {
    let cluster = start_resizer("1Ti").await;
    cluster.run_controllers();
    let refused = (json!("ControllerResizeInfeasible"), json!("1Gi"));
    eventually("the expansion is refused", || {
        resize_status_and_pv_size(&cluster, "data") == refused
    })
    .await;
    let smaller_request = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    cluster.api.patch("persistentvolumeclaims", "data", &smaller_request);
    let pending = (json!("NodeResizePending"), json!("2Gi"));
    eventually("the expansion waits for the kubelet", || {
        resize_status_and_pv_size(&cluster, "data") == pending
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_resizer_resumes_an_expansion_after_a_crash_but_does_not_retry_after_an_out_of_range_error()
 {
    let controller_expansion = [ControllerCapability::ExpandVolume];
    let prepare = async || start_resizer_with_capabilities(&controller_expansion, "2Gi").await;
    crash_at_each_request(prepare, |cluster| {
        let pvc = cluster.api.get("persistentvolumeclaims", "data").unwrap();
        let annotation = "volume.kubernetes.io/node-expansion-not-required";
        resize_status_and_pv_size(cluster, "data") == (Value::Null, json!("2Gi"))
            && pvc["status"]["capacity"]["storage"] == "2Gi"
            && pvc["status"]["conditions"] == json!([])
            && pvc["metadata"]["annotations"][annotation] == "true"
    })
    .await;

    let cluster = start_resizer_with_capabilities(&controller_expansion, "10Ti").await;
    cluster.run_controllers();
    let refused = (json!("ControllerResizeInfeasible"), json!("1Gi"));
    eventually("the expansion is refused", || {
        resize_status_and_pv_size(&cluster, "data") == refused
    })
    .await;
    eventually("the event is emitted", || {
        cluster.event_messages("VolumeResizeFailed") == ["OUT_OF_RANGE: too large"]
    })
    .await;
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    assert_eq!(cluster.driver.call_count("ControllerExpandVolume"), 1);
    let smaller_request = json!({"spec": {"resources": {"requests": {"storage": "3Gi"}}}});
    cluster.api.patch("persistentvolumeclaims", "data", &smaller_request);
    let expanded = (Value::Null, json!("3Gi"));
    eventually("the smaller expansion succeeds", || {
        resize_status_and_pv_size(&cluster, "data") == expanded
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn if_the_pvc_size_is_lowered_while_controller_expand_volume_is_failing_the_retry_uses_the_new_size()
 {
    let cluster =
        start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "10Ti").await;
    // The PVC still names its former provisioner, because it was moved to this volume.
    let annotations = json!({"volume.kubernetes.io/storage-provisioner": "former.acme.io"});
    cluster.api.patch(
        "persistentvolumeclaims",
        "data",
        &json!({"metadata": {"annotations": annotations}}),
    );
    cluster.driver.block_calls();
    cluster.run_controllers();
    eventually("the call has begun", || cluster.driver.call_count("ControllerExpandVolume") == 1)
        .await;
    let smaller_request = json!({"spec": {"resources": {"requests": {"storage": "5Gi"}}}});
    cluster.api.patch("persistentvolumeclaims", "data", &smaller_request);
    cluster.driver.unblock_calls();
    eventually("the PV has the new size", || {
        resize_status_and_pv_size(&cluster, "data") == (Value::Null, json!("5Gi"))
    })
    .await;
    assert_eq!(cluster.driver.call_count("ControllerExpandVolume"), 2);
}

#[tokio::test(start_paused = true)]
async fn with_the_handle_volume_inuse_error_flag_a_refused_expansion_waits_until_no_pod_uses_the_pvc()
 {
    for waits_for_pod in [true, false] {
        let mut cluster =
            start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "2Gi").await;
        cluster.set_flags(&format!(
            "--retry-interval-start=20ms --handle-volume-inuse-error={waits_for_pod}"
        ));
        put_pod_using_pvc(&cluster);
        cluster.driver.fail_next_calls([Status::failed_precondition("in use")]);
        cluster.run_controllers();
        if waits_for_pod {
            cluster.wait_for_event("VolumeResizeFailed", "while pod job uses it").await;
            assert_eq!(cluster.driver.call_count("ControllerExpandVolume"), 1);
            cluster.api.patch("pods", "job", &json!({"status": {"phase": "Succeeded"}}));
        }
        eventually("the PV has the new size", || pv_size(&cluster, "data") == "2Gi").await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_expansion_refused_while_a_pod_uses_the_pvc_is_retried_after_the_maximum_backoff_or_a_restart()
 {
    for restarts in [false, true] {
        let mut cluster =
            start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "2Gi").await;
        let max_backoff = if restarts { "5m" } else { "500ms" };
        cluster
            .set_flags(&format!("--retry-interval-start=20ms --retry-interval-max={max_backoff}"));
        put_pod_using_pvc(&cluster);
        cluster.driver.fail_next_calls([Status::failed_precondition("the volume has a snapshot")]);
        let controllers = cluster.run_controllers();
        if restarts {
            cluster.wait_for_event("VolumeResizeFailed", "while pod job uses it").await;
            controllers.abort();
            cluster.run_controllers();
        }
        eventually("the PV has the new size", || pv_size(&cluster, "data") == "2Gi").await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_expansion_fails_if_the_driver_returns_too_small_a_size_and_succeeds_once_the_request_is_lowered()
 {
    let cluster =
        start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "5Gi").await;
    cluster.driver.limit_volume_size(2 << 30);
    cluster.run_controllers();
    cluster.wait_for_event("VolumeResizeFailed", "of 5Gi, but the driver reports 2Gi").await;
    assert_eq!(pv_size(&cluster, "data"), "1Gi");
    assert_eq!(cluster.pvc("data")["status"]["capacity"]["storage"], "1Gi");
    let smaller_request = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    cluster.api.patch("persistentvolumeclaims", "data", &smaller_request);
    eventually("the PV has the new size", || {
        resize_status_and_pv_size(&cluster, "data") == (Value::Null, json!("2Gi"))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_size_in_the_wrong_unit_does_not_shrink_the_pv() {
    let cluster =
        start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "2Gi").await;
    cluster.driver.limit_volume_size(2);
    cluster.run_controllers();
    cluster.wait_for_event("VolumeResizeFailed", "but the driver reports 2 after").await;
    assert_eq!(pv_size(&cluster, "data"), "1Gi");
}

#[tokio::test(start_paused = true)]
async fn the_size_zero_from_the_driver_counts_as_the_requested_size() {
    let cluster =
        start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "5Gi").await;
    cluster.driver.limit_volume_size(0);
    cluster.run_controllers();
    eventually("the PV has the new size", || pv_size(&cluster, "data") == "5Gi").await;
}

#[tokio::test(start_paused = true)]
async fn a_resize_error_goes_away_once_the_pvc_has_its_requested_size() {
    let cluster =
        start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "1Ti").await;
    cluster.run_controllers();
    cluster.wait_for_event("VolumeResizeFailed", "too large").await;
    let size = json!({"capacity": {"storage": "1Ti"}});
    cluster.api.patch("persistentvolumes", "data", &json!({"spec": size}));
    cluster.api.patch("persistentvolumeclaims", "data", &json!({"status": size}));
    eventually("the error is gone", || cluster.pvc("data")["status"]["conditions"] == json!([]))
        .await;
    assert_eq!(resize_status_and_pv_size(&cluster, "data"), (Value::Null, json!("1Ti")));
}

#[tokio::test(start_paused = true)]
async fn a_modify_error_goes_away_when_the_user_takes_the_change_back() {
    let cluster =
        start_resizer_with_capabilities(&[ControllerCapability::ModifyVolume], "1Gi").await;
    let class = json!({"metadata": {"name": "gold"}, "driverName": fake_driver::DRIVER_NAME});
    cluster.api.put("volumeattributesclasses", class);
    let name_class = |name: Option<&str>| {
        let patch = json!({"spec": {"volumeAttributesClassName": name}});
        cluster.api.patch("persistentvolumeclaims", "data", &patch);
    };
    name_class(Some("gold"));
    cluster.driver.fail_next_calls([Status::invalid_argument("no such speed")]);
    cluster.run_controllers();
    cluster.wait_for_event("VolumeModifyFailed", "no such speed").await;
    name_class(None);
    eventually("the error is gone", || cluster.pvc("data")["status"]["conditions"] == json!([]))
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_pvc_field_allocated_resources_keeps_the_requested_size_if_the_driver_rounds_the_size_up()
 {
    let cluster =
        start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "1500Mi").await;
    cluster.run_controllers();
    eventually("the PV has the new size", || {
        resize_status_and_pv_size(&cluster, "data") == (Value::Null, json!("2Gi"))
    })
    .await;
    let pvc = cluster.api.get("persistentvolumeclaims", "data").unwrap();
    assert_eq!(pvc["status"]["capacity"]["storage"], "2Gi");
    assert_eq!(pvc["status"]["allocatedResources"]["storage"], "1500Mi");
}

#[tokio::test(start_paused = true)]
async fn controller_modify_volume_gets_the_pvs_controller_modify_secret_or_else_its_controller_expand_secret()
 {
    let annotations = json!({
        "volume.kubernetes.io/controller-modify-secret-name": "modify",
        "volume.kubernetes.io/controller-modify-secret-namespace": "default",
    });
    for (annotations, expected) in [(annotations, "modify"), (json!({}), "expand")] {
        let cluster =
            start_resizer_with_capabilities(&[ControllerCapability::ModifyVolume], "1Gi").await;
        for name in ["modify", "expand"] {
            let metadata = json!({"namespace": "default", "name": name});
            cluster.api.put("secrets", json!({"metadata": metadata, "data": {name: "c2VjcmV0"}}));
        }
        let class = json!({"metadata": {"name": "gold"}, "driverName": fake_driver::DRIVER_NAME});
        cluster.api.put("volumeattributesclasses", class);
        let csi = json!({"controllerExpandSecretRef": {"namespace": "default", "name": "expand"}});
        let pv = json!({"metadata": {"annotations": annotations}, "spec": {"csi": csi}});
        cluster.api.patch("persistentvolumes", "data", &pv);
        let pvc = json!({"spec": {"volumeAttributesClassName": "gold"}});
        cluster.api.patch("persistentvolumeclaims", "data", &pvc);
        cluster.run_controllers();
        eventually("the call has begun", || {
            cluster.driver.call_count("ControllerModifyVolume") > 0
        })
        .await;
        assert_eq!(
            cluster.driver.last_secrets(),
            [(expected.to_owned(), "secret".to_owned())].into()
        );
    }
}

/// Sets the size that the PVC `data` requests.
fn request_size(cluster: &TestCluster, size: &str) {
    let spec = json!({"spec": {"resources": {"requests": {"storage": size}}}});
    cluster.api.patch("persistentvolumeclaims", "data", &spec);
}

/// Waits until the resizer has handed the expansion of the PVC `data` to `size` over to the kubelet.
/// Then finishes the expansion as a kubelet before 1.31 does, which knows no resize status.
async fn expand_on_old_node(cluster: &TestCluster, size: &str) {
    eventually("the expansion waits for the kubelet", || {
        let conditions = cluster.pvc("data")["status"]["conditions"].to_string();
        pv_size(cluster, "data") == size && conditions.contains("FileSystemResizePending")
    })
    .await;
    let status = json!({"capacity": {"storage": size}, "conditions": []});
    cluster.api.patch("persistentvolumeclaims", "data", &json!({"status": status}));
}

#[tokio::test(start_paused = true)]
async fn a_pvc_is_expanded_again_after_an_old_kubelet_has_left_its_resize_status() {
    let cluster = start_resizer("2Gi").await;
    cluster.run_controllers();
    expand_on_old_node(&cluster, "2Gi").await;
    request_size(&cluster, "3Gi");
    expand_on_old_node(&cluster, "3Gi").await;
    eventually("the resize status is removed", || {
        resize_status_and_pv_size(&cluster, "data") == (Value::Null, json!("3Gi"))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn without_expansion_recovery_the_resizer_removes_the_recovery_fields_and_writes_none() {
    let mut cluster = start_resizer("1Gi").await;
    cluster.set_flags("--feature-gates=RecoverVolumeExpansionFailure=false");
    let status = json!({"status": {"allocatedResources": {"storage": "1Gi"}}});
    cluster.api.patch("persistentvolumeclaims", "data", &status);
    let has_recovery_field = |pvc: &Value| {
        let fields = ["allocatedResources", "allocatedResourceStatuses"];
        fields.iter().any(|field| !pvc["status"][field]["storage"].is_null())
    };
    cluster.run_controllers();
    eventually("the field is removed", || !has_recovery_field(&cluster.pvc("data"))).await;

    let earlier_versions = cluster.api.history("persistentvolumeclaims").len();
    for size in ["2Gi", "3Gi"] {
        request_size(&cluster, size);
        expand_on_old_node(&cluster, size).await;
    }
    eventually("the PV forgets its old size", || {
        let pv = cluster.api.get("persistentvolumes", "data").unwrap();
        pv["metadata"]["annotations"][PRE_RESIZE_CAPACITY_ANNOTATION].is_null()
    })
    .await;
    let history = cluster.api.history("persistentvolumeclaims");
    assert!(!history[earlier_versions..].iter().any(has_recovery_field), "{history:?}");
}

/// Returns the condition types of each version of the only PVC, without repetitions.
fn condition_history(cluster: &TestCluster) -> Vec<String> {
    let mut history = Vec::new();
    for pvc in cluster.api.history("persistentvolumeclaims") {
        let conditions = pvc["status"]["conditions"].as_array().into_iter().flatten();
        let types: Vec<_> = conditions.filter_map(|condition| condition["type"].as_str()).collect();
        history.push(types.join(" "));
    }
    history.dedup();
    history
}

#[tokio::test(start_paused = true)]
async fn without_expansion_recovery_a_pvc_that_waits_for_the_kubelet_is_not_resizing() {
    let pending = "FileSystemResizePending";
    let mut cluster = start_resizer("2Gi").await;
    cluster.set_flags("--feature-gates=RecoverVolumeExpansionFailure=false");
    cluster.run_controllers();
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    assert_eq!(condition_history(&cluster), ["", "Resizing", pending]);

    // The PVC has both conditions.
    let both = ["Resizing", pending].map(|type_| json!({"type": type_, "status": "True"}));
    cluster.api.patch("persistentvolumeclaims", "data", &json!({"status": {"conditions": both}}));
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    assert_eq!(condition_history(&cluster)[4..], [pending]);
}

#[tokio::test(start_paused = true)]
async fn without_expansion_recovery_each_error_is_retried_soon_and_appears_only_in_events() {
    let mut cluster =
        start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "2Gi").await;
    cluster.set_flags("--feature-gates=RecoverVolumeExpansionFailure=false");
    cluster.driver.fail_next_calls([
        Status::internal("broken"),
        Status::out_of_range("too large"),
        Status::not_found("no disk"),
        Status::invalid_argument("wrong size"),
    ]);
    cluster.run_controllers();
    cluster.wait_for_event("VolumeResizeFailed", "broken").await;
    cluster.wait_for_event("VolumeResizeSuccessful", "2Gi").await;
    assert_eq!(condition_history(&cluster), ["", "Resizing", ""]);
    assert!(!cluster.pvc("data").to_string().contains("node-expansion-not-required"));
}

#[tokio::test(start_paused = true)]
async fn the_calls_for_a_new_size_and_class_arrive_together_under_a_rate_limit() {
    let capabilities = [ControllerCapability::ExpandVolume, ControllerCapability::ModifyVolume];
    let mut cluster = start_resizer_with_capabilities(&capabilities, "1Gi").await;
    cluster
        .set_flags("--kube-api-qps=20 --kube-api-burst=1 --workers=100 --retry-interval-start=1m");
    cluster.settings.timeout = Some(Duration::from_secs(60));
    let class = json!({"metadata": {"name": "gold"}, "driverName": fake_driver::DRIVER_NAME});
    cluster.api.put("volumeattributesclasses", class);
    let names: Vec<_> = (0..24).map(|number| format!("data-{number}")).collect();
    for name in &names {
        put_bound_pvc_and_pv(&cluster, name, "1Gi");
    }
    cluster.driver.block_calls();
    let agent = cluster.run_with_agent().await;
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    let resources = json!({"requests": {"storage": "2Gi"}});
    let patch = json!({"spec": {"volumeAttributesClassName": "gold", "resources": resources}});
    for name in &names {
        cluster.api.patch("persistentvolumeclaims", name, &patch);
    }
    // The driver blocks the first call for a volume, and returns ABORTED for the second.
    let count_calls = async || -> [usize; 2] {
        let metrics = agent.get("/metrics").await;
        let aborted =
            metrics.lines().filter(|line| line.contains("_count{") && line.contains("Aborted"));
        let counts = aborted.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap());
        let methods = ["ControllerExpandVolume", "ControllerModifyVolume"];
        [methods.iter().map(|method| cluster.driver.call_count(method)).sum(), counts.sum()]
    };
    for _ in 0..100 {
        sleep(Duration::from_millis(200)).await;
        let [first_calls, second_calls] = count_calls().await;
        assert!(first_calls.abs_diff(second_calls) <= 1, "{first_calls} and {second_calls}");
    }
    assert_eq!(count_calls().await, [24, 24]);
    // A conflict would have made a modification read its class again.
    assert_eq!(cluster.api.request_count("GET volumeattributesclasses"), 24);
    for name in &names {
        let conditions = cluster.pvc(name)["status"]["conditions"].to_string();
        assert!(conditions.contains("Resizing") && conditions.contains("ModifyingVolume"));
    }
}

#[tokio::test(start_paused = true)]
async fn an_expansion_that_has_waited_for_a_modification_is_not_sent_if_the_gate_has_closed() {
    let capabilities = [ControllerCapability::ExpandVolume, ControllerCapability::ModifyVolume];
    let mut cluster = start_resizer_with_capabilities(&capabilities, "1Gi").await;
    cluster.set_flags("--gate-on-readiness --probe-interval=1s");
    cluster.api.hang_request("GET gold");
    cluster.run_controllers();
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    let resources = json!({"requests": {"storage": "2Gi"}});
    let patch = json!({"spec": {"volumeAttributesClassName": "gold", "resources": resources}});
    cluster.api.patch("persistentvolumeclaims", "data", &patch);
    eventually("the expansion waits", || cluster.pvc("data").to_string().contains("Resizing"))
        .await;
    cluster.driver.readiness.set("array", Readiness::waiting("no route to it"));
    cluster.wait_for_event("VolumeResizeFailed", "the driver is not ready").await;
    assert_eq!(cluster.driver.call_count("ControllerExpandVolume"), 0);
}
