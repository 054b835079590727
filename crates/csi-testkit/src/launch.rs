//! The settings for starting a driver, and the log file for the driver's output.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::temporary::in_tmpdir;

/// The settings for starting a driver from a shell command.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Launch {
    /// How long the driver may take until it listens and is ready. The default is one minute.
    pub timeout: Duration,
    /// The log that receives the driver's output. The default is a temporary file.
    pub log: Option<DriverLog>,
    /// Whether the driver gets its own `HOME` and, if it runs as root, its own mount namespace. The
    /// driver then leaves neither files nor mounts for a later run.
    /// [`verify_volumes`](crate::verify_volumes) always isolates the driver.
    pub is_isolated: bool,
}

impl Default for Launch {
    fn default() -> Self {
        Self { timeout: Duration::from_secs(60), log: None, is_isolated: false }
    }
}

impl Launch {
    /// Returns the configured log, or creates a temporary log if none is configured.
    pub(crate) fn log_or_temporary(&self) -> io::Result<DriverLog> {
        self.log.clone().map_or_else(DriverLog::temporary, Ok)
    }
}

/// A log file with the standard output and standard error of a driver. A new file is readable only
/// by its owner, because a driver may log secrets.
///
/// If [`verify_volumes`](crate::verify_volumes) has secrets, it writes the file only when it reports
/// its results, and hides their values there. It cannot hide what the driver derives from a secret,
/// such as an `Authorization` header, so no report then quotes the log.
#[derive(Clone, Debug)]
pub struct DriverLog(Arc<LogFile>);

/// The open file that all clones of a [`DriverLog`] share.
#[derive(Debug)]
struct LogFile {
    path: PathBuf,
    file: File,
    /// Whether the file remains on disk after this value is dropped.
    is_kept: AtomicBool,
    unredacted: OnceLock<UnredactedOutput>,
}

/// The output of a driver that may log a known secret. Its file has no name, so that nothing remains
/// even if this process is killed.
struct UnredactedOutput {
    file: File,
    redact: Box<dyn Fn(&str) -> String + Send + Sync + RefUnwindSafe + UnwindSafe>,
}

impl DriverLog {
    /// Creates the log file at this path, or empties an existing file.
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
        Ok(Self::new(path.to_owned(), file, true))
    }

    /// Creates a temporary log file. The file is deleted when the last clone of this value is
    /// dropped, unless you call [`keep`](Self::keep).
    ///
    /// # Errors
    ///
    /// Fails if the directory for temporary files cannot be written.
    pub fn temporary() -> io::Result<Self> {
        let (file, path) = temporary_file()?.keep()?;
        Ok(Self::new(path, file, false))
    }

    /// Prevents the deletion of the file, and returns its path. Does nothing and returns `None` if
    /// the driver has written nothing.
    pub fn keep(&self) -> Option<PathBuf> {
        if self.end_position() == 0 {
            return None;
        }
        self.0.is_kept.store(true, Ordering::SeqCst);
        self.0.write_redacted();
        Some(self.0.path.clone())
    }

    /// Passes all output through `redact` before it reaches the log file. Call this while no driver
    /// runs. Only the first call has an effect.
    pub(crate) fn redact_with(
        &self,
        redact: impl Fn(&str) -> String + Send + Sync + RefUnwindSafe + UnwindSafe + 'static,
    ) -> io::Result<()> {
        let mut file = temporary_file()?.into_file();
        file.write_all(self.read_all().as_bytes())?;
        _ = self.0.unredacted.set(UnredactedOutput { file, redact: Box::new(redact) });
        self.0.write_redacted();
        Ok(())
    }

    /// Returns a file handle through which a child process appends its output to the log.
    pub(crate) fn writer(&self) -> io::Result<File> {
        self.0.output().try_clone()
    }

    /// Returns the size of the log in bytes, which is the position of the next output.
    pub(crate) fn end_position(&self) -> u64 {
        self.0.end_position()
    }

    /// Returns all output, with any secrets in it.
    pub(crate) fn read_all(&self) -> String {
        self.0.read_since(0, u64::MAX)
    }

    /// Returns the output after `position` for a report, but at most its last `max_bytes`. Returns
    /// `None` if the driver has secrets.
    pub(crate) fn quote_since(&self, position: u64, max_bytes: u64) -> Option<String> {
        self.0.unredacted.get().is_none().then(|| self.0.read_since(position, max_bytes))
    }

    /// Keeps the file, and returns the suffix with which a message names it instead of quoting it.
    pub(crate) fn reference(&self) -> String {
        let suffix = self.keep().map(|path| format!("; its output is in {}", path.display()));
        suffix.unwrap_or_else(|| "; it wrote nothing".to_owned())
    }

    fn new(path: PathBuf, file: File, is_kept: bool) -> Self {
        Self(Arc::new(LogFile { path, file, is_kept: is_kept.into(), unredacted: OnceLock::new() }))
    }
}

impl LogFile {
    /// Returns the file to which the driver writes.
    fn output(&self) -> &File {
        self.unredacted.get().map_or(&self.file, |unredacted| &unredacted.file)
    }

    fn end_position(&self) -> u64 {
        self.output().metadata().map_or(0, |metadata| metadata.len())
    }

    fn read_since(&self, position: u64, max_bytes: u64) -> String {
        let end = self.end_position();
        let start = position.max(end.saturating_sub(max_bytes));
        let mut bytes = vec![0; end.saturating_sub(start) as usize];
        // A normal read would move the file offset, which this process shares with the driver.
        let read = self.output().read_exact_at(&mut bytes, start);
        read.map(|()| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Replaces the content of the log file with the redacted output so far, if there are secrets.
    fn write_redacted(&self) {
        let Some(unredacted) = self.unredacted.get() else { return };
        let text = (unredacted.redact)(&self.read_since(0, u64::MAX));
        let result = self.file.set_len(0).and_then(|()| (&self.file).write_all(text.as_bytes()));
        if let Err(error) = result {
            _ = writeln!(io::stderr(), "cannot write {}: {error}", self.path.display());
        }
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        if self.is_kept.load(Ordering::SeqCst) {
            self.write_redacted();
        } else {
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl fmt::Debug for UnredactedOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnredactedOutput").finish_non_exhaustive()
    }
}

fn temporary_file() -> io::Result<tempfile::NamedTempFile> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("csi-driver-").suffix(".log").append(true);
    in_tmpdir(|parent| builder.tempfile_in(parent))
}
