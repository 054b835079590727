"""Tests that the driver reports an expansion as successful only after the new size is synced to the disk."""

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from disks.client import code
from disks.host import ROOT
from disks.linux import MIB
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


@contextmanager
def skipped_fsync(node, image, signal_name):
    """Uses strace to skip the driver's next fsync of the file `image`: the call returns success but syncs nothing.

    At that call, strace also sends the driver the signal `signal_name`, such as "STOP" or "KILL". Yields the path of
    strace's log file.
    """
    pid, log = node.process.pid, node.log.with_name("fsyncs")
    options = ["--trace=fsync", f"--trace-path={image}", f"--inject=fsync:retval=0:signal={signal_name}:when=1"]
    with subprocess.Popen(["strace", "-f", "-q", *options, "-o", log, "-p", str(pid)]) as tracer:
        try:
            statuses = [thread / "status" for thread in Path(f"/proc/{pid}/task").iterdir()]
            assert soon(lambda: not any(file.exists() and "TracerPid:\t0" in file.read_text() for file in statuses))
            yield log
        finally:
            # Use SIGKILL, because after SIGTERM strace can wait forever to detach from a driver that is exiting.
            tracer.kill()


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
