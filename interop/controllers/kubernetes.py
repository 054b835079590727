"""Simulates the scheduler, the attach/detach controller, the kubelets, and an administrator who cleans up objects."""

import random
import time

from controllers.api import Json, field
from controllers.view import (
    ATTACHMENT,
    CONTENT,
    PV,
    PVC,
    SELECTED_NODE,
    SNAPSHOT,
    finalizers,
    handle,
    is_live,
    is_retained,
    name,
    phase,
    pvc_uid,
    selected_node,
    short_name,
    uid,
    zone,
)
from controllers.world import World, unless_outdated

SOURCE_PROTECTION = "snapshot.storage.kubernetes.io/pvc-as-source-protection"
BEING_DELETED = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted"


class Kubernetes:
    def __init__(self, world: World) -> None:
        self.world, self.view = world, world.view
        self.rng = random.Random(f"kubernetes {world.plan.seed}")
        # Maps a PVC's UID to the node of the simulated pod that uses the PVC. The test creates no Pod objects.
        self.pods: dict[str, str] = {}
        # Simulates the time that a kubelet needs to unmount a volume after its pod stops. Maps a VolumeAttachment's UID
        # to the time at which the unmount ends and the test deletes the VolumeAttachment.
        self._unmount_times: dict[str, float] = {}
        # Delays the recreation of a deleted VolumeAttachment that a pod still needs. Maps the VolumeAttachment's name
        # to the earliest time at which the test creates it again.
        self.recreation_times: dict[str, float] = {}

    def step(self) -> None:
        for part in (self._schedule, self._attach_and_detach, self._remove_unbound_pvs):
            with unless_outdated(self.world.history):
                part()

    def wanted_attachments(self) -> dict[str, tuple[Json, str]]:
        """Returns the VolumeAttachments that the simulated pods need, as `{attachment name: (PV, node name)}`."""
        wanted = {}
        for pvc in self.view.all(PVC):
            pv, node = self.view.get(PV, pvc["spec"].get("volumeName")), self.pods.get(uid(pvc))
            if node and is_live(pvc) and is_live(pv):
                wanted[self.world.attachment_name(handle(pv), node)] = pv, node
        return wanted

    def remove_stuck_objects(self) -> None:
        """Cleans up the objects that no controller can repair, as an administrator would.

        For example, it deletes a pending PVC that should be cloned from a PVC that no longer exists.
        """
        world, view = self.world, self.view
        for pvc in view.all(PVC):
            source = pvc["spec"].get("dataSource")
            if (
                source
                and is_live(pvc)
                and phase(pvc) == "Pending"
                and not self._can_copy(source["kind"], source["name"])
            ):
                self._remove(PVC, pvc, "its source is gone")
            sources = [
                snapshot["spec"]["source"]["persistentVolumeClaimName"]
                for snapshot in view.all(SNAPSHOT)
                if _is_unready(snapshot)
            ]
            # The snapshot-controller puts a finalizer on a PVC while it takes a snapshot. If the VolumeSnapshot is
            # force-deleted, the finalizer stays and blocks the PVC's deletion. Remove the finalizer, unless an
            # unfinished snapshot still needs the PVC.
            if not is_live(pvc) and SOURCE_PROTECTION in finalizers(pvc) and name(pvc) not in sources:
                others = [finalizer for finalizer in finalizers(pvc) if finalizer != SOURCE_PROTECTION]
                self._change(PVC, pvc, {"finalizers": others}, "remove the finalizer of the snapshot-controller from")
        for snapshot in view.all(SNAPSHOT):
            if is_live(snapshot) and _is_unready(snapshot) and not self._can_snapshot(snapshot):
                self._remove(SNAPSHOT, snapshot, "its source is gone")
            status = view.get(CONTENT, f"snapcontent-{uid(snapshot)}").get("status", {})
            if is_live(snapshot) and "error" in status and f"snapshot-{uid(snapshot)}" in world.lost_snapshots:
                self._remove(SNAPSHOT, snapshot, "the storage has lost it")
        snapshots = set(map(uid, view.all(SNAPSHOT)))
        for content in view.all(CONTENT):
            if content["spec"]["volumeSnapshotRef"]["uid"] not in snapshots and finalizers(content):
                if not field(content, "metadata", "annotations", BEING_DELETED):
                    self._change(CONTENT, content, {"annotations": {BEING_DELETED: "yes"}}, "allow the deletion of")
                elif is_live(content):
                    self._remove(CONTENT, content, "its VolumeSnapshot is gone")
        for pv in view.all(PV):
            if phase(pv) == "Released" and not world.is_central and world.is_dead(zone(pv)):
                world.history.note(f"user    force-delete {PV} {name(pv)}: its node is dead")
                world.force_delete(PV, pv)
            elif (
                phase(pv) == "Released"
                and is_retained(pv)
                and is_live(pv)
                and all(map(is_retained, view.other_pvs_of_disk(pv)))
            ):
                self._remove(PV, pv, "it is released")

    def _schedule(self) -> None:
        nodes = [node.name for node in self.world.nodes.values() if node.is_registered]
        for pvc in self.view.all(PVC):
            if not is_live(pvc) or pvc["spec"].get("volumeName"):
                continue
            node = self.world.nodes.get(selected_node(pvc))
            if node and node.is_dead and not node.is_registered:
                self._change(PVC, pvc, {"annotations": {SELECTED_NODE: None}}, "remove the selected node of")
            elif not node and nodes and not pvc["spec"]["storageClassName"].endswith("immediate"):
                chosen = self.rng.choice(nodes)
                self._change(PVC, pvc, {"annotations": {SELECTED_NODE: chosen}}, f"select {chosen} for")

    def _remove_unbound_pvs(self) -> None:
        for pv in self.view.all(PV):
            if is_live(pv) and not pvc_uid(pv):
                self._remove(PV, pv, "its PVC has another PV")

    def _mount_and_unmount(self, wanted: dict[str, tuple[Json, str]]) -> None:
        world = self.world
        for unused in world.mounts.keys() - wanted.keys():
            del world.mounts[unused]
        for key, (pv, node) in wanted.items():
            attachment, disk = self.view.get(ATTACHMENT, key), world.storage.disks.get(handle(pv))
            machine = world.nodes[node].machines[-1]
            is_attached = field(attachment, "status", "attached") and uid(attachment) not in world.deleted
            if is_attached and disk and machine in disk.nodes and world.mounts.get(key) != machine:
                world.history.note(f"user    mount {disk.id} on {machine}")
                world.mounts[key] = machine

    def _attach_and_detach(self) -> None:
        wanted, existing = self.wanted_attachments(), self.view.all(ATTACHMENT)
        self._mount_and_unmount(wanted)
        for attachment in filter(is_live, existing):
            if name(attachment) in wanted:
                self._unmount_times.pop(uid(attachment), None)
                continue
            delay = self.rng.choice([0, self.rng.uniform(0, 6)])
            if self._unmount_times.setdefault(uid(attachment), time.monotonic() + delay) <= time.monotonic():
                self._remove(ATTACHMENT, attachment, "no pod needs it")
        names = set(map(name, existing))
        for attachment, (pv, node) in wanted.items():
            if time.monotonic() < self.recreation_times.get(attachment, 0):
                continue
            # The volume is ReadWriteOnce, so attach it only if no node has a VolumeAttachment for it.
            if names.isdisjoint(self.world.attachment_name(handle(pv), node_name) for node_name in self.world.nodes):
                self.world.history.note(
                    f"user    create {ATTACHMENT} {short_name(attachment)} of {handle(pv)} on {node}"
                )
                source = {"persistentVolumeName": name(pv)}
                spec = {"attacher": self.world.driver_name, "nodeName": node, "source": source}
                self.world.create(ATTACHMENT, attachment, spec=spec)

    def _can_copy(self, kind: str, source_name: str) -> bool:
        source = self.view.get(kind, source_name)
        if kind == SNAPSHOT:
            return is_live(source)
        pv = self.view.get(PV, field(source, "spec", "volumeName"))
        return is_live(source) and is_live(pv)

    def _can_snapshot(self, snapshot: Json) -> bool:
        content = self.view.get(CONTENT, f"snapcontent-{uid(snapshot)}")
        if content and content["spec"]["source"]["volumeHandle"] not in self.world.storage.disks:
            return False
        return self._can_copy(PVC, snapshot["spec"]["source"]["persistentVolumeClaimName"])

    def _remove(self, kind: str, item: Json, reason: str) -> None:
        self.world.history.note(f"user    delete {kind} {short_name(name(item))}: {reason}")
        self.world.delete(kind, item)

    def _change(self, kind: str, item: Json, metadata: Json, what: str) -> None:
        self.world.history.note(f"user    {what} {kind} {name(item)}")
        with unless_outdated(self.world.history):
            self.world.patch(
                kind, item, {"metadata": metadata | {"resourceVersion": item["metadata"]["resourceVersion"]}}
            )


def _is_unready(snapshot: Json) -> bool:
    return not field(snapshot, "status", "readyToUse")
