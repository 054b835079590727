"""Injects faults into the simulated node: driver kills, reboots, and unmounted, failed, full or swapped disks."""

from collections.abc import Callable
from contextlib import suppress
from random import Random

from disks import linux, manual
from disks.checks import Checks
from disks.host import ROOT
from disks.layout import BALLAST, DISK_SIZE, FOREIGN_FILE, PoolMount
from disks.linux import MIB
from disks.model import Image, Storage, Violation
from disks.waiting import DEFAULT_TIMEOUT
from harness.processes import Failure

Fault = Callable[[], None]


class Faults:
    def __init__(self, checks: Checks, random: Random) -> None:
        self.checks, self.workload, self.random = checks, checks.workload, random
        self.layout, self.host, self.history = checks.layout, checks.host, checks.history
        self.copies: dict[Storage, list[Storage]] = {pool_mount.storage: [] for pool_mount in self.layout.pool_mounts}
        self.is_fault_free = True

        def some(*faults: Fault) -> list[Fault]:
            """Returns a random selection of `faults` for this run. A fault that is listed repeatedly occurs more often.

            Runs omit some faults, because one fault can hide a bug that another fault would reveal.
            """
            return [fault for fault in faults for _ in range(random.choice([0, 0, 1, 1, 3]))]

        self.during_calls = some(self.kill, self.kill_only_the_driver, self.restart, self.reboot, self.cut_power)
        self.during_calls += some(self.unmount_disk, self.break_disk, self.fill_disk, self.mount_old_copy)
        self.between_calls = some(self.back_up, self.exchange_disks, self.mount_blank_disk)
        self.late_share = random.choice([0, 0.5, 0.9])

    def end_all(self) -> None:
        """Removes the cause of each fault, and checks that the driver recovers."""
        self.history.add("all faults end")
        # Mount the working disks before repairing the failed disks, to avoid a deadlock. A repair waits for all running
        # operations. One of them can be a write to a volume that the driver has frozen for a snapshot. If that volume's
        # disk is unmounted, the write can block until the disk is mounted again.
        for pool_mount in sorted(self.layout.removable(), key=lambda pool_mount: pool_mount.storage.disk.is_dead):
            self._restore_disk(pool_mount)
        for disk in list(self.layout.overcommitted):
            self.layout.make_space(disk)
        self.checks.check_recovery()
        self.is_fault_free = True

    # Faults that are injected while CSI calls are running

    def kill(self) -> None:
        self._note("the container is killed")
        self.host.kill()

    def kill_only_the_driver(self) -> None:
        self._note("the driver's process is killed, and its children live on")
        self.host.kill(children=False)

    def restart(self) -> None:
        self._note("the container is stopped")
        self.host.stop()

    def reboot(self, cut_power: bool = False) -> None:
        self._note("the power is cut" if cut_power else "the node reboots")
        self.host.reboot(cut_power=cut_power, end_pods=lambda: self.workload.collect(DEFAULT_TIMEOUT))
        self.workload.lose_pods()
        for pool_mount in self.layout.removable():
            pool_mount.mounted = None
            if self.random.random() < self.late_share:
                pool_mount.mount(None)
                self.history.add(f"the disk of {pool_mount.at} is late")
            else:
                pool_mount.mount(pool_mount.storage)

    def cut_power(self) -> None:
        self.reboot(cut_power=True)

    def unmount_disk(self) -> None:
        if pool_mount := self._healthy_mount():
            self._note(f"the disk of {pool_mount.at} is unmounted")
            pool_mount.mount(None)

    def break_disk(self) -> None:
        if pool_mount := self._healthy_mount():
            self._note(f"the disk of {pool_mount.at} fails")
            pool_mount.storage.disk.die()

    def fill_disk(self) -> None:
        disk = self.random.choice(self.layout.pool_mounts).storage.disk
        if not disk.is_dead:
            self._note(f"a foreign file fills {disk.name}")
            self.layout.overcommitted.add(disk)
            # Ignore a failure, because the disk may already be too full even for an empty file.
            with suppress(OSError):
                disk.occupy(FOREIGN_FILE, 0)

    def mount_old_copy(self) -> None:
        if pool_mount := self._healthy_mount():
            now = pool_mount.storage.changes
            # Find the outdated copies of this disk. A copy counts as outdated if every pool on the disk has changed
            # since the copy was made. The driver must refuse to use such a copy.
            if old := [
                copy for copy in self.copies[pool_mount.storage] if all(copy.changes[key] < now[key] for key in now)
            ]:
                copy = self.random.choice(old)
                self._note(f"the old copy on {copy.disk.name} is mounted at {pool_mount.at}")
                pool_mount.mount(copy)
            else:
                self.back_up()

    # Faults that are injected between batches of CSI calls

    def back_up(self) -> None:
        """Copies the pools of a random disk to a new disk, without stopping any pod.

        Later, `mount_old_copy` can mount this copy in place of the original disk.
        """
        pool_mount = self._healthy_mount()
        if pool_mount and len(self.copies[pool_mount.storage]) < 2 and self.workload.collect(5):
            # The copy can fail if the driver deletes one of its temporary files meanwhile.
            with suppress(Failure):
                copy = self.copy(pool_mount, pool_mount.storage.directory)
                self.history.add(f"{pool_mount.at} is copied to {copy.disk.name}")
                self.copies[pool_mount.storage].append(copy)

    def exchange_disks(self) -> None:
        first = self._healthy_mount()
        paths = first.storage.changes.keys() if first else None
        others = [
            place for place in self.layout.removable() if place is not first and place.storage.changes.keys() == paths
        ]
        if first and others:
            self.end_all()
            second = self.random.choice(others)
            self._note(f"the disks of {first.at} and {second.at} are exchanged")
            first.storage, second.storage = second.storage, first.storage
            second.mount(None)
            first.mount(first.storage)
            second.mount(second.storage)
            self.checks.check_recovery()

    def mount_blank_disk(self) -> None:
        if pool_mount := self._healthy_mount():
            self.end_all()
            self._note(f"a blank disk is mounted at {pool_mount.at}")
            pool_mount.mount(Storage(self.layout.new_disk(), "", {}))
            pool_mount.has_blank_disk = True

    def copy(self, pool_mount: PoolMount, directory: str, *, swaps: bool = False) -> Storage:
        """Copies the pools at a mount point to a new disk. With `swaps`, loop-disk does that, and mounts the copy."""
        # Add twice the size of all images to the new disk's size. One half is for the copied data, because snapshots
        # and clones no longer share blocks after the copy. The other half is for the space that the driver reserves for
        # thick volumes.
        extra = 2 * sum(image.largest_size for image in self.images_on(pool_mount.storage)) + 16 * MIB
        disk = self.host.add_disk(fs=self.layout.fs, size=DISK_SIZE + extra)
        copy, free = Storage(disk, directory, dict(pool_mount.storage.changes), is_copy=True), disk.free()
        copy.path().mkdir(exist_ok=True)
        if swaps:
            manual.replace_disk(ROOT / pool_mount.at, disk, directory)
        else:
            manual.copy_by_hand(ROOT / pool_mount.at, copy.path())
        for name in (BALLAST, FOREIGN_FILE):
            (copy.path() / name).unlink(missing_ok=True)
        linux.sync(disk.path)
        disk.occupy(BALLAST, self.layout.space + extra - (free - disk.free()))
        return copy

    def images_on(self, storage: Storage) -> list[Image]:
        return [image for image in self.workload.images if image.storage is storage]

    def _restore_disk(self, pool_mount: PoolMount) -> None:
        disk = pool_mount.storage.disk
        if disk.is_dead:
            self.history.add(f"the pods of the failed disk of {pool_mount.at} terminate")
            self.checks.end_pods(self.images_on(pool_mount.storage))
            pool_mount.mount(None)
            if not disk.reconnect():
                raise Violation("recovery", f"the failed disk of {pool_mount.at} stays in use without pods and mounts")
        if pool_mount.mounted is not pool_mount.storage:
            self.history.add(f"the disk of {pool_mount.at} is back")
            pool_mount.mount(pool_mount.storage)

    def _healthy_mount(self) -> PoolMount | None:
        pool_mounts = [
            place
            for place in self.layout.removable()
            if place.mounted is place.storage and not place.storage.disk.is_dead
        ]
        return self.random.choice(pool_mounts) if pool_mounts else None

    def _note(self, event: str) -> None:
        self.is_fault_free = False
        self.history.add(f"FAULT: {event}")
