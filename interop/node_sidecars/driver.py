"""A CSI driver in its own process, so that it can be paused and killed.

Importing gRPC would be most of a seed's CPU time. So this module runs once as a server, which forks for each driver.
"""

import json
import os
import select
import signal
import socket
import socketserver
import sys
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import grpc

SERVICES = {"csi.v1.Identity": ["GetPluginInfo", "GetPluginCapabilities", "Probe"], "csi.v1.Node": ["NodeGetInfo"]}


class DriverProcess:
    """A running driver. At each call, it reads from the JSON file `behaviours` how to handle the method.

    It has one socket for each client, so that `called_methods` can tell who has made a call.
    """

    def __init__(self, fork_server: Path, addresses: Iterable[Path], behaviours: Path) -> None:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(60)
            connection.connect(str(fork_server))
            connection.sendall(json.dumps([behaviours, *addresses], default=str).encode() + b"\n")
            self.pidfd = os.pidfd_open(int(connection.recv(16)))

    def set_paused(self, is_paused: bool) -> None:
        signal.pidfd_send_signal(self.pidfd, signal.SIGSTOP if is_paused else signal.SIGCONT)

    def kill(self) -> None:
        signal.pidfd_send_signal(self.pidfd, signal.SIGKILL)
        exits = select.poll()
        exits.register(self.pidfd, select.POLLIN)
        exits.poll(60_000)
        os.close(self.pidfd)


def called_methods(address: Path) -> set[str]:
    """Returns the methods that have ever been called on a socket, including those that the driver lacks."""
    file = address.with_suffix(".calls")
    return set(file.read_text().split()) if file.exists() else set()


class ForkServer(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    max_children = request_queue_size = 1000


class DriverHandler(socketserver.StreamRequestHandler):
    """Becomes the driver that a `DriverProcess` asks for, and responds with its process ID."""

    def handle(self) -> None:
        behaviours, *addresses = map(Path, json.loads(self.rfile.readline()))
        servers = [serve(address, behaviours) for address in addresses]
        self.wfile.write(str(os.getpid()).encode())
        servers[0].wait_for_termination()


class CallRecorder(grpc.GenericRpcHandler):
    """Records the method of each call, and leaves the call to the next handler."""

    def __init__(self, address: Path) -> None:
        self.file = address.with_suffix(".calls")

    def service(self, handler_call_details: Any) -> None:
        with self.file.open("a") as file:
            file.write(f"{handler_call_details.method}\n")


def serve(address: Path, behaviours: Path) -> grpc.Server:
    server = grpc.server(ThreadPoolExecutor(64), [CallRecorder(address)])
    for service, names in SERVICES.items():
        methods = {name: grpc.unary_unary_rpc_method_handler(partial(respond, behaviours, name)) for name in names}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, methods)])
    server.add_insecure_port(f"unix:{address}")
    server.start()
    return server


def respond(behaviours: Path, method: str, _request: bytes, call: Any) -> bytes:
    behaviour = json.loads(behaviours.read_text())[method]
    while behaviour["hangs"] and call.is_active():
        time.sleep(0.2)
        # A hanging Probe call is lost for good. The other calls continue, because the upstream livenessprobe
        # would wait forever for GetPluginInfo, and the kubelet two minutes for NodeGetInfo.
        if method != "Probe":
            behaviour = json.loads(behaviours.read_text())[method]
    time.sleep(behaviour["delay"])
    if behaviour["code"]:
        call.abort(grpc.StatusCode[behaviour["code"]], behaviour["error"])
    return bytes.fromhex(behaviour["response"])


if __name__ == "__main__":
    ForkServer(sys.argv[1], DriverHandler).serve_forever()
