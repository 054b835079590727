"""Follows the manual's steps that move, overwrite or delete images: with success, with a failure halfway, and twice."""

import os
import re
import shutil

import pytest

from disks import linux, manual
from disks.host import ROOT
from disks.linux import MIB
from disks.node import overwrite
from harness import pages
from harness.processes import Failure

POOL, OLD = ROOT / "var/lib/loop", ROOT / "var/lib/loop.old"
# The heading of each block, and its position below that heading
COPY, SWAP, DELETE_OLD = (("Replace a disk", index) for index in range(3))
RESTORE, UNDO, FINISH = (("Restore an image", index) for index in range(3))
REMOVE, DELETE_REMOVED = (("Remove an image", index) for index in range(2))
DIG_HOLES = "Large snapshots after a copy", 0
HOST_MOUNTS = pytest.mark.parametrize("value", ["followHostMounts=true", "followHostMounts=false"])


def follow(block, **variables):
    if "IMAGE" in variables:
        variables.setdefault("BACKUP", backup_of(variables["IMAGE"]))
    manual.run_section(*block, **{"POOL": POOL} | variables)


def stops(block, reason, **variables):
    with pytest.raises(Failure, match=reason):
        follow(block, **variables)


def restart_if_told(node, heading="Replace a disk", page=manual.PAGE):
    if "restart the driver's pod" in pages.section(page, heading).lower():
        node.restart()


def image_of(volume, pool=POOL):
    return pool / f"volumes/{volume.name}.img"


def backup_of(image):
    return ROOT / image.name


def path_with_failing(program, first_argument="*"):
    """Returns a PATH in which a program fails if its first argument matches a shell pattern."""
    file = ROOT / "broken" / program
    file.parent.mkdir(exist_ok=True)
    failure = f"case $1 in {first_argument}) echo interrupted; exit 1; esac"
    file.write_text(f'#!/bin/sh\n{failure}\nexec {shutil.which(program)} "$@"\n')
    file.chmod(0o755)
    return f"{file.parent}:{os.environ['PATH']}"


def filled_volume(node):
    volume = node.create(size=64 * MIB)
    overwrite(node.client.mount(volume).with_name("large"), 40 * MIB)
    return node.write(volume, "monday")


@HOST_MOUNTS
def test_pods_write_to_the_disk_that_replaces_a_whole_disk(node, value):
    node.values.append(value)
    node.add_disk("var/lib/loop")
    node.start()
    volume, new = node.write(node.create(), "monday"), node.add_disk()
    follow(COPY, NEW=new.path)
    follow(SWAP, NEW=new.path)
    stops(SWAP, "no other disk", NEW=new.path)
    restart_if_told(node)
    node.run_pod(volume, "tuesday")
    follow(DELETE_OLD, NEW=new.path)
    node.reboot()
    new.mount(POOL)
    node.start()
    assert node.read(volume) == "tuesday"


def test_the_last_step_notices_pods_that_still_write_to_the_old_disk(node):
    node.values.append("followHostMounts=false")
    node.add_disk("var/lib/loop")
    node.start()
    volume, new = node.create(), node.add_disk()
    follow(COPY, NEW=new.path)
    follow(SWAP, NEW=new.path)
    node.run_pod(volume, "tuesday")
    stops(DELETE_OLD, "no pod runs", NEW=new.path)


@HOST_MOUNTS
@pytest.mark.parametrize("nested", ["disk", "bind mount", "directory"])
def test_a_plain_directory_moves_and_its_nested_pool_keeps_its_data(node, value, nested):
    node.values.append(value)
    node.pools["fast"] = "var/lib/loop/fast"
    disk = node.add_disk() if nested == "disk" else node.root_disk
    if nested == "directory":
        (POOL / "fast/volumes").mkdir(parents=True)
    else:
        disk.mount(POOL / "fast", "fast")
    node.start()
    volumes = [node.write(node.create(pool), "monday") for pool in node.pools]
    snapshot, new = node.take_snapshot(volumes[0]), node.add_disk()
    if nested != "directory":
        stops(COPY, "first unmount", NEW=new.path)
        linux.unmount(POOL / "fast")
    follow(COPY, NEW=new.path)
    follow(SWAP, POOL=f"{POOL}/", NEW=new.path)
    stops(SWAP, "no other disk", NEW=new.path)
    stops(DELETE_OLD, "no pod runs", NEW=new.path)
    if nested != "directory":
        disk.mount(POOL / "fast", "fast")
    restart_if_told(node)
    for volume in volumes:
        assert node.read(volume) == "monday"
        node.run_pod(volume, "tuesday")
    (OLD / "volumes/other.img").write_text("the only copy")
    stops(DELETE_OLD, "no complete copy", NEW=new.path)
    (OLD / "volumes/other.img").unlink()
    for _ in range(2):
        follow(DELETE_OLD, NEW=new.path)
    assert not OLD.exists()
    node.restart()
    assert [node.read(volume) for volume in volumes] == ["tuesday"] * 2
    assert node.read(node.create(source=snapshot)) == "monday"


