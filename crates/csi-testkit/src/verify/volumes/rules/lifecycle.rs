//! Rules about the normal lifecycle of a volume: mounting, sharing, expanding and unmounting it.

use std::fs;
use std::path::Path;

use csi_identity::{ControllerCapability, NodeCapability};
use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use tonic::Code;

use super::{
    BASIC_RULE, BREAKS, NO_SIZE_LIMIT, TestCase, VolumeCheck, VolumeTest, has_size_limit,
    holds_more_than, new_inline_volume,
};
use crate::verify::Severity;
use crate::verify::rules::checks;
use crate::verify::volumes::capability::Capability;
use crate::verify::volumes::case_error::{CaseError, CaseResult, ensure, not_tested};
use crate::verify::volumes::linux::is_noexec;
use crate::verify::volumes::pod_data::{CONTENT, accepts_writes};
use crate::verify::volumes::resources::{StorageResource, Testbed, VolumeSpec};

pub(super) static RULES: &[VolumeCheck] = checks![
    "--volumes",
    Rule {
        id: BASIC_RULE,
        title: "A volume keeps its data from one pod to the next",
        severity: Severity::Must,
        source: "CSI specification, Volume Lifecycle",
        reason: "Pods do not start or terminate, or lose what they have written.",
        fix: "Find the failed call in the driver's log. The driver's mounts must reach the node, \
             and NodeUnstageVolume must wait until all data is stored. If the driver can mount \
             only in the kubelet's directory, pass that directory with --kubelet-dir.",
        test: VolumeTest::new(test_data_is_kept_between_pods)
            .cases(&[TestCase::Filesystem, TestCase::Block]),
    },
    Rule {
        id: "CSI-ID-201",
        title: "A new volume is empty",
        severity: BREAKS,
        source: "CSI specification, CreateVolume",
        reason: "One user reads and overwrites the files of another user.",
        fix: "Give each volume a separate directory or disk.",
        test: VolumeTest::new(test_new_volume_is_empty).creates(2),
    },
    Rule {
        id: "CSI-ID-202",
        title: "NodeUnpublishVolume removes the target path",
        severity: Severity::Must,
        source: "CSI specification, NodeUnpublishVolume",
        reason: "A caller that does not remove the path cannot remove the pod's directory.",
        fix: "Remove the directory or file after the unmount.",
        test: VolumeTest::new(test_unpublish_removes_target)
            .cases(&[TestCase::Filesystem, TestCase::Block]),
    },
    Rule {
        id: "CSI-ID-203",
        title: "A pod cannot write to a read-only volume",
        severity: Severity::Must,
        source: "CSI specification, NodePublishVolume",
        reason: "A pod changes data that it may only read.",
        fix: "Mount the target path with ro if the request has readonly.",
        test: VolumeTest::new(test_read_only_mount),
    },
    Rule {
        id: "CSI-ID-204",
        title: "Mount options are applied or rejected",
        severity: BREAKS,
        source: "StorageClass, mountOptions",
        reason: "An option such as noexec is accepted, but protects nothing.",
        fix: "Set the flags before the mount reaches the node: bind the volume to another path, \
             remount it there with the flags, and bind that path to the target path.",
        test: VolumeTest::new(test_mount_options).creates(2),
    },
    Rule {
        id: "CSI-ID-205",
        title: "Two pods on one node can share a volume",
        severity: BREAKS,
        source: "Kubernetes, ReadWriteOnce",
        reason: "During a rolling update, the new pod does not start, or it loses the volume when \
             the old pod terminates.",
        fix: "Give each target path a separate bind mount, and change or remove only that mount.",
        test: VolumeTest::new(test_two_pods_share_volume),
    },
    Rule {
        id: "CSI-ID-206",
        title: "A second pod cannot use a ReadWriteOncePod volume",
        severity: Severity::Advice,
        source: "CSI specification, NodePublishVolume",
        reason: "Only the scheduler enforces ReadWriteOncePod.",
        fix: "Return FAILED_PRECONDITION for a second target path with \
             SINGLE_NODE_SINGLE_WRITER.",
        test: VolumeTest::new(test_read_write_once_pod),
    },
    Rule {
        id: "CSI-ID-207",
        title: "An expansion keeps the data and adds free space",
        severity: Severity::Must,
        source: "CSI specification, ControllerExpandVolume and NodeExpandVolume",
        reason: "The PVC shows the new size, but the pod still runs out of space.",
        fix: "Grow the storage, let the node's device see the new size, and then grow the \
             filesystem. Each step must be idempotent.",
        test: VolumeTest::new(test_expansion).cases(&[TestCase::Filesystem, TestCase::Block]),
    },
    Rule {
        id: "CSI-ID-208",
        title: "An inline volume is mounted and removed with its pod",
        severity: BREAKS,
        source: "CSI specification, NodePublishVolume; Kubernetes, CSI ephemeral volumes",
        reason: "Pods do not start or terminate, or leave mounts on the node.",
        fix: "Publish without a staging path, return OK if the target path is already published, \
             and remove the path in NodeUnpublishVolume.",
        test: VolumeTest::new(test_inline_volume).cases(&[TestCase::Inline]),
    },
];

