//! Describes the volumes that a driver offers, and validates requested sizes and volume
//! capabilities against that description.

use csi_identity::proto::csi::v1::volume_capability::AccessType;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::{CapacityRange, VolumeCapability};
use tonic::Status;

use crate::Access;
use crate::parameters::join_with_or;

/// The size in bytes of a new volume whose request has no required size.
const DEFAULT_SIZE: u64 = 1 << 30;

/// The largest size in bytes that CSI can express, because its sizes are signed numbers.
const MAX_CSI_SIZE: u64 = i64::MAX as u64;

/// Describes the volumes that a driver offers: disks or directories, with their filesystems, access
/// modes and sizes. The service refuses each PVC that does not fit this description.
///
/// By default, a volume is used on one node at a time, and can have any size.
#[derive(Clone, Debug)]
#[must_use]
pub struct Kind {
    /// The supported filesystem types in lower case, with the default first. `None` if the volumes
    /// are directories.
    file_systems: Option<Vec<String>>,
    /// Whether PVCs may have `volumeMode: Block`.
    has_raw_block: bool,
    /// Whether several nodes may use a volume at once.
    is_multi_node: bool,
    /// The minimum size of a volume in bytes.
    min: u64,
    /// The maximum size of a volume in bytes.
    max: u64,
    /// The number of bytes of which each volume size is a multiple.
    unit: u64,
}

impl Kind {
    /// Describes volumes that are disks with one of these filesystems. The first filesystem is the
    /// default for a StorageClass without `fsType`, and `csi-node` uses the same default when it
    /// formats a disk.
    ///
    /// Sizes are multiples of 4 KiB, and at least 16 MiB with ext4 and 300 MiB with XFS.
    pub fn disk(file_systems: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let names = file_systems.into_iter().map(|name| name.as_ref().to_lowercase());
        Self { file_systems: Some(names.collect()), unit: 4096, ..Self::directory() }
    }

    /// Describes volumes that are directories or network shares. The service ignores the `fsType`
    /// of a StorageClass.
    ///
    /// To survive a crash, put the pod's files in `VOLUME_ID/data`, and the volume's size and
    /// content source in a metadata file next to `data`. Write the metadata file last and delete it
    /// first, and report a volume without that file as [unfinished](crate::Volume::unfinished). The
    /// example `shared` works like this.
    ///
    /// For clones and snapshots, run `cp -aT`, which keeps owners and modes, and then `sync -f`. A
    /// volume is in use on this node if an entry of [`csi_identity::Mounts`] has a `root` that ends
    /// with `VOLUME_ID/data`.
    pub fn directory() -> Self {
        Self {
            file_systems: None,
            has_raw_block: false,
            is_multi_node: false,
            min: 1,
            max: MAX_CSI_SIZE,
            unit: 1,
        }
    }

    /// Allows PVCs with `volumeMode: Block`. This has an effect only for disks.
    pub fn raw_block(mut self) -> Self {
        self.has_raw_block = true;
        self
    }

    /// Allows ReadOnlyMany and ReadWriteMany. For a disk with a filesystem, the service allows only
    /// ReadOnlyMany, because a write would corrupt a filesystem that several nodes have mounted.
    pub fn multi_node(mut self) -> Self {
        self.is_multi_node = true;
        self
    }

    /// Sets the minimum size of a volume in bytes. A PVC that requests less gets this size.
    pub fn min_size(mut self, bytes: u64) -> Self {
        self.min = bytes.max(1);
        self
    }

    /// Sets the maximum size of a volume in bytes. The service refuses a PVC that requests more.
    pub fn max_size(mut self, bytes: u64) -> Self {
        self.max = bytes.min(MAX_CSI_SIZE);
        self
    }

    /// Makes the service round each volume size up to a multiple of this number of bytes.
    pub fn size_unit(mut self, bytes: u64) -> Self {
        self.unit = bytes.max(1);
        self
    }

    /// Returns the size in bytes to which a volume of `size` bytes must grow to satisfy `range`, or
    /// `size` if the volume is large enough. Use it in a driver that expands volumes in its Node
    /// service.
    ///
    /// # Errors
    ///
    /// INVALID_ARGUMENT for a negative range, and OUT_OF_RANGE if no allowed size fits the range.
    pub fn grown_size(&self, size: u64, range: CapacityRange) -> Result<u64, Status> {
        let range = SizeRange::parse(Some(range))?;
        if size >= range.required { Ok(size) } else { self.choose_size(range, size) }
    }

