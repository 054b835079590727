//! Starts the driver as a process, and calls it as Kubernetes does. This file has the shared
//! helpers.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only inside test functions")]
#![allow(clippy::disallowed_methods, reason = "the tests look for files only on working disks")]

mod command_line;
mod container;
mod controller;
mod crash;
mod data_dir;
mod devices;
mod faults;
mod freeze;
#[cfg(feature = "virtual-machine")]
mod machine;
mod node;
mod pools;
mod space;
mod stored_data;

use std::env;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use csi_identity::proto::csi::v1::controller_client::ControllerClient;
use csi_identity::proto::csi::v1::node_client::NodeClient;
use csi_identity::proto::csi::v1::volume_capability::{
    AccessMode, AccessType, BlockVolume, MountVolume, access_mode::Mode,
};
use csi_identity::proto::csi::v1::*;
use csi_identity::{Client, Endpoint};
use grpc_socket::{Channel, ConnectOptions};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process_group, set_child_subreaper, waitpgid,
};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tonic::{Code, Status};

/// How long a test waits for the driver before the test fails.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The reason why the tests of a thick volume's holes cannot pass on Linux 5.10.
const OLD_KERNEL_HOLES: &str = "before Linux 5.19, a loop device punches holes in thick volumes";
const MIB: i64 = 1 << 20;
/// The file that has the name of a replaced program until the driver runs the replacement.
const UNUSED_TOOL_FILE: &str = "unused-tool";

/// A running driver in a temporary directory, with clients for its CSI services.
///
/// Dropping the value kills the driver, and removes its mounts, loop devices and files.
struct TestNode {
    temp_dir: TempDir,
    data_dir: PathBuf,
    driver: Child,
    controller: ControllerClient<Channel>,
    node_client: NodeClient<Channel>,
}

impl TestNode {
    /// Starts a driver whose default pool is a new directory, and waits until the driver is ready.
    async fn start() -> Self {
        let temp_dir = temp_dir();
        let data_dir = temp_dir.path().join("data");
        Self::start_in(temp_dir, data_dir).await
    }

    /// Starts a driver whose default pool is a new filesystem with the given type and size.
    async fn with_disk(fs_type: &str, size: &str) -> Self {
        let temp_dir = temp_dir();
        let image = temp_dir.path().join("disk.img");
        let disk = temp_dir.path().join("disk");
        mount_new_disk(fs_type, size, &image, &disk).await;
        Self::start_in(temp_dir, disk).await
    }

    /// Starts a driver with its socket in `temp_dir`, and waits until the driver is ready.
    async fn start_in(temp_dir: TempDir, data_dir: PathBuf) -> Self {
        let node = Self::spawn(temp_dir, data_dir, &[]);
        node.wait_until_ready().await;
        node
    }

    /// Starts a driver with its socket in `temp_dir`, and returns at once, without waiting for the
    /// driver to be ready.
    fn spawn(temp_dir: TempDir, data_dir: PathBuf, options: &[&str]) -> Self {
        let endpoint = Endpoint::from_path(temp_dir.path().join("csi.sock")).unwrap();
        let driver = spawn_driver(&endpoint, &data_dir, options);
        let channel =
            Channel::new(endpoint, &ConnectOptions { timeout: TIMEOUT, ..Default::default() });
        let controller = ControllerClient::new(channel.clone());
        let node_client = NodeClient::new(channel);
        Self { temp_dir, data_dir, driver, controller, node_client }
    }

    fn endpoint(&self) -> Endpoint {
        Endpoint::from_path(self.temp_dir.path().join("csi.sock")).unwrap()
    }

