"""A CSI client that calls the driver as the kubelet, external-provisioner and external-snapshotter do."""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from disks.linux import MIB
from disks.waiting import TIME_FACTOR


class CallError(Exception):
    def __init__(self, method: str, code: str, message: str) -> None:
        super().__init__(f"{method}: {code}: {message}")
        self.code = code


@dataclass(eq=False)
class Snapshot:
    name: str
    id: str = ""


@dataclass(eq=False)
class Volume:
    """The settings of a volume, as a PVC would request them. `id` is empty until CreateVolume has succeeded."""

    name: str
    pool: str = "default"
    size: int = 16 * MIB
    # The file system type, or None for a raw block volume
    fs: str | None = "ext4"
    thin: bool = False
    source: Volume | Snapshot | None = None
    mount_options: tuple[str, ...] = ()
    access_mode: str = "SINGLE_NODE_WRITER"
    id: str = ""

    def capability(self) -> dict[str, object]:
        access = {"mount": {"fs_type": self.fs, "mount_flags": self.mount_options}} if self.fs else {"block": {}}
        return {"access_mode": {"mode": self.access_mode}, **access}


class Client:
    def __init__(self, socket: Path, kubelet: Path) -> None:
        self.socket, self.kubelet = socket, kubelet
        self.channel = self._connect()

    def reconnect(self) -> None:
        """Opens a new gRPC channel, to avoid the old channel's reconnect backoff after a restart of the driver."""
        self.channel = self._connect()

    def call(self, method: str, timeout: float = 60, **fields: object) -> Any:
        path, request, response = _methods()[method]
        stub = self.channel.unary_unary(path, request.SerializeToString, response.FromString)
        try:
            return stub(request(**fields), timeout=timeout * TIME_FACTOR)
        except grpc.RpcError as error:
            raise CallError(method, error.code().name, error.details() or "") from None

    def create(self, volume: Volume) -> Volume:
        fields: dict[str, Any] = {
            "capacity_range": {"required_bytes": volume.size},
            "volume_capabilities": [volume.capability()],
            "parameters": {"pool": volume.pool, "thin": str(volume.thin).lower()},
        }
        if isinstance(volume.source, Snapshot):
            fields["volume_content_source"] = {"snapshot": {"snapshot_id": volume.source.id}}
        elif volume.source:
            fields["volume_content_source"] = {"volume": {"volume_id": volume.source.id}}
        volume.id = self.call("CreateVolume", name=volume.name, **fields).volume.volume_id
        return volume

    def create_snapshot(self, snapshot: Snapshot, of: Volume) -> Snapshot:
        snapshot.id = self.call("CreateSnapshot", name=snapshot.name, source_volume_id=of.id).snapshot.snapshot_id
        return snapshot

    def delete(self, image: Volume | Snapshot) -> None:
        if isinstance(image, Snapshot):
            self.call("DeleteSnapshot", snapshot_id=image.id)
        else:
            self.call("DeleteVolume", volume_id=image.id)

    def capacity(self, pool: str = "default") -> int:
        return self.call("GetCapacity", parameters={"pool": pool}).available_capacity

    def volume_ids(self) -> set[str]:
        return {entry.volume.volume_id for entry in self.call("ListVolumes").entries}

    def snapshot_ids(self) -> set[str]:
        return {entry.snapshot.snapshot_id for entry in self.call("ListSnapshots").entries}

    def staging_path(self, volume: Volume) -> Path:
        return self.kubelet / "staging" / volume.name / "globalmount"

    def target_path(self, volume: Volume) -> Path:
        return self.kubelet / "pods" / volume.name / "mount"

    def data_path(self, volume: Volume) -> Path:
        """Returns the path to which a pod writes: a file in the volume, or the device of a raw block volume."""
        return self.target_path(volume) / "data" if volume.fs else self.target_path(volume)

    def mount(self, volume: Volume) -> Path:
        """Stages and publishes a volume, and returns the path of the file or device to which a pod writes."""
        self.staging_path(volume).mkdir(parents=True, exist_ok=True)
        self.target_path(volume).parent.mkdir(parents=True, exist_ok=True)
        self.call("NodeStageVolume", **self._staged(volume))
        self.call("NodePublishVolume", **self._staged(volume), target_path=str(self.target_path(volume)))
        return self.data_path(volume)

    def unmount(self, volume: Volume) -> None:
        self.call("NodeUnpublishVolume", volume_id=volume.id, target_path=str(self.target_path(volume)))
        self.call("NodeUnstageVolume", volume_id=volume.id, staging_target_path=str(self.staging_path(volume)))
        with suppress(OSError):
            self.staging_path(volume).rmdir()

    def expand(self, volume: Volume, size: int) -> None:
        path, wanted = str(self.target_path(volume)), {"required_bytes": size}
        self.call("NodeExpandVolume", **self._staged(volume), volume_path=path, capacity_range=wanted)
        volume.size = size

    def _staged(self, volume: Volume) -> dict[str, Any]:
        path = str(self.staging_path(volume))
        return {"volume_id": volume.id, "staging_target_path": path, "volume_capability": volume.capability()}

    def _connect(self) -> grpc.Channel:
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.initial_reconnect_backoff_ms", 100)]
        return grpc.insecure_channel(f"unix:{self.socket}", [*options, ("grpc.max_reconnect_backoff_ms", 100)])


def code(call: Callable[..., object], *arguments: object, **options: object) -> str:
    """Runs `call`, and returns the name of the resulting gRPC code, such as "OK" or "UNAVAILABLE"."""
    try:
        call(*arguments, **options)
    except CallError as error:
        return error.code
    return "OK"


@cache
def _methods() -> dict[str, tuple[str, Any, Any]]:
    """Returns the gRPC path, request class and response class of each CSI method."""
    files = descriptor_pb2.FileDescriptorSet.FromString(Path(os.environ["CSI_DESCRIPTORS"]).read_bytes()).file
    pool = descriptor_pool.DescriptorPool()
    for file in files:
        pool.Add(file)
    services = pool.FindFileByName("csi/v1/csi.proto").services_by_name.values()
    message = message_factory.GetMessageClass
    return {
        method.name: (f"/{service.full_name}/{method.name}", message(method.input_type), message(method.output_type))
        for service in services
        for method in service.methods
    }
