"""Compares the driver and its disks with the model, after each round and after the faults have ended.

Foreign files and thin volumes can take any free space. On a disk that has them, `keep-free` does not apply, and
`space` does not apply to volumes that share blocks or that `cp` has made sparse. Recovery may take 30 s.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress

from disks import linux
from disks.client import CallError
from disks.host import KEEP_FREE, KUBELET
from disks.linux import MIB
from disks.model import Image, Violation
from disks.waiting import PATIENCE, soon
from disks.workload import Workload

# What the driver may hold back for the metadata of a file system, besides one percent of the disk
MARGIN = 4 * MIB


class Checks:
    def __init__(self, workload: Workload) -> None:
        self.workload, self.layout, self.history = workload, workload.layout, workload.history
        self.host, self.client = workload.host, workload.client

    def supervise(self) -> None:
        """Starts the container again if it has ended, as the kubelet does."""
        if not self.host.is_running():
            self.history.add("the driver starts" if self.host.try_start() else "the driver does not start")

    def always(self) -> None:
        """Checks what has to hold during faults too."""
        existing = [image for image in self.workload.existing() if image not in self.workload.handled]
        for is_volume, list_ids in ((True, self.client.volume_ids), (False, self.client.snapshot_ids)):
            # An error is the right answer while a disk is missing.
            with suppress(CallError):
                listed = {id.rpartition("/")[2] for id in list_ids()}
                if lost := [it.name for it in existing if it.is_volume() == is_volume and it.name not in listed]:
                    self.history.violate("existence", f"the driver's list lacks {lost}")
        self._eventually("keep-free", self._taken_share, 5)

    def finish_tasks(self, images: Collection[Image] | None = None) -> None:
        """Retries until the tasks of these images, or all tasks, have a final result."""

        def unfinished() -> str:
            self.supervise()
            for disk in list(self.layout.overcommitted):
                if not disk.is_dead and disk.free() < 8 * MIB:
                    self.layout.make_space(disk)
            self.workload.launch()
            self.workload.collect(10)
            return self.workload.describe(self.workload.images if images is None else images)

        self._eventually("recovery", unfinished)

    def end_pods(self, images: Collection[Image]) -> None:
        if not self.workload.collect(PATIENCE):
            running = [image for image, task in self.workload.tasks.items() if task.future]
            raise Violation("recovery", f"operations hang: {self.workload.describe(running)}")
        staged = [image for image in images if image.is_staged]
        for image in staged:
            self.workload.unmount(image)
        self.finish_tasks(staged)

    def recovered(self) -> None:
        """Checks what has to hold soon after all disks are back and have free space."""
        self.finish_tasks()
        self._eventually("recovery", self._pool_faults)
        self.always()
        strained = [it for it in self.workload.volumes() if it.storage.disk in self.layout.overcommitted]
        # Their file systems may have had write errors that no pod has seen yet.
        self.end_pods([image for image in strained if image.volume.thin or image.needs_blocks])
        for place in self.layout.places:
            with suppress(CallError):
                if self.client.capacity(next(iter(place.pools))):
                    self.layout.overcommitted.discard(place.storage.disk)
        if kept := sorted(self._files() & self.workload.deleted):
            self.history.violate("existence", f"the driver has reported {kept} as deleted, but their files exist")
        if lost := [image.name for image in self.workload.images if not image.file().exists()]:
            self.history.violate("placement", f"the pool's disk lacks the images of {lost}")
        self._eventually("leaks", self._leaks, 15)

    def capacity(self) -> None:
        """Takes all reported capacity, and then overwrites each thick volume. Follows `recovered`."""
        workload, claims = self.workload, []
        for pool in self.host.pools:
            self._eventually("capacity", lambda pool=pool: self._withheld_space(pool))
        for pool in self.host.pools:
            # The capacity changes when a file system frees or reserves blocks in the background.
            while size := self.client.capacity(pool):
                claim = workload.create(self.host.volume(pool, size=size, fs=None))
                self.finish_tasks()
                if claim.exists:
                    claims.append(claim)
                elif self.client.capacity(pool) >= size:
                    self.history.violate("capacity", f"pool {pool} reports {size} bytes, but refuses that size")
                else:
                    continue
                break
        thick = [image for image in workload.volumes() if not image.volume.thin and image not in claims]
        self.start_pods(thick)
        for image in thick:
            if image.has_pod:
                workload.write(image, share=1)
        self.finish_tasks()
        self.always()
        for claim in claims:
            workload.delete(claim)
        self.finish_tasks()

    def start_pods(self, images: Collection[Image]) -> None:
        self.end_pods([image for image in images if image.is_broken])
        for image in images:
            if not image.has_pod:
                self.workload.mount(image)
        self.finish_tasks()

    def empty(self) -> None:
        """Deletes everything. All space has to return."""
        self.end_pods(self.workload.images)
        for image in self.workload.images:
            self.workload.delete(image)
        self.recovered()
        for pool in self.host.pools:
            self._eventually("capacity", lambda pool=pool: self._withheld_space(pool))
        if panic := re.search(".*panicked at.*\n.*", self.host.log.read_text(errors="replace")):
            self.history.violate("recovery", panic[0])

    def _eventually(self, invariant: str, problem: Callable[[], str | None], seconds: float = PATIENCE) -> None:
        if invariant in self.history.ignored or soon(lambda: not problem(), seconds):
            return
        if details := problem():
            self.history.violate(invariant, f"after {seconds} s: {details}")

    def _pool_faults(self) -> str | None:
        self.supervise()
        states = self.host.states()
        # The capacity of a disk can be used up to the last percent.
        full = {pool for pool in self.host.pools if self.layout.place_of(pool).storage.disk.free() < 8 * MIB}
        faults = {pool for pool, state in states.items() if state != "ready" and not (state == "full" and pool in full)}
        return f"the pools are {states}" if faults or states.keys() != self.host.pools.keys() else None

    def _taken_share(self) -> str | None:
        disk = self.host.root_disk
        least = disk.size() * KEEP_FREE // 100 - 2 * MIB
        has_pools = any(place.storage.disk is disk for place in self.layout.places)
        if not has_pools or disk in self.layout.overcommitted or disk.free() >= least:
            return None
        linux.sync(disk.path)
        return f"{100 * disk.free() / disk.size():.1f} % of the kubelet's disk are free"

    def _withheld_space(self, pool: str) -> str | None:
        disk = self.layout.place_of(pool).storage.disk
        linux.sync(disk.path)
        thick = [it for it in self.workload.volumes() if it.storage.disk is disk and not it.volume.thin]
        families = Counter(it.family for it in self.workload.images if it.storage.disk is disk and disk.fs != "ext4")
        needed = sum(linux.extents(it.file()).holes + it.largest_size * (families[it.family] > 1) for it in thick)
        kept = disk.size() * KEEP_FREE // 100 if disk is self.host.root_disk else 0
        left, reported = max(0, disk.free() - kept - needed), self.client.capacity(pool)
        if left - disk.size() // 100 - MARGIN <= reported <= max(0, disk.free() - kept) + MIB:
            return None
        sizes = f"{disk.free() // MIB} MiB are free, {kept // MIB} MiB stay free, and volumes need {needed // MIB} MiB"
        return f"pool {pool} reports {reported // MIB} MiB, but {sizes}"

    def _files(self) -> set[str]:
        """The volumes and snapshots that have any file in a pool, even a temporary file."""
        paths = [path for place in self.layout.places for path in place.storage.path().rglob(f"*{self.host.mark}*")]
        return {re.findall(r"(?:pvc|snapshot)-[-0-9a-f]{36}", path.name)[0] for path in paths}

    def _leaks(self) -> str | None:
        images = self.workload.images
        staged = [image.name for image in images if image.is_staged]
        files = sorted(self._files() - {image.name for image in images})
        devices = list(Counter(self.host.loop_devices()) - Counter(f"{name}.img" for name in staged))
        mounts = [str(point) for point in linux.mounts_below(KUBELET) if not set(point.parts) & set(staged)]
        temporary = [it.name for place in self.layout.places for it in place.storage.path().rglob(".*-*")]
        found = {"files of": files, "loop devices of": devices, "mounts": mounts, "temporary files": temporary}
        return "; ".join(f"{kind} {names}" for kind, names in found.items() if names)
