//! Runs external commands such as `mount` and `mkfs`, called tools here, and kills those that hang.
//!
//! A tool must never work on a volume at the same time as a later call, so two rules hold:
//!
//! - After a timeout, the tool and its descendants are killed, and the call waits until the tool
//!   has exited.
//! - If the driver dies, the kernel kills the tool.
//!
//! A daemon that a tool has started, such as a FUSE server, keeps running after the tool has
//! exited. [`daemons`] cleans up after such processes.

mod daemons;

use std::fs::File;
use std::io::{Seek, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};
use std::{fs, io};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, getpid, getppid, kill_process, pidfd_open,
    set_parent_process_death_signal, waitpid,
};
use tonic::{Code, Status};

use self::daemons::OutputFile;
use crate::error::At;
use crate::kernel::namespace;

/// The default timeout for a mount that hangs, or an external command such as `mkfs` that hangs. It
/// is half of the kubelet's timeout for a CSI call.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval at which a running external command is checked for CPU or I/O activity, and for its
/// timeout.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };

/// Runs a command without input, and returns its trimmed standard output.
///
/// A command that neither computes nor completes any I/O for a minute is killed with its children.
/// A command that retries forever never counts as hung, so give it a
/// [time limit](Tool::time_limit).
///
/// If the driver terminates, the kernel kills the command, but not the command's own children. So
/// the command may leave a daemon running, such as a FUSE server. The daemon's later output is
/// discarded. If the driver is process 1, it reaps the daemon when the daemon terminates.
///
/// # Errors
///
/// DEADLINE_EXCEEDED if the command hung and was killed. RESOURCE_EXHAUSTED if the command reports
/// a full disk, and INTERNAL for other failures. The message has the command's standard error, but
/// not its arguments. If the command cannot start, the code comes from [`At`].
pub fn run(command: &mut Command) -> Result<String, Status> {
    Tool::new(command).run()
}

/// Runs a command that needs input or a time limit, or whose exit code has a meaning.
///
/// For other commands, use [`run`]. Its docs also describe how a command is killed.
/// ```
/// use std::process::Command;
///
/// use csi_node::Tool;
///
/// let output = Tool::new(Command::new("grep").arg("key")).input("secret").output()?;
/// assert_eq!(output.status.code(), Some(1));
/// # Ok::<(), tonic::Status>(())
/// ```
#[must_use = "a tool does nothing until it runs"]
pub struct Tool<'a> {
    command: &'a mut Command,
    input: Option<&'a [u8]>,
    timeout: ToolTimeout,
}

impl<'a> Tool<'a> {
    /// Prepares a command without input, which is killed after a minute without CPU or I/O
    /// activity.
    pub fn new(command: &'a mut Command) -> Self {
        Self { command, input: None, timeout: ToolTimeout::Idle(DEFAULT_TIMEOUT) }
    }

    /// Passes `bytes`, such as an encryption key, to the command's standard input. They are not
    /// written to any disk.
    pub fn input(self, bytes: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self { input: Some(bytes.as_ref()), ..self }
    }

    /// Kills the command after this time, even if the command is still making progress.
    pub fn time_limit(self, timeout: Duration) -> Self {
        Self { timeout: ToolTimeout::Total(timeout), ..self }
    }

    /// Runs the command, and returns its trimmed standard output.
    ///
    /// # Errors
    ///
    /// Fails like [`run`] unless the exit code is 0.
    pub fn run(self) -> Result<String, Status> {
        let output = spawn_and_capture(self.command, self.input, self.timeout, None)?;
        stdout_or_error(self.command, &output)
    }

    /// Runs the command, and returns its exit code and all its output.
    ///
    /// # Errors
    ///
    /// DEADLINE_EXCEEDED if the command was killed after its time limit. If the command cannot
    /// start, the code comes from [`At`]. An exit code other than 0 is not an error.
    pub fn output(self) -> Result<Output, Status> {
        spawn_and_capture(self.command, self.input, self.timeout, None)
    }
}

/// The timeout after which an external command, such as `mount` or `mkfs`, is killed.
#[derive(Clone, Copy)]
pub(crate) enum ToolTimeout {
    /// Kills the command after this long without CPU or I/O activity. A command that makes progress
    /// has no limit, because `e2fsck` on a large disk can take hours, and would never finish if it
    /// had to start again.
    Idle(Duration),
    /// Kills the command this long after its start, even if it is still making progress. Use this
    /// timeout for commands that retry forever.
    Total(Duration),
}

