"""Finds leaked disks, snapshots and attachments, and decides whether a controller could have avoided each leak.

The test tolerates a leak only if it has a known cause, such as a leader change or a replaced machine, and the
controllers have logged it. No log line is needed after an administrator has removed a finalizer, or if a replica
without `--state-dir` exited before it had 12 s without a fault.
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
    handle,
    is_retained,
    name,
    phase,
    pvc_uid,
    selected_node,
    uid,
)
from controllers.world import FOREIGN_MACHINE, World

# Descriptions of the leaks that the test tolerates because no controller can avoid them
FORCED_PV = "disk of a force-deleted PV"
FORGOTTEN_DISK = "disk of a CreateVolume whose caller exited"
FORCED_ATTACHMENT = "attachment of a VolumeAttachment that was force-deleted"
FORGOTTEN_ATTACHMENT = "attachment of a VolumeAttachment that vanished during the call of a leader that then stopped"
RETAKEN_SNAPSHOT = "second snapshot after the storage lost the first"
# Descriptions of the leaks that the controllers only log, because an automatic cleanup could destroy data
REPORTED_DISK = "reported disk whose PVC the provisioner could not follow"
REPORTED_ATTACHMENT = "reported attachment of a replaced or vanished object"


@dataclass
class Leak:
    problem: Problem
    # The reason why the test tolerates this leak, or an empty string if the controllers should have avoided the leak
    excuse: str
    # Removes the leaked resource from the storage, as an administrator would.
    remove: Callable[[], object]


def find(world: World) -> Iterator[Leak]:
    """Yields each disk, attachment and snapshot that has no Kubernetes object. The caller must hold `storage.lock`."""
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
    contents = {f"snapshot-{content['spec']['volumeSnapshotRef']['uid']}" for content in view.all(CONTENT)}
    for snapshot in list(storage.snapshots.values()):
        if snapshot.name not in contents:
            subjects = (snapshot.id, snapshot.name, snapshot.name.replace("snapshot", "snapcontent"))
            problem = Problem("leaks", f"snapshot {snapshot.id} has no {CONTENT}", subjects)
            excuse = RETAKEN_SNAPSHOT if snapshot.name in world.lost_snapshots else ""
            yield Leak(problem, excuse, partial(storage.snapshots.pop, snapshot.id))


def _is_unused(world: World, disk: Disk) -> bool:
    lifecycles = [lifecycle for lifecycle in world.view.lifecycles(PV) if handle(lifecycle.object) == disk.id]
    if disk.id in world.kept_disks or any(
        lifecycle.gone is None or is_retained(lifecycle.object) for lifecycle in lifecycles
    ):
        return False
    if disk.host and world.node_of(disk.host).is_dead:
        return False
    # The disk has no PV. If its PVC is still pending, the disk is not a leak: the provisioner will retry CreateVolume,
    # get this disk, and create the PV. The exception is a local disk on a node that is no longer the PVC's selected
    # node.
    for pvc in world.view.all(PVC):
        if f"pvc-{uid(pvc)}" == disk.name and phase(pvc) == "Pending":
            return world.plan.has_local_disks and selected_node(pvc) != disk.topology[ZONE]
    return True


def _excuse_disk(world: World, disk: Disk) -> str:
    if lifecycles := [lifecycle for lifecycle in world.view.lifecycles(PV) if handle(lifecycle.object) == disk.id]:
        return FORCED_PV if lifecycles[-1].forced else ""
    calls = [call for call in world.storage.calls if call.request.get("name") == disk.name]
    first = next(call for call in calls if field(call.response, "volume", "volume_id") == disk.id)
    has_stopped = any(
        at > call.began - world.history.tolerance(call.began)
        for call in calls
        for at in _stop_times(world, call, "provisioner")
    )
    # Also count the provisioner as stopped if it paused because it could not renew its Lease. In that case, the
    # provisioner logs a "possible leak" warning for this disk that contains the words "was not active".
    has_stopped |= world.is_central and _is_reported(world, disk.name, "was not active")
    # This disk has no PV. Check whether its PVC got a PV for another disk with the same name, `pvc-UID`. That happens
    # if the scheduler moves the PVC to another node.
    has_other_disk = any(f"pvc-{pvc_uid(lifecycle.object)}" == disk.name for lifecycle in world.view.lifecycles(PV))
    if (has_stopped or has_other_disk) and _is_reported(world, disk.name):
        return REPORTED_DISK
    if world.plan.layout is Layout.NODE_AGENTS:
        return ""
    same_zone = [call for call in calls if preferred_zone(call) == preferred_zone(first)]
    last = [call for call in same_zone if world.is_central or call.replica == first.replica][-1]
    # `last` is the latest CreateVolume call for this disk. Only the provisioner process that sent this call is
    # responsible for deleting the disk. Tolerate the leak if that process exited before it had time to do so.
    return FORGOTTEN_DISK if _is_interrupted(world, last, _exit_times(world, last, "provisioner")) else ""


def _excuse_attachment(world: World, disk: Disk, machine: str, attachment: str) -> str:
    call = next(
        call
        for call in reversed(world.storage.calls)
        if call.method == "ControllerPublishVolume"
        and call.applied
        and (call.request["volume_id"], call.request["node_id"]) == (disk.id, machine)
    )
    kills = [at for at in world.replicas[call.replica].driver_kills if at > call.began]
    # `end` is the time at which the attacher stopped waiting for the call. It is the earliest of three events: the
    # driver responded, the call timed out, or the test killed the driver.
    end = min(call.ended or call.deadline, call.deadline, *kills)
    lifecycles = [lifecycle for lifecycle in world.view.lifecycles(ATTACHMENT) if name(lifecycle.object) == attachment]
    # Tolerate the leak if an administrator has removed the VolumeAttachment's finalizer. The attacher must then leave
    # the disk attached, because a pod could still be using the disk.
    if any(lifecycle.forced for lifecycle in lifecycles):
        return FORCED_ATTACHMENT
    tolerance = world.history.tolerance(end)
    has_vanished = any(
        lifecycle.gone and call.began - 2 * tolerance < lifecycle.gone < end + tolerance for lifecycle in lifecycles
    )
    is_replaced = machine != world.node_of(machine).machines[-1] or any(
        lifecycle.forced and handle(lifecycle.object) == disk.id for lifecycle in world.view.lifecycles(PV)
    )
    if (has_vanished or is_replaced) and _is_reported(world, disk.id, machine):
        return REPORTED_ATTACHMENT
    stops = _stop_times(world, call, "attacher")
    return FORGOTTEN_ATTACHMENT if has_vanished and _is_interrupted(world, call, stops) else ""


def _is_reported(world: World, *ids: str) -> bool:
    logs = (container.log for replica in world.replicas.values() for container in replica.pod.containers)
    lines = (line for log in logs for line in log.read_text(errors="replace").splitlines())
    return any(all(part in line for part in ("possible leak", *ids)) for line in lines)


def _stop_times(world: World, call: Call, role: str) -> list[float]:
    """Returns the times at which the controller that made `call` exited or lost its Lease."""
    terms = pairwise(world.gateway.terms.get(role, []))
    return _exit_times(world, call, role) + [after.began for term, after in terms if term.replica == call.replica]


def _exit_times(world: World, call: Call, role: str) -> list[float]:
    return [at for at, _ in world.replicas[call.replica].containers[role].exits]


def _is_interrupted(world: World, call: Call, stops: list[float]) -> bool:
    """Returns whether the controller stopped too soon after `call` to clean up the resulting disk or attachment.

    `stops` lists the times at which the controller stopped. The test expects a cleanup only if the controller ran for
    `CATCH_UP_TIME` seconds in a row without an injected fault after the call.
    """
    limit = world.history.caught_up_at(call.replica, call.ended or call.deadline)
    # `call.began` is the time at which the driver recorded the call, which can be later than the time at which the
    # controller sent it. The controller can stop in between, so also count a stop shortly before `call.began`.
    return any(call.began - world.history.tolerance(call.began) < at < limit for at in stops)
