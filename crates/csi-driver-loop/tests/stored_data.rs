//! Tests that the driver opens the pools and records in `stored/`, whose README describes them.

use serde::Deserialize;

use super::*;

/// The commits that have written the archives.
const COMMITS: [&str; 4] = ["eb26483", "d5bd879", "e495c4f", "cf7eca2"];

/// The IDs that the driver which has written an archive has returned to its client.
#[derive(Deserialize)]
struct StoredIds {
    volumes: Vec<String>,
    snapshots: Vec<String>,
    /// A volume on a disk that the operator has given up with `forget-disk`.
    forgotten: Option<String>,
}

/// Unpacks an archive, runs a shell script in its directory, and starts a driver there.
async fn start_with_archive(commit: &str, script: &str) -> (TestNode, StoredIds) {
    let temp_dir = temp_dir();
    let dir = path_str(temp_dir.path());
    let archive = format!("{}/tests/stored/node-{commit}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    run("tar", &["--extract", "--gzip", "--file", &archive, "--directory", dir]);
    let relocate = r#"sed -i "s|^/node/|$PWD/|; s|\"/node/|\"$PWD/|g" place-of-volumes \
        $(find . -path './disks/*')"#;
    run("sh", &["-ec", &format!("cd {dir}; {relocate}; {script}")]);
    let ids = serde_json::from_slice(&fs::read(temp_dir.path().join("ids.json")).unwrap()).unwrap();
    let fast_pool = format!("--pool=fast={dir}/fast");
    // The driver is ready only if at least one pool works.
    fs::create_dir_all(temp_dir.path().join("empty/volumes")).unwrap();
    let empty_pool = format!("--pool=empty={dir}/empty");
    let data_dir = temp_dir.path().join("data");
    let node = TestNode::spawn(temp_dir, data_dir, &[&fast_pool, &empty_pool]);
    node.wait_until_ready().await;
    (node, ids)
}

fn volume_with(id: &str) -> Volume {
    Volume { volume_id: id.into(), ..Default::default() }
}

#[tokio::test]
async fn stored_volumes_and_snapshots_keep_their_ids_and_can_be_restored_and_deleted() {
    for commit in COMMITS {
        let (mut node, ids) = start_with_archive(commit, "true").await;
        let volumes = node.controller.list_volumes(ListVolumesRequest::default()).await.unwrap();
        let volumes = volumes.into_inner().entries.into_iter().map(|entry| entry.volume.unwrap());
        let mut volume_ids = Vec::from_iter(volumes.map(|volume| volume.volume_id));
        volume_ids.sort();
        assert_eq!(volume_ids, ids.volumes, "{commit}");

        let snapshots = node.controller.list_snapshots(ListSnapshotsRequest::default()).await;
        let snapshots = snapshots.unwrap().into_inner().entries.into_iter();
        let mut snapshots = Vec::from_iter(snapshots.map(|entry| entry.snapshot.unwrap()));
        snapshots.sort_by_key(|snapshot| snapshot.snapshot_id.clone());
        assert!(snapshots.iter().map(|snapshot| &snapshot.snapshot_id).eq(&ids.snapshots));

        for snapshot in &snapshots {
            assert_eq!(snapshot.source_volume_id, snapshot.snapshot_id.replace("snapshot", "raw"));
            let request = CreateVolumeRequest {
                volume_content_source: from_snapshot(snapshot),
                ..create_request("new", MIB, block_capability())
            };
            let volume = node.create(request).await.unwrap();
            assert!(fs::read(node.image(&volume)).unwrap().starts_with(b"monday\n"), "{commit}");
            node.delete(&volume).await.unwrap();
            node.delete_snapshot(snapshot).await.unwrap();
        }
        for id in ids.volumes.iter().chain(&ids.forgotten) {
            node.delete(&volume_with(id)).await.unwrap();
        }
        assert_eq!(run("find", &[&node.path(""), "-name", "*.img"]), "", "{commit}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn stored_volumes_can_be_staged_and_have_their_data() {
    for commit in COMMITS {
        let (mut node, ids) = start_with_archive(commit, "true").await;
        for id in &ids.volumes {
            let volume = volume_with(id);
            let file = if id.contains("/files-") {
                node.stage(&volume, mount_capability("")).await.unwrap();
                format!("{}/file", node.staging_path(&volume))
            } else {
                node.stage(&volume, block_capability()).await.unwrap();
                let target = node.path("kubelet/device");
                node.publish(&volume, block_capability(), &target, false).await.unwrap();
                target
            };
            let expected = if id.contains("/raw-") { b"friday\n" } else { b"monday\n" };
            assert!(fs::read(file).unwrap().starts_with(expected), "{commit}: {id}");
            node.unpublish(&volume, &node.path("kubelet/device")).await.unwrap();
            node.unstage(&volume).await.unwrap();
        }
    }
}

#[tokio::test]
async fn stored_records_keep_the_volumes_of_a_missing_disk_from_counting_as_deleted() {
    for commit in COMMITS {
        let (mut node, ids) = start_with_archive(commit, "rm -r data fast").await;
        for id in &ids.volumes {
            let result = node.delete(&volume_with(id)).await;
            assert_eq!(status_code(result), Code::Unavailable, "{commit}: {id}");
        }
    }
}

#[tokio::test]
async fn a_disk_with_a_lower_generation_than_its_stored_record_is_refused() {
    for commit in ["e495c4f", "cf7eca2"] {
        let script = r#"sed -i -E 's/"number":[0-9]+/"number":1/' data/generation"#;
        let (mut node, _) = start_with_archive(commit, script).await;
        let error = node.delete(&volume_with("node-1/raw-default")).await.unwrap_err();
        assert!(error.message().contains("is an old copy"), "{commit}: {error}");
    }
}

#[tokio::test]
async fn the_provisioners_state_files_move_from_the_default_pool_to_the_directory_of_the_socket() {
    const FILE: &str = "unfinished-volumes/pvc-3201acd0-3159-4598-91b2-bebe3d1775eb.json";
    let state = include_str!("../../csi-controllers/tests/unfinished-format-1.json");
    let (mut node, _) = start_with_archive("eb26483", "mkdir data/unfinished-volumes").await;
    node.kill();
    fs::write(node.data_dir.join(FILE), state).unwrap();
    // Without an API server, the provisioner cannot finish the volume and remove the file.
    let absent_api_server = ReservedPort::new();
    let server = format!("http://{}", absent_api_server.address());
    let kubeconfig = serde_json::json!({
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": server}}],
    });
    fs::write(node.path("kubeconfig"), kubeconfig.to_string()).unwrap();
    node.restart_with(&["--controllers=provisioner", "--kubeconfig", &node.path("kubeconfig")]);
    node.wait_until_ready().await;
    assert_eq!(fs::read_to_string(node.path(FILE)).unwrap(), state);
    assert!(!node.data_dir.join(FILE).exists());
}
