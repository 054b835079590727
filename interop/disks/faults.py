"""What happens to the node of a seed: kills, reboots, and disks that leave, fail, fill up or are exchanged."""

from collections.abc import Callable
from contextlib import suppress
from random import Random

from disks import linux, manual
from disks.checks import Checks
from disks.host import ROOT
from disks.layout import BALLAST, DISK_SIZE, FOREIGN_FILE, Place
from disks.linux import MIB
from disks.model import Image, Storage, Violation
from disks.waiting import PATIENCE
from harness.processes import Failure

Fault = Callable[[], None]


class Faults:
    def __init__(self, checks: Checks, random: Random) -> None:
        self.checks, self.workload, self.random = checks, checks.workload, random
        self.layout, self.host, self.history = checks.layout, checks.host, checks.history
        self.copies: dict[Storage, list[Storage]] = {place.storage: [] for place in self.layout.places}
        self.is_calm = True

        # Each seed has its own selection, because a fault that is always there hides the effects of others.
        def some(*faults: Fault) -> list[Fault]:
            return [fault for fault in faults for _ in range(random.choice([0, 0, 1, 1, 3]))]

        self.during_calls = some(self.kill, self.kill_only_the_driver, self.restart, self.reboot, self.cut_power)
        self.during_calls += some(self.unmount_disk, self.break_disk, self.fill_disk, self.mount_old_copy)
        self.between_calls = some(self.back_up, self.exchange_disks, self.mount_blank_disk)
        self.late_share = random.choice([0, 0.5, 0.9])

    def end_all(self) -> None:
        """Removes the cause of each fault, and checks that the driver recovers."""
        self.history.add("all faults end")
        # First, because the pods of a dead disk may wait for a volume that is frozen on another disk
        for place in sorted(self.layout.removable(), key=lambda place: place.storage.disk.is_dead):
            self._bring_back(place)
        for disk in list(self.layout.overcommitted):
            self.layout.make_space(disk)
        self.checks.recovered()
        self.is_calm = True

    # During calls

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
        self.host.reboot(cut_power=cut_power, end_pods=lambda: self.workload.collect(PATIENCE))
        self.workload.lose_pods()
        for place in self.layout.removable():
            place.mounted = None
            if self.random.random() < self.late_share:
                place.mount(None)
                self.history.add(f"the disk of {place.at} is late")
            else:
                place.mount(place.storage)

    def cut_power(self) -> None:
        self.reboot(cut_power=True)

    def unmount_disk(self) -> None:
        if place := self._healthy_place():
            self._note(f"the disk of {place.at} is unmounted")
            place.mount(None)

    def break_disk(self) -> None:
        if place := self._healthy_place():
            self._note(f"the disk of {place.at} fails")
            place.storage.disk.die()

    def fill_disk(self) -> None:
        disk = self.random.choice(self.layout.places).storage.disk
        if not disk.is_dead:
            self._note(f"a foreign file fills {disk.name}")
            self.layout.overcommitted.add(disk)
            # The disk may be too full even for an empty file.
            with suppress(OSError):
                disk.occupy(FOREIGN_FILE, 0)

    def mount_old_copy(self) -> None:
        if place := self._healthy_place():
            now = place.storage.changes
            # The driver may use a copy of a pool that has not changed since.
            if old := [it for it in self.copies[place.storage] if all(it.changes[key] < now[key] for key in now)]:
                copy = self.random.choice(old)
                self._note(f"the old copy on {copy.disk.name} is mounted at {place.at}")
                place.mount(copy)
            else:
                self.back_up()

    # Between calls

    def back_up(self) -> None:
        """Copies a disk while its pods run."""
        place = self._healthy_place()
        if place and len(self.copies[place.storage]) < 2 and self.workload.collect(5):
            # A temporary file of the driver may vanish meanwhile.
            with suppress(Failure):
                copy = self.copy(place, place.storage.directory)
                self.history.add(f"{place.at} is copied to {copy.disk.name}")
                self.copies[place.storage].append(copy)

    def exchange_disks(self) -> None:
        first = self._healthy_place()
        paths = first.storage.changes.keys() if first else None
        others = [it for it in self.layout.removable() if it is not first and it.storage.changes.keys() == paths]
        if first and others:
            self.end_all()
            second = self.random.choice(others)
            self._note(f"the disks of {first.at} and {second.at} are exchanged")
            first.storage, second.storage = second.storage, first.storage
            second.mount(None)
            first.mount(first.storage)
            second.mount(second.storage)
            self.checks.recovered()

    def mount_blank_disk(self) -> None:
        if place := self._healthy_place():
            self.end_all()
            self._note(f"a blank disk is mounted at {place.at}")
            place.mount(Storage(self.layout.new_disk(), "", {}))
            place.has_blank_disk = True

    def copy(self, place: Place, directory: str) -> Storage:
        """Copies the pools to a new disk with the manual's commands."""
        # The copies share no blocks, but thick volumes still reserve their size.
        extra = 2 * sum(image.largest_size for image in self.images_on(place.storage)) + 16 * MIB
        disk = self.host.add_disk(fs=self.layout.fs, size=DISK_SIZE + extra)
        copy, free = Storage(disk, directory, dict(place.storage.changes), is_copy=True), disk.free()
        copy.path().mkdir(exist_ok=True)
        manual.run_section("Replace a disk", POOL=ROOT / place.at, NEW=copy.path())
        for name in (BALLAST, FOREIGN_FILE):
            (copy.path() / name).unlink(missing_ok=True)
        linux.sync(disk.path)
        disk.occupy(BALLAST, self.layout.space + extra - (free - disk.free()))
        return copy

    def images_on(self, storage: Storage) -> list[Image]:
        return [image for image in self.workload.images if image.storage is storage]

    def _bring_back(self, place: Place) -> None:
        disk = place.storage.disk
        if disk.is_dead:
            self.history.add(f"the pods of the failed disk of {place.at} terminate")
            self.checks.end_pods(self.images_on(place.storage))
            place.mount(None)
            if not disk.reconnect():
                raise Violation("recovery", f"the failed disk of {place.at} stays in use without pods and mounts")
        if place.mounted is not place.storage:
            self.history.add(f"the disk of {place.at} is back")
            place.mount(place.storage)

    def _healthy_place(self) -> Place | None:
        places = [it for it in self.layout.removable() if it.mounted is it.storage and not it.storage.disk.is_dead]
        return self.random.choice(places) if places else None

    def _note(self, event: str) -> None:
        self.is_calm = False
        self.history.add(f"FAULT: {event}")
