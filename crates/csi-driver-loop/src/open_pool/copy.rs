//! Makes point-in-time copies of images, even while pods use them.
//!
//! A copy is a reflink if the filesystem and the free space allow that. Otherwise, it is a full
//! copy of the written blocks. A mounted filesystem is frozen during either kind of copy. An
//! attached raw block volume cannot be frozen, so it can be copied only with a reflink.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::ops::Range;

use csi_node::At;
use rustix::fs::{Advice, SeekFrom, fadvise, ioctl_ficlone, seek};
use rustix::io::Errno;
use tonic::Status;

use super::FoundImage;
use super::freeze::LockedImage;
use crate::images::{Image, xfs};
use crate::loop_device::LoopDevice;
use crate::space::Reservation;

/// A copy gives back its reservation in steps of this size, as the free space falls.
const PIECE: u64 = 64 << 20;

/// The empty file that receives a copy of an image, and the disk space that is reserved for it.
pub(super) struct CopyTarget<'a, 'b> {
    pub(super) file: &'a File,
    /// The size of the new image if it is a thick volume, or `None` if it is thin.
    pub(super) thick_size: Option<u64>,
    /// Whether the reservation covers sharing the blocks of the source.
    pub(super) may_share: bool,
    pub(super) reservation: &'a mut Reservation<'b>,
}

/// Makes a point-in-time copy of an image. Returns whether the copy shares the blocks of the source.
pub(super) fn copy(from: &FoundImage, mut to: CopyTarget) -> Result<bool, Status> {
    let FoundImage { store, image, .. } = from;
    // One copy at a time: the end of the first copy would thaw the file system for the others.
    let source = store.freezes.lock(&image.path)?;
    match LoopDevice::of(&image.path)? {
        Some(device) if image.metadata.fs.is_some() => {
            let copied =
                source.freeze(device).and_then(|()| match to.share(from, &source, true)? {
                    true => Ok(true),
                    false => copy_frozen(image, &source, device, &mut to).map(|()| false),
                });
            source.thaw(device).and(copied)
        }
        device if to.share(from, &source, device.is_some())? => Ok(true),
        Some(_) => Err(Status::failed_precondition(format!(
            "{} is a raw block volume in use, so a snapshot or clone needs a disk with reflinks",
            image.id
        ))),
        None => to.fill(image, &source.file).map(|()| false),
    }
}

/// Returns the number of bytes of an image that contain written data. A thin copy needs this much
/// disk space.
pub(super) fn data_bytes(image: &Image) -> Result<u64, Status> {
    let file = File::open(&image.path).at(image.path.display_path())?;
    // Unwritten blocks count as data while they are in the page cache.
    _ = fadvise(&file, 0, None, Advice::DontNeed);
    Ok(length(&data(&file).at(image.path.display_path())?))
}

impl CopyTarget<'_, '_> {
    /// Returns false if the blocks cannot be shared.
    fn share(
        &self,
        from: &FoundImage,
        source: &LockedImage,
        is_attached: bool,
    ) -> Result<bool, Status> {
        if !self.may_share {
            return Ok(false);
        }
        // What a pod has written to shared blocks since the reservation becomes shared again.
        if is_attached && !from.image.metadata.thin && !self.reservation.is_covered()? {
            let id = &from.image.id;
            return Err(Status::aborted(format!("the free space to copy {id} was just used up")));
        }
        if ioctl_ficlone(self.file, &source.file).is_err() {
            return Ok(false);
        }
        if let Err(error) =
            [self.file, &source.file].into_iter().try_for_each(xfs::limit_copy_on_write)
        {
            tracing::warn!(image = from.image.id, %error, "cannot set cowextsize");
        }
        Ok(true)
    }

    /// Copies what was written. The rest stays a hole.
    fn fill(&mut self, image: &Image, from: &File) -> Result<(), Status> {
        let ranges = data(from).at(image.path.display_path())?;
        self.reservation.raise_to(self.thick_size.unwrap_or(length(&ranges)))?;
        for range in ranges {
            for start in range.clone().step_by(PIECE as usize) {
                let piece = start..range.end.min(start + PIECE);
                copy_range(from, self.file, &piece).at(image.path.display_path())?;
                self.reservation.spend(piece.end - piece.start);
            }
        }
        // The next copy would take what was read ahead for data.
        _ = fadvise(from, 0, None, Advice::DontNeed);
        Ok(())
    }
}

/// Anybody can thaw a file system, and the copy would then mix two moments.
fn copy_frozen(
    from: &Image,
    source: &LockedImage,
    device: LoopDevice,
    to: &mut CopyTarget,
) -> Result<(), Status> {
    let before = source.writes(device);
    to.fill(from, &source.file)?;
    // Writes that are not complete yet leave what a power cut would.
    if source.writes(device) == before {
        return Ok(());
    }
    Err(Status::aborted(format!(
        "{} was written during the copy: it was thawed, or only another container has it mounted",
        from.id
    )))
}

/// The parts of a file that were written. Reading the file can add to them, so they are listed first.
fn data(file: &File) -> io::Result<Vec<Range<u64>>> {
    let (mut ranges, mut end) = (Vec::new(), 0);
    loop {
        let start = match seek(file, SeekFrom::Data(end)) {
            // Only holes follow.
            Err(Errno::NXIO) => return Ok(ranges),
            start => start?,
        };
        end = seek(file, SeekFrom::Hole(start))?;
        ranges.push(start..end);
    }
}

fn length(ranges: &[Range<u64>]) -> u64 {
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
        data(&from).unwrap().iter().for_each(|range| copy_range(&from, &to, range).unwrap());
        let mut text = [0; 6];
        to.read_exact_at(&mut text, 32 << 20).unwrap();
        assert_eq!(&text, b"middle");
        assert!(to.metadata().unwrap().blocks() * 512 < 1 << 20);
    }
}
