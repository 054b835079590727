//! Rules about timeouts, crashes, restarts of the driver's container, and reboots. In this file, a
//! copy is a snapshot, restore or clone.
//!
//! Each test has a control, which is the same test without the interruption. If the control fails
//! too, the interruption was not the cause, and the case is reported as not tested. A loss of data
//! is a failure in both runs.

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use csi_identity::ControllerCapability::PublishUnpublishVolume;
use csi_identity::NodeCapability::StageUnstageVolume;
use tonic::Code;

use super::{
    BREAKS, TestCase, VolumeCheck, VolumeTest, copy_source, new_inline_volume,
    require_clone_or_snapshot,
};
use crate::verify::Severity;
use crate::verify::rules::checks;
use crate::verify::volumes::case_error::{CaseError, CaseResult, not_tested};
use crate::verify::volumes::pod_data::{self, VolumeData};
use crate::verify::volumes::resources::{StorageResource, Testbed, VolumeSpec};

pub(super) static RULES: &[VolumeCheck] = checks![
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
        test: VolumeTest::new(|testbed, case| test_interrupted_copy(testbed, case, false))
            .cases(&[TestCase::Snapshot, TestCase::Restore, TestCase::Clone])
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
        test: VolumeTest::new(|testbed, case| test_interrupted_copy(testbed, case, true))
            .cases(&[TestCase::Snapshot, TestCase::Restore, TestCase::Clone])
            .creates(7)
            .relies_on(&["CSI-ID-243"])
            .killing_driver(),
    },
    Rule {
        id: "CSI-ID-242",
        title: "After a crash during a mount, a retry and an unmount both work",
        severity: Severity::Must,
        source: "CSI specification, idempotency; NodeUnpublishVolume",
        reason: "The pod does not start, or a mount remains and the pod cannot terminate.",
        fix: "Ask the kernel what is mounted. Do not rely on the driver's own records.",
        test: VolumeTest::new(|testbed, case| run_with_control(
            testbed,
            case,
            test_kill_during_mount
        ))
        .cases(&[TestCase::Stage, TestCase::Publish, TestCase::Inline])
        .relies_on(&["CSI-ID-208", "CSI-ID-230", "CSI-ID-243"])
        .creates(3)
        .killing_driver(),
    },
    Rule {
        id: "CSI-ID-243",
        title: "Volumes survive a restart of the driver's container",
        severity: BREAKS,
        source: "Kubernetes restarts and updates the driver while pods are running",
        reason: "Each update of the driver breaks running pods, or loses what they have written.",
        fix: "Keep state and caches outside the container, and let NodeUnstageVolume wait until \
             all data is stored. For running pods, run FUSE servers outside the container.",
        test: VolumeTest::new(|testbed, case| run_with_control(testbed, case, test_driver_restart))
            .cases(&[
                TestCase::Filesystem,
                TestCase::Block,
                TestCase::RunningPod,
                TestCase::RunningPodBlock
            ])
            .killing_driver(),
    },
    Rule {
        id: "CSI-ID-244",
        title: "Volumes survive a reboot",
        severity: BREAKS,
        source: "The kubelet keeps its directories, and repeats its calls",
        reason: "After a reboot, pods do not start, get an empty directory, or cannot terminate.",
        fix: "Do not rely on records of mounts and devices. Ask the kernel, and set up again \
             what is missing.",
        test: VolumeTest::new(|testbed, case| { run_with_control(testbed, case, test_reboot) })
            .cases(&[TestCase::Filesystem, TestCase::Block])
            .relies_on(&["CSI-ID-230", "CSI-ID-243"])
            .killing_driver(),
    },
];

/// The times at which a test interrupts the creation of a snapshot, restore or clone, as fractions
/// of the time that the creation normally takes.
const INTERRUPTION_POINTS: [f64; 3] = [0.6, 0.3, 0.85];

/// The number of files to write to a volume before it is cloned or snapshotted. This many files
/// make the copy slow enough to interrupt.
const FILE_COUNT: usize = 96;

