//! Timeouts, kills, new containers and reboots. Each has an undisturbed twin.

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use csi_identity::ControllerCapability::PublishUnpublishVolume;
use csi_identity::NodeCapability::StageUnstageVolume;
use tonic::Code;

use super::{BREAKS, Case, Check, inline_volume, needs_copies, origin};
use crate::verify::rules::Test;
use crate::verify::volumes::claims::{Claim, Cluster, Spec};
use crate::verify::volumes::data::{self, Data};
use crate::verify::volumes::outcome::{Step, Stop, not_tested};
use crate::verify::{Rule, Severity};

pub(super) static RULES: &[Check] = &[
    Check {
        rule: Rule {
            id: "CSI-ID-240",
            title: "A copy that has timed out is whole when the plugin says OK",
            severity: BREAKS,
            source: "CSI specification, Timeouts; the sidecars wait 10 s by default",
            reason: "A pod gets a volume with missing files, or a backup lacks them, and nothing \
                says so.",
            fix: "Answer ABORTED while the first call is at work. Count a copy as finished \
                only after its last byte.",
            test: Test::Volumes,
        },
        cases: &[Case::Snapshot, Case::Restore, Case::Clone],
        test: |cluster, case| copies(cluster, case, time_out),
    },
    Check {
        rule: Rule {
            id: "CSI-ID-241",
            title: "A copy that was killed is whole when the plugin says OK",
            severity: BREAKS,
            source: "CSI specification, Timeouts; Kubernetes restarts containers",
            reason: "A pod gets a volume with missing files, or a backup lacks them, and nothing \
                says so.",
            fix: "Copy under another name and rename at the end, or record the volume only \
                when it is complete.",
            test: Test::Volumes,
        },
        cases: &[Case::Snapshot, Case::Restore, Case::Clone],
        test: |cluster, case| {
            cluster.driver.needs_command().and_then(|()| copies(cluster, case, kill))
        },
    },
    Check {
        rule: Rule {
            id: "CSI-ID-242",
            title: "After a kill during a mount, the call can be repeated and undone",
            severity: Severity::Must,
            source: "CSI specification, idempotency; NodeUnpublishVolume",
            reason: "The pod does not start, or a mount is left and it cannot end.",
            fix: "Ask the kernel what is mounted, and not the plugin's own records.",
            test: Test::Volumes,
        },
        cases: &[Case::Stage, Case::Publish, Case::Inline],
        test: |cluster, case| with_twin(cluster, case, mounts),
    },
    Check {
        rule: Rule {
            id: "CSI-ID-243",
            title: "Volumes survive a new container of the plugin",
            severity: BREAKS,
            source: "Kubernetes restarts and updates the plugin under running pods",
            reason: "Each update of the plugin breaks running pods, or loses what they have \
                written.",
            fix: "Keep state and caches outside the container, run FUSE servers outside it, \
                and let unstage wait until all is stored.",
            test: Test::Volumes,
        },
        cases: &[Case::Files, Case::Block],
        test: |cluster, case| with_twin(cluster, case, restarts),
    },
    Check {
        rule: Rule {
            id: "CSI-ID-244",
            title: "Volumes survive a reboot",
            severity: BREAKS,
            source: "The kubelet keeps its directories, and repeats its calls",
            reason: "After a reboot, pods do not start, get an empty directory, or cannot end.",
            fix: "Do not trust records of mounts and devices: look at the kernel, and set up \
                again what is missing.",
            test: Test::Volumes,
        },
        cases: &[Case::Files, Case::Block],
        test: |cluster, case| with_twin(cluster, case, reboots),
    },
];

/// When a copy is interrupted, as a share of the time that it takes.
const MOMENTS: [f64; 3] = [0.6, 0.3, 0.85];

/// So many files make a copy last long enough to be hit.
const FILES: usize = 96;