def test_a_repeated_copy_keeps_the_newer_images(node):
    old, new = node.add_disk("var/lib/loop"), node.add_disk()
    node.start()
    volume = node.write(node.create(), "monday")
    follow(COPY, NEW=new.path)
    linux.unmount(POOL)
    new.mount(POOL)
    node.write(volume, "tuesday")
    stops(COPY, "may have newer data", POOL=old.path, NEW=new.path)
    assert node.read(volume) == "tuesday"


@pytest.mark.parametrize("fs", ["ext4", "btrfs"])
def test_the_old_images_stay_if_the_user_overlooks_a_failed_copy(node, fs):
    node.start()
    volume, new = filled_volume(node), node.add_disk(fs=fs)
    new.occupy("ballast", 16 * MIB)
    new.mount(ROOT / "new", "pool")
    stops(COPY, "No space left", NEW=ROOT / "new")
    stops(COPY, "not empty", NEW=ROOT / "new")
    stops(SWAP, "different files", NEW=ROOT / "new")
    stops(DELETE_OLD, "is not mounted at", NEW=new.path)
    assert node.read(volume) == "monday"


def test_a_whole_disk_stays_if_another_file_was_not_copied_completely(node):
    node.add_disk("var/lib/loop")
    node.start()
    new = node.add_disk()
    overwrite(POOL / "archive", 2 * MIB)
    follow(COPY, NEW=new.path)
    os.truncate(new.path / "archive", MIB)
    stops(SWAP, "different files", NEW=new.path)
    assert (POOL / "archive").stat().st_size == 2 * MIB


def test_the_old_images_stay_if_a_pod_has_written_after_the_copy(node):
    node.start()
    volume, new = node.write(node.create(), "monday"), node.add_disk()
    follow(COPY, NEW=new.path)
    node.write(volume, "tuesday")
    stops(SWAP, "different files", NEW=new.path)
    # The user overlooks the refusal.
    node.restart()
    file = node.client.mount(volume)
    stops(DELETE_OLD, "is not mounted at", NEW=new.path)
    assert file.read_text() == "tuesday"


@HOST_MOUNTS
def test_the_old_images_can_be_put_back_after_a_failed_swap(node, value):
    node.values.append(value)
    node.start()
    volume, new = node.write(node.create(), "monday"), node.add_disk()
    follow(COPY, NEW=new.path)
    stops(SWAP, "interrupted", NEW=new.path, PATH=path_with_failing("mount"))
    stops(SWAP, "different files", NEW=new.path)
    stops(DELETE_OLD, "is not mounted at", NEW=new.path)
    assert node.refusal(volume), "a pod runs from the old images"
    node.shell(f"mv {OLD}/* {POOL}; rmdir {OLD}")
    node.restart()
    assert node.read(volume) == "monday"


@HOST_MOUNTS
def test_the_driver_lets_go_of_a_disk_that_moves_to_another_node(node, value):
    node.values.append(value)
    disk = node.add_disk("var/lib/loop")
    node.start()
    node.write(node.create(), "monday")
    linux.unmount(POOL)
    restart_if_told(node, "A disk has moved to another node", manual.PAGE.with_name("loop-recovery.md"))
    assert disk.reconnect()


def test_a_restore_keeps_the_old_image_until_a_pod_runs(node):
    node.start()
    volume = node.write(node.create(), "monday")
    image = image_of(volume)
    linux.run("cp", image, backup_of(image))
    node.write(volume, "mistake")
    stops(RESTORE, "check BACKUP and IMAGE", IMAGE=backup_of(image), BACKUP=image)
    follow(RESTORE, IMAGE=image)
    stops(FINISH, "no pod runs", IMAGE=image)
    node.restart()
    assert node.read(volume) == "monday"
    node.write(volume, "tuesday")
    stops(RESTORE, "earlier restore", IMAGE=image)
    file = node.client.mount(volume)
    follow(FINISH, IMAGE=image)
    stops(FINISH, "No such file", IMAGE=image)
    assert file.read_text() == "tuesday"
    assert sorted(image.parent.iterdir()) == [image, image.with_suffix(".json")]


