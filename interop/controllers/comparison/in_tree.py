"""The fixed workload of seed 0: in-tree volumes are provisioned, attached, expanded and deleted.

A plugin is migrated to a driver with a fixed name, so the two sides take turns instead of running together.
"""

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from controllers.api import Api, Json
from controllers.comparison.backend import Backend
from controllers.comparison.deployment import GIB, Traits
from controllers.comparison.mirror import Mirror
from controllers.comparison.seed import Comparison, Result
from controllers.comparison.side import Side
from controllers.comparison.workload import PV, PVC, Action, Goal
from controllers.storage import Call

SEED = 0
ZONE = "topology.kubernetes.io/zone"
FINALIZER = "external-provisioner.volume.kubernetes.io/finalizer"
PORTWORX_SECRET = {"openstorage.io/auth-secret-name": "login", "openstorage.io/auth-secret-namespace": "in-tree"}


@dataclass(frozen=True)
class Plugin:
    name: str
    driver: str
    parameters: Json
    # The source and annotations of a PV that the in-tree plugin has created for the disk `old`
    old_source: Json
    old_annotations: Json = field(default_factory=Json)
    # The driver's topology labels. A driver without them does not attach either.
    topology: Json = field(default_factory=Json)
    # The ID that CreateVolume returns, and the ID in the calls for an in-tree PV
    volume_id: str = "{disk}"
    handle: str = "{disk}"


PLUGINS = [
    Plugin(
        "azure-file",
        "file.csi.azure.com",
        {"skuName": "Standard_LRS"},
        {
            "azureFile": {
                "shareName": "old",
                "secretName": "azure-storage-account-shop-secret",
                "secretNamespace": "default",
            }
        },
        {"kubernetes.io/azure-file-resource-group": "group"},
        volume_id="group#shop#{disk}###default",
        handle="group#shop#{disk}#{pv}#default",
    ),
    Plugin(
        "cinder",
        "cinder.csi.openstack.org",
        {"fsType": "xfs", "availability": "a"},
        {"cinder": {"volumeID": "old", "fsType": "ext3", "readOnly": True}},
        topology={"topology.cinder.csi.openstack.org/zone": "a"},
    ),
    Plugin(
        "portworx-volume",
        "pxd.portworx.com",
        {"fsType": "xfs", "repl": "2", **PORTWORX_SECRET},
        {"portworxVolume": {"volumeID": "old"}},
        PORTWORX_SECRET,
    ),
    Plugin(
        "vsphere-volume",
        "csi.vsphere.vmware.com",
        {"fsType": "xfs", "datastore": "main", "storagePolicyName": "gold", "unknown": "1"},
        {"vsphereVolume": {"volumePath": "[main] old.vmdk", "storagePolicyName": "gold"}},
        topology={"topology.csi.vmware.com/zone": "a", "topology.csi.vmware.com/region": "north"},
        handle="[main] {disk}.vmdk",
    ),
]


def compare_plugins(mirror: Mirror, logs: Path) -> Result:
    api = Api("in-tree")
    api.create("Namespace", "in-tree")
    api.create("Secret", "login", stringData={"auth-token": "1234"})
    total = Result(SEED)
    for plugin in PLUGINS:
        capabilities = ["CREATE_DELETE_VOLUME", "EXPAND_VOLUME"]
        flags: dict[str, list[str]] = {"provisioner": ["--extra-create-metadata"], "resizer": []}
        if plugin.topology:
            capabilities += ["PUBLISH_UNPUBLISH_VOLUME", "PUBLISH_READONLY"]
            flags["attacher"] = []
        traits = Traits(
            capabilities=capabilities,
            has_topology=bool(plugin.topology),
            has_groups=False,
            expansion="ONLINE",
            expands_on_node=False,
            size_unit=1,
            reports_volume_size=True,
            reports_snapshot_size=False,
            reports_maximum_size=False,
            returns_contexts=True,
            replicas=1,
            snapshots_at_once=False,
        )
        sides = [
            Side(plugin.name, is_upstream, MigratedBackend(traits, plugin), mirror, logs, plugin.driver)
            for is_upstream in (True, False)
        ]
        result = Comparison(SEED, sides, flags).run_in_turn([_prepare(side, plugin) for side in sides])
        total.history += result.history
        total.problems += [f"{plugin.name}: {problem}" for problem in result.problems]
        total.rows |= result.rows
        total.calls = Counter(total.calls) + Counter(result.calls)
    return total


