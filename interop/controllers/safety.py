"""The invariants that hold at all times.

Only the Lease holder may change the storage, but a replica that lost the Lease may retry CreateVolume for a
deleted PVC.
"""

import math
import time
from itertools import pairwise

from controllers.api import field
from controllers.gateway import Term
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
    short,
    uid,
)
from controllers.world import FOREIGN_MACHINE, World

# The controller that makes each call that changes something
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
    """Checks a call before the storage carries it out. The view may be late, so the API server has the last word."""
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
    """Each call has to come from the holder of the Lease."""
    if not world.is_central:
        return
    for call in list(world.storage.calls):
        if not (role := ROLES.get(call.method)):
            continue
        slack, terms = world.history.slack(call.began), [*world.gateway.terms.get(role, []), Term("", math.inf)]
        ends = [
            following.began + slack
            for term, following in pairwise(terms)
            if term.replica == call.replica and term.began - slack < call.began
        ]
        if not ends or (ends[-1] < call.began and not _is_repetition(world, call, ends[-1])):
            target = _target(call)
            text = f"replica {call.replica} called {call.method} for {target} without the Lease"
            world.history.violate(Problem("leadership", text, (target,)))


def check_backoff(world: World) -> None:
    """A call that fails must not be repeated more than 20 times in 5 s."""
    failures: dict[tuple[str, str], list[float]] = {}
    for call in list(world.storage.calls):
        if call.method in ROLES and call.code != "OK":
            failures.setdefault((call.method, _target(call)), []).append(call.began)
    for (method, target), times in failures.items():
        if any(last - first < 5 for first, last in zip(times, times[20:])):
            world.history.violate(Problem("backoff", f"{method} for {target} is retried without a backoff", (target,)))


def check_logs(world: World) -> None:
    for container in (it for replica in world.replicas.values() for it in replica.pod.containers):
        for line in container.log.read_text(errors="replace").splitlines():
            if "panicked at" in line or line.startswith("panic: "):
                world.history.violate(Problem("panic", f"{container.log.stem}: {line}"))


def _target(call: Call) -> str:
    return call.request.get("name") or call.request.get("volume_id") or call.request["snapshot_id"]


def _is_repetition(world: World, call: Call, end_of_term: float) -> bool:
    """A former leader may repeat a CreateVolume for a deleted PVC, to learn whether its first call made a disk.

    That first call may not have reached the driver.
    """
    return call.method == "CreateVolume" and any(
        f"pvc-{uid(life.object)}" == call.request["name"]
        and life.began < end_of_term
        and (life.deleted or math.inf) < call.began + world.history.slack(call.began)
        for life in world.view.lives(PVC)
    )


def _user_of_disk(world: World, call: Call, id: str) -> str:
    disk = world.storage.disks.get(id)
    if not disk or disk.host != world.replicas[call.replica].driver.node_id:
        return ""
    for known in (life.object for life in world.view.lives(PV) if handle(life.object) == id):
        pv, claim = world.api.get(PV, name(known)), known["spec"]["claimRef"]
        if is_retained(known) and (handle(pv) == id or not is_handwritten(known)):
            return f"{PV} {name(known)} with the policy Retain"
        pvc = world.api.get(PVC, claim["name"])
        if handle(pv) == id and uid(pvc) == claim.get("uid") and pvc["spec"].get("volumeName", name(pv)) == name(pv):
            return f"{PVC} {claim['name']}"
    # The storage refuses to delete an attached disk. A provisioner can only know of attachments that it has seen.
    names = {world.attachment_name(id, world.node_of(machine).name) for machine in set(disk.nodes)}
    for life in (life for life in world.view.lives(ATTACHMENT) if name(life.object) in names):
        is_known = world.history.end_of_calm(call.replica, life.began) < time.monotonic()
        if is_known and uid(world.api.get(ATTACHMENT, name(life.object))) == uid(life.object):
            return f"{ATTACHMENT} {short(name(life.object))}"
    return ""


def _user_of_snapshot(world: World, id: str) -> str:
    for content in (life.object for life in world.view.lives(CONTENT)):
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
    return f"{ATTACHMENT} {short(name(attachment))}" if is_in_use else ""
