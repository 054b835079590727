//! The Node service of a CSI driver, from a device to a pod's mount.
//!
//! A driver says where its volumes are by implementing [`Storage`]. [`NodeService`] stages,
//! publishes, expands and unmounts them, and reports their usage and health:
//!
//! ```
//! use csi_identity::Plugin;
//! use csi_node::{Disk, NodeService, Source, Storage};
//! use tonic::Status;
//!
//! struct Cloud;
//!
//! #[tonic::async_trait]
//! impl Storage for Cloud {
//!     async fn find(&self, id: &str) -> Result<Option<Source>, Status> {
//!         Ok(Some(Disk::at(format!("/dev/disk/by-id/wwn-0x{id}")).serial(id).into()))
//!     }
//! }
//!
//! let plugin = Plugin::new("disk.acme.io", "1.2.3")?.with(NodeService::new(Cloud));
//! # Ok::<(), csi_identity::InvalidValue>(())
//! ```
//!
//! Each step reads what is mounted from the kernel, so it can be repeated, also after a kill or a
//! reboot.
//!
//! A disk is formatted only if the driver's [`Record`] allows it, and the disk does not contradict
//! that. By default, nothing is formatted.
//!
//! A driver that makes the content of a volume for each pod implements [`Inline`] instead.
//!
//! The driver's image needs `mount` and util-linux, and e2fsprogs for ext4 or xfsprogs for XFS.

mod calls;
mod disk;
mod error;
mod inline;
mod kernel;
mod mount;
mod service;
mod source;
mod storage;
mod tool;
mod volume;

pub use disk::superblock::sector_size;
pub use disk::wrong_options::{check_mount_options, try_mount_options};
pub use error::At;
pub use inline::{Inline, InlineService, InlineVolume};
pub use service::NodeService;
pub use source::{Disk, Source};
pub use storage::{Record, Storage};
pub use tool::{Tool, run};
pub use volume::Volume;
