//! Rules about calls that are retried, as after a lost response, and about calls that run
//! concurrently.

use std::sync::Barrier;
use std::time::{Duration, Instant};
use std::{fs, thread};

use csi_identity::ControllerCapability::CreateDeleteVolume;

use super::{
    BREAKS, TestCase, VolumeCheck, VolumeTest, copy_source, create_copy, create_from_source,
    require_clone_or_snapshot,
};
use crate::verify::Severity;
use crate::verify::rules::checks;
use crate::verify::volumes::case_error::{CaseError, CaseResult, ensure};
use crate::verify::volumes::pod_data::add_attributes;
use crate::verify::volumes::resources::{StorageResource, Testbed, VolumeSpec};

pub(super) static RULES: &[VolumeCheck] = checks![
    "--volumes",
    Rule {
        id: "CSI-ID-230",
        title: "Create, attach, stage and publish are idempotent",
        severity: Severity::Must,
        source: "CSI specification, idempotency",
        reason: "After a timeout or a restart of the kubelet, the pod does not start, loses its \
             data, or cannot terminate.",
        fix: "Check what exists and what is mounted, and return OK if that matches the request.",
        test: VolumeTest::new(test_setup_is_idempotent)
            .cases(&[TestCase::Filesystem, TestCase::Block]),
    },
    Rule {
        id: "CSI-ID-231",
        title: "Unpublish, unstage, detach and delete are idempotent",
        severity: Severity::Must,
        source: "CSI specification, idempotency",
        reason: "After a lost response, the pod or the PV stays in Terminating.",
        fix: "Return OK if the mount, the directory or the volume no longer exists.",
        test: VolumeTest::new(test_teardown_is_idempotent),
    },
    Rule {
        id: "CSI-ID-232",
        title: "A restore or clone is idempotent",
        severity: Severity::Must,
        source: "CSI specification, CreateVolume",
        reason: "After a timeout, the PVC stays Pending, or the pod's data is overwritten.",
        fix: "Store the source with the volume. If the copy is complete, return the volume with \
             content_source, and do not copy again.",
        test: VolumeTest::new(test_copy_is_idempotent)
            .cases(&[TestCase::Restore, TestCase::Clone])
            .creates(3),
    },
    Rule {
        id: "CSI-ID-233",
        title: "CreateSnapshot is idempotent",
        severity: Severity::Must,
        source: "CSI specification, CreateSnapshot",
        reason: "The snapshot has newer data than its creation time says.",
        fix: "If a complete snapshot has the requested name, return that snapshot.",
        test: VolumeTest::new(test_snapshot_is_idempotent).cases(&[TestCase::Snapshot]).creates(3),
    },
    Rule {
        id: "CSI-ID-234",
        title: "Concurrent CreateVolume calls for one name create one volume",
        severity: BREAKS,
        source: "CSI specification, Concurrency; external-provisioner after a timeout",
        reason: "The driver leaks volumes that belong to no PV.",
        fix: "Lock the name, and return ABORTED to a second call.",
        test: VolumeTest::new(test_concurrent_creates).relies_on(&["CSI-ID-230"]).creates(4),
    },
    Rule {
        id: "CSI-ID-235",
        title: "Concurrent stage or publish calls for one path create one mount",
        severity: Severity::Advice,
        source: "CSI specification, Concurrency",
        reason: "After a timeout of the kubelet, a second mount remains, and the pod cannot \
             terminate.",
        fix: "Lock the volume, and return ABORTED to a second call.",
        test: VolumeTest::new(test_concurrent_mounts).relies_on(&["CSI-ID-230"]),
    },
    Rule {
        id: "CSI-ID-236",
        title: "Several volumes can be attached and mounted at the same time",
        severity: BREAKS,
        source: "The sidecars and the kubelet work on many volumes in parallel",
        reason: "A pod with several volumes does not start, or gets the data of another volume.",
        fix: "Lock what volumes share, such as the node's device names or a temporary path, or \
             give each volume its own.",
        test: VolumeTest::new(test_volumes_mount_in_parallel).creates(3),
    },
];

