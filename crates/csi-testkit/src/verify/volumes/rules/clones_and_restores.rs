//! Snapshots, restores and clones.

use csi_identity::ControllerCapability::{CloneVolume, CreateDeleteSnapshot};
use tonic::Code;

use super::{
    BREAKS, Case, Check, NO_LIMIT, Steps, copy_of, has_limit, holds_more_than, make_from,
    needs_copies, origin,
};
use crate::verify::Severity;
use crate::verify::rules::checks;
use crate::verify::volumes::case_error::{Step, Stop, ensure, not_tested};
use crate::verify::volumes::pod_data::{EXTRAS, OWNERS, add_attributes};
use crate::verify::volumes::resources::{Resource, Testbed};

pub(super) static RULES: &[Check] = checks![
    "--volumes",
    Rule {
        id: "CSI-ID-220",
        title: "A clone or restore is an independent point-in-time copy",
        severity: BREAKS,
        source: "CSI specification, CreateVolume; external-provisioner",
        reason: "A backup lacks data that was saved, or a write to a clone changes its source.",
        fix: "Copy all data that was synced before the call, share no writable data, and return \
             content_source.",
        test: Steps::new(has_data)
            .cases(&[Case::Restore, Case::Clone, Case::RestoreBlock, Case::CloneBlock])
            .creates(3),
    },
    Rule {
        id: "CSI-ID-221",
        title: "A clone or restore keeps owners, modes and symbolic links",
        severity: BREAKS,
        source: "Kubernetes, volume snapshots and cloning",
        reason: "A database rejects its restored directory, or private files become readable.",
        fix: "Copy with cp -a, rsync -a or tar --numeric-owner -p, as root.",
        test: Steps::new(keeps_owners).cases(&[Case::Restore, Case::Clone]).creates(3),
    },
    Rule {
        id: "CSI-ID-222",
        title: "A clone or restore keeps times, hard links and extended attributes",
        severity: Severity::Advice,
        source: "Kubernetes, volume snapshots and cloning",
        reason: "Tools that compare modification times repeat their work, and files lose their \
             labels.",
        fix: "Copy with cp -a, rsync -aHX or tar --xattrs.",
        test: Steps::new(keeps_extras).cases(&[Case::Restore, Case::Clone]).creates(3),
    },
    Rule {
        id: "CSI-ID-223",
        title: "A larger clone or restore has the requested size, or is rejected",
        severity: Severity::Must,
        source: "CSI specification, CreateVolume",
        reason: "The PVC shows the new size, but the pod gets only the size of the source.",
        fix: "Grow the filesystem when the volume is staged, or return OUT_OF_RANGE.",
        test: Steps::new(is_larger)
            .cases(&[Case::Restore, Case::Clone, Case::RestoreBlock, Case::CloneBlock])
            .creates(2),
    },
    Rule {
        id: "CSI-ID-224",
        title: "A snapshot outlives its volume, and a restore outlives its snapshot",
        severity: Severity::Must,
        source: "CSI specification, DeleteVolume and DeleteSnapshot",
        reason: "A backup is lost together with the volume that it should protect.",
        fix: "Keep shared data until its last user is deleted, or return FAILED_PRECONDITION.",
        test: Steps::new(outlives).cases(&[Case::Restore]).creates(3),
    },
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
    if copy.volume().content_source.is_none() {
        let response = "no content_source, so external-provisioner deletes the volume";
        return Err(Stop::wrong_response("CreateVolume", response));
    }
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
