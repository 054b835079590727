"""Repeats `loop-disk replace` while the old disk gets worse, and continues stored records of loop-disk."""

import filecmp
import os
import re

import pytest

from disks import linux, manual
from disks.host import ROOT
from disks.linux import MIB
from disks.manual import NEW, POOL, attempt, image_of, loop_disk, path_with, record_of, refuses, run_release
from disks.node import overwrite
from harness import pages

REPLACE, UNDO, FINISH = ("replace", POOL, NEW), ("undo", POOL), ("finish", POOL)
# How a run ends once cp has finished: a program, and the script that replaces it
ENDINGS = {
    "SIGKILL": ("chown", "kill -KILL 0"),
    "second Ctrl-C": ("sync", f'[ "$2" = {NEW} ] && kill -INT 0; exec $REAL "$@"'),
    "disconnect": ("chown", "exit 1"),
    "power cut": ("chown", f"sync --file-system {NEW}; kill -KILL 0"),
}


def start(node, new_size=400 * MIB):
    """Returns the pool's disk, a new disk at its temporary place, and a volume with 40 MiB of data."""
    old, new = node.add_disk("var/lib/loop"), node.add_disk("mnt/new", size=new_size)
    node.start()
    return old, new, node.filled_volume("monday")


def interrupt(ending="SIGKILL"):
    assert attempt(*REPLACE, PATH=path_with(*ENDINGS[ending])).returncode


def reboot(node, old, new, **options):
    node.reboot(**options)
    old.mount(POOL)
    new.mount(NEW)
    node.start()


def restore_rescued_copy(node, volume):
    """Goes on without the volume's image, and restores its earlier copy."""
    output = loop_disk(*REPLACE, f"--leave-out={image_of(volume)}")
    [directory] = re.findall(r"(\S+) has earlier copies", output)
    node.restart()
    manual.confirm_as_advised(node, node.refusal(volume))
    loop_disk("restore", image_of(volume), f"{directory}/volumes/{volume.name}.img")


@pytest.mark.parametrize("ending", ENDINGS)
def test_an_unrecorded_copy_outlives_new_bad_sectors(node, ending):
    old, new, volume = start(node)
    interrupt(ending)
    if ending == "power cut":
        reboot(node, old, new, cut_power=True)
        linux.run("mount", "-o", "remount,ro", POOL)
    old.damage(image_of(volume))
    for _ in range(2):
        refuses(f"Input/output error.*volumes/{volume.name}.img\n.*--leave-out", *REPLACE)
    restore_rescued_copy(node, volume)
    assert node.read(volume) == "monday"


def test_an_outdated_copy_outlives_an_original_that_cannot_be_copied_again(node):
    old, new, volume = start(node)
    refuses("the copy has failed", *REPLACE, PATH=path_with("cp", '$REAL "$@"; [ "$1" = --version ]'))
    reboot(node, old, new)
    node.write(volume, "tuesday")
    linux.run("mount", "-o", "remount,ro", POOL)
    old.damage(image_of(volume))
    refuses("Input/output error.*--leave-out", *REPLACE)
    restore_rescued_copy(node, volume)
    assert node.read(volume) == "monday"


def test_a_copy_that_a_power_cut_has_damaged_is_not_trusted(node):
    _, _, volume = start(node)
    interrupt()
    copy = image_of(volume, NEW)
    times = copy.stat()
    overwrite(copy, MIB)
    os.utime(copy, ns=(times.st_atime_ns, times.st_mtime_ns))
    assert "has earlier copies" in loop_disk(*REPLACE)
    node.restart()
    assert node.read(volume) == "monday"


def test_a_repeated_replace_refuses_another_disk_at_the_pool(node):
    _, _, volume = start(node)
    interrupt()
    node.stop()
    linux.unmount(POOL)
    node.add_disk("mnt/other").mount(POOL)
    refuses("found no pool", *REPLACE)
    assert image_of(volume, NEW).exists()


def test_the_copy_of_a_file_that_is_only_named_like_the_drivers_is_kept(node):
    start(node)
    (POOL / "app").mkdir()
    (POOL / "app/generation").write_text("7")
    interrupt()
    loop_disk(*REPLACE, "--leave-out=app/generation")
    assert [file.read_text() for file in POOL.glob("*.rescued/app/generation")] == ["7"]


@pytest.mark.parametrize("copied", [0, 30 * MIB + 1, 64 * MIB])
def test_an_interrupted_copy_continues_on_a_disk_without_spare_space(node, copied):
    old, new, volume = start(node, new_size=110 * MIB)
    interrupt()
    os.truncate(image_of(volume, NEW), copied)
    os.utime(image_of(volume, NEW))
    assert "earlier copies" not in loop_disk(*REPLACE)
    assert filecmp.cmp(image_of(volume, old.path), image_of(volume, new.path), shallow=False)
    assert image_of(volume).stat().st_blocks * 512 < 50 * MIB
    node.restart()
    assert node.read(volume) == "monday"


