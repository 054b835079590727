"""Generates random concurrent operations on volumes, and retries them as Kubernetes does.

Mounted ext4 volumes are expanded only if the test runs with CAP_SYS_RESOURCE.
"""

import itertools
import os
import time
from collections.abc import Callable, Iterable
from concurrent import futures
from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random
from uuid import UUID

from disks import linux
from disks.client import CallError, Snapshot, Volume
from disks.layout import Layout
from disks.linux import MIB
from disks.model import PAGE, History, Image, pages, pattern
from disks.waiting import TIME_FACTOR

MAX_IMAGES = 24


@dataclass
class Task:
    """An operation on a volume or snapshot, which is retried until it succeeds or fails with a final error."""

    name: str
    attempt: Callable[[], object]
    future: futures.Future[bool] | None = None
    last_error: str = ""


class Workload:
    def __init__(self, layout: Layout, history: History, random: Random) -> None:
        self.layout, self.history, self.random = layout, history, random
        self.host, self.client = layout.host, layout.host.client
        self.images: list[Image] = []
        self.deleted: set[str] = set()
        # The images whose files the simulated administrator is moving or restoring. The workload does not delete these
        # images, and ListVolumes and ListSnapshots are allowed to omit them.
        self.under_maintenance: set[Image] = set()
        # The values of `Image.family` for which the administrator has moved an image to another pool or disk
        self.moved_families: set[UUID] = set()
        self.tasks: dict[Image, Task] = {}
        self.threads = futures.ThreadPoolExecutor(2 * MAX_IMAGES)
        self.versions = itertools.count(1)
        # Choose how often this run uses each kind of volume and operation. For example, a `thin_share` of 0.2 makes
        # about 20% of the new volumes thin.
        self.thin_share = random.choice([0, 0, 0.2, 0.6])
        self.raw_share = random.choice([0.2, 0.5, 0.9])
        self.copy_share = random.choice([0.2, 0.6, 0.9])
        self.option_share = random.choice([0, 0, 0.5])
        self.bursts = random.choice([[1, 2], [0, 1, 2, 4], [0, 1, 1, 10]])
        self.delete_weight = random.choice([1, 2, 4])
        self.scatter_share = random.choice([0, 0.5, 1])

    # Methods that choose, start and wait for a batch of concurrent operations

    def choose(self) -> None:
        """Queues random operations that Kubernetes could send concurrently. `launch` starts them."""
        pick = self.random
        sources = [image for image in self.existing() if self._task_name(image) != "expand"]
        sources = pick.sample(sources, min(len(sources), pick.randint(1, 2)))
        pools = [
            pool for pool_mount in self.layout.pool_mounts if not pool_mount.has_blank_disk for pool in pool_mount.pools
        ]
        count = min(pick.choice(self.bursts) if self.images else 2, MAX_IMAGES - len(self.images))
        for _ in range(count if pools else 0):
            source = pick.choice(sources) if sources and pick.random() < self.copy_share else None
            if source and source.is_volume() and pick.random() < 0.4:
                self.snapshot(source)
            else:
                near = [source.volume.pool] * 3 if source and source.volume.pool in pools else []
                self.create(self._new_volume(pick.choice(pools + near), source), source)
        for image in self.existing():
            if image not in self.tasks and (operation := pick.choice(self._operations(image))):
                operation(image)

    def launch(self) -> None:
        for image, task in self.tasks.items():
            task.future = task.future or self.threads.submit(self._retry, image, task)

    def collect(self, seconds: float) -> bool:
        """Waits up to `seconds` for the running operations, and returns whether all have returned.

        A timeout can be normal. For example, a write blocks while its volume is frozen for a snapshot.
        """
        _, running = futures.wait([task.future for task in self.tasks.values() if task.future], seconds * TIME_FACTOR)
        for image, task in list(self.tasks.items()):
            if task.future and task.future not in running:
                is_final, task.future = task.future.result(), None
                if is_final:
                    del self.tasks[image]
        self.images = [image for image in self.images if image.exists or image in self.tasks]
        return not running

    def lose_pods(self) -> None:
        """Records that a reboot has terminated all pods, and drops their pending writes and expansions."""
        for image in self.images:
            image.has_pod = image.is_broken = False
            if self._task_name(image) in ("write", "expand"):
                del self.tasks[image]

    def existing(self) -> list[Image]:
        return [image for image in self.images if image.exists and self._task_name(image) != "delete"]

    def volumes(self) -> list[Image]:
        return [image for image in self.existing() if image.is_volume()]

    def describe(self, images: Iterable[Image]) -> str:
        tasks = {image.name: self.tasks[image] for image in images if image in self.tasks}
        return "; ".join(f"{task.name} {name}: {task.last_error or 'no answer'}" for name, task in tasks.items())

    # Methods that queue one operation. An operation counts as done only after the driver has returned OK.

    def create(self, volume: Volume, source: Image | None = None) -> Image:
        pool_mount = self.layout.mount_of(volume.pool)
        image = Image(volume, volume, pool_mount.storage, pool_mount.pools[volume.pool], largest_size=volume.size)
        kind = f"{volume.size // MIB} MiB, {volume.fs or 'raw'}, {'thin' if volume.thin else 'thick'}"
        self._add(image, source, f"{kind}, in {volume.pool}", lambda: self.client.create(volume))
        return image

    def snapshot(self, source: Image) -> None:
        snapshot = self.host.snapshot()
        image = Image(snapshot, replace(source.volume), source.storage, source.pool_path)
        image.largest_size = source.largest_size
        self._add(image, source, "snapshot", lambda: self.client.create_snapshot(snapshot, source.volume))

    def delete(self, image: Image) -> None:
        def attempt() -> None:
            self.client.delete(image.object)
            image.exists = False
            image.count_change()
            self.deleted.add(image.name)

        self.tasks[image] = Task("delete", attempt)

    def mount(self, image: Image) -> None:
        """Queues the start of a pod, which mounts the volume and checks the volume's data and size."""

        def attempt() -> None:
            image.is_staged = True
            self._record_block_needs(image)
            path = self.client.mount(image.volume)
            try:
                if difference := image.content.difference(path):
                    self.history.violate("data", f"{image.name}: {difference}")
                self._check_size(image)
                image.has_pod = True
            except OSError as error:
                image.is_broken = True
                self.history.add(f"read {image.name}: {error.strerror}")
                if not self._may_fail(image):
                    self.history.violate("data", f"{image.name} cannot be read: {error.strerror}")

        self.tasks[image] = Task("mount", attempt)

    def unmount(self, image: Image) -> None:
        def attempt() -> None:
            image.has_pod = False
            self.client.unmount(image.volume)
            image.is_staged = image.is_broken = image.needs_blocks = False

        self.tasks[image] = Task("unmount", attempt)

    def write(self, image: Image, share: float | None = None) -> None:
        version, share = next(self.versions), share or self.random.choice([0.1, 0.5, 1, 1])
        is_scattered = self.random.random() < self.scatter_share

        def attempt() -> None:
            self._record_block_needs(image)
            try:
                chunks = range(max(1, int(_writable_mib(image.volume, self._size(image)) * share)))
                parts = list(itertools.product(chunks, [True] if is_scattered else [True, False]))
                for target in [image, *image.copies]:
                    target.content.allow(parts, version)
                descriptor = os.open(self.client.data_path(image.volume), os.O_WRONLY | os.O_CREAT)
                with open(descriptor, "wb") as file:
                    for index in chunks:
                        for offset in pages(index) if is_scattered else [index * MIB]:
                            file.seek(offset)
                            file.write(pattern(version, index, PAGE if is_scattered else MIB))
                    file.flush()
                    os.fsync(descriptor)
            except OSError as error:
                image.is_broken = True
                self.history.add(f"write {image.name}, version {version}: {error.strerror}")
                if not self._may_fail(image):
                    free = image.storage.disk.free() // MIB
                    self.history.violate("space", f"{image.name}: {error.strerror}, with {free} MiB free on the disk")
                return
            image.content.require(parts, version)
            image.count_change()
            extent = f"{'pages of ' if is_scattered else ''}{len(chunks)} MiB"
            self.history.add(f"write {image.name}: version {version} is synced in {extent}")

        self.tasks[image] = Task("write", attempt)

    def expand(self, image: Image) -> None:
        size = image.largest_size = image.largest_size + self.random.choice([4, 8, 32]) * MIB

        def attempt() -> None:
            try:
                self.client.expand(image.volume, size)
            except CallError as error:
                # Give up after FAILED_PRECONDITION, because the kubelet also does not retry that error until the next
                # pod starts. Raise all other errors, so that the expansion is retried.
                if error.code != "FAILED_PRECONDITION":
                    raise
                self.history.add(f"expand {image.name} is refused: {error}")
            else:
                self._check_size(image)

        self.tasks[image] = Task("expand", attempt)

    def _new_volume(self, pool: str, source: Image | None) -> Volume:
        pick = self.random
        volume = self.host.volume(pool, thin=pick.random() < self.thin_share)
        if source:
            volume.fs, volume.source = source.volume.fs, source.object
            volume.size = source.largest_size + pick.choice([0, 0, 0, 8]) * MIB
        elif pick.random() < self.raw_share:
            volume.fs, volume.size = None, pick.choice([4, 8, 16, 24]) * MIB
        else:
            volume.size = pick.choice([16, 24]) * MIB
        if volume.fs and pick.random() < self.option_share:
            volume.mount_options = (pick.choice(["noatime", "nodiratime"]),)
        return volume

    def _operations(self, image: Image) -> list[Callable[[Image], None] | None]:
        # Do not delete the source of an unfinished clone, restore or snapshot. In Kubernetes, a finalizer
        # prevents that.
        deletes = [] if image.copies or image in self.under_maintenance else [self.delete] * self.delete_weight
        if isinstance(image.object, Snapshot):
            return [None] * 6 + deletes
        if image.is_broken:
            return [self.unmount]
        if image.has_pod:
            can_grow = not image.copies and (not image.volume.fs or linux.can_grow_mounted_ext4())
            return [None, None, self.unmount, self.unmount, *[self.write] * 5, self.expand if can_grow else None]
        return [self.mount, self.mount, self.unmount] if image.is_staged else [None, *[self.mount] * 5, *deletes]

    def _add(self, image: Image, source: Image | None, description: str, call: Callable[[], object]) -> None:
        self.history.add(f"new {image.name}: {description}" + (f", from {source.name}" if source else ""))
        if source:
            # Record that the source is being copied. If a pod writes to the source during the create call, the copy can
            # get either the old or the new data. `write` uses this list to allow both.
            source.copies.append(image)
            image.family = source.family
            image.content.versions = dict(source.content.versions)
            source.needs_blocks |= self.layout.fs != "ext4" and source.storage.disk is image.storage.disk

        def attempt() -> None:
            try:
                call()
                image.exists = True
                image.count_change()
            except CallError as error:
                # Raise the error so that the call is retried, except in two cases where a cluster also gives up:
                # - The pool is full. Kubernetes would reschedule the PVC.
                # - The source is a raw block volume that is in use. The user would cancel the request.
                is_raw_in_use = error.code == "FAILED_PRECONDITION" and "raw block volume in use" in str(error)
                if error.code != "RESOURCE_EXHAUSTED" and not is_raw_in_use:
                    raise
                self.history.add(f"create {image.name} is refused: {error}")
            if source:
                source.copies.remove(image)

        self.images.append(image)
        self.tasks[image] = Task("create", attempt)

    def _retry(self, image: Image, task: Task) -> bool:
        """Attempts a task up to three times.

        Returns true if the task is finished, and false if it needs more retries.
        """
        for pause in (0, 0.05, 0.15):
            time.sleep(pause)
            try:
                task.attempt()
            except (CallError, OSError) as error:
                if str(error) != task.last_error:
                    self.history.add(f"{task.name} {image.name}: {error}")
                task.last_error = str(error)
                if isinstance(error, CallError) and error.code == "NOT_FOUND":
                    self.history.violate("existence", f"{task.name} {image.name}: {error}")
            else:
                if task.name != "write" and (image.exists or task.name == "delete"):
                    self.history.add(f"{task.name} {image.name}: done")
                return True
        return False

    def _task_name(self, image: Image) -> str | None:
        return task.name if (task := self.tasks.get(image)) else None

    def _record_block_needs(self, image: Image) -> None:
        """Records whether writes to this volume need new disk blocks, in which case they may fail on a full disk."""
        if image.volume.thin:
            self.layout.overcommitted.add(image.storage.disk)
        # Ignore an OSError, because the image file can be unreadable, for example on a failed disk.
        with suppress(OSError):
            extents = linux.extents(image.file())
            image.needs_blocks |= bool(extents.shared or (extents.holes and image.storage.is_copy))

    def _may_fail(self, image: Image) -> bool:
        """Returns whether the test accepts an I/O error in this volume.

        The test accepts the error in two cases:
        - The volume's disk has failed.
        - The disk may be full, and writes to the volume need free disk space, for example because the volume is thin.
        """
        disk = image.storage.disk
        return disk.is_dead or (disk in self.layout.overcommitted and (image.volume.thin or image.needs_blocks))

    def _size(self, image: Image) -> int:
        """Returns the size in bytes of the device or file system that the pod sees."""
        target = self.client.target_path(image.volume)
        if image.volume.fs:
            status = os.statvfs(target)
            return status.f_blocks * status.f_frsize
        with target.open("rb") as device:
            return device.seek(0, os.SEEK_END)

    def _check_size(self, image: Image) -> None:
        volume, size = image.volume, self._size(image)
        # The smallest acceptable size. A file system is smaller than its volume, because its metadata takes space.
        least = volume.size * 0.9 - 5 * MIB if volume.fs else volume.size
        if size < least and not self._may_fail(image):
            self.history.violate("size", f"{image.name}: expected {volume.size // MIB} MiB, got {size // MIB} MiB")


def _writable_mib(volume: Volume, size: int) -> int:
    return int(size * 0.95) // MIB - 1 if volume.fs else size // MIB