/// Runs an external command, and returns its trimmed standard output. Fails unless the exit code is
/// 0.
pub(crate) fn run_tool(command: &mut Command, timeout: ToolTimeout) -> Result<String, Status> {
    let output = output(command, timeout)?;
    stdout_or_error(command, &output)
}

/// Runs an external command that sees `table` instead of the real `/proc/mounts`, and returns its
/// trimmed standard output.
///
/// `resize2fs` and the XFS tools access every mount in the table, so with the real table, any hung
/// mount would block them.
pub(crate) fn run_with_own_mount_table(
    command: &mut Command,
    table: &str,
    timeout: ToolTimeout,
) -> Result<String, Status> {
    let output = spawn_and_capture(command, None, timeout, Some(table))?;
    stdout_or_error(command, &output)
}

/// Runs an external command, and returns its exit code and output. An exit code other than 0 is not
/// an error.
pub(crate) fn output(command: &mut Command, timeout: ToolTimeout) -> Result<Output, Status> {
    spawn_and_capture(command, None, timeout, None)
}

/// Runs a command like [`output`], and passes `input` as its standard input.
pub(crate) fn output_with_input(
    command: &mut Command,
    input: &[u8],
    timeout: ToolTimeout,
) -> Result<Output, Status> {
    spawn_and_capture(command, Some(input), timeout, None)
}

/// Returns the gRPC error for an external command that has failed, with its exit code and standard
/// error.
pub(crate) fn tool_error(command: &Command, output: &Output) -> Status {
    let message = String::from_utf8_lossy(&output.stderr);
    let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
    let code = if message.contains("No space left on device") {
        Code::ResourceExhausted
    } else {
        Code::Internal
    };
    let program = command.get_program().display();
    Status::new(code, format!("{program}: {}: {message}", output.status))
}

/// Returns the trimmed standard output of an external command that has succeeded, and otherwise its
/// error.
fn stdout_or_error(command: &Command, output: &Output) -> Result<String, Status> {
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    Err(tool_error(command, output))
}

/// Starts an external command, waits for it, and returns its exit code and output. Fails with
/// DEADLINE_EXCEEDED if the command was killed after its timeout.
///
/// If `mount_table` is given, the command sees that text instead of the real `/proc/mounts`.
fn spawn_and_capture(
    command: &mut Command,
    input: Option<&[u8]>,
    timeout: ToolTimeout,
    mount_table: Option<&str>,
) -> Result<Output, Status> {
    let result = capture_output(command, input, timeout, mount_table);
    result.at(command.get_program())?.ok_or_else(|| {
        let (ToolTimeout::Idle(duration) | ToolTimeout::Total(duration)) = timeout;
        let program = command.get_program().display();
        Status::deadline_exceeded(format!("{program} hung for {duration:?} and was killed"))
    })
}

/// Runs an external command with its output redirected to files in memory, and returns that output.
/// Returns `None` if the command was killed after its timeout.
fn capture_output(
    command: &mut Command,
    input: Option<&[u8]>,
    timeout: ToolTimeout,
    mount_table: Option<&str>,
) -> io::Result<Option<Output>> {
    let stdout_file = OutputFile::new()?;
    let stderr_file = OutputFile::new()?;
    let stdin = match input {
        Some(bytes) => stdin_from_memory(bytes)?,
        None => Stdio::null(),
    };
    command.stdin(stdin);
    command.stdout(stdout_file.writer()?).stderr(stderr_file.writer()?);
    daemons::set_process_group(command);
    kill_when_driver_exits(command);
    let wait = |child| wait_or_kill(child, timeout, Instant::now);
    let status = match mount_table {
        Some(table) => spawn_with_own_mount_table(command, table, wait),
        None => command.spawn().and_then(wait),
    };
    // The `Command` would otherwise keep the files open, and look like a daemon that still writes.
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let status = status?;
    let stdout = stdout_file.read();
    let stderr = stderr_file.read();
    daemons::watch_leftovers([stdout_file, stderr_file]);
    let stdout = stdout?;
    let stderr = stderr?;
    Ok(status.map(|status| Output { status, stdout, stderr }))
}

/// Makes the kernel kill an external command when the driver exits, so that the command cannot work
/// on a volume at the same time as the restarted driver.
///
/// The kernel kills the command as soon as the *thread* that started it exits. The command's
/// children do not inherit this setting.
#[expect(unsafe_code, reason = "std has no stable, safe way to set the parent-death signal")]
fn kill_when_driver_exits(command: &mut Command) {
    let driver = getpid();
    let in_child = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The driver may have been killed since the fork.
        match getppid() {
            Some(parent) if parent != driver => Err(Errno::SRCH.into()),
            _ => Ok(()),
        }
    };
    // SAFETY: the closure makes two system calls. It allocates nothing and takes no lock.
    unsafe { command.pre_exec(in_child) };
}