class MigratedBackend(Backend):
    """A storage system that knows each disk only by the ID that its in-tree PV has to result in."""

    def __init__(self, traits: Traits, plugin: Plugin) -> None:
        super().__init__(traits)
        self.plugin = plugin

    def apply(self, call: Call, host: str = "", topology: Json | None = None) -> Json:
        response = super().apply(call, host, topology)
        if call.method == "CreateVolume":
            volume = response["volume"]
            volume["volume_context"]["initialvolumefilepath"] = volume["volume_id"]
            volume["volume_id"] = self.plugin.volume_id.format(disk=call.request["name"])
        return response

    def _new_id(self, prefix: str, name: str) -> str:
        return self.plugin.handle.format(disk=name, pv=name)


def _prepare(side: Side, plugin: Plugin) -> list[Action]:
    """Creates the namespace, node and StorageClass, which all have the side's name. Returns the side's actions."""
    side.create("Namespace", side.name)
    side.create("Node", side.name, {"labels": plugin.topology})
    driver = {"name": plugin.driver, "nodeID": "machine", "topologyKeys": list(plugin.topology)}
    side.create("CSINode", side.name, spec={"drivers": [driver]})
    side.create(
        "StorageClass",
        side.name,
        provisioner=f"kubernetes.io/{plugin.name}",
        parameters=plugin.parameters,
        allowVolumeExpansion=True,
        allowedTopologies=[{"matchLabelExpressions": [{"key": ZONE, "values": ["a"]}]}] if plugin.topology else [],
    )
    return [_use_new_volume(side, plugin), _use_old_volume(side, plugin)]


def _use_new_volume(side: Side, plugin: Plugin) -> Action:
    pv = side.volume_name(_create_pvc(side, "new"))
    yield Goal("provision new", lambda: side.has_event("new", "ProvisioningSucceeded"))
    yield from _use(side, plugin, "new", pv, plugin.handle.format(disk=pv, pv=pv))


def _use_old_volume(side: Side, plugin: Plugin) -> Action:
    pv = f"{side.name}-old"
    handle = plugin.handle.format(disk="old", pv=pv)
    side.storage.import_volume(handle, GIB)
    annotations = plugin.old_annotations | {"pv.kubernetes.io/provisioned-by": f"kubernetes.io/{plugin.name}"}
    spec = plugin.old_source | {
        "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": side.name,
        "persistentVolumeReclaimPolicy": "Delete",
        "claimRef": {"namespace": side.name, "name": "old"},
    }
    side.create(PV, pv, {"annotations": annotations, "labels": {ZONE: "a"}}, spec=spec)
    yield Goal("import old", lambda: side.get(PV, pv, "status.phase") == "Available")
    _create_pvc(side, "old", volumeName=pv)
    yield from _use(side, plugin, "old", pv, handle)


def _use(side: Side, plugin: Plugin, pvc: str, pv: str, handle: str) -> Action:
    """Attaches, expands, detaches and deletes a volume, and saves its objects for the comparison on the way."""
    [source] = plugin.old_source
    yield Goal(f"bind {pvc}", lambda: side.get(PVC, pvc, "status.phase") == "Bound")
    yield Goal(f"have an in-tree PV for {pvc}", lambda: side.get(PV, pv, f"spec.{source}"))
    yield Goal(f"migrate {pvc}", lambda: "pv.kubernetes.io/migrated-to" in side.get(PV, pv, "metadata.annotations"))
    yield Goal(f"protect the PV of {pvc}", lambda: FINALIZER in side.get(PV, pv, "metadata.finalizers"))
    attachment = side.attach(handle, side.name, {"persistentVolumeName": pv}) if plugin.topology else ""
    if attachment:
        yield Goal(f"attach {pvc}", lambda: side.get("VolumeAttachment", attachment, "status.attached"))
        side.save_state("VolumeAttachment", attachment, "while it is attached")

    side.patch(PVC, pvc, {"spec": {"resources": {"requests": {"storage": "2Gi"}}}})
    yield Goal(f"expand {pvc}", lambda: side.size(PVC, pvc, "status.capacity") == 2 * GIB)
    yield Goal(f"expand the PV of {pvc}", lambda: side.size(PV, pv, "spec.capacity") == 2 * GIB)
    yield Goal(f"report the expansion of {pvc}", lambda: side.has_event(pvc, "VolumeResizeSuccessful"))
    side.save_state(PVC, pvc, "after the expansion")
    side.save_state(PV, pv, "after the expansion")

    if attachment:
        side.delete("VolumeAttachment", attachment)
        yield Goal(f"detach {pvc}", lambda: not side.get("VolumeAttachment", attachment))
    side.delete(PVC, pvc)
    yield Goal(f"delete {pvc}", lambda: not side.get(PV, pv) and handle not in side.storage.disks)


def _create_pvc(side: Side, name: str, **more: str) -> str:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    return side.create(PVC, name, spec={**spec, "storageClassName": side.name, **more})
