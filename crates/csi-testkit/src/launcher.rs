//! Starts the driver from the shell command in `--command`.

use std::os::unix::fs::FileTypeExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{fs, io};

use csi_identity::Endpoint;
use tempfile::TempDir;

use crate::{DriverLog, Launch, home, temporary};

/// The command that runs a program in its own mount namespace.
const MOUNT_NAMESPACE_WRAPPER: &str = "unshare --mount --propagation=slave";
/// The command that runs a program in its own PID and mount namespaces, as in a container. setpriv
/// kills the container when the calling thread ends, even if this process is killed.
const CONTAINER_WRAPPER: &str = "setpriv --pdeathsig KILL \
    unshare --pid --fork --kill-child --mount-proc --propagation unchanged";

/// How much a started driver is separated from the host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Isolation {
    /// The driver shares its `HOME`, mounts and processes with the host.
    None,
    /// The driver has its own `HOME` and, if it runs as root, its own mount namespace.
    Files,
    /// The driver has its own `HOME`, mount namespace and PID namespace. All its processes
    /// terminate when its first process does.
    Container,
}

/// Builds the commands that start a driver, with its environment, isolation and log.
pub(crate) struct Launcher {
    pub(crate) log: DriverLog,
    /// The sockets on which the started driver has to listen. A socket on which another process
    /// already listened is left out. The first socket is the driver's main endpoint.
    pub(crate) sockets: Vec<Endpoint>,
    /// The shell script that contains the user's command.
    script: String,
    /// The command that runs the shell in new namespaces. It is empty if the shell runs directly.
    wrapper: &'static str,
    controller: Option<Endpoint>,
    /// The directory that contains the driver's `HOME` directories, if the driver is isolated.
    homes: Option<TempDir>,
}

impl Launcher {
    /// Creates a launcher that can start the driver's shell command several times. Fails if another
    /// server already listens at `endpoint`.
    pub(crate) fn new(
        command: &str,
        endpoint: &Endpoint,
        controller: Option<&Endpoint>,
        launch: &Launch,
        isolation: Isolation,
    ) -> io::Result<Self> {
        if !has_no_server(endpoint) {
            let message =
                format!("{endpoint} is in use: stop its server or choose another endpoint");
            return Err(io::Error::new(io::ErrorKind::AddrInUse, message));
        }
        let works = |wrapper| {
            shell_command(wrapper, ":").output().is_ok_and(|output| output.status.success())
        };
        // The shell has to survive SIGTERM, so that it can return the exit status of the driver.
        let script_with_trap = format!("trap : TERM\n{command}");
        let (wrapper, script) = match isolation {
            Isolation::Container => (CONTAINER_WRAPPER, command.to_owned()),
            Isolation::Files if works(MOUNT_NAMESPACE_WRAPPER) => {
                (MOUNT_NAMESPACE_WRAPPER, script_with_trap)
            }
            _ => ("", script_with_trap),
        };
        let mut sockets = vec![endpoint.clone()];
        sockets.extend(controller.filter(|socket| has_no_server(socket)).cloned());
        let log = launch.log_or_temporary()?;
        let homes = match isolation {
            Isolation::None => None,
            Isolation::Files | Isolation::Container => Some(temporary::directory()?),
        };
        Ok(Self { log, sockets, script, wrapper, controller: controller.cloned(), homes })
    }

    /// Returns the command that starts the driver once. `generation` is the number of the `HOME`
    /// directory to use, so two starts with the same number share their `HOME`.
    pub(crate) fn command(&self, generation: u32) -> io::Result<Command> {
        let mut command = shell_command(self.wrapper, &self.script);
        if let Some(home) = self.home(generation) {
            if !home.exists() {
                home::create(&home)?;
            }
            command.env("HOME", home);
        }
        command.env("CSI_ENDPOINT", self.sockets[0].to_string());
        if let Some(controller) = &self.controller {
            command.env("CSI_CONTROLLER_ENDPOINT", controller.to_string());
        }
        command.stdin(Stdio::null()).stdout(self.log.writer()?).stderr(self.log.writer()?);
        // The driver gets its own process group. Ctrl-C must not reach the driver, because the
        // driver has to delete its volumes afterwards.
        command.process_group(0);
        Ok(command)
    }

    /// Returns the path of the driver's separate `HOME` directory with the number `generation`, or
    /// `None` if the driver uses the user's real `HOME`.
    pub(crate) fn home(&self, generation: u32) -> Option<PathBuf> {
        Some(self.homes.as_ref()?.path().join(format!("home-{generation}")))
    }

    /// Removes the socket files that a killed driver has left behind, if `should_remove` selects
    /// them.
    pub(crate) fn remove_sockets(&self, should_remove: impl Fn(&Endpoint) -> bool) {
        for socket in self.sockets.iter().filter(|socket| should_remove(socket)) {
            if fs::symlink_metadata(socket.path()).is_ok_and(|file| file.file_type().is_socket()) {
                let _ = fs::remove_file(socket.path());
            }
        }
    }
}

/// Whether a connection to the socket fails, which means that no server listens there.
pub(crate) fn has_no_server(socket: &Endpoint) -> bool {
    socket.connect_blocking().is_err()
}

/// Returns a command that runs `script` with `/bin/sh`, inside the `wrapper` command.
fn shell_command(wrapper: &str, script: &str) -> Command {
    let words: Vec<_> = wrapper.split_whitespace().chain(["/bin/sh", "-c", script]).collect();
    let mut command = Command::new(words[0]);
    command.args(&words[1..]);
    command
}
