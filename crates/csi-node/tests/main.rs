//! Tests the Node service on real devices and mounts, and defines the helpers that these tests
//! share.
//!
//! `interop/local/test_faults.py` tests the failures that need `strace`.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only inside test functions")]

mod daemons;
mod disks;
mod formatting;
mod growing;
mod health;
mod holders;
mod inline;
mod journal;
#[cfg(feature = "virtual-machine")]
mod machine;
mod options;
mod publishing;
mod sources;
mod stored_data;

use std::cell::RefCell;
use std::env;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Arc, Once};
use std::thread;
use std::time::{Duration, Instant};

use csi_identity::Mounts;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::volume_capability::{
    AccessMode, AccessType, BlockVolume, MountVolume,
};
use csi_identity::proto::csi::v1::*;
use csi_node::{Disk, NodeService, NodeVolume, Record, Source, Storage};
use parking_lot::Mutex;
use rustix::mount::{UnmountFlags, unmount};
use tempfile::TempDir;
use tonic::{Code, Status};

/// A shell command that shuts down the staged filesystem, as the kernel does after a fatal error.
const SHUTDOWN_COMMAND: &str = "xfs_io -x -c shutdown staging";
/// A shell command that makes the staged ext4 filesystem report an error.
const EXT4_ERROR_COMMAND: &str =
    "echo test >/sys/fs/ext4/$(basename $(readlink disk))/trigger_fs_error";
/// The ways to break a mounted filesystem: its type, its mount options, and the shell command that
/// breaks it.
const FILESYSTEM_FAILURES: [(&str, &str, &str); 3] = [
    ("xfs", "", SHUTDOWN_COMMAND),
    ("ext4", "", SHUTDOWN_COMMAND),
    ("ext4", "errors=remount-ro", EXT4_ERROR_COMMAND),
];

/// The limit for waits and calls that must succeed.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit of the service while a test makes something hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(3);

const FS_TYPES: [&str; 2] = ["ext4", "xfs"];

/// A simulated Kubernetes node with one volume. Each call uses a new `NodeService`, as after a
/// restart of the driver.
struct Node {
    /// The temporary directory that holds the disk image, the staging path and the targets of pods.
    dir: TempDir,
    storage: TestStorage,
    /// The filesystem type and mount options that requests carry, or `None` for a raw block volume.
    mount: Option<MountVolume>,
    mode: Mode,
    timeout: Duration,
    /// The paths of the loop devices that the test has attached. They are detached on drop.
    devices: Vec<String>,
}

/// A fake driver with one volume, whose ID is `volume`.
#[derive(Clone)]
struct TestStorage {
    dir: PathBuf,
    /// The function that builds the source of the volume from the directory of the test.
    source: fn(&Path) -> Source,
    /// Each value that the fake driver has stored for whether its disk ever had data, with the
    /// current value last. If the list is empty, reading the record fails.
    records: Arc<Mutex<Vec<Record>>>,
    /// A function that `record` calls first, with the directory of the test.
    before_lookup: fn(&Path),
    /// A value for which `set_record` returns an error, to simulate an outage of the backend. With
    /// `None`, `set_record` always succeeds.
    refused_record: Option<Record>,
    /// The number of times that the service has called `Storage::attach`.
    attach_count: Arc<Mutex<usize>>,
    /// The number of times that the service has called `Storage::release` to detach the volume.
    release_count: Arc<Mutex<usize>>,
    mkfs_options: &'static str,
}

#[tonic::async_trait]
impl Storage for TestStorage {
    async fn find(&self, id: &str) -> Result<Option<Source>, Status> {
        Ok((id == "volume").then(|| (self.source)(&self.dir)))
    }

    async fn attach(&self, _: &NodeVolume) -> Result<Source, Status> {
        *self.attach_count.lock() += 1;
        Ok((self.source)(&self.dir))
    }

    async fn release(&self, _: &str) -> Result<(), Status> {
        *self.release_count.lock() += 1;
        Ok(())
    }

    async fn record(&self, _: &NodeVolume) -> Result<Record, Status> {
        (self.before_lookup)(&self.dir);
        self.records.lock().last().copied().ok_or_else(|| Status::internal("the cloud is down"))
    }

    async fn set_record(&self, _: &NodeVolume, record: Record) -> Result<(), Status> {
        if self.refused_record == Some(record) {
            return Err(Status::internal("the cloud is down"));
        }
        self.records.lock().push(record);
        Ok(())
    }

    async fn mkfs_options(&self, _: &NodeVolume) -> Result<Vec<String>, Status> {
        Ok(self.mkfs_options.split_whitespace().map(str::to_owned).collect())
    }
}

