"""Checks that the driver and its disks match the expected state in model.py, both during and after faults.

Thin volumes and files of other programs can take any free space. On a disk that has them, the invariant `keep-free`
does not apply, and the invariant `space` does not apply to volumes that share blocks or that `cp` has made sparse.
The driver has 30 s to recover after the faults end.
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
from disks.waiting import DEFAULT_TIMEOUT, TIME_FACTOR, soon
from disks.workload import Workload

# The tolerance for GetCapacity, in bytes. The reported capacity is allowed to be lower than expected by this margin
# plus 1% of the disk's size, because the driver reserves space for file system metadata.
MARGIN = 4 * MIB


class Checks:
    def __init__(self, workload: Workload) -> None:
        self.workload, self.layout, self.history = workload, workload.layout, workload.history
        self.host, self.client = workload.host, workload.client

    def restart_exited_driver(self) -> None:
        """Restarts the driver's container if it has exited, as the kubelet does."""
        if not self.host.is_running():
            self.history.add("the driver starts" if self.host.try_start() else "the driver does not start")

    def check_safety(self) -> None:
        """Checks the invariants that must hold even during faults.

        The driver must list all volumes and snapshots, and leave `KEEP_FREE` percent of the kubelet's disk free.
        """
        existing = [image for image in self.workload.existing() if image not in self.workload.under_maintenance]
        for is_volume, list_ids in ((True, self.client.volume_ids), (False, self.client.snapshot_ids)):
            # Ignore a failed ListVolumes or ListSnapshots call, because these calls should fail while a disk is
            # missing.
            with suppress(CallError):
                listed = {id.rpartition("/")[2] for id in list_ids()}
                if lost := [
                    image.name for image in existing if image.is_volume() == is_volume and image.name not in listed
                ]:
                    self.history.violate("existence", f"the driver's list lacks {lost}")
        self._eventually("keep-free", self._keep_free_problem, 5)

    def finish_tasks(self, images: Collection[Image] | None = None) -> None:
        """Retries the pending operations on `images`, by default on all images, until each has a final result."""

        def unfinished() -> str:
            self.restart_exited_driver()
            for disk in list(self.layout.overcommitted):
                if not disk.is_dead and disk.free() < 8 * MIB:
                    self.layout.make_space(disk)
            self.workload.launch()
            self.workload.collect(10)
            return self.workload.describe(self.workload.images if images is None else images)

        self._eventually("recovery", unfinished)

    def end_pods(self, images: Collection[Image]) -> None:
        if not self.workload.collect(DEFAULT_TIMEOUT):
            running = [image for image, task in self.workload.tasks.items() if task.future]
            raise Violation("recovery", f"operations hang: {self.workload.describe(running)}")
        staged = [image for image in images if image.is_staged]
        for image in staged:
            self.workload.unmount(image)
        self.finish_tasks(staged)

    def check_recovery(self) -> None:
        """Checks that all pools recover, and that no image is lost or leaked. Call it after all faults have ended."""
        self.finish_tasks()
        self._eventually("recovery", self._pool_faults)
        self.check_safety()
        overcommitted = [image for image in self.workload.volumes() if image.storage.disk in self.layout.overcommitted]
        # Stop the pods whose writes may have failed on a full disk. A write can fail in the background, so the pod may
        # not have seen an error yet. After such a failure, the volume must be mounted again before it works.
        self.end_pods([image for image in overcommitted if image.volume.thin or image.needs_blocks])
        for pool_mount in self.layout.pool_mounts:
            with suppress(CallError):
                if self.client.capacity(next(iter(pool_mount.pools))):
                    self.layout.overcommitted.discard(pool_mount.storage.disk)
        if kept := sorted(self._files() & self.workload.deleted):
            self.history.violate("existence", f"the driver has reported {kept} as deleted, but their files exist")
        if lost := [image.name for image in self.workload.images if not image.file().exists()]:
            self.history.violate("placement", f"the pool's disk lacks the images of {lost}")
        self._eventually("leaks", self._leaks, 15)

    def capacity(self) -> None:
        """Checks that GetCapacity reports the space that is really available. Call it after `check_recovery`.

        First, this method fills each pool with one volume of the reported size. Then it overwrites all other thick
        volumes. Those writes must succeed even in a full pool, because the driver reserves space for thick volumes.
        """
        workload, fillers = self.workload, []
        for pool in self.host.pools:
            self._eventually("capacity", lambda pool=pool: self._capacity_problem(pool))
        for pool in self.host.pools:
            # Create one volume that takes the pool's whole capacity. Retry if that fails because the capacity has just
            # shrunk: a file system can reserve blocks in the background.
            while size := self.client.capacity(pool):
                filler = workload.create(self.host.volume(pool, size=size, fs=None))
                self.finish_tasks()
                if filler.exists:
                    fillers.append(filler)
                elif self.client.capacity(pool) >= size:
                    self.history.violate("capacity", f"pool {pool} reports {size} bytes, but refuses that size")
                else:
                    continue
                break
        thick = [image for image in workload.volumes() if not image.volume.thin and image not in fillers]
        self.start_pods(thick)
        for image in thick:
            if image.has_pod:
                workload.write(image, share=1)
        self.finish_tasks()
        self.check_safety()
        for filler in fillers:
            workload.delete(filler)
        self.finish_tasks()

    def start_pods(self, images: Collection[Image]) -> None:
        self.end_pods([image for image in images if image.is_broken])
        for image in images:
            if not image.has_pod:
                self.workload.mount(image)
        self.finish_tasks()

    def delete_all_and_check(self) -> None:
        """Deletes all volumes and snapshots, and checks that their space is freed and the driver never panicked."""
        self.end_pods(self.workload.images)
        for image in self.workload.images:
            self.workload.delete(image)
        self.check_recovery()
        for pool in self.host.pools:
            self._eventually("capacity", lambda pool=pool: self._capacity_problem(pool))
        if panic := re.search(".*panicked at.*\n.*", self.host.log.read_text(errors="replace")):
            self.history.violate("recovery", panic[0])

    def _eventually(self, invariant: str, problem: Callable[[], str | None], seconds: float = DEFAULT_TIMEOUT) -> None:
        if invariant in self.history.ignored or soon(lambda: not problem(), seconds):
            return
        if details := problem():
            self.history.violate(invariant, f"after {seconds * TIME_FACTOR} s: {details}")

    def _pool_faults(self) -> str | None:
        self.restart_exited_driver()
        states = self.host.states()
        # Find the pools whose disk has less than 8 MiB free. The driver is allowed to report these pools as "full".
        full = {pool for pool in self.host.pools if self.layout.mount_of(pool).storage.disk.free() < 8 * MIB}
        faults = {pool for pool, state in states.items() if state != "ready" and not (state == "full" and pool in full)}
        return f"the pools are {states}" if faults or states.keys() != self.host.pools.keys() else None

    def _keep_free_problem(self) -> str | None:
        disk = self.host.root_disk
        least = disk.size() * KEEP_FREE // 100 - 2 * MIB
        has_pools = any(pool_mount.storage.disk is disk for pool_mount in self.layout.pool_mounts)
        if not has_pools or disk in self.layout.overcommitted or disk.free() >= least:
            return None
        linux.sync(disk.path)
        return f"{100 * disk.free() / disk.size():.1f} % of the kubelet's disk are free"

    def _capacity_problem(self, pool: str) -> str | None:
        disk = self.layout.mount_of(pool).storage.disk
        linux.sync(disk.path)
        thick = [image for image in self.workload.volumes() if image.storage.disk is disk and not image.volume.thin]
        needed = sum(
            linux.extents(image.file()).holes + image.largest_size * self._has_reflinks(image) for image in thick
        )
        kept = disk.size() * KEEP_FREE // 100 if disk is self.host.root_disk else 0
        left, reported = max(0, disk.free() - kept - needed), self.client.capacity(pool)
        if left - disk.size() // 100 - MARGIN <= reported <= max(0, disk.free() - kept) + MIB:
            return None
        sizes = f"{disk.free() // MIB} MiB are free, {kept // MIB} MiB stay free, and volumes need {needed // MIB} MiB"
        return f"pool {pool} reports {reported // MIB} MiB, but {sizes}"

    def _has_reflinks(self, image: Image) -> bool:
        """Returns whether an image may share blocks with another image, or did so before its family was moved apart."""
        return image.storage.disk.fs != "ext4" and any(
            other.storage.disk is image.storage.disk or image.family in self.workload.moved_families
            for other in self.workload.images
            if other is not image and other.family == image.family
        )

    def _files(self) -> set[str]:
        """Returns the names of the volumes and snapshots that have any file in a pool, even a temporary file."""
        paths = [
            path
            for pool_mount in self.layout.pool_mounts
            for path in pool_mount.storage.path().rglob(f"*{self.host.mark}*")
        ]
        return {re.findall(r"(?:pvc|snapshot)-[-0-9a-f]{36}", path.name)[0] for path in paths}

    def _leaks(self) -> str | None:
        images = self.workload.images
        staged = [image.name for image in images if image.is_staged]
        files = sorted(self._files() - {image.name for image in images})
        devices = list(Counter(self.host.loop_devices()) - Counter(f"{name}.img" for name in staged))
        mounts = [str(point) for point in linux.mounts_below(KUBELET) if not set(point.parts) & set(staged)]
        temporary = [
            path.name for pool_mount in self.layout.pool_mounts for path in pool_mount.storage.path().rglob(".*-*")
        ]
        found = {"files of": files, "loop devices of": devices, "mounts": mounts, "temporary files": temporary}
        return "; ".join(f"{kind} {names}" for kind, names in found.items() if names)
