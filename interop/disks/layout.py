"""Chooses the storage pools of a seed and their disks, and tracks which disk is mounted at each mount point."""

import os
from dataclasses import dataclass
from pathlib import Path
from random import Random

from disks import linux
from disks.disk import Disk
from disks.host import KEEP_FREE, ROOT, Host
from disks.linux import MIB
from disks.model import Storage

# The size of each simulated disk. It cannot be much smaller, because XFS needs at least 300 MiB. To test full disks
# quickly, the test occupies most of this space with a filler file.
DISK_SIZE = 512 * MIB
BALLAST, FOREIGN_FILE = "ballast", "foreign"


@dataclass(eq=False)
class PoolMount:
    """A directory of the node that contains pools. The test can mount different disks at this directory."""

    at: str
    # Maps each pool's name to its directory, relative to the mount point.
    pools: dict[str, str]
    # The disk and directory that should be mounted here, because they hold the pools' latest data. During a fault,
    # `mounted` can differ from this value.
    storage: Storage
    # The disk and directory that are actually mounted here, or None if nothing is mounted
    mounted: Storage | None = None
    # Whether an empty disk is mounted here instead of the pools' disk. While this is true, the test creates no volumes
    # in these pools.
    has_blank_disk: bool = False

    def mount(self, storage: Storage | None) -> None:
        """Unmounts the current disk, and mounts `storage` unless it is None. Running pods keep using the old disk."""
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
        self.pool_mounts: list[PoolMount] = []
        # The disks that may become full, because they hold thin volumes or files that the driver did not create. Both
        # can use up the free space that the driver has reserved for other volumes.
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
            self.pool_mounts.append(PoolMount(at, pools, storage))
            (ROOT / at).mkdir(parents=True)
            if kind != "root":
                self.pool_mounts[-1].mount(storage)
                if self.has_fstab:
                    self.host.add_to_fstab(at, self.fs)
            for name, path in pools.items():
                is_mount_point = kind != "root" and not path
                # Create the pool's directory, as an administrator would. The driver ignores a pool other than `default`
                # unless its directory is a mount point or has the subdirectory `volumes`.
                if not is_mount_point:
                    (ROOT / at / path / ("" if name == "default" else "volumes")).mkdir(parents=True, exist_ok=True)
        for disk in self.host.disks:
            linux.sync(disk.path)

    def new_disk(self) -> Disk:
        disk = self.host.add_disk(fs=self.fs, size=DISK_SIZE)
        disk.occupy(BALLAST, self.space)
        return disk

    def mount_of(self, pool: str) -> PoolMount:
        return next(pool_mount for pool_mount in self.pool_mounts if pool in pool_mount.pools)

    def removable(self) -> list[PoolMount]:
        return [pool_mount for pool_mount in self.pool_mounts if pool_mount.storage.disk is not self.host.root_disk]

    def make_space(self, disk: Disk, least: int = 24 * MIB) -> None:
        """Frees space on a disk by deleting or shrinking the files with which the test has filled the disk."""
        (disk.path / FOREIGN_FILE).unlink(missing_ok=True)
        linux.sync(disk.path)
        if disk.free() < least:
            os.truncate(disk.path / BALLAST, max(0, (disk.path / BALLAST).stat().st_size - least))
            linux.sync(disk.path)
