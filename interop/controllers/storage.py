"""A model of a storage system with disks, snapshots and attachments. It follows the rules of the CSI specification.

Requests and responses are dictionaries with the field names of csi.proto. In requests, 64-bit numbers are strings.
"""

import hashlib
import itertools
import threading
import time
from dataclasses import dataclass, field

from controllers.api import Json

GIB = 1 << 30


class DriverError(Exception):
    """An error that the simulated driver returns. `code` is the name of a gRPC code, such as "NOT_FOUND"."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code, self.message = code, message


@dataclass(eq=False)
class Call:
    """The record of one CSI call that the driver has received. All times come from `time.monotonic`."""

    replica: str
    method: str
    request: Json
    began: float
    # The time at which the caller's gRPC timeout expires
    deadline: float
    ended: float | None = None
    code: str = ""
    response: Json | None = None
    # The time at which the call took effect in the storage. The driver can still return an error afterwards.
    applied: float | None = None
    # Whether the caller was still waiting when the driver responded
    is_answered: bool = False


@dataclass(eq=False)
class Disk:
    id: str
    name: str
    size: int
    parameters: Json = field(default_factory=dict)
    # The disk's mutable parameters, which come from a VolumeAttributesClass
    attributes: Json = field(default_factory=dict)
    # The topology segments from which the disk is accessible. Empty if every node can access the disk.
    topology: Json = field(default_factory=dict)
    source: Json | None = None
    # For a local disk, the ID of its node. Empty if all replicas of the driver can see the disk.
    host: str = ""
    # The IDs of the nodes to which the disk is attached
    nodes: set[str] = field(default_factory=set)


@dataclass(eq=False)
class Snapshot:
    id: str
    name: str
    disk: str
    size: int
    parameters: Json = field(default_factory=dict)
    ready_at: float = 0


class Storage:
    """The simulated storage system that all replicas of a driver share.

    The IDs of disks and snapshots are opaque. A disk that is recreated with the same name gets a new ID.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.disks: dict[str, Disk] = {}
        self.snapshots: dict[str, Snapshot] = {}
        self.calls: list[Call] = []
        self.deleted_machines: set[str] = set()
        # If `is_exclusive` is true, a disk can be attached to only one node at a time. `upload_time` is the number of
        # seconds until a new snapshot is ready.
        self.is_exclusive, self.upload_time = False, 0.0
        self._numbers = itertools.count()

    def add_disk(self, name: str, size: int = GIB, topology: Json | None = None, host: str = "") -> Disk:
        with self.lock:
            disk = Disk(self._new_id("disk", name), name, size, topology=topology or {}, host=host)
            self.disks[disk.id] = disk
            return disk

    def apply(self, call: Call, host: str = "", topology: Json | None = None) -> Json:
        """Applies a CSI call to the storage, and returns the response or raises a `DriverError`.

        A driver that manages the local disks of one node passes that node's ID as `host`, and that node's topology
        segments as `topology`. The call then sees only the disks of that node.
        """
        request = call.request
        with self.lock:
            if request.get("node_id") in self.deleted_machines:
                raise DriverError("INTERNAL", f"no machine {request['node_id']}")
            match call.method:
                case "CreateVolume":
                    response = {"volume": _volume(self._create(request, host, topology))}
                case "DeleteVolume":
                    response = self._delete(request["volume_id"], host)
                case "ControllerPublishVolume":
                    disk = self._disk(request["volume_id"], host)
                    if self.is_exclusive and (others := disk.nodes - {request["node_id"]}):
                        raise DriverError("FAILED_PRECONDITION", f"{disk.id} is attached to {min(others)}")
                    disk.nodes.add(request["node_id"])
                    response = {"publish_context": {"device": f"/dev/{disk.id}"}}
                case "ControllerUnpublishVolume":
                    if disk := self.disks.get(request["volume_id"]):
                        disk.nodes -= {request["node_id"]} if "node_id" in request else set(disk.nodes)
                    response = {}
                case "ControllerExpandVolume":
                    disk = self._disk(request["volume_id"], host)
                    disk.size = max(disk.size, int(request["capacity_range"]["required_bytes"]))
                    response = {"capacity_bytes": disk.size}
                case "ControllerModifyVolume":
                    self._disk(request["volume_id"], host).attributes.update(request.get("mutable_parameters", {}))
                    response = {}
                case "ListVolumes":
                    disks = [disk for disk in self.disks.values() if disk.host == host]
                    entries = [
                        {"volume": _volume(disk), "status": {"published_node_ids": sorted(disk.nodes)}}
                        for disk in disks
                    ]
                    response = {"entries": entries}
                case "GetCapacity":
                    response = {"available_capacity": 1000 * GIB}
                case "CreateSnapshot":
                    response = {"snapshot": _snapshot(self._create_snapshot(request, host))}
                case "DeleteSnapshot":
                    self.snapshots.pop(request["snapshot_id"], None)
                    response = {}
                case "ListSnapshots":
                    found = [
                        snapshot
                        for snapshot in self.snapshots.values()
                        if request.get("snapshot_id", snapshot.id) == snapshot.id
                    ]
                    response = {"entries": [{"snapshot": _snapshot(snapshot)} for snapshot in found]}
                case _:
                    raise DriverError("UNIMPLEMENTED", call.method)
            call.applied, call.response = time.monotonic(), response
            return response

    def _create(self, request: Json, host: str, topology: Json | None) -> Disk:
        size = int(request.get("capacity_range", {}).get("required_bytes", GIB))
        needs = request.get("accessibility_requirements", {})
        places = [entry["segments"] for entry in (*needs.get("preferred", []), *needs.get("requisite", []))]
        for disk in self.disks.values():
            if (disk.name, disk.host) == (request["name"], host):
                if disk.size < size or (places and disk.topology not in places):
                    raise DriverError("ALREADY_EXISTS", f"{disk.name} exists with another size or topology")
                return disk
        if source := request.get("volume_content_source"):
            if "volume" in source:
                self._disk(source["volume"]["volume_id"], host)
            elif source["snapshot"]["snapshot_id"] not in self.snapshots:
                raise DriverError("NOT_FOUND", f"no snapshot {source['snapshot']['snapshot_id']}")
        disk = self.add_disk(request["name"], size, topology or (places[0] if places else None), host)
        disk.parameters, disk.source = request.get("parameters", {}), source
        disk.attributes = dict(request.get("mutable_parameters", {}))
        return disk

    def _delete(self, id: str, host: str) -> Json:
        if (disk := self.disks.get(id)) and disk.host == host:
            if disk.nodes:
                raise DriverError("FAILED_PRECONDITION", f"{id} is attached to {', '.join(sorted(disk.nodes))}")
            del self.disks[id]
        return {}

    def _create_snapshot(self, request: Json, host: str) -> Snapshot:
        for snapshot in self.snapshots.values():
            if snapshot.name == request["name"]:
                if snapshot.disk != request["source_volume_id"]:
                    raise DriverError("ALREADY_EXISTS", f"{snapshot.name} exists with another source")
                return snapshot
        disk, name = self._disk(request["source_volume_id"], host), request["name"]
        snapshot = Snapshot(self._new_id("snap", name), name, disk.id, disk.size, request.get("parameters", {}))
        snapshot.ready_at = time.monotonic() + self.upload_time
        self.snapshots[snapshot.id] = snapshot
        return snapshot

    def _disk(self, id: str, host: str) -> Disk:
        if (disk := self.disks.get(id)) and disk.host == host:
            return disk
        raise DriverError("NOT_FOUND", f"no disk {id}")

    def _new_id(self, prefix: str, name: str) -> str:
        return f"{prefix}-{hashlib.sha256(f'{name} {next(self._numbers)}'.encode()).hexdigest()[:8]}"


def _volume(disk: Disk) -> Json:
    return {
        "volume_id": disk.id,
        "capacity_bytes": disk.size,
        "volume_context": {"pool": "main"},
        "content_source": disk.source,
        "accessible_topology": [{"segments": disk.topology}] if disk.topology else [],
    }


def _snapshot(snapshot: Snapshot) -> Json:
    return {
        "snapshot_id": snapshot.id,
        "source_volume_id": snapshot.disk,
        "size_bytes": snapshot.size,
        "creation_time": {"seconds": 10**9},
        "ready_to_use": snapshot.ready_at <= time.monotonic(),
    }
