"""One side of the comparison: either our controllers or the upstream sidecars, with their own driver and namespace."""

import re
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from signal import Signals
from typing import Any

from controllers.api import Api, ApiError, Json, field
from controllers.comparison.backend import Backend, DriverWithTraits
from controllers.comparison.failures import FailureInjector
from controllers.comparison.mirror import Mirror
from controllers.sidecars import Pod
from harness.build import OLD_SIDECARS
from harness.cluster import WORK
from harness.processes import BUILT

# These flags speed up the test: they raise the sidecars' API rate limit, and shorten the pauses between retries.
COMMON_FLAGS = ["--kube-api-qps=500", "--kube-api-burst=500", "--retry-interval-start=200ms", "--retry-interval-max=2s"]
# The shortest default of the four sidecars. With a shorter timeout, calls would time out by chance on a busy machine.
COMMON_FLAGS += ["--timeout=10s"]
UNITS = {"": 1} | {unit: 1000 ** (power + 1) for power, unit in enumerate("kMGT")}
UNITS |= {f"{unit}i": 1024 ** (power + 1) for power, unit in enumerate("KMGT")}


class Side:
    def __init__(
        self, prefix: str, is_upstream: bool, storage: Backend, mirror: Mirror, logs: Path, driver_name: str = ""
    ) -> None:
        self.is_upstream, self.mirror = is_upstream, mirror
        self.title = "upstream" if is_upstream else "ours"
        self.name = f"{prefix}-{self.title}"
        self.driver_name, self.secret_namespace = driver_name or f"{self.name}.example.com", f"{self.name}-vault"
        self.api = Api(self.name)
        self.storage = storage
        self.driver = DriverWithTraits(self.driver_name, self.storage, WORK / f"{self.name}.sock")
        self.driver.intercept = self.injector = FailureInjector()
        # Simulate a pod with `hostNetwork`, whose host name has dots and differs from the pod's name.
        self.pod = Pod(f"{self.name}.example.com", self.name, self.driver.socket, logs)
        self.pod.environment["POD_NAME"] = "controller-0"
        # Maps the name of each VolumeAttachment, `csi-HASH`, to the text `<HANDLE on NODE>`. The test replaces the hash
        # with this text, because the hash differs between the two runs that it compares.
        self.aliases: dict[str, str] = {}
        # The objects as they were when `save_state` was called, such as a PVC in the middle of an expansion
        self.saved_states: dict[tuple[str, str], Json] = {}
        self._created: list[tuple[str, str]] = []
        self._secrets: set[tuple[str, str]] = set()
        self._provisioner_flags: dict[str, str] = {}

    def start(self, flags: dict[str, list[str]]) -> None:
        self._provisioner_flags = {
            name: value for name, _, value in (flag.partition("=") for flag in flags["provisioner"])
        }
        self.driver.start()
        for role, own in flags.items():
            directory = OLD_SIDECARS if role == "resizer" and self.storage.traits.has_old_resizer else BUILT
            self.pod.sidecar(role, *COMMON_FLAGS, *own, upstream=self.is_upstream, directory=directory)

    def set_driver_ready(self, is_ready: bool) -> None:
        self.injector.is_starting = not is_ready
        self.driver.is_ready = is_ready

    def restart(self, flags: dict[str, list[str]], signal: Signals) -> None:
        """Ends the sidecars with a signal, and starts new sidecars with the same host name."""
        while self.pod.containers:
            self.pod.containers.pop().stop(signal)
        self.start(flags)

    def close(self) -> None:
        """Stops the sidecars and the driver, and deletes the Kubernetes objects of this test run.

        All test runs share one cluster, so leftover objects would slow down the later runs.
        """
        self.pod.stop()
        self.driver.stop()
        left = list(self.mirror.objects[self.name])
        classes = [(kind, name) for kind, name in self._created if kind.endswith(("Class", "Node"))]
        for kind, name in left + classes:
            self.api.delete(kind, name)
        for kind, name in left + [key for key in classes if key[0] == "VolumeAttributesClass"]:
            with suppress(ApiError):
                self.api.patch(kind, name, {"metadata": {"finalizers": None}})

    def create(self, kind: str, name: str, metadata: Json | None = None, **fields: Any) -> str:
        """Creates a Kubernetes object, and returns its UID."""
        self._created.append((kind, name))
        return self.api.create(kind, name, metadata, **fields)["metadata"]["uid"]

    def patch(self, kind: str, name: str, change: Json) -> None:
        self.api.patch(kind, name, change)

    def delete(self, kind: str, name: str) -> None:
        self.api.delete(kind, name)

    def attach(self, handle: str, node: str, source: Json) -> str:
        """Creates a VolumeAttachment with the name that Kubernetes would choose, and returns the name."""
        name = "csi-" + sha256(f"{handle}{self.driver_name}{node}".encode()).hexdigest()
        self.aliases[name] = f"<{handle} on {node}>"
        self.create("VolumeAttachment", name, spec={"attacher": self.driver_name, "nodeName": node, "source": source})
        return name

    def secret(self, namespace: str, name: str) -> Json:
        """Creates a Secret unless it exists, and returns its name and namespace.

        The name and namespace are also in the Secret's data, so that a CSI request shows which Secret the sidecar read.
        """
        if (namespace, name) not in self._secrets:
            self._secrets.add((namespace, name))
            secret = {"metadata": {"name": name}, "stringData": {"from": f"{namespace}/{name}", "key": " pä55\n"}}
            self.api.request("POST", Api(namespace).path("Secret"), secret)
        return {"name": name, "namespace": namespace}

    def get(self, kind: str, name: str, path: str = "kind") -> Any:
        """Returns a field of a cached object, such as `status.phase`, or None if the object or field is missing."""
        return field(self.mirror.objects[self.name].get((kind, name)), *path.split("."))

    def size(self, kind: str, name: str, path: str) -> int:
        """Returns a storage size of an object in bytes. The path "spec.capacity" reads `spec.capacity.storage`."""
        number, unit = re.findall(r"(\d+)(.*)", self.get(kind, name, f"{path}.storage"))[0]
        return int(number) * (10 ** int(unit[1:]) if unit.startswith("e") else UNITS[unit])

    def save_state(self, kind: str, name: str, moment: str) -> None:
        """Saves an object as it is now, so that the test can compare this version after the object has changed.

        `moment` labels the saved version in reports, for example "while it is attached".
        """
        self.saved_states[kind, f"{name} {moment}"] = self.mirror.objects[self.name][kind, name]

    def events(self) -> list[tuple[str, str, str, str, str]]:
        """Returns the Kubernetes events as tuples of object kind, object name, event type, reason and message."""
        uids, events = self.mirror.uids[self.name].copy(), self.mirror.events
        return [(*key, *event, message) for uid, key in uids.items() for event, message in events[uid].copy().items()]

    def has_event(self, name: str, reason: str) -> bool:
        return any((event[1], event[3]) == (name, reason) for event in self.events())

    def volume_name(self, uid: str) -> str:
        """Returns the name that the provisioner must give to the PV for the PVC with this UID."""
        length = self._provisioner_flags.get("--volume-name-uuid-length")
        prefix = self._provisioner_flags.get("--volume-name-prefix", "pvc")
        return f"{prefix}-{uid.replace('-', '')[: int(length)] if length else uid}"