/// Returns the error for a target path that still exists after NodeUnpublishVolume. Two rules share
/// this function, so that the report recognizes their failures as the same bug.
fn target_path_remains_error() -> CaseError {
    CaseError::wrong_response("NodeUnpublishVolume", "OK, but the target path still exists")
}

/// Tests that the data which one pod has written is there for the next pod.
fn test_data_is_kept_between_pods(testbed: &Testbed, case: TestCase) -> CaseResult {
    if !case.is_block() {
        testbed.mark_lifecycle_tested();
    }
    let (volume, data) = testbed.create_filled_volume(case.is_block())?;
    if case.is_block() {
        testbed.mark_proved(Capability::RawBlock);
    } else if let Some(path) = volume.staging_path() {
        let is_staged = !testbed.host.mounts(&path).is_empty();
        let reason = "NodeStageVolume mounts nothing at the staging path";
        testbed.mark_proved_if(is_staged, NodeCapability::StageUnstageVolume, reason);
    }
    volume.unmount()?;
    volume.mount(1)?;
    volume.expect_data(1, &data, "in the next pod")
}

/// Tests that a new volume does not have the files of another volume.
fn test_new_volume_is_empty(testbed: &Testbed, _: TestCase) -> CaseResult {
    testbed.mark_tested_if_declared(ControllerCapability::CreateDeleteVolume);
    testbed.create_filled_filesystem()?;
    let found = testbed.create_mounted_filesystem()?.read(0)?;
    ensure!(found.is_empty(), "a second volume has the files of the first");
    Ok(())
}

/// Tests that NodeUnpublishVolume removes the target path.
fn test_unpublish_removes_target(testbed: &Testbed, case: TestCase) -> CaseResult {
    let volume = testbed.create_mounted_volume(case.is_block())?;
    volume.unmount()?;
    if volume.target_path(0).symlink_metadata().is_ok() {
        return Err(target_path_remains_error());
    }
    Ok(())
}

/// Tests that a pod cannot write to a volume that is mounted read-only, and that a later pod with a
/// normal mount can write again.
fn test_read_only_mount(testbed: &Testbed, _: TestCase) -> CaseResult {
    let (volume, _) = testbed.create_filled_filesystem()?;
    volume.unmount()?;
    volume.mount_read_only(1)?;
    if testbed.access_as_pod(&volume.target_path(1), accepts_writes)? {
        // It is enough if the mount is read-only in the driver's namespace, because the kubelet
        // makes the container's mount read-only itself.
        let Some(inside) = testbed.driver.path_in_driver_namespace(&volume.target_path(1)) else {
            return not_tested("the mounts of the driver's process cannot be seen from here");
        };
        ensure!(
            !testbed.access_as_pod(&inside, accepts_writes)?,
            "a write succeeds in spite of readonly"
        );
    }
    volume.unmount()?;
    volume.mount(2)?;
    volume.add_files(2).map(drop).map_err(|error| error.in_situation("after a read-only pod"))
}

