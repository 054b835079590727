"""Finds the objects that have not reached the state that their users ask for.

Time spent waiting for Kubernetes' PV binder is not counted, because the binder has one worker for all seeds.
"""

from collections.abc import Iterator

from controllers.api import Json, field
from controllers.history import Problem
from controllers.kubernetes import Kubernetes
from controllers.storage import GIB
from controllers.view import (
    ATTACHMENT,
    CONTENT,
    PV,
    PVC,
    SNAPSHOT,
    describe,
    handle,
    is_live,
    is_retained,
    name,
    phase,
    short_name,
    uid,
)
from controllers.workload import gibibytes, is_changing, requested_size
from controllers.world import World


def problems(world: World, kubernetes: Kubernetes) -> Iterator[Problem]:
    wanted = kubernetes.wanted_attachments()
    checks = {
        PVC: lambda pvc: _pvc(world, pvc),
        PV: lambda pv: _pv(world, pv),
        ATTACHMENT: lambda attachment: _attachment(world, attachment, wanted.get(name(attachment))),
        SNAPSHOT: lambda snapshot: _snapshot(world, snapshot),
        CONTENT: lambda content: _content(world, content),
    }
    for kind in world.view.kinds:
        for item in world.view.all(kind):
            # Report a terminating object as "is not deleted", because its deletion has not finished. A terminating PV
            # gets the normal check instead, because Kubernetes keeps a deleted PV for as long as its PVC exists.
            if reason := checks[kind](item) if is_live(item) or kind == PV else "is not deleted":
                yield Problem("convergence", f"{kind} {reason}: {describe(kind, item)}", (short_name(name(item)),))
    for missing in wanted.keys() - set(map(name, world.view.all(ATTACHMENT))):
        pv, node = wanted[missing]
        yield Problem("convergence", f"a pod on {node} waits for {name(pv)} to leave another node", (name(pv),))


def _pvc(world: World, pvc: Json) -> str:
    if phase(pvc) == "Pending":
        return "is not bound"
    # Accept a bound PVC without a PV. A user has force-deleted that PV, and no controller can repair the PVC.
    if not (pv := world.view.get(PV, pvc["spec"]["volumeName"])):
        return ""
    if not (disk := world.storage.disks.get(handle(pv))):
        return "has no disk"
    if phase(pvc) != "Bound" or is_changing(pvc):
        return "does not have its size or its attributes class"
    if disk.size < gibibytes(requested_size(pvc)) * GIB:
        return f"has a disk of only {disk.size // GIB} GiB"
    tier = pvc["spec"].get("volumeAttributesClassName", "").partition("-")[2]
    return f"has a disk with the attributes {disk.attributes}" if disk.attributes.get("tier", "") != tier else ""


def _pv(world: World, pv: Json) -> str:
    claim = pv["spec"]["claimRef"]
    pvc = world.view.get(PVC, claim["name"])
    if pvc and uid(pvc) == claim.get("uid") and pvc["spec"].get("volumeName", name(pv)) == name(pv):
        return ""
    # The test cleans up every PV that has no PVC, with one exception. It keeps a PV with the reclaim policy Retain if
    # another PV has the same disk. This checks that our provisioner does not delete a disk that is still retained.
    return "" if is_live(pv) and is_retained(pv) and world.view.other_pvs_of_disk(pv) else "outlives its PVC"


def _attachment(world: World, attachment: Json, wanted: tuple[Json, str] | None) -> str:
    if not wanted:
        return "outlives its pod"
    if not field(attachment, "status", "attached"):
        return "is not attached"
    pv, node = wanted
    disk, machines = world.storage.disks.get(handle(pv)), world.nodes[node].machines
    # After the test replaces the machine behind a node, the disk is not attached to the new machine. The attacher can
    # notice that only if the driver's ListVolumes reports where disks are attached, so skip the check otherwise.
    if len(machines) > 1 and not world.plan.lists_attachments:
        return ""
    return "" if disk and machines[-1] in disk.nodes else f"is not attached to {machines[-1]} in the storage"


def _snapshot(world: World, snapshot: Json) -> str:
    if not field(snapshot, "status", "readyToUse"):
        return "is not ready"
    content = world.view.get(CONTENT, snapshot["status"]["boundVolumeSnapshotContentName"])
    return "" if field(content, "status", "snapshotHandle") in world.storage.snapshots else "is not in the storage"


def _content(world: World, content: Json) -> str:
    reference = content["spec"]["volumeSnapshotRef"]
    return "" if uid(world.view.get(SNAPSHOT, reference["name"])) == reference["uid"] else "outlives its VolumeSnapshot"
