//! Runs the program, waits for things with a limit, and sends HTTP requests.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

/// How long anything may take. Nothing comes near it unless it hangs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A running program. It is killed when dropped.
#[derive(Debug)]
pub(crate) struct CliProcess {
    child: Child,
    /// Stands in for `PORT` in the arguments.
    port: u16,
    stdout: NamedTempFile,
    stderr: NamedTempFile,
}

impl CliProcess {
    /// Starts the program with arguments that are separated by spaces.
    pub(crate) fn start(args: &str) -> Self {
        Self::start_with(args, |command| command)
    }

    pub(crate) fn start_with(
        args: &str,
        prepare: impl FnOnce(&mut Command) -> &mut Command,
    ) -> Self {
        let mut command = Command::new(binary_path());
        let port = free_port();
        command.args(args.replace("PORT", &port.to_string()).split_whitespace());
        for variable in ["CSI_ENDPOINT", "CSI_IDENTITY_CONFIG", "COLUMNS", "NO_COLOR"] {
            command.env_remove(variable);
        }
        let (stdout, stderr) = (NamedTempFile::new().unwrap(), NamedTempFile::new().unwrap());
        command.stdin(Stdio::null());
        command.stdout(stdout.reopen().unwrap()).stderr(stderr.reopen().unwrap());
        let child = prepare(&mut command).spawn().unwrap();
        Self { child, port, stdout, stderr }
    }

    pub(crate) fn stdout(&self) -> String {
        std::fs::read_to_string(self.stdout.path()).unwrap()
    }

    pub(crate) fn stderr(&self) -> String {
        std::fs::read_to_string(self.stderr.path()).unwrap()
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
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

    /// Waits until the program exits.
    #[track_caller]
    pub(crate) fn wait(mut self) -> CliOutput {
        let status = poll_until_some(|| self.child.try_wait().unwrap());
        let code = status.code().unwrap_or_else(|| -status.signal().unwrap());
        let output = CliOutput { code, stdout: self.stdout(), stderr: self.stderr() };
        assert!(!output.stderr.contains("panicked at"), "{}", output.stderr);
        output
    }

    #[track_caller]
    pub(crate) fn stop(self) -> CliOutput {
        self.signal(Signal::TERM);
        self.wait()
    }

    /// Status code and body of the answer to a GET request. Waits until the port is open.
    #[track_caller]
    pub(crate) fn http_get(&self, path: &str) -> (u16, String) {
        let mut stream = poll_until_some(|| TcpStream::connect(("127.0.0.1", self.port)).ok());
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
            .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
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

/// How a program ended.
#[derive(Debug)]
pub(crate) struct CliOutput {
    /// The exit code, or the signal that ended it as a negative number.
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CliOutput {
    /// Compares the exit code, and looks for texts on stdout, or for code 2 on stderr. Runs of
    /// spaces count as one.
    #[track_caller]
    pub(crate) fn assert_exit(&self, code: i32, texts: &[&str]) {
        assert_eq!(self.code, code, "{self:#?}");
        let output = if code == 2 { &self.stderr } else { &self.stdout };
        let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
        for text in texts {
            assert!(output.contains(text), "no {text:?} in {self:#?}");
        }
    }

    #[track_caller]
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:#?}"))
    }
}

/// The program to test. A relative path starts at the workspace, though Cargo runs tests in the
/// folder of their package.
pub(crate) fn binary_path() -> PathBuf {
    let path = std::env::var_os("CSI_IDENTITY_BIN");
    let path = path.unwrap_or_else(|| env!("CARGO_BIN_EXE_csi-identity").into());
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

#[track_caller]
pub(crate) fn run_cli(args: &str) -> CliOutput {
    CliProcess::start(args).wait()
}

/// Waits until a condition holds.
#[track_caller]
pub(crate) fn wait_for(mut condition: impl FnMut() -> bool) {
    poll_until_some(|| condition().then_some(()));
}

/// Calls a function until it returns something.
#[track_caller]
pub(crate) fn poll_until_some<T>(mut function: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = function() {
            return value;
        }
        assert!(start.elapsed() < WAIT_TIMEOUT, "still waiting after {WAIT_TIMEOUT:?}");
        thread::sleep(Duration::from_millis(10));
    }
}

/// A free port below the range from which the system serves other programs.
pub(crate) fn free_port() -> u16 {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    poll_until_some(|| {
        let number = std::process::id() * 500 + COUNT.fetch_add(1, Ordering::Relaxed);
        let port = u16::try_from(10_000 + number % 20_000).unwrap();
        TcpListener::bind(("0.0.0.0", port)).is_ok().then_some(port)
    })
}
