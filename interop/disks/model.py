"""The randomized test's expected state: which volumes and snapshots exist, their allowed data, and the invariants."""

import struct
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from uuid import UUID, uuid4

from disks.client import Snapshot, Volume
from disks.disk import Disk
from disks.linux import MIB

INVARIANTS = {
    "data": "synced data is never lost or replaced by older data",
    "placement": "each image is on the disk that the node has mounted for its pool",
    "space": "a write to a thick volume never fails for lack of space",
    "keep-free": "volumes leave keepFree percent of the kubelet's disk free",
    "existence": "an existing volume or snapshot is never reported as deleted",
    "leaks": "no file, loop device or mount outlives its volume or pod",
    "capacity": "GetCapacity reports the space that is left, and a PVC of that size is created",
    "size": "a pod gets the size of its PVC",
    "recovery": "pools and calls recover without help when the cause of a fault is gone",
    "advice": "a refusal names a step, and that step resolves it",
}
SECTOR, PAGE, PAGE_DISTANCE = 512, 4096, 128 << 10

# Identifies a part of a volume's data, as (chunk index, is_page). The test divides a volume into chunks of 1 MiB. Some
# writes replace whole chunks. Other writes imitate a database, and change only eight 4 KiB pages in each chunk. So each
# chunk has two parts, which can hold data from different writes. For example:
#   (3, True) means the eight pages of chunk 3. `pages(3)` returns their offsets.
#   (3, False) means all other bytes of chunk 3.
Part = tuple[int, bool]
Versions = dict[Part, frozenset[int]]


class Violation(Exception):
    def __init__(self, invariant: str, details: str) -> None:
        super().__init__(details)
        self.invariant = invariant


class History:
    def __init__(self, ignored: Collection[str]) -> None:
        self.ignored, self.start = ignored, time.monotonic()
        self.lines: list[str] = []

    def add(self, event: str) -> None:
        # Use UTC, so that the timestamps match the driver's log.
        self.lines.append(f"{datetime.now(UTC).time().isoformat('milliseconds')} {event}")

    def violate(self, invariant: str, details: str) -> None:
        """Logs the violation of an invariant, and raises `Violation` unless `--without` has disabled the invariant."""
        self.add(f"VIOLATION of {invariant}: {details}")
        if invariant not in self.ignored:
            raise Violation(invariant, details)


class Content:
    """Tracks which data the test expects in each part of a volume.

    Each write has a unique version number, which determines the written bytes. Version 0 means unwritten zeros.
    """

    def __init__(self) -> None:
        self.versions: Versions = {}

    def allow(self, parts: Collection[Part], version: int) -> None:
        """Records that a write has begun, so these parts may contain either their old data or the new `version`."""
        for part in parts:
            self.versions[part] = self.versions.get(part, frozenset([0])) | {version}

    def require(self, parts: Collection[Part], version: int) -> None:
        """Records that a write has been synced, so these parts must contain `version`."""
        self.versions.update(dict.fromkeys(parts, frozenset([version])))

    def allow_older(self, older: Versions) -> None:
        """Records that each part may also contain the data that it had earlier. `older` describes that earlier data.

        Call this method after the administrator has told the driver to use an outdated copy of a disk.
        """
        self.versions = {part: now | older.get(part, {0}) for part, now in self.versions.items()}

    def difference(self, path: Path) -> str | None:
        """Describes the first unexpected data in a file or device. Returns None if all data is as expected."""
        if not path.exists():
            return None if all(0 in versions for versions in self.versions.values()) else "the pod's file is gone"
        with path.open("rb") as file:
            for index in sorted({index for index, _ in self.versions}):
                versions, rest = (self.versions.get((index, is_page), frozenset([0])) for is_page in (True, False))
                file.seek(index * MIB)
                found = file.read(MIB)
                if len(found) < MIB and path.is_block_device() and 0 not in versions:
                    return f"the device ends in MiB {index}"
                found = found.ljust(MIB, b"\0")
                for page in pages(index):
                    start, end = page % MIB, page % MIB + PAGE
                    block = start - start % PAGE_DISTANCE
                    around = found[block:start] + found[end : block + PAGE_DISTANCE]
                    if wrong := _describe_mismatch(found[start:end], index, versions) or _describe_mismatch(
                        around, index, rest
                    ):
                        return wrong
        return None


