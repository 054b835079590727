//! Timeouts, kills, new containers and reboots. Each has an undisturbed twin.

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use csi_identity::ControllerCapability::PublishUnpublishVolume;
use csi_identity::NodeCapability::StageUnstageVolume;
use tonic::Code;

use super::{BREAKS, Case, Check, Steps, inline_volume, needs_copies, origin};
use crate::verify::Severity;
use crate::verify::rules::checks;
use crate::verify::volumes::case_error::{Step, Stop, not_tested};
use crate::verify::volumes::pod_data::{self, Data};
use crate::verify::volumes::resources::{Resource, Spec, Testbed};

pub(super) static RULES: &[Check] = checks![
    "--volumes",
    Rule {
        id: "CSI-ID-240",
        title: "A snapshot, restore or clone is complete after a timeout and a retry",
        severity: BREAKS,
        source: "CSI specification, Timeouts; the sidecars wait 10 s by default",
        reason: "A pod gets a volume with missing files, or a backup lacks them, and no error says \
             so.",
        fix: "Return ABORTED while the first call is still running. Mark a copy as finished only \
             after its last byte.",
        test: Steps::new(|testbed, case| copies(testbed, case, false))
            .cases(&[Case::Snapshot, Case::Restore, Case::Clone])
            .creates(7),
    },
    Rule {
        id: "CSI-ID-241",
        title: "A snapshot, restore or clone is complete after a crash and a retry",
        severity: BREAKS,
        source: "CSI specification, Timeouts; Kubernetes restarts containers",
        reason: "A pod gets a volume with missing files, or a backup lacks them, and no error says \
             so.",
        fix: "Copy under a temporary name and rename at the end, or record the volume only when \
             it is complete.",
        test: Steps::new(|testbed, case| copies(testbed, case, true))
            .cases(&[Case::Snapshot, Case::Restore, Case::Clone])
            .creates(7)
            .relies_on(&["CSI-ID-243"])
            .kills(),
    },
    Rule {
        id: "CSI-ID-242",
        title: "After a crash during a mount, a retry and an unmount both work",
        severity: Severity::Must,
        source: "CSI specification, idempotency; NodeUnpublishVolume",
        reason: "The pod does not start, or a mount remains and the pod cannot terminate.",
        fix: "Ask the kernel what is mounted. Do not rely on the driver's own records.",
        test: Steps::new(|testbed, case| with_twin(testbed, case, mounts))
            .cases(&[Case::Stage, Case::Publish, Case::Inline])
            .relies_on(&["CSI-ID-208", "CSI-ID-230", "CSI-ID-243"])
            .creates(3)
            .kills(),
    },
    Rule {
        id: "CSI-ID-243",
        title: "Volumes survive a restart of the driver's container",
        severity: BREAKS,
        source: "Kubernetes restarts and updates the driver while pods are running",
        reason: "Each update of the driver breaks running pods, or loses what they have written.",
        fix: "Keep state and caches outside the container, and let NodeUnstageVolume wait until \
             all data is stored. For running pods, run FUSE servers outside the container.",
        test: Steps::new(|testbed, case| with_twin(testbed, case, restarts))
            .cases(&[Case::Files, Case::Block, Case::RunningPod, Case::RunningPodBlock])
            .kills(),
    },
    Rule {
        id: "CSI-ID-244",
        title: "Volumes survive a reboot",
        severity: BREAKS,
        source: "The kubelet keeps its directories, and repeats its calls",
        reason: "After a reboot, pods do not start, get an empty directory, or cannot terminate.",
        fix: "Do not rely on records of mounts and devices. Ask the kernel, and set up again \
             what is missing.",
        test: Steps::new(|testbed, case| { with_twin(testbed, case, reboots) })
            .cases(&[Case::Files, Case::Block])
            .relies_on(&["CSI-ID-230", "CSI-ID-243"])
            .kills(),
    },
];

/// When a copy is interrupted, as a share of the time that it takes.
const MOMENTS: [f64; 3] = [0.6, 0.3, 0.85];

/// So many files make a copy last long enough to be hit.
const FILES: usize = 96;

/// Starts a copy, and interrupts it after some time. Returns what has happened, if it has hit the call.
type Interruption = fn(&Testbed, &Resource, Duration) -> Step<Option<&'static str>>;

fn time_out(_: &Testbed, copy: &Resource, after: Duration) -> Step<Option<&'static str>> {
    let is_late =
        |error: Stop| matches!(error.code(), None | Some(Code::DeadlineExceeded | Code::Cancelled));
    Ok(copy.create_within(after).is_err_and(is_late).then_some("timed out"))
}