/// How often a test for a race condition is repeated, because a race shows only sometimes.
const RACE_ROUNDS: usize = 3;

/// Tests that repeating create, attach, stage and publish returns the same volume, adds no mounts,
/// and keeps the data.
fn test_setup_is_idempotent(testbed: &Testbed, case: TestCase) -> CaseResult {
    testbed.mark_lifecycle_tested();
    let driver = &testbed.driver;
    let (volume, data) = testbed.create_filled_volume(case.is_block())?;
    let mounts = || testbed.host.mounts(&testbed.host.root).len();
    let before = mounts();
    volume.create_with_retries()?;
    ensure!(volume.ids().len() == 1, "a second CreateVolume returns another ID");
    driver.with_retries(|| volume.attach())?;
    volume.mount_again(0, false)?;
    ensure!(mounts() <= before, "the retries add {} mounts", mounts() - before);
    volume.expect_data(0, &data, "after the retries")
}

/// Tests that unpublish, unstage, detach and delete each succeed when they are called twice.
fn test_teardown_is_idempotent(testbed: &Testbed, _: TestCase) -> CaseResult {
    testbed.mark_lifecycle_tested();
    let driver = &testbed.driver;
    let volume = testbed.create_mounted_filesystem()?;
    let call_twice = |call: &dyn Fn() -> CaseResult, path: Option<_>| {
        driver.with_retries(call)?;
        // The kubelet removes the directory if the driver has not.
        if let Some(path) = path {
            let _ = fs::remove_dir(path);
        }
        driver.with_retries(call).map_err(|error| error.in_situation("on a retry"))
    };
    call_twice(&|| volume.unpublish(0), Some(volume.target_path(0)))?;
    call_twice(&|| volume.unstage(), volume.staging_path())?;
    call_twice(&|| volume.detach(), None)?;
    call_twice(&|| volume.delete_id(&volume.id()), None)
}

/// Tests that repeating CreateVolume for a clone or restore returns the same volume, and does not
/// copy the data again.
fn test_copy_is_idempotent(testbed: &Testbed, case: TestCase) -> CaseResult {
    require_clone_or_snapshot(testbed, case)?;
    let (volume, _) = testbed.create_filled_filesystem()?;
    // The source gets links, because a driver that unpacks an archive twice fails for an existing
    // link.
    let data = testbed.access_as_pod(&volume.target_path(0), add_attributes)?;
    let copy = create_copy(&volume, case)?;
    create_from_source(&volume, &copy).map_err(|error| error.in_situation("on a retry"))?;
    ensure!(copy.ids().len() == 1, "a second CreateVolume returns another ID");
    ensure!(
        copy.csi_volume().content_source.is_some(),
        "a second CreateVolume returns no content_source"
    );
    copy.mount(0)?;
    copy.expect_data(0, &data, "after the second call")?;
    let newer = copy.write(0)?;
    create_from_source(&volume, &copy)
        .map_err(|error| error.in_situation("on a retry while a pod uses the volume"))?;
    copy.expect_data(0, &newer, "a retry of CreateVolume overwrites what a pod has written")
}

/// Tests that repeating CreateSnapshot returns the same snapshot, with the data from the time of
/// the first call.
fn test_snapshot_is_idempotent(testbed: &Testbed, case: TestCase) -> CaseResult {
    require_clone_or_snapshot(testbed, case)?;
    let (volume, data) = testbed.create_filled_filesystem()?;
    let snapshot = copy_source(&volume, case)?;
    volume.write(0)?;
    create_from_source(&volume, &snapshot).map_err(|error| error.in_situation("on a retry"))?;
    ensure!(snapshot.ids().len() == 1, "a second CreateSnapshot returns another ID");
    let copy = snapshot.new_copy(1);
    create_from_source(&volume, &copy)?;
    copy.mount(0)?;
    copy.expect_data(0, &data, "after a write to its volume and a second CreateSnapshot")
}

