//! Makes point-in-time copies of images, even while pods use them.
//!
//! A copy is a reflink if the filesystem, the kernel and the free space allow that. Otherwise, it
//! is a full copy of the written blocks. A mounted filesystem is frozen during either kind of copy.
//! An attached raw block volume cannot be frozen, so it can be copied only with a reflink.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::ops::Range;

use csi_node::At;
use rustix::fs::{Advice, SeekFrom, fadvise, ioctl_ficlone, seek};
use rustix::io::Errno;
use tonic::Status;

use super::FoundImage;
use super::freeze::LockedImage;
use crate::images::Image;
use crate::loop_device::LoopDevice;
use crate::space::Reservation;

/// The size in bytes of the chunks in which an image is copied without a reflink. After each chunk,
/// the driver reduces the disk space that it has reserved for the copy.
const COPY_STEP: u64 = 64 << 20;

/// The empty file that receives a copy of an image, and the disk space that is reserved for it.
pub(super) struct CopyTarget<'a, 'b> {
    pub(super) file: &'a File,
    /// The size of the new image if it is a thick volume, or `None` if it is thin.
    pub(super) thick_size: Option<u64>,
    /// The reason why the copy cannot be a reflink, or `None` if a reflink is to be tried.
    pub(super) full_copy_reason: Option<FullCopyReason>,
    pub(super) reservation: &'a mut Reservation<'b>,
}

/// The reason why the driver copies all data of an image instead of making a reflink.
pub(super) enum FullCopyReason {
    /// The filesystem has no reflinks, or the source is on another filesystem.
    Unsupported,
    /// The image has ext4, which must not share blocks before Linux 5.14.
    OldKernel,
    /// The space for overwriting the shared blocks is not free.
    NoSpace(Status),
    /// The filesystem has refused the reflink.
    Refused(Errno),
}

/// Makes a point-in-time copy of an image. Returns true if the copy is a reflink, which shares the
/// blocks of the source.
pub(super) fn copy_image(source: &FoundImage, mut target: CopyTarget) -> Result<bool, Status> {
    let image = &source.image;
    // Only one copy of an image runs at a time, because the end of the first copy would thaw the
    // filesystem during the other copies.
    let locked = source.pool.freezer.lock(&image.path)?;
    let device = LoopDevice::for_image(&image.path)?;
    if let Some(device) = device
        && image.metadata.fs.is_some()
    {
        let result = freeze_and_copy(source, &locked, device, &mut target);
        locked.thaw(device)?;
        return result;
    }
    if target.try_reflink(source, &locked, device.is_some())? {
        return Ok(true);
    }
    if device.is_some() {
        let consequence = match target.full_copy_reason {
            Some(FullCopyReason::OldKernel) => {
                "it cannot be cloned to ext4 before Linux 5.14; restore a snapshot of it instead"
            }
            _ => "a snapshot or clone needs a disk with reflinks",
        };
        let reason = format!("{} is a raw block volume in use, so {consequence}", image.id);
        return Err(Status::failed_precondition(reason));
    }
    target.copy_data(image, &locked.file)?;
    Ok(false)
}

/// Returns the number of bytes of an image that contain written data. A thin copy needs this much
/// disk space.
pub(super) fn data_bytes(image: &Image) -> Result<u64, Status> {
    let file = File::open(&image.path).at(image.path.display_path())?;
    // Unwritten blocks count as data while they are in the page cache.
    _ = fadvise(&file, 0, None, Advice::DontNeed);
    let mut bytes = 0;
    let add_length = |range: Range<u64>| bytes += range.end - range.start;
    for_each_data_range(&file, add_length).at(image.path.display_path())?;
    Ok(bytes)
}

impl CopyTarget<'_, '_> {
    /// Tries to make the target file a reflink of the source. Returns false if a reflink is not
    /// possible, in which case the data has to be copied instead.
    fn try_reflink(
        &mut self,
        source: &FoundImage,
        locked: &LockedImage,
        is_attached: bool,
    ) -> Result<bool, Status> {
        if self.full_copy_reason.is_some() {
            return Ok(false);
        }
        // A pod may have overwritten shared blocks since the space was reserved. The reflink shares
        // these new blocks too, so the free space has to be checked again.
        if is_attached && !source.image.metadata.thin && !self.reservation.is_covered()? {
            let id = &source.image.id;
            return Err(Status::aborted(format!("the free space to copy {id} was just used up")));
        }
        match ioctl_ficlone(self.file, &locked.file) {
            Ok(()) => return Ok(true),
            Err(Errno::OPNOTSUPP | Errno::XDEV) => {
                self.full_copy_reason = Some(FullCopyReason::Unsupported);
            }
            Err(error) => self.full_copy_reason = Some(FullCopyReason::Refused(error)),
        }
        Ok(false)
    }

