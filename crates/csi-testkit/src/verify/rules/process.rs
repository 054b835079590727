//! Rules about the socket file, and about how the driver's process starts and stops.

use std::time::Duration;

use super::RuleTest::{FirstCalls, Process, WholeDriver};
use super::Severity::{Advice, Breaks, Must};
use super::{Problem, Rule, RuleResult, failed, fails_if, process_record, skip_if_unimplemented};
use crate::observation::{Answers, Process as ProcessRecord, Restart};
use crate::verify::Profile::{Kubernetes, Nomad};

pub(super) static RULES: &[Rule] = &[
    Rule {
        id: "CSI-ID-161",
        title: "Not every user can connect to the socket",
        severity: Advice,
        source: "unix(7)",
        reason: "Any local user can call the driver, which runs as root, to publish volumes or \
                 delete data.",
        fix: "Bind the socket with mode 0600, or 0660 and a group.",
        test: FirstCalls(|socket| {
            let mode = socket.mode.unwrap_or_default();
            fails_if!(mode & 0o002 != 0, "the socket has mode {mode:04o}")
        }),
    },
    Rule {
        id: "CSI-ID-163",
        title: "Not every user can replace the socket",
        severity: Advice,
        source: "path_resolution(7)",
        reason: "Any local user can replace the socket, and then receive the secrets of volumes.",
        fix: "Give the directory mode 0755 or a stricter mode.",
        test: FirstCalls(|socket| {
            let mode = socket.directory_mode.unwrap_or_default();
            // With the sticky bit, as on /tmp, only the owner may replace a file.
            fails_if!(mode & 0o1002 == 0o002, "the socket's directory has mode {mode:04o}")
        }),
    },
    Rule {
        id: "CSI-ID-170",
        title: "The driver starts and listens at CSI_ENDPOINT",
        severity: Must,
        source: "CSI specification, Configuration and Operation",
        reason: "Callers connect to the driver at this address.",
        fix: "Read the environment variable CSI_ENDPOINT, and listen on that socket. The value \
              has the form unix:///path.",
        test: WholeDriver(|observation| match &observation.process {
            Some(Err(reason)) => failed(reason),
            _ => process_record(observation).map(drop),
        }),
    },
    Rule {
        id: "CSI-ID-171",
        title: "The driver responds within 2 seconds after it starts",
        severity: Advice,
        source: "Sidecars wait for a connection",
        reason: "The node has no working driver until the driver responds.",
        fix: "Listen first, and return ready=false from Probe until the rest of the startup is \
              done.",
        test: Process(|process| {
            let took = process.started_after;
            fails_if!(took > Duration::from_secs(2), "the driver responded after {took:.1?}")
        }),
    },
    Rule {
        id: "CSI-ID-172",
        title: "SIGTERM stops the driver",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "Kubernetes, Pod termination",
        reason: "Each update and each node drain waits 30 seconds. The driver is then killed, \
                 even during a call.",
        fix: "Handle SIGTERM. Without a handler, process 1 of a container ignores it.",
        test: Process(|process| {
            fails_if!(
                process.exit_status.is_none(),
                "the driver was still running 5 s after SIGTERM"
            )
        }),
    },
    Rule {
        id: "CSI-ID-173",
        title: "The driver removes its socket when it stops",
        severity: Advice,
        source: "CSI specification, Configuration and Operation",
        reason: "Callers keep trying to connect to a socket that has no server.",
        fix: "Remove the socket after the server has stopped.",
        test: Process(|process| {
            // CSI-ID-174 reports the files next to the socket.
            let mut left_files = process.left_files.clone();
            left_files.retain(|name| !process.extra_files.contains(name));
            let left = !left_files.is_empty() && process.exit_status.is_some();
            fails_if!(left, "the driver left {} behind", left_files.join(", "))
        }),
    },
    Rule {
        id: "CSI-ID-174",
        title: "The driver creates no files next to its socket",
        severity: Must,
        source: "CSI specification, Configuration and Operation",
        reason: "Other containers mount the directory and look for sockets in it.",
        fix: "Put lock, PID and log files into another directory.",
        test: Process(|process| {
            fails_if!(
                !process.extra_files.is_empty(),
                "the driver created {} next to its socket",
                process.extra_files.join(", ")
            )
        }),
    },
    Rule {
        id: "CSI-ID-175",
        title: "The driver starts after a crash",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "unix(7): a socket's file stays after a crash",
        reason: "After a crash or a power failure somebody has to remove the socket by hand.",
        fix: "If no process listens on the old socket, remove it before you bind the new socket.",
        test: Process(|process| {
            restart_record(process)?.after_crash.as_ref().err().map_or(Ok(()), failed)
        }),
    },
    Rule {
        id: "CSI-ID-176",
        title: "Name, version and node ID are the same after a restart",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "Kubernetes, CSINode and PersistentVolume",
        reason: "Volumes refer to their driver and their node by name.",
        fix: "Derive these values from constants and from the machine, not from random numbers or \
              the time.",
        test: WholeDriver(|observation| {
            let before = &observation.plugin;
            let after = &restart_record(process_record(observation)?)?.socket;
            expect_same_after_restart(&before.info, &after.info, |info| {
                format!("{} {}", info.name, info.vendor_version)
            })?;
            skip_if_unimplemented(&before.node_info)?;
            expect_same_after_restart(&before.node_info, &after.node_info, |node| {
                node.node_id.clone()
            })
        }),
    },
    Rule {
        id: "CSI-ID-177",
        title: "A second instance does not take over the socket",
        severity: Advice,
        source: "Kubernetes: pods overlap during updates",
        reason: "The first instance still runs, but cannot be reached.",
        fix: "Connect to the socket before you replace it, and exit if the connection succeeds.",
        test: Process(|process| {
            fails_if!(
                !restart_record(process)?.kept_socket,
                "a second instance replaced the socket of a running instance"
            )
        }),
    },
    Rule {
        id: "CSI-ID-178",
        title: "The driver exits with status 0 after SIGTERM",
        severity: Advice,
        source: "Kubernetes, Pod termination",
        reason: "The pod seems to have failed, which hides real failures.",
        fix: "Return from main after the server has stopped.",
        test: Process(|process| {
            let status = process.exit_status.unwrap_or_default();
            fails_if!(!status.success(), "the driver exited with {status}")
        }),
    },
    Rule {
        id: "CSI-ID-179",
        title: "The driver starts a second time",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "Kubernetes restarts containers",
        reason: "The driver never runs again after its first restart.",
        fix: "Look for lock files, ports or mounts that the first run leaves behind.",
        test: Process(|process| process.restart.as_ref().err().map_or(Ok(()), failed)),
    },
];

/// Returns how the driver behaved after it was restarted. Returns [`Problem::NotTested`] if the
/// restart failed.
pub(super) fn restart_record(process: &ProcessRecord) -> Result<&Restart, Problem> {
    let reason = |_| Problem::NotTested("the driver did not start again".to_owned());
    process.restart.as_ref().map_err(reason)
}

/// Fails the rule if the value that `part` extracts from an RPC's response differs before and after
/// a restart.
pub(super) fn expect_same_after_restart<T>(
    before: &Answers<T>,
    after: &Answers<T>,
    part: fn(&T) -> String,
) -> RuleResult {
    let rpc = before.name();
    let before = part(before.first()?);
    let after = part(after.first()?);
    fails_if!(before != after, "{rpc} returned {before} before the restart, and {after} after it")
}
