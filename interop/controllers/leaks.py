"""Finds what the storage has although no object needs it, and decides whether a controller could have avoided that.

An exit or a lost Lease excuses a leak only if the replica did not have 12 s without a fault after the call. With
`--state-dir`, an exit never excuses a leaked disk.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

from controllers.api import field
from controllers.driver import ZONE
from controllers.history import Problem, preferred_zone
from controllers.plan import Layout
from controllers.storage import Call, Disk
from controllers.view import ATTACHMENT, CONTENT, PV, PVC, handle, is_retained, name, phase, selected_node, uid
from controllers.world import World

# The leaks that no controller can avoid
FORCED_PV = "disk of a force-deleted PV"
FORGOTTEN_DISK = "disk of a CreateVolume whose caller exited"
FORCED_ATTACHMENT = "attachment of a VolumeAttachment that was force-deleted after the call"
FORGOTTEN_ATTACHMENT = "attachment of a VolumeAttachment that vanished during the call of a leader that then stopped"


@dataclass
class Leak:
    problem: Problem
    # Why no controller could avoid it; empty if one could
    excuse: str
    # What an operator does about it
    remove: Callable[[], object]


def find(world: World) -> Iterator[Leak]:
    """The caller holds the lock of the storage."""
    storage, view = world.storage, world.view
    attachments = set(map(name, view.all(ATTACHMENT)))
    for disk in list(storage.disks.values()):
        if _is_unused(world, disk):
            problem = Problem("leaks", f"disk {disk.id} ({disk.name}) has no PV", (disk.id, disk.name))
            yield Leak(problem, _excuse_disk(world, disk), partial(storage.disks.pop, disk.id))
        for machine in sorted(disk.nodes):
            attachment = world.attachment_name(disk.id, world.node_of(machine).name)
            if attachment not in attachments:
                text = f"attachment of {disk.id} to {machine} has no {ATTACHMENT}"
                excuse = _excuse_attachment(world, disk, machine, attachment)
                yield Leak(Problem("leaks", text, (disk.id,)), excuse, partial(disk.nodes.discard, machine))
    contents = {f"snapshot-{it['spec']['volumeSnapshotRef']['uid']}" for it in view.all(CONTENT)}
    for snapshot in list(storage.snapshots.values()):
        if snapshot.name not in contents:
            subjects = (snapshot.id, snapshot.name, snapshot.name.replace("snapshot", "snapcontent"))
            problem = Problem("leaks", f"snapshot {snapshot.id} has no {CONTENT}", subjects)
            yield Leak(problem, "", partial(storage.snapshots.pop, snapshot.id))


def _is_unused(world: World, disk: Disk) -> bool:
    lives = [life for life in world.view.lives(PV) if handle(life.object) == disk.id]
    if disk.id in world.kept_disks or any(life.gone is None or is_retained(life.object) for life in lives):
        return False
    if disk.host and world.node_of(disk.host).is_dead:
        return False
    # The next call for a pending PVC gets this disk, unless the PVC has moved to another node.
    for pvc in world.view.all(PVC):
        if f"pvc-{uid(pvc)}" == disk.name and phase(pvc) == "Pending":
            return world.plan.has_local_disks and selected_node(pvc) != disk.topology[ZONE]
    return True


def _excuse_disk(world: World, disk: Disk) -> str:
    if lives := [life for life in world.view.lives(PV) if handle(life.object) == disk.id]:
        return FORCED_PV if lives[-1].forced else ""
    if world.plan.layout is Layout.NODE_AGENTS:
        return ""
    # Only the last process that asked for the disk has to remember it.
    calls = [it for it in world.storage.calls if it.request.get("name") == disk.name]
    first = next(it for it in calls if field(it.response, "volume", "volume_id") == disk.id)
    same = [it for it in calls if preferred_zone(it) == preferred_zone(first)]
    last = [it for it in same if world.is_central or it.replica == first.replica][-1]
    return FORGOTTEN_DISK if _is_interrupted(world, last, _exits(world, last, "provisioner")) else ""


def _excuse_attachment(world: World, disk: Disk, machine: str, attachment: str) -> str:
    call = next(
        it
        for it in reversed(world.storage.calls)
        if it.method == "ControllerPublishVolume"
        and it.applied
        and (it.request["volume_id"], it.request["node_id"]) == (disk.id, machine)
    )
    # When the caller stopped waiting
    kills = [at for at in world.replicas[call.replica].driver_kills if at > call.began]
    end = min(call.ended or call.deadline, call.deadline, *kills)
    lives = [life for life in world.view.lives(ATTACHMENT) if name(life.object) == attachment]
    # Removing the finalizer is how an operator tells the attacher not to detach.
    if any(life.forced and life.forced > end for life in lives):
        return FORCED_ATTACHMENT
    # A former leader must not detach.
    terms = pairwise(world.gateway.terms["attacher"])
    stops = _exits(world, call, "attacher") + [after.began for term, after in terms if term.replica == call.replica]
    slack = world.history.slack(end)
    has_vanished = any(life.gone and call.began - 2 * slack < life.gone < end + slack for life in lives)
    return FORGOTTEN_ATTACHMENT if has_vanished and _is_interrupted(world, call, stops) else ""


def _exits(world: World, call: Call, role: str) -> list[float]:
    return [at for at, _ in world.replicas[call.replica].containers[role].exits]


def _is_interrupted(world: World, call: Call, stops: list[float]) -> bool:
    """Whether the caller stopped after a call, before it had enough time without faults to clean up."""
    limit = world.history.end_of_calm(call.replica, call.ended or call.deadline)
    # The record of a call can be a little later than the stop of its caller.
    return any(call.began - world.history.slack(call.began) < at < limit for at in stops)
