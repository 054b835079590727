"""Checks the safety invariants, which must hold even during faults.

Only the Lease holder may change the storage, but a replica that lost the Lease may retry CreateVolume for a
deleted PVC.
"""

import math
import time
from itertools import pairwise

from controllers.api import field
from controllers.gateway import LeaseTerm
from controllers.history import Problem
from controllers.storage import Call
from controllers.view import (
    ATTACHMENT,
    CONTENT,
    PV,
    PVC,
    SNAPSHOT,
    handle,
    is_handwritten,
    is_live,
    is_retained,
    name,
    short_name,
    uid,
)
from controllers.world import FOREIGN_MACHINE, World

# Maps each CSI method that changes the storage to the controller that calls it.
ROLES = {
    "CreateVolume": "provisioner",
    "DeleteVolume": "provisioner",
    "ControllerPublishVolume": "attacher",
    "ControllerUnpublishVolume": "attacher",
    "ControllerExpandVolume": "resizer",
    "ControllerModifyVolume": "resizer",
    "CreateSnapshot": "snapshotter",
    "DeleteSnapshot": "snapshotter",
}


def check_call(world: World, call: Call) -> None:
    """Records a violation if a CSI call is about to delete or detach a disk or snapshot that is still needed.

    The cached objects may be stale, so the check reads the objects from the API server again.
    """
    target = call.request.get("volume_id") or call.request.get("snapshot_id", "")
    match call.method:
        case "DeleteVolume":
            invariant, user = "deletion", _user_of_disk(world, call, target)
        case "DeleteSnapshot":
            invariant, user = "deletion", _user_of_snapshot(world, target)
        case "ControllerUnpublishVolume":
            invariant, user = "detachment", _user_of_attachment(world, target, call.request["node_id"])
        case _:
            return
    if user:
        text = f"replica {call.replica} calls {call.method} for {target}, which {user} needs"
        world.history.violate(Problem(invariant, text, (target,)))


def check_leaders(world: World) -> None:
    """Checks that only the leader changes the storage.

    It records a violation if a replica sent a call such as DeleteVolume while it did not hold the Lease.
    `_is_cleanup_retry` describes the one exception.
    """
    if not world.is_central:
        return
    for call in list(world.storage.calls):
        if not (role := ROLES.get(call.method)):
            continue
        tolerance, terms = (
            world.history.tolerance(call.began),
            [*world.gateway.terms.get(role, []), LeaseTerm("", math.inf)],
        )
        ends = [
            following.began + tolerance
            for term, following in pairwise(terms)
            if term.replica == call.replica and term.began - tolerance < call.began
        ]
        if not ends or (ends[-1] < call.began and not _is_cleanup_retry(world, call, ends[-1])):
            target = _target(call)
            text = f"replica {call.replica} called {call.method} for {target} without the Lease"
            world.history.violate(Problem("leadership", text, (target,)))


def check_backoff(world: World) -> None:
    """Records a violation if a failing CSI call is sent more than 20 times within 5 s."""
    failures: dict[tuple[str, str], list[float]] = {}
    for call in list(world.storage.calls):
        if call.method in ROLES and call.code != "OK":
            failures.setdefault((call.method, _target(call)), []).append(call.began)
    for (method, target), times in failures.items():
        if any(last - first < 5 for first, last in zip(times, times[20:])):
            world.history.violate(Problem("backoff", f"{method} for {target} is retried without a backoff", (target,)))


def check_logs(world: World) -> None:
    for container in (container for replica in world.replicas.values() for container in replica.pod.containers):
        for line in container.log.read_text(errors="replace").splitlines():
            if "panicked at" in line or line.startswith("panic: "):
                world.history.violate(Problem("panic", f"{container.log.stem}: {line}"))


def _target(call: Call) -> str:
    return call.request.get("name") or call.request.get("volume_id") or call.request["snapshot_id"]


def _is_cleanup_retry(world: World, call: Call, end_of_term: float) -> bool:
    """Returns whether a former leader sent `call` to retry CreateVolume for a deleted PVC.

    The test allows this call without the Lease. The former leader has to delete the PVC's disk, and needs the disk's ID
    for that. If its first CreateVolume got no response, it learns the ID from the retry.
    """
    return call.method == "CreateVolume" and any(
        f"pvc-{uid(lifecycle.object)}" == call.request["name"]
        and lifecycle.began < end_of_term
        and (lifecycle.deleted or math.inf) < call.began + world.history.tolerance(call.began)
        for lifecycle in world.view.lifecycles(PVC)
    )


def _user_of_disk(world: World, call: Call, id: str) -> str:
    disk = world.storage.disks.get(id)
    if not disk or disk.host != world.replicas[call.replica].driver.node_id:
        return ""
    for known in (lifecycle.object for lifecycle in world.view.lifecycles(PV) if handle(lifecycle.object) == id):
        pv, claim = world.api.get(PV, name(known)), known["spec"]["claimRef"]
        if is_retained(known) and (handle(pv) == id or not is_handwritten(known)):
            return f"{PV} {name(known)} with the policy Retain"
        pvc = world.api.get(PVC, claim["name"])
        if handle(pv) == id and uid(pvc) == claim.get("uid") and pvc["spec"].get("volumeName", name(pv)) == name(pv):
            return f"{PVC} {claim['name']}"
    names = {world.attachment_name(id, world.node_of(machine).name) for machine in set(disk.nodes)}
    for lifecycle in (lifecycle for lifecycle in world.view.lifecycles(ATTACHMENT) if name(lifecycle.object) in names):
        # Deleting an attached disk is a violation only if the provisioner has had enough time to see the disk's
        # VolumeAttachment.
        is_known = world.history.caught_up_at(call.replica, lifecycle.began) < time.monotonic()
        if is_known and uid(world.api.get(ATTACHMENT, name(lifecycle.object))) == uid(lifecycle.object):
            return f"{ATTACHMENT} {short_name(name(lifecycle.object))}"
    return ""


def _user_of_snapshot(world: World, id: str) -> str:
    for content in (lifecycle.object for lifecycle in world.view.lifecycles(CONTENT)):
        if field(content, "status", "snapshotHandle") == id:
            reference = content["spec"]["volumeSnapshotRef"]
            snapshot = world.api.get(SNAPSHOT, reference["name"])
            if is_live(snapshot) and uid(snapshot) == reference["uid"]:
                return f"{SNAPSHOT} {name(snapshot)}"
    return ""


def _user_of_attachment(world: World, id: str, machine: str) -> str:
    disk = world.storage.disks.get(id)
    if not disk or machine not in disk.nodes:
        return ""
    if machine == FOREIGN_MACHINE:
        return "a pod in another cluster"
    node = world.node_of(machine)
    if machine != node.machines[-1]:
        return ""
    if world.mounts.get(world.attachment_name(id, node.name)) == machine:
        return f"a pod on {machine}"
    attachment = world.api.get(ATTACHMENT, world.attachment_name(id, node.name))
    is_in_use = is_live(attachment) and field(attachment, "status", "attached")
    return f"{ATTACHMENT} {short_name(name(attachment))}" if is_in_use else ""