/// Starts an external command that sees `table` instead of the real `/proc/mounts`, and waits for
/// it with `wait`.
///
/// A separate thread starts the command, and must outlive it because of [`kill_when_driver_exits`].
/// That thread has no real `/proc`, so the calling thread watches the command.
fn spawn_with_own_mount_table(
    command: &mut Command,
    table: &str,
    wait: impl FnOnce(Child) -> io::Result<Option<ExitStatus>>,
) -> io::Result<Option<ExitStatus>> {
    let (child_sender, child_receiver) = mpsc::channel();
    // The calling thread holds this lock until the tool has exited.
    let tool_running = &Mutex::new(());
    let parent_thread = move || {
        let mut spawn_and_outlive_tool = || {
            let _ = child_sender.send(command.spawn());
            drop(tool_running.lock());
        };
        // In a chroot, the mounts cannot be made private. The tool then sees the real mount table.
        if namespace::run_with_mount_table(table, &mut spawn_and_outlive_tool).is_err() {
            spawn_and_outlive_tool();
        }
    };
    thread::scope(|scope| {
        let _running_guard = tool_running.lock();
        thread::Builder::new().name("tool-parent".into()).spawn_scoped(scope, parent_thread)?;
        let spawn_result = child_receiver.recv().map_err(io::Error::other)?;
        wait(spawn_result?)
    })
}

/// Returns a standard input from which an external command reads `bytes`. The bytes are kept in a
/// file in memory.
///
/// Unlike a pipe, the file accepts any amount of data before the command starts to read.
fn stdin_from_memory(bytes: &[u8]) -> io::Result<Stdio> {
    let mut file = File::from(memfd_create("input", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(file.into())
}

/// Waits for a child process, and returns its exit status. After the timeout, kills the child and
/// its descendants, and returns `None`. `now` returns the current time.
fn wait_or_kill(
    mut child: Child,
    timeout: ToolTimeout,
    mut now: impl FnMut() -> Instant,
) -> io::Result<Option<ExitStatus>> {
    let pid = Pid::from_child(&child);
    let pidfd = pidfd_open(pid, PidfdFlags::empty());
    let (ToolTimeout::Idle(duration) | ToolTimeout::Total(duration)) = timeout;
    let mut timer_start = now();
    let mut last_activity = 0;
    loop {
        match &pidfd {
            Ok(pidfd) => _ = poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&POLL_INTERVAL)),
            // Linux before 5.3 has no `pidfd_open`.
            Err(_) => thread::sleep(Duration::from_millis(10)),
        }
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        // The time is read first, so that a stall of this thread does not count as idle time.
        let elapsed = now() - timer_start;
        let processes = process_tree(pid);
        let activity: u64 = processes.iter().copied().map(context_switches).sum();
        if matches!(timeout, ToolTimeout::Idle(_)) && activity != last_activity {
            timer_start = now();
            last_activity = activity;
        } else if elapsed >= duration {
            kill_process_tree(child, &processes)?;
            return Ok(None);
        }
    }
}

/// Kills a child process and its descendants, and waits until the child has exited. `processes` has
/// the PID of the child, followed by the PIDs of its descendants.
///
/// The wait has no timeout, even if the child is stuck in the kernel. The volume stays locked
/// meanwhile, so stuck commands do not pile up, and no mount can appear after the volume is
/// unstaged.
fn kill_process_tree(mut child: Child, processes: &[Pid]) -> io::Result<()> {
    for &pid in processes {
        let _ = kill_process(pid, Signal::KILL);
    }
    child.wait()?;
    // If the driver is PID 1 of its container, it inherits the descendants and must reap them.
    for &pid in &processes[1..] {
        let _ = waitpid(Some(pid), WaitOptions::empty());
    }
    Ok(())
}

/// Returns the PID of a process, followed by the PIDs of all its descendants.
///
/// A separate process group would be easier to kill, but it would outlive a driver whose own group
/// is killed.
fn process_tree(pid: Pid) -> Vec<Pid> {
    let children =
        fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    let mut tree = vec![pid];
    for child in children.split_whitespace() {
        if let Some(child_pid) = child.parse().ok().and_then(Pid::from_raw) {
            tree.extend(process_tree(child_pid));
        }
    }
    tree
}

