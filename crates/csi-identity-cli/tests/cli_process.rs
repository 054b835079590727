//! Test helpers that run the binary, send HTTP requests to it, and wait with a timeout.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tempfile::{NamedTempFile, TempDir};
use tokio::net::TcpSocket;

/// The timeout for every wait in the tests. A wait comes close to this timeout only if something
/// hangs. A debug build reads the largest files in about a minute if eight tests share two cores.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// The most bytes that a test's socket adds to the path of the directory for temporary files.
const SOCKET_PATH_LEN: usize = 100;

/// A running `csi-identity` process, whose output goes to temporary files. The process is killed
/// when this value is dropped.
#[derive(Debug)]
pub(crate) struct CliProcess {
    child: Child,
    /// A free TCP port, which replaces the word `PORT` in the arguments.
    port: ReservedPort,
    stdout: NamedTempFile,
    stderr: NamedTempFile,
}

impl CliProcess {
    /// Starts the binary with arguments that are separated by spaces. The word `PORT` is replaced
    /// by a free TCP port.
    pub(crate) fn start(args: &str) -> Self {
        Self::start_with(args, |command| command)
    }

    /// Starts the `csi-identity` binary with arguments that are separated by spaces. `prepare` can
    /// change the command before the start, for example to set environment variables.
    pub(crate) fn start_with(
        args: &str,
        prepare: impl FnOnce(&mut Command) -> &mut Command,
    ) -> Self {
        let mut command = isolated_command(binary_path());
        let port = ReservedPort::new();
        // Only the end of an argument is replaced, because a random path can contain the word too.
        command.args(args.split_whitespace().map(|arg| match arg.strip_suffix("PORT") {
            Some(start) if start.ends_with([':', '=']) => format!("{start}{}", port.number()),
            _ => arg.to_owned(),
        }));
        let stdout = NamedTempFile::new().unwrap();
        let stderr = NamedTempFile::new().unwrap();
        command.stdin(Stdio::null());
        command.stdout(stdout.reopen().unwrap()).stderr(stderr.reopen().unwrap());
        let child = prepare(&mut command).spawn().unwrap();
        Self { child, port, stdout, stderr }
    }

    /// Returns what the process has written to stdout so far.
    pub(crate) fn stdout(&self) -> String {
        std::fs::read_to_string(self.stdout.path()).unwrap()
    }

    /// Returns what the process has written to stderr so far.
    pub(crate) fn stderr(&self) -> String {
        std::fs::read_to_string(self.stderr.path()).unwrap()
    }

