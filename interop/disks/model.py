"""What the randomized test knows: the images that must exist, the data that they may hold, and the invariants."""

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

# The number of a MiB, and whether this is its scattered pages or the rest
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
        # The clock is that of the driver's log.
        self.lines.append(f"{datetime.now(UTC).time().isoformat('milliseconds')} {event}")

    def violate(self, invariant: str, details: str) -> None:
        """Ends the seed, unless the invariant is turned off."""
        self.add(f"VIOLATION of {invariant}: {details}")
        if invariant not in self.ignored:
            raise Violation(invariant, details)


class Content:
    """The versions that each part of a pod's data may have. Version 0 is zeros."""

    def __init__(self) -> None:
        self.versions: Versions = {}

    def allow(self, parts: Collection[Part], version: int) -> None:
        """A write has begun."""
        for part in parts:
            self.versions[part] = self.versions.get(part, frozenset([0])) | {version}

    def require(self, parts: Collection[Part], version: int) -> None:
        """A write is synced."""
        self.versions.update(dict.fromkeys(parts, frozenset([version])))

    def allow_older(self, older: Versions) -> None:
        """The operator has accepted a copy with these versions."""
        self.versions = {part: now | older.get(part, {0}) for part, now in self.versions.items()}

    def difference(self, path: Path) -> str | None:
        """Describes the first data in a file or device that the model does not allow."""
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
                    if wrong := _wrong(found[start:end], index, versions) or _wrong(around, index, rest):
                        return wrong
        return None


@dataclass(eq=False)
class Storage:
    """The directories of one or more pools, which move together from disk to disk."""

    disk: Disk
    directory: str
    # Counts the acknowledged changes in each pool, by its path below `directory`.
    changes: dict[str, int]
    # After `cp`, unwritten parts of thick volumes are holes.
    is_copy: bool = False

    def path(self) -> Path:
        return self.disk.path / self.directory


@dataclass(eq=False)
class Image:
    """A volume or snapshot, from the first call that creates it until a call has deleted it."""

    object: Volume | Snapshot
    # For a snapshot, the volume as it was then
    volume: Volume
    storage: Storage
    pool_path: str
    content: Content = field(default_factory=Content)
    # The size that a clone needs; an expansion that has failed may have grown the image.
    largest_size: int = 0
    exists: bool = False
    # The same for all images that were copied from each other
    family: UUID = field(default_factory=uuid4)
    # The clones, restores and snapshots that are being made from this image
    copies: list["Image"] = field(default_factory=list)
    # From the first NodeStageVolume until NodeUnstageVolume has succeeded
    is_staged: bool = False
    has_pod: bool = False
    # After an I/O error, only a new mount helps.
    is_broken: bool = False
    # Whether writes have needed new blocks since the volume was staged, as they do after a snapshot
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
    """The offsets of the scattered pages in a MiB."""
    return range(index * MIB + index * 7 * PAGE % PAGE_DISTANCE, (index + 1) * MIB, PAGE_DISTANCE)


def _wrong(found: bytes, index: int, versions: frozenset[int]) -> str | None:
    if any(found == pattern(version, index, len(found)) for version in versions):
        return None
    # An interrupted write leaves a mix.
    allowed = {pattern(version, index, SECTOR) for version in versions}
    for start in range(0, len(found), SECTOR):
        if found[start : start + SECTOR] not in allowed:
            return f"expected version {sorted(versions)} in MiB {index}, got {struct.unpack_from('Q', found, start)[0]}"
    return None