fn kill(testbed: &Testbed, copy: &Resource, after: Duration) -> Step<Option<&'static str>> {
    Ok(kill_during(testbed, || copy.create(), |_| sleep(after))?.then_some("killed"))
}

fn copies(testbed: &Testbed, case: Case, kills: bool) -> Step {
    let interrupt: Interruption = if kills { kill } else { time_out };
    needs_copies(testbed, case)?;
    let (volume, each) =
        (testbed.mounted(false)?, testbed.driver.options.size.min(1 << 30) as usize / 256);
    let data = testbed
        .as_pod(&volume.target(0), move |path| pod_data::write(path, "file", FILES, each))?;
    let source = if case == Case::Snapshot { volume.clone() } else { origin(&volume, case)? };
    let new = || if case == Case::Snapshot { source.snapshot() } else { source.copy(1) };

    let (twin, mut start) = (new(), Instant::now());
    let first = twin.create();
    let is_in_use =
        !first.as_ref().is_err_and(|error| error.code() == Some(Code::FailedPrecondition));
    if !is_in_use {
        volume.unmount()?;
        start = Instant::now();
    }
    let made = first.or_else(|_| twin.provide());
    let mut usual = start.elapsed();
    made.and_then(|()| expect_whole(&twin, case, &data)).map_err(undisturbed)?;

    let mut hits = 0;
    for share in MOMENTS {
        let (copy, after) = (new(), usual.mul_f64(share));
        let hit = interrupt(testbed, &copy, after)?;
        let situation =
            format!("{} after {after:.0?} of {usual:.0?}, and retried", hit.unwrap_or("not hit"));
        // The first retry has no backoff, so that it meets the copy at work, as it would meet a
        // large one. Another rule is about a retry after OK.
        let made = match hit.is_some() || copy.ids().is_empty() {
            true => copy.create().or_else(|_| copy.provide()),
            false => Ok(()),
        };
        made.and_then(|()| expect_whole(&copy, case, &data))
            .map_err(|stop| stop.when(&situation))?;
        // The first copy may have been the slowest.
        (hits, usual) = if hit.is_some() { (hits + 1, usual) } else { (hits, after) };
    }
    // A copy may have frozen it.
    if is_in_use && let Err(stop) = volume.write(0) {
        // A mount that has ended with the driver is the subject of CSI-ID-243.
        let again =
            || volume.unmount().and_then(|()| volume.mount(1)).and_then(|()| volume.write(1));
        if !kills || volume.read(0).is_ok() || again().is_err() {
            return Err(stop.when("in the source of an interrupted copy"));
        }
    }
    if hits == 0 {
        not_tested("the call ends too soon to be interrupted, or another process makes the copy")
    } else {
        Ok(())
    }
}

/// Looks at a copy, or at the restore of a snapshot, and deletes it.
fn expect_whole(copy: &Resource, case: Case, data: &Data) -> Step {
    let volume = if case == Case::Snapshot { copy.copy(1) } else { copy.clone() };
    if case == Case::Snapshot {
        volume.provide()?;
    }
    volume.mount(0)?;
    volume.expect_data(0, data, "the driver returns OK")?;
    volume.unmount()?;
    volume.delete()?;
    copy.delete()
}

/// A failure without an interruption is not what these rules are about, unless it loses data.
fn undisturbed(stop: Stop) -> Stop {
    match stop.settled() {
        loss if loss.is_data_loss() => loss.when("even without an interruption"),
        failure @ Stop::Failed(_) => {
            Stop::NotTested(format!("the steps also fail without an interruption: {failure}"))
        }
        other => other,
    }
}

/// Runs steps with their interruption. If they fail, it runs them without, to see whether that matters.
fn with_twin(testbed: &Testbed, case: Case, steps: fn(&Testbed, Case, bool) -> Step) -> Step {
    let run = |is_disturbed| {
        let log_start = testbed.driver.log_end();
        let result = steps(testbed, case, is_disturbed);
        if is_disturbed && result.is_err() {
            testbed.shown.lock().log = testbed.driver.log_lines(log_start);
        }
        let cleaned = testbed.clean_up().map_err(|stop| stop.when("during the cleanup"));
        result.and(cleaned).map_err(Stop::settled)
    };
    match run(true) {
        Err(failure @ Stop::Failed(_)) => match run(false).map_err(undisturbed) {
            Err(twin) if twin.is_data_loss() => Err(twin),
            Err(twin @ (Stop::NotTested(_) | Stop::NoCapacity(_))) if !failure.is_data_loss() => {
                Err(twin)
            }
            _ => Err(failure),
        },
        result => result,
    }
}

