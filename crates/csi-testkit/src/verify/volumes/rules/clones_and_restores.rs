//! Rules about the data in clones and in volumes that are restored from snapshots.

use csi_identity::ControllerCapability::{CloneVolume, CreateDeleteSnapshot};
use tonic::Code;

use super::{
    BREAKS, NO_SIZE_LIMIT, TestCase, VolumeCheck, VolumeTest, copy_source, create_copy,
    create_from_source, has_size_limit, holds_more_than, require_clone_or_snapshot,
};
use crate::verify::Severity;
use crate::verify::rules::checks;
use crate::verify::volumes::case_error::{CaseError, CaseResult, ensure, not_tested};
use crate::verify::volumes::pod_data::{EXTRA_METADATA, OWNERSHIP, add_attributes};
use crate::verify::volumes::resources::{StorageResource, Testbed};

pub(super) static RULES: &[VolumeCheck] = checks![
    "--volumes",
    Rule {
        id: "CSI-ID-220",
        title: "A clone or restore is an independent point-in-time copy",
        severity: BREAKS,
        source: "CSI specification, CreateVolume; external-provisioner",
        reason: "A backup lacks data that was saved, or a write to a clone changes its source.",
        fix: "Copy all data that was synced before the call, share no writable data, and return \
             content_source.",
        test: VolumeTest::new(test_copy_is_independent)
            .cases(&[
                TestCase::Restore,
                TestCase::Clone,
                TestCase::RestoreBlock,
                TestCase::CloneBlock
            ])
            .creates(3),
    },
    Rule {
        id: "CSI-ID-221",
        title: "A clone or restore keeps owners, modes and symbolic links",
        severity: BREAKS,
        source: "Kubernetes, volume snapshots and cloning",
        reason: "A database rejects its restored directory, or private files become readable.",
        fix: "Copy with cp -a, rsync -a or tar --numeric-owner -p, as root.",
        test: VolumeTest::new(test_copy_keeps_ownership)
            .cases(&[TestCase::Restore, TestCase::Clone])
            .creates(3),
    },
    Rule {
        id: "CSI-ID-222",
        title: "A clone or restore keeps times, hard links and extended attributes",
        severity: Severity::Advice,
        source: "Kubernetes, volume snapshots and cloning",
        reason: "Tools that compare modification times repeat their work, and files lose their \
             labels.",
        fix: "Copy with cp -a, rsync -aHX or tar --xattrs.",
        test: VolumeTest::new(test_copy_keeps_extra_metadata)
            .cases(&[TestCase::Restore, TestCase::Clone])
            .creates(3),
    },
    Rule {
        id: "CSI-ID-223",
        title: "A larger clone or restore has the requested size, or is rejected",
        severity: Severity::Must,
        source: "CSI specification, CreateVolume",
        reason: "The PVC shows the new size, but the pod gets only the size of the source.",
        fix: "Grow the filesystem when the volume is staged, or return OUT_OF_RANGE.",
        test: VolumeTest::new(test_larger_copy_has_more_space)
            .cases(&[
                TestCase::Restore,
                TestCase::Clone,
                TestCase::RestoreBlock,
                TestCase::CloneBlock
            ])
            .creates(2),
    },
    Rule {
        id: "CSI-ID-224",
        title: "A snapshot outlives its volume, and a restore outlives its snapshot",
        severity: Severity::Must,
        source: "CSI specification, DeleteVolume and DeleteSnapshot",
        reason: "A backup is lost together with the volume that it should protect.",
        fix: "Keep shared data until its last user is deleted, or return FAILED_PRECONDITION.",
        test: VolumeTest::new(test_restore_outlives_its_sources)
            .cases(&[TestCase::Restore])
            .creates(3),
    },
];

