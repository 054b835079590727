//! Runs the user's `--list-command` and `--restart-command`.

use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use csi_identity::Endpoint;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::DriverLog;

/// Runs the user's command that lists volumes, and returns its output.
pub(super) fn list(command: &str, timeout: Duration) -> io::Result<String> {
    // A command that ends in grep exits with 1 if there is no volume.
    run_shell(command, timeout, Some(1))
}

/// Runs a shell command, and returns its standard output. The error contains its standard error.
/// The exit code `empty_exit_code` counts as a success if the command prints nothing at all.
fn run_shell(command: &str, timeout: Duration, empty_exit_code: Option<i32>) -> io::Result<String> {
    // The output goes to files. With pipes, reading would wait for any daemon that the command has
    // started.
    let stdout = DriverLog::temporary()?;
    let stderr = DriverLog::temporary()?;
    let mut shell = Command::new("/bin/sh");
    shell
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(stdout.writer()?)
        .stderr(stderr.writer()?);
    // Ctrl-C must not reach the command, because the cleanup still needs the command's result.
    let mut shell = shell.process_group(0).spawn()?;
    let start = Instant::now();
    while start.elapsed() < timeout {
        match shell.try_wait()? {
            Some(status) if status.success() => return Ok(stdout.read_all()),
            Some(status)
                if empty_exit_code.is_some()
                    && status.code() == empty_exit_code
                    && stdout.end_position() + stderr.end_position() == 0 =>
            {
                return Ok(String::new());
            }
            Some(status) => {
                return Err(io::Error::other(format!("{status}: {}", stderr.read_all())));
            }
            None => sleep(Duration::from_millis(2)),
        }
    }
    kill_process_group(Pid::from_child(&shell), Signal::KILL)?;
    shell.wait()?;
    Err(io::Error::other(format!("it did not finish within {timeout:?}")))
}

/// Runs a command that restarts the driver, and waits until the old process has closed its socket.
pub(super) fn restart(command: &str, driver: &Endpoint, timeout: Duration) -> io::Result<()> {
    let old_connection = driver.connect_blocking();
    run_shell(command, timeout, None)?;
    let Ok(mut old_connection) = old_connection else { return Ok(()) };
    // A server closes an idle connection by itself after some time, so this wait has to be short.
    old_connection.set_read_timeout(Some(Duration::from_secs(3)))?;
    match old_connection.read_to_end(&mut Vec::new()) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(io::Error::other("the old process of the driver is still running"))
        }
        _ => Ok(()),
    }
}
