"""Tests manual work on a node: restoring, moving and copying files, kubelet resets, and VM clones and rollbacks."""

import fcntl
import os
import random

import pytest

from disks import linux, manual
from disks.client import code
from disks.host import KUBELET, ROOT
from disks.linux import MIB
from disks.node import overwrite
from disks.waiting import soon

SSD = ROOT / "mnt/ssd"


def start_on_disk(node, fs="ext4"):
    node.pools["default"] = "mnt/ssd"
    disk = node.add_disk("mnt/ssd", fs)
    node.start()
    return disk


def confirm(node, volume):
    refusal = node.refusal(volume)
    assert "cannot tell" in refusal and manual.confirm_as_advised(node, refusal), refusal


def write_pages(device, offsets, size):
    with device.open("r+b", buffering=0) as file:
        for offset in offsets:
            os.pwrite(file.fileno(), b"x" * size, offset)
        os.fsync(file.fileno())


def test_a_waiting_pod_leaves_an_image_alone_until_it_is_restored(node):
    start_on_disk(node)
    volume = node.write(node.create(), "precious")
    image = SSD / f"volumes/{volume.name}.img"
    backup = image.read_bytes()
    image.unlink()
    assert "is missing; restore" in node.refusal(volume)
    with image.open("wb", buffering=0) as file:
        file.write(backup[: 9 * MIB + 1])
        assert "another process is writing" in node.refusal(volume)
    assert "is incomplete" in node.refusal(volume)
    assert image.read_bytes() == backup[: 9 * MIB + 1]
    (ROOT / image.name).write_bytes(backup)
    manual.loop_disk("restore", image, ROOT / image.name)
    assert node.read(volume) == "precious"


def test_an_image_without_a_stored_size_keeps_its_size_across_a_reboot(node):
    node.start()
    volume = node.create(fs=None)
    image = ROOT / f"var/lib/loop/volumes/{volume.name}.img"
    image.with_suffix(".json").write_text('{"fs": null}')
    node.client.mount(volume)
    node.reboot()
    os.truncate(image, MIB)
    node.start()
    assert "is incomplete" in node.refusal(volume)


def test_an_image_that_is_renamed_back_under_its_pod_needs_no_confirmation(node):
    start_on_disk(node)
    volume = node.run_pod(node.create(), "precious")
    image = SSD / f"volumes/{volume.name}.img"
    image.rename(SSD / "away")
    assert "save the data from its pod" in node.refusal(volume)
    (SSD / "away").rename(image)
    node.client.unmount(volume)
    assert node.read(volume) == "precious"


@pytest.mark.parametrize("has_snapshot", [False, True], ids=["empty pool", "with a snapshot"])
def test_a_half_removed_source_does_not_replace_its_copy(node, has_snapshot):
    start_on_disk(node)
    if has_snapshot:
        node.take_snapshot(node.create())
    new = node.add_disk()
    manual.copy_by_hand(SSD, new.path)
    node.shell(f"cd mnt/ssd; rm -r volumes disk-id {'generation' if has_snapshot else ''}")
    node.restart()
    node.unmount("mnt/ssd")
    new.mount(SSD)
    assert len(node.client.snapshot_ids()) == has_snapshot


def test_a_moved_image_does_not_give_its_new_pool_another_disk_id(node):
    node.pools["fast"] = "mnt/fast"
    node.add_disk("mnt/fast")
    start_on_disk(node)
    volume = node.create("fast")
    node.shell("mv mnt/fast/volumes/* mnt/ssd/volumes")
    node.write(volume, "precious")
    node.shell("rm mnt/ssd/disk-id mnt/ssd/generation")
    confirm(node, volume)
    node.wait_until_all_are_ready()
    assert node.read(volume) == "precious"


def test_data_dir_that_is_moved_under_a_pod_needs_a_confirmation(node):
    node.add_disk("mnt/ssd")
    node.start()
    volume = node.run_pod(node.create(), "monday")
    node.shell("mv var/lib/loop mnt/ssd/loop")
    node.assert_is_unavailable(volume)
    assert node.shell("ls var/lib") == ""
    node.pools["default"] = "mnt/ssd/loop"
    node.restart()
    node.wait_for("default", "stale")
    node.client.unmount(volume)
    confirm(node, volume)
    assert node.read(volume) == "monday"