@pytest.mark.parametrize(
    ("program", "script"),
    [
        ("dd", 'case "$*" in *conv=sparse*) exit 0; esac; exec $REAL "$@"'),
        ("cmp", 'case $1 in --*) exit 1; esac; exec $REAL "$@"'),
    ],
    ids=["dd of uutils leaves out a final hole", "cmp of BusyBox has no long flags"],
)
def test_an_interrupted_copy_continues_with_other_tools_than_gnus(node, program, script):
    start(node)
    content = b"data" + bytes(MIB)
    (POOL / "archive").write_bytes(content)
    interrupt()
    os.truncate(NEW / "archive", 4096)
    assert "earlier copies" not in loop_disk(*REPLACE, PATH=path_with(program, script))
    assert (POOL / "archive").read_bytes() == content


@pytest.mark.parametrize("program", ["cmp", "dd"])
def test_ctrl_c_in_a_repeated_replace_names_the_file_that_hangs(node, program):
    _, _, volume = start(node)
    interrupt()
    hangs = path_with(program, 'case "$*" in *.img*) kill -INT 0; esac; exec $REAL "$@"')
    refuses(f"interrupted at:\nvolumes/{volume.name}.img\n.*--leave-out.*stays read-only", *REPLACE, PATH=hangs)
    restore_rescued_copy(node, volume)
    assert node.read(volume) == "monday"


@pytest.mark.parametrize("fs", ["ext4", "xfs"])
def test_each_error_leads_to_the_copy_after_the_old_disk_has_died(node, fs):
    old, new = node.add_disk("var/lib/loop", fs), node.add_disk("mnt/new")
    node.start()
    volume, incomplete = node.write(node.create(), "monday"), node.create()
    interrupt()
    os.truncate(image_of(incomplete, NEW), MIB)
    old.die()
    linux.run("sh", "-c", f"xfs_io -x -c shutdown {POOL} || true")
    link = "loop-disks.md#if-the-old-disk-dies"
    for place in ("the old disk", "nothing", "the copy"):
        if place == "nothing":
            linux.unmount(POOL)
        if place == "the copy":
            new.mount(POOL)
        for command in (REPLACE, FINISH) if place == "the copy" else (REPLACE, UNDO, FINISH):
            ended = attempt(*command)
            assert ended.returncode and link in ended.stderr, (place, ended)
    advice = pages.section(manual.PAGE, "If the old disk dies")
    assert "POOL.loop-disk" in advice and "confirm-disk" in advice
    record_of(POOL).rename(ROOT / "elsewhere")
    node.restart()
    manual.confirm_as_advised(node, node.refusal(volume))
    assert node.read(volume) == "monday"
    assert "is incomplete" in node.refusal(incomplete)


def test_a_complete_copy_replaces_a_disk_that_has_died_before_the_swap(node):
    old, new, volume = start(node)
    assert attempt(*REPLACE, PATH=path_with("umount", "kill -KILL 0")).returncode
    old.die()
    [unmount] = re.findall("`(umount .*?)`", pages.section(manual.PAGE, "If the old disk dies"))
    linux.run(*unmount.split(), POOL)
    assert attempt(*REPLACE, PATH=path_with("mount", "kill -KILL 0")).returncode
    for _ in range(2):
        assert "swapped" in loop_disk(*REPLACE)
    node.restart()
    assert POOL.samefile(new.path) and node.read(volume) == "monday"


@pytest.mark.parametrize("release", ["dc1174ef", "3aa99bf5"])
@pytest.mark.parametrize("step", ["continue", "undo", "finish"])
def test_a_replace_of_an_earlier_release_goes_on(node, release, step):
    old, new, volume = start(node)
    if step == "continue":
        assert run_release(release, *REPLACE, PATH=path_with(*ENDINGS["SIGKILL"]))
        loop_disk(*REPLACE)
    else:
        assert run_release(release, *REPLACE) == 0
    if step == "undo":
        node.stop()
        refuses("the old disk .* is not mounted", *UNDO)
        old.mount(POOL)
        loop_disk(*UNDO)
    node.restart()
    manual.confirm_as_advised(node, node.refusal(volume))
    file = node.client.mount(volume)
    loop_disk(*FINISH)
    assert file.read_text() == "monday" and POOL.samefile((old if step == "undo" else new).path)
    assert not record_of(POOL).exists()


@pytest.mark.parametrize("step", ["continue", "undo"])
def test_a_restore_of_the_first_release_goes_on(node, step):
    _, _, volume = start(node)
    image, backup = image_of(volume), ROOT / image_of(volume).name
    linux.run("cp", image, backup)
    node.write(volume, "tuesday")
    assert run_release("dc1174ef", "restore", image, backup, PATH=path_with("mv", '$REAL "$@"; kill -KILL 0'))
    loop_disk(*(("undo", image) if step == "undo" else ("restore", image, backup)))
    file = node.client.mount(volume)
    loop_disk("finish", image)
    assert file.read_text() == ("tuesday" if step == "undo" else "monday") and not record_of(image).exists()
