//! Reports the sockets that are created and removed in a directory and its subdirectories.
//!
//! Like a real kubelet, the watcher reads each directory once, and then relies on inotify. A socket
//! that is moved away stays known, because kubelets react only to removals.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::Errno;
use tokio::io::unix::AsyncFd;

use super::DirectoryChange;

/// An inotify watch on the registration directory and its subdirectories.
#[derive(Debug)]
pub(super) struct SocketWatcher {
    inotify: AsyncFd<OwnedFd>,
    /// The watched directories, by inotify watch descriptor.
    directories: HashMap<i32, PathBuf>,
}

impl SocketWatcher {
    /// Starts to watch a directory. Returns the watcher, and the files that exist already, listed
    /// as if they had just been created.
    pub(super) fn start(root: &Path) -> io::Result<(Self, Vec<DirectoryChange>)> {
        let inotify = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        #[expect(deprecated, reason = "its successor is unsafe, and an OwnedFd stays open")]
        let inotify = AsyncFd::new(inotify)?;
        let mut watcher = Self { inotify, directories: HashMap::new() };
        let mut changes = Vec::new();
        watcher.watch_directory(root, &mut changes)?;
        Ok((watcher, changes))
    }

    /// Waits for inotify events, and returns the changes that they describe.
    pub(super) async fn changes(&mut self) -> io::Result<Vec<DirectoryChange>> {
        let mut ready = self.inotify.readable().await?;
        let events = read_events(ready.get_inner())?;
        ready.clear_ready();
        let mut changes = Vec::new();
        for InotifyEvent { watch, flags, name } in events {
            if flags.contains(ReadFlags::IGNORED) {
                self.directories.remove(&watch);
            } else if let Some(directory) = self.directories.get(&watch) {
                let path = directory.join(std::ffi::OsStr::from_bytes(&name));
                if flags.contains(ReadFlags::DELETE) {
                    changes.push(DirectoryChange::Removed(path));
                } else if !name.starts_with(b".") {
                    self.inspect_entry(path, &mut changes);
                }
            }
        }
        Ok(changes)
    }

    /// Adds an inotify watch for a directory, and inspects the entries that exist already.
    fn watch_directory(
        &mut self,
        directory: &Path,
        changes: &mut Vec<DirectoryChange>,
    ) -> io::Result<()> {
        let flags = WatchFlags::CREATE | WatchFlags::MOVED_TO | WatchFlags::DELETE;
        let watch = inotify::add_watch(&self.inotify, directory, flags | WatchFlags::ONLYDIR)?;
        self.directories.insert(watch, directory.to_owned());
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if !entry.file_name().as_bytes().starts_with(b".") {
                self.inspect_entry(entry.path(), changes);
            }
        }
        Ok(())
    }

    /// Appends a new file to `changes`, as a socket that has appeared or as an ignored file. If the
    /// path is a directory, this starts to watch the directory instead.
    fn inspect_entry(&mut self, path: PathBuf, changes: &mut Vec<DirectoryChange>) {
        let inspected = fs::metadata(&path).and_then(|metadata| {
            if metadata.is_dir() && !path.is_symlink() {
                return self.watch_directory(&path, changes);
            }
            changes.push(if metadata.file_type().is_socket() {
                DirectoryChange::Appeared(path.clone())
            } else {
                DirectoryChange::Ignored(path.clone(), "not a socket".to_owned())
            });
            Ok(())
        });
        if let Err(error) = inspected {
            changes.push(DirectoryChange::Ignored(path, error.to_string()));
        }
    }
}

/// An inotify event, copied out of the read buffer.
struct InotifyEvent {
    /// The watch descriptor of the directory.
    watch: i32,
    flags: ReadFlags,
    /// The name of the file in the directory.
    name: Vec<u8>,
}

/// Reads all queued inotify events, without waiting for more.
fn read_events(inotify: &OwnedFd) -> io::Result<Vec<InotifyEvent>> {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut reader = Reader::new(inotify, &mut buffer);
    let mut events = Vec::new();
    loop {
        match reader.next() {
            Ok(event) => {
                let name = event.file_name().map_or(Vec::new(), |name| name.to_bytes().to_vec());
                events.push(InotifyEvent { watch: event.wd(), flags: event.events(), name });
            }
            Err(Errno::AGAIN) => return Ok(events),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