/// Tests that the driver either applies the mount option `noexec` or rejects it.
fn test_mount_options(testbed: &Testbed, _: TestCase) -> CaseResult {
    let volume =
        testbed.new_volume(VolumeSpec { mount_option: Some("noexec"), ..VolumeSpec::default() });
    testbed.mark_tested(Capability::MountOptions);
    if let Some(refusal) = volume.find_refusal()? {
        testbed.mark_proved_if(
            false,
            Capability::MountOptions,
            &format!("the driver rejects noexec: {refusal}"),
        );
        return Ok(());
    }
    match volume.ensure_created().and_then(|()| volume.mount(0)) {
        // The error may be a rejection of the option or a bug, so the rule cannot decide.
        Err(error) if error.is_final() => return not_tested(format!("with noexec, {error}")),
        mounted => mounted?,
    }
    let has_noexec = |path: &Path| testbed.access_as_pod(path, is_noexec);
    let target = volume.target_path(0);
    if !has_noexec(&target)? {
        return Err(CaseError::failed(match testbed.driver.path_in_driver_namespace(&target) {
            Some(inside) if has_noexec(&inside)? => "noexec is set only in the driver's container",
            _ => "noexec is accepted and ignored",
        }));
    }
    let is_always_noexec = has_noexec(&testbed.create_mounted_filesystem()?.target_path(0))?;
    testbed.mark_proved_if(
        !is_always_noexec,
        Capability::MountOptions,
        "every volume is mounted with noexec",
    );
    Ok(())
}

/// Tests that a second pod on the node can use a volume, first read-only and then for writing,
/// without disturbing the first pod.
fn test_two_pods_share_volume(testbed: &Testbed, _: TestCase) -> CaseResult {
    let (volume, data) = testbed.create_filled_filesystem()?;
    let declares_multi_writer =
        testbed.mark_tested_if_declared(NodeCapability::SingleNodeMultiWriter);
    testbed.mark_tested_if_declared(ControllerCapability::SingleNodeMultiWriter);
    // CSI allows a driver to reject a second pod, unless the driver declares
    // SINGLE_NODE_MULTI_WRITER.
    let is_rejected = |pod, is_read_only| {
        !declares_multi_writer
            && volume
                .publish(pod, is_read_only)
                .is_err_and(|error| error.code() == Some(Code::FailedPrecondition))
    };
    if is_rejected(1, true) {
        return not_tested("the driver gives a volume to one pod at a time");
    }
    volume.mount_read_only(1)?;
    // A network filesystem may show the other pod's files with a delay.
    let sees_files = || Ok(data.difference(&volume.read(1)?, CONTENT).is_none());
    ensure!(
        testbed.driver.wait_until(sees_files)?,
        "a second pod does not see the files of the first"
    );
    let data =
        volume.add_files(0).map_err(|error| error.in_situation("next to a read-only pod"))?;
    testbed.driver.with_retries(|| volume.unpublish(1))?;
    volume.expect_data(0, &data, "after the read-only pod has terminated")?;

    if is_rejected(2, false) {
        return not_tested("the driver gives a volume to one writing pod at a time");
    }
    let written = volume.mount(2).and_then(|()| volume.add_files(2));
    let second = written.map_err(|error| error.in_situation("for a second pod that writes"))?;
    let first = volume
        .add_files(0)
        .map_err(|error| error.in_situation("next to a second pod that writes"))?;
    volume.unmount()?;
    volume.mount(3)?;
    for data in [first, second] {
        volume.expect_data(3, &data, "after two pods have written to the volume")?;
    }
    let has_mode = !testbed.driver.options.read_write_many;
    let reason = "with --read-write-many, two pods wrote to a ReadWriteMany volume instead";
    testbed.mark_proved_if(has_mode, NodeCapability::SingleNodeMultiWriter, reason);
    testbed.mark_proved_if(has_mode, ControllerCapability::SingleNodeMultiWriter, reason);
    Ok(())
}

/// Tests that the driver rejects a second pod for a ReadWriteOncePod volume.
fn test_read_write_once_pod(testbed: &Testbed, _: TestCase) -> CaseResult {
    testbed.require_capability(NodeCapability::SingleNodeMultiWriter)?;
    let volume = testbed.new_volume(VolumeSpec {
        mode: Some(Mode::SingleNodeSingleWriter),
        ..VolumeSpec::default()
    });
    volume.create_with_retries()?;
    volume.mount(0)?;
    match volume.publish(1, false) {
        Ok(()) => Err(CaseError::failed("NodePublishVolume accepts a second target path")),
        Err(error) if error.is_final() => Ok(()),
        Err(error) if error.code().is_some() => not_tested("the second call has no final result"),
        Err(error) => Err(error),
    }
}