/// A function that starts to create a snapshot, restore or clone, and interrupts the call after the
/// given time. It returns a word for the report, such as "killed", or `None` if the call ended
/// before the interruption.
type InterruptCopy = fn(&Testbed, &StorageResource, Duration) -> CaseResult<Option<&'static str>>;

/// Starts to create a snapshot, restore or clone, with a timeout of `after`. Returns "timed out"
/// for the report if the call timed out, and `None` otherwise.
fn interrupt_with_timeout(
    _: &Testbed,
    copy: &StorageResource,
    after: Duration,
) -> CaseResult<Option<&'static str>> {
    let is_late = |error: CaseError| {
        matches!(error.code(), None | Some(Code::DeadlineExceeded | Code::Cancelled))
    };
    Ok(copy.create_with_timeout(after).is_err_and(is_late).then_some("timed out"))
}

/// Starts to create a snapshot, restore or clone, and kills the driver after the time `after`.
/// Returns "killed" for the report if the kill interrupted the call, and `None` otherwise.
fn interrupt_with_kill(
    testbed: &Testbed,
    copy: &StorageResource,
    after: Duration,
) -> CaseResult<Option<&'static str>> {
    Ok(kill_during_call(testbed, || copy.create(), |_| sleep(after))?.then_some("killed"))
}

/// Tests that a snapshot, restore or clone is complete after its create call was interrupted and
/// retried. The interruption is a kill if `kills_driver` is true, and a timeout otherwise.
fn test_interrupted_copy(testbed: &Testbed, case: TestCase, kills_driver: bool) -> CaseResult {
    let interrupt: InterruptCopy =
        if kills_driver { interrupt_with_kill } else { interrupt_with_timeout };
    require_clone_or_snapshot(testbed, case)?;
    let volume = testbed.create_mounted_filesystem()?;
    let file_size = testbed.driver.options.size.min(1 << 30) as usize / 256;
    let data = testbed.access_as_pod(&volume.target_path(0), move |path| {
        pod_data::write(path, "file", FILE_COUNT, file_size)
    })?;
    let source =
        if case == TestCase::Snapshot { volume.clone() } else { copy_source(&volume, case)? };
    let new_copy =
        || if case == TestCase::Snapshot { source.new_snapshot() } else { source.new_copy(1) };

    // The first copy is not interrupted. It is the control, and measures how long a copy takes.
    let control = new_copy();
    let mut start = Instant::now();
    let first_attempt = control.create();
    let must_unmount =
        first_attempt.as_ref().is_err_and(|error| error.code() == Some(Code::FailedPrecondition));
    if must_unmount {
        volume.unmount()?;
        start = Instant::now();
    }
    let created = first_attempt.or_else(|_| control.create_with_retries());
    let mut copy_duration = start.elapsed();
    created
        .and_then(|()| expect_complete_copy(&control, case, &data))
        .map_err(failure_without_interruption)?;

    let mut interrupted_calls = 0;
    for fraction in INTERRUPTION_POINTS {
        let copy = new_copy();
        let after = copy_duration.mul_f64(fraction);
        let interruption = interrupt(testbed, &copy, after)?;
        let situation = format!(
            "{} after {after:.0?} of {copy_duration:.0?}, and retried",
            interruption.unwrap_or("not hit")
        );
        // The first retry has no backoff, so that it arrives while the driver is still copying, as
        // it would for a large volume. Another rule tests a retry after a successful call.
        let created = if interruption.is_some() || copy.ids().is_empty() {
            copy.create().or_else(|_| copy.create_with_retries())
        } else {
            Ok(())
        };
        created
            .and_then(|()| expect_complete_copy(&copy, case, &data))
            .map_err(|error| error.in_situation(&situation))?;
        if interruption.is_some() {
            interrupted_calls += 1;
        } else {
            // The control may have been slower than later copies, so the next interruption comes
            // earlier.
            copy_duration = after;
        }
    }
    if !must_unmount {
        expect_source_is_writable(&volume, kills_driver)?;
    }
    if interrupted_calls == 0 {
        return not_tested(
            "the call ends too soon to be interrupted, or another process makes the copy",
        );
    }
    Ok(())
}

