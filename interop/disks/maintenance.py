"""Simulates an administrator who replaces disks and moves or restores files while pods are running.

The administrator follows docs/guides/loop-disks.md, or works by hand and skips steps. If the driver then refuses a
call, the administrator does only what the error message advises.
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
from disks.layout import BALLAST, PoolMount
from disks.linux import MIB
from disks.model import Image, Storage, Versions, Violation
from disks.waiting import soon

BACKUPS = Path("/run/backups")
RESCUE = "mnt/rescue"


class Operator:
    def __init__(self, faults: Faults, random: Random) -> None:
        self.faults, self.checks, self.workload, self.random = faults, faults.checks, faults.workload, random
        self.layout, self.host, self.history = faults.layout, faults.host, faults.history
        self.cloned_vm: tuple[Disk, Volume] | None = None
        actions = [self.replace_disk, self.replace_disk_by_script, self.restore_image, self.move_image]
        actions.append(self.reset_kubelet)
        self.actions: list[Callable[[], None]] = [
            action for action in actions for _ in range(random.choice([0, 1, 1, 3]))
        ]
        # Make `replace_disk` more likely if all pools are on the node's root disk. The test cannot unmount or break
        # that disk. `replace_disk` moves pools to a separate disk, which the test can then unmount or break.
        self.actions += [self.replace_disk] * (1 if self.layout.removable() else 4)
        BACKUPS.mkdir()

    def clone_vm(self) -> None:
        """Simulates cloning the node's VM, and keeps one disk of the cloned VM.

        That disk holds a copy of one pool. The copy has one extra volume, which this node's driver has no record of.
        Later, `add_disk_of_clone` mounts the disk on this node.
        """
        self._log("the VM is cloned")
        host, disk = self.host, self.host.add_disk(fs=self.layout.fs)
        pool = self.random.choice(list(host.pools))
        host.stop()
        linux.run("cp", "-a", KUBELET, BACKUPS)
        manual.copy_by_hand(ROOT / host.pools[pool], disk.path)
        (disk.path / BALLAST).unlink(missing_ok=True)
        disk.mount(ROOT / host.pools[pool])
        host.start()
        self.cloned_vm = disk, host.client.create(host.volume(pool, size=MIB, fs=None))
        host.stop()
        linux.unmount(ROOT / host.pools[pool])
        shutil.rmtree(KUBELET)
        linux.run("mv", BACKUPS / KUBELET.name, KUBELET)
        linux.sync(ROOT)
        host.start()
        self.actions += [self.add_disk_of_clone] * 3

    def add_disk_of_clone(self) -> None:
        if not self.cloned_vm:
            return
        (disk, volume), self.cloned_vm = self.cloned_vm, None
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
        """Copies or moves the pools of one mount point to a new disk, and mounts the new disk there.

        After a copy from the root disk, the old files stay hidden under the new mount. At the end, the administrator
        deletes those that may share blocks with another pool, as the manual requires.
        """
        self.faults.end_all()
        pool_mount = self.random.choice(self.layout.pool_mounts)
        storage, images = pool_mount.storage, self.faults.images_on(pool_mount.storage)
        is_drained, is_move = self._maybe(), self._maybe()
        if is_drained:
            self.checks.end_pods(images)
        if self._maybe(0.3):
            self.faults.restart()
        copy, copied = self.faults.copy(pool_mount, self.random.choice(["", "k8s"])), _versions(images)
        self._log(f"{pool_mount.at} is {'moved' if is_move else 'copied'} to {copy.disk.name}/{copy.directory}")
        with self._maintaining(images):
            if is_move:
                self._remove_pools(pool_mount)
            elif storage.disk is not self.host.root_disk:
                self.faults.copies[storage].append(replace(storage, changes=dict(storage.changes)))
            if self._maybe():
                self.host.restart()
            self.checks.check_safety()
            if not is_drained:
                self._let_pods_work(images)
                if self._maybe():
                    self._stop_pods(images)
            self._log(f"{copy.disk.name} is mounted at {pool_mount.at}")
            shared_files = self._files_shared_with_other_pools(storage)
            self._expect_on_new_disk(pool_mount, copy)
            pool_mount.mount(storage)
            if not is_drained:
                self._follow_advice(copied)
        self._check_new_disk(pool_mount)
        for file in shared_files:
            self._log(f"the old file {file.name} is deleted")
            file.unlink()
            linux.sync(file.parent)

    def replace_disk_by_script(self) -> None:
        """Follows all steps of "Replace a disk"."""
        self.faults.end_all()
        pool_mount = self.random.choice(self.layout.pool_mounts)
        images = self.faults.images_on(pool_mount.storage)
        self.checks.end_pods(images)
        # The script's record needs a few blocks.
        self.layout.make_space(self.host.root_disk, MIB)
        self._log(f"loop-disk replaces {pool_mount.at}")
        with self._maintaining(images):
            copy = self.faults.copy(pool_mount, self.random.choice(["", "k8s"]), swaps=True)
            self._expect_on_new_disk(pool_mount, copy)
            pool_mount.mounted = pool_mount.storage
            self.host.restart()
        self.checks.start_pods(self._check_new_disk(pool_mount))
        manual.loop_disk("finish", ROOT / pool_mount.at)

    def restore_image(self) -> None:
        """Deletes a volume's or snapshot's image file and restores it from a backup, while the workload continues."""
        self.faults.end_all()
        if not self.workload.images:
            return
        image = self.random.choice(self.workload.images)
        self.checks.end_pods([image])
        file, backup = image.file(), BACKUPS / image.file().name
        metadata = json.loads(file.with_suffix(".json").read_text())
        if self._maybe(0.3):
            # Remove `min_size`, the minimum length of a complete image file. Stored metadata may lack that field.
            metadata.pop("min_size", None)
            self._make_space(image.storage.disk, image)
            file.with_suffix(".json").write_text(json.dumps(metadata))
        linux.run("cp", file, backup)
        with self._maintaining([image]):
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
                manual.loop_disk("restore", file, backup)
                manual.loop_disk("finish", file)
            else:
                for _ in self._copy_slowly(backup, file):
                    self._let_users_work()
                    self._make_space(image.storage.disk, image)
                # Restore the file's old modification time, as backup tools do. If the time were recent, the driver
                # would assume that the restore is still running, and wait 30 s.
                os.utime(file, ns=(backup.stat().st_atime_ns, backup.stat().st_mtime_ns))
            self._log(f"the image of {image.name} is restored")
        backup.unlink()
        linux.sync(file.parent)
        self.checks.finish_tasks()

    def move_image(self) -> None:
        """Moves the files of a volume to another pool, as `mv` does between two disks."""
        self.faults.end_all()
        pool_mount = self.random.choice(self.layout.pool_mounts)
        path = self.random.choice(list(pool_mount.pools.values()))
        others = [
            image for image in self.workload.volumes() if (image.storage, image.pool_path) != (pool_mount.storage, path)
        ]
        if not others:
            return
        image = self.random.choice(others)
        is_drained = self._maybe()
        if is_drained:
            self.checks.end_pods([image])
        source, copied = image.file(), _versions([image])
        target = pool_mount.storage.path() / path / "volumes"
        self._log(f"{image.name} is moved to {pool_mount.at}/{path}")
        self._make_space(pool_mount.storage.disk, image)
        with self._maintaining([image]):
            for file in (source, source.with_suffix(".json")):
                linux.run("cp", "-a", "--reflink=never", file, target)
                file.unlink()
                if not is_drained and file == source:
                    self._let_pods_work([image])
            for directory in (target, source.parent):
                linux.sync(directory)
            image.storage, image.pool_path, pool_mount.storage.is_copy = pool_mount.storage, path, True
            self.workload.moved_families.add(image.family)
            if is_drained:
                self.checks.start_pods([image])
            else:
                self._follow_advice(copied)

    def reset_kubelet(self) -> None:
        """Reboots the node, and deletes the kubelet's directory as `kubeadm reset` does.

        The driver keeps its list of known disks in that directory. Without the list, the driver notices a missing disk
        only if the disk is in /etc/fstab. So the test leaves a disk unmounted only if the disk is in /etc/fstab.
        """
        self.faults.end_all()
        self.faults.reboot()
        self._log("the kubelet's directory is reset")
        shutil.rmtree(KUBELET)
        for pool_mount in self.layout.removable():
            pool_mount.mount(None if self.layout.has_fstab and self._maybe(0.7) else pool_mount.storage)
        self._let_users_work()
        self.faults.end_all()

    def _expect_on_new_disk(self, pool_mount: PoolMount, copy: Storage) -> None:
        storage = pool_mount.storage
        if storage.disk is not self.host.root_disk:
            self.layout.overcommitted.discard(storage.disk)
        elif self.layout.has_fstab:
            self.host.add_to_fstab(pool_mount.at, self.layout.fs)
        self.workload.moved_families.update(image.family for image in self.faults.images_on(storage))
        storage.disk, storage.directory, storage.is_copy = copy.disk, copy.directory, True

    def _check_new_disk(self, pool_mount: PoolMount) -> list[Image]:
        """Checks that each pool can create a volume on the new disk, and returns these volumes.

        They make the old disk outdated. The driver must therefore refuse the old disk if the test mounts it again.
        """
        self.checks.check_recovery()
        probes = []
        for pool in pool_mount.pools:
            probes.append(self.workload.create(self.host.volume(pool, size=MIB, fs=None)))
            self.checks.finish_tasks()
            if not probes[-1].exists:
                raise Violation("recovery", f"pool {pool} refuses a volume on its new disk")
        return probes

    def _files_shared_with_other_pools(self, storage: Storage) -> list[Path]:
        """Returns the image files in `storage` that may share blocks with an image elsewhere on the same disk."""
        images = [image for image in self.workload.images if image.storage.disk is storage.disk]
        families = {image.family for image in images if image.storage is not storage and self.layout.fs != "ext4"}
        files = [image.file() for image in images if image.storage is storage and image.family in families]
        return [file for file in files if file.exists()]

    def _remove_pools(self, pool_mount: PoolMount) -> None:
        """Deletes the pools' files one by one from their old disk, as `mv` does after it has copied them."""
        for path in pool_mount.pools.values():
            directory = ROOT / pool_mount.at / path
            entries = sorted(entry for entry in directory.iterdir() if entry.name != BALLAST)
            is_slow = self._maybe()
            for entry in self.random.sample(entries, len(entries)):
                linux.run("rm", "-rf", entry)
                if is_slow:
                    self.checks.check_safety()
            # rmdir fails if the pool's directory is a mount point, which is expected.
            with suppress(OSError):
                directory.rmdir()

    def _copy_slowly(self, source: Path, target: Path) -> Iterator[None]:
        """Copies a file in two steps. Yields between the steps, so that the caller can test with an incomplete copy.

        To imitate different backup tools, `target` is randomly in one of three states between the steps:
        - It is closed, and shorter than `source`.
        - It is open, and shorter than `source`.
        - It is open and has its final size, but some data is still missing.
        """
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
        """Restarts the pods of copied volumes, and runs `confirm-disk` if the driver's error message advises it.

        `copied` maps each image to the data that it had when it was copied.

        Normally, each pod must read the data that it wrote last. But the driver's `confirm-disk` command accepts a disk
        that may lack the last writes. After that command, a pod may also read the older data in `copied`.
        """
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
        self.checks.restart_exited_driver()
        self.checks.end_pods(images)

    def _let_users_work(self) -> None:
        if self._maybe(0.2):
            self.faults.kill()
        self.checks.restart_exited_driver()
        self.workload.choose()
        self.workload.launch()
        self.workload.collect(10)
        self.checks.check_safety()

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
        """Frees enough space for the administrator to copy the file of `image` to `disk`.

        The driver does not know about this copy, so it has not reserved any space for it.
        """
        self.layout.overcommitted.add(disk)
        self.layout.make_space(disk, image.largest_size + 24 * MIB)

    @contextmanager
    def _maintaining(self, images: Collection[Image]) -> Iterator[None]:
        self.workload.under_maintenance.update(images)
        yield
        self.workload.under_maintenance.clear()

    def _maybe(self, share: float = 0.5) -> bool:
        return self.random.random() < share

    def _log(self, event: str) -> None:
        self.faults.is_fault_free = False
        self.history.add(f"OPERATOR: {event}")


def _versions(images: Collection[Image]) -> dict[Image, Versions]:
    return {image: dict(image.content.versions) for image in images}
