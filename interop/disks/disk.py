"""Simulates a node's disk with a loop device that is backed by a file in memory."""

import itertools
import mmap
import os
import re
from contextlib import suppress
from pathlib import Path

from disks import linux
from disks.linux import GIB, MIB
from disks.waiting import soon

FILE_SYSTEMS = ("ext4", "xfs", "btrfs")
MKFS_OPTIONS = {
    "ext4": ["-b4096", "-m0", "-Enodiscard,lazy_journal_init=1"],
    "xfs": ["-K", "-mreflink=1"],
    "btrfs": ["-K"],
}
NUMBERS = itertools.count(1)


class Disk:
    """A simulated disk with a file system.

    The disk has its own mount at `path`, so the test can access its files even if the node has not mounted it.
    """

    def __init__(self, fs: str, size: int, storage: Path = Path("/dev/shm")) -> None:
        self.fs, self.name = fs, f"disk-{next(NUMBERS)}"
        self.path = Path("/run/disks", self.name)
        self.is_dead = False
        # O_TMPFILE creates the backing file without a name, so a killed test cannot leave the file behind.
        self.file = os.open(storage, os.O_TMPFILE | os.O_RDWR, 0o600)
        os.ftruncate(self.file, size)
        linux.run(f"mkfs.{fs}", "-q", *MKFS_OPTIONS[fs], f"/proc/{os.getpid()}/fd/{self.file}")
        self.path.mkdir(parents=True)
        self.plug_in()

    def plug_in(self) -> None:
        self.device, self.descriptor = linux.attach(self.file)
        self.is_dead = False
        # Disable ext4's background initialization of inode tables, because tests would count it as the driver's I/O.
        linux.mount(self.device, self.path, self.fs, options="noinit_itable" if self.fs == "ext4" else "")

    def save_blocks(self) -> Path:
        """Copies the disk's current content to a file, as a VM snapshot does, and returns the file's path."""
        saved = Path(f"/run/blocks-{next(NUMBERS)}")
        linux.run("cp", f"/proc/{os.getpid()}/fd/{self.file}", saved)
        return saved

    def roll_back(self, saved: Path) -> None:
        """Restores the disk's content from a file that `save_blocks` has written.

        The node must unmount the disk first.
        """
        self._unmount()
        assert soon(lambda: not linux.is_in_use(self.device))
        os.close(self.descriptor)
        linux.run("cp", saved, f"/proc/{os.getpid()}/fd/{self.file}")
        self.plug_in()

    def reconnect(self) -> bool:
        """Simulates unplugging the disk and plugging it in again. Returns false if the old device stays in use."""
        self._unmount()
        if not soon(lambda: not linux.is_in_use(self.device)):
            return False
        os.close(self.descriptor)
        self.plug_in()
        return True

    def mount(self, at: Path, directory: str = "") -> None:
        """Bind-mounts the disk's root directory, or its subdirectory `directory`, at the path `at`."""
        at.mkdir(parents=True, exist_ok=True)
        (self.path / directory).mkdir(parents=True, exist_ok=True)
        linux.mount(self.path / directory, at, flags=linux.MS_BIND)

    def die(self, *, silently: bool = False) -> None:
        """Simulates a disk failure. Unsynced data is lost, and all reads and writes fail until `reconnect` is called.

        On ext4, this method also shuts down the file system, as the kernel does when a disk is unplugged. Otherwise,
        ext4 could retry a failed write forever. `silently=True` skips the shutdown.
        """
        if self.is_dead:
            return
        self.is_dead = True
        directory = os.open(self.path, os.O_RDONLY)
        try:
            linux.break_device(self.descriptor)
            if self.fs == "ext4" and not silently:
                linux.shut_down(directory)
        finally:
            os.close(directory)

    def damage(self, file: Path) -> None:
        """Simulates bad sectors, from the last written block of a file to the end of the disk."""
        linux.sync(self.path)
        extents = [line for line in linux.run("filefrag", "-v", "-b4096", file).splitlines() if "unwritten" not in line]
        last_blocks = re.findall(r"^ *\d+:.*?:.*?\.\. *(\d+):", "\n".join(extents), re.MULTILINE)
        linux.break_device(self.descriptor, max(map(int, last_blocks)) * 4096)
        with file.open("rb") as opened:
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def grow(self, size: int) -> None:
        """Grows the device, but not its file system."""
        os.ftruncate(self.file, size)
        linux.run("losetup", "--set-capacity", self.device)

    def size(self) -> int:
        status = os.statvfs(self.path)
        return status.f_blocks * status.f_frsize

    def free(self) -> int:
        status = os.statvfs(self.path)
        return status.f_bavail * status.f_frsize

    def occupy(self, name: str, leave: int) -> None:
        """Fills the disk with the file `name`, until only `leave` bytes are free or an allocation fails."""
        with (self.path / name).open("ab") as file:
            # Leave the first 1 MiB unallocated, so that `cp` treats the file as sparse. When a test copies the disk's
            # files, `cp` then skips this file's empty blocks instead of copying them.
            file.truncate(max(file.tell(), MIB))
            for step in (64 * MIB, 4 * MIB, MIB // 4, 4096):
                with suppress(OSError):
                    while self.free() - step >= leave:
                        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, step)
                        # Sync, because Btrfs reports the new amount of free space only after it has written its pending
                        # changes.
                        linux.sync(self.path)

    def requests(self) -> tuple[int, int]:
        """Returns how many read requests and how many write requests the block device has completed."""
        fields = Path("/sys/block", self.device.name, "stat").read_text().split()
        return int(fields[0]), int(fields[4])

    def close(self) -> None:
        self._unmount()
        os.close(self.descriptor)
        os.close(self.file)

    def _unmount(self) -> None:
        if linux.mounts_below(self.path):
            linux.unmount(self.path)


class ThinDisk(Disk):
    """A disk on storage that can run full, as a thin LVM volume can. Writes of new data then fail in the background."""

    def __init__(self, fs: str, size: int) -> None:
        self.storage = Path(f"/run/storage-{next(NUMBERS)}")
        self.storage.mkdir()
        linux.mount("tmpfs", self.storage, "tmpfs")
        super().__init__(fs, size, self.storage)
        os.posix_fallocate(self.file, 0, size)
        self._release_data_blocks()

    def limit_command(self, free: int) -> str:
        """Returns a shell command that leaves the storage this many free bytes."""
        used = f"$(df --output=used -B1 {self.storage} | tail -1)"
        return f"mount -o remount,size=$(({used} + {free})) {self.storage}"

    def close(self) -> None:
        # XFS retries a failed write of metadata until it succeeds.
        linux.run("sh", "-c", self.limit_command(GIB))
        super().close()
        linux.unmount(self.storage)

    def _release_data_blocks(self) -> None:
        """Frees the storage of all blocks that files can get. A lost journal block would stop the file system."""
        block, filler = os.urandom(4096), self.path / "filler"
        with suppress(OSError), filler.open("wb") as file:
            while True:
                file.write(block * 256)
        linux.sync(self.path)
        filler.unlink()
        linux.sync(self.path)
        with mmap.mmap(self.file, 0) as blocks:
            for offset in range(0, len(blocks), len(block)):
                if blocks[offset : offset + len(block)] == block:
                    blocks.madvise(mmap.MADV_REMOVE, offset, len(block))