fn mounts(testbed: &Testbed, case: Case, is_disturbed: bool) -> Step {
    let mut hits = 0;
    // After the kill, the pod still wants to start, or it has been deleted.
    for is_repeated in [true, false, true] {
        let volume = match case {
            Case::Inline => inline_volume(testbed)?,
            Case::Stage => {
                testbed.needs(StageUnstageVolume).map(|()| testbed.volume(Spec::default()))?
            }
            _ => testbed.volume(Spec::default()),
        };
        if case != Case::Inline {
            volume.provide()?;
            testbed.driver.retried(|| volume.attach())?;
        }
        let path = match volume.staging_path() {
            Some(path) if case == Case::Stage => path,
            _ => testbed.driver.retried(|| volume.stage()).map(|()| volume.target(0))?,
        };
        let call = || {
            if case == Case::Stage {
                volume.stage()
            } else {
                volume.publish(0, case == Case::Inline)
            }
        };
        if is_disturbed {
            hits += u8::from(kill_during(testbed, call, |is_over| {
                testbed.machine.wait_for_mount(&path, is_over);
            })?);
        } else {
            testbed.driver.retried(call)?;
        }
        let rest = || {
            if is_repeated {
                volume.mount_again(0, case == Case::Inline)?;
                volume.read(0)?;
            }
            testbed.clean_up()
        };
        rest().map_err(|stop| stop.when("killed when the mount appeared"))?;
    }
    if is_disturbed && hits == 0 {
        not_tested("the call ends too soon after its mount to be hit")
    } else {
        Ok(())
    }
}

fn restarts(testbed: &Testbed, case: Case, is_disturbed: bool) -> Step {
    let driver = &testbed.driver;
    let (volume, data) = testbed.filled(case.is_block())?;
    let restart = || {
        if is_disturbed {
            driver.kill()?;
        }
        driver.start()
    };
    if matches!(case, Case::RunningPod | Case::RunningPodBlock) {
        restart()?;
        volume.expect_data(0, &data, "after a restart")?;
        volume.add_files(0).map_err(|stop| stop.when("after a restart"))?;
        return volume.unmount().map_err(|stop| stop.when("for a pod from before the restart"));
    }
    volume.unmount()?;
    restart()?;
    let mut situation = "after an unmount and a restart".to_owned();
    let container = driver.container.as_ref().filter(|_| is_disturbed);
    if let Some(name) = container.and_then(|container| container.lock().lost_from_home()) {
        situation +=
            &format!(" without $HOME/{}, which the old container had written", name.display());
    }
    volume.mount(1).map_err(|stop| stop.when(&situation))?;
    volume.expect_data(1, &data, &situation)
}

fn reboots(testbed: &Testbed, case: Case, is_disturbed: bool) -> Step {
    let driver = &testbed.driver;
    let (volume, data) = testbed.filled(case.is_block())?;
    let reboot = || {
        if is_disturbed {
            driver.kill()?;
            testbed.machine.unmount_all();
            // An attached disk is there again after a reboot.
            if !driver.has(PublishUnpublishVolume) {
                testbed.machine.detach_devices();
            }
            // The driver has started too early, and may have seen the old mounts.
            if driver.options.restart_command.is_some() {
                driver.start()?;
                driver.kill()?;
            }
        }
        driver.start()
    };
    reboot()?;
    volume.mount_again(0, false).map_err(|stop| stop.when("for a pod that starts again"))?;
    volume.expect_data(0, &data, "in a pod that starts again")?;
    volume.unmount().map_err(|stop| stop.when("when a restarted pod terminates"))?;
    volume.mount(1)?;
    reboot()?;
    volume.unmount().map_err(|stop| stop.when("for a pod that was deleted during the reboot"))
}

/// Kills the driver when `wait` returns, and starts it again. Returns whether that has hit the call.
fn kill_during(
    testbed: &Testbed,
    call: impl FnOnce() -> Step + Send,
    wait: impl FnOnce(&dyn Fn() -> bool),
) -> Step<bool> {
    let response = thread::scope(|scope| {
        let call = scope.spawn(call);
        wait(&|| call.is_finished());
        testbed.driver.kill().map(|()| call.join())
    })?;
    testbed.driver.start()?;
    Ok(matches!(response, Ok(Err(Stop::Call { code: None, .. }))))
}
