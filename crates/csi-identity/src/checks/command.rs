//! Runs the command of an `exec` check, and cleans up the processes that the command leaves.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::pin::pin;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use tokio::net::unix::pipe;
use tokio::sync::OwnedMutexGuard;
use tokio::task::yield_now;

use super::CheckResult;
use super::blocking_call::run_blocking_call;

/// How many bytes from the end of a command's standard error are kept.
const MAX_STDERR_LEN: usize = 64 << 10;

/// The largest capacity that Linux gives to a pipe by default, in bytes.
const MAX_PIPE_CAPACITY: u64 = 1 << 20;

/// Runs a command in a new process group, and fails unless the command exits with 0. Dropping the
/// future kills the process group. `guard` is held until the command has exited, so that the next
/// run of the check cannot start a second command.
pub(super) async fn run_command(command: &[OsString], guard: OwnedMutexGuard<()>) -> CheckResult {
    let (program, arguments) = command.split_first().ok_or("the command is empty")?;
    let to_reason = |error: io::Error| format!("{}: {error}", program.display());
    let (stderr, stderr_writer) = io::pipe().map_err(to_reason)?;
    let stderr = pipe::Receiver::from_owned_fd(stderr.into()).map_err(to_reason)?;
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(stderr_writer)
        .process_group(0)
        .spawn()
        .map_err(to_reason)?;
    let group = ProcessGroup { id: Pid::from_child(&child), has_exited: Arc::default() };
    let has_exited = Arc::clone(&group.has_exited);
    let group_id = group.id;
    let wait = move || wait_for_command(child, group_id, &has_exited);
    let exit = run_blocking_call(guard, wait);
    let CommandOutput { status, stderr } =
        read_until_exit(stderr, exit).await.map_err(to_reason)?;
    if status.success() {
        return Ok(());
    }
    match stderr.trim().lines().last() {
        Some(last_line) => Err(format!("{}: {status}: {last_line}", program.display())),
        None => Err(format!("{}: {status}", program.display())),
    }
}

/// Reads a command's standard error until `exit` completes, because the command would block on a
/// full pipe.
async fn read_until_exit(
    stderr: pipe::Receiver,
    exit: impl Future<Output = io::Result<ExitStatus>>,
) -> io::Result<CommandOutput> {
    let mut exit = pin!(exit);
    let mut tail = Vec::new();
    let status = tokio::select! {
        status = &mut exit => status?,
        result = read_tail(&stderr, &mut tail) => {
            result?;
            exit.await?
        }
    };
    // This read neither blocks nor goes on forever, because a process that has left the command's
    // group may keep the pipe open.
    let _ =
        File::from(stderr.into_nonblocking_fd()?).take(MAX_PIPE_CAPACITY).read_to_end(&mut tail);
    Ok(CommandOutput { status, stderr: String::from_utf8_lossy(&tail).into_owned() })
}

/// Reads a pipe to its end, and keeps the last [`MAX_STDERR_LEN`] bytes in `tail`.
async fn read_tail(pipe: &pipe::Receiver, tail: &mut Vec<u8>) -> io::Result<()> {
    loop {
        pipe.readable().await?;
        let mut buffer = vec![0; 16 << 10];
        match pipe.try_read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(len) => tail.extend(&buffer[..len]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        tail.drain(..tail.len().saturating_sub(MAX_STDERR_LEN));
        // An endless output must not keep the thread from the health requests.
        yield_now().await;
    }
}

/// The exit status and the end of the standard error of a finished command.
struct CommandOutput {
    status: ExitStatus,
    stderr: String,
}

/// The process group of a running command and its child processes. Dropping this value kills the
/// group.
struct ProcessGroup {
    id: Pid,
    /// Whether the command has exited. After the exit, the kernel may give the group's ID to
    /// another process, so `drop` must not kill that ID.
    has_exited: Arc<Mutex<bool>>,
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // The lock is held during the kill, so that the waiting thread cannot reap the command and
        // free its ID in the meantime.
        let has_exited = self.has_exited.lock().unwrap_or_else(PoisonError::into_inner);
        if !*has_exited {
            let _ = kill_process_group(self.id, Signal::KILL);
        }
    }
}

/// Waits until a command exits, kills the processes that remain in its group, and returns the
/// command's exit status.
fn wait_for_command(
    mut child: Child,
    group_id: Pid,
    has_exited: &Mutex<bool>,
) -> io::Result<ExitStatus> {
    // NOWAIT leaves the process as a zombie, so that the kernel cannot reuse its ID before the
    // kill.
    let without_reaping = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    let _ = retry_on_intr(|| waitid(WaitId::Pid(group_id), without_reaping));
    *has_exited.lock().unwrap_or_else(PoisonError::into_inner) = true;
    let _ = kill_process_group(group_id, Signal::KILL);
    let status = child.wait()?;
    // If this process is PID 1 of a container, it inherits the command's orphans and must reap
    // them.
    while retry_on_intr(|| waitid(WaitId::Pgid(Some(group_id)), WaitIdOptions::EXITED)).is_ok() {}
    Ok(status)
}