/// Tests that doubling the size of a volume keeps its data, adds free space, and is idempotent.
fn test_expansion(testbed: &Testbed, case: TestCase) -> CaseResult {
    if !testbed.mark_tested_if_declared(ControllerCapability::ExpandVolume) {
        testbed.require_capability(NodeCapability::ExpandVolume)?;
    }
    let (volume, data) = testbed.create_filled_volume(case.is_block())?;
    let size = volume.size();
    // Even if the volume has no size limit, the calls have to work.
    let has_limit = has_size_limit(testbed, &volume, case)?;
    let ControllerExpansion { was_online, needs_node } =
        expand_like_resizer(testbed, &volume, 2 * size)?;
    let has_grown_already = has_limit && holds_more_than(testbed, &volume, size)?;
    let is_node_needed =
        needs_node && testbed.mark_tested_if_declared(NodeCapability::ExpandVolume);
    let expand_on_node = |needs_node: bool| {
        if needs_node && testbed.driver.declares(NodeCapability::ExpandVolume) {
            testbed.driver.with_retries(|| volume.expand_on_node(2 * size))
        } else {
            Ok(())
        }
    };
    expand_on_node(needs_node)?;
    expand_like_resizer(testbed, &volume, 2 * size)
        .and_then(|retry| expand_on_node(retry.needs_node))
        .map_err(|error| error.in_situation("on a retry"))?;
    volume.expect_data(0, &data, "after the expansion")?;
    if !has_limit {
        return not_tested(NO_SIZE_LIMIT);
    }
    for situation in ["in the running pod", "in the next pod"] {
        let has_grown = holds_more_than(testbed, &volume, size)?;
        ensure!(has_grown, "expanding to twice the size adds no free space {situation}");
        volume.unmount()?;
        volume.mount(0)?;
    }
    testbed.mark_proved(ControllerCapability::ExpandVolume);
    let reason = "the volume grows without NodeExpandVolume";
    testbed.mark_proved_if(
        is_node_needed && !has_grown_already,
        NodeCapability::ExpandVolume,
        reason,
    );
    testbed.mark_proved_if(
        was_online,
        Capability::OnlineExpansion,
        "the driver refuses to expand a volume in use",
    );
    Ok(())
}

/// The result of the controller's part of a volume expansion.
struct ControllerExpansion {
    /// Whether the pod could keep the volume mounted during the expansion.
    was_online: bool,
    /// Whether the kubelet has to call NodeExpandVolume too.
    needs_node: bool,
}

/// Expands a volume that the first pod (number 0) uses, as external-resizer does. If the driver
/// cannot expand a volume that is in use, the volume is unmounted during the call.
fn expand_like_resizer(
    testbed: &Testbed,
    volume: &StorageResource,
    size: u64,
) -> CaseResult<ControllerExpansion> {
    let mut is_online = testbed.mark_tested_if_declared(Capability::OnlineExpansion);
    if !testbed.driver.declares(ControllerCapability::ExpandVolume) {
        return Ok(ControllerExpansion { was_online: is_online, needs_node: true });
    }
    if is_online {
        match volume.expand_in_controller(size) {
            Ok(needs_node) => return Ok(ControllerExpansion { was_online: true, needs_node }),
            Err(error) => is_online = error.code() != Some(Code::FailedPrecondition),
        }
    }
    if !is_online {
        volume.unmount()?;
    }
    let needs_node = testbed.driver.with_retries(|| volume.expand_in_controller(size))?;
    volume.mount(0)?;
    Ok(ControllerExpansion { was_online: is_online, needs_node })
}

/// Tests that a CSI ephemeral inline volume can be published and unpublished, and that both calls
/// are idempotent.
fn test_inline_volume(testbed: &Testbed, _: TestCase) -> CaseResult {
    let volume = new_inline_volume(testbed)?;
    let target = volume.target_path(0);
    volume.mount_read_only(0)?;
    let has_files =
        testbed.access_as_pod(&target, |path| Ok(fs::read_dir(path)?.next().is_some()))?;
    let mounts = || testbed.host.mounts(&target).len();
    let before = mounts();
    let reason = "the target path has neither a mount nor a file";
    testbed.mark_proved_if(has_files || before > 0, Capability::Inline, reason);
    volume.mount_again(0, true).map_err(|error| error.in_situation("on a retry"))?;
    ensure!(mounts() == before, "a retry of NodePublishVolume adds a mount");
    volume.unmount()?;
    if target.exists() {
        return Err(target_path_remains_error());
    }
    testbed
        .driver
        .with_retries(|| volume.unpublish(0))
        .map_err(|error| error.in_situation("on a retry"))
}
