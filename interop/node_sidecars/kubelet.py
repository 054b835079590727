"""Simulates the kubelet's plugin manager, which registers the driver behind each socket in a directory.

It differs from the real one only in timing: it polls the directory, and its backoff does not grow.
"""

import re
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Event, Thread
from typing import Any

import grpc
from google.protobuf import message_factory

from local.protos import service

POLL_INTERVAL, BACKOFF = 0.25, 1
# The API server's rules for CSINodes and labels
DRIVER_NAME = re.compile(r"(?=.{1,63}$)[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*", re.IGNORECASE)
LABEL_VALUE = re.compile(r"([a-z0-9]([-\w.]{0,61}[a-z0-9])?)?", re.IGNORECASE | re.ASCII)
MAX_NODE_ID_BYTES = 256
REGISTRATION = "pluginregistration.Registration"


@dataclass
class Plugin:
    """A socket that the kubelet has found."""

    # The inode and the modification time, which tell a new socket from an old one at the same path
    identity: tuple[int, int]
    # When to make the next attempt, or None if there will be none
    attempt_at: float | None = 0
    # The name of the driver, while it is registered
    driver: str | None = None


class Kubelet:
    """One run of the kubelet. A restarted kubelet remembers nothing, so it is a new object."""

    def __init__(self, registry: Path, log: Callable[[str], None], *, refusal: str | None, retries: bool) -> None:
        self.registry, self.log, self.refusal = registry, log, refusal
        # Whether a failed registration is retried on the same socket, as it is since Kubernetes 1.36
        self.retries = retries
        self.deregistrations = 0
        self.plugins: dict[Path, Plugin] = {}
        self.is_stopped = Event()
        self.thread = Thread(target=self.watch, daemon=True)
        self.thread.start()

    def stop(self) -> None:
        self.is_stopped.set()
        self.thread.join()

    def registered_driver(self) -> str | None:
        return next((plugin.driver for plugin in list(self.plugins.values()) if plugin.driver), None)

    def watch(self) -> None:
        while not self.is_stopped.wait(POLL_INTERVAL):
            sockets = self.find_sockets()
            for path, plugin in list(self.plugins.items()):
                if sockets.get(path) != plugin.identity:
                    del self.plugins[path]
                    self.deregistrations += plugin.driver is not None
                    self.log("the kubelet sees that a socket is gone")
            for path, identity in sockets.items():
                if path not in self.plugins:
                    self.plugins[path] = Plugin(identity)
                    self.log("the kubelet finds a socket")
                plugin = self.plugins[path]
                if plugin.attempt_at is not None and plugin.attempt_at <= time.monotonic():
                    self.register(path, plugin)

    def find_sockets(self) -> dict[Path, tuple[int, int]]:
        sockets: dict[Path, tuple[int, int]] = {}
        with suppress(FileNotFoundError):
            for path in self.registry.iterdir():
                if not path.name.startswith(".") and stat.S_ISSOCK((file := path.stat()).st_mode):
                    sockets[path] = file.st_ino, file.st_mtime_ns
        return sockets

    def register(self, path: Path, plugin: Plugin) -> None:
        """Calls GetInfo, the driver's NodeGetInfo and NotifyRegistrationStatus."""
        with connect(path) as channel:
            try:
                info = self.call(channel, REGISTRATION, "GetInfo", timeout=1)
            except grpc.RpcError:
                plugin.attempt_at = time.monotonic() + BACKOFF
                return
            refusal = self.find_refusal(info)
            if self.is_stopped.is_set():
                return
            if refusal is None:
                plugin.driver = info.name
                self.log(f"the kubelet registers {info.name}")
                status = {"plugin_registered": True}
            else:
                self.log(f"the kubelet refuses the driver: {refusal[:60]!r}")
                status = {"error": refusal}
            try:
                self.call(channel, REGISTRATION, "NotifyRegistrationStatus", timeout=5, **status)
            except grpc.RpcError:
                if self.retries:
                    plugin.driver = None
            plugin.attempt_at = time.monotonic() + BACKOFF if self.retries and not plugin.driver else None

    def find_refusal(self, info: Any) -> str | None:
        """Returns the reason to refuse a plugin, or None to accept it."""
        if info.type != "CSIPlugin" or "1.0.0" not in info.supported_versions:
            return "unsupported plugin type or version"
        try:
            with connect(info.endpoint) as channel:
                node = self.call(channel, "csi.v1.Node", "NodeGetInfo", timeout=120)
        except grpc.RpcError as error:
            return f"NodeGetInfo failed: {error.details()}"
        if not DRIVER_NAME.fullmatch(info.name):
            return "invalid driver name"
        if not 0 < len(node.node_id.encode()) <= MAX_NODE_ID_BYTES:
            return "invalid node ID"
        if not all(LABEL_VALUE.fullmatch(value) for value in node.accessible_topology.segments.values()):
            return "invalid topology label"
        return self.refusal

    def call(self, channel: grpc.Channel, service_name: str, name: str, *, timeout: float, **fields: object) -> Any:
        method = service(service_name).methods_by_name[name]
        request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        stub = channel.unary_unary(f"/{service_name}/{name}", request.SerializeToString, response.FromString)
        future = stub.future(request(**fields), timeout=timeout)
        while True:
            with suppress(grpc.FutureTimeoutError):
                return future.result(POLL_INTERVAL)
            if self.is_stopped.is_set():
                # The call then fails with CANCELLED.
                channel.close()


def connect(path: Path | str) -> grpc.Channel:
    """Opens a connection that no other channel shares, and that accepts long errors, as grpc-go does."""
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_metadata_size", 1 << 20)]
    return grpc.insecure_channel(f"unix:{path}", options)