/// Checks that the first pod (number 0) can still write to the source volume, because an
/// interrupted copy may have left its filesystem frozen.
fn expect_source_is_writable(volume: &StorageResource, driver_was_killed: bool) -> CaseResult {
    let Err(error) = volume.write(0) else { return Ok(()) };
    let write_in_next_pod = || {
        volume.unmount()?;
        volume.mount(1)?;
        volume.write(1)
    };
    // If only the mount has died together with the driver, CSI-ID-243 reports that.
    if driver_was_killed && volume.read(0).is_err() && write_in_next_pod().is_ok() {
        return Ok(());
    }
    Err(error.in_situation("in the source of an interrupted copy"))
}

/// Checks that a snapshot, restore or clone has all of `data`, and then deletes it. A snapshot is
/// restored into a volume for this check.
fn expect_complete_copy(copy: &StorageResource, case: TestCase, data: &VolumeData) -> CaseResult {
    let volume = if case == TestCase::Snapshot { copy.new_copy(1) } else { copy.clone() };
    if case == TestCase::Snapshot {
        volume.create_with_retries()?;
    }
    volume.mount(0)?;
    volume.expect_data(0, data, "the driver returns OK")?;
    volume.unmount()?;
    volume.delete()?;
    copy.delete()
}

/// Converts the error of a test that was repeated without its timeout, kill or reboot. A failure
/// becomes "not tested", because these rules are only about such interruptions. A loss of data
/// remains a failure.
fn failure_without_interruption(error: CaseError) -> CaseError {
    match error.into_final() {
        loss if loss.is_data_loss() => loss.in_situation("even without an interruption"),
        failure @ CaseError::Failed(_) => {
            CaseError::NotTested(format!("the steps also fail without an interruption: {failure}"))
        }
        other => other,
    }
}

/// Runs a test with an interruption, such as a kill of the driver. If the test fails, this runs it
/// again without the interruption, to find out whether the interruption was the cause.
fn run_with_control(
    testbed: &Testbed,
    case: TestCase,
    steps: fn(&Testbed, TestCase, bool) -> CaseResult,
) -> CaseResult {
    let run = |is_interrupted| {
        let log_start = testbed.driver.log_end();
        let result = steps(testbed, case, is_interrupted);
        if is_interrupted && result.is_err() {
            testbed.evidence.lock().log = testbed.driver.log_lines(log_start);
        }
        let cleaned = testbed.clean_up().map_err(|error| error.in_situation("during the cleanup"));
        result.and(cleaned).map_err(CaseError::into_final)
    };
    match run(true) {
        Err(failure @ CaseError::Failed(_)) => {
            match run(false).map_err(failure_without_interruption) {
                Err(control) if control.is_data_loss() => Err(control),
                Err(control @ (CaseError::NotTested(_) | CaseError::NoCapacity(_)))
                    if !failure.is_data_loss() =>
                {
                    Err(control)
                }
                _ => Err(failure),
            }
        }
        result => result,
    }
}

/// Kills the driver as soon as it has mounted a volume, while the RPC is still running. Tests that
/// both a retry of the mount and an unmount work afterwards.
fn test_kill_during_mount(testbed: &Testbed, case: TestCase, is_interrupted: bool) -> CaseResult {
    let mut hits = 0;
    // After the kill, either the kubelet retries the mount, or the pod has been deleted.
    for is_retried in [true, false, true] {
        let volume = match case {
            TestCase::Inline => new_inline_volume(testbed)?,
            TestCase::Stage => {
                testbed.require_capability(StageUnstageVolume)?;
                testbed.new_volume(VolumeSpec::default())
            }
            _ => testbed.new_volume(VolumeSpec::default()),
        };
        if case != TestCase::Inline {
            volume.create_with_retries()?;
            testbed.driver.with_retries(|| volume.attach())?;
        }
        let path = match volume.staging_path() {
            Some(path) if case == TestCase::Stage => path,
            _ => {
                testbed.driver.with_retries(|| volume.stage())?;
                volume.target_path(0)
            }
        };
        let call = || {
            if case == TestCase::Stage {
                volume.stage()
            } else {
                volume.publish(0, case == TestCase::Inline)
            }
        };
        if is_interrupted {
            hits += u8::from(kill_during_call(testbed, call, |is_over| {
                testbed.host.wait_for_mount(&path, is_over);
            })?);
        } else {
            testbed.driver.with_retries(call)?;
        }
        let retry_and_clean_up = || {
            if is_retried {
                volume.mount_again(0, case == TestCase::Inline)?;
                volume.read(0)?;
            }
            testbed.clean_up()
        };
        retry_and_clean_up()
            .map_err(|error| error.in_situation("killed when the mount appeared"))?;
    }
    if is_interrupted && hits == 0 {
        not_tested("the call ends too soon after its mount to be hit")
    } else {
        Ok(())
    }
}

