"""The operator of a seed, who works on the node while pods run and retry.

The operator follows the manual or skips some of its steps, and does only what a refusal says to get out of trouble.
"""

import json
import os
import shutil
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from random import Random

from disks import linux, manual
from disks.client import CallError, Volume
from disks.disk import Disk
from disks.faults import Faults
from disks.host import KUBELET, ROOT
from disks.layout import BALLAST, Place
from disks.linux import MIB
from disks.model import Image, Versions, Violation
from disks.waiting import soon

BACKUPS = Path("/run/backups")
RESCUE = "mnt/rescue"


class Operator:
    def __init__(self, faults: Faults, random: Random) -> None:
        self.faults, self.checks, self.workload, self.random = faults, faults.checks, faults.workload, random
        self.layout, self.host, self.history = faults.layout, faults.host, faults.history
        self.sibling: tuple[Disk, Volume] | None = None
        actions = [self.replace_disk, self.restore_image, self.move_image, self.reset_kubelet]
        self.actions: list[Callable[[], None]] = [
            action for action in actions for _ in range(random.choice([0, 1, 1, 3]))
        ]
        # Pools on the root disk meet the faults of disks only after they have moved.
        self.actions += [self.replace_disk] * (1 if self.layout.removable() else 4)
        BACKUPS.mkdir()

    def clone_vm(self) -> None:
        """Runs a clone of the new node, which creates a volume. Its disk comes to this node later."""
        self._log("the VM is cloned")
        host, disk = self.host, self.host.add_disk(fs=self.layout.fs)
        pool = self.random.choice(list(host.pools))
        host.stop()
        linux.run("cp", "-a", KUBELET, BACKUPS)
        manual.run_section("Replace a disk", POOL=ROOT / host.pools[pool], NEW=disk.path)
        (disk.path / BALLAST).unlink(missing_ok=True)
        disk.mount(ROOT / host.pools[pool])
        host.start()
        self.sibling = disk, host.client.create(host.volume(pool, size=MIB, fs=None))
        host.stop()
        linux.unmount(ROOT / host.pools[pool])
        shutil.rmtree(KUBELET)
        linux.run("mv", BACKUPS / KUBELET.name, KUBELET)
        linux.sync(ROOT)
        host.start()
        self.actions += [self.add_disk_of_clone] * 3

    def add_disk_of_clone(self) -> None:
        if not self.sibling:
            return
        (disk, volume), self.sibling = self.sibling, None
        self.faults.end_all()
        self.host.pools["rescue"] = RESCUE
        self.host.restart()
        self._log(f"the disk of the cloned VM is mounted at {RESCUE}")
        disk.mount(ROOT / RESCUE)
        self._let_users_work()
        if not soon(lambda: self.host.states().get("rescue") == "ready"):
            raise Violation("recovery", f"with the disk of a cloned VM, the pools are {self.host.states()}")
        self.checks.finish_tasks()
        self.host.client.delete(volume)
        del self.host.pools["rescue"]
        self.host.restart()
        linux.unmount(ROOT / RESCUE)
        self.host.remove_disk(disk)

    def replace_disk(self) -> None:
        """Copies or moves pools to a new disk. A copied directory keeps its old files under the new mount."""
        self.faults.end_all()
        place = self.random.choice(self.layout.places)
        storage, images = place.storage, self.faults.images_on(place.storage)
        is_drained, is_move = self._maybe(), self._maybe()
        if is_drained:
            self.checks.end_pods(images)
        if self._maybe(0.3):
            self.faults.restart()
        copy, copied = self.faults.copy(place, self.random.choice(["", "k8s"])), _versions(images)
        self._log(f"{place.at} is {'moved' if is_move else 'copied'} to {copy.disk.name}/{copy.directory}")
        with self._handling(images):
            if is_move:
                self._remove_pools(place)
            elif storage.disk is not self.host.root_disk:
                self.faults.copies[storage].append(replace(storage, changes=dict(storage.changes)))
            if self._maybe():
                self.host.restart()
            self.checks.always()
            if not is_drained:
                self._let_pods_work(images)
                if self._maybe():
                    self._stop_pods(images)
            self._log(f"{copy.disk.name} is mounted at {place.at}")
            if storage.disk is not self.host.root_disk:
                self.layout.overcommitted.discard(storage.disk)
            elif self.layout.has_fstab:
                self.host.add_to_fstab(place.at, self.layout.fs)
            storage.disk, storage.directory, storage.is_copy = copy.disk, copy.directory, True
            place.mount(storage)
            if not is_drained:
                self._follow_advice(copied)
        self.checks.recovered()
        # Until a pool changes, the original is as good as the copy.
        for pool in place.pools:
            probe = self.workload.create(self.host.volume(pool, size=MIB, fs=None))
            self.checks.finish_tasks()
            if not probe.exists:
                raise Violation("recovery", f"pool {pool} refuses a volume on its new disk")

    def restore_image(self) -> None:
        """Loses an image and restores its backup, while users want the image."""
        self.faults.end_all()
        if not self.workload.images:
            return
        image = self.random.choice(self.workload.images)
        self.checks.end_pods([image])
        file, backup = image.file(), BACKUPS / "image"
        metadata = json.loads(file.with_suffix(".json").read_text())
        if self._maybe(0.3):
            # As an earlier version has written it
            metadata.pop("min_size", None)
            self._make_space(image.storage.disk, image)
            file.with_suffix(".json").write_text(json.dumps(metadata))
        linux.run("cp", file, backup)
        with self._handling([image]):
            self._log(f"the image of {image.name} is lost")
            file.unlink()
            if self._maybe(0.3):
                file.with_suffix(".json").unlink()
            self._let_users_work()
            self._make_space(image.storage.disk, image)
            image.storage.is_copy = True
            if not file.with_suffix(".json").exists():
                file.with_suffix(".json").write_text(json.dumps(metadata))
            if self._maybe(0.3):
                manual.run_section("Restore an image", BACKUP=backup, IMAGE=file)
            else:
                for _ in self._copy_slowly(backup, file):
                    self._let_users_work()
                    self._make_space(image.storage.disk, image)
                # Backup tools end with this step. Without it, the driver waits 30 s for more writes.
                os.utime(file, ns=(backup.stat().st_atime_ns, backup.stat().st_mtime_ns))
            self._log(f"the image of {image.name} is restored")
        linux.sync(file.parent)
        self.checks.finish_tasks()

    def move_image(self) -> None:
        """Moves the files of a volume to another pool, as `mv` does between two disks."""
        self.faults.end_all()
        place = self.random.choice(self.layout.places)
        path = self.random.choice(list(place.pools.values()))
        others = [it for it in self.workload.volumes() if (it.storage, it.pool_path) != (place.storage, path)]
        if not others:
            return
        image = self.random.choice(others)
        is_drained = self._maybe()
        if is_drained:
            self.checks.end_pods([image])
        source, copied = image.file(), _versions([image])
        target = place.storage.path() / path / "volumes"
        self._log(f"{image.name} is moved to {place.at}/{path}")
        self._make_space(place.storage.disk, image)
        with self._handling([image]):
            for file in (source, source.with_suffix(".json")):
                linux.run("cp", "-a", "--reflink=never", file, target)
                file.unlink()
                if not is_drained and file == source:
                    self._let_pods_work([image])
            for directory in (target, source.parent):
                linux.sync(directory)
            image.storage, image.pool_path, place.storage.is_copy = place.storage, path, True
            if is_drained:
                self.checks.start_pods([image])
            else:
                self._follow_advice(copied)

    def reset_kubelet(self) -> None:
        """As `kubeadm reset` and a reboot do. Afterwards, the driver can wait only for the disks in /etc/fstab."""
        self.faults.end_all()
        self.faults.reboot()
        self._log("the kubelet's directory is reset")
        shutil.rmtree(KUBELET)
        for place in self.layout.removable():
            place.mount(None if self.layout.has_fstab and self._maybe(0.7) else place.storage)
        self._let_users_work()
        self.faults.end_all()

    def _remove_pools(self, place: Place) -> None:
        """The second half of `mv`. The driver gets calls meanwhile."""
        for path in place.pools.values():
            directory = ROOT / place.at / path
            entries = sorted(entry for entry in directory.iterdir() if entry.name != BALLAST)
            is_slow = self._maybe()
            for entry in self.random.sample(entries, len(entries)):
                linux.run("rm", "-rf", entry)
                if is_slow:
                    self.checks.always()
            # A mount point stays.
            with suppress(OSError):
                directory.rmdir()

    def _copy_slowly(self, source: Path, target: Path) -> Iterator[None]:
        """Pauses in the middle. Some tools set the size first, and some transfers break off and resume."""
        data = source.read_bytes()
        middle = self.random.randrange(len(data))
        with target.open("wb") as file:
            file.write(data[:middle])
            file.flush()
            if self._maybe():
                if self._maybe():
                    file.truncate(len(data))
                yield
                file.write(data[middle:])
                return
        yield
        with target.open("ab") as file:
            file.write(data[os.fstat(file.fileno()).st_size :])

    def _follow_advice(self, copied: dict[Image, Versions]) -> None:
        """Restarts the pods. They get their newest data, unless the operator was asked to accept the copy."""
        self._stop_pods(copied)
        for image in copied:
            if image.is_volume():
                self.workload.mount(image)
        confirmed: list[str] = []
        refusals: list[str] = []

        def is_resolved() -> bool:
            self.workload.launch()
            self.workload.collect(10)
            refusals[:] = [task.last_error for task in self.workload.tasks.values()]
            try:
                self.host.client.volume_ids()
            except CallError as error:
                refusals.append(str(error))
            if pool := manual.confirm_as_advised(self.host, "; ".join(refusals)):
                if pool in confirmed:
                    raise Violation("advice", f"after confirm-disk {pool}: {refusals}")
                self._log(f"confirm-disk {pool}")
                confirmed.append(pool)
                for image, versions in copied.items():
                    image.content.allow_older(versions)
            return not refusals

        if not soon(is_resolved):
            raise Violation("advice", "; ".join(refusals))

    def _stop_pods(self, images: Collection[Image]) -> None:
        self.checks.supervise()
        self.checks.end_pods(images)

    def _let_users_work(self) -> None:
        if self._maybe(0.2):
            self.faults.kill()
        self.checks.supervise()
        self.workload.choose()
        self.workload.launch()
        self.workload.collect(10)
        self.checks.always()

    def _let_pods_work(self, images: Collection[Image]) -> None:
        for image in images:
            if image.has_pod and not image.is_broken:
                self.workload.write(image)
            elif image.is_volume() and not image.is_staged and self._maybe(0.3):
                self.workload.mount(image)
        self.workload.launch()
        self.workload.collect(10)
        time.sleep(self.random.choice([0, 0, 2.5]))

    def _make_space(self, disk: Disk, image: Image) -> None:
        """The driver has reserved nothing for the operator's copy."""
        self.layout.overcommitted.add(disk)
        self.layout.make_space(disk, image.largest_size + 24 * MIB)

    @contextmanager
    def _handling(self, images: Collection[Image]) -> Iterator[None]:
        self.workload.handled.update(images)
        yield
        self.workload.handled.clear()

    def _maybe(self, share: float = 0.5) -> bool:
        return self.random.random() < share

    def _log(self, event: str) -> None:
        self.faults.is_calm = False
        self.history.add(f"OPERATOR: {event}")


def _versions(images: Collection[Image]) -> dict[Image, Versions]:
    return {image: dict(image.content.versions) for image in images}
