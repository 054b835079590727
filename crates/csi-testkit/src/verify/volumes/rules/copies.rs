//! Snapshots, restores and clones.

use tonic::Code;

use super::{
    BREAKS, Case, Check, NO_LIMIT, copy_of, has_limit, holds_more_than, make_from, needs_copies,
    origin,
};
use crate::verify::rules::Test;
use crate::verify::volumes::claims::{Claim, Cluster};
use crate::verify::volumes::data::{EXTRAS, OWNERS, add_attributes};
use crate::verify::volumes::outcome::{Step, ensure, not_tested};
use crate::verify::{Rule, Severity};

pub(super) static RULES: &[Check] = &[
    Check {
        rule: Rule {
            id: "CSI-ID-220",
            title: "A copy has the data of its moment, and is independent",
            severity: BREAKS,
            source: "CSI specification, CreateVolume; external-provisioner",
            reason: "A backup does not have what was saved, or a test on a copy changes the \
                original.",
            fix: "Copy all that was synced before the call, share no writable data, and return \
                content_source.",
            test: Test::Volumes,
        },
        cases: &[Case::Restore, Case::Clone, Case::RestoreBlock, Case::CloneBlock],
        test: has_data,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-221",
            title: "A copy keeps owners, modes and symbolic links",
            severity: BREAKS,
            source: "Kubernetes, volume snapshots and cloning",
            reason: "A database refuses its restored directory, or private files become readable.",
            fix: "Copy with cp -a, rsync -a or tar --numeric-owner -p, as root.",
            test: Test::Volumes,
        },
        cases: &[Case::Restore, Case::Clone],
        test: |cluster, case| keeps(cluster, case, OWNERS),
    },
    Check {
        rule: Rule {
            id: "CSI-ID-222",
            title: "A copy keeps times, hard links and extended attributes",
            severity: Severity::Advice,
            source: "Kubernetes, volume snapshots and cloning",
            reason: "Programs that compare times start again, and files lose their labels.",
            fix: "Copy with cp -a, rsync -aHX or tar --xattrs.",
            test: Test::Volumes,
        },
        cases: &[Case::Restore, Case::Clone],
        test: |cluster, case| keeps(cluster, case, EXTRAS),
    },
    Check {
        rule: Rule {
            id: "CSI-ID-223",
            title: "A larger copy has that room, or is refused",
            severity: Severity::Must,
            source: "CSI specification, CreateVolume",
            reason: "The claim shows the new size, and the pod has only that of the source.",
            fix: "Grow the file system when the copy is staged, or answer OUT_OF_RANGE.",
            test: Test::Volumes,
        },
        cases: &[Case::Restore, Case::Clone, Case::RestoreBlock, Case::CloneBlock],
        test: is_larger,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-224",
            title: "A snapshot outlives its volume, and a restore its snapshot",
            severity: Severity::Must,
            source: "CSI specification, DeleteVolume and DeleteSnapshot",
            reason: "A backup is gone when it is needed.",
            fix: "Keep what others need until they are deleted, or answer FAILED_PRECONDITION.",
            test: Test::Volumes,
        },
        cases: &[Case::Restore],
        test: outlives,
    },
];

fn has_data(cluster: &Cluster, case: Case) -> Step {
    needs_copies(cluster, case)?;
    let (volume, data) = cluster.filled(case.is_block())?;
    let copy = origin(&volume, case)?.copy(1);
    if case.is_clone() {
        make_from(&volume, &copy)?;
    }
    let newer = volume.write(0)?;
    if !case.is_clone() {
        make_from(&volume, &copy)?;
    }
    let has_source = copy.volume().content_source.is_some();
    ensure!(has_source, "the answer has no content_source, so the provisioner deletes the volume");
    copy.mount(0)?;
    copy.expect_data(0, &data, "in the copy")?;
    copy.write(0)?;
    volume.expect_data(0, &newer, "in the source, after a write to the copy")
}

fn keeps(cluster: &Cluster, case: Case, kinds: &[&str]) -> Step {
    needs_copies(cluster, case)?;
    let (volume, _) = cluster.filled(false)?;
    let data = cluster.as_pod(&volume.target(0), add_attributes)?;
    let copy = copy_of(&volume, case)?;
    copy.mount(0)?;
    copy.expect_facts(0, &data, kinds)
}

fn is_larger(cluster: &Cluster, case: Case) -> Step {
    needs_copies(cluster, case)?;
    let (volume, data) = cluster.filled(case.is_block())?;
    if !has_limit(cluster, &volume, case)? {
        return not_tested(NO_LIMIT);
    }
    let copy = origin(&volume, case)?.copy(2);
    match copy.create() {
        Err(refusal) if refusal.code() == Some(Code::OutOfRange) => return Ok(()),
        Err(_) => make_from(&volume, &copy)?,
        Ok(()) => {}
    }
    copy.mount(0)?;
    copy.expect_data(0, &data, "in the larger copy")?;
    let is_larger = holds_more_than(cluster, &copy, volume.size())?;
    ensure!(is_larger, "a copy of twice the size has no more room than its source");
    Ok(())
}

fn outlives(cluster: &Cluster, case: Case) -> Step {
    needs_copies(cluster, case)?;
    let (volume, data) = cluster.filled(false)?;
    let snapshot = origin(&volume, case)?;
    volume.unmount()?;
    let delete_unless_refused = |what: &Claim| match what.delete_id(&what.id()) {
        Err(refusal) if refusal.code() == Some(Code::FailedPrecondition) => Ok(()),
        _ => what.delete(),
    };
    delete_unless_refused(&volume)?;
    let copy = snapshot.copy(1);
    copy.provide().map_err(|stop| stop.when("after DeleteVolume of its source"))?;
    delete_unless_refused(&snapshot)?;
    copy.mount(0)?;
    copy.expect_data(0, &data, "after volume and snapshot were deleted")
}