@dataclass(eq=False)
class Storage:
    """The disk and directory that hold one or more pools. These pools always move to another disk together."""

    disk: Disk
    directory: str
    # The number of successful creations, deletions and writes in each pool. The test compares these numbers to find out
    # whether a copy of the disk is outdated. The key is the pool's path, relative to `directory`.
    changes: dict[str, int]
    # Whether the simulated administrator has copied image files to this disk. A copy can be a sparse file. Then even a
    # thick (preallocated) volume needs free disk space for its writes.
    is_copy: bool = False

    def path(self) -> Path:
        return self.disk.path / self.directory


@dataclass(eq=False)
class Image:
    """The expected state of a volume or snapshot. The driver stores each of them in a file, called an image.

    The test tracks this state from the first create call until the volume or snapshot is deleted.
    """

    object: Volume | Snapshot
    # The volume's settings, such as its size. For a snapshot, these are the settings that its source volume had when
    # the snapshot was requested.
    volume: Volume
    storage: Storage
    pool_path: str
    content: Content = field(default_factory=Content)
    # The largest size that the test has requested for this volume. Failed expansions count too, because they may still
    # have grown the volume. The test requests at least this size for a clone, which must not be smaller than its
    # source.
    largest_size: int = 0
    exists: bool = False
    # The ID of a group of images that can share disk blocks: a volume and its clones, snapshots and restores
    family: UUID = field(default_factory=uuid4)
    # The clones, restores and snapshots that are being made from this image
    copies: list[Image] = field(default_factory=list)
    # Whether the volume is possibly staged. True from the first NodeStageVolume attempt until NodeUnstageVolume
    # succeeds.
    is_staged: bool = False
    has_pod: bool = False
    # Whether the pod has had an I/O error, so that the volume must be unmounted before it is used again
    is_broken: bool = False
    # Whether writes to this volume may need free disk space, and so may fail on a full disk. For example, overwriting a
    # block that is shared with a snapshot needs a new block. Stays true until the volume is unstaged.
    needs_blocks: bool = False

    @property
    def name(self) -> str:
        return self.object.name

    def is_volume(self) -> bool:
        return isinstance(self.object, Volume)

    def file(self) -> Path:
        return (
            self.storage.path() / self.pool_path / ("volumes" if self.is_volume() else "snapshots") / f"{self.name}.img"
        )

    def count_change(self) -> None:
        self.storage.changes[self.pool_path] += 1


def pattern(version: int, index: int, length: int = MIB) -> bytes:
    return struct.pack("QQ", version, index) * (length // 16) if version else bytes(length)


def pages(index: int) -> range:
    """Returns the offsets of the eight 4 KiB pages that a database-like write changes in one 1 MiB chunk.

    `index` is the chunk's number. The offsets are in bytes from the start of the pod's file or device.
    """
    return range(index * MIB + index * 7 * PAGE % PAGE_DISTANCE, (index + 1) * MIB, PAGE_DISTANCE)


def _describe_mismatch(found: bytes, index: int, versions: frozenset[int]) -> str | None:
    if any(found == pattern(version, index, len(found)) for version in versions):
        return None
    # Check each sector separately, because an interrupted write leaves a mix of old and new sectors.
    allowed = {pattern(version, index, SECTOR) for version in versions}
    for start in range(0, len(found), SECTOR):
        if found[start : start + SECTOR] not in allowed:
            return f"expected version {sorted(versions)} in MiB {index}, got {struct.unpack_from('Q', found, start)[0]}"
    return None