@pytest.mark.parametrize("damage", ["truncated", "random"])
def test_a_restore_from_a_bad_backup_can_be_undone(node, damage):
    node.start()
    volume = node.write(node.create(), "monday")
    image = image_of(volume)
    original = image.read_bytes()
    backup_of(image).write_bytes(original[:MIB] if damage == "truncated" else os.urandom(len(original)))
    follow(RESTORE, IMAGE=image)
    assert any(file.read_bytes() == original for file in POOL.rglob("*.img"))
    assert node.refusal(volume)
    stops(FINISH, "no pod runs", IMAGE=image)
    follow(UNDO, IMAGE=image)
    stops(UNDO, "no old image", IMAGE=image)
    stops(FINISH, "no pod runs", IMAGE=image)
    file = node.client.mount(volume)
    follow(FINISH, IMAGE=image)
    assert file.read_text() == "monday"


def test_a_whole_disk_can_be_mounted_again_after_a_failed_swap(node):
    old, new = node.add_disk("var/lib/loop"), node.add_disk()
    node.start()
    volume = node.write(node.create(), "monday")
    follow(COPY, NEW=new.path)
    stops(SWAP, "interrupted", NEW=new.path, PATH=path_with_failing("mount"))
    stops(SWAP, "different files", NEW=new.path)
    stops(DELETE_OLD, "is not mounted at", NEW=new.path)
    old.mount(POOL)
    node.restart()
    assert node.read(volume) == "monday"


@pytest.mark.parametrize(("block", "source"), [(RESTORE, "*/part"), (UNDO, "*/old.img")])
def test_the_old_image_survives_a_failure_between_two_renames(node, block, source):
    node.start()
    volume = node.create()
    image = image_of(volume)
    linux.run("cp", image, backup_of(image))
    node.write(volume, "tuesday")
    if block == UNDO:
        follow(RESTORE, IMAGE=image)
    stops(block, "interrupted", IMAGE=image, PATH=path_with_failing("mv", source))
    stops(FINISH, "no pod runs", IMAGE=image)
    follow(UNDO, IMAGE=image)
    assert node.read(volume) == "tuesday"


def test_trying_a_second_backup_keeps_the_original(node):
    node.start()
    volume = node.write(node.create(), "monday")
    image, elsewhere = image_of(volume), node.add_disk().path / "kept"
    linux.run("cp", image, backup_of(image))
    node.write(volume, "tuesday")
    original = image.read_bytes()
    follow(RESTORE, IMAGE=image)
    stops(RESTORE, "move it to another disk", IMAGE=image)
    linux.run("mv", f"{image}.restore", elsewhere)
    follow(RESTORE, IMAGE=image)
    assert (node.read(volume), (elsewhere / "old.img").read_bytes()) == ("monday", original)


def test_a_backup_is_not_restored_over_another_volume(node):
    node.start()
    first, second = (node.write(node.create(), text) for text in ("first", "second"))
    backup = backup_of(image_of(second))
    linux.run("cp", image_of(second), backup)
    files = sorted(POOL.glob("volumes/*"))
    for image in (image_of(first), POOL / "volumes/mistyped.img"):
        stops(RESTORE, "expected a backup named", IMAGE=image, BACKUP=backup)
    assert (node.read(first), sorted(POOL.glob("volumes/*"))) == ("first", files)


@pytest.mark.parametrize(("fs", "tool"), [("ext4", "e2fsck"), ("xfs", "xfs_repair")])
def test_a_repair_of_a_copy_keeps_the_damaged_image(node, fs, tool):
    node.add_disk("var/lib/loop", size=1024 * MIB)
    node.start()
    volume = node.write(node.create(fs=fs, size=300 * MIB), "monday")
    image = image_of(volume)
    with image.open("r+b") as file:
        file.write(bytes(2048 if fs == "ext4" else 512))
    # The driver waits for 30 s after a recent write.
    os.utime(image, (0, 0))
    assert "expected ext4 or xfs" in node.refusal(volume)
    advice = pages.section(manual.PAGE.with_name("loop-troubleshooting.md"), "Repair a volume")
    [command] = re.findall(f"`expected ext4 or xfs`.*`({tool}.*?)`", advice)
    damaged = node.shell(f"md5sum <{image}")
    linux.run("cp", "--sparse=always", image, backup_of(image))
    # e2fsck asks before each repair, and exits with 1 after a repair.
    node.shell(f"{command} {backup_of(image)}" + " -y || [ $? = 1 ]" * (fs == "ext4"))
    follow(RESTORE, IMAGE=image)
    assert node.read(volume) == "monday"
    assert node.shell(f"md5sum <{image}.restore/old.img") == damaged


