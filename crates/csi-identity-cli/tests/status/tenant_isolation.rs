//! One team's objects do not change what `status` says about the others.

use super::*;

const IGNORED: &str = "Lease shop/disk-acme-io is ignored";

fn add_team_lease(cluster: &mut Cluster, renewed: &str) {
    cluster.add_lease("disk-acme-io", renewed);
    let metadata = &mut cluster.last("leases")["metadata"];
    metadata["namespace"] = json!("shop");
    metadata["creationTimestamp"] = json!(NOW);
}

#[test]
fn a_lease_counts_only_in_the_namespaces_of_the_driver() {
    type Evidence = fn(&mut Cluster);
    let all: [Evidence; 3] = [
        |_| {},
        |it| {
            it.last("csinodes")["metadata"]["annotations"] = json!({});
            let path = "/var/lib/kubelet/plugins_registry";
            it.last("pods")["spec"]["volumes"] = json!([{"hostPath": {"path": path}}]);
        },
        |it| {
            it.last("csinodes")["metadata"]["annotations"] = json!({});
            let annotations = json!({"meta.helm.sh/release-namespace": "storage"});
            it.add("csidrivers", json!({"metadata": {"name": DRIVER, "annotations": annotations}}));
        },
    ];
    let cases: [Case; 3] = [
        (|it| add_team_lease(it, EARLIER), 0, IGNORED),
        (
            |it| {
                add_team_lease(it, NOW);
                it.add_lease("disk-acme-io", EARLIER);
            },
            1,
            "Lease storage/disk-acme-io is not held",
        ),
        (
            |it| {
                add_team_lease(it, EARLIER);
                let annotations = json!({"csi-identity/namespace": "shop"});
                it.add(
                    "csidrivers",
                    json!({"metadata": {"name": DRIVER, "annotations": annotations}}),
                );
            },
            1,
            "Lease shop/disk-acme-io is not held",
        ),
    ];
    for evidence in all {
        check(evidence, &cases);
    }
}

#[test]
fn the_oldest_lease_counts_if_the_namespace_of_the_driver_is_unknown() {
    let mut cluster = Cluster::with_nodes(&["a"]);
    cluster.last("csinodes")["metadata"]["annotations"] = json!({});
    add_team_lease(&mut cluster, NOW);
    cluster.add_lease("disk-acme-io", EARLIER);
    cluster.last("leases")["metadata"]["creationTimestamp"] = json!(EARLIER);
    cluster.status(DRIVER).expect(1, &["Lease storage/disk-acme-io is not held", IGNORED]);
}

#[test]
fn an_object_that_cannot_be_parsed_affects_only_itself() {
    let mut cluster = Cluster::with_nodes(&["a"]);
    cluster.add_claim("odd", &[])["status"] = json!({"conditions": "private text"});
    cluster.add_claim("failed", &[["Warning", "ProvisioningFailed", "pool is full"]]);
    cluster.container(0)["ready"] = json!("private text");
    let output = cluster.status(DRIVER);
    let unknown = ["persistentvolumeclaims: cannot read shop/odd", "its pod cannot be read"];
    output.expect(1, &["pool is full", unknown[0], unknown[1]]);
    assert!(!format!("{output:?}").contains("private text"), "{output:#?}");
}
