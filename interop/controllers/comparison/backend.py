"""The simulated CSI driver and storage system of the comparison.

Responses depend only on the driver's `Traits` and on the requests, so our controllers and the upstream
sidecars get the same responses.
"""

import zlib
from collections import Counter
from pathlib import Path
from typing import Any

from google.protobuf import message_factory

from controllers.api import Json
from controllers.comparison.deployment import GIB, Traits
from controllers.driver import Driver
from controllers.storage import Call, Disk, DriverError, Snapshot, Storage

CREATION_TIME = {"seconds": 10**9, "nanos": 123456789}


class Backend(Storage):
    """A simulated storage system with disks, snapshots and group snapshots.

    The ID of each disk or snapshot is derived from its name, as in `disk/NAME`. The IDs therefore do not depend on the
    order of calls, which can differ between our controllers and the upstream sidecars.
    """

    def __init__(self, traits: Traits) -> None:
        super().__init__()
        self.traits = traits
        # Maps the ID of each group snapshot to the IDs of its member snapshots.
        self.groups: dict[str, list[str]] = {}
        # Maps a pool's name to the free bytes that GetCapacity returns for it. A StorageClass selects a pool with its
        # parameter `pool`. For a pool without an entry, GetCapacity computes a value from the requested topology.
        self.pool_capacities: dict[str, int] = {}
        self._readiness_checks: Counter[str] = Counter()

    def import_volume(self, id: str, size: int) -> None:
        with self.lock:
            self.disks[id] = Disk(id, id, size)

    def import_snapshot(self, id: str) -> None:
        with self.lock:
            self.snapshots[id] = Snapshot(id, id, "imported/source", GIB)

    def import_group(self, id: str, members: list[str]) -> None:
        with self.lock:
            self.groups[id] = members
            for member in members:
                self.import_snapshot(member)

    def contents(self) -> Json:
        """Returns the current disks, with their sizes, attributes and attachments, and the current snapshots.

        The test compares this state between the run with our controllers and the run with the upstream sidecars.
        """
        with self.lock:
            disks = {id: [disk.size, dict(disk.attributes), sorted(disk.nodes)] for id, disk in self.disks.items()}
            return {"disks": disks, "snapshots": dict.fromkeys([*self.snapshots, *self.groups], True)}

    def apply(self, call: Call, host: str = "", topology: Json | None = None) -> Json:
        traits, request = self.traits, call.request
        with self.lock:
            if "Group" in call.method:
                return self._apply_to_group(call.method, request)
            if call.method == "GetSnapshot":
                return {"snapshot": self._describe(request["snapshot_id"])}
            response = super().apply(call)
            match call.method:
                case "CreateVolume":
                    volume, needs = response["volume"], request.get("accessibility_requirements", {})
                    volume["capacity_bytes"] = self._round_up(volume["volume_id"]) * traits.reports_volume_size
                    volume["accessible_topology"] = needs.get("preferred", [])[: traits.replicas]
                    volume["volume_context"] = {"pool": "main", "empty": ""} if traits.returns_contexts else {}
                case "ControllerPublishVolume" if not traits.returns_contexts:
                    return {}
                case "ControllerExpandVolume":
                    size = self._round_up(request["volume_id"])
                    return {"capacity_bytes": size, "node_expansion_required": traits.expands_on_node}
                case "ListVolumes":
                    # Always return two pages: first the volumes with "imported" in their ID, and then the rest. The
                    # test compares the ListVolumes requests. With a fixed page size, those requests would depend on how
                    # many volumes happen to exist when the sidecar lists them.
                    is_first = "starting_token" not in request
                    entries = [
                        entry
                        for entry in response["entries"]
                        if is_first == ("imported" in entry["volume"]["volume_id"])
                    ]
                    return {"entries": entries, "next_token": "second-page" if is_first else ""}
                case "GetCapacity":
                    segments = sorted(request.get("accessible_topology", {}).get("segments", {}).items())
                    free = zlib.crc32(str(segments).encode()) % 4 * (10**11 + 512)
                    free = self.pool_capacities.get(request.get("parameters", {}).get("pool"), free)
                    largest = {"value": GIB} if traits.reports_maximum_size else None
                    return {"available_capacity": free, "maximum_volume_size": largest}
                case "CreateSnapshot":
                    id = response["snapshot"]["snapshot_id"]
                    return {"snapshot": self._describe(id) | {"ready_to_use": self._is_ready(id)}}
                case "ListSnapshots":
                    ids = [entry["snapshot"]["snapshot_id"] for entry in response["entries"]]
                    return {"entries": [{"snapshot": self._describe(id)} for id in ids]}
                case _:
                    pass
            return response

    def _apply_to_group(self, method: str, request: Json) -> Json:
        id = request.get("group_snapshot_id") or self._new_id("group", request["name"])
        if method == "DeleteVolumeGroupSnapshot":
            for member in self.groups.pop(id, []):
                self.snapshots.pop(member, None)
            return {}
        if method == "CreateVolumeGroupSnapshot" and id not in self.groups:
            disks = [self._disk(source, "") for source in request["source_volume_ids"]]
            members = [Snapshot(f"{id}/{disk.id}", "", disk.id, disk.size) for disk in disks]
            self.snapshots.update((member.id, member) for member in members)
            self.groups[id] = [member.id for member in members]
        if id not in self.groups:
            raise DriverError("NOT_FOUND", f"no group {id}")
        group = {"group_snapshot_id": id, "ready_to_use": self._is_ready(id), "creation_time": CREATION_TIME}
        # Always report each snapshot in the group as ready, even if the group is not ready yet. The upstream sidecars
        # read the status of these snapshots only once. A snapshot that was not ready then would never become ready in
        # Kubernetes, and its source PVC could never be deleted.
        return {"group_snapshot": group | {"snapshots": [self._describe(member) for member in self.groups[id]]}}

    def _describe(self, id: str) -> Json:
        if not (snapshot := self.snapshots.get(id)):
            raise DriverError("NOT_FOUND", f"no snapshot {id}")
        return {
            "snapshot_id": id,
            "source_volume_id": snapshot.disk,
            "size_bytes": snapshot.size * self.traits.reports_snapshot_size,
            "creation_time": CREATION_TIME,
            "ready_to_use": True,
            "group_snapshot_id": next((group for group, members in self.groups.items() if id in members), ""),
        }

    def _is_ready(self, id: str) -> bool:
        self._readiness_checks[id] += 1
        return self.traits.snapshots_at_once or self._readiness_checks[id] > 1

    def _round_up(self, id: str) -> int:
        disk = self.disks[id]
        disk.size = self.traits.rounded(disk.size)
        return disk.size

    def _new_id(self, prefix: str, name: str) -> str:
        return f"{prefix}/{name}"


