//! The Controller service of a CSI driver.
//!
//! A driver implements [`Volumes`] to find, create and delete a volume.
//! [`ControllerService`] does the rest of CSI: sizes, idempotency, access modes, parameters,
//! topology, pagination and error codes.
//!
//! ```
//! use csi_identity::Plugin;
//! use csi_identity::tonic::{self, Status};
//! use csi_volumes::{Call, ControllerService, Kind, NewVolume, Volume, Volumes};
//!
//! # mod array {
//! #     pub async fn size(_: &str) -> std::io::Result<Option<u64>> { Ok(None) }
//! #     pub async fn create(_: &str, _: u64, _: bool) -> std::io::Result<()> { Ok(()) }
//! #     pub async fn delete(_: &str) -> std::io::Result<()> { Ok(()) }
//! # }
//! struct Array;
//!
//! /// What a StorageClass can set
//! #[derive(serde::Deserialize)]
//! struct Class {
//!     #[serde(default)]
//!     compress: bool,
//! }
//!
//! #[tonic::async_trait]
//! impl Volumes for Array {
//!     type Parameters = Class;
//!
//!     async fn find_volume(&self, id: &str, _: &Call) -> Result<Option<Volume>, Status> {
//!         Ok(array::size(id).await?.map(|size| Volume::finished(id, size)))
//!     }
//!
//!     async fn create_volume(&self, new: &NewVolume<Class>, _: &Call) -> Result<Volume, Status> {
//!         array::create(&new.name, new.size, new.parameters.compress).await?;
//!         Ok(Volume::finished(&new.name, new.size))
//!     }
//!
//!     async fn delete_volume(&self, id: &str, _: &Call) -> Result<(), Status> {
//!         Ok(array::delete(id).await?)
//!     }
//! }
//!
//! let disks = Kind::disk(["ext4", "xfs"]).raw_block().size_unit(1 << 20);
//! let plugin = Plugin::new("disk.acme.io", "1.2.3")?.with(ControllerService::new(Array, disks));
//! # Ok::<(), csi_identity::InvalidValue>(())
//! ```
//!
//! Each further capability has a trait, and a method of the service that enables the capability.
//! The method compiles only if the driver implements the trait.
//!
//! | trait | method | what users get |
//! |---|---|---|
//! | [`Expansion`] | [`expansion`](ControllerService::expansion) | PVCs that can grow |
//! | [`Snapshots`] | [`snapshots`](ControllerService::snapshots) | snapshots, and volumes restored from them |
//! | [`Clones`] | [`clones`](ControllerService::clones) | clones of volumes |
//! | [`Attachment`] | [`attachment`](ControllerService::attachment) | volumes that are attached to a node before they are mounted |
//! | [`Modification`] | [`modification`](ControllerService::modification) | VolumeAttributesClasses |
//! | [`Capacity`] | [`capacity`](ControllerService::capacity) | scheduling of pods to nodes with enough free space |
//! | [`VolumeList`] | [`volume_list`](ControllerService::volume_list) | repair of lost attachments |
//! | [`SnapshotList`] | [`snapshot_list`](ControllerService::snapshot_list) | validation of imported snapshots |
//!
//! For storage behind an API, such as a cloud, also call [`remote`](ControllerService::remote). The
//! service then waits for the backend, skips changes that are already done, and cancels requests
//! that hang.
//!
//! The crate needs no Kubernetes client. It works with the upstream sidecars, and with
//! `csi-controllers`, which replaces them.
//!
//! The [reference] has the main rules. Rare cases are described at [`Volumes`] (interruptions and
//! error codes), [`ControllerService`] (locks, timeouts and limits) and [`Remote`] (slow backends).
//!
//! [reference]: https://github.com/csi-identity/csi-identity/blob/main/docs/reference/controller-service.md

mod access;
mod call;
mod driver;
mod kind;
mod pagination;
mod parameters;
mod paths;
mod remote;
mod request;
mod service;
mod volume;

pub use access::Access;
pub use call::Call;
pub use driver::{
    Attachment, Capacity, Clones, Expansion, Modification, SnapshotList, Snapshots, VolumeList,
    Volumes,
};
pub use kind::{Kind, smallest_size};
pub use paths::path_in;
pub use remote::{Remote, http_error};
pub use request::{NewSnapshot, NewVolume};
pub use service::ControllerService;
pub use volume::{Origin, Snapshot, Space, Volume};
