//! The state file, in which the agent stores its registration status for scripts and
//! `wait-registered`.
//!
//! The agent holds an exclusive file lock on the current file. A reader that can lock the file
//! therefore knows that the agent has exited, or that the agent has just replaced the file.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::AgentStatus;

impl AgentStatus {
    /// Reads the driver's registration status from the JSON file that a running agent keeps up to
    /// date (`--state-file`).
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or parsed, or if the agent that wrote it is no longer
    /// running.
    pub fn read(path: impl AsRef<Path>) -> io::Result<Self> {
        loop {
            let file = File::open(&path)?;
            let status = serde_json::from_reader(&file)?;
            match file.try_lock_shared() {
                // The agent holds the lock, so the agent is running.
                Err(TryLockError::WouldBlock) => return Ok(status),
                Err(TryLockError::Error(error)) => return Err(error),
                // The agent has replaced the file since it was opened, so read the new file.
                Ok(()) if fs::metadata(&path)?.ino() != file.metadata()?.ino() => {}
                Ok(()) => {
                    let reason = "no agent is running that keeps this file up to date";
                    return Err(io::Error::other(reason));
                }
            }
        }
    }
}

/// The writer of the file that holds the agent's latest registration status as JSON.
#[derive(Debug)]
pub(super) struct StateFile {
    path: PathBuf,
    /// The file that was written last. The file stays open and locked, so that readers can tell
    /// that the writing process is still running.
    locked_file: Option<File>,
}

impl StateFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, locked_file: None }
    }

    /// Replaces the state file atomically, so that readers never see a partly written file.
    pub(super) fn write(&mut self, status: &AgentStatus) -> io::Result<()> {
        let mut temporary_path = self.path.clone().into_os_string();
        temporary_path.push(".new");
        let file = File::create(&temporary_path)?;
        serde_json::to_writer_pretty(&file, status)?;
        file.try_lock()?;
        fs::rename(&temporary_path, &self.path)?;
        self.locked_file = Some(file);
        Ok(())
    }
}

/// Serializes and deserializes a `SystemTime` as an RFC 3339 timestamp.
pub(super) mod rfc3339 {
    use std::time::SystemTime;

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(
        time: &SystemTime,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&humantime::format_rfc3339_millis(*time))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<SystemTime, D::Error> {
        humantime::parse_rfc3339(&String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::SystemTime;

    use super::*;
    use crate::RegistrationState;

    #[test]
    fn reading_the_registration_status_file_succeeds_while_another_thread_keeps_rewriting_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state.json");
        let status = AgentStatus {
            state: RegistrationState::Registered,
            reason: String::new(),
            problem: false,
            since: SystemTime::UNIX_EPOCH,
            driver: None,
        };
        let mut file = StateFile::new(path.clone());
        file.write(&status).unwrap();
        thread::scope(|scope| {
            let writer = scope.spawn(|| (0..300).for_each(|_| file.write(&status).unwrap()));
            while !writer.is_finished() {
                assert_eq!(AgentStatus::read(&path).unwrap(), status);
            }
        });
    }
}