impl Node {
    /// Creates a node whose volume is at the location that `source` returns. The fake driver
    /// reports the volume as blank, so it may be formatted.
    fn new(source: fn(&Path) -> Source) -> Self {
        start_logging();
        let temp_dir = temp_dir();
        let storage = TestStorage {
            dir: temp_dir.path().to_owned(),
            source,
            records: Arc::new(Mutex::new(vec![Record::Blank])),
            before_lookup: |_| {},
            refused_record: None,
            attach_count: Arc::default(),
            release_count: Arc::default(),
            mkfs_options: "",
        };
        Self {
            dir: temp_dir,
            storage,
            mount: Some(MountVolume::default()),
            mode: Mode::SingleNodeWriter,
            timeout: TIMEOUT,
            devices: Vec::new(),
        }
    }

    /// Creates a node whose volume is a blank loop device. The symlink `disk` points to the device,
    /// and the file `image` holds its content.
    fn with_blank_disk(fs_type: &str) -> Self {
        let mut node = Self::new(|dir| Disk::at(dir.join("disk")).serial("image").into());
        node.mount = Some(MountVolume { fs_type: fs_type.into(), ..MountVolume::default() });
        node.sh("truncate --size=300M image");
        node.attach_loop_device("image");
        node
    }

    /// Creates a node whose disk is formatted and contains the test data. The volume is not staged.
    async fn with_filled_disk(fs_type: &str) -> Self {
        let node = Self::with_blank_disk(fs_type);
        node.fill().await;
        node
    }

    /// Writes the test data to the volume through a pod, and then unstages the volume.
    async fn fill(&self) {
        self.start_pod("first").await;
        fs::write(self.path("first/file"), test_data()).unwrap();
        self.stop_pod("first").await;
    }

    /// Asserts that a new pod can read the test data, and that nothing stays mounted after that pod
    /// stops.
    async fn assert_intact(&self) {
        self.start_pod("last").await;
        self.assert_data("last");
        self.stop_pod("last").await;
        assert_eq!(self.mounts(), Vec::<PathBuf>::new());
    }

    /// Asserts that the mount of `pod` has the test data.
    fn assert_data(&self, pod: &str) {
        assert!(
            fs::read(self.path(pod).join("file")).unwrap() == test_data(),
            "the data has changed"
        );
    }

    /// Attaches a new loop device with these `losetup` arguments, and points the symlink `disk` to
    /// it.
    fn attach_loop_device(&mut self, arguments: &str) {
        let device = self.sh(&format!("rm -f disk; losetup --find --show {arguments}"));
        symlink(&device, self.path("disk")).unwrap();
        self.devices.push(device);
    }

