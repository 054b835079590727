"""Simulates a node with a root disk, additional disks, and the driver's container. Call `linux.isolate` first."""

import http.client
import itertools
import os
import re
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from disks import container, linux
from disks.client import Client, Snapshot, Volume, code
from disks.container import Version
from disks.disk import Disk
from disks.linux import MIB
from disks.waiting import TIME_FACTOR, soon
from harness.processes import Failure

# The directory that acts as `/` of the simulated node. The node's root disk (its system disk) is mounted here.
ROOT = Path("/run/node")
KUBELET = ROOT / "kubelet"
PLUGIN = KUBELET / "plugins/loop.csi.internal"
FSTAB = Path("/etc/fstab")
HTTP_PORT = 9808
# The chart's default for `keepFree`: the percentage of the kubelet's disk that volumes must leave free
KEEP_FREE = 20


class Host:
    def __init__(self, log: Path, pools: Mapping[str, str], fs: str = "ext4", size: int = 512 * MIB) -> None:
        """Creates a simulated node. `fs` is the file system of its root disk, and `size` is that disk's size in bytes.

        A pool is a directory in which the driver stores volumes. `pools` maps pool names to paths below `ROOT`, for
        example {"slow": "mnt/usb"}. The path of the pool `default` is passed to the Helm chart as `dataDir`.
        """
        self.log, self.pools = log, {"default": "var/lib/loop", **pools}
        self.version = Version.under_test()
        # Further chart values, in the format of `helm --set`
        self.values: list[str] = []
        # Many tests have pools on Btrfs.
        self.allows_unsafe_filesystems = True
        self.client = Client(PLUGIN / "csi.sock", KUBELET)
        self.process: subprocess.Popen[bytes] | None = None
        # A random string that identifies this node's volumes. It is part of each volume's name and image file name. The
        # test uses it to find its own loop devices, because other tests can run on the same machine.
        self.mark = f"{os.environ['DISKS_MARK']}-{os.urandom(2).hex()}-{os.urandom(2).hex()}"
        self.disks: list[Disk] = []
        self._groups: list[int] = []
        self._numbers = itertools.count(1)
        self.root_disk = self.add_disk(fs=fs, size=size)
        self._mount_root()
        Path("/run/fstab").write_text("")
        if FSTAB.exists():
            linux.mount("/run/fstab", FSTAB, flags=linux.MS_BIND)

    def close(self) -> None:
        self.kill()
        self._release_mounts()
        for disk in self.disks:
            disk.close()
        if FSTAB.exists():
            linux.unmount(FSTAB)
        self.client.channel.close()

    # Methods that manage the node's disks

    def add_disk(self, at: str = "", fs: str = "ext4", size: int = 400 * MIB) -> Disk:
        disk = Disk(fs, size)
        self.disks.append(disk)
        if at:
            disk.mount(ROOT / at)
        return disk

    def remove_disk(self, disk: Disk) -> None:
        self.disks.remove(disk)
        disk.close()

    def add_to_fstab(self, at: str, fs: str) -> None:
        with Path("/run/fstab").open("a") as file:
            file.write(f"LABEL={Path(at).name} {ROOT / at} {fs} nofail 0 2\n")

    def reboot(self, *, cut_power: bool = False, end_pods: Callable[[], object] = lambda: None) -> None:
        """Simulates a reboot or a power cut. Afterwards, only the root disk is mounted, and the driver is stopped."""
        if not cut_power:
            self.stop()
        self.kill()
        if cut_power:
            for disk in self.disks:
                disk.die()
        self.thaw()
        end_pods()
        self._release_mounts()
        for disk in self.disks:
            if not disk.reconnect():
                raise Failure(f"{disk.name} is still in use after all processes and mounts have gone")
        self._mount_root()

    def roll_back(self, saved: Mapping[Disk, Path]) -> None:
        """Reboots the node, and restores each disk in `saved` to its saved content, as a VM rollback does."""
        self.reboot()
        self._release_mounts()
        for disk, blocks in saved.items():
            disk.roll_back(blocks)
        self._mount_root()

    def thaw(self) -> None:
        for point in linux.mounts_below(KUBELET):
            linux.thaw(point)

    def loop_devices(self) -> list[str]:
        """Returns the name of the image file behind each loop device of this node's volumes."""
        return sorted(linux.loop_devices(self.mark).values())

    # Methods that control the driver's container

    def start(self, wrapper: Sequence[str] = ()) -> None:
        if not self.try_start(wrapper):
            raise Failure(f"the driver does not start:\n{self.last_log_lines(5)}")

    def try_start(self, wrapper: Sequence[str] = ()) -> bool:
        """Starts the driver, and returns whether it responds to GetPluginInfo in time."""
        values = [f"kubeletDir={KUBELET}", f"dataDir={ROOT / self.pools['default']}", *self.values]
        values += [f"pools.{name}={ROOT / path}" for name, path in self.pools.items() if name != "default"]
        if self.allows_unsafe_filesystems:
            values.append("allowUnsafeFilesystem=true")
        with suppress(OSError):
            (KUBELET / "plugins_registry").mkdir(parents=True, exist_ok=True)
        self.process = container.start(self.version, ",".join(values), self.log, wrapper)
        self._groups.append(self.process.pid)

        def responds() -> bool:
            self.client.reconnect()
            return code(self.client.call, "GetPluginInfo", timeout=5) == "OK"

        return soon(lambda: not self.is_running() or responds()) and self.is_running()

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def stop(self) -> None:
        """Stops the driver's container as the kubelet does: with SIGTERM, and with SIGKILL after a grace period."""
        if self.process:
            self.process.terminate()
            soon(lambda: not self.is_running())
        self.kill()

    def restart(self) -> None:
        self.stop()
        self.start()

    def kill(self, *, children: bool = True) -> None:
        """Kills the driver with SIGKILL.

        If `children` is true, also kills all child processes that this driver or an earlier driver process has started.
        """
        groups, self._groups = (self._groups, []) if children else ([], self._groups)
        for group in groups:
            with suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)
        if self.process:
            self.process.kill()
            if not soon(lambda: not self.is_running(), 5):
                # Thaw the volumes, because even SIGKILL cannot end a thread that is blocked on a frozen file system.
                self.thaw()
            self.process.wait(30 * TIME_FACTOR)
        for group in groups:
            with suppress(ChildProcessError):
                while True:
                    os.waitpid(-group, 0)

    def command(self, *arguments: str, answer: str = "") -> subprocess.CompletedProcess[str]:
        """Runs `csi-driver-loop ARGUMENTS` in the driver's container, as `kubectl exec` does. `answer` is its stdin."""
        assert self.process
        command = ["nsenter", f"--target={self.process.pid}", "--mount", "/driver", *arguments]
        environment = {"PATH": "/usr/sbin:/usr/bin", "NODE_NAME": container.NODE}
        timeout = 60 * TIME_FACTOR
        return subprocess.run(
            command, input=answer, env=environment, capture_output=True, text=True, timeout=timeout, check=False
        )

    def metrics(self) -> str:
        """Returns the driver's Prometheus metrics, or an empty string if the driver does not respond."""
        connection = http.client.HTTPConnection("127.0.0.1", HTTP_PORT, timeout=10 * TIME_FACTOR)
        try:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()
        except (OSError, http.client.HTTPException):
            return ""
        finally:
            connection.close()

    def states(self) -> dict[str, str]:
        return dict(re.findall(r'csi_loop_pool_state\{pool="(.*?)",state="(.*?)"\} 1', self.metrics()))

    def last_log_lines(self, count: int) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-count:])

    # Methods that generate volume and snapshot names in Kubernetes' format, such as `pvc-UID`

    def volume(self, pool: str = "default", **fields: Any) -> Volume:
        return Volume(f"pvc-{self._uid()}", pool, **fields)

    def snapshot(self) -> Snapshot:
        return Snapshot(f"snapshot-{self._uid()}")

    def shorten(self, text: str) -> str:
        """Replaces each generated UID in `text` with its sequence number, which gives short names such as `pvc-7`."""
        return re.sub(f"{self.mark}-0000-0*", "", text)

    def _uid(self) -> str:
        return f"{self.mark}-0000-{next(self._numbers):012}"

    def _mount_root(self) -> None:
        self.root_disk.mount(ROOT)
        linux.mount("none", ROOT, flags=linux.MS_SHARED)

    def _release_mounts(self) -> None:
        self.thaw()
        while linux.mounts_below(ROOT):
            linux.unmount(ROOT)
        linux.detach_all(self.mark)