    /// Chooses the size in bytes for a volume. The size is within the requested `range` and the
    /// driver's size limits. It is also at least `content_size`, the bytes that the volume's
    /// content needs. Fails with OUT_OF_RANGE if no size fits.
    pub(crate) fn choose_size(&self, range: SizeRange, content_size: u64) -> Result<u64, Status> {
        let limit = range.limit.min(self.max);
        let wanted = if range.required == 0 {
            let largest_allowed = limit / self.unit * self.unit;
            DEFAULT_SIZE.min(largest_allowed)
        } else {
            range.required
        };
        let needed = wanted.max(content_size).max(self.min);
        let size = needed.checked_next_multiple_of(self.unit).unwrap_or(u64::MAX);
        if size > limit {
            let reason = format!("the volume needs {size} bytes, but at most {limit} are allowed");
            return Err(Status::out_of_range(reason));
        }
        Ok(size)
    }

    pub(crate) fn default_fs_type(&self) -> Option<&str> {
        self.file_systems.as_ref()?.first().map(String::as_str)
    }

    pub(crate) fn is_multi_node(&self) -> bool {
        self.is_multi_node
    }

    pub(crate) fn is_disk(&self) -> bool {
        self.file_systems.is_some()
    }

    /// Converts a CSI volume capability to an [`Access`]. Fails with INVALID_ARGUMENT if the
    /// driver's volumes do not support the capability.
    ///
    /// `class_fs_type` is the filesystem type of the StorageClass. It applies if the capability
    /// names no type.
    pub(crate) fn parse_capability(
        &self,
        capability: &VolumeCapability,
        class_fs_type: &str,
    ) -> Result<Access, Status> {
        let mode = capability.access_mode.unwrap_or_default().mode();
        if mode == Mode::Unknown {
            return invalid_argument("volume_capability has no access mode");
        }
        let mut access = Access { mode, ..Access::default() };
        match &capability.access_type {
            None => return invalid_argument("volume_capability has no access type"),
            Some(AccessType::Block(_)) if self.has_raw_block && self.is_disk() => {
                access.is_block = true;
            }
            Some(AccessType::Block(_)) => {
                return invalid_argument(
                    "raw block volumes are not supported; use volumeMode Filesystem",
                );
            }
            Some(AccessType::Mount(mount)) => {
                let name = if mount.fs_type.is_empty() { class_fs_type } else { &mount.fs_type };
                access.fs_type = self.resolve_fs_type(name)?;
                access.mount_options = mount.mount_flags.clone();
            }
        }
        if !access.is_multi_node() {
            return Ok(access);
        }
        let reason = if !self.is_multi_node {
            "a volume can only be used on one node".to_owned()
        } else if let Some(fs) = &access.fs_type
            && !access.is_read_only()
        {
            format!("{fs} is corrupted if several nodes mount it while one writes")
        } else {
            return Ok(access);
        };
        let mode = mode.as_str_name();
        invalid_argument(format!("access mode {mode} does not work: {reason}; use ReadWriteOnce"))
    }

    /// Returns the supported filesystem type that matches `name`, or the default type if `name` is
    /// empty. Returns `None` if the volumes are directories.
    fn resolve_fs_type(&self, name: &str) -> Result<Option<String>, Status> {
        let Some(known) = &self.file_systems else { return Ok(None) };
        match known.iter().find(|fs_type| name.is_empty() || fs_type.eq_ignore_ascii_case(name)) {
            Some(found) => Ok(Some(found.clone())),
            None if known.is_empty() => {
                invalid_argument("volumes have no filesystem; use volumeMode Block")
            }
            None => invalid_argument(format!(
                "invalid fs_type {name:?}: expected {}",
                join_with_or(known)
            )),
        }
    }
}

/// Returns the size in bytes of the smallest volume that can hold a filesystem of this type, or
/// `None` if that size is unknown.
#[doc(hidden)]
pub fn smallest_size(fs_type: &str) -> Option<u64> {
    match fs_type {
        // In a smaller ext4, the journal leaves no free space.
        "ext4" => Some(16 << 20),
        // xfsprogs refuses to create a smaller XFS.
        "xfs" => Some(300 << 20),
        _ => None,
    }
}

