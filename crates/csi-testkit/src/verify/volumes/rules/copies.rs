//! Snapshots, restores and clones.

use csi_identity::ControllerCapability::{CloneVolume, CreateDeleteSnapshot};
use tonic::Code;

use super::{
    BREAKS, Case, Check, NO_LIMIT, copy_of, has_limit, holds_more_than, make_from, needs_copies,
    origin,
};
use crate::verify::Severity;
use crate::verify::volumes::data::{EXTRAS, OWNERS, add_attributes};
use crate::verify::volumes::outcome::{Step, Stop, ensure, not_tested};
use crate::verify::volumes::resources::{Resource, Testbed};

pub(super) static RULES: &[Check] = &[
    Check::new(
        "CSI-ID-220",
        "A clone or restore is an independent point-in-time copy",
        BREAKS,
        has_data,
    )
    .explained(
        "CSI specification, CreateVolume; external-provisioner",
        "A backup lacks data that was saved, or a write to a clone changes its source.",
        "Copy all data that was synced before the call, share no writable data, and return \
             content_source.",
    )
    .cases(&[Case::Restore, Case::Clone, Case::RestoreBlock, Case::CloneBlock])
    .creates(3),
    Check::new(
        "CSI-ID-221",
        "A clone or restore keeps owners, modes and symbolic links",
        BREAKS,
        keeps_owners,
    )
    .explained(
        "Kubernetes, volume snapshots and cloning",
        "A database rejects its restored directory, or private files become readable.",
        "Copy with cp -a, rsync -a or tar --numeric-owner -p, as root.",
    )
    .cases(&[Case::Restore, Case::Clone])
    .creates(3),
    Check::new(
        "CSI-ID-222",
        "A clone or restore keeps times, hard links and extended attributes",
        Severity::Advice,
        keeps_extras,
    )
    .explained(
        "Kubernetes, volume snapshots and cloning",
        "Tools that compare modification times repeat their work, and files lose their \
             labels.",
        "Copy with cp -a, rsync -aHX or tar --xattrs.",
    )
    .cases(&[Case::Restore, Case::Clone])
    .creates(3),
    Check::new(
        "CSI-ID-223",
        "A larger clone or restore has the requested size, or is rejected",
        Severity::Must,
        is_larger,
    )
    .explained(
        "CSI specification, CreateVolume",
        "The PVC shows the new size, but the pod gets only the size of the source.",
        "Grow the filesystem when the volume is staged, or return OUT_OF_RANGE.",
    )
    .cases(&[Case::Restore, Case::Clone, Case::RestoreBlock, Case::CloneBlock])
    .creates(2),
    Check::new(
        "CSI-ID-224",
        "A snapshot outlives its volume, and a restore outlives its snapshot",
        Severity::Must,
        outlives,
    )
    .explained(
        "CSI specification, DeleteVolume and DeleteSnapshot",
        "A backup is lost together with the volume that it should protect.",
        "Keep shared data until its last user is deleted, or return FAILED_PRECONDITION.",
    )
    .cases(&[Case::Restore])
    .creates(3),
];

fn has_data(testbed: &Testbed, case: Case) -> Step {
    needs_copies(testbed, case)?;
    let (volume, data) = testbed.filled(case.is_block())?;
    let copy = origin(&volume, case)?.copy(1);
    if case.is_clone() {
        make_from(&volume, &copy)?;
    }
    let newer = volume.write(0)?;
    if !case.is_clone() {
        make_from(&volume, &copy)?;
    }
    let has_source = copy.volume().content_source.is_some();
    ensure!(
        has_source,
        "CreateVolume returns no content_source, so external-provisioner deletes the volume"
    );
    copy.mount(0)?;
    copy.expect_data(0, &data, "in the copy")?;
    copy.write(0)?;
    volume.expect_data(0, &newer, "in the source, after a write to the copy")?;
    testbed.prove(if case.is_clone() { CloneVolume } else { CreateDeleteSnapshot });
    Ok(())
}

fn keeps_owners(testbed: &Testbed, case: Case) -> Step {
    keeps(testbed, case, OWNERS)
}

fn keeps_extras(testbed: &Testbed, case: Case) -> Step {
    keeps(testbed, case, EXTRAS)
}

fn keeps(testbed: &Testbed, case: Case, kinds: &[&str]) -> Step {
    needs_copies(testbed, case)?;
    let (volume, files) = testbed.filled(false)?;
    let attributes = testbed.as_pod(&volume.target(0), add_attributes)?;
    let copy = copy_of(&volume, case)?;
    copy.mount(0)?;
    copy.expect_data(0, &files, "in the copy")?;
    attributes.difference(&copy.read(0)?, kinds).map_or(Ok(()), |text| Err(Stop::failed(text)))
}

fn is_larger(testbed: &Testbed, case: Case) -> Step {
    needs_copies(testbed, case)?;
    let (volume, data) = testbed.filled(case.is_block())?;
    if !has_limit(testbed, &volume, case)? {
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
    let is_larger = holds_more_than(testbed, &copy, volume.size())?;
    ensure!(is_larger, "a copy of twice the size has no more free space than its source");
    Ok(())
}

fn outlives(testbed: &Testbed, case: Case) -> Step {
    needs_copies(testbed, case)?;
    let (volume, data) = testbed.filled(false)?;
    let snapshot = origin(&volume, case)?;
    volume.unmount()?;
    let delete_unless_refused = |what: &Resource| match what.delete_id(&what.id()) {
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
