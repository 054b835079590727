"""A driver's node pod without a cluster: a driver whose Probe a test controls, a registrar and a livenessprobe."""

import http.client
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any

import grpc
from google.protobuf import json_format, message_factory

from harness.node_sidecars import LIVENESSPROBE, REGISTRAR
from harness.processes import Process, accepts, running, wait_for
from local.protos import service

NAME = "disk.example.org"
# The path of the driver's socket on the host, which the registrar only passes on to the kubelet
HOST_PATH = f"/var/lib/kubelet/plugins/{NAME}/csi.sock"


class Driver:
    """A CSI driver in this process. `state` decides what Probe does."""

    def __init__(self, path: Path) -> None:
        self.state = "ready"
        self.is_stopped = Event()
        self.server = grpc.server(ThreadPoolExecutor(8))
        for name in ("csi.v1.Identity", "csi.v1.Node"):
            methods = service(name).methods_by_name.items()
            handlers = {key: grpc.unary_unary_rpc_method_handler(partial(self.serve, value)) for key, value in methods}
            self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(name, handlers)])
        self.server.add_insecure_port(f"unix:{path}")
        self.server.start()

    def stop(self) -> None:
        stopping = self.server.stop(None)
        self.is_stopped.set()
        stopping.wait()

    def serve(self, method: Any, _request: bytes, context: Any) -> bytes:
        fields: dict[str, object] = {}
        match method.name, self.state:
            case "GetPluginInfo", _:
                fields = {"name": NAME, "vendor_version": "1"}
            case "NodeGetInfo", _:
                fields = {"node_id": "node-1"}
            case "Probe", "ready" | "not ready":
                fields = {"ready": {"value": self.state == "ready"}}
            case "Probe", "failing":
                context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the array is down")
            case "Probe", "hanging":
                self.is_stopped.wait()
        return message_factory.GetMessageClass(method.output_type)(**fields).SerializeToString()


class Pod(ExitStack):
    """Runs the driver and both sidecars. Our sidecars and the upstream sidecars get the same flags."""

    def __init__(self, binaries: Path, directory: Path) -> None:
        super().__init__()
        self.binaries, self.driver_socket, self.registry = binaries, directory / "csi.sock", directory / "registry"
        self.registration = self.registry / f"{NAME}-reg.sock"
        self.addresses: dict[str, str] = {}

    def start(self) -> None:
        """Starts the driver, and waits until both sidecars listen."""
        self.registry.mkdir()
        self.driver = Driver(self.driver_socket)
        self.callback(self.driver.stop)
        self.registrar = self.start_registrar()
        self.start_sidecar(LIVENESSPROBE, "--probe-timeout=2s")
        wait_for("the registration socket listens", lambda: accepts(self.registration))

    def start_registrar(self) -> Process:
        paths = [f"--kubelet-registration-path={HOST_PATH}", f"--plugin-registration-path={self.registry}"]
        return self.start_sidecar(REGISTRAR, *paths)

    def start_sidecar(self, binary: str, *flags: str) -> Process:
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = free.getsockname()
        self.addresses[binary] = "{}:{}".format(*address)
        common = [f"--csi-address={self.driver_socket}", f"--http-endpoint={self.addresses[binary]}"]
        process = self.enter_context(running(self.binaries / binary, *common, *flags))

        def listens() -> bool:
            with socket.socket() as client:
                return client.connect_ex(address) == 0

        wait_for(f"{binary} listens", listens)
        return process

    def call(self, name: str, **fields: object) -> tuple[str, dict[str, Any]]:
        """Calls the registrar as the kubelet does. Returns the name of the gRPC code, and the response's fields."""
        method = service("pluginregistration.Registration").methods_by_name[name]
        request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        with grpc.insecure_channel(f"unix:{self.registration}", [("grpc.default_authority", "localhost")]) as channel:
            path = f"/pluginregistration.Registration/{name}"
            stub = channel.unary_unary(path, request.SerializeToString, response.FromString)
            try:
                message = stub(request(**fields), timeout=15)
            except grpc.RpcError as error:
                return error.code().name, {}
        return "OK", json_format.MessageToDict(message, preserving_proto_field_name=True)

    def get(self, binary: str, path: str = "/healthz") -> tuple[int, str]:
        """Returns the status and the body of a sidecar's HTTP response. The driver's socket is shown as SOCKET."""
        with closing(http.client.HTTPConnection(self.addresses[binary], timeout=15)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode().replace(str(self.driver_socket), "SOCKET")