/// Returns the bytes that an empty filesystem of this type needs, or 0 if there is no filesystem or
/// the size is unknown.
pub(crate) fn min_filesystem_size(fs_type: Option<&str>) -> u64 {
    fs_type.and_then(smallest_size).unwrap_or(0)
}

/// The range of volume sizes that a request accepts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SizeRange {
    /// The minimum size in bytes, or 0 if the request sets none.
    required: u64,
    /// The maximum size in bytes, or `u64::MAX` if the request sets none.
    limit: u64,
}

impl SizeRange {
    /// Converts the capacity range of a request. Fails with INVALID_ARGUMENT for a negative size.
    pub(crate) fn parse(range: Option<CapacityRange>) -> Result<Self, Status> {
        let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
        if required_bytes < 0 || limit_bytes < 0 {
            return invalid_argument(format!(
                "invalid capacity_range {required_bytes} to {limit_bytes}: expected 0 or more bytes"
            ));
        }
        let limit = if limit_bytes == 0 { u64::MAX } else { limit_bytes.cast_unsigned() };
        Ok(Self { required: required_bytes.cast_unsigned(), limit })
    }

    /// Returns whether a volume of `size` bytes is smaller than the request requires. A `size` of 0
    /// means that the size is unknown, and gives false.
    pub(crate) fn needs_more_than(self, size: u64) -> bool {
        size != 0 && size < self.required
    }

    /// Returns whether a volume of `size` bytes is within the requested size range. A `size` of 0
    /// means that the size is unknown, and gives true.
    pub(crate) fn allows(self, size: u64) -> bool {
        size == 0 || (self.required..=self.limit).contains(&size)
    }
}

fn invalid_argument<T>(reason: impl Into<String>) -> Result<T, Status> {
    Err(Status::invalid_argument(reason))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use tonic::Code;

    use super::*;

    fn range(required_bytes: i64, limit_bytes: i64) -> CapacityRange {
        CapacityRange { required_bytes, limit_bytes }
    }

    #[test]
    fn a_requested_volume_size_is_rounded_to_an_allowed_size_or_else_rejected() {
        let kind = Kind::disk(["ext4"]).min_size(8192).max_size(1 << 40);
        for (required, limit, content, expected) in [
            (0, 0, 0, Ok(1 << 30)),
            (1, 0, 0, Ok(8192)),
            (16_777_217, 0, 0, Ok(16_781_312)),
            (0, 20_000_001, 0, Ok(19_996_672)),
            (8192, 0, 1 << 20, Ok(1 << 20)),
            (8192, 8192, 1 << 20, Err(Code::OutOfRange)),
            (16_777_217, 16_777_218, 0, Err(Code::OutOfRange)),
            (1 << 20, 8192, 0, Err(Code::OutOfRange)),
            (i64::MAX, 0, 0, Err(Code::OutOfRange)),
            (-1, 0, 0, Err(Code::InvalidArgument)),
            (1, -1, 0, Err(Code::InvalidArgument)),
        ] {
            let size = SizeRange::parse(Some(range(required, limit)));
            let size = size.and_then(|range| kind.choose_size(range, content));
            assert_eq!(
                size.map_err(|error| error.code()),
                expected,
                "{required} {limit} {content}"
            );
        }
    }

    #[test]
    fn the_size_chosen_for_a_volume_expansion_is_never_below_the_current_size() {
        let kind = Kind::disk(["ext4"]).max_size(1 << 20);
        for (required, limit, expected) in [
            (0, 0, Ok(8192)),
            (4096, 4096, Ok(8192)),
            (8193, 0, Ok(12288)),
            (1 << 21, 0, Err(Code::OutOfRange)),
        ] {
            let size = kind.grown_size(8192, range(required, limit));
            assert_eq!(size.map_err(|error| error.code()), expected, "{required} {limit}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_volume_size_request_is_rejected_only_if_no_size_satisfies_all_limits(
            [required, limit, content, min, max, unit] in prop::array::uniform6(0..40_u64),
        ) {
            let kind = Kind::directory().min_size(min).max_size(max).size_unit(unit);
            let range = SizeRange::parse(Some(range(required as i64, limit as i64))).unwrap();
            let fits = |size: u64| {
                range.allows(size) && (min.max(content).max(1)..=max).contains(&size)
                    && size.is_multiple_of(unit.max(1))
            };
            match kind.choose_size(range, content) {
                Ok(size) => prop_assert!(fits(size), "{size}"),
                Err(_) => prop_assert!(!(1..100).any(fits)),
            }
        }
    }
}
