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
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import grpc

SERVICES = {"csi.v1.Identity": ["GetPluginInfo", "GetPluginCapabilities", "Probe"], "csi.v1.Node": ["NodeGetInfo"]}


class DriverProcess:
    """A running driver. At each call, it reads from the JSON file `behaviours` how to handle the method."""

    def __init__(self, fork_server: Path, address: Path, behaviours: Path) -> None:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(60)
            connection.connect(str(fork_server))
            connection.sendall(f"{address}\n{behaviours}\n".encode())
            self.pidfd = os.pidfd_open(int(connection.recv(16)))

    def set_paused(self, is_paused: bool) -> None:
        signal.pidfd_send_signal(self.pidfd, signal.SIGSTOP if is_paused else signal.SIGCONT)

    def kill(self) -> None:
        signal.pidfd_send_signal(self.pidfd, signal.SIGKILL)
        exits = select.poll()
        exits.register(self.pidfd, select.POLLIN)
        exits.poll(60_000)
        os.close(self.pidfd)


class ForkServer(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    max_children = request_queue_size = 1000


class DriverHandler(socketserver.StreamRequestHandler):
    """Becomes the driver that a `DriverProcess` asks for, and responds with its process ID."""

    def handle(self) -> None:
        address = self.rfile.readline().decode().strip()
        behaviours = Path(self.rfile.readline().decode().strip())
        server = grpc.server(ThreadPoolExecutor(64))
        for service, names in SERVICES.items():
            methods = {name: grpc.unary_unary_rpc_method_handler(partial(respond, behaviours, name)) for name in names}
            server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, methods)])
        server.add_insecure_port(f"unix:{address}")
        server.start()
        self.wfile.write(str(os.getpid()).encode())
        server.wait_for_termination()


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
