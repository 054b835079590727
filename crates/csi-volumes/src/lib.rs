//! The Controller service of a CSI driver.
//!
//! A driver says how to find, create and delete a volume by implementing [`Volumes`].
//! [`ControllerService`] does the rest of CSI: sizes, repeated calls, access modes, parameters,
//! topology, pages and error codes.
//!
//! ```
//! use csi_identity::Plugin;
//! use csi_volumes::{Call, ControllerService, Kind, NewVolume, Volume, Volumes};
//! use tonic::Status;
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
//! Each further capability is a trait, and a method of the service that only compiles with it:
//!
//! | trait | method | what users get |
//! |---|---|---|
//! | [`Expansion`] | [`expansion`](ControllerService::expansion) | claims that grow |
//! | [`Snapshots`] | [`snapshots`](ControllerService::snapshots) | snapshots, and volumes from them |
//! | [`Clones`] | [`clones`](ControllerService::clones) | volumes from volumes |
//! | [`Attachment`] | [`attachment`](ControllerService::attachment) | volumes that are attached to a node first |
//! | [`Modification`] | [`modification`](ControllerService::modification) | VolumeAttributesClasses |
//! | [`Capacity`] | [`capacity`](ControllerService::capacity) | pods on nodes with enough space |
//! | [`VolumeList`] | [`volume_list`](ControllerService::volume_list) | lost attachments are made again |
//! | [`SnapshotList`] | [`snapshot_list`](ControllerService::snapshot_list) | imported snapshots are checked |
//!
//! For storage behind an API, such as a cloud, also call [`remote`](ControllerService::remote). The
//! service then waits for the backend, skips what is done already, and cancels what hangs.
//!
//! The crate needs no Kubernetes client. It serves the upstream sidecars, and `csi-controllers`, which
//! replaces them. The [manual] has all rules.
//!
//! [manual]: https://github.com/csi-identity/csi-identity/blob/main/docs/volumes.md

mod access;
mod call;
mod driver;
mod kind;
mod pages;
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
