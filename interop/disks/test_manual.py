"""Runs the commands of the manual as printed, and tests the arguments and tools of deploy/loop-disk."""

import fcntl
import os
import re
import shutil
from pathlib import Path

import pytest

from disks import linux, manual
from disks.host import ROOT
from disks.linux import MIB
from disks.manual import NEW, POOL, image_of, loop_disk, record_of, refuses
from harness import pages


def test_the_commands_of_the_page_run_as_printed(node):
    node.pools = {"default": "var/lib/csi-driver-loop"}
    pool, unrun = ROOT / node.pools["default"], pages.blocks(manual.PAGE, "bash")
    assert len("".join(unrun).splitlines()) <= 15
    # The cluster part `pools` runs this block.
    assert unrun.pop(0).startswith("kubectl exec")
    shutil.copy(manual.SCRIPT, ROOT)
    node.start()
    volume = node.write(node.create(), "monday")
    image = image_of(volume, pool)

    def follow(heading, index):
        block = pages.blocks(manual.PAGE, "bash", heading)[index]
        node.shell(re.sub("(?<=[ =])/", f"{ROOT}/", block).replace("pvc-1", volume.name))
        if block in unrun:
            unrun.remove(block)

    node.add_disk().mount(NEW)
    for index in (0, 2, 1):
        follow("Replace a disk", index)
    node.restart()
    manual.confirm_as_advised(node, node.refusal(volume))
    assert node.read(volume) == "monday"
    node.add_disk().mount(NEW)
    follow("Replace a disk", 0)
    node.restart()
    node.run_pod(volume, "tuesday")
    follow("Replace a disk", 1)
    node.client.unmount(volume)
    node.shell(f"mkdir -p mnt/backup mnt/fast/volumes; cp {image} mnt/backup; cp {image} mnt/fast/volumes")
    node.write(volume, "wednesday")
    follow("Restore an image", 0)
    assert node.read(volume) == "tuesday"
    follow("Restore an image", 1)
    file = node.client.mount(volume)
    follow("Restore an image", 2)
    assert file.read_text() == "wednesday"
    node.client.unmount(volume)
    follow("Large snapshots after a copy", 0)
    assert node.read(volume) == "wednesday"
    for index in (1, 2):
        follow("Remove an image", 0)
        follow("Remove an image", index)
        assert not list(image.parent.iterdir())
        image.write_text("another image")
    assert not unrun


@pytest.mark.parametrize("value", ["followHostMounts=true", "followHostMounts=false"])
def test_the_driver_lets_go_of_a_disk_that_moves_to_another_node(node, value):
    node.values.append(value)
    disk = node.add_disk("var/lib/loop")
    node.start()
    node.write(node.create(), "monday")
    linux.unmount(POOL)
    steps = pages.section(manual.PAGE.with_name("loop-recovery.md"), "A disk has moved to another node")
    if "restart the driver's pod" in steps:
        node.restart()
    assert disk.reconnect()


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
    damaged, copy = node.shell(f"md5sum <{image}"), ROOT / image.name
    linux.run("cp", "--sparse=always", image, copy)
    # e2fsck asks before each repair, and exits with 1 after a repair.
    node.shell(f"{command} {copy}" + " -y || [ $? = 1 ]" * (fs == "ext4"))
    loop_disk("restore", image, copy)
    assert node.read(volume) == "monday"
    assert node.shell(f"md5sum <{record_of(image)}/old.img") == damaged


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


def test_no_command_touches_an_image_that_a_pod_uses_even_if_losetup_is_missing_or_fails(node):
    node.start()
    volume = node.run_pod(node.create(), "monday")
    image, without_losetup = image_of(volume), ROOT / "bin"
    node.add_disk().mount(NEW)
    node.shell(f"cp {image} .; mkdir bin; ln -s /usr/bin/* bin; rm -f bin/losetup")
    failing = manual.path_with("losetup", '[ "$1" = --version ] && exec $REAL "$@"; exit 1')
    for arguments in [
        ("replace", POOL, NEW),
        ("restore", image, ROOT / image.name),
        ("remove", image),
        ("compact", image),
    ]:
        refuses("a pod uses", *arguments)
        refuses("cannot find losetup in PATH", *arguments, code=2, PATH=without_losetup)
        refuses("cannot check whether a pod uses", *arguments, code=2, PATH=failing)
    assert not list(ROOT.glob("var/**/*.loop-disk"))
    assert node.read(volume) == "monday"
    for _ in range(2):
        loop_disk("compact", image)
    assert node.read(volume) == "monday"