/// Starts a copy, and interrupts it after some time. Returns what has happened, if it has hit the call.
type Interruption = fn(&Cluster, &Claim, Duration) -> Step<Option<&'static str>>;

fn time_out(_: &Cluster, copy: &Claim, after: Duration) -> Step<Option<&'static str>> {
    let is_late =
        |it: Stop| matches!(it.code(), None | Some(Code::DeadlineExceeded | Code::Cancelled));
    Ok(copy.create_within(after).is_err_and(is_late).then_some("timed out"))
}

fn kill(cluster: &Cluster, copy: &Claim, after: Duration) -> Step<Option<&'static str>> {
    Ok(kill_during(cluster, || copy.create(), |_| sleep(after))?.then_some("killed"))
}

fn copies(cluster: &Cluster, case: Case, interrupt: Interruption) -> Step {
    needs_copies(cluster, case)?;
    let (volume, each) =
        (cluster.mounted(false)?, cluster.driver.options.size.min(1 << 30) as usize / 256);
    let data = cluster.as_pod(&volume.target(0), move |path| data::write(path, FILES, each))?;
    let source = if case == Case::Snapshot { volume.clone() } else { origin(&volume, case)? };
    let new = || if case == Case::Snapshot { source.snapshot() } else { source.copy(1) };

    let (twin, mut start) = (new(), Instant::now());
    let first = twin.create();
    let is_in_use = !first.as_ref().is_err_and(|it| it.code() == Some(Code::FailedPrecondition));
    if !is_in_use {
        volume.unmount()?;
        start = Instant::now();
    }
    let made = first.or_else(|_| twin.provide());
    let mut usual = start.elapsed();
    made.and_then(|()| expect_whole(&twin, case, &data))
        .map_err(|stop| stop.when("also undisturbed"))?;

    let mut hits = 0;
    for share in MOMENTS {
        let (copy, after) = (new(), usual.mul_f64(share));
        let hit = interrupt(cluster, &copy, after)?;
        let situation =
            format!("{} after {after:.0?} of {usual:.0?}, and repeated", hit.unwrap_or("not hit"));
        // Another rule is about a call that is repeated after OK.
        let made = if hit.is_some() || copy.ids().is_empty() { copy.provide() } else { Ok(()) };
        made.and_then(|()| expect_whole(&copy, case, &data))
            .map_err(|stop| stop.when(&situation))?;
        // The first copy may have been the slowest.
        (hits, usual) = if hit.is_some() { (hits + 1, usual) } else { (hits, after) };
    }
    // A copy may have frozen it.
    if is_in_use {
        volume.write(0).map_err(|stop| stop.when("in the source of an interrupted copy"))?;
    }
    if hits == 0 {
        not_tested("the copy is too quick to be interrupted, or made by another process")
    } else {
        Ok(())
    }
}

/// Looks at a copy, or at the restore of a snapshot, and deletes it.
fn expect_whole(copy: &Claim, case: Case, data: &Data) -> Step {
    let volume = if case == Case::Snapshot { copy.copy(1) } else { copy.clone() };
    if case == Case::Snapshot {
        volume.provide()?;
    }
    volume.mount(0)?;
    volume.expect_data(0, data, "it answers OK")?;
    volume.unmount()?;
    volume.delete()?;
    copy.delete()
}

/// Runs steps with their interruption. If they fail, it runs them without, to say whether that matters.
fn with_twin(cluster: &Cluster, case: Case, steps: fn(&Cluster, Case, bool) -> Step) -> Step {
    cluster.driver.needs_command()?;
    let run = |is_disturbed| {
        let result = steps(cluster, case, is_disturbed);
        let cleaned = cluster.clean_up().map_err(|stop| stop.when("at the end"));
        result.and(cleaned)
    };
    match run(true) {
        Err(failure @ (Stop::Call { .. } | Stop::Failed(_))) => {
            run(false).map_err(|stop| stop.when("also undisturbed")).and(Err(failure))
        }
        result => result,
    }
}

