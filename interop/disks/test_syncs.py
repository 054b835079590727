"""Tests that the driver reports images and their sizes correctly if I/O fails or is interrupted."""

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from disks.client import code
from disks.host import ROOT
from disks.linux import MIB
from disks.node import together
from disks.waiting import soon


def start_with_raw_volume(node):
    """Starts the driver with a pool on a Btrfs disk, and creates and publishes a raw block volume of 8 MiB.

    Returns the disk, the volume, and the path of the volume's image file.
    """
    node.pools["slow"] = "mnt/slow"
    disk = node.add_disk("mnt/slow", "btrfs")
    node.start()
    volume = node.create("slow", fs=None, size=8 * MIB)
    node.client.mount(volume)
    return disk, volume, ROOT / f"mnt/slow/volumes/{volume.name}.img"


def skipped_fsync(node, image, signal_name):
    """Uses strace to skip the driver's next fsync of the file `image`: the call returns success but syncs nothing.

    At that call, strace also sends the driver the signal `signal_name`, such as "STOP" or "KILL". Yields the path of
    strace's log file.
    """
    injection = f"--inject=fsync:retval=0:signal={signal_name}:when=1"
    return traced(node, "--trace=fsync", f"--trace-path={image}", injection)


@contextmanager
def traced(node, *options):
    """Attaches strace with the given options to the driver, and yields the path of strace's log file."""
    pid, log = node.process.pid, node.log.with_name("fsyncs")
    with subprocess.Popen(["strace", "-f", "-q", *options, "-o", log, "-p", str(pid)]) as tracer:
        try:
            assert soon(lambda: not any(map(is_untraced, Path(f"/proc/{pid}/task").iterdir())))
            yield log
        finally:
            # Use SIGKILL, because after SIGTERM strace can wait forever to detach from a driver that is exiting.
            tracer.kill()


def is_untraced(thread):
    try:
        return "TracerPid:\t0" in (thread / "status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


def test_an_expansion_fails_if_btrfs_reports_a_successful_fsync_after_it_has_lost_the_change(node):
    disk, volume, image = start_with_raw_volume(node)
    with ThreadPoolExecutor() as threads, skipped_fsync(node, image, "STOP") as log:
        result = threads.submit(code, node.client.expand, volume, 16 * MIB)
        assert soon(lambda: "stopped by SIGSTOP" in log.read_text())
        disk.die()
        subprocess.run(["sync", "--file-system", disk.path], capture_output=True, check=False)
        os.kill(node.process.pid, signal.SIGCONT)
        assert result.result() in ("UNAVAILABLE", "FAILED_PRECONDITION")


def test_the_retry_of_an_expansion_that_was_killed_before_its_fsync_survives_a_power_cut(node):
    disk, volume, image = start_with_raw_volume(node)
    with skipped_fsync(node, image, "KILL"):
        assert code(node.client.expand, volume, 16 * MIB) == "UNAVAILABLE"
    node.kill()
    node.start()
    node.client.expand(volume, 16 * MIB)
    node.reboot(cut_power=True)
    disk.mount(ROOT / "mnt/slow")
    assert image.stat().st_size == 16 * MIB


def test_a_creation_can_be_retried_if_its_fsync_fails_while_another_call_saves_the_disk_record(node):
    _, _, image = start_with_raw_volume(node)
    directory = image.parent
    volumes = [node.volume("slow", fs=None, size=MIB) for _ in range(3)]
    # A call reads `disk-id` after it has looked for a failed fsync, and before it saves the disk record.
    slow_saves = [f"--trace-path={directory.with_name('disk-id')}", "--inject=read:delay_enter=150ms"]
    with traced(node, f"--trace-path={directory}", "--inject=fsync:error=EIO", *slow_saves):
        assert "OK" not in together(node.client.create, volumes)
        node.kill()
    unsynced = [file for volume in volumes for file in directory.glob(f"{volume.name}.*")]
    assert unsynced
    for file in unsynced:
        file.unlink()
    node.start()
    for volume in volumes:
        node.client.create(volume)


def test_a_creation_can_be_retried_if_the_disk_loses_the_files_during_their_fsync(node):
    _, _, image = start_with_raw_volume(node)
    volume = node.volume("slow", fs=None, size=MIB)
    options = [f"--trace-path={image.parent}", "--inject=fsync:delay_enter=600s"]
    with ThreadPoolExecutor() as threads, traced(node, *options):
        threads.submit(code, node.client.create, volume)
        assert soon(lambda: node.gauge("volumes", "slow") == 2)
        for file in image.parent.glob(f"{volume.name}.*"):
            file.unlink()
        assert soon(lambda: node.gauge("volumes", "slow") == 1)
        node.process.kill()
    node.kill()
    node.start()
    node.client.create(volume)


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_retry_of_a_creation_succeeds_only_after_a_successful_fsync(node, is_lost):
    _, old_volume, image = start_with_raw_volume(node)
    volume = node.volume("slow", fs=None, size=MIB)

    def lose_files():
        node.kill()
        for extension in ("img", "json"):
            image.with_name(f"{volume.name}.{extension}").unlink()
        node.start()

    with traced(node, f"--trace-path={image.parent}", "--inject=fsync:error=EIO"):
        assert code(node.client.create, volume) == "UNAVAILABLE"
        # The pool opens again, and finds the new files in the kernel's cache.
        assert soon(lambda: code(node.client.create, old_volume) == "OK")
        assert code(node.client.create, volume) == "UNAVAILABLE"
    if is_lost:
        lose_files()
    node.client.create(volume)
    lose_files()
    assert "is missing" in node.refusal(volume)


def test_the_lists_have_the_images_that_a_failed_btrfs_omits_from_its_directories(node):
    _, volume, image = start_with_raw_volume(node)
    snapshot = node.take_snapshot(volume)
    paths = [f"--trace-path={image.parent.with_name(name)}" for name in ("volumes", "snapshots")]
    with traced(node, *paths, "--inject=getdents64:retval=0"):
        assert list(node.client.volume_ids()) == [volume.id]
        assert list(node.client.snapshot_ids()) == [snapshot.id]


def test_the_list_omits_an_unreadable_volume_only_if_its_disk_is_readable(node):
    node.pools["slow"] = "mnt/slow"
    disk = node.add_disk("mnt/slow")
    node.start()
    unreadable, readable = node.create("slow"), node.create("slow")
    with traced(node, f"--trace-path={ROOT}/mnt/slow/volumes/{unreadable.name}.json", "--inject=read:error=EIO"):
        assert node.client.volume_ids() == {readable.id}
        disk.die(silently=True)
        assert code(node.client.volume_ids) == "UNAVAILABLE"
