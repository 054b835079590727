//! Rules about ControllerPublishVolume and ControllerUnpublishVolume.

use csi_identity::ControllerCapability::PublishUnpublishVolume;

use super::{TestCase, VolumeCheck, VolumeTest};
use crate::verify::Severity;
use crate::verify::rules::checks;
use crate::verify::volumes::case_error::{CaseError, CaseResult, ensure, not_tested};
use crate::verify::volumes::resources::Testbed;

pub(super) static RULES: &[VolumeCheck] = checks![
    "--volumes",
    Rule {
        id: "CSI-ID-216",
        title: "A detached volume is no longer listed on the node",
        severity: Severity::Advice,
        source: "CSI specification, ControllerUnpublishVolume",
        reason: "If the volume is still attached, its pod cannot move to another node. CSI also allows a list \
         that is only out of date.",
        fix: "Return OK only after the backend has detached the volume.",
        test: VolumeTest::new(test_detach_has_effect).relies_on(&["CSI-ID-210"]),
    },
    Rule {
        id: "CSI-ID-217",
        title: "A detach from another node leaves the volume on its node",
        severity: Severity::Must,
        source: "CSI specification, ControllerUnpublishVolume",
        reason: "After a failed attach to a second node, a running pod loses its disk.",
        fix: "Compare node_id with the node that has the volume. Return OK without a detach if they \
         differ.",
        test: VolumeTest::new(test_detach_from_other_node).relies_on(&["CSI-ID-210"]),
    },
];

/// Tests that ControllerUnpublishVolume removes the node from ListVolumes, or removes the volume's
/// block device from the node.
fn test_detach_has_effect(testbed: &Testbed, _: TestCase) -> CaseResult {
    testbed.require_capability(PublishUnpublishVolume)?;
    let driver = &testbed.driver;
    let volume = testbed.create_mounted_filesystem()?;
    let is_listed = || driver.is_listed_as_attached(&volume.id());
    let was_listed = driver.lists_published_nodes() && driver.wait_until(is_listed)?;
    let disk = testbed.host.block_device_at(&volume.target_path(0));
    volume.unmount_on_node()?;
    // With iSCSI, NodeUnstageVolume already removes the device, which then says nothing about the
    // detach.
    let disk = disk.filter(|disk| disk.is_present());
    volume.unmount()?;
    let is_detached = match (was_listed, disk) {
        (true, _) => {
            let is_unlisted = driver.wait_until(|| Ok(!is_listed()?))?;
            if !is_unlisted {
                let response = "OK, but ListVolumes still has the node";
                return Err(CaseError::wrong_response("ControllerUnpublishVolume", response));
            }
            true
        }
        // A device that remains is not a failure, because many volumes can share one device.
        (false, Some(disk)) => {
            !disk.is_present()
                || driver
                    .sleep_unless_stopped(driver.options.retry_for)
                    .map(|()| !disk.is_present())?
        }
        (false, None) => false,
    };
    let reason = "neither ListVolumes nor a device of this node shows that a detach has an effect";
    testbed.mark_proved_if(is_detached, PublishUnpublishVolume, reason);
    if is_detached { Ok(()) } else { Err(CaseError::NotTested(reason.into())) }
}

/// Tests that a volume keeps working on its node after ControllerUnpublishVolume for another node.
fn test_detach_from_other_node(testbed: &Testbed, _: TestCase) -> CaseResult {
    testbed.require_capability(PublishUnpublishVolume)?;
    let driver = &testbed.driver;
    let (volume, _) = testbed.create_filled_filesystem()?;
    let is_listed = || driver.wait_until(|| driver.is_listed_as_attached(&volume.id()));
    let was_listed = driver.lists_published_nodes() && is_listed()?;
    let other = driver
        .options
        .other_node_id
        .clone()
        .unwrap_or_else(|| invent_other_node_id(&driver.node.node_id));
    let detached = volume.detach_from(&other);
    let still_works = || {
        let data = volume.add_files(0)?;
        // A mount may outlive its attachment, so the volume is mounted again without a new attach.
        volume.unmount_on_node()?;
        volume.mount(1)?;
        volume.expect_data(1, &data, "in the next pod")?;
        ensure!(!was_listed || is_listed()?, "ListVolumes no longer has the volume's node");
        Ok(())
    };
    still_works().map_err(|error: CaseError| {
        error.in_situation("after ControllerUnpublishVolume for another node")
    })?;
    detached.or_else(|error| {
        not_tested(format!(
            "the driver rejects the node {other:?}; pass a real one with --other-node-id: {error}"
        ))
    })
}

/// Invents the ID of another node in the same format as `id`, so that the driver does not reject it
/// as malformed.
///
/// The ID may consist of several fields with separators such as `;`. This changes the last letter
/// or digit of every field, because any field may identify the node. The change is never only
/// between upper and lower case, which the driver may ignore.
fn invent_other_node_id(id: &str) -> String {
    let parts = id.split_inclusive([';', ',', '|', '#']).map(|part| {
        let Some((index, last)) =
            part.rmatch_indices(|character: char| character.is_ascii_alphanumeric()).next()
        else {
            return format!("{part}2");
        };
        let other = match last.as_bytes()[0] {
            b'9' => '8',
            b'a' => 'b',
            b'A' => 'B',
            b'0'..=b'8' => '9',
            b'B'..=b'Z' => 'A',
            _ => 'a',
        };
        format!("{}{other}{}", &part[..index], &part[index + 1..])
    });
    parts.collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_fake_id_for_a_second_node_is_made_by_changing_a_few_characters_of_the_real_node_id() {
        for (id, similar) in
            [("node-1", "node-9"), ("4F1C22BA", "4F1C22BB"), ("host9;iqn:a.", "host8;iqn:b.")]
        {
            assert_eq!(super::invent_other_node_id(id), similar);
        }
    }
}
