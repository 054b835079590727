//! Copies images, also while pods write to them.

use std::fs::File;
use std::io::{self, Read, Seek};

use csi_node::At;
use rustix::fs::{SeekFrom, ioctl_ficlone, seek};
use rustix::io::Errno;
use tonic::Status;

use crate::freeze::{Freezes, Locked};
use crate::images::Image;
use crate::loop_device::Device;

/// Copies the content of an image as it is at one moment. Returns whether the copy shares the
/// blocks of the original.
pub(crate) fn copy(from: &Image, to: &File, freezes: &Freezes) -> Result<bool, Status> {
    // One copy at a time: the end of the first one would thaw the file system for the others.
    let source = freezes.lock(&from.path)?;
    let clone = || ioctl_ficlone(to, &source.file).is_ok();
    match Device::of(&from.path)? {
        Some(device) if from.facts.fs.is_some() => {
            let copied = source.freeze(device).and_then(|()| {
                if clone() {
                    Ok(true)
                } else {
                    copy_frozen(from, &source, device, to).map(|()| false)
                }
            });
            source.thaw().and(copied)
        }
        _ if clone() => Ok(true),
        Some(_) => Err(Status::failed_precondition(format!(
            "{} is a raw block volume in use, which can only be copied on a disk with reflinks",
            from.id
        ))),
        None => copy_data(&source.file, to).map(|()| false).at(&from.path),
    }
}

/// Anybody can thaw a file system, and the copy would then mix two moments.
fn copy_frozen(from: &Image, source: &Locked, device: Device, to: &File) -> Result<(), Status> {
    let before = source.writes(device);
    copy_data(&source.file, to).at(&from.path)?;
    // Writes that are not complete yet leave what a power cut would.
    if source.writes(device) == before {
        return Ok(());
    }
    Err(Status::aborted(format!(
        "{} was written during the copy: it was thawed, or only another container has it mounted",
        from.id
    )))
}

/// Copies what was written. The rest stays a hole.
fn copy_data(mut from: &File, mut to: &File) -> io::Result<()> {
    let mut end = 0;
    loop {
        let start = match seek(from, SeekFrom::Data(end)) {
            // Only holes follow.
            Err(Errno::NXIO) => return Ok(()),
            start => start?,
        };
        end = seek(from, SeekFrom::Hole(start))?;
        from.seek(io::SeekFrom::Start(start))?;
        to.seek(io::SeekFrom::Start(start))?;
        io::copy(&mut from.take(end - start), &mut to)?;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;

    #[test]
    fn copies_keep_holes() {
        let from = tempfile::tempfile().unwrap();
        let to = tempfile::tempfile().unwrap();
        from.set_len(64 << 20).unwrap();
        from.write_all_at(b"start", 0).unwrap();
        from.write_all_at(b"middle", 32 << 20).unwrap();
        copy_data(&from, &to).unwrap();
        let mut text = [0; 6];
        to.read_exact_at(&mut text, 32 << 20).unwrap();
        assert_eq!(&text, b"middle");
        assert!(to.metadata().unwrap().blocks() * 512 < 1 << 20);
    }
}
