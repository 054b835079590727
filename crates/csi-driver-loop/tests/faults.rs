//! Tests failures that occur on real nodes. After each failure, pods can terminate, and can start
//! again with their data.

use std::io::{Seek, SeekFrom};

use super::*;

/// Creates a volume, writes the text "text" to a file in the volume, and unstages the volume.
async fn create_with_file(node: &mut TestNode, name: &str, fs_type: &str) -> Volume {
    let volume =
        node.create(create_request(name, 300 * MIB, mount_capability(fs_type))).await.unwrap();
    node.stage(&volume, mount_capability(fs_type)).await.unwrap();
    fs::write(format!("{}/file", node.staging_path(&volume)), "text").unwrap();
    node.unstage(&volume).await.unwrap();
    volume
}

/// Returns the content of the file named `file` in the root directory of a staged volume.
fn read_test_file(node: &TestNode, volume: &Volume) -> String {
    fs::read_to_string(format!("{}/file", node.staging_path(volume))).unwrap()
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_volume_can_be_unstaged_and_staged_again_after_a_forced_shutdown_of_its_xfs_filesystem() {
    let mut node = TestNode::start().await;
    let volume = create_with_file(&mut node, "pvc-1", "xfs").await;
    let target = node.path("target");
    node.stage(&volume, mount_capability("xfs")).await.unwrap();
    node.publish(&volume, mount_capability("xfs"), &target, false).await.unwrap();
    run("xfs_io", &["-x", "-c", "shutdown", &target]);
    node.unpublish(&volume, &target).await.unwrap();
    node.unstage(&volume).await.unwrap();
    assert_eq!(node.mounts(), [""; 0]);
    node.stage(&volume, mount_capability("xfs")).await.unwrap();
    assert_eq!(read_test_file(&node, &volume), "text");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_failed_node_stage_leaves_no_mount_and_no_loop_device() {
    let mut node = TestNode::start().await;
    let volume = create_with_file(&mut node, "pvc-1", "ext4").await;
    node.replace_tool("mount", "echo no >&2; exit 1");
    assert_eq!(status_code(node.stage(&volume, mount_capability("")).await), Code::Internal);
    assert!(node.mounts().is_empty() && node.devices().is_empty());
    node.delete(&volume).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_volume_can_still_be_staged_after_its_filesystem_fails_to_grow() {
    let mut node = TestNode::start().await;
    let volume = create_with_file(&mut node, "pvc-1", "ext4").await;
    node.stage(&volume, mount_capability("")).await.unwrap();
    node.replace_tool("resize2fs", "echo Permission denied to resize filesystem >&2; exit 1");
    let staged = node.staging_path(&volume);
    // The kubelet continues to mount a volume only if its expansion fails with this code.
    for size in [400 * MIB, 1 << 60] {
        assert_eq!(
            status_code(node.expand(&volume, &staged, size).await),
            Code::FailedPrecondition
        );
    }
    node.unstage(&volume).await.unwrap();
    node.stage(&volume, mount_capability("")).await.unwrap();
    assert_eq!(read_test_file(&node, &volume), "text");
    assert!(node.log().contains("Permission denied to resize"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn retrying_node_stage_finishes_growing_the_filesystem_of_a_clone_after_resize2fs_was_killed()
{
    let mut node = TestNode::start().await;
    let source =
        node.create(create_request("source", 16 * MIB, mount_capability(""))).await.unwrap();
    node.stage(&source, mount_capability("")).await.unwrap();
    fs::write(format!("{}/file", node.staging_path(&source)), "text").unwrap();
    node.unstage(&source).await.unwrap();
    let real = run("which", &["resize2fs"]);
    // Only the offline resize has -f.
    let refuse = "test $1 = -f || { echo Permission denied to resize filesystem >&2; exit 1; }";
    let resize = format!("{} \"$@\"", real.trim());

    // resize2fs writes blocks with pwrite64, and the superblock in several parts with write.
    for (call, step) in [("pwrite64", 3), ("write", 1)] {
        for number in (1..).step_by(step) {
            let request = CreateVolumeRequest {
                volume_content_source: from_volume(&source.volume_id),
                ..create_request("clone", 160 * MIB, mount_capability(""))
            };
            let clone = node.create(request).await.unwrap();
            let strace = format!("strace -o /dev/null -e inject={call}:signal=KILL:when={number}");
            node.replace_tool(
                "resize2fs",
                &format!("{refuse}\n{strace} {resize} || kill -9 $PPID"),
            );
            let was_killed = node.stage(&clone, mount_capability("")).await.is_err();
            if was_killed {
                node.kill();
                node.wrap_tool("resize2fs", &format!("{refuse}\n{resize}"));
                node.restart();
                node.wait_until_ready().await;
                if number == 1 {
                    // This e2fsck reports a read error. With -y, it would overwrite that block.
                    node.replace_tool(
                        "e2fsck",
                        "test $2 = -n && echo Error reading block 7; exit 4",
                    );
                    assert_eq!(
                        status_code(node.stage(&clone, mount_capability("")).await),
                        Code::Unavailable
                    );
                    node.restore_tool("e2fsck");
                }
                node.stage(&clone, mount_capability("")).await.unwrap();
            }
            assert_eq!(read_test_file(&node, &clone), "text");
            let size = rustix::fs::statvfs(node.staging_path(&clone)).unwrap();
            assert!(size.f_blocks * size.f_frsize > 128 << 20, "{call} {number}: {}", node.log());
            node.unstage(&clone).await.unwrap();
            run("e2fsck", &["-f", "-n", path_str(&node.image(&clone))]);
            node.delete(&clone).await.unwrap();
            if !was_killed {
                assert!(number > 1, "nothing was killed");
                break;
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_repairs_minor_filesystem_damage_and_returns_a_data_loss_error_for_severe_damage()
 {
    let mut node = TestNode::start().await;
    let volume = create_with_file(&mut node, "pvc-1", "ext4").await;
    let image = node.data_dir.join("volumes/pvc-1.img");
    // The superblock gets a wrong number of free blocks, and the flag that it has errors.
    run("debugfs", &["-w", "-R", "set_super_value free_blocks_count 1", path_str(&image)]);
    run("debugfs", &["-w", "-R", "set_super_value state 2", path_str(&image)]);
    node.stage(&volume, mount_capability("")).await.unwrap();
    assert_eq!(read_test_file(&node, &volume), "text");
    node.unstage(&volume).await.unwrap();
    run("e2fsck", &["-f", "-n", path_str(&image)]);

    // The root directory is gone.
    run("debugfs", &["-w", "-R", "clri <2>", path_str(&image)]);
    run("debugfs", &["-w", "-R", "set_super_value state 2", path_str(&image)]);
    let error = node.stage(&volume, mount_capability("")).await.unwrap_err();
    assert_eq!(error.code(), Code::DataLoss, "{error}");
    assert!(node.mounts().is_empty() && node.devices().is_empty());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_snapshot_of_a_raw_block_volume_that_its_user_formatted_can_be_restored_as_a_filesystem_volume()
 {
    let mut node = TestNode::start().await;
    // These filesystems have sectors of 512 bytes or blocks of 1024 bytes.
    for (name, fs_type) in [("xfs", "xfs"), ("ext4", "ext4"), ("other", "xfs")] {
        let volume =
            node.create(create_request(name, 300 * MIB, block_capability())).await.unwrap();
        let image = node.data_dir.join(format!("volumes/{name}.img"));
        run(&format!("mkfs.{fs_type}"), &["-q", path_str(&image)]);
        finish_restore(&image);
        let snapshot = node.snapshot(&volume, name).await.unwrap();
        // The StorageClass may name another filesystem than the volume contains.
        let capability = || mount_capability(if name == "other" { "ext4" } else { fs_type });
        let request = CreateVolumeRequest {
            volume_content_source: from_snapshot(&snapshot),
            ..create_request(&format!("{name}-restored"), 300 * MIB, capability())
        };
        let restored = node.create(request).await.unwrap();
        node.stage(&restored, capability()).await.unwrap();
        node.unstage(&restored).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_of_a_read_write_once_pod_volume_succeeds_even_if_propagation_duplicates_its_mounts()
 {
    let mut node = TestNode::start().await;
    let temp_dir = path_str(node.temp_dir.path()).to_owned();
    let second = node.path("second");
    fs::create_dir(&second).unwrap();
    run("mount", &["--bind", &temp_dir, &temp_dir]);
    run("mount", &["--make-shared", &temp_dir]);
    run("mount", &["--bind", &temp_dir, &second]);
    for capability in [mount_capability(""), block_capability()] {
        let capability = || VolumeCapability {
            access_mode: Some(AccessMode { mode: Mode::SingleNodeSingleWriter.into() }),
            ..capability.clone()
        };
        let volume = node.create(create_request("pvc-1", 32 * MIB, capability())).await.unwrap();
        let target = node.path("target");
        let other = node.path("other");
        node.stage(&volume, capability()).await.unwrap();
        node.publish(&volume, capability(), &target, false).await.unwrap();
        assert!(node.mounts().contains(&format!("{second}/target")));
        let refused = node.publish(&volume, capability(), &other, false).await;
        assert_eq!(status_code(refused), Code::FailedPrecondition);
        node.unpublish(&volume, &target).await.unwrap();
        node.unstage(&volume).await.unwrap();
        node.delete(&volume).await.unwrap();
    }
}

// This test fails on Linux 5.10, whose full Btrfs refuses writes even without copy-on-write.
#[tokio::test]
#[ignore = "needs root"]
async fn overwriting_data_in_a_preallocated_volume_succeeds_even_if_its_btrfs_disk_is_full() {
    let mut node = TestNode::with_disk("btrfs", "1200M").await;
    let volume = create_with_file(&mut node, "pvc-1", "ext4").await;
    node.stage(&volume, mount_capability("")).await.unwrap();
    let file = format!("{}/large", node.staging_path(&volume));
    let write = |byte: u8| {
        fs::write(&file, vec![byte; 200 << 20]).unwrap();
        File::open(&file).unwrap().sync_all().unwrap();
    };
    write(1);
    let other = node.data_dir.join("other");
    let mut other = File::create(other).unwrap();
    // Allocating fills the disk faster than writing.
    for size in (0..64).map(|step| step << 24) {
        let _ = rustix::fs::fallocate(&other, rustix::fs::FallocateFlags::empty(), size, 1 << 24);
    }
    other.seek(SeekFrom::End(0)).unwrap();
    std::io::copy(&mut std::io::repeat(0), &mut other).unwrap_err();
    let _ = other.sync_all();
    write(2);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_snapshot_on_btrfs_shares_blocks_with_its_volume() {
    let mut node = TestNode::with_disk("btrfs", "1200M").await;
    let volume = create_with_file(&mut node, "pvc-1", "ext4").await;
    node.stage(&volume, mount_capability("")).await.unwrap();
    node.snapshot(&volume, "snapshot-1").await.unwrap();
    let image = node.data_dir.join("snapshots/snapshot-1.img");
    assert!(run("filefrag", &["-v", path_str(&image)]).contains("shared"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pod_sees_its_volume_even_if_another_filesystem_was_mounted_at_the_staging_and_target_paths()
 {
    let mut node = TestNode::start().await;
    let volume = create_with_file(&mut node, "pvc-1", "ext4").await;
    let staged = node.staging_path(&volume);
    let target = node.path("target");
    fs::create_dir_all(&target).unwrap();
    for path in [&staged, &target] {
        run("mount", &["-t", "tmpfs", "tmpfs", path]);
    }
    node.stage(&volume, mount_capability("")).await.unwrap();
    node.publish(&volume, mount_capability(""), &target, false).await.unwrap();
    assert_eq!(fs::read_to_string(format!("{target}/file")).unwrap(), "text");
}

/// Fills a raw block volume and then mounts it as a filesystem, as Velero's block mover does.
#[tokio::test]
#[ignore = "needs root"]
async fn a_raw_block_volume_can_be_staged_as_a_filesystem_after_its_user_formats_it() {
    let mut node = TestNode::with_disk("ext4", "256M").await;
    let volume = node.create(create_request("pvc-1", 32 * MIB, block_capability())).await.unwrap();
    assert_eq!(
        status_code(node.stage(&volume, mount_capability("")).await),
        Code::FailedPrecondition
    );
    node.stage(&volume, block_capability()).await.unwrap();
    run("mkfs.ext4", &["-q", &node.device(&volume)]);
    assert_eq!(
        status_code(node.stage(&volume, mount_capability("")).await),
        Code::FailedPrecondition
    );
    node.unstage(&volume).await.unwrap();

    node.stage(&volume, mount_capability("")).await.unwrap();
    fs::write(format!("{}/file", node.staging_path(&volume)), "text").unwrap();
    let request = CreateVolumeRequest {
        volume_content_source: from_volume(&volume.volume_id),
        ..create_request("pvc-2", 32 * MIB, mount_capability(""))
    };
    let copy = node.create(request).await.unwrap();
    node.stage(&copy, mount_capability("")).await.unwrap();
    assert_eq!(read_test_file(&node, &copy), "text");

    // Only a volume that was created as a raw block volume can be staged as a raw block volume.
    for (volume, expected) in [(volume, Code::Ok), (copy, Code::FailedPrecondition)] {
        node.unstage(&volume).await.unwrap();
        assert_eq!(status_code(node.stage(&volume, block_capability()).await), expected);
    }
}
