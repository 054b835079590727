//! How long a driver may take to start, and where its output goes.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How to start a driver from a shell command.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Launch {
    /// How long the driver may take until it listens and is ready. One minute by default.
    pub timeout: Duration,
    /// Receives the driver's output. A temporary file by default.
    pub log: Option<DriverLog>,
    /// Whether the driver gets its own `HOME` and, for root, its own mounts, so that it leaves neither
    /// files nor mounts for a later run. The rules with volumes always do that.
    pub is_isolated: bool,
}

impl Default for Launch {
    fn default() -> Self {
        Self { timeout: Duration::from_secs(60), log: None, is_isolated: false }
    }
}

impl Launch {
    pub(crate) fn log_or_temporary(&self) -> io::Result<DriverLog> {
        self.log.clone().map_or_else(DriverLog::temporary, Ok)
    }
}

/// A file with the standard output and standard error of a driver. Only its owner can read a new
/// file, because a driver may log secrets.
#[derive(Clone, Debug)]
pub struct DriverLog(Arc<LogFile>);

#[derive(Debug)]
struct LogFile {
    path: PathBuf,
    file: File,
    is_kept: AtomicBool,
}

impl DriverLog {
    /// Creates the file, or empties it.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written, or is not a regular file.
    pub fn create(path: &Path) -> io::Result<Self> {
        if fs::metadata(path).is_ok_and(|existing| !existing.is_file()) {
            return Err(io::Error::new(ErrorKind::InvalidInput, "expected a regular file"));
        }
        let file = File::options().read(true).append(true).create(true).mode(0o600).open(path)?;
        file.set_len(0)?;
        Ok(Self(Arc::new(LogFile { path: path.to_owned(), file, is_kept: true.into() })))
    }

    /// Creates a file that is deleted with the last clone of this value, unless you [keep](Self::keep) it.
    ///
    /// # Errors
    ///
    /// Fails if the directory for temporary files cannot be written.
    pub fn temporary() -> io::Result<Self> {
        let mut builder = tempfile::Builder::new();
        let created = builder.prefix("csi-driver-").suffix(".log").append(true).tempfile()?;
        let (file, path) = created.keep()?;
        Ok(Self(Arc::new(LogFile { path, file, is_kept: false.into() })))
    }

    /// Keeps the file and returns its path. Returns `None` if the driver has written nothing.
    pub fn keep(&self) -> Option<PathBuf> {
        (self.end_position() > 0).then(|| {
            self.0.is_kept.store(true, Ordering::SeqCst);
            self.0.path.clone()
        })
    }

    /// A handle for the output of a process, which writes to the end of the file.
    pub(crate) fn writer(&self) -> io::Result<File> {
        self.0.file.try_clone()
    }

    /// The position at which the next output will start.
    pub(crate) fn end_position(&self) -> u64 {
        self.0.file.metadata().map_or(0, |metadata| metadata.len())
    }

    /// The last `limit` bytes of the output after a position.
    pub(crate) fn read_since(&self, position: u64, limit: u64) -> String {
        let end = self.end_position();
        let start = position.max(end.saturating_sub(limit));
        let mut bytes = vec![0; end.saturating_sub(start) as usize];
        // A normal read would move the position that the driver shares with us.
        let read = self.0.file.read_exact_at(&mut bytes, start);
        read.map(|()| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        if !self.is_kept.load(Ordering::SeqCst) {
            let _ = fs::remove_file(&self.path);
        }
    }
}
