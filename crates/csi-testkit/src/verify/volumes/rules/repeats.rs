//! Calls that are repeated, as after a lost answer, and calls that overlap.

use std::sync::Barrier;
use std::{fs, thread};

use super::{BREAKS, Case, Check, copy_of, make_from, needs_copies, origin};
use crate::verify::rules::Test;
use crate::verify::volumes::claims::{Cluster, Spec};
use crate::verify::volumes::data::add_attributes;
use crate::verify::volumes::outcome::{Step, ensure};
use crate::verify::{Rule, Severity};

pub(super) static RULES: &[Check] = &[
    Check {
        rule: Rule {
            id: "CSI-ID-230",
            title: "Create, attach, stage and publish can be repeated",
            severity: Severity::Must,
            source: "CSI specification, idempotency",
            reason: "After a timeout or a restart of the kubelet, the pod does not start, loses \
                its data, or cannot end.",
            fix: "Look at what exists and what is mounted, and succeed if that is what the \
                request asks for.",
            test: Test::Volumes,
        },
        cases: &[Case::Files, Case::Block],
        test: repeats_setup,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-231",
            title: "Unpublish, unstage, detach and delete can be repeated",
            severity: Severity::Must,
            source: "CSI specification, idempotency",
            reason: "After a lost answer, the pod or the volume stays in Terminating.",
            fix: "Succeed if the mount, the directory or the volume is gone already.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: repeats_teardown,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-232",
            title: "A restore or clone can be repeated",
            severity: Severity::Must,
            source: "CSI specification, CreateVolume",
            reason: "After a timeout, the claim stays Pending, or the pod's data is overwritten.",
            fix: "Store the source with the volume. If the copy is complete, return it with \
                content_source, and do not copy again.",
            test: Test::Volumes,
        },
        cases: &[Case::Restore, Case::Clone],
        test: repeats_copy,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-233",
            title: "A repeated CreateSnapshot does not take it again",
            severity: Severity::Must,
            source: "CSI specification, CreateSnapshot",
            reason: "The snapshot has other data than at its creation time.",
            fix: "If a complete snapshot has this name, return it.",
            test: Test::Volumes,
        },
        cases: &[Case::Snapshot],
        test: repeats_snapshot,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-234",
            title: "Equal CreateVolume calls at once make one volume",
            severity: BREAKS,
            source: "CSI specification, Concurrency; external-provisioner after a timeout",
            reason: "Volumes are left that no claim knows of.",
            fix: "Lock the name, and answer ABORTED to a second call.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: overlaps_creation,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-235",
            title: "Equal stage or publish calls at once make one mount",
            severity: Severity::Advice,
            source: "CSI specification, Concurrency",
            reason: "After a timeout of the kubelet, a mount is left, and the pod cannot end.",
            fix: "Lock the volume, and answer ABORTED to a second call.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: overlaps_mounts,
    },
];

/// Races are lost only sometimes.
const ROUNDS: usize = 3;

fn repeats_setup(cluster: &Cluster, case: Case) -> Step {
    let (driver, (volume, data)) = (&cluster.driver, cluster.filled(case.is_block())?);
    let mounts = || cluster.machine.mounts(&cluster.machine.root).len();
    let before = mounts();
    volume.provide()?;
    ensure!(volume.ids().len() == 1, "a second CreateVolume gives another ID");
    driver.retried(|| volume.attach())?;
    volume.mount(0)?;
    ensure!(mounts() <= before, "the repeated calls add {} mounts", mounts() - before);
    volume.expect_data(0, &data, "after the repeated calls")
}

fn repeats_teardown(cluster: &Cluster, _: Case) -> Step {
    let (driver, volume) = (&cluster.driver, cluster.mounted(false)?);
    let twice = |call: &dyn Fn() -> Step, path: Option<_>| {
        driver.retried(call)?;
        // The kubelet removes the directory if the plugin has not.
        path.into_iter().for_each(|path| drop(fs::remove_dir(path)));
        driver.retried(call).map_err(|stop| stop.when("repeated"))
    };
    twice(&|| volume.unpublish(0), Some(volume.target(0)))?;
    twice(&|| volume.unstage(), volume.staging_path())?;
    twice(&|| volume.detach(), None)?;
    twice(&|| volume.delete_id(&volume.id()), None)
}

fn repeats_copy(cluster: &Cluster, case: Case) -> Step {
    needs_copies(cluster, case)?;
    let (volume, _) = cluster.filled(false)?;
    // Unpacking fails for a link that exists.
    let data = cluster.as_pod(&volume.target(0), add_attributes)?;
    let copy = copy_of(&volume, case)?;
    make_from(&volume, &copy).map_err(|stop| stop.when("repeated"))?;
    ensure!(copy.ids().len() == 1, "a second CreateVolume gives another ID");
    ensure!(copy.volume().content_source.is_some(), "the second answer has no content_source");
    copy.mount(0)?;
    copy.expect_data(0, &data, "after the second call")?;
    let newer = copy.write(0)?;
    make_from(&volume, &copy).map_err(|stop| stop.when("repeated while a pod has the copy"))?;
    copy.expect_data(0, &newer, "what a pod has written, after a repeated CreateVolume")
}

fn repeats_snapshot(cluster: &Cluster, case: Case) -> Step {
    needs_copies(cluster, case)?;
    let (volume, data) = cluster.filled(false)?;
    let snapshot = origin(&volume, case)?;
    volume.write(0)?;
    make_from(&volume, &snapshot).map_err(|stop| stop.when("repeated"))?;
    ensure!(snapshot.ids().len() == 1, "a second CreateSnapshot gives another ID");
    let copy = snapshot.copy(1);
    make_from(&volume, &copy)?;
    copy.mount(0)?;
    copy.expect_data(0, &data, "after a write to its volume and a second CreateSnapshot")
}

fn overlaps_creation(cluster: &Cluster, _: Case) -> Step {
    for _ in 0..ROUNDS {
        let volume = cluster.claim(Spec::default());
        at_once(|| volume.create());
        volume.provide()?;
        ensure!(volume.ids().len() == 1, "one name has got {} IDs", volume.ids().len());
        volume
            .mount(0)
            .and_then(|()| volume.write(0))
            .map_err(|stop| stop.when("after four calls at once"))?;
        cluster.clean_up()?;
    }
    Ok(())
}

fn overlaps_mounts(cluster: &Cluster, _: Case) -> Step {
    let (driver, (volume, data)) = (&cluster.driver, cluster.filled(false)?);
    for _ in 0..ROUNDS {
        volume.unmount()?;
        driver.retried(|| volume.attach())?;
        at_once(|| volume.stage());
        driver.retried(|| volume.stage())?;
        at_once(|| volume.publish(0, false));
        volume.mount(0)?;
        volume.expect_data(0, &data, "after four calls at once")?;
    }
    volume.unmount()
}

/// Each of the calls may fail.
fn at_once(call: impl Fn() -> Step + Sync) {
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
