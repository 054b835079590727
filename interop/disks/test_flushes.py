"""Counts the flushes that a database's commit causes on the pool's disk."""

import os
import statistics
import time
from pathlib import Path

import pytest

from disks.linux import MIB
from disks.node import overwrite

COMMITS, PAGE = 100, 8192


@pytest.mark.parametrize("fs", ["ext4", "xfs"])
def test_a_commit_in_a_volume_costs_about_twice_the_flushes(node, fs):
    node.pools["default"] = "mnt/disk"
    disk = node.add_disk("mnt/disk", fs)
    node.start()
    files = [disk.path / "log", node.client.mount(node.create(size=64 * MIB))]
    for mode in ("overwrite", "append"):
        rounds = [[flushes_per_commit(disk, file, mode) for file in files] for _ in range(3)]
        directory_flushes, volume_flushes = map(statistics.median, zip(*rounds, strict=True))
        print(f"{fs} pool, {mode}: {directory_flushes:.1f} flushes in a directory, {volume_flushes:.1f} in a volume")
        # Each fdatasync in the volume must flush the disk at least once, or a power cut could lose the data. The upper
        # limit checks the documented cost: a volume needs about twice as many flushes as a plain directory.
        assert 1 <= volume_flushes <= 2.5 * directory_flushes


def flushes_per_commit(disk, file, mode):
    def flushes():
        return int(Path("/sys/block", Path(disk.device).name, "stat").read_text().split()[15])

    overwrite(file, MIB)
    before = flushes()
    with file.open("ab" if mode == "append" else "r+b", buffering=0) as log:
        for _ in range(COMMITS):
            log.write(b"x" * PAGE)
            os.fdatasync(log.fileno())
            # Pause to imitate a real disk, which is slower than this in-memory disk. On a real disk, each write changes
            # the image file's modification time, and saving that change costs a flush. Without the pause, several
            # writes would get the same timestamp, and the test would count too few flushes.
            time.sleep(0.01)
    return (flushes() - before) / COMMITS