/// Tests that a clone or restore has the data from the time of the copy, and that later writes to
/// the source or the copy do not affect the other.
fn test_copy_is_independent(testbed: &Testbed, case: TestCase) -> CaseResult {
    require_clone_or_snapshot(testbed, case)?;
    let (volume, data) = testbed.create_filled_volume(case.is_block())?;
    let copy = copy_source(&volume, case)?.new_copy(1);
    if case.is_clone() {
        create_from_source(&volume, &copy)?;
    }
    let newer = volume.write(0)?;
    if !case.is_clone() {
        create_from_source(&volume, &copy)?;
    }
    if copy.csi_volume().content_source.is_none() {
        let response = "no content_source, so external-provisioner deletes the volume";
        return Err(CaseError::wrong_response("CreateVolume", response));
    }
    copy.mount(0)?;
    copy.expect_data(0, &data, "in the copy")?;
    copy.write(0)?;
    volume.expect_data(0, &newer, "in the source, after a write to the copy")?;
    testbed.mark_proved(if case.is_clone() { CloneVolume } else { CreateDeleteSnapshot });
    Ok(())
}

fn test_copy_keeps_ownership(testbed: &Testbed, case: TestCase) -> CaseResult {
    test_copy_keeps_properties(testbed, case, OWNERSHIP)
}

fn test_copy_keeps_extra_metadata(testbed: &Testbed, case: TestCase) -> CaseResult {
    test_copy_keeps_properties(testbed, case, EXTRA_METADATA)
}

/// Tests that the files in a clone or restore have the same `properties`, such as owner and mode,
/// as in the source.
fn test_copy_keeps_properties(
    testbed: &Testbed,
    case: TestCase,
    properties: &[&str],
) -> CaseResult {
    require_clone_or_snapshot(testbed, case)?;
    let (volume, files) = testbed.create_filled_filesystem()?;
    let attributes = testbed.access_as_pod(&volume.target_path(0), add_attributes)?;
    let copy = create_copy(&volume, case)?;
    copy.mount(0)?;
    copy.expect_data(0, &files, "in the copy")?;
    match attributes.difference(&copy.read(0)?, properties) {
        Some(difference) => Err(CaseError::failed(difference)),
        None => Ok(()),
    }
}

/// Tests that a clone or restore of twice the size has more free space than its source, unless the
/// driver returns OUT_OF_RANGE.
fn test_larger_copy_has_more_space(testbed: &Testbed, case: TestCase) -> CaseResult {
    require_clone_or_snapshot(testbed, case)?;
    let (volume, data) = testbed.create_filled_volume(case.is_block())?;
    if !has_size_limit(testbed, &volume, case)? {
        return not_tested(NO_SIZE_LIMIT);
    }
    let copy = copy_source(&volume, case)?.new_copy(2);
    match copy.create() {
        Err(refusal) if refusal.code() == Some(Code::OutOfRange) => return Ok(()),
        Err(_) => create_from_source(&volume, &copy)?,
        Ok(()) => {}
    }
    copy.mount(0)?;
    copy.expect_data(0, &data, "in the larger copy")?;
    let is_larger = holds_more_than(testbed, &copy, volume.size())?;
    ensure!(is_larger, "a copy of twice the size has no more free space than its source");
    Ok(())
}

/// Tests that a snapshot can be restored after its volume is deleted, and that the restored data
/// remains after the snapshot is deleted.
fn test_restore_outlives_its_sources(testbed: &Testbed, case: TestCase) -> CaseResult {
    require_clone_or_snapshot(testbed, case)?;
    let (volume, data) = testbed.create_filled_filesystem()?;
    let snapshot = copy_source(&volume, case)?;
    volume.unmount()?;
    let delete_unless_refused =
        |resource: &StorageResource| match resource.delete_id(&resource.id()) {
            Err(refusal) if refusal.code() == Some(Code::FailedPrecondition) => Ok(()),
            _ => resource.delete(),
        };
    delete_unless_refused(&volume)?;
    let copy = snapshot.new_copy(1);
    copy.create_with_retries()
        .map_err(|error| error.in_situation("after DeleteVolume of its source"))?;
    delete_unless_refused(&snapshot)?;
    copy.mount(0)?;
    copy.expect_data(0, &data, "after volume and snapshot were deleted")
}
