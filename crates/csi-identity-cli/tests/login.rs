//! Tests logins in a terminal, where a login plugin waits for a person's password.

use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;

use crate::cli_process::{CliProcess, poll_until_some, temp_dir, wait_for};
use crate::https;

/// The end of a login plugin's script that accepts only the password `right`. The token has
/// already expired.
const PROMPT: &str = r#"echo Password: >&2; read -r word
test "$word" = right && echo '{"status": {"token": "a", "expirationTimestamp": "2001-01-01T00:00:00Z"}}'"#;

/// A terminal in which a login plugin has turned off the echo, and waits for a password.
pub(crate) struct PasswordPrompt {
    keyboard: File,
    terminal: File,
    /// An API server that responds only when the test does so.
    server: TcpListener,
}

impl PasswordPrompt {
    /// Starts the binary, and waits for the prompt. The plugin first sleeps for `delay_seconds`.
    pub(crate) fn start(args: &str, delay_seconds: u32) -> (Self, CliProcess) {
        let keyboard = File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap());
        rustix::io::fcntl_setfd(&keyboard, rustix::io::FdFlags::CLOEXEC).unwrap();
        grantpt(&keyboard).and_then(|()| unlockpt(&keyboard)).unwrap();
        let name = ptsname(&keyboard, Vec::new()).unwrap();
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let terminal = File::from(rustix::fs::open(name, flags, Mode::empty()).unwrap());

        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        server.set_nonblocking(true).unwrap();
        let url = format!("https://{}", server.local_addr().unwrap());
        let script = format!("sleep {delay_seconds}; {PROMPT}");
        let kubeconfig = json!({
            "current-context": "a",
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "users": [{"name": "a", "user": {"exec": {"command": "sh", "args": ["-c", script]}}}],
            "clusters": [{"name": "a", "cluster": https::cluster_at(&url)}],
        });
        let directory = temp_dir();
        let file = directory.path().join("kubeconfig");
        fs::write(&file, kubeconfig.to_string()).unwrap();
        let process = CliProcess::start_with(args, |command| {
            command.env("KUBECONFIG", file).stdin(terminal.try_clone().unwrap())
        });
        wait_for(|| process.stderr().contains("Password:"));
        let prompt = Self { keyboard, terminal, server };
        prompt.set_echo(false);
        (prompt, process)
    }

    /// Starts `status`, rejects its first token, and waits for the second prompt.
    fn start_second_login() -> (Self, CliProcess) {
        let (prompt, status) = Self::start("status --timeout 10m", 0);
        prompt.set_echo(true);
        prompt.enter("right");
        wait_for(|| {
            prompt.reject_request();
            status.stderr().matches("Password:").count() == 2
        });
        prompt.set_echo(false);
        (prompt, status)
    }

    /// Responds with HTTP 401, if a request is waiting.
    fn reject_request(&self) {
        let Ok((connection, _)) = self.server.accept() else { return };
        connection.set_nonblocking(false).unwrap();
        connection.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        https::serve_request(connection, |_| "HTTP/1.0 401 Unauthorized\r\n\r\n".to_owned());
    }

    /// Changes the echo for the plugin, so that the plugin needs no stty.
    fn set_echo(&self, is_on: bool) {
        let mut settings = tcgetattr(&self.terminal).unwrap();
        settings.local_modes.set(LocalModes::ECHO, is_on);
        tcsetattr(&self.terminal, OptionalActions::Now, &settings).unwrap();
    }

    fn enter(&self, password: &str) {
        writeln!(&self.keyboard, "{password}").unwrap();
    }

    pub(crate) fn has_echo(&self) -> bool {
        tcgetattr(&self.terminal).unwrap().local_modes.contains(LocalModes::ECHO)
    }
}

#[test]
fn a_login_in_a_terminal_can_take_longer_than_the_timeout() {
    let (prompt, status) = PasswordPrompt::start("status --timeout 100ms", 1);
    prompt.enter("right");
    status.wait().assert_exit(2, &["cannot list"]);
}

#[test]
fn a_failed_login_restores_the_echo() {
    let (prompt, status) = PasswordPrompt::start("status", 0);
    prompt.enter("wrong");
    status.wait().assert_exit(2, &["login plugin sh: failed"]);
    assert!(prompt.has_echo());
}

#[test]
fn a_signal_at_the_password_prompt_restores_the_echo_and_ends_the_command() {
    for signal in [Signal::INT, Signal::TERM] {
        let (prompt, status) = PasswordPrompt::start("status", 0);
        status.signal(signal);
        assert_eq!(status.wait().code, -signal.as_raw());
        assert!(prompt.has_echo());
    }
}

#[test]
fn a_signal_at_the_second_password_prompt_restores_the_echo() {
    let (prompt, status) = PasswordPrompt::start_second_login();
    assert_eq!(status.stop().code, -Signal::TERM.as_raw());
    assert!(prompt.has_echo());
}

#[test]
fn a_token_that_is_rejected_after_the_second_login_ends_the_command() {
    let (prompt, status) = PasswordPrompt::start_second_login();
    prompt.enter("right");
    wait_for(|| {
        prompt.reject_request();
        status.stderr().contains("cannot list")
    });
    status.wait().assert_exit(2, &["the credentials were refused"]);
}

#[test]
fn a_signal_after_the_login_ends_the_command() {
    let (prompt, status) = PasswordPrompt::start("status --timeout 10m", 0);
    prompt.enter("right");
    let _connection = poll_until_some(|| prompt.server.accept().ok());
    assert_eq!(status.stop().code, -Signal::TERM.as_raw());
}