def test_bad_arguments_and_tools_change_nothing(node):
    image = POOL / "volumes/pvc-1.img"
    node.shell(f"mkdir -p {image.parent}; echo data | tee {image} pvc-1.img >pvc-2.img")
    node.add_disk().mount(NEW)
    files = sorted(ROOT.rglob("*"))
    assert "Exit code" in loop_disk("--help")
    for reason, *arguments in [
        ("expected a command",),
        ("expected a command", "delete", image),
        ("unexpected argument", "remove", ""),
        ("unexpected argument", "remove", image, "--force"),
        ("expected 2 paths", "replace", POOL),
        ("expected 1 path", "remove", image, image),
        ("only to replace", "remove", image, "--leave-out=file"),
        ("only to finish", "remove", image, "--without-pod"),
        ("got both", "finish", image, "--kept=file", "--unknown=id"),
        ("expected an .img file", "remove", POOL),
        ("expected an .img file", "restore", ROOT / image.name, image),
        ("expected a backup file", "restore", image, image),
        ("expected a backup file", "restore", image, ROOT / "missing/pvc-1.img"),
        ("expected a backup named", "restore", image, ROOT / "pvc-2.img"),
        ("expected a backup named", "restore", image.with_name("mistyped.img"), ROOT / image.name),
        ("expected a pool's directory", "replace", ROOT / "missing", NEW),
        ("at another place", "replace", POOL, POOL),
        ("for --leave-out", "replace", POOL, NEW, "--leave-out=volumes/mistyped.img"),
        ("for --leave-out", "replace", POOL, NEW, "--leave-out=volumes"),
        ("for --leave-out", "replace", POOL, NEW, f"--leave-out={ROOT / image.name}"),
    ]:
        refuses(reason, *arguments, code=2)
    refuses("has no pool", "replace", NEW, POOL)
    refuses("expected a pool or a mount point", "replace", POOL.parent, NEW)
    refuses("no image", "remove", image.with_name("mistyped.img"))
    refuses("no image", "compact", image.with_name("mistyped.img"))
    for command in ("undo", "finish"):
        refuses("nothing to", command, image)
    busybox = manual.path_with("cp", "echo 'cp: unrecognized option' >&2; exit 1")
    refuses("cannot use this cp", "replace", POOL, NEW, code=2, PATH=busybox)
    with Path("/run/loop-disk.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        refuses("another loop-disk", "remove", image, code=2)
    assert (sorted(ROOT.rglob("*")), image.read_text()) == (files, "data\n")


def test_what_was_set_aside_by_hand_stays(node):
    node.start()
    volume = node.write(node.create(), "monday")
    image = image_of(volume)
    files = [Path(f"{POOL}.old/volumes", image.name), Path(f"{image}.restore/old.img")]
    files.append(Path(f"{image}.removed", image.name))
    for file in files:
        file.parent.mkdir(parents=True)
        file.write_text("precious")
    refuses("has not made .*loop.old", "finish", POOL)
    refuses("has not made .*restore.*has not made .*removed", "finish", image)
    manual.replace_disk(POOL, node.add_disk())
    node.restart()
    linux.run("cp", image, ROOT)
    loop_disk("restore", image, ROOT / image.name)
    node.client.mount(volume)
    loop_disk("finish", POOL)
    loop_disk("finish", image)
    node.client.unmount(volume)
    loop_disk("remove", image)
    loop_disk("finish", image, f"--unknown={volume.id}")
    assert [file.read_text() for file in files] == ["precious"] * 3
