//! Volumes on a good day.

use csi_identity::{ControllerCapability, NodeCapability};
use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use rustix::fs::{StatVfsMountFlags, statvfs};
use tonic::Code;

use super::{BREAKS, Case, Check, NO_LIMIT, has_limit, holds_more_than, inline_volume};
use crate::verify::rules::Test;
use crate::verify::volumes::claims::{Claim, Cluster, Spec};
use crate::verify::volumes::data::{read, takes_writes};
use crate::verify::volumes::driver::Capability;
use crate::verify::volumes::outcome::{Step, Stop, ensure, not_tested};
use crate::verify::{Rule, Severity};

pub(super) static RULES: &[Check] = &[
    Check {
        rule: Rule {
            id: "CSI-ID-200",
            title: "A volume keeps its data from one pod to the next",
            severity: Severity::Must,
            source: "CSI specification, Volume Lifecycle",
            reason: "Pods do not start or end, or lose what they have written.",
            fix: "Follow the failed call in the plugin's log. Its mounts have to reach the \
                node, and unstage must wait until all data is stored.",
            test: Test::Volumes,
        },
        cases: &[Case::Files, Case::Block],
        test: keeps_data,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-201",
            title: "A new volume is empty",
            severity: BREAKS,
            source: "CSI specification, CreateVolume",
            reason: "One user reads and overwrites the files of another.",
            fix: "Give each volume a separate directory or disk.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: is_empty,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-202",
            title: "NodeUnpublishVolume removes the target",
            severity: Severity::Must,
            source: "CSI specification, NodeUnpublishVolume",
            reason: "Callers may not remove it, and then cannot remove the pod's directory.",
            fix: "Remove the directory or file after the unmount.",
            test: Test::Volumes,
        },
        cases: &[Case::Files, Case::Block],
        test: removes_target,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-203",
            title: "A read-only pod cannot write",
            severity: Severity::Must,
            source: "CSI specification, NodePublishVolume",
            reason: "A pod changes data that it may only read.",
            fix: "Mount the target with ro if the request has readonly.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: is_read_only,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-204",
            title: "Mount options are applied or refused",
            severity: BREAKS,
            source: "StorageClass, mountOptions",
            reason: "An option such as noexec is accepted, and protects nothing.",
            fix: "Set the flags before the mount reaches the node: bind it elsewhere, remount \
                it there, and bind that to the target.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: obeys_options,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-205",
            title: "Two pods of a node can share a volume",
            severity: BREAKS,
            source: "Kubernetes, ReadWriteOnce",
            reason: "During a rolling update, the new pod does not start, or the old one takes \
                the volume away from it.",
            fix: "Give each target a separate bind mount, and change or remove only that.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: is_shared,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-206",
            title: "A volume for one pod is refused to a second",
            severity: Severity::Advice,
            source: "CSI specification, NodePublishVolume",
            reason: "Only the scheduler then keeps ReadWriteOncePod.",
            fix: "Answer FAILED_PRECONDITION for a second target with \
                SINGLE_NODE_SINGLE_WRITER.",
            test: Test::Volumes,
        },
        cases: &[Case::Files],
        test: is_for_one_pod,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-207",
            title: "An expansion keeps the data and gives room",
            severity: Severity::Must,
            source: "CSI specification, ControllerExpandVolume and NodeExpandVolume",
            reason: "The claim shows the new size, and the pod still runs out of space.",
            fix: "Grow the storage, let the node's device see that, and then grow the file \
                system. Each step has to work twice.",
            test: Test::Volumes,
        },
        cases: &[Case::Files, Case::Block],
        test: expands,
    },
    Check {
        rule: Rule {
            id: "CSI-ID-208",
            title: "An inline volume comes and goes with its pod",
            severity: BREAKS,
            source: "CSI specification, NodePublishVolume; Kubernetes, CSI ephemeral volumes",
            reason: "Pods do not start or end, or leave mounts on the node.",
            fix: "Publish without a staging path, succeed for a target that is there already, \
                and remove it in NodeUnpublishVolume.",
            test: Test::Volumes,
        },
        cases: &[Case::Inline],
        test: is_inline,
    },
];

fn keeps_data(cluster: &Cluster, case: Case) -> Step {
    let (volume, data) = cluster.filled(case.is_block())?;
    volume.unmount()?;
    volume.mount(1)?;
    volume.expect_data(1, &data, "in the next pod")
}

fn is_empty(cluster: &Cluster, _: Case) -> Step {
    let (_first, second) = (cluster.filled(false)?, cluster.mounted(false)?);
    let found = cluster.as_pod(&second.target(0), read)?;
    ensure!(found.is_empty(), "a second volume has the files of the first");
    Ok(())
}

fn removes_target(cluster: &Cluster, case: Case) -> Step {
    let volume = cluster.mounted(case.is_block())?;
    volume.unmount()?;
    ensure!(volume.target(0).symlink_metadata().is_err(), "it answers OK, and the target is left");
    Ok(())
}

fn is_read_only(cluster: &Cluster, _: Case) -> Step {
    let (volume, _) = cluster.filled(false)?;
    volume.unmount()?;
    volume.mount_as(1, true)?;
    if cluster.as_pod(&volume.target(1), takes_writes)? {
        // That is enough, because the kubelet makes the container's mount read-only itself.
        let Some(inside) = cluster.driver.view(&volume.target(1)) else {
            return not_tested("the mounts of the plugin's process cannot be seen from here");
        };
        ensure!(!cluster.as_pod(&inside, takes_writes)?, "a write succeeds in spite of readonly");
    }
    volume.unmount()?;
    volume.mount(2)?;
    volume.write(2).map(drop).map_err(|stop| stop.when("after a read-only pod"))
}