    /// Copies the written parts of the source image to the target file. All other parts stay holes.
    fn copy_data(&mut self, source: &Image, source_file: &File) -> Result<(), Status> {
        let ranges = data_ranges(source_file).at(source.path.display_path())?;
        self.reservation.raise_to(self.thick_size.unwrap_or(total_length(&ranges)))?;
        if let Some(reason) = &self.full_copy_reason {
            reason.log(&source.id, total_length(&ranges));
        }
        // XFS allocates extra blocks at the end of a file that grows, and would keep those blocks.
        let set_length = || self.file.set_len(source_file.metadata()?.len());
        set_length().at(source.path.display_path())?;
        for range in ranges {
            for start in range.clone().step_by(COPY_STEP as usize) {
                let step = start..range.end.min(start + COPY_STEP);
                copy_range(source_file, self.file, &step).at(source.path.display_path())?;
                self.reservation.mark_allocated(step.end - step.start);
            }
        }
        // The next copy would mistake blocks that the kernel has read ahead for written data.
        _ = fadvise(source_file, 0, None, Advice::DontNeed);
        Ok(())
    }
}

impl FullCopyReason {
    /// Logs the start of a full copy. The line is a warning if users would expect a reflink.
    fn log(&self, source: &str, bytes: u64) {
        match self {
            Self::Unsupported => {
                let reason = "the disk has no reflinks, or the source is on another disk";
                tracing::info!(source, bytes, reason, "making a full copy");
            }
            Self::OldKernel => {
                let reason = "before Linux 5.14, ext4 with shared blocks can lose files";
                tracing::info!(source, bytes, reason, "making a full copy");
            }
            Self::NoSpace(error) => {
                let reason = format!("no space for a reflink: {}", error.message());
                tracing::warn!(source, bytes, reason, "making a full copy");
            }
            Self::Refused(error) => {
                let reason = format!("the reflink failed: {error}");
                tracing::warn!(source, bytes, reason, "making a full copy");
            }
        }
    }
}

/// Freezes the filesystem of an attached volume and copies the volume. Returns true if the copy is
/// a reflink. The calling function must thaw the filesystem afterwards, even after an error.
///
/// A copy without a reflink fails with ABORTED if the volume is written during the copy. Any
/// program can thaw a filesystem, and the copy would then mix data from two points in time.
fn freeze_and_copy(
    source: &FoundImage,
    locked: &LockedImage,
    device: LoopDevice,
    target: &mut CopyTarget,
) -> Result<bool, Status> {
    locked.freeze(device)?;
    if target.try_reflink(source, locked, true)? {
        return Ok(true);
    }
    let writes_before = locked.write_counter(device);
    target.copy_data(&source.image, &locked.file)?;
    // The counter omits writes that are not complete yet. Such writes leave the copy in the same
    // state as a power cut would.
    if locked.write_counter(device) == writes_before {
        return Ok(false);
    }
    Err(Status::aborted(format!(
        "{} was written during the copy: it was thawed, or only another container has it mounted",
        source.image.id
    )))
}

/// Returns the byte ranges of a file that contain data and are not holes.
///
/// Call this before reading the file, because reading can make unwritten blocks count as data.
fn data_ranges(file: &File) -> io::Result<Vec<Range<u64>>> {
    let mut ranges = Vec::new();
    for_each_data_range(file, |range| ranges.push(range))?;
    Ok(ranges)
}

/// Calls `visit` for each byte range of a file that contains data, without storing the ranges.
fn for_each_data_range(file: &File, mut visit: impl FnMut(Range<u64>)) -> io::Result<()> {
    let mut end = 0;
    loop {
        let start = match seek(file, SeekFrom::Data(end)) {
            // Only holes follow.
            Err(Errno::NXIO) => return Ok(()),
            result => result?,
        };
        end = seek(file, SeekFrom::Hole(start))?;
        visit(start..end);
    }
}

fn total_length(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Copies a byte range to the same offset in another file, without sharing any blocks.
fn copy_range(mut from: &File, mut to: &File, range: &Range<u64>) -> io::Result<()> {
    from.seek(io::SeekFrom::Start(range.start))?;
    to.seek(io::SeekFrom::Start(range.start))?;
    // The `dyn Read` hides the file from `io::copy`. With a plain file, `io::copy` would use
    // `copy_file_range`, which shares blocks where it can.
    let reader: &mut dyn Read = &mut from.take(range.end - range.start);
    io::copy(&mut BufReader::with_capacity(128 << 10, reader), &mut to).map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;

    #[test]
    fn copying_a_sparse_file_keeps_its_holes() {
        let from = tempfile::tempfile().unwrap();
        let to = tempfile::tempfile().unwrap();
        from.set_len(64 << 20).unwrap();
        from.write_all_at(b"start", 0).unwrap();
        from.write_all_at(b"middle", 32 << 20).unwrap();
        for range in &data_ranges(&from).unwrap() {
            copy_range(&from, &to, range).unwrap();
        }
        let mut text = [0; 6];
        to.read_exact_at(&mut text, 32 << 20).unwrap();
        assert_eq!(&text, b"middle");
        assert!(to.metadata().unwrap().blocks() * 512 < 1 << 20);
    }
}