/// Returns the number of context switches of all threads of a process.
///
/// The number measures activity: it rises whenever the process computes or its I/O completes.
fn context_switches(pid: Pid) -> u64 {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return 0 };
    let statuses: String = threads
        .flatten()
        .filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok())
        .collect();
    let parse_count = |line: &str| {
        let (_, count) = line.split_once("ctxt_switches:")?;
        count.trim().parse::<u64>().ok()
    };
    statuses.lines().filter_map(parse_count).sum()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Runs a shell script with `run_tool`, and returns its standard output.
    fn sh(script: &str, timeout: ToolTimeout) -> Result<String, Status> {
        run_tool(Command::new("sh").args(["-c", script]), timeout)
    }

    /// Polls until `is_done` returns true. Panics with `description` after a minute.
    fn wait_for(description: &str, mut is_done: impl FnMut() -> bool) {
        let start = Instant::now();
        while !is_done() {
            assert!(start.elapsed() < 60 * SECOND, "timed out: {description}");
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns a command whose child process reads the standard input until its end.
    fn reader() -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", "cat; true"]).stdin(Stdio::piped()).stdout(Stdio::null());
        command
    }

    /// Waits for a [`reader`] with a made-up clock, on which the reader works for a few minutes.
    /// The clock advances only after the reader has been active.
    fn wait_while_active(mut child: Child, timeout: ToolTimeout) -> io::Result<Option<ExitStatus>> {
        let pid = Pid::from_child(&child);
        let activity = || process_tree(pid).into_iter().map(context_switches).sum::<u64>();
        let mut input = child.stdin.take();
        let mut time = Instant::now();
        let end = time + 300 * SECOND;
        wait_or_kill(child, timeout, || {
            if time < end {
                let before = activity();
                wait_for("the reader is active", || {
                    input.as_ref().unwrap().write_all(b"x").unwrap();
                    activity() > before
                });
                time += 60 * SECOND;
            } else {
                input = None;
            }
            time
        })
    }

    #[test]
    fn external_command_that_hangs_is_killed_with_an_error_that_names_the_timeout() {
        let error = sh("exec sleep 120", ToolTimeout::Idle(SECOND / 10)).unwrap_err();
        assert_eq!(error.message(), "sh hung for 100ms and was killed");
    }

    #[test]
    fn external_command_that_hangs_is_killed_together_with_its_child_processes() {
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 120 & echo $!; wait"]).stdout(Stdio::piped());
        let mut tool = command.spawn().unwrap();
        let child = BufReader::new(tool.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let is_running = || fs::read_link(format!("/proc/{child}/exe")).is_ok();
        wait_for("the child runs", is_running);
        assert_eq!(wait_or_kill(tool, ToolTimeout::Idle(SECOND / 10), Instant::now).unwrap(), None);
        wait_for("the child is killed", || !is_running());
    }

    #[test]
    fn external_command_that_makes_progress_is_killed_only_if_its_total_run_time_is_limited() {
        let status = |timeout| wait_while_active(reader().spawn().unwrap(), timeout).unwrap();
        assert!(status(ToolTimeout::Idle(SECOND)).unwrap().success());
        assert_eq!(status(ToolTimeout::Total(SECOND)), None);
    }

    #[test]
    fn active_external_command_is_not_killed_as_hung_when_it_runs_with_a_fake_mount_table() {
        let wait = |child| wait_while_active(child, ToolTimeout::Idle(SECOND));
        assert!(spawn_with_own_mount_table(&mut reader(), "", wait).unwrap().unwrap().success());
    }

    #[test]
    fn external_command_gets_the_stdin_and_the_time_limit_that_the_caller_has_set() {
        let input = vec![b'k'; 1 << 20];
        let mut command = Command::new("sh");
        let output =
            Tool::new(command.args(["-c", "cat; exit 15"])).input(&input).output().unwrap();
        assert!(output.status.code() == Some(15) && output.stdout == input);
        let slow = Tool::new(Command::new("sleep").arg("60")).time_limit(SECOND / 10).output();
        assert_eq!(slow.unwrap_err().code(), Code::DeadlineExceeded);
    }

    #[test]
    fn error_of_a_failed_external_command_contains_its_stderr_but_not_its_arguments() {
        let error =
            sh("seq 100000; echo no >&2; exit 3", ToolTimeout::Idle(DEFAULT_TIMEOUT)).unwrap_err();
        assert_eq!((error.code(), error.message()), (Code::Internal, "sh: exit status: 3: no"));
    }
}
