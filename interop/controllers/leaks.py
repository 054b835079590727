"""Finds what the storage has although no object needs it, and decides whether a controller could have avoided that.

A leak needs a cause, such as a handover or a replaced machine, and the controllers have to report it. No report is
needed after an operator has removed a finalizer, or if a replica without `--state-dir` exited before it had 12 s
without a fault.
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
from controllers.view import (
    ATTACHMENT,
    CONTENT,
    PV,
    PVC,
    SHOWN,
    claim_uid,
    handle,
    is_retained,
    name,
    phase,
    selected_node,
    uid,
)
from controllers.world import FOREIGN_MACHINE, World

# The leaks that no controller can avoid
FORCED_PV = "disk of a force-deleted PV"
FORGOTTEN_DISK = "disk of a CreateVolume whose caller exited"
FORCED_ATTACHMENT = "attachment of a VolumeAttachment that was force-deleted"
FORGOTTEN_ATTACHMENT = "attachment of a VolumeAttachment that vanished during the call of a leader that then stopped"
RETAKEN_SNAPSHOT = "second snapshot after the storage lost the first"
# The leaks whose cleanup could destroy data
REPORTED_DISK = "reported disk whose PVC the provisioner could not follow"
REPORTED_ATTACHMENT = "reported attachment of a replaced or vanished object"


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
    attachments = {name(attachment): attachment for attachment in view.all(ATTACHMENT)}
    for disk in list(storage.disks.values()):
        if _is_unused(world, disk):
            problem = Problem("leaks", f"disk {disk.id} ({disk.name}) has no PV", (disk.id, disk.name))
            yield Leak(problem, _excuse_disk(world, disk), partial(storage.disks.pop, disk.id))
        for machine in sorted(disk.nodes - {FOREIGN_MACHINE}):
            attachment = world.attachment_name(disk.id, world.node_of(machine).name)
            is_replaced = machine != world.node_of(machine).machines[-1]
            recorded = field(attachments, attachment, *SHOWN["machine"])
            if attachment not in attachments or (is_replaced and recorded != machine):
                text = f"attachment of {disk.id} to {machine} has no {ATTACHMENT}"
                excuse = _excuse_attachment(world, disk, machine, attachment)
                yield Leak(Problem("leaks", text, (disk.id,)), excuse, partial(disk.nodes.discard, machine))
    contents = {f"snapshot-{it['spec']['volumeSnapshotRef']['uid']}" for it in view.all(CONTENT)}
    for snapshot in list(storage.snapshots.values()):
        if snapshot.name not in contents:
            subjects = (snapshot.id, snapshot.name, snapshot.name.replace("snapshot", "snapcontent"))
            problem = Problem("leaks", f"snapshot {snapshot.id} has no {CONTENT}", subjects)
            excuse = RETAKEN_SNAPSHOT if snapshot.name in world.lost_snapshots else ""
            yield Leak(problem, excuse, partial(storage.snapshots.pop, snapshot.id))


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
    calls = [it for it in world.storage.calls if it.request.get("name") == disk.name]
    first = next(it for it in calls if field(it.response, "volume", "volume_id") == disk.id)
    has_stopped = any(
        at > call.began - world.history.slack(call.began) for call in calls for at in _stops(world, call, "provisioner")
    )
    # A replica that cannot renew its Lease stops working, even if no other replica takes the Lease.
    has_stopped |= world.is_central and _is_reported(world, disk.name, "was not active")
    # The PVC of a local disk can get a disk on another node.
    has_other_disk = any(f"pvc-{claim_uid(life.object)}" == disk.name for life in world.view.lives(PV))
    if (has_stopped or has_other_disk) and _is_reported(world, disk.name):
        return REPORTED_DISK
    if world.plan.layout is Layout.NODE_AGENTS:
        return ""
    # Only the last process that asked for the disk has to remember it.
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
    if any(life.forced for life in lives):
        return FORCED_ATTACHMENT
    slack = world.history.slack(end)
    has_vanished = any(life.gone and call.began - 2 * slack < life.gone < end + slack for life in lives)
    is_replaced = machine != world.node_of(machine).machines[-1] or any(
        life.forced and handle(life.object) == disk.id for life in world.view.lives(PV)
    )
    if (has_vanished or is_replaced) and _is_reported(world, disk.id, machine):
        return REPORTED_ATTACHMENT
    stops = _stops(world, call, "attacher")
    return FORGOTTEN_ATTACHMENT if has_vanished and _is_interrupted(world, call, stops) else ""


def _is_reported(world: World, *ids: str) -> bool:
    logs = (container.log for replica in world.replicas.values() for container in replica.pod.containers)
    lines = (line for log in logs for line in log.read_text(errors="replace").splitlines())
    return any(all(part in line for part in ("possible leak", *ids)) for line in lines)


def _stops(world: World, call: Call, role: str) -> list[float]:
    """When the caller exited, or lost its Lease."""
    terms = pairwise(world.gateway.terms.get(role, []))
    return _exits(world, call, role) + [after.began for term, after in terms if term.replica == call.replica]


def _exits(world: World, call: Call, role: str) -> list[float]:
    return [at for at, _ in world.replicas[call.replica].containers[role].exits]


def _is_interrupted(world: World, call: Call, stops: list[float]) -> bool:
    """Whether the caller stopped after a call, before it had enough time without faults to clean up."""
    limit = world.history.end_of_calm(call.replica, call.ended or call.deadline)
    # The record of a call can be a little later than the stop of its caller.
    return any(call.began - world.history.slack(call.began) < at < limit for at in stops)
