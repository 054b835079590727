"""Generates the random actions of users, the scheduler and the kubelet for one seed of the comparison.

Each choice depends only on the seed and on earlier choices, never on the cluster. Our controllers and the upstream
sidecars therefore get the same workload.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random

from controllers.api import Json
from controllers.comparison import classes
from controllers.comparison.deployment import GIB, RACK, REGION, ZONE, Traits
from controllers.comparison.side import Side
from controllers.comparison.signs import awaits_kubelet

PVC, PV = "PersistentVolumeClaim", "PersistentVolume"
ROUNDS = 6
ACTIONS_PER_ROUND = 7
SIZES = {"1Gi": GIB, "1500Mi": 1500 << 20, "1G": 10**9, "0.5Gi": GIB // 2, "12345678": 12345678, "2e9": 2 * 10**9}
ACCESS_MODES = [["ReadWriteOnce"]] * 3 + [["ReadWriteOncePod"], ["ReadWriteMany"], ["ReadOnlyMany"], ["ReadOnlyMany"]]
ACCESS_MODES += [["ReadWriteMany", "ReadWriteOnce"], ["ReadOnlyMany", "ReadWriteMany"]]
# No CSI access mode matches this combination, so such a volume can be created, but not attached or expanded.
MIXED_MODES = ["ReadWriteOnce", "ReadOnlyMany"]
ATTRIBUTES_CLASSES = ["silver", "gold", "platinum"]


@dataclass
class Goal:
    """A state that the test waits for, such as a bound PVC, with a description for reports."""

    text: str
    is_reached: Callable[[], object]


# A generator that simulates one action of a user. It yields a `Goal` whenever it has to wait for the controllers. For
# example, it creates a PVC and yields the goal "the PVC is bound". The test resumes it when the PVC is bound.
Action = Iterator[Goal]


@dataclass
class Volume:
    """A PVC and its PV."""

    name: str
    storage_class: str
    access_modes: list[str]
    mode: str
    size: int
    attributes: str | None = None
    is_retained: bool = False
    pv: str = ""
    handle: str = ""
    # The name of the VolumeAttachment for each node
    attachments: dict[str, str] = field(default_factory=dict[str, str])
    is_busy: bool = True


@dataclass
class Snapshot:
    """A VolumeSnapshot or a VolumeGroupSnapshot."""

    kind: str
    name: str
    is_retained: bool
    mode: str | None = None
    size: int = GIB
    is_busy: bool = True


class Workload:
    def __init__(self, seed: int, traits: Traits, side: Side) -> None:
        self.random, self.traits, self.side = Random(f"workload {seed}"), traits, side
        self.nodes: dict[str, dict[str, str]] = {}
        self.storage_classes: dict[str, Json] = {}
        self.snapshot_classes: dict[str, dict[str, Json]] = {"VolumeSnapshot": {}, "VolumeGroupSnapshot": {}}
        self.volumes: list[Volume] = []
        self.snapshots: list[Snapshot] = []
        self.count = 0

    def prepare(self) -> None:
        """Creates the namespaces, nodes, StorageClasses, VolumeAttributesClasses and snapshot classes.

        Call it before the sidecars start, so that their caches contain these objects from the beginning.
        """
        side, random = self.side, self.random
        side.create("Namespace", side.name)
        side.create("Namespace", side.secret_namespace)
        keys = random.choice([[ZONE], [ZONE, RACK], [REGION, ZONE, RACK]])
        is_mixed = random.random() < 0.4
        for number in range(random.randint(2, 5)):
            labels = {REGION: random.choice(["north", "south"]), ZONE: random.choice("abc")}
            labels[RACK] = random.choice(["r1", "r2", "r10"])
            own_keys = [ZONE] if is_mixed and random.random() < 0.5 else keys
            name = f"{side.name}-node{number}"
            self.nodes[name] = {key: labels[key] for key in own_keys if self.traits.has_topology}
            driver = {"name": side.driver_name, "nodeID": f"machine{number}", "topologyKeys": list(self.nodes[name])}
            side.create("Node", name, {"labels": labels})
            side.create("CSINode", name, spec={"drivers": [driver]})
        for number in range(4):
            name = f"{side.name}-class{number}"
            fields = classes.storage_class(random, self.traits, side.secret_namespace, list(self.nodes.values()))
            side.create("StorageClass", name, provisioner=side.driver_name, **fields)
            self.storage_classes[name] = fields
        misspelled = {f"{classes.RESERVED}provisoner-secret-name": "login"}
        side.create("StorageClass", f"{side.name}-misspelled", provisioner=side.driver_name, parameters=misspelled)
        for name in ATTRIBUTES_CLASSES:
            parameters = classes.plain_parameters(random) | {"tier": name}
            parameters.pop("empty", None)
            side.create(
                "VolumeAttributesClass", f"{side.name}-{name}", driverName=side.driver_name, parameters=parameters
            )
        for kind, known in self.snapshot_classes.items():
            for number in range(2):
                name = f"{side.name}-class{number}"
                known[name] = classes.snapshot_class(random, side.secret_namespace, kind == "VolumeGroupSnapshot")
                side.create(f"{kind}Class", name, driver=side.driver_name, **known[name])

    def rounds(self) -> Iterator[list[Action]]:
        """Yields the simulated user actions in batches, which are called rounds.

        The actions of one round run concurrently, on different objects. The last rounds delete all PVCs and snapshots.

        The same seed must always give the same workload, however fast the controllers are. So the caller must start the
        actions in list order, and each action must make all its random choices before its first `yield`.
        """
        can, traits = self.traits.can, self.traits
        weights: dict[Callable[[], Action], float] = {
            self.provision: 2,
            self.import_volume: 1,
            self.create_invalid_pvc: 0.5,
            self.attach: 3,
            self.detach: 1,
            self.delete_volume: 1,
            self.expand: 3 * traits.can_expand,
            self.modify: 3 * can("MODIFY_VOLUME"),
            self.clone: 1.5 * can("CLONE_VOLUME"),
            self.snapshot: 2 * can("CREATE_DELETE_SNAPSHOT"),
            self.import_snapshot: can("CREATE_DELETE_SNAPSHOT"),
            self.restore: 2 * can("CREATE_DELETE_SNAPSHOT"),
            self.delete_snapshot: can("CREATE_DELETE_SNAPSHOT"),
            self.snapshot_group: 1.5 * traits.has_groups,
            self.import_group: 0.7 * traits.has_groups,
        }
        mix = [weight * self.random.choice([0.5, 1, 2]) for weight in weights.values()]
        yield [*(self.provision() for _ in range(5)), self.import_volume()]
        for _ in range(ROUNDS):
            self._release()
            yield [action() for action in self.random.choices(list(weights), mix, k=ACTIONS_PER_ROUND)]
        while self.snapshots or any(volume.attachments for volume in self.volumes):
            self._release()
            yield [*(self.detach() for _ in self.volumes), *(self.delete_snapshot() for _ in self.snapshots)]
        self._release()
        yield [self.delete_volume() for _ in self.volumes]

    def provision(self) -> Action:
        yield from self._provision(self._new_volume(), {})

    def clone(self) -> Action:
        if source := self._take_volume():
            volume = self._new_volume(source.mode, source.size)
            yield from self._provision(volume, {"dataSource": {"kind": PVC, "name": source.name}})

    def restore(self) -> Action:
        if source := self._take_snapshot(lambda snapshot: snapshot.kind == "VolumeSnapshot"):
            reference = {"apiGroup": "snapshot.storage.k8s.io", "kind": source.kind, "name": source.name}
            key = self.random.choice(["dataSource", "dataSourceRef"])
            yield from self._provision(self._new_volume(source.mode, source.size), {key: reference})

    def import_volume(self) -> Action:
        """Creates a PV for an existing disk, as an administrator or an older provisioner would, and binds a PVC."""
        side, random, volume = self.side, self.random, self._new_volume()
        volume.pv, volume.handle = f"{side.name}-{volume.name}", f"imported/{volume.name}"
        volume.is_retained, volume.attributes = random.random() < 0.3, None
        csi = self._csi_source(volume.handle)
        if random.random() < 0.6:
            csi["controllerExpandSecretRef"] = side.secret(side.secret_namespace, "imported-expand")
        # The `provisioned-by` annotation allows the provisioner of this driver to delete the PV. A PV that has to
        # outlive its PVC does not need the annotation.
        annotations = {} if volume.is_retained else {"pv.kubernetes.io/provisioned-by": side.driver_name}
        parameters = self.storage_classes[volume.storage_class]["parameters"]
        if any("pvc.annotations" in value for value in parameters.values()):
            volume.is_retained = True
        spec = {
            "csi": csi,
            "capacity": {"storage": str(volume.size)},
            "accessModes": volume.access_modes,
            "volumeMode": volume.mode,
            "mountOptions": random.sample(classes.MOUNT_OPTIONS, random.randint(0, 2)),
            "storageClassName": volume.storage_class,
            "persistentVolumeReclaimPolicy": "Retain" if volume.is_retained else "Delete",
            "claimRef": {"namespace": side.name, "name": volume.name},
        }
        self._create_secrets(volume)
        side.storage.import_volume(volume.handle, volume.size)
        side.create(PV, volume.pv, {"annotations": annotations}, spec=spec)
        self._create_pvc(volume, {"volumeName": volume.pv})
        yield self._until(f"import {volume.name}", PVC, volume.name, "status.phase", "Bound")

    def create_invalid_pvc(self) -> Action:
        """Creates an invalid PVC, waits until the provisioner has rejected it, and deletes the PVC."""
        side, name = self.side, self._name("impossible")
        immediate = [
            name for name, fields in self.storage_classes.items() if fields["volumeBindingMode"] == "Immediate"
        ]
        mistakes: list[Json] = [{"storageClassName": f"{side.name}-misspelled"}]
        for storage_class in immediate[:1]:
            mistakes += [
                {"storageClassName": storage_class} | mistake
                for mistake in (
                    {"selector": {"matchLabels": {"disk": "fast"}}},
                    {"dataSource": {"kind": PVC, "name": "missing"}},
                    {"volumeAttributesClassName": f"{side.name}-missing"},
                )
            ]
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        side.create(PVC, name, spec=spec | self.random.choice(mistakes))
        yield Goal(f"reject {name}", lambda: side.has_event(name, "ProvisioningFailed"))
        side.delete(PVC, name)
        yield self._until_gone(PVC, name)

    def attach(self) -> Action:
        side, node = self.side, self.random.choice(list(self.nodes))
        if self.random.random() < 0.1:
            yield from self._attach_inline(node)
        elif volume := self._take_volume(
            lambda volume: volume.access_modes != MIXED_MODES and node not in volume.attachments
        ):
            name = volume.attachments[node] = side.attach(volume.handle, node, {"persistentVolumeName": volume.pv})
            goal = f"attach {volume.name} to {node.removeprefix(side.name + '-')}"
            yield self._until(goal, "VolumeAttachment", name, "status.attached", True)

    def detach(self) -> Action:
        if volume := self._take_volume(lambda volume: bool(volume.attachments)):
            name = volume.attachments.pop(self.random.choice(list(volume.attachments)))
            self.side.delete("VolumeAttachment", name)
            yield Goal(f"detach {volume.name}", lambda: not self.side.get("VolumeAttachment", name))

    def expand(self) -> Action:
        side, is_offline = self.side, self.traits.expansion == "OFFLINE"
        volume = self._take_volume(
            lambda volume: volume.access_modes != MIXED_MODES and not (is_offline and volume.attachments)
        )
        if not volume:
            return
        size = volume.size = self.traits.rounded(volume.size) + self.random.choice([GIB, 10**9, 1])
        side.patch(PVC, volume.name, {"spec": {"resources": {"requests": {"storage": str(size)}}}})
        goal = f"expand {volume.name} to {size}"
        if self.traits.expands_on_node:
            yield Goal(goal, lambda: awaits_kubelet(side.get(PVC, volume.name, "status")))
            yield Goal(f"{goal}: the PV", lambda: side.size(PV, volume.pv, "spec.capacity") >= size)
            side.save_state(PVC, volume.name, f"before the kubelet expands it to {size}")
            side.save_state(PV, volume.pv, f"before the kubelet expands it to {size}")
            status = {"capacity": side.get(PV, volume.pv, "spec.capacity"), "allocatedResourceStatuses": None}
            side.patch(PVC, volume.name, {"status": status | {"conditions": None}})
        yield Goal(goal, lambda: side.size(PVC, volume.name, "status.capacity") >= size)

    def modify(self) -> Action:
        if volume := self._take_volume():
            names = [f"{self.side.name}-{name}" for name in ATTRIBUTES_CLASSES]
            name = volume.attributes = self.random.choice([name for name in names if name != volume.attributes])
            self.side.patch(PVC, volume.name, {"spec": {"volumeAttributesClassName": name}})
            yield self._until(
                f"modify {volume.name}", PVC, volume.name, "status.currentVolumeAttributesClassName", name
            )

    def delete_volume(self) -> Action:
        side = self.side
        if not (volume := self._take_volume(lambda volume: not volume.attachments)):
            return
        self.volumes.remove(volume)
        if self.random.random() < 0.25:
            side.delete(PV, volume.pv)
            yield Goal(
                f"delete the PV of {volume.name} first", lambda: side.get(PV, volume.pv, "metadata.deletionTimestamp")
            )
            volume.is_retained = False
        side.delete(PVC, volume.name)
        yield self._until_gone(PVC, volume.name)
        if volume.is_retained:
            yield self._until(f"retain the PV of {volume.name}", PV, volume.pv, "status.phase", "Released")
        else:
            yield Goal(f"delete the PV of {volume.name}", lambda: not side.get(PV, volume.pv))

    def snapshot(self) -> Action:
        if volume := self._take_volume():
            source = {"persistentVolumeClaimName": volume.name}
            yield from self._snapshot("VolumeSnapshot", source, volume.mode, volume.size)

    def snapshot_group(self) -> Action:
        members = [volume for _ in range(self.random.randint(1, 3)) if (volume := self._take_volume())]
        label = {"group": self._name("members")}
        for volume in members:
            self.side.patch(PVC, volume.name, {"metadata": {"labels": label}})
        if members:
            yield from self._snapshot("VolumeGroupSnapshot", {"selector": {"matchLabels": label}})

    def import_snapshot(self) -> Action:
        handle = self._name("imported/snapshot")
        self.side.storage.import_snapshot(handle)
        yield from self._import("VolumeSnapshot", {"snapshotHandle": handle})

    def import_group(self) -> Action:
        handle = self._name("imported/group")
        members = [f"{handle}/{number}" for number in (2, 1)]
        self.side.storage.import_group(handle, members)
        handles = {"volumeGroupSnapshotHandle": handle, "volumeSnapshotHandles": members}
        yield from self._import("VolumeGroupSnapshot", {"groupSnapshotHandles": handles})

    def delete_snapshot(self) -> Action:
        if snapshot := self._take_snapshot():
            self.snapshots.remove(snapshot)
            side, kind = self.side, snapshot.kind
            content = side.get(kind, snapshot.name, f"status.bound{kind}ContentName")
            side.delete(kind, snapshot.name)
            yield self._until_gone(kind, snapshot.name)
            if not snapshot.is_retained:
                yield Goal(f"delete the content of {snapshot.name}", lambda: not side.get(f"{kind}Content", content))

    def _new_volume(self, mode: str | None = None, at_least: int = 0) -> Volume:
        random = self.random
        name = random.choice([self._name("data"), f"{self._name('logs')}-web-{random.randint(0, 4)}"])
        storage_class = random.choice(list(self.storage_classes))
        volume = Volume(
            name=name,
            storage_class=storage_class,
            access_modes=random.choice([*ACCESS_MODES, MIXED_MODES]),
            mode=mode or random.choice(["Filesystem", "Filesystem", "Block"]),
            size=max(random.choice(list(SIZES.values())), self.traits.rounded(at_least)),
            is_retained=self.storage_classes[storage_class]["reclaimPolicy"] == "Retain",
        )
        if self.traits.can("MODIFY_VOLUME") and random.random() < 0.3:
            volume.attributes = f"{self.side.name}-{random.choice(ATTRIBUTES_CLASSES)}"
        self.volumes.append(volume)
        return volume

    def _provision(self, volume: Volume, spec: Json) -> Action:
        side, storage_class = self.side, self.storage_classes[volume.storage_class]
        self._create_secrets(volume)
        volume.pv = side.volume_name(self._create_pvc(volume, spec))
        self._create_secrets(volume)
        if storage_class["volumeBindingMode"] == "WaitForFirstConsumer":
            node = self.random.choice(
                [name for name, labels in self.nodes.items() if classes.allows(storage_class, labels)]
            )
            side.patch(PVC, volume.name, {"metadata": {"annotations": {"volume.kubernetes.io/selected-node": node}}})
        sources = "".join(f" from {source['name']}" for source in spec.values())
        yield self._until(f"provision {volume.name}{sources}", PVC, volume.name, "status.phase", "Bound")
        yield self._until(f"bind the PV of {volume.name}", PV, volume.pv, "status.phase", "Bound")
        volume.handle = side.get(PV, volume.pv, "spec.csi.volumeHandle")

    def _create_pvc(self, volume: Volume, more: Json) -> str:
        """Creates the PVC of a volume with the additional spec fields in `more`, and returns the PVC's UID."""
        size = next((text for text, size in SIZES.items() if size == volume.size), str(volume.size))
        spec = {
            "storageClassName": volume.storage_class,
            "accessModes": volume.access_modes,
            "volumeMode": volume.mode,
            "resources": {"requests": {"storage": size}, "limits": self.random.choice([None, {"storage": "1Ti"}])},
            "volumeAttributesClassName": volume.attributes,
        }
        metadata = {"annotations": {classes.TEAM: "shop"}, "labels": {"app": "web"}}
        return self.side.create(PVC, volume.name, metadata, spec=spec | more)

    def _create_secrets(self, volume: Volume) -> None:
        values = {
            "pvc.name": volume.name,
            "pvc.namespace": self.side.name,
            f"pvc.annotations['{classes.TEAM}']": "shop",
        }
        values |= {"pv.name": volume.pv} if volume.pv else {}
        for namespace, name in classes.secrets_of(self.storage_classes[volume.storage_class]["parameters"], values):
            self.side.secret(namespace, name)

    def _csi_source(self, handle: str) -> Json:
        csi: Json = {
            "driver": self.side.driver_name,
            "volumeHandle": handle,
            "fsType": self.random.choice([None, "xfs"]),
            "readOnly": self.random.random() < 0.4,
            "volumeAttributes": classes.plain_parameters(self.random),
        }
        if self.random.random() < 0.5:
            csi["controllerPublishSecretRef"] = self.side.secret(self.side.secret_namespace, "imported-publish")
        return csi

    def _attach_inline(self, node: str) -> Action:
        handle = self._name("imported/inline")
        spec = {"csi": self._csi_source(handle), "accessModes": self.random.choice(ACCESS_MODES)}
        self.side.storage.import_volume(handle, GIB)
        name = self.side.attach(handle, node, {"inlineVolumeSpec": spec})
        yield self._until(f"attach {handle}", "VolumeAttachment", name, "status.attached", True)
        self.side.save_state("VolumeAttachment", name, "while it is attached")
        self.side.delete("VolumeAttachment", name)
        yield Goal(f"detach {handle}", lambda: not self.side.get("VolumeAttachment", name))

    def _snapshot(self, kind: str, source: Json, mode: str | None = None, size: int = GIB) -> Action:
        name = self._name("snapshot" if kind == "VolumeSnapshot" else "group")
        class_name, fields = self.random.choice(list(self.snapshot_classes[kind].items()))
        for secret in classes.secrets_of(fields["parameters"], {f"{kind.lower()}.name": name}):
            self.side.secret(*secret)
        self.snapshots.append(Snapshot(kind, name, fields["deletionPolicy"] == "Retain", mode, size))
        self.side.create(kind, name, spec={"source": source, f"v{kind[1:]}ClassName": class_name})
        yield self._until(f"create {name}", kind, name, "status.readyToUse", True)

    def _import(self, kind: str, source: Json) -> Action:
        side, name = self.side, self._name("imported-snapshot" if kind == "VolumeSnapshot" else "imported-group")
        content, key = f"{side.name}-{name}", f"v{kind[1:]}"
        policy = self.random.choice(["Delete", "Retain"])
        spec = {"driver": side.driver_name, "deletionPolicy": policy, "source": source}
        spec[f"{key}Ref"] = {"namespace": side.name, "name": name}
        if self.random.random() < 0.7:
            spec[f"{key}ClassName"], fields = self.random.choice(list(self.snapshot_classes[kind].items()))
            for secret in classes.secrets_of(fields["parameters"], {f"{kind.lower()}content.name": content}):
                side.secret(*secret)
        annotations: Json = {}
        if self.random.random() < 0.5:
            prefix = f"{kind.lower().removeprefix('volume')}.storage.kubernetes.io/deletion-secret"
            annotations = {
                f"{prefix}-{key}": value
                for key, value in side.secret(side.secret_namespace, "imported-deletion").items()
            }
        self.snapshots.append(Snapshot(kind, name, policy == "Retain"))
        side.create(f"{kind}Content", content, {"annotations": annotations}, spec=spec)
        side.create(kind, name, spec={"source": {f"{key}ContentName": content}})
        yield self._until(f"import {name}", kind, name, "status.readyToUse", True)

    def _take_volume(self, fits: Callable[[Volume], bool] = lambda _: True) -> Volume | None:
        if not (free := [volume for volume in self.volumes if not volume.is_busy and fits(volume)]):
            return None
        volume = self.random.choice(free)
        volume.is_busy = True
        return volume

    def _take_snapshot(self, fits: Callable[[Snapshot], bool] = lambda _: True) -> Snapshot | None:
        if not (free := [snapshot for snapshot in self.snapshots if not snapshot.is_busy and fits(snapshot)]):
            return None
        snapshot = self.random.choice(free)
        snapshot.is_busy = True
        return snapshot

    def _release(self) -> None:
        for item in (*self.volumes, *self.snapshots):
            item.is_busy = False

    def _name(self, prefix: str) -> str:
        self.count += 1
        return f"{prefix}{self.count}"

    def _until(self, text: str, kind: str, name: str, path: str, value: object) -> Goal:
        return Goal(text, lambda: self.side.get(kind, name, path) == value)

    def _until_gone(self, kind: str, name: str) -> Goal:
        return Goal(f"delete {name}", lambda: not self.side.get(kind, name))