    async fn wait_until_ready(&self) {
        let client = Client::new(self.endpoint(), TIMEOUT);
        let start = Instant::now();
        let is_ready = async || {
            if has_loop_devices() {
                return matches!(client.probe().await, Ok(Some(true)));
            }
            // The Controller service starts after the pools have opened.
            let request = ControllerGetCapabilitiesRequest::default();
            self.controller.clone().controller_get_capabilities(request).await.is_ok()
        };
        while !is_ready().await {
            assert!(start.elapsed() < TIMEOUT, "the driver does not start");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Asserts that the driver passes the conformance checks. The rule that the driver becomes
    /// ready must fail if the machine has no loop devices.
    async fn assert_conforms(&self) {
        let mut report = csi_testkit::verify(self.endpoint()).await.unwrap();
        if !has_loop_devices() {
            let readiness = report.rows.iter().position(|row| row.rule.id == "CSI-ID-062");
            assert!(report.rows.remove(readiness.unwrap()).result.is_err());
        }
        report.assert_passed();
    }

    /// Kills the driver and all its child processes, as when its container stops, and waits until
    /// they have exited.
    fn kill(&mut self) {
        let group = Pid::from_child(&self.driver);
        let _ = kill_process_group(group, Signal::KILL);
        self.driver.wait().unwrap();
        while waitpgid(group, WaitOptions::empty()).is_ok() {}
    }

    /// Starts a new driver process on the same directories. The old process must have exited.
    fn restart(&mut self) {
        self.restart_with(&[]);
    }

    fn restart_with(&mut self, options: &[&str]) {
        self.driver = spawn_driver(&self.endpoint(), &self.data_dir, options);
    }

    /// Makes the driver run a shell script instead of the program `name`, such as `mount`. The
    /// test fails if the script never runs.
    fn replace_tool(&self, name: &str, script: &str) {
        let marker = self.path(UNUSED_TOOL_FILE);
        self.wrap_tool(name, &format!("rm -f {marker}\n{script}"));
        fs::write(marker, name).unwrap();
    }

    /// Panics if the last script of [`replace_tool`](Self::replace_tool) has not run.
    fn assert_replaced_tool_has_run(&self) {
        if let Ok(name) = fs::read_to_string(self.path(UNUSED_TOOL_FILE)) {
            panic!("the driver has not run the replacement of {name}");
        }
    }

    /// Replaces the program `name` with a shell script that does not have to run.
    fn wrap_tool(&self, name: &str, script: &str) {
        self.assert_replaced_tool_has_run();
        let bin_dir = self.temp_dir.path().join("bin");
        fs::create_dir_all(&bin_dir).unwrap();
        let tool = bin_dir.join(name);
        // If this process wrote the file, a child that another test forks could inherit the open
        // file, and the kernel would then refuse to execute the script.
        let write_script = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0"; chmod 755 "$0""#;
        run("sh", &["-ec", write_script, path_str(&tool), script]);
    }

    /// Makes the driver run the real program `name` again instead of a replacement script.
    fn restore_tool(&self, name: &str) {
        fs::remove_file(self.temp_dir.path().join("bin").join(name)).unwrap();
    }

    /// Returns everything that the driver has logged, across all restarts.
    fn log(&self) -> String {
        fs::read_to_string(self.path("csi.log")).unwrap()
    }

    /// Returns the absolute path of a file in the test's temporary directory.
    fn path(&self, name: &str) -> String {
        path_str(&self.temp_dir.path().join(name)).to_owned()
    }

    /// Returns the names of all files in the default pool's `volumes` and `snapshots` directories.
    fn files(&self) -> Vec<String> {
        let dirs = ["volumes", "snapshots"].map(|name| self.data_dir.join(name));
        let files = dirs.iter().flat_map(|dir| fs::read_dir(dir).unwrap());
        files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
    }

    /// Returns the loop devices that are attached to files in the test's temporary directory.
    ///
    /// The function reads sysfs instead of running `losetup`, so that cleanup works for any user.
    fn devices(&self) -> Vec<String> {
        let is_of_this_test = |device: &fs::DirEntry| {
            fs::read_to_string(device.path().join("loop/backing_file"))
                .is_ok_and(|image| image.contains(path_str(self.temp_dir.path())))
        };
        let devices =
            fs::read_dir("/sys/block").into_iter().flatten().flatten().filter(is_of_this_test);
        devices.map(|device| format!("/dev/{}", device.file_name().display())).collect()
    }

    /// Returns the path of the image file of a volume in the default pool.
    fn image(&self, volume: &Volume) -> PathBuf {
        self.data_dir.join(format!("volumes/{}.img", volume.volume_id.replace("node-1/", "")))
    }

    /// Returns the path of the loop device that a volume is attached to.
    fn device(&self, volume: &Volume) -> String {
        run("losetup", &["--noheadings", "-O", "NAME", "-j", path_str(&self.image(volume))])
            .trim()
            .into()
    }

    /// Returns all mount points in the test's temporary directory.
    fn mounts(&self) -> Vec<String> {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let points = mounts.lines().map(|mount| mount.split(' ').nth(4).unwrap());
        points
            .filter(|point| Path::new(point).starts_with(&self.temp_dir))
            .map(str::to_owned)
            .collect()
    }

    async fn create(&mut self, request: CreateVolumeRequest) -> Result<Volume, Status> {
        Ok(self.controller.create_volume(request).await?.into_inner().volume.unwrap())
    }

    async fn delete(&mut self, volume: &Volume) -> Result<(), Status> {
        let volume_id = volume.volume_id.clone();
        let request = DeleteVolumeRequest { volume_id, ..Default::default() };
        self.controller.delete_volume(request).await.map(drop)
    }

    async fn snapshot(&mut self, volume: &Volume, name: &str) -> Result<Snapshot, Status> {
        let request = CreateSnapshotRequest {
            name: name.into(),
            source_volume_id: volume.volume_id.clone(),
            ..Default::default()
        };
        Ok(self.controller.create_snapshot(request).await?.into_inner().snapshot.unwrap())
    }

    async fn delete_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Status> {
        let snapshot_id = snapshot.snapshot_id.clone();
        let request = DeleteSnapshotRequest { snapshot_id, ..Default::default() };
        self.controller.delete_snapshot(request).await.map(drop)
    }

    async fn stage(&mut self, volume: &Volume, capability: VolumeCapability) -> Result<(), Status> {
        let request = NodeStageVolumeRequest {
            volume_id: volume.volume_id.clone(),
            staging_target_path: self.staging_path(volume),
            volume_capability: Some(capability),
            ..Default::default()
        };
        self.node_client.node_stage_volume(request).await.map(drop)
    }

    /// Calls NodePublishVolume to mount a staged volume at the path `target`.
    async fn publish(
        &mut self,
        volume: &Volume,
        capability: VolumeCapability,
        target: &str,
        readonly: bool,
    ) -> Result<(), Status> {
        let request = NodePublishVolumeRequest {
            volume_id: volume.volume_id.clone(),
            staging_target_path: self.staging_path(volume),
            target_path: target.into(),
            volume_capability: Some(capability),
            readonly,
            ..Default::default()
        };
        self.node_client.node_publish_volume(request).await.map(drop)
    }

    async fn unpublish(&mut self, volume: &Volume, target: &str) -> Result<(), Status> {
        let request = NodeUnpublishVolumeRequest {
            volume_id: volume.volume_id.clone(),
            target_path: target.into(),
        };
        self.node_client.node_unpublish_volume(request).await.map(drop)
    }

    async fn unstage(&mut self, volume: &Volume) -> Result<(), Status> {
        let request = NodeUnstageVolumeRequest {
            volume_id: volume.volume_id.clone(),
            staging_target_path: self.staging_path(volume),
        };
        self.node_client.node_unstage_volume(request).await.map(drop)
    }

    async fn expand(&mut self, volume: &Volume, path: &str, size: i64) -> Result<i64, Status> {
        let request = NodeExpandVolumeRequest {
            volume_id: volume.volume_id.clone(),
            volume_path: path.into(),
            capacity_range: Some(CapacityRange { required_bytes: size, limit_bytes: 0 }),
            ..Default::default()
        };
        Ok(self.node_client.node_expand_volume(request).await?.into_inner().capacity_bytes)
    }

    fn staging_path(&self, volume: &Volume) -> String {
        self.path(&format!("kubelet/staging-{}", volume.volume_id.replace('/', "-")))
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        if thread::panicking() {
            let log = fs::read_to_string(self.path("csi.log")).unwrap_or_default();
            eprintln!(
                "the driver's last log:\n{}",
                &log[log.ceil_char_boundary(log.len().saturating_sub(5000))..]
            );
        }
        self.kill();
        // The devices are detached before the unmounts. After a lazy unmount, a device no longer
        // shows the temporary directory in the path of its image.
        for device in self.devices() {
            // The kernel detaches an autoclear device itself, and gives its number to another test.
            let autoclear_file = device.replace("/dev", "/sys/block") + "/loop/autoclear";
            if fs::read_to_string(autoclear_file).is_ok_and(|text| text.trim() == "0") {
                let _ = command("losetup").args(["--detach", &device]).status();
            }
        }
        for point in self.mounts().iter().rev() {
            // A frozen filesystem would keep its loop device attached.
            let _ = command("fsfreeze").args(["--unfreeze", point]).output();
            let _ = unmount(&**point, UnmountFlags::DETACH);
        }
        if !thread::panicking() {
            self.assert_replaced_tool_has_run();
        }
    }
}

/// Starts a driver process that appends its log to a file next to its socket.
///
/// If the socket's directory has a script named `container`, that script starts the driver.
fn spawn_driver(endpoint: &Endpoint, data_dir: &Path, options: &[&str]) -> Child {
    // The child processes of a killed driver become children of the test, which can wait for them.
    set_child_subreaper(Some(getpid())).unwrap();
    let temp_dir = endpoint.path().parent().unwrap();
    let log = File::options().create(true).append(true).open(endpoint.path().with_extension("log"));
    let container = Some(temp_dir.join("container")).filter(|script| script.exists());
    command("env")
        .args(container.iter().flat_map(|script| [Path::new("sh"), script]))
        .arg(env!("CARGO_BIN_EXE_csi-driver-loop"))
        .args(["--node-id", "node-1", "--endpoint", &endpoint.to_string(), "--data-dir"])
        .arg(data_dir)
        // The temporary directory may be nearly full, and on any filesystem.
        .args(["--keep-free", "0", "--allow-unsafe-filesystem"])
        .arg(format!("--probe-timeout={}s", TIMEOUT.as_secs()))
        .args(options)
        .env("PATH", format!("{}:{}", temp_dir.join("bin").display(), env::var("PATH").unwrap()))
        .stderr(log.unwrap())
        .process_group(0)
        .spawn()
        .unwrap()
}

/// A local port for a driver's HTTP endpoint, which the kernel does not give to another test.
struct ReservedPort(TcpSocket);

impl ReservedPort {
    fn new() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        Self(socket)
    }

    fn address(&self) -> String {
        self.0.local_addr().unwrap().to_string()
    }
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

/// Returns whether the machine has loop devices, which an unprivileged container lacks. Without
/// them, Probe never reports that the driver is ready, but the calls that need no root work.
fn has_loop_devices() -> bool {
    Path::new("/dev/loop-control").exists()
}

/// Creates a filesystem in the new file `image`, and mounts it at the new directory `dir`.
async fn mount_new_disk(fs_type: &str, size: &str, image: &Path, dir: &Path) {
    fs::create_dir(dir).unwrap();
    run("truncate", &["--size", size, path_str(image)]);
    if fs_type == "btrfs" {
        // mkfs.btrfs inspects all mounted loop devices, and fails if another test detaches one. So
        // it gets an empty mount table.
        let script = "mount -t tmpfs tmpfs /proc; mkdir /proc/self; \
                      touch /proc/mounts /proc/self/mounts; mkfs.btrfs -q $0";
        run("unshare", &["--mount", "--propagation=private", "sh", "-ec", script, path_str(image)]);
    } else {
        run(&format!("mkfs.{fs_type}"), &["-q", path_str(image)]);
    }
    let device = attach_loop_device(image).await;
    run("losetup", &["--direct-io=off", &device]);
    run("mount", &["-t", fs_type, &device, path_str(dir)]);
    // The device is in use, so the kernel detaches it only after the unmount.
    run("losetup", &["--detach", &device]);
}

/// Attaches a file to a free loop device, and returns the device's path.
///
/// `losetup --find` and `mount -o loop` fail if another test's driver replaces the free device at
/// that moment. The driver handles that race, so a separate driver stages the file as a volume.
async fn attach_loop_device(file: &Path) -> String {
    let temp_dir = temp_dir();
    let data_dir = temp_dir.path().join("data");
    let image = data_dir.join("volumes/disk.img");
    fs::create_dir_all(data_dir.join("volumes")).unwrap();
    fs::rename(file, &image).unwrap();
    fs::write(image.with_extension("json"), r#"{"fs": null, "thin": true}"#).unwrap();
    let mut node = TestNode::start_in(temp_dir, data_dir).await;
    let volume = Volume { volume_id: "node-1/disk".into(), ..Default::default() };
    node.stage(&volume, block_capability()).await.unwrap();
    node.kill();
    let device = node.devices().remove(0);
    fs::rename(image, file).unwrap();
    device
}

/// Runs a program, asserts that it succeeds, and returns its standard output.
fn run(program: &str, arguments: &[&str]) -> String {
    let output = command(program).args(arguments).output().unwrap();
    assert!(output.status.success(), "{program} {arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Polls `is_done` until it returns true. Panics with `description` after [`TIMEOUT`].
fn wait_for(description: &str, mut is_done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < TIMEOUT, "timed out: {description}");
        thread::sleep(Duration::from_millis(5));
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Returns a ReadWriteOnce volume capability with the given access type.
fn capability_with(access_type: AccessType) -> VolumeCapability {
    let access_mode = Some(AccessMode { mode: Mode::SingleNodeWriter.into() });
    VolumeCapability { access_type: Some(access_type), access_mode }
}

fn mount_capability(fs_type: &str) -> VolumeCapability {
    capability_with(AccessType::Mount(MountVolume {
        fs_type: fs_type.into(),
        ..Default::default()
    }))
}

fn mount_capability_with_options(fs_type: &str, options: &str) -> VolumeCapability {
    let fs_type = fs_type.into();
    let mount_flags = vec![options.into()];
    capability_with(AccessType::Mount(MountVolume { fs_type, mount_flags, ..Default::default() }))
}

fn block_capability() -> VolumeCapability {
    capability_with(AccessType::Block(BlockVolume {}))
}

fn create_request(name: &str, size: i64, capability: VolumeCapability) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: Some(CapacityRange { required_bytes: size, limit_bytes: 0 }),
        volume_capabilities: vec![capability],
        ..Default::default()
    }
}

/// Returns the content source for a CreateVolume request that restores a snapshot.
fn from_snapshot(snapshot: &Snapshot) -> Option<VolumeContentSource> {
    let snapshot_id = snapshot.snapshot_id.clone();
    let source = volume_content_source::SnapshotSource { snapshot_id };
    Some(VolumeContentSource { r#type: Some(volume_content_source::Type::Snapshot(source)) })
}

/// Returns the content source for a CreateVolume request that clones a volume.
fn from_volume(volume_id: &str) -> Option<VolumeContentSource> {
    let source = volume_content_source::VolumeSource { volume_id: volume_id.into() };
    Some(VolumeContentSource { r#type: Some(volume_content_source::Type::Volume(source)) })
}

/// Returns the gRPC status code of a call's result, which is `Code::Ok` for a success.
fn status_code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|error| error.code(), |_| Code::Ok)
}

/// Sets the modification time of an image that the test has written, as a backup tool does at the
/// end of a restore. Without this step, the driver waits 30 s for further writes.
fn finish_restore(image: &Path) {
    let file = File::open(image).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.set_modified(modified + Duration::from_nanos(1)).unwrap();
}