/// Tests that concurrent CreateVolume calls for one name, and a retry after a timeout, create one
/// usable volume.
fn test_concurrent_creates(testbed: &Testbed, _: TestCase) -> CaseResult {
    testbed.mark_tested_if_declared(CreateDeleteVolume);
    let expect_one = |volume: &StorageResource, situation: &str| {
        volume.create_with_retries()?;
        let ids = volume.ids().len();
        ensure!(ids == 1, "CreateVolume returns {ids} IDs for one name");
        volume
            .mount(0)
            .and_then(|()| volume.write(0))
            .map_err(|error| error.in_situation(situation))?;
        testbed.clean_up()
    };
    let mut fastest_creation = Duration::MAX;
    for _ in 0..RACE_ROUNDS {
        let volume = testbed.new_volume(VolumeSpec::default());
        let start = Instant::now();
        call_concurrently(|| volume.create());
        fastest_creation = fastest_creation.min(start.elapsed());
        expect_one(&volume, "after four calls at once")?;
    }
    // The ID from a call that has timed out is unknown, so only the rule about leaks can find a
    // second volume.
    let volume = testbed.new_volume(VolumeSpec::default());
    let _ = volume.create_with_timeout(fastest_creation / 2);
    expect_one(&volume, "after a timeout and a retry")
}

/// Tests that concurrent stage and publish calls for one path leave no extra mount, and do not
/// damage the data.
fn test_concurrent_mounts(testbed: &Testbed, _: TestCase) -> CaseResult {
    let driver = &testbed.driver;
    let (volume, data) = testbed.create_filled_filesystem()?;
    let situation = "after four calls at once";
    let round = || {
        driver.with_retries(|| volume.attach())?;
        call_concurrently(|| volume.stage());
        driver.with_retries(|| volume.stage())?;
        call_concurrently(|| volume.publish(0, false));
        driver.with_retries(|| volume.publish(0, false))?;
        volume.expect_data(0, &data, situation)?;
        volume.unmount()
    };
    volume.unmount()?;
    let result = (0..RACE_ROUNDS).try_for_each(|_| round());
    if result.as_ref().is_err_and(CaseError::is_data_loss) {
        return result;
    }
    // A driver that misses the second mount may delete the volume's files through it.
    if result.is_err() {
        volume.unmount_by_force();
    }
    if let Err(error) = volume.unmount() {
        return result.and(Err(error));
    }
    let next_pod = volume.mount(1).and_then(|()| volume.expect_data(1, &data, "in the next pod"));
    match next_pod.map_err(CaseError::into_final) {
        Err(loss) if loss.is_data_loss() => Err(loss.in_situation(situation)),
        Err(failure @ CaseError::Failed(_)) => {
            Err(CaseError::lost_data(format!("no pod can use the volume any more: {failure}"))
                .in_situation(situation))
        }
        next_pod => result.and(next_pod),
    }
}

/// Tests that three volumes can be attached and mounted at the same time, and that each has its own
/// data.
fn test_volumes_mount_in_parallel(testbed: &Testbed, _: TestCase) -> CaseResult {
    testbed.mark_lifecycle_tested();
    let filled = [(); 3]
        .map(|()| testbed.create_filled_filesystem())
        .into_iter()
        .collect::<CaseResult<Vec<_>>>()?;
    let situation = "after three volumes were mounted at once";
    for (volume, _) in &filled {
        volume.unmount()?;
    }
    thread::scope(|scope| {
        let pods: Vec<_> =
            filled.iter().map(|(volume, _)| scope.spawn(|| volume.mount(1))).collect();
        pods.into_iter()
            .try_for_each(|pod| pod.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
    .map_err(|error| error.in_situation("while three volumes were mounted at once"))?;
    filled.iter().try_for_each(|(volume, data)| volume.expect_data(1, data, situation))
}

/// Runs `call` on four threads at the same moment. The results are ignored, because a driver may
/// reject any of these calls.
fn call_concurrently(call: impl Fn() -> CaseResult + Sync) {
    const CALLS: usize = 4;
    let start = Barrier::new(CALLS);
    thread::scope(|scope| {
        for _ in 0..CALLS {
            scope.spawn(|| {
                start.wait();
                let _ = call();
            });
        }
    });
}