def test_a_restore_on_a_full_disk_keeps_the_image_and_can_be_retried(node):
    disk = node.add_disk("var/lib/loop")
    node.start()
    volume = filled_volume(node)
    image = image_of(volume)
    linux.run("cp", image, backup_of(image))
    node.write(volume, "tuesday")
    disk.occupy("ballast", 16 * MIB)
    stops(RESTORE, "No space left", IMAGE=image)
    stops(UNDO, "no old image", IMAGE=image)
    follow(FINISH, IMAGE=image)
    assert node.read(volume) == "tuesday"
    (disk.path / "ballast").unlink()
    follow(RESTORE, IMAGE=image)
    assert node.read(volume) == "monday"


def test_the_advice_for_a_short_image_never_shrinks_an_image(node):
    node.start()
    volume = node.create(fs=None)
    os.truncate(image_of(volume), MIB)
    [command] = re.findall("`(truncate .*?)`", node.refusal(volume))
    node.shell(command)
    assert image_of(volume).stat().st_size == volume.size
    os.truncate(image_of(volume), 2 * volume.size)
    node.shell(command)
    assert image_of(volume).stat().st_size == 2 * volume.size


def test_a_wrong_choice_after_a_failed_move_between_pools_can_be_undone(node):
    node.pools["fast"] = "mnt/fast"
    disk = node.add_disk("mnt/fast")
    node.start()
    volume = filled_volume(node)
    whole, partial = image_of(volume), image_of(volume, disk.path)
    disk.occupy("ballast", 16 * MIB)
    node.shell(f"cp -a {whole.with_suffix('.json')} {partial.parent}; ! mv {whole} {partial}")
    node.restart()
    assert re.search("both have.*delete nothing", node.refusal(volume))
    follow(REMOVE, IMAGE=whole)
    stops(REMOVE, "no image", IMAGE=whole)
    assert node.refusal(volume)
    stops(DELETE_REMOVED, "not a complete copy", IMAGE=whole, KEPT=partial)
    node.shell(f"mv {whole}.removed/* {whole.parent}")
    stops(REMOVE, "File exists", IMAGE=whole)
    follow(REMOVE, IMAGE=partial)
    assert node.command("confirm-disk", "fast", "--yes").returncode == 0
    assert node.read(volume) == "monday"
    follow(DELETE_REMOVED, IMAGE=partial, KEPT=whole)
    stops(DELETE_REMOVED, "No such file", IMAGE=partial, KEPT=whole)
    assert (node.read(volume), list(partial.parent.iterdir())) == ("monday", [])


def test_an_unknown_image_is_removed_and_its_pool_keeps_working(node):
    node.start()
    unknown, other = node.create(), node.write(node.create(), "monday")
    follow(REMOVE, IMAGE=image_of(unknown))
    assert node.command("confirm-disk", "default", "--yes").returncode == 0
    stops(DELETE_REMOVED, "KEPT", IMAGE=image_of(unknown))
    stops(DELETE_REMOVED, "not a complete copy", IMAGE=image_of(unknown), KEPT=f"unknown:{other.id}")
    follow(DELETE_REMOVED, IMAGE=image_of(unknown), KEPT=f"unknown:{unknown.id}")
    assert (node.read(other), list(POOL.rglob("*.img"))) == ("monday", [image_of(other)])


def test_no_block_touches_an_image_that_a_pod_uses(node):
    node.start()
    volume, new = node.run_pod(node.create(), "monday"), node.add_disk()
    for block in (COPY, SWAP, RESTORE, UNDO, REMOVE, DIG_HOLES):
        stops(block, "a pod uses", IMAGE=image_of(volume), NEW=new.path)
    stops(DELETE_OLD, "is not mounted at", NEW=new.path)
    assert node.read(volume) == "monday"
    for _ in range(2):
        follow(DIG_HOLES, IMAGE=image_of(volume))
    assert node.read(volume) == "monday"


def test_the_page_has_only_tested_blocks_and_none_runs_without_its_variables(node):
    tested = [COPY, SWAP, DELETE_OLD, RESTORE, UNDO, FINISH, REMOVE, DELETE_REMOVED, DIG_HOLES]
    assert not pages.blocks(manual.PAGE, "bash", "Btrfs")
    assert len(pages.blocks(manual.PAGE, "bash")) == len(tested)
    for block in tested:
        stops(block, "parameter null or not set", POOL="")
