"""Helpers for the test_*.py files, which create, write and read volumes on a simulated node."""

import os
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier
from typing import Any

from disks import linux
from disks.client import CallError, Snapshot, Volume, code
from disks.host import ROOT, Host
from disks.linux import MIB
from disks.waiting import soon


class Node(Host):
    def shell(self, script: str) -> str:
        """Runs a shell script in `ROOT`, the directory that acts as `/` of the simulated node."""
        return linux.run("sh", "-ec", f"cd {ROOT}; {script}")

    def unmount(self, at: str) -> None:
        linux.unmount(ROOT / at)

    def create(self, pool: str = "default", **fields: Any) -> Volume:
        return self.client.create(self.volume(pool, **fields))

    def take_snapshot(self, volume: Volume) -> Snapshot:
        return self.client.create_snapshot(self.snapshot(), volume)

    def write(self, volume: Volume, text: str) -> Volume:
        """Mounts the volume, writes `text` to a file, and unmounts the volume, as a short-lived pod would."""
        self.client.mount(volume).write_text(text)
        self.client.unmount(volume)
        return volume

    def run_pod(self, volume: Volume, text: str) -> Volume:
        """Mounts the volume, writes and syncs `text`, and leaves the volume mounted, as a running pod would."""
        file = self.client.mount(volume)
        file.write_text(text)
        linux.sync(file)
        return volume

    def filled_volume(self, text: str) -> Volume:
        """Creates a volume with 40 MiB of data, and writes `text` to it."""
        volume = self.create(size=64 * MIB)
        overwrite(self.client.mount(volume).with_name("large"), 40 * MIB)
        return self.write(volume, text)

    def refusal(self, volume: Volume) -> str:
        """Tries to mount the volume, and returns the driver's error message, or an empty string on success."""
        try:
            self.client.mount(volume)
        except CallError as error:
            return str(error)
        return ""

    def read(self, volume: Volume) -> str:
        text = self.client.mount(volume).read_text()
        self.client.unmount(volume)
        return text

    def wait_for(self, pool: str, *states: str) -> None:
        assert soon(lambda: self.states().get(pool) in states), f"expected {pool} to be {states}, got {self.states()}"

    def wait_until_all_are_ready(self) -> None:
        assert soon(lambda: self.states() == dict.fromkeys(self.pools, "ready")), self.states()

    def assert_is_unavailable(self, volume: Volume) -> None:
        """Asserts that both mounting and deleting the volume fail with UNAVAILABLE."""
        assert [code(self.client.mount, volume), code(self.client.delete, volume)] == ["UNAVAILABLE"] * 2

    def gauge(self, name: str, pool: str) -> int:
        [value] = re.findall(rf'^csi_loop_pool_{name}\{{pool="{pool}"\}} (\d+)', self.metrics(), re.MULTILINE)
        return int(value)


def overwrite(path: Path, size: int) -> None:
    """Writes `size` bytes of random data, in whole MiB, to the start of a file or device, and syncs them."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
        file.writelines([os.urandom(16) * (MIB // 16)] * (size // MIB))
        file.flush()
        os.fsync(file.fileno())


def together(call: Callable[[Any], object], arguments: list[Any]) -> list[str]:
    """Runs `call` concurrently for each argument, retries after ABORTED, and returns the gRPC codes."""
    barrier = Barrier(len(arguments))

    def one(argument: object) -> str:
        codes: list[str] = []
        barrier.wait()
        soon(lambda: codes.append(code(call, argument)) or codes[-1] != "ABORTED")
        return codes[-1]

    with ThreadPoolExecutor(len(arguments)) as threads:
        return list(threads.map(one, arguments))
