//! Repairs the terminal after a login plugin has ended at its password prompt.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, OwnedFd};

use rustix::process::getpgrp;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr};

/// The saved settings of the user's terminal. Dropping the value restores the settings if the echo
/// was turned off meanwhile.
pub(super) struct EchoGuard(Option<(OwnedFd, Termios)>);

impl EchoGuard {
    pub(super) fn new() -> Self {
        Self(read_settings().ok().filter(|(_, settings)| has_echo(settings)))
    }

    /// Leaves the terminal as it is.
    pub(super) fn dismiss(mut self) {
        self.0 = None;
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        let Some((terminal, saved)) = &self.0 else { return };
        // The kernel stops a background job that changes the terminal.
        let is_in_background = tcgetpgrp(terminal).is_ok_and(|group| group != getpgrp());
        if !is_in_background && tcgetattr(terminal).is_ok_and(|current| !has_echo(&current)) {
            // The flush discards a half-typed password, which the shell would otherwise show.
            _ = tcsetattr(terminal, OptionalActions::Flush, saved);
        }
    }
}

/// Returns whether the process has a terminal on which a plugin could prompt.
pub(super) fn has_terminal() -> bool {
    read_settings().is_ok()
}

/// Opens the terminal on which a plugin would prompt, and reads its settings.
fn read_settings() -> io::Result<(OwnedFd, Termios)> {
    let terminal = if io::stdin().is_terminal() {
        io::stdin().as_fd().try_clone_to_owned()?
    } else {
        File::open("/dev/tty")?.into()
    };
    let settings = tcgetattr(&terminal)?;
    Ok((terminal, settings))
}

fn has_echo(settings: &Termios) -> bool {
    settings.local_modes.contains(LocalModes::ECHO)
}