    /// Returns the path of `name` in the node's temporary directory.
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn path_string(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// Runs a shell script in the node's directory, and returns its output. Panics if the script
    /// fails.
    fn sh(&self, script: &str) -> String {
        csi_node::run(command("sh").args(["-ec", script]).current_dir(&self.dir)).unwrap()
    }

    /// Returns the mount points in the node's directory, relative to that directory.
    fn mounts(&self) -> Vec<PathBuf> {
        let mounts = Mounts::read().unwrap();
        let points = mounts.iter().filter_map(|mount| mount.point.strip_prefix(&self.dir).ok());
        points.map(Path::to_owned).collect()
    }

    fn set_options(&mut self, options: &str) {
        self.mount.as_mut().unwrap().mount_flags = vec![options.into()];
    }

    fn service(&self) -> NodeService {
        NodeService::new(self.storage.clone()).time_limit(self.timeout)
    }

    fn capability(&self) -> Option<VolumeCapability> {
        let access =
            self.mount.clone().map_or(AccessType::Block(BlockVolume {}), AccessType::Mount);
        let access_mode = Some(AccessMode { mode: self.mode.into() });
        Some(VolumeCapability { access_type: Some(access), access_mode })
    }

    /// Stages the volume and publishes it for `pod`, as the kubelet does when a pod starts.
    async fn start_pod(&self, pod: &str) {
        self.stage().await.unwrap();
        self.publish(pod, false).await.unwrap();
    }

    /// Unpublishes the volume from `pod` and unstages it, as the kubelet does after the last pod.
    async fn stop_pod(&self, pod: &str) {
        self.unpublish(pod).await.unwrap();
        self.unstage().await.unwrap();
    }

    async fn stage(&self) -> Result<(), Status> {
        let request = NodeStageVolumeRequest {
            volume_id: "volume".into(),
            staging_target_path: self.path_string("staging"),
            volume_capability: self.capability(),
            ..Default::default()
        };
        self.service().stage(request).await
    }

    async fn publish(&self, pod: &str, readonly: bool) -> Result<(), Status> {
        let request = NodePublishVolumeRequest {
            volume_id: "volume".into(),
            staging_target_path: self.path_string("staging"),
            target_path: self.path_string(pod),
            volume_capability: self.capability(),
            readonly,
            ..Default::default()
        };
        self.service().publish(request).await
    }

    async fn unpublish(&self, pod: &str) -> Result<(), Status> {
        let volume_id = "volume".into();
        let target_path = self.path_string(pod);
        self.service().unpublish(NodeUnpublishVolumeRequest { volume_id, target_path }).await
    }

    async fn unstage(&self) -> Result<(), Status> {
        let volume_id = "volume".into();
        let staging_target_path = self.path_string("staging");
        self.service().unstage(NodeUnstageVolumeRequest { volume_id, staging_target_path }).await
    }

    async fn expand(&self, pod: &str, required_bytes: i64) -> Result<u64, Status> {
        let request = NodeExpandVolumeRequest {
            volume_id: "volume".into(),
            volume_path: self.path_string(pod),
            capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
            ..Default::default()
        };
        self.service().expand(request).await
    }

    /// Calls NodeGetVolumeHealth for `pod`, and returns each entry as `reason: message`.
    async fn health(&self, pod: &str) -> Vec<String> {
        let request = NodeGetVolumeHealthRequest {
            volume_id: "volume".into(),
            volume_publish_path: self.path_string(pod),
            staging_target_path: self.path_string("staging"),
        };
        let entries = self.service().health(request).await.health_statuses;
        entries.iter().map(|entry| format!("{}: {}", entry.reason, entry.message)).collect()
    }

    /// Returns the size of the volume that NodeGetVolumeStats reports for `pod`.
    async fn total_bytes(&self, pod: &str) -> Result<i64, Status> {
        let volume_id = "volume".into();
        let volume_path = self.path_string(pod);
        let request = NodeGetVolumeStatsRequest { volume_id, volume_path, ..Default::default() };
        Ok(self.service().stats(request).await?[0].total)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        for point in self.mounts().iter().rev() {
            let _ = unmount(self.dir.path().join(point), UnmountFlags::DETACH);
        }
        for device in &self.devices {
            let _ = command("losetup").args(["--detach", device]).status();
        }
    }
}

/// A child process that simulates an unrelated container, and is killed on drop.
struct Container(Child);

impl Container {
    /// Starts a process with a private copy of all mounts, like a container that mounts the host's
    /// root directory. Returns after the process has run `script`.
    fn start(node: &Node, script: &str) -> Self {
        let script = format!("{script}; exec sleep 600");
        let mut unshare = command("unshare");
        unshare.args(["--mount", "--propagation=private", "sh", "-ec", &script]);
        let container = Self(unshare.current_dir(&node.dir).spawn().unwrap());
        let name = format!("/proc/{}/comm", container.0.id());
        wait_for("the container starts", || fs::read(&name).unwrap() == b"sleep\n");
        container
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

thread_local!(static LOG: RefCell<Vec<u8>> = RefCell::default());

/// Returns and clears what the service has logged on this test's thread.
fn take_log() -> String {
    String::from_utf8(LOG.take()).unwrap()
}

/// Turns logging on for the process. This must precede all calls of the service, because `tracing`
/// caches whether a message is enabled.
fn start_logging() {
    static STARTED: Once = Once::new();
    struct Writer;
    impl io::Write for Writer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            LOG.with_borrow_mut(|log| log.write(bytes))
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    STARTED.call_once(|| tracing_subscriber::fmt().with_writer(|| Writer).with_ansi(false).init());
}

/// Creates a temporary directory whose path suits sockets, and needs no quoting in a script.
fn temp_dir() -> TempDir {
    /// The number of bytes that a test may add to `TMPDIR` for the path of a socket.
    const SOCKET_SUFFIX_LEN: usize = 80;
    tempfile::tempdir_in(grpc_socket::temp_dir(SOCKET_SUFFIX_LEN)).unwrap()
}

/// Returns a command that inherits no environment variable except `PATH`.
fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", env::var_os("PATH").unwrap());
    command
}

/// Returns 1 MiB of pseudo-random bytes, which are the same in every call.
fn test_data() -> Vec<u8> {
    let mut data = vec![0; 1 << 20];
    fastrand::Rng::with_seed(1).fill(&mut data);
    data
}

/// Asserts that `result` is an error with this code, and that its message contains `text`.
#[track_caller]
fn assert_fails<T>(result: Result<T, Status>, code: Code, text: &str) {
    let error = result.map(drop).unwrap_err();
    assert!(error.code() == code && error.message().contains(text), "{error}");
}

/// Polls until `is_done` returns true. Panics with `description` after [`TIMEOUT`].
fn wait_for(description: &str, is_done: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < TIMEOUT, "timed out: {description}");
        thread::sleep(Duration::from_millis(5));
    }
}