    pub(crate) fn port(&self) -> u16 {
        self.port.number()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Sends SIGSTOP to the process, and waits until all its threads have stopped.
    pub(crate) fn pause(&self) {
        self.signal(Signal::STOP);
        let pid = Some(Pid::from_child(&self.child));
        let options = WaitOptions::UNTRACED | WaitOptions::NOHANG;
        let (_, status) = poll_until_some(|| waitpid(pid, options).unwrap());
        assert!(status.stopped(), "{status:?}");
    }

    /// Waits until the process exits, and asserts that the process did not panic.
    #[track_caller]
    pub(crate) fn wait(mut self) -> CliOutput {
        let status = poll_until_some(|| self.child.try_wait().unwrap());
        let code = status.code().unwrap_or_else(|| -status.signal().unwrap());
        let output = CliOutput { code, stdout: self.stdout(), stderr: self.stderr() };
        assert!(!output.stderr.contains("panicked at"), "{}", output.stderr);
        output
    }

    /// Sends SIGTERM to the process, and waits until the process exits.
    #[track_caller]
    pub(crate) fn stop(self) -> CliOutput {
        self.signal(Signal::TERM);
        self.wait()
    }

    /// Waits until the process listens on its port, sends a GET request, and returns the response.
    #[track_caller]
    pub(crate) fn http_get(&self, path: &str) -> HttpResponse {
        let mut stream = poll_until_some(|| TcpStream::connect(("127.0.0.1", self.port())).ok());
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        HttpResponse { status, body: body.to_owned() }
    }
}

impl Drop for CliProcess {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("--- output\n{}--- log\n{}---", self.stdout(), self.stderr());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The status code and the body of an HTTP response.
#[derive(Debug, PartialEq)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) body: String,
}

/// The exit code and the output of a `csi-identity` process that has exited.
#[derive(Debug)]
pub(crate) struct CliOutput {
    /// The exit code, or the negated number of the signal that killed the process.
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CliOutput {
    /// Asserts that the process exited with `code`, and that its output contains each text.
    ///
    /// The texts are searched in stderr for code 2, and otherwise in stdout. Any run of whitespace
    /// in the output is treated as one space.
    #[track_caller]
    pub(crate) fn assert_exit(&self, code: i32, texts: &[&str]) {
        assert_eq!(self.code, code, "{self:#?}");
        let output = if code == 2 { &self.stderr } else { &self.stdout };
        let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
        for text in texts {
            assert!(output.contains(text), "no {text:?} in {self:#?}");
        }
    }

    /// Parses stdout as JSON, and panics if that fails.
    #[track_caller]
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:#?}"))
    }
}

/// Returns the path of the binary under test. A relative `$CSI_IDENTITY_BIN` is resolved against
/// the workspace root, although Cargo runs tests in the directory of their package.
pub(crate) fn binary_path() -> PathBuf {
    let path = std::env::var_os("CSI_IDENTITY_BIN");
    let path = path.unwrap_or_else(|| env!("CARGO_BIN_EXE_csi-identity").into());
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// Returns a command that inherits only `PATH` and `TMPDIR` from the user's shell.
pub(crate) fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    // A relative path would break a command that runs in another directory.
    command.env("TMPDIR", std::env::current_dir().unwrap().join(std::env::temp_dir()));
    // Without HOME, the binary could find the user's kubeconfig through /etc/passwd.
    command.env("HOME", "/no/home");
    command
}

/// Returns the commands that the help lists, such as `serve` and `config check`.
pub(crate) fn all_commands() -> Vec<String> {
    let mut names = Vec::new();
    for parent in ["", "config "] {
        let help = run_cli(&format!("{parent}--help")).stdout;
        let list = help.split_once("Commands:\n").unwrap().1.split_once("\n\n").unwrap().0;
        // A long description continues on a line that begins with more spaces.
        let commands = list.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let commands = commands.filter(|command| !["", "help"].contains(command));
        names.extend(commands.map(|command| format!("{parent}{command}")));
    }
    names
}

/// Returns the shell command that runs `csi-identity serve` with these flags.
pub(crate) fn serve_in_shell(flags: &str) -> String {
    let binary = binary_path().display().to_string().replace('\'', r"'\''");
    format!("'{binary}' serve --vendor-version 1 {flags}")
}

/// Creates a temporary directory whose path is short enough for sockets, and needs no quoting.
pub(crate) fn temp_dir() -> TempDir {
    tempfile::tempdir_in(grpc_socket::temp_dir(SOCKET_PATH_LEN)).unwrap()
}

/// Runs the binary with arguments that are separated by spaces, and waits until the process exits.
#[track_caller]
pub(crate) fn run_cli(args: &str) -> CliOutput {
    CliProcess::start(args).wait()
}

/// Polls until the condition is true. Panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub(crate) fn wait_for(mut condition: impl FnMut() -> bool) {
    poll_until_some(|| condition().then_some(()));
}

/// Calls `attempt` until it returns `Some`, and returns that value. Panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub(crate) fn poll_until_some<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        let attempt_start = Instant::now();
        if let Some(value) = attempt() {
            return value;
        }
        assert!(start.elapsed() < WAIT_TIMEOUT, "still waiting after {WAIT_TIMEOUT:?}");
        // An expensive attempt, such as one that starts a process, leaves time for other tests.
        let pause = attempt_start.elapsed() * 4;
        thread::sleep(pause.clamp(Duration::from_millis(10), Duration::from_millis(200)));
    }
}

/// Returns a TCP port that stays a [`ReservedPort`] until all tests have ended.
pub(crate) fn free_port() -> u16 {
    static RESERVED: Mutex<Vec<ReservedPort>> = Mutex::new(Vec::new());
    let port = ReservedPort::new();
    let number = port.number();
    RESERVED.lock().unwrap().push(port);
    number
}

/// A TCP port that the kernel assigns to no other socket. The port refuses connections until a
/// server binds it by its number.
#[derive(Debug)]
pub(crate) struct ReservedPort(TcpSocket);

impl ReservedPort {
    pub(crate) fn new() -> Self {
        // Sockets with SO_REUSEADDR can share a port if at most one of them listens.
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([0, 0, 0, 0], 0).into()).unwrap();
        Self(socket)
    }

    pub(crate) fn number(&self) -> u16 {
        self.0.local_addr().unwrap().port()
    }
}