class DriverWithTraits(Driver):
    def __init__(self, name: str, backend: Backend, socket: Path) -> None:
        self.traits = traits = backend.traits
        services = ["CONTROLLER_SERVICE"]
        services += ["VOLUME_ACCESSIBILITY_CONSTRAINTS"] if traits.has_topology else []
        services += ["GROUP_CONTROLLER_SERVICE"] if traits.has_groups else []
        super().__init__(name, backend, socket, capabilities=traits.capabilities, services=services)
        # The requests with fields that our csi.proto does not define. Each entry has the method's name, and a JSON
        # object with the request's bytes in hexadecimal.
        self.requests_with_unknown_fields: list[tuple[str, Json]] = []

    def _call(self, method: Any, message: bytes, context: Any) -> bytes:
        request = message_factory.GetMessageClass(method.input_type).FromString(message)
        size = request.ByteSize()
        request.DiscardUnknownFields()
        if request.ByteSize() < size:
            self.requests_with_unknown_fields.append((method.name, {"with_unknown_fields": message.hex()}))
        return super()._call(method, message, context)

    def _describe(self, method: str) -> Json | None:
        traits = self.traits
        match method:
            case "GetPluginCapabilities":
                expansion = [{"volume_expansion": {"type": traits.expansion}}] if traits.expansion else []
                services = [{"service": {"type": service}} for service in self.services]
                return {"capabilities": services + expansion if traits.can_expand else services}
            case "NodeGetCapabilities" if traits.expands_on_node:
                return {"capabilities": [{"rpc": {"type": "EXPAND_VOLUME"}}]}
            case "GroupControllerGetCapabilities" if traits.has_groups:
                return {"capabilities": [{"rpc": {"type": "CREATE_DELETE_GET_VOLUME_GROUP_SNAPSHOT"}}]}
            case _:
                return super()._describe(method)