fn obeys_options(cluster: &Cluster, _: Case) -> Step {
    let volume = cluster.claim(Spec { mount_option: Some("noexec"), ..Spec::default() });
    cluster.subjects.lock().insert(Capability::MountOptions);
    if volume.refusal()?.is_some() {
        return Ok(());
    }
    match volume.provide().and_then(|()| volume.mount(0)) {
        Err(error) if error.is_refusal() => return Ok(()),
        mounted => mounted?,
    }
    let has_it = |path| {
        cluster.as_pod(path, |it| Ok(statvfs(it)?.f_flag.contains(StatVfsMountFlags::NOEXEC)))
    };
    let (target, inside) = (volume.target(0), cluster.driver.view(&volume.target(0)));
    if has_it(&target)? {
        return Ok(());
    }
    Err(Stop::Failed(match &inside {
        Some(inside) if has_it(inside)? => "noexec is set only in the plugin's container".into(),
        _ => "noexec is accepted and ignored".into(),
    }))
}

fn is_shared(cluster: &Cluster, _: Case) -> Step {
    let (volume, data) = cluster.filled(false)?;
    // CSI lets a plugin refuse this unless it knows the newer access modes.
    if cluster.uses(NodeCapability::SingleNodeMultiWriter) {
        cluster.uses(ControllerCapability::SingleNodeMultiWriter);
    } else if volume.publish(1, true).is_err_and(|it| it.code() == Some(Code::FailedPrecondition)) {
        return not_tested("the plugin gives a volume to one pod at a time");
    }
    volume.mount_as(1, true)?;
    volume.expect_data(1, &data, "in the second pod")?;
    let data = volume.write(0).map_err(|stop| stop.when("next to a read-only pod"))?;
    cluster.driver.retried(|| volume.unpublish(1))?;
    volume.expect_data(0, &data, "after the second pod has ended")
}

fn is_for_one_pod(cluster: &Cluster, _: Case) -> Step {
    cluster.needs(NodeCapability::SingleNodeMultiWriter)?;
    let volume =
        cluster.claim(Spec { mode: Some(Mode::SingleNodeSingleWriter), ..Spec::default() });
    volume.provide()?;
    volume.mount(0)?;
    match volume.publish(1, false) {
        Ok(()) => Err(Stop::Failed("a second target is accepted".into())),
        Err(error) if error.is_refusal() => Ok(()),
        Err(error) => {
            error.code().map_or(Err(error), |_| not_tested("the second call has no final answer"))
        }
    }
}

fn expands(cluster: &Cluster, case: Case) -> Step {
    if !cluster.uses(ControllerCapability::ExpandVolume) {
        cluster.needs(NodeCapability::ExpandVolume)?;
    }
    let (volume, data) = cluster.filled(case.is_block())?;
    // Without a limit, the calls have to work all the same.
    let (size, has_limit) = (volume.size(), has_limit(cluster, &volume, case)?);
    expand(cluster, &volume, 2 * size)?;
    expand(cluster, &volume, 2 * size).map_err(|stop| stop.when("repeated"))?;
    volume.expect_data(0, &data, "after the expansion")?;
    if !has_limit {
        return not_tested(NO_LIMIT);
    }
    for situation in ["in the running pod", "in the next pod"] {
        let has_grown = holds_more_than(cluster, &volume, size)?;
        ensure!(has_grown, "expanding to twice the size gives no new room {situation}");
        volume.unmount()?;
        volume.mount(0)?;
    }
    Ok(())
}

/// As the resizer and the kubelet do it, for a volume that pod 0 has.
fn expand(cluster: &Cluster, volume: &Claim, size: u64) -> Step {
    let (driver, mut needs_node) = (&cluster.driver, true);
    if driver.has(ControllerCapability::ExpandVolume) {
        let is_in_use = |error: Stop| error.code() == Some(Code::FailedPrecondition);
        if !driver.expands_online || volume.expand_in_controller(size).is_err_and(is_in_use) {
            volume.unmount()?;
        }
        needs_node = driver.retried(|| volume.expand_in_controller(size))?;
        volume.mount(0)?;
    }
    if needs_node && cluster.uses(NodeCapability::ExpandVolume) {
        driver.retried(|| volume.expand_on_node(size))?;
    }
    Ok(())
}

fn is_inline(cluster: &Cluster, _: Case) -> Step {
    let volume = inline_volume(cluster)?;
    volume.mount_as(0, true)?;
    cluster.as_pod(&volume.target(0), read)?;
    let mounts = || cluster.machine.mounts(&volume.target(0)).len();
    let before = mounts();
    volume.mount_as(0, true).map_err(|stop| stop.when("repeated"))?;
    ensure!(mounts() == before, "a repeated NodePublishVolume adds a mount");
    volume.unmount()?;
    ensure!(!volume.target(0).exists(), "NodeUnpublishVolume answers OK, and the target is left");
    cluster.driver.retried(|| volume.unpublish(0)).map_err(|stop| stop.when("repeated"))
}
