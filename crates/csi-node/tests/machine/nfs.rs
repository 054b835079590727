//! Tests volumes on the kernel's NFS server, which can replace their directories or stop
//! responding.

use std::io::ErrorKind;
use std::process::Stdio;
use std::sync::mpsc::{self, RecvTimeoutError};

use super::*;

/// An NFS server on the loopback interface that exports the directories `a` and `b`.
struct NfsServer {
    root: TempDir,
    mountd: Child,
}

impl NfsServer {
    fn start(options: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().display();
        // The tmpfs hides the exports of the host.
        sh(&format!(
            "modprobe -a nfsd nfsv4
            mountpoint -q /proc/fs/nfsd || mount -t nfsd nfsd /proc/fs/nfsd
            mkdir -p /var/lib/nfs; mount -t tmpfs tmpfs /var/lib/nfs; touch /var/lib/nfs/etab
            chmod 755 {path}; mkdir {path}/a {path}/b
            exportfs -i -o rw,fsid=0,no_subtree_check,{options} 127.0.0.1:{path}"
        ))
        .unwrap();
        let mut mountd = Command::new("rpc.mountd");
        // `rpc.mountd` complains that there is no rpcbind, which NFS 4 does not need.
        mountd.args(["--foreground", "-N3"]).stderr(Stdio::null());
        let server = Self { root, mountd: mountd.spawn().unwrap() };
        sh("rpc.nfsd -N3 --grace-time=10 --lease-time=10 2").unwrap();
        // Ending the grace period only saves time. No file can be opened during that period.
        let _ = fs::write("/proc/fs/nfsd/v4_end_grace", "Y");
        server
    }

    /// Runs a shell script in the exported directory of the server.
    fn sh(&self, script: &str) {
        sh(&format!("cd {}; {script}", self.root.path().display())).unwrap();
    }
}

impl Drop for NfsServer {
    fn drop(&mut self) {
        let _ = sh("ip link set lo up; rpc.nfsd 0; exportfs -ua");
        let _ = self.mountd.kill().and_then(|()| self.mountd.wait());
        let _ = unmount("/var/lib/nfs", UnmountFlags::DETACH);
    }
}

/// Runs `calls` while the loopback interface is down, so that the NFS server is unreachable.
///
/// If the calls hang for 30 seconds, the interface comes up again and the test fails.
async fn during_outage(calls: impl AsyncFnOnce()) {
    let (running, ended) = mpsc::channel::<()>();
    sh("ip link set lo down").unwrap();
    let network = thread::spawn(move || {
        let result = ended.recv_timeout(Duration::from_secs(30));
        sh("ip link set lo up").unwrap();
        result
    });
    calls().await;
    drop(running);
    let hung = network.join().unwrap() == Err(RecvTimeoutError::Timeout);
    assert!(!hung, "a call hung until the server was back");
}

/// Creates a node whose volume is this directory of the NFS server.
fn node_with_nfs_share(directory: &str) -> Node {
    let mut node = virtual_machine_node(|dir| {
        Source::mount("nfs", fs::read_to_string(dir.join("from")).unwrap())
    });
    fs::write(node.path("from"), format!("127.0.0.1:/{directory}")).unwrap();
    node.mode = Mode::MultiNodeMultiWriter;
    node
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn writable_nfs_volume_stays_writable_if_another_volume_of_the_same_export_is_read_only() {
    let server = NfsServer::start("no_root_squash");
    let writable = node_with_nfs_share("a");
    let mut read_only = node_with_nfs_share("b");
    read_only.mode = Mode::MultiNodeReaderOnly;
    read_only.start_pod("pod").await;
    writable.start_pod("pod").await;
    write_synced(&writable.path("pod/file"));
    assert!(writable.total_bytes("pod").await.unwrap() > 0);
    let refused_record = fs::write(read_only.path("pod/file"), "").unwrap_err();
    assert_eq!(refused_record.kind(), ErrorKind::ReadOnlyFilesystem);

    writable.publish("second", false).await.unwrap();
    writable.assert_data("second");
    writable.unpublish("second").await.unwrap();
    for node in [writable, read_only] {
        node.stop_pod("pod").await;
        assert!(node.mounts().is_empty());
    }
    server.sh("test -s a/file; test ! -e b/file");
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_publish_succeeds_on_an_nfs_directory_that_the_root_user_may_not_read() {
    let server = NfsServer::start("root_squash");
    server.sh("chown 1000:1000 a; chmod 700 a");
    let node = node_with_nfs_share("a");
    node.start_pod("pod").await;
    assert_eq!(fs::read_dir(node.path("pod")).unwrap_err().kind(), ErrorKind::PermissionDenied);
    node.total_bytes("pod").await.unwrap();
    node.stop_pod("pod").await;
    assert!(node.mounts().is_empty());
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_publish_mounts_the_new_nfs_directory_if_the_server_has_replaced_the_old_one() {
    let server = NfsServer::start("no_root_squash");
    let node = node_with_nfs_share("a");
    node.start_pod("old").await;
    server.sh("rmdir a; mkdir a");
    write_synced(&server.root.path().join("a/file"));
    retry(async || node.unpublish("old").await).await;
    retry(async || node.publish("new", false).await).await;
    node.assert_data("new");
    node.stop_pod("new").await;
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn unpublish_and_unstage_succeed_while_the_nfs_server_is_unreachable() {
    stop_pod_during_outage("", true).await;
}

/// Checks that a pod can stop while the NFS server is unreachable, even if the client has no cached
/// file attributes. That cache usually expires after a minute, and the option `actimeo=0` makes it
/// expire at once.
#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_unpublish_and_unstage_succeed_while_the_nfs_server_is_down_and_attribute_caching_is_off()
 {
    stop_pod_during_outage("actimeo=0", false).await;
}

/// Starts a pod on an NFS volume, and asserts that the pod can stop while the server is
/// unreachable. With `requests_stats`, a NodeGetVolumeStats call times out first.
async fn stop_pod_during_outage(options: &str, requests_stats: bool) {
    let _server = NfsServer::start("no_root_squash");
    let mut node = node_with_nfs_share("a");
    node.set_options(options);
    node.start_pod("pod").await;
    // The unmount will try to return the delegation that the client gets for this file.
    write_synced(&node.path("pod/file"));
    node.timeout = Duration::from_secs(3);
    during_outage(async || {
        if requests_stats {
            assert_fails(
                node.total_bytes("pod").await,
                Code::DeadlineExceeded,
                "has not responded",
            );
        }
        node.stop_pod("pod").await;
        assert!(node.mounts().is_empty());
    })
    .await;
}
