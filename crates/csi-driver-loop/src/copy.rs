//! Copies images, also while pods write to them.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;

use csi_node::At;
use rustix::fs::{SeekFrom, ioctl_ficlone, seek};
use rustix::io::Errno;
use tonic::Status;

use crate::loop_device::Device;

/// Copies the content of an image as it is at one moment. Returns whether the copy shares the
/// blocks of the original.
pub(crate) fn copy(
    id: &str,
    from: &Path,
    has_file_system: bool,
    to: &File,
) -> Result<bool, Status> {
    let source = File::open(from).at(from)?;
    // One copy at a time: the end of the first one would thaw the file system for the others.
    source.lock().at(from)?;
    let device = Device::of(from)?;
    let file_system = device.as_ref().filter(|_| has_file_system);
    let _frozen = file_system.map(Device::freeze).transpose()?;
    if ioctl_ficlone(to, &source).is_ok() {
        return Ok(true);
    }
    if device.is_some() && file_system.is_none() {
        let reason =
            "is a raw block volume in use, which can only be copied on a disk with reflinks";
        return Err(Status::failed_precondition(format!("{id} {reason}")));
    }
    copy_data(&source, to).at(from)?;
    Ok(false)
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
