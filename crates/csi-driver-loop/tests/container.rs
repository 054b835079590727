//! Tests the driver as the chart starts it, with its own mount namespace and a read-only root
//! filesystem. The test process acts as the kubelet.

use rustix::fs::{StatVfsMountFlags, statvfs};

use super::*;

/// The `unshare` flags for a container that shares the host's PID namespace.
const WITH_HOST_PID: &str = "--mount";
/// The `unshare` flags for a container that has its own PID namespace.
const WITHOUT_HOST_PID: &str = "--mount --pid --fork --mount-proc";

/// Starts the driver in new Linux namespaces, as in a container. Mounts below the directory
/// `kubelet` propagate to the host. `namespaces` has the flags for `unshare`, and the shell script
/// `script` runs in the new namespaces before the driver starts.
async fn start_in_container(namespaces: &str, script: &str) -> TestNode {
    let temp_dir = temp_dir();
    let dir = path_str(temp_dir.path());
    let host = "mount --bind --make-private . $PWD; cd $PWD; mkdir kubelet other";
    let kubelet = "mount --bind --make-shared kubelet kubelet";
    run("sh", &["-ec", &format!("cd {dir}; {host}; {kubelet}")]);
    let read_only =
        "for dir in / /run; do ! mountpoint -q $dir || mount -n -o remount,bind,ro $dir; done";
    let inside = format!("cd {dir}; {script}; {read_only}; exec \"$@\"");
    let container =
        format!("exec unshare {namespaces} --propagation=unchanged sh -ec '{inside}' sh \"$@\"");
    fs::write(temp_dir.path().join("container"), container).unwrap();
    let data_dir = temp_dir.path().join("data");
    TestNode::start_in(temp_dir, data_dir).await
}

/// Returns which of the flags `ro`, `nosuid` and `noexec` the mount at a path has.
fn mount_flags(path: &str) -> StatVfsMountFlags {
    let all = StatVfsMountFlags::RDONLY | StatVfsMountFlags::NOSUID | StatVfsMountFlags::NOEXEC;
    statvfs(path).unwrap().f_flag & all
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_inside_a_container_makes_the_mount_flags_of_each_pod_take_effect_on_the_host()
{
    for namespaces in [WITH_HOST_PID, WITHOUT_HOST_PID] {
        let mut node = start_in_container(namespaces, "true").await;
        // `mount` tries to record the last two options in /run, which is read-only.
        let capability = || mount_capability_with_options("", "nosuid,_netdev,x-backup=daily");
        let volume = node.create(create_request("pvc-1", 32 * MIB, capability())).await.unwrap();
        let [writer, reader] = ["kubelet/writer", "kubelet/reader"].map(|pod| node.path(pod));
        node.stage(&volume, capability()).await.unwrap();
        node.publish(&volume, capability(), &reader, true).await.unwrap();
        // The second pod has other options, as if the PV was edited while the volume is staged.
        node.publish(&volume, mount_capability_with_options("", "noexec"), &writer, false)
            .await
            .unwrap();
        assert_eq!(mount_flags(&reader), StatVfsMountFlags::RDONLY | StatVfsMountFlags::NOSUID);
        assert_eq!(mount_flags(&writer), StatVfsMountFlags::NOEXEC | StatVfsMountFlags::NOSUID);

        // The read-only mount is writable on the host.
        run("mount", &["-o", "remount,bind,rw", &reader]);
        node.kill();
        node.restart();
        node.wait_until_ready().await;
        node.publish(&volume, capability(), &reader, true).await.unwrap();
        assert!(mount_flags(&reader).contains(StatVfsMountFlags::RDONLY));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_fails_if_the_mount_does_not_propagate_from_the_driver_container_to_the_host()
{
    for (namespaces, mistake) in [
        (WITH_HOST_PID, "mount --make-slave kubelet"),
        (WITHOUT_HOST_PID, "mount --make-private kubelet"),
        (WITH_HOST_PID, "mount --make-private kubelet; mount --bind --make-shared other kubelet"),
    ] {
        let mut node = start_in_container(namespaces, mistake).await;
        let volume =
            node.create(create_request("pvc-1", 32 * MIB, mount_capability(""))).await.unwrap();
        node.stage(&volume, mount_capability("")).await.unwrap();
        let target = node.path("kubelet/target");
        let error = node.publish(&volume, mount_capability(""), &target, false).await.unwrap_err();
        assert_eq!(error.code(), Code::FailedPrecondition, "{error}");
        assert!(error.message().contains("mountPropagation: Bidirectional"), "{error}");
        // Unstaging would fail if the target were still mounted.
        node.unstage(&volume).await.unwrap();
    }
}

/// Simulates Linux 4.19 with `strace`, which fails the newer system calls that csi-node uses.
#[tokio::test]
#[ignore = "needs root"]
async fn the_driver_logs_only_once_each_mount_check_that_an_old_kernel_does_not_support() {
    let calls = "openat2,fsopen,pidfd_open";
    let strace = format!("strace -f -o /dev/null -e trace={calls} -e inject={calls}:error=ENOSYS");
    let mut node = start_in_container(WITH_HOST_PID, &format!("set -- {strace} \"$@\"")).await;
    let capability = || mount_capability_with_options("ext4", "commit=7");
    let volume = node.create(create_request("pvc-1", 32 * MIB, capability())).await.unwrap();
    node.stage(&volume, capability()).await.unwrap();
    for pod in ["kubelet/first", "kubelet/second"].map(|pod| node.path(pod)) {
        node.publish(&volume, capability(), &pod, false).await.unwrap();
        node.unpublish(&volume, &pod).await.unwrap();
    }
    node.unstage(&volume).await.unwrap();
    let log = node.log();
    assert_eq!(log.matches("cannot check").count(), 1, "{log}");
    assert!(log.contains("cannot check the values of mount options"), "{log}");
}

/// Tests a restarted driver whose container has extra copies of the volume mounts. A hostPath
/// volume above the kubelet's directory creates such copies.
#[tokio::test]
#[ignore = "needs root"]
async fn unstage_and_delete_succeed_even_if_the_driver_container_has_duplicate_mounts_of_the_volume()
 {
    let hidden =
        "mount --rbind kubelet other; mount --make-rprivate kubelet; mount --move other kubelet";
    for copies in [hidden, "mount --rbind --make-rprivate kubelet other"] {
        let mut node = start_in_container(WITH_HOST_PID, copies).await;
        let target = node.path("kubelet/target");
        let volume =
            node.create(create_request("pvc-1", 32 * MIB, mount_capability(""))).await.unwrap();
        for round in 0..2 {
            node.stage(&volume, mount_capability("")).await.unwrap();
            node.publish(&volume, mount_capability(""), &target, false).await.unwrap();
            assert_eq!(Path::new(&target).join("0").exists(), round > 0);
            fs::write(format!("{target}/{round}"), "").unwrap();
            node.kill();
            node.restart();
            node.wait_until_ready().await;
            let snapshot = node.snapshot(&volume, "snapshot").await.unwrap();
            node.delete_snapshot(&snapshot).await.unwrap();
            node.unpublish(&volume, &target).await.unwrap();
            node.unstage(&volume).await.unwrap();
            assert!(!Path::new(&target).exists());
        }
        // The deletion would fail while any copy of a mount still used the loop device.
        node.delete(&volume).await.unwrap();
    }
}