/// Tests that a volume keeps its data when the driver restarts, either while a pod uses the volume
/// or between two pods.
fn test_driver_restart(testbed: &Testbed, case: TestCase, is_interrupted: bool) -> CaseResult {
    let driver = &testbed.driver;
    let (volume, data) = testbed.create_filled_volume(case.is_block())?;
    let restart = || {
        if is_interrupted {
            driver.kill()?;
        }
        driver.start()
    };
    if matches!(case, TestCase::RunningPod | TestCase::RunningPodBlock) {
        restart()?;
        volume.expect_data(0, &data, "after a restart")?;
        volume.add_files(0).map_err(|error| error.in_situation("after a restart"))?;
        return volume
            .unmount()
            .map_err(|error| error.in_situation("for a pod from before the restart"));
    }
    volume.unmount()?;
    restart()?;
    let mut situation = "after an unmount and a restart".to_owned();
    let container = if is_interrupted { driver.container.as_ref() } else { None };
    if let Some(name) = container.and_then(|container| container.lock().file_lost_from_home()) {
        situation +=
            &format!(" without $HOME/{}, which the old container had written", name.display());
    }
    volume.mount(1).map_err(|error| error.in_situation(&situation))?;
    volume.expect_data(1, &data, &situation)
}

/// Tests that a volume can be mounted again, and can be unmounted, after a simulated reboot of the
/// node.
fn test_reboot(testbed: &Testbed, case: TestCase, is_interrupted: bool) -> CaseResult {
    let driver = &testbed.driver;
    let (volume, data) = testbed.create_filled_volume(case.is_block())?;
    let reboot = || {
        if is_interrupted {
            driver.kill()?;
            testbed.host.unmount_all();
            // Loop devices are detached only if the driver does not attach volumes, because an
            // attached disk is still there after a reboot.
            if !driver.declares(PublishUnpublishVolume) {
                testbed.host.detach_devices();
            }
            // The restart command started the driver before the mounts were removed, so the driver
            // is restarted once more.
            if driver.options.restart_command.is_some() {
                driver.start()?;
                driver.kill()?;
            }
        }
        driver.start()
    };
    reboot()?;
    volume
        .mount_again(0, false)
        .map_err(|error| error.in_situation("for a pod that starts again"))?;
    volume.expect_data(0, &data, "in a pod that starts again")?;
    volume.unmount().map_err(|error| error.in_situation("when a restarted pod terminates"))?;
    volume.mount(1)?;
    reboot()?;
    volume
        .unmount()
        .map_err(|error| error.in_situation("for a pod that was deleted during the reboot"))
}

/// Runs `call` on another thread, kills the driver when `wait` returns, and starts the driver
/// again. Returns whether the kill interrupted the call. `wait` gets a function that says whether
/// the call has ended.
fn kill_during_call(
    testbed: &Testbed,
    call: impl FnOnce() -> CaseResult + Send,
    wait: impl FnOnce(&dyn Fn() -> bool),
) -> CaseResult<bool> {
    let response = thread::scope(|scope| {
        let call = scope.spawn(call);
        wait(&|| call.is_finished());
        testbed.driver.kill().map(|()| call.join())
    })?;
    testbed.driver.start()?;
    Ok(matches!(response, Ok(Err(CaseError::CallFailed { code: None, .. }))))
}
