//! Tests that the driver thaws each filesystem that it has frozen, and no other filesystem.

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

/// Creates and stages a thin volume, and returns the volume and its mount point.
async fn create_staged_volume(node: &mut TestNode, fs_type: &str) -> (Volume, String) {
    let parameters = [("thin".to_owned(), "true".to_owned())].into();
    let request = CreateVolumeRequest {
        parameters,
        ..create_request(fs_type, MIB, mount_capability(fs_type))
    };
    let volume = node.create(request).await.unwrap();
    node.stage(&volume, mount_capability(fs_type)).await.unwrap();
    let path = node.staging_path(&volume);
    (volume, path)
}

/// Thaws the filesystem at a path, and returns whether that filesystem was frozen.
fn thaw(path: &str) -> bool {
    command("fsfreeze").args(["--unfreeze", path]).output().unwrap().status.success()
}

/// Waits until a restarted driver has thawed all volumes that the killed driver may have left
/// frozen. The default pool's directory `freezes` is then empty.
fn wait_for_recovery(node: &TestNode) {
    let notes = node.data_dir.join("freezes");
    wait_for("the driver recovers", || notes.read_dir().unwrap().next().is_none());
}

#[tokio::test]
#[ignore = "needs root"]
async fn cloning_a_volume_that_a_backup_tool_has_frozen_succeeds_and_leaves_it_frozen() {
    let mut node = TestNode::start().await;
    for fs_type in ["ext4", "xfs"] {
        let (volume, path) = create_staged_volume(&mut node, fs_type).await;
        fs::write(format!("{path}/file"), "text").unwrap();
        run("fsfreeze", &["--freeze", &path]);
        let request = CreateVolumeRequest {
            volume_content_source: from_volume(&volume.volume_id),
            parameters: [("thin".to_owned(), "true".to_owned())].into(),
            ..create_request(&format!("{fs_type}-copy"), MIB, mount_capability(""))
        };
        let copy = node.create(request).await.unwrap();
        assert!(thaw(&path));
        node.stage(&copy, mount_capability("")).await.unwrap();
        assert!(Path::new(&node.staging_path(&copy)).join("file").exists());
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn after_a_crash_during_a_snapshot_the_driver_unfreezes_the_volume_unless_another_program_froze_it()
 {
    let mut node = TestNode::start().await;
    let real = format!("{} \"$@\"", run("which", &["fsfreeze"]).trim());
    let kill = "kill -KILL $PPID";
    let steps = [
        (format!("{kill}; exit"), &[false, true][..]),
        (format!("{real}; {kill}"), &[false, true]),
        // The kernel finishes the freeze when the next driver is already running.
        (
            format!("{kill}; until test -e {}; do sleep 0.01; done; {real}", node.path("go")),
            &[false],
        ),
        (format!("test $1 = --freeze && exec {real}; {kill}"), &[false]),
    ];
    for fs_type in ["ext4", "xfs"] {
        let (volume, path) = create_staged_volume(&mut node, fs_type).await;
        // After one freeze, the filesystem is idle. An idle XFS writes nothing when it is frozen.
        run("fsfreeze", &["--freeze", &path]);
        assert!(thaw(&path));
        for (script, has_hooks) in &steps {
            for &has_hook in *has_hooks {
                if has_hook {
                    run("fsfreeze", &["--freeze", &path]);
                }
                node.replace_tool("fsfreeze", script);
                node.snapshot(&volume, "snapshot").await.unwrap_err();
                node.driver.wait().unwrap();
                node.restore_tool("fsfreeze");
                let old = Pid::from_child(&node.driver);
                node.restart();
                node.wait_until_ready().await;
                fs::write(node.path("go"), "").unwrap();
                while waitpgid(old, WaitOptions::empty()).is_ok() {}
                wait_for_recovery(&node);
                assert_eq!(thaw(&path), has_hook, "{fs_type}: {script}");
                fs::remove_file(node.path("go")).unwrap();
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn startup_does_not_thaw_a_volume_that_another_program_has_frozen() {
    let mut node = TestNode::start().await;
    let (_, path) = create_staged_volume(&mut node, "ext4").await;
    node.kill();
    run("fsfreeze", &["--freeze", &path]);
    fs::write(node.data_dir.join("snapshots/.monday.img.new"), "").unwrap();
    node.restart();
    node.wait_until_ready().await;
    wait_for_recovery(&node);
    assert!(thaw(&path));
}

#[tokio::test]
#[ignore = "needs root"]
async fn create_snapshot_returns_aborted_if_the_source_volume_is_written_while_its_data_is_copied()
{
    let mut node = TestNode::with_disk("ext4", "512M").await;
    let volume =
        node.create(create_request("pvc-1", 128 * MIB, mount_capability(""))).await.unwrap();
    node.stage(&volume, mount_capability("")).await.unwrap();
    let file = File::create(format!("{}/file", node.staging_path(&volume))).unwrap();
    file.write_all_at(&vec![1; 64 << 20], 0).and_then(|()| file.sync_all()).unwrap();
    // The freeze has no effect, as if a backup hook thawed the filesystem at once.
    node.replace_tool("fsfreeze", "true");
    let is_done = Arc::new(AtomicBool::new(false));
    let writer = thread::spawn({
        let is_done = Arc::clone(&is_done);
        move || {
            while !is_done.load(Ordering::Relaxed) {
                file.write_all_at(b"new", 0).and_then(|()| file.sync_data()).unwrap();
            }
        }
    });
    let start = Instant::now();
    let error = loop {
        assert!(start.elapsed() < TIMEOUT, "no copy fails");
        match node.snapshot(&volume, "snapshot").await {
            // The writer thread may not have run during the copy.
            Ok(snapshot) => node.delete_snapshot(&snapshot).await.unwrap(),
            Err(error) => break error,
        }
    };
    is_done.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    assert!(error.message().contains("was written during the copy"), "{error}");
    assert_eq!((error.code(), node.files().len()), (Code::Aborted, 2));
}

#[tokio::test]
#[ignore = "needs root"]
async fn create_snapshot_unfreezes_the_source_volume_even_if_the_disk_fails_during_the_snapshot() {
    let mut node = TestNode::with_disk("xfs", "512M").await;
    let (volume, staging_path) = create_staged_volume(&mut node, "ext4").await;
    let real = format!("{} \"$@\"", run("which", &["fsfreeze"]).trim());
    // From then on, XFS returns EIO even for the files in the kernel's cache.
    let fail = format!("xfs_io -x -c shutdown {}", path_str(&node.data_dir));
    node.replace_tool("fsfreeze", &format!("test $1 = --freeze || exec {real}; {real}; {fail}"));
    node.snapshot(&volume, "snapshot").await.unwrap_err();
    assert!(!thaw(&staging_path));
}

/// Checks that discards do not count as writes during a copy. An ext4 continues to send discards
/// while it is frozen.
#[tokio::test]
#[ignore = "needs root"]
async fn a_snapshot_of_a_thin_volume_succeeds_right_after_many_files_in_the_volume_were_deleted() {
    let mut node = TestNode::with_disk("ext4", "256M").await;
    let (volume, path) = create_staged_volume(&mut node, "ext4").await;
    let file = |number| format!("{path}/{number}");
    for number in 0..2000 {
        fs::write(file(number), "text").unwrap();
    }
    run("sync", &["--file-system", &path]);
    for number in (0..2000).step_by(2) {
        fs::remove_file(file(number)).unwrap();
    }
    node.snapshot(&volume, "snapshot").await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_second_sigterm_while_a_volume_is_frozen_for_a_snapshot_unfreezes_the_volume() {
    let mut node = TestNode::start().await;
    let (volume, path) = create_staged_volume(&mut node, "ext4").await;
    let real = format!("{} \"$@\"", run("which", &["fsfreeze"]).trim());
    // The second signal ends the wait for the call, and the freeze is complete only after that.
    // The driver opens the image once more when it begins to thaw its volumes.
    let script = format!(
        r#"cd {}
        wait_for() {{ until "$@" || ! kill -0 $PPID; do sleep 0.01; done; }}
        if test $1 = --unfreeze; then {real} && touch thawed; exit; fi
        image_files() {{ ls -l /proc/$PPID/fd | grep -c volumes/ext4.img; }}
        is_thawing() {{ test $(image_files) -gt $before; }}
        before=$(image_files)
        kill -TERM $PPID; wait_for grep -q stopping csi.log
        kill -TERM $PPID; wait_for is_thawing
        {real}; wait_for test -e thawed"#,
        node.path("")
    );
    node.replace_tool("fsfreeze", &script);
    let _ = node.snapshot(&volume, "snapshot").await;
    node.driver.wait().unwrap();
    while waitpgid(Pid::from_child(&node.driver), WaitOptions::empty()).is_ok() {}
    assert!(!thaw(&path));
    assert!(node.log().contains("stopped by a second signal"));
    assert!(Path::new(&node.path("thawed")).exists());
}
