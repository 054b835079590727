//! Tests that the objects of one tenant do not change what `status` reports about a driver.

use super::*;

const TENANT_LEASE_IGNORED: &str = "Lease shop/disk-acme-io is ignored";

/// Adds a Lease that has the name of the driver's Lease, but is in the tenant's namespace `shop`.
fn add_tenant_lease(cluster: &mut FakeCluster, renewed: &str) {
    cluster.add_lease("disk-acme-io", renewed);
    let metadata = &mut cluster.last_mut("leases")["metadata"];
    metadata["namespace"] = json!("shop");
    metadata["creationTimestamp"] = json!(NOW);
}

#[test]
fn status_command_ignores_a_leader_lease_outside_the_namespaces_in_which_the_driver_runs() {
    type Evidence = fn(&mut FakeCluster);
    // Each function reveals in another way that the driver runs in the namespace `storage`.
    let namespace_evidence: [Evidence; 3] = [
        |_| {},
        |cluster| {
            cluster.last_mut("csinodes")["metadata"]["annotations"] = json!({});
            let path = "/var/lib/kubelet/plugins_registry";
            cluster.last_mut("pods")["spec"]["volumes"] = json!([{"hostPath": {"path": path}}]);
        },
        |cluster| {
            cluster.last_mut("csinodes")["metadata"]["annotations"] = json!({});
            let annotations = json!({"meta.helm.sh/release-namespace": "storage"});
            cluster.add(
                "csidrivers",
                json!({"metadata": {"name": DRIVER, "annotations": annotations}}),
            );
        },
    ];
    let cases: [StatusCase; 3] = [
        (|cluster| add_tenant_lease(cluster, EARLIER), 0, TENANT_LEASE_IGNORED),
        (
            |cluster| {
                add_tenant_lease(cluster, NOW);
                cluster.add_lease("disk-acme-io", EARLIER);
            },
            1,
            "Lease storage/disk-acme-io is not held",
        ),
        (
            |cluster| {
                add_tenant_lease(cluster, EARLIER);
                let annotations = json!({"csi-identity/namespace": "shop"});
                cluster.add(
                    "csidrivers",
                    json!({"metadata": {"name": DRIVER, "annotations": annotations}}),
                );
            },
            1,
            "Lease shop/disk-acme-io is not held",
        ),
    ];
    for evidence in namespace_evidence {
        check_cases(evidence, &cases);
    }
}

#[test]
fn status_command_uses_the_oldest_leader_lease_if_the_driver_namespace_cannot_be_determined() {
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    cluster.last_mut("csinodes")["metadata"]["annotations"] = json!({});
    add_tenant_lease(&mut cluster, NOW);
    cluster.add_lease("disk-acme-io", EARLIER);
    cluster.last_mut("leases")["metadata"]["creationTimestamp"] = json!(EARLIER);
    cluster
        .run_status(DRIVER)
        .assert_exit(1, &["Lease storage/disk-acme-io is not held", TENANT_LEASE_IGNORED]);
}

#[test]
fn status_command_skips_an_unparsable_kubernetes_object_without_printing_its_content() {
    let mut cluster = FakeCluster::with_nodes(&["a"]);
    cluster.add_pvc("odd", &[])["status"] = json!({"conditions": "private text"});
    cluster.add_pvc("failed", &[["Warning", "ProvisioningFailed", "pool is full"]]);
    cluster.container_status_mut(0)["ready"] = json!("private text");
    let output = cluster.run_status(DRIVER);
    let unknown = ["persistentvolumeclaims: cannot read shop/odd", "its pod cannot be read"];
    output.assert_exit(1, &["pool is full", unknown[0], unknown[1]]);
    assert!(!format!("{output:?}").contains("private text"), "{output:#?}");
}
