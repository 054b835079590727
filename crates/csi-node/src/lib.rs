//! The Node service of a CSI driver, from a device to a pod's mount.
//!
//! A driver implements [`Storage`] to report where its volumes are. [`NodeService`] stages,
//! publishes, expands and unmounts them, and reports their usage and health:
//!
//! ```
//! use csi_identity::Plugin;
//! use csi_identity::tonic::{self, Status};
//! use csi_node::{Disk, NodeService, Source, Storage};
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
//! Each call reads the current mounts from the kernel, so the calls are idempotent, also after a
//! crash or a reboot.
//!
//! By default, the service formats nothing. It formats a disk only if the driver's [`Record`]
//! allows that, and the disk really looks blank.
//!
//! A driver that generates the content of a volume for each pod implements [`Inline`] instead of
//! `Storage`.
//!
//! The driver's image needs `mount` and util-linux, and e2fsprogs for ext4 or xfsprogs for XFS. The
//! [reference] lists the other needs of the container. [`NodeService`] describes rare cases and
//! limits.
//!
//! [reference]: https://github.com/csi-identity/csi-identity/blob/main/docs/reference/node-service.md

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

pub use disk::failed_writes::{kernel_can_discard_journal, protect_journal_before_freeze};
pub use disk::option_checks::{check_mount_options, try_mount_options};
pub use disk::superblock::sector_size;
pub use error::At;
pub use inline::{Inline, InlineService, InlineVolume};
pub use service::NodeService;
pub use source::{Disk, Source};
pub use storage::{Record, Storage};
pub use tool::{Tool, run};
pub use volume::NodeVolume;