@pytest.mark.parametrize("is_running", [True, False], ids=["running driver", "stopped driver"])
def test_an_image_that_is_replaced_under_a_pod_stops_only_its_volume(node, is_running):
    start_on_disk(node)
    volume, other = node.run_pod(node.create(), "monday"), node.write(node.create(), "other")
    image = SSD / f"volumes/{volume.name}.img"
    if not is_running:
        node.stop()
    node.shell(f"cp --sparse=always {image} {image}.part; sync {image}.part; mv {image}.part {image}")
    if not is_running:
        node.start()
    assert "save the data from its pod" in node.refusal(volume)
    assert node.read(other) == "other"
    node.client.unmount(volume)
    node.restart()
    confirm(node, volume)
    assert node.read(volume) == "monday"


def test_old_files_under_a_disk_in_fstab_are_refused_after_a_reset_of_the_kubelet(node):
    node.pools["default"] = "mnt/ssd"
    node.start()
    volume, disk = node.write(node.create(), "monday"), node.add_disk()
    manual.copy_by_hand(SSD, disk.path)
    disk.mount(SSD)
    node.add_to_fstab("mnt/ssd", disk.fs)
    node.write(volume, "tuesday")
    node.reboot()
    node.shell("rm -r kubelet/*")
    node.start()
    node.assert_is_unavailable(volume)
    assert soon(lambda: list((KUBELET / "plugins_registry").glob("*.sock"))), "pods could not terminate"
    disk.mount(SSD)
    assert node.read(volume) == "tuesday"


def test_a_late_disk_is_awaited_after_a_reset_of_the_kubelet_without_fstab(node):
    start_on_disk(node)
    volume = node.create()
    node.reboot()
    node.shell("rm -r kubelet/*")
    node.start()
    node.assert_is_unavailable(volume)


@pytest.mark.parametrize("reset", ["rm -r kubelet/*", "true"], ids=["reset", "reboot"])
def test_a_volume_that_was_moved_to_a_late_disk_is_not_deleted(node, reset):
    node.pools["fast"] = "fast"
    node.shell("mkdir -p fast/volumes")
    node.add_to_fstab("mnt/ssd", start_on_disk(node).fs)
    node.create()
    volume = node.create("fast")
    node.stop()
    node.shell("mv fast/volumes/* mnt/ssd/volumes")
    node.reboot()
    node.shell(reset)
    node.start()
    node.assert_is_unavailable(volume)


