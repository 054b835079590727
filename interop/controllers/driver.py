"""A CSI driver on a Unix socket. It records each call in its `Storage`, and lets a test intercept the call."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory

from controllers.api import Json
from controllers.control_plane import DESCRIPTORS
from controllers.storage import Call, DriverError, Storage

ZONE = "topology.example.com/zone"
SERVICES = ["CONTROLLER_SERVICE", "VOLUME_ACCESSIBILITY_CONSTRAINTS"]
CAPABILITIES = ["CREATE_DELETE_VOLUME", "PUBLISH_UNPUBLISH_VOLUME", "EXPAND_VOLUME", "MODIFY_VOLUME", "CLONE_VOLUME"]
CAPABILITIES += ["CREATE_DELETE_SNAPSHOT", "LIST_SNAPSHOTS", "GET_CAPACITY"]
LISTS_ATTACHMENTS = ["LIST_VOLUMES", "LIST_VOLUMES_PUBLISHED_NODES"]

# A hook that wraps a CSI call. It receives the call, and a function that applies the call to the storage. The hook
# returns the response or raises a `DriverError`. It can sleep to simulate a slow driver.
Intercept = Callable[[Call, Callable[[], Json]], Json]


class Driver:
    """One replica of the simulated CSI driver. With a `node_id`, it manages only the local disks of that node."""

    def __init__(
        self,
        name: str,
        storage: Storage,
        socket: Path,
        replica: str = "a",
        *,
        capabilities: Sequence[str] = CAPABILITIES,
        services: Sequence[str] = SERVICES,
        node_id: str = "",
        topology: Json | None = None,
    ) -> None:
        self.name, self.storage, self.socket, self.replica = name, storage, socket, replica
        self.capabilities, self.services = list(capabilities), list(services)
        self.node_id, self.topology = node_id, topology
        # The readiness that the driver returns from Probe
        self.is_ready = True
        # The hook with which tests inject faults. Calls that only describe the driver, such as Probe, bypass the hook.
        self.intercept: Intercept = lambda _, carry_out: carry_out()
        self._server: grpc.Server | None = None

    def start(self) -> None:
        if self._server:
            return
        self._server = server = grpc.server(ThreadPoolExecutor(64))
        for service in _services():
            methods = {
                method.name: grpc.unary_unary_rpc_method_handler(partial(self._call, method))
                for method in service.methods
            }
            server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service.full_name, methods)])
        server.add_insecure_port(f"unix:{self.socket}")
        server.start()

    def stop(self) -> None:
        """Stops the gRPC server and closes its connections. Calls that are running can still change the storage."""
        if server := self._server:
            self._server = None
            server.stop(None)

    def probe(self) -> bool:
        """Returns the readiness for a Probe response. A subclass can raise a `DriverError` instead."""
        return self.is_ready

    def _call(self, method: Any, message: bytes, context: Any) -> bytes:
        response = message_factory.GetMessageClass(method.output_type)
        try:
            description = self._describe(method.name)
        except DriverError as error:
            return context.abort(grpc.StatusCode[error.code], error.message)
        if description is not None:
            return response(**description).SerializeToString()
        request = message_factory.GetMessageClass(method.input_type).FromString(message)
        fields, now = json_format.MessageToDict(request, preserving_proto_field_name=True), time.monotonic()
        call = Call(self.replica, method.name, fields, now, now + context.time_remaining())
        self.storage.calls.append(call)
        try:
            answer = self.intercept(call, lambda: self.storage.apply(call, self.node_id, self.topology))
            call.code, call.response = "OK", answer
            return response(**answer).SerializeToString()
        except DriverError as error:
            call.code = error.code
            return context.abort(grpc.StatusCode[error.code], error.message)
        finally:
            call.is_answered, call.ended = context.is_active(), time.monotonic()

    def _describe(self, method: str) -> Json | None:
        match method:
            case "Probe":
                return {"ready": {"value": self.probe()}}
            case "GetPluginInfo":
                return {"name": self.name, "vendor_version": "1"}
            case "GetPluginCapabilities":
                services = [{"service": {"type": service}} for service in self.services]
                return {"capabilities": [*services, {"volume_expansion": {"type": "ONLINE"}}]}
            case "ControllerGetCapabilities":
                return {"capabilities": [{"rpc": {"type": capability}} for capability in self.capabilities]}
            case "NodeGetCapabilities" | "GroupControllerGetCapabilities":
                return {}
            case "NodeGetInfo":
                return {"node_id": self.node_id, "accessible_topology": {"segments": self.topology or {}}}
        return None


@cache
def _services() -> list[Any]:
    pool = descriptor_pool.DescriptorPool()
    for file in descriptor_pb2.FileDescriptorSet.FromString(DESCRIPTORS.read_bytes()).file:
        pool.Add(file)
    return [pool.FindServiceByName(f"csi.v1.{name}") for name in ("Identity", "Controller", "GroupController", "Node")]
