//! Tests the Node service, which stages, publishes and expands volumes.

use std::os::unix::fs::FileTypeExt;

use super::*;

const GIB: i64 = 1 << 30;

/// Returns the byte usage that NodeGetVolumeStats reports for a volume.
async fn usage(node: &mut TestNode, volume: &Volume, path: &str) -> VolumeUsage {
    let request = NodeGetVolumeStatsRequest {
        volume_id: volume.volume_id.clone(),
        volume_path: path.into(),
        ..Default::default()
    };
    node.node_client.node_get_volume_stats(request).await.unwrap().into_inner().usage[0]
}

async fn capacity(node: &mut TestNode) -> i64 {
    let response = node.controller.get_capacity(GetCapacityRequest::default()).await;
    response.unwrap().into_inner().available_capacity
}

async fn expand(node: &mut TestNode, volume: &Volume, path: &str, size: i64) -> i64 {
    node.expand(volume, path, size).await.unwrap()
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_mounts_a_volume_of_the_requested_size_as_writable_or_read_only_as_requested()
{
    let mut node = TestNode::start().await;
    let volume = node.create(create_request("pvc-1", GIB, mount_capability(""))).await.unwrap();
    let target = node.path("pods/1/mount");
    let reader = node.path("pods/2/mount");
    assert_eq!(
        status_code(node.publish(&volume, mount_capability(""), &target, false).await),
        Code::FailedPrecondition
    );
    for _ in 0..2 {
        node.stage(&volume, mount_capability("")).await.unwrap();
        node.publish(&volume, mount_capability(""), &target, false).await.unwrap();
        node.publish(&volume, mount_capability(""), &reader, true).await.unwrap();
    }
    fs::write(format!("{target}/file"), "text").unwrap();
    assert_eq!(fs::read_to_string(format!("{reader}/file")).unwrap(), "text");
    assert_eq!(
        fs::write(format!("{reader}/file"), "").unwrap_err().kind(),
        std::io::ErrorKind::ReadOnlyFilesystem
    );
    let available = usage(&mut node, &volume, &target).await.available;
    assert!(available > GIB * 94 / 100 && available < GIB, "{available}");
    // Kubernetes may try to delete a volume while a pod still uses it.
    assert_eq!(status_code(node.delete(&volume).await), Code::FailedPrecondition);

    for _ in 0..2 {
        node.unpublish(&volume, &reader).await.unwrap();
        node.unpublish(&volume, &target).await.unwrap();
        node.unstage(&volume).await.unwrap();
    }
    assert!(!Path::new(&target).exists());
    node.delete(&volume).await.unwrap();
    assert!(node.mounts().is_empty() && node.devices().is_empty() && node.files().is_empty());
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_of_a_read_write_once_pod_volume_fails_for_a_second_pod() {
    let mut node = TestNode::start().await;
    for capability in [mount_capability(""), block_capability()] {
        let capability = || VolumeCapability {
            access_mode: Some(AccessMode { mode: Mode::SingleNodeSingleWriter.into() }),
            ..capability.clone()
        };
        let volume = node.create(create_request("pvc-1", 32 * MIB, capability())).await.unwrap();
        let first = node.path("first");
        let second = node.path("second");
        node.stage(&volume, capability()).await.unwrap();
        for (target, expected) in
            [(&first, Code::Ok), (&first, Code::Ok), (&second, Code::FailedPrecondition)]
        {
            assert_eq!(
                status_code(node.publish(&volume, capability(), target, false).await),
                expected
            );
        }
        node.unpublish(&volume, &first).await.unwrap();
        node.unstage(&volume).await.unwrap();
        node.delete(&volume).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_raw_block_volume_is_published_as_a_block_device_and_can_be_expanded() {
    let mut node = TestNode::start().await;
    let volume = node.create(create_request("pvc-1", 8 * MIB, block_capability())).await.unwrap();
    let target = node.path("pods/1/device");
    fs::create_dir_all(Path::new(&target).parent().unwrap()).unwrap();
    node.stage(&volume, block_capability()).await.unwrap();
    node.publish(&volume, block_capability(), &target, false).await.unwrap();
    assert!(fs::metadata(&target).unwrap().file_type().is_block_device());
    assert_eq!(usage(&mut node, &volume, &target).await.total, 8 * MIB);

    assert_eq!(expand(&mut node, &volume, &target, 16 * MIB).await, 16 * MIB);
    assert_eq!(run("blockdev", &["--getsize64", &target]).trim(), (16 * MIB).to_string());

    node.unpublish(&volume, &target).await.unwrap();
    node.unstage(&volume).await.unwrap();
    node.delete(&volume).await.unwrap();
    assert!(node.devices().is_empty());
}

/// Expands, snapshots and restores an XFS volume while it is mounted. The volume is not ext4,
/// because resizing a mounted ext4 needs CAP_SYS_RESOURCE, which root may lack.
#[tokio::test]
#[ignore = "needs root"]
async fn a_mounted_volume_can_be_expanded_and_snapshotted() {
    for disk in ["ext4", "xfs"] {
        let mut node = TestNode::with_disk(disk, "4G").await;
        let capability = || mount_capability("xfs");
        let volume = node.create(create_request("pvc-1", 300 * MIB, capability())).await.unwrap();
        let target = node.path("target");
        node.stage(&volume, capability()).await.unwrap();
        node.publish(&volume, capability(), &target, false).await.unwrap();
        expand(&mut node, &volume, &target, 500 * MIB).await;
        assert!(usage(&mut node, &volume, &target).await.total > 400 * MIB);

        let before = capacity(&mut node).await;
        // The test does not sync these writes, because the driver has to flush them for the
        // snapshot.
        fs::write(format!("{target}/large"), vec![1; 32 << 20]).unwrap();
        fs::write(format!("{target}/file"), "text").unwrap();
        let snapshot = node.snapshot(&volume, "snapshot-1").await.unwrap();
        if disk == "xfs" {
            // The snapshot has taken no space, but the volume now reserves its size.
            let reserved = before - capacity(&mut node).await;
            assert!((490 * MIB..540 * MIB).contains(&reserved), "{reserved}");
        }

        fs::write(format!("{target}/file"), "changed").unwrap();
        let request = CreateVolumeRequest {
            volume_content_source: from_snapshot(&snapshot),
            ..create_request("pvc-2", 600 * MIB, capability())
        };
        let copy = node.create(request).await.unwrap();
        node.stage(&copy, capability()).await.unwrap();
        let staged = node.staging_path(&copy);
        assert_eq!(fs::read_to_string(format!("{staged}/file")).unwrap(), "text");
        assert!(usage(&mut node, &copy, &staged).await.total > 500 * MIB);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn creating_a_volume_larger_than_the_free_disk_space_fails_and_leaves_no_files() {
    let mut node = TestNode::with_disk("ext4", "64M").await;
    node.create(create_request("pvc-1", 32 * MIB, mount_capability(""))).await.unwrap();
    assert_eq!(
        status_code(node.create(create_request("pvc-2", 32 * MIB, mount_capability(""))).await),
        Code::ResourceExhausted
    );
    assert_eq!(node.files().len(), 2);
}

/// Clones a mounted volume eight times at once. Each clone freezes the filesystem for a moment.
#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_clones_of_a_mounted_volume_succeed_and_do_not_leave_its_filesystem_frozen() {
    let mut node = TestNode::start().await;
    let volume =
        node.create(create_request("pvc-1", 32 * MIB, mount_capability(""))).await.unwrap();
    node.stage(&volume, mount_capability("")).await.unwrap();
    let file = format!("{}/file", node.staging_path(&volume));
    fs::write(&file, "text").unwrap();
    let mut copies = tokio::task::JoinSet::new();
    for number in 0..8 {
        let mut controller = node.controller.clone();
        let request = CreateVolumeRequest {
            volume_content_source: from_volume(&volume.volume_id),
            ..create_request(&format!("copy-{number}"), 32 * MIB, mount_capability(""))
        };
        copies.spawn(async move { controller.create_volume(request).await });
    }
    while let Some(copy) = copies.join_next().await {
        let copy = copy.unwrap().unwrap().into_inner().volume.unwrap();
        node.stage(&copy, mount_capability("")).await.unwrap();
        let file = format!("{}/file", node.staging_path(&copy));
        assert_eq!(fs::read_to_string(file).unwrap(), "text");
    }
    // This write hangs if the filesystem is still frozen.
    fs::write(&file, "changed").unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn create_volume_rejects_mount_options_that_would_fail_to_mount() {
    let mut node = TestNode::start().await;
    for (fs_type, options, expected) in [
        ("ext4", "data=writback", r#"option "data" "#),
        ("ext4", "noatime,commit=30,prjquota", r#"option "prjquota" on"#),
        ("xfs", "logbsize=300k", r#"option "logbsize" on"#),
        ("xfs", "norecovery", r#"option "norecovery" for xfs needs ro"#),
    ] {
        let request =
            create_request("pvc-1", 300 * MIB, mount_capability_with_options(fs_type, options));
        let error = node.create(request).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{error}");
        assert!(error.message().contains(expected), "{error}");
    }
    assert!(node.files().is_empty() && node.mounts().is_empty());
    wait_for("the kernel detaches the sample", || node.devices().is_empty());
    node.create(create_request(
        "pvc-1",
        32 * MIB,
        mount_capability_with_options("", "commit=30,discard"),
    ))
    .await
    .unwrap();
    assert!(node.log().contains("discard only works for thin volumes"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_unpublish_calls_for_one_volume_all_succeed() {
    let mut node = TestNode::start().await;
    let volume =
        node.create(create_request("pvc-1", 32 * MIB, mount_capability(""))).await.unwrap();
    node.stage(&volume, mount_capability("")).await.unwrap();
    let targets: Vec<_> = (0..30).map(|pod| node.path(&format!("pod-{pod}"))).collect();
    for target in &targets {
        node.publish(&volume, mount_capability(""), target, false).await.unwrap();
    }
    let mut calls = tokio::task::JoinSet::new();
    for target_path in targets {
        let mut client = node.node_client.clone();
        let volume_id = volume.volume_id.clone();
        let request = NodeUnpublishVolumeRequest { volume_id, target_path };
        calls.spawn(async move { status_code(client.node_unpublish_volume(request).await) });
    }
    assert_eq!(calls.join_all().await, [Code::Ok; 30]);
}

/// Checks that publishing and unpublishing a volume do not get slower with the number of volumes on
/// the node. The mount table and the list of loop devices grow with each volume.
#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_node_unpublish_and_volume_stats_do_not_scan_the_mount_table_or_all_loop_devices()
 {
    let mut node = TestNode::start().await;
    let volume =
        node.create(create_request("pvc-1", 32 * MIB, mount_capability(""))).await.unwrap();
    node.stage(&volume, mount_capability("")).await.unwrap();
    let target = node.path("target");
    let trace = node.path("trace");
    let mut strace = command("strace");
    strace.args(["-f", "-qq", "-e", "trace=%file", "-o", &trace]);
    let mut strace = strace.args(["-p", &node.driver.id().to_string()]).spawn().unwrap();
    wait_for("strace has attached to all threads", || {
        let threads = fs::read_dir(format!("/proc/{}/task", node.driver.id())).unwrap().flatten();
        let mut statuses =
            threads.flat_map(|thread| fs::read_to_string(thread.path().join("status")));
        statuses.all(|status| !status.contains("TracerPid:\t0"))
    });
    for readonly in [false, true] {
        node.publish(&volume, mount_capability(""), &target, readonly).await.unwrap();
        usage(&mut node, &volume, &target).await;
        node.unpublish(&volume, &target).await.unwrap();
    }
    run("sh", &["-c", &format!("kill {}", strace.id())]);
    strace.wait().unwrap();
    let trace = fs::read_to_string(trace).unwrap();
    assert!(trace.contains("umount2("), "{trace}");
    for list in ["mountinfo", "\"/sys/block\"", "execve"] {
        assert!(!trace.contains(list), "{list}: {trace}");
    }
}
