//! Tests the Controller service with drivers whose volumes are in memory, and defines the helpers
//! that these tests share.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only inside test functions")]

mod capabilities;
mod creation;
mod detachment;
mod expansion;
mod memory_driver;
mod random;
mod remote;
mod slow_driver;
mod stale_state;

use std::collections::HashMap;
use std::future::pending;
use std::thread;
use std::time::Duration;

use csi_identity::proto::csi::v1::controller_client::ControllerClient;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::volume_capability::{
    AccessMode, AccessType, BlockVolume, MountVolume,
};
use csi_identity::proto::csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use csi_identity::proto::csi::v1::*;
use csi_identity::{Endpoint, Listener, Plugin};
use csi_volumes::{ControllerService, Kind};
use grpc_socket::Channel;
use tempfile::TempDir;
use tonic::{Code, Status};

use crate::memory_driver::{CreationFault, MemoryDriver};

const MIB: i64 = 1 << 20;

/// The most bytes that the path of a test's socket adds to the system's temporary directory.
const MAX_ADDED_PATH_LEN: usize = 100;

/// A Controller service for a [`MemoryDriver`] that runs on a Unix socket, together with a client
/// for it.
struct TestServer {
    driver: MemoryDriver,
    client: ControllerClient<Channel>,
    endpoint: Endpoint,
    _socket_dir: TempDir,
}

impl TestServer {
    /// Starts a server for disk volumes with all optional capabilities.
    async fn start() -> Self {
        Self::start_with(|plugin, driver| plugin.with(service_with_all_capabilities(driver))).await
    }

    /// Starts a server for the plugin that `build` returns. `build` gets an empty plugin and the
    /// driver.
    async fn start_with(build: impl FnOnce(Plugin, MemoryDriver) -> Plugin) -> Self {
        let driver = MemoryDriver::default();
        let socket_dir = temp_dir();
        let plugin = build(Plugin::new("disk.acme.io", "1.2.3").unwrap(), driver.clone());
        let endpoint = Endpoint::from_path(socket_dir.path().join("csi.sock")).unwrap();
        let listener = Listener::bind(&endpoint, &Default::default()).unwrap();
        tokio::spawn(plugin.serve(listener, pending()));
        let client = ControllerClient::new(Channel::new(endpoint.clone(), &Default::default()));
        Self { driver, client, endpoint, _socket_dir: socket_dir }
    }

    async fn create(&self, request: CreateVolumeRequest) -> Result<Volume, Status> {
        Ok(self.client.clone().create_volume(request).await?.into_inner().volume.unwrap())
    }

    async fn delete(&self, id: &str) -> Result<(), Status> {
        let request = DeleteVolumeRequest { volume_id: id.into(), ..Default::default() };
        self.client.clone().delete_volume(request).await.map(drop)
    }

    /// Calls CreateSnapshot with this name for the volume with the ID `volume`.
    async fn snapshot(&self, name: &str, volume: &str) -> Result<Snapshot, Status> {
        let name = name.into();
        let source_volume_id = volume.into();
        let request = CreateSnapshotRequest { name, source_volume_id, ..Default::default() };
        Ok(self.client.clone().create_snapshot(request).await?.into_inner().snapshot.unwrap())
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        if !thread::panicking() {
            self.driver.state().assert_faults_have_fired();
        }
    }
}

/// Creates a temporary directory whose path is short enough for sockets.
fn temp_dir() -> TempDir {
    tempfile::tempdir_in(grpc_socket::temp_dir(MAX_ADDED_PATH_LEN)).unwrap()
}

fn service_with_all_capabilities(driver: MemoryDriver) -> ControllerService<MemoryDriver> {
    let kind = Kind::disk(["ext4", "xfs"]).raw_block().multi_node().max_size(1 << 40);
    let service = ControllerService::new(driver, kind).expansion().clones().attachment();
    service.modification().capacity().volume_list().snapshot_list()
}

/// Returns a CreateVolume request for a 32 MiB ReadWriteOnce volume with the default filesystem.
fn create_request(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: at_least(32 * MIB),
        volume_capabilities: vec![capability("", Mode::SingleNodeWriter)],
        ..Default::default()
    }
}

/// Returns a capacity range that requires this many bytes, and has no upper limit.
fn at_least(required_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes, limit_bytes: 0 })
}

/// Returns a volume capability with this filesystem type and access mode. The type `raw` gives a
/// raw block volume.
fn capability(fs_type: &str, mode: Mode) -> VolumeCapability {
    let access = match fs_type {
        "raw" => AccessType::Block(BlockVolume {}),
        _ => AccessType::Mount(MountVolume { fs_type: fs_type.into(), ..Default::default() }),
    };
    let access_mode = Some(AccessMode { mode: mode.into() });
    VolumeCapability { access_type: Some(access), access_mode }
}

/// Returns the content source for a clone of the volume with this ID.
fn from_volume(id: &str) -> Option<VolumeContentSource> {
    Some(VolumeContentSource { r#type: Some(Type::Volume(VolumeSource { volume_id: id.into() })) })
}

/// Returns the content source for a restore of the snapshot with this ID.
fn from_snapshot(id: &str) -> Option<VolumeContentSource> {
    let source = Type::Snapshot(SnapshotSource { snapshot_id: id.into() });
    Some(VolumeContentSource { r#type: Some(source) })
}

/// Returns a map with this one key and value.
fn string_map(key: &str, value: &str) -> HashMap<String, String> {
    [(key.to_owned(), value.to_owned())].into()
}

/// Asserts that `result` is an error with this code, and that its message contains `text`.
#[track_caller]
fn assert_fails<T>(result: Result<T, Status>, code: Code, text: &str) {
    let error = result.map(drop).unwrap_err();
    assert!(error.code() == code && error.message().contains(text), "{error}");
}