fn mounts(cluster: &Cluster, case: Case, is_disturbed: bool) -> Step {
    let mut hits = 0;
    // After the kill, the pod still wants to start, or it has been deleted.
    for is_repeated in [true, false, true] {
        let volume = match case {
            Case::Inline => inline_volume(cluster)?,
            Case::Stage => {
                cluster.needs(StageUnstageVolume).map(|()| cluster.claim(Spec::default()))?
            }
            _ => cluster.claim(Spec::default()),
        };
        if case != Case::Inline {
            volume.provide()?;
            cluster.driver.retried(|| volume.attach())?;
        }
        let path = match volume.staging_path() {
            Some(path) if case == Case::Stage => path,
            _ => cluster.driver.retried(|| volume.stage()).map(|()| volume.target(0))?,
        };
        let call = || {
            if case == Case::Stage {
                volume.stage()
            } else {
                volume.publish(0, case == Case::Inline)
            }
        };
        if is_disturbed {
            hits += u8::from(kill_during(cluster, call, |is_over| {
                cluster.machine.wait_for_mount(&path, is_over);
            })?);
        } else {
            cluster.driver.retried(call)?;
        }
        let rest = || {
            if is_repeated {
                volume.mount_as(0, case == Case::Inline)?;
                cluster.as_pod(&volume.target(0), data::read)?;
            }
            cluster.clean_up()
        };
        rest().map_err(|stop| stop.when("killed when the mount appeared"))?;
    }
    if is_disturbed && hits == 0 {
        not_tested("the call ends too soon after its mount to be hit")
    } else {
        Ok(())
    }
}

fn restarts(cluster: &Cluster, case: Case, is_disturbed: bool) -> Step {
    let (volume, data) = cluster.filled(case.is_block())?;
    let restart = || {
        if is_disturbed {
            cluster.driver.kill()?;
        }
        cluster.driver.start()
    };
    restart()?;
    volume.expect_data(0, &data, "in a running pod")?;
    let data = volume.write(0).map_err(|stop| stop.when("in a running pod"))?;
    volume.unmount().map_err(|stop| stop.when("for a pod from before the new container"))?;
    restart()?;
    volume.mount(1).map_err(|stop| stop.when("after unstage and a new container"))?;
    volume.expect_data(1, &data, "after unstage, a new container and stage")
}

fn reboots(cluster: &Cluster, case: Case, is_disturbed: bool) -> Step {
    let (volume, data) = cluster.filled(case.is_block())?;
    let reboot = || {
        if is_disturbed {
            cluster.driver.kill()?;
            cluster.machine.unmount_all();
            // An attached disk is there again after a reboot.
            if !cluster.driver.has(PublishUnpublishVolume) {
                cluster.machine.detach_devices();
            }
        }
        cluster.driver.start()
    };
    reboot()?;
    volume.mount(0).map_err(|stop| stop.when("for a pod that comes back"))?;
    volume.expect_data(0, &data, "in a pod that comes back")?;
    volume.unmount().map_err(|stop| stop.when("at the end of a pod that came back"))?;
    volume.mount(1)?;
    reboot()?;
    volume.unmount().map_err(|stop| stop.when("for a pod that was deleted meanwhile"))
}

/// Kills the plugin when `wait` returns, and starts it again. Returns whether that has hit the call.
fn kill_during(
    cluster: &Cluster,
    call: impl FnOnce() -> Step + Send,
    wait: impl FnOnce(&dyn Fn() -> bool),
) -> Step<bool> {
    let answer = thread::scope(|scope| {
        let call = scope.spawn(call);
        wait(&|| call.is_finished());
        cluster.driver.kill().map(|()| call.join())
    })?;
    cluster.driver.start()?;
    Ok(matches!(answer, Ok(Err(Stop::Call { code: None, .. }))))
}