def test_a_volume_that_was_moved_to_a_locked_pool_is_not_deleted_after_a_reset_of_the_kubelet(node):
    node.pools["fast"] = "fast"
    node.shell("mkdir -p fast/volumes")
    node.start()
    node.create()
    volume = node.write(node.create(), "precious")
    node.stop()
    node.shell(f"mv var/lib/loop/volumes/{volume.name}.* fast/volumes; rm -r kubelet/*")
    lock = os.open(ROOT / "fast", os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        node.start()
        node.assert_is_unavailable(volume)
    finally:
        os.close(lock)
    assert node.read(volume) == "precious"


def test_an_unused_line_in_fstab_does_not_block_a_disk_below_it(node):
    node.add_to_fstab("mnt", "auto")
    start_on_disk(node)
    assert code(node.create) == "OK"


def test_scattered_pages_can_be_rewritten_after_a_snapshot(node):
    start_on_disk(node, "xfs")
    volume = node.create(size=64 * MIB, fs=None)
    device, pages = node.client.mount(volume), random.Random(1).sample(range(0, volume.size, 8192), 800)
    write_pages(device, pages, 8192)
    node.take_snapshot(volume)
    node.create(size=node.client.capacity(), fs=None)
    write_pages(device, pages, 8192)
    # Check that the volume can still be mounted and written in a full pool. Overwriting a block that is shared with the
    # snapshot needs a new block. The pool no longer has space to do that for all shared blocks, but the driver must not
    # refuse the mount for that reason.
    node.client.unmount(volume)
    node.restart()
    assert node.client.capacity() == 0
    write_pages(node.client.mount(volume), pages, 8192)


@pytest.mark.parametrize("way", ["as documented", "without chattr"])
def test_a_thick_volume_keeps_its_space_on_a_new_btrfs_disk(node, way):
    start_on_disk(node, "btrfs")
    volume, new = node.create(size=32 * MIB, fs=None), node.add_disk(fs="btrfs")
    overwrite(node.client.mount(volume), volume.size)
    node.client.unmount(volume)
    if way == "as documented":
        manual.replace_disk(SSD, new)
    else:
        node.shell(f"cp -a mnt/ssd/. {new.path}")
        linux.sync(new.path)
        node.unmount("mnt/ssd")
        new.mount(SSD)
    assert (new.free() - node.client.capacity() < volume.size) == (way != "without chattr")
    node.create(size=node.client.capacity(), fs=None)
    write_pages(node.client.mount(volume), range(0, volume.size, 128 << 10), 64 << 10)


def test_a_restart_does_not_make_a_copy_outdated(node):
    start_on_disk(node)
    volume, new = node.write(node.create(), "precious"), node.add_disk()
    manual.copy_by_hand(SSD, new.path)
    node.restart()
    node.unmount("mnt/ssd")
    new.mount(SSD)
    assert node.read(volume) == "precious"


def test_a_copy_after_a_shutdown_with_pods_needs_a_confirmation(node):
    old, new = start_on_disk(node), node.add_disk()
    volume = node.run_pod(node.create(), "precious")
    node.reboot()
    manual.copy_by_hand(old.path, new.path)
    new.mount(SSD)
    node.start()
    confirm(node, volume)
    assert node.read(volume) == "precious"


def test_a_second_pass_completes_a_copy_that_was_made_under_a_pod(node):
    start_on_disk(node)
    volume = node.run_pod(node.create(), "monday")
    node.shell("cp -a mnt/ssd copy")
    node.write(volume, "tuesday")
    node.shell("cp -au mnt/ssd/. copy")
    node.pools["default"] = "copy"
    node.restart()
    assert node.read(volume) == "tuesday"


def test_the_disk_of_a_cloned_vm_can_be_added(node):
    node.pools["rescue"] = "mnt/rescue"
    disk, other = start_on_disk(node), node.add_disk()
    template = {node_disk: node_disk.save_blocks() for node_disk in (node.root_disk, disk)}
    theirs = node.write(node.write(node.create(), "first"), "theirs")
    node.roll_back({other: disk.save_blocks(), **template})
    disk.mount(SSD)
    node.start()
    ours = node.write(node.create(), "ours")
    other.mount(ROOT / "mnt/rescue")
    for _ in range(2):
        node.wait_until_all_are_ready()
        assert [node.read(ours), node.read(theirs)] == ["ours", "theirs"]
        node.restart()


@pytest.mark.parametrize("disks", ["both", "system", "data"])
def test_only_a_rollback_of_the_data_disk_alone_needs_a_confirmation(node, disks):
    disk = start_on_disk(node)
    volume = node.run_pod(node.create(), "monday")
    chosen = {"both": [node.root_disk, disk], "system": [node.root_disk], "data": [disk]}[disks]
    saved = {node_disk: node_disk.save_blocks() for node_disk in chosen}
    node.write(volume, "tuesday")
    node.roll_back(saved)
    disk.mount(SSD)
    node.start()
    assert manual.confirm_as_advised(node, node.refusal(volume)) == ("default" if disks == "data" else None)
    assert node.read(volume) == ("tuesday" if disks == "system" else "monday")


def test_file_times_in_the_future_or_in_1970_stop_no_volume(node):
    start_on_disk(node)
    volume = node.write(node.create(), "precious")
    for moment in ("next year", "@1000"):
        node.stop()
        linux.run("find", SSD, KUBELET, "-exec", "touch", f"--date={moment}", "{}", "+")
        node.start()
        assert node.read(volume) == "precious"


@pytest.mark.parametrize("fs", ["ext4", "xfs"])
def test_a_new_volume_is_empty_and_writable_for_all_and_a_clone_keeps_its_mode(node, fs):
    node.start()
    volume = node.create(fs=fs, size=300 << 20, thin=True)
    root = node.client.mount(volume).parent
    assert (root.stat().st_mode & 0o7777, list(root.iterdir())) == (0o777, [])
    root.chmod(0o700)
    node.client.unmount(volume)
    clone = node.create(fs=fs, size=volume.size, thin=True, source=volume)
    assert [node.client.mount(each).parent.stat().st_mode & 0o7777 for each in (volume, clone)] == [0o700] * 2


def test_the_larger_clone_of_an_empty_thin_volume_stays_writable(node):
    node.start()
    clone = node.create(size=32 << 20, source=node.create(size=24 << 20, thin=True))
    root = node.client.mount(clone).parent
    device = linux.run("findmnt", "--noheadings", "--output=SOURCE", root).strip()
    # Check that ext4's first inode table is already initialized (zeroed) in the clone. Otherwise, the kernel tries to
    # initialize the table a few seconds after the mount. That attempt fails if the file system is empty and was grown
    # by resize2fs, as this clone was. The volume then becomes read-only.
    assert "ITABLE_ZEROED" in linux.run("dumpe2fs", device).partition("Group 0:")[2].splitlines()[0]
    (root / "file").write_text("text")
