"""Chooses the pools of a seed and their disks, and keeps track of what is mounted where."""

import os
from dataclasses import dataclass
from pathlib import Path
from random import Random

from disks import linux
from disks.disk import Disk
from disks.host import KEEP_FREE, ROOT, Host
from disks.linux import MIB
from disks.model import Storage

# XFS needs 300 MiB. A ballast file takes most of each disk, so that few writes fill the rest.
DISK_SIZE = 512 * MIB
BALLAST, FOREIGN_FILE = "ballast", "foreign"


@dataclass(eq=False)
class Place:
    """A directory of the node that is, or can become, the mount point of a disk with pools."""

    at: str
    # The path of each pool below `at`
    pools: dict[str, str]
    # What belongs here
    storage: Storage
    # What is mounted here now
    mounted: Storage | None = None
    # A blank disk is a valid pool, but the test would lose sight of new volumes on it.
    has_blank_disk: bool = False

    def mount(self, storage: Storage | None) -> None:
        """Replaces the mount. Pods keep the old disk in use."""
        if self.mounted:
            linux.unmount(ROOT / self.at)
        if storage:
            storage.disk.mount(ROOT / self.at, storage.directory)
        self.mounted, self.has_blank_disk = storage, False


class Layout:
    def __init__(self, log: Path, random: Random, fs: str, has_fstab: bool) -> None:
        self.has_fstab = has_fstab
        self.fs, self.space = fs, random.choice([64, 96, 160]) * MIB
        names = ["default", "fast", "slow"][: random.choice([1, 1, 2, 2, 3])]
        kinds = ["root", "root", "disk", "disk", "directory", "bind", "shared"]
        kinds = random.choice([kinds, kinds, [random.choice(kinds)]])
        self.kinds = {name: random.choice(kinds) for name in names}
        self.host = Host(log, {}, fs, DISK_SIZE)
        self.places: list[Place] = []
        # The disks on which foreign files or thin volumes may have taken space that the driver had reserved
        self.overcommitted: set[Disk] = set()

    def build(self) -> None:
        root = self.host.root_disk
        root.occupy(BALLAST, self.space + root.size() * KEEP_FREE // 100)
        points: dict[str, dict[str, str]] = {}
        for name, kind in self.kinds.items():
            at = {"root": f"var/lib/{name}", "bind": f"srv/{name}", "shared": "mnt/shared"}.get(kind, f"mnt/{name}")
            path = {"directory": "loop", "shared": name}.get(kind, "")
            points.setdefault(at, {})[name] = path
            self.host.pools[name] = os.path.normpath(f"{at}/{path}")
        for at, pools in points.items():
            kind = self.kinds[next(iter(pools))]
            disk = root if kind == "root" else self.new_disk()
            storage = Storage(disk, {"root": at, "bind": "k8s"}.get(kind, ""), dict.fromkeys(pools.values(), 0))
            self.places.append(Place(at, pools, storage))
            (ROOT / at).mkdir(parents=True)
            if kind != "root":
                self.places[-1].mount(storage)
                if self.has_fstab:
                    self.host.add_to_fstab(at, self.fs)
            for name, path in pools.items():
                # A named pool that is not a mount point needs this directory.
                if path or kind == "root":
                    (ROOT / at / path / ("" if name == "default" else "volumes")).mkdir(parents=True, exist_ok=True)
        for disk in self.host.disks:
            linux.sync(disk.path)

    def new_disk(self) -> Disk:
        disk = self.host.add_disk(fs=self.fs, size=DISK_SIZE)
        disk.occupy(BALLAST, self.space)
        return disk

    def place_of(self, pool: str) -> Place:
        return next(place for place in self.places if pool in place.pools)

    def removable(self) -> list[Place]:
        return [place for place in self.places if place.storage.disk is not self.host.root_disk]

    def make_space(self, disk: Disk, least: int = 24 * MIB) -> None:
        """Deletes foreign files, as the operator of a full disk does."""
        (disk.path / FOREIGN_FILE).unlink(missing_ok=True)
        linux.sync(disk.path)
        if disk.free() < least:
            os.truncate(disk.path / BALLAST, max(0, (disk.path / BALLAST).stat().st_size - least))
            linux.sync(disk.path)
