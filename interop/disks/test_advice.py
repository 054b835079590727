"""Tests that the commands in the driver's error messages work in a shell, whatever the pool's path is."""

import os
import re
import subprocess

import pytest

from disks import linux
from disks.host import ROOT
from disks.linux import MIB
from disks.waiting import soon

pytestmark = pytest.mark.parametrize("name", ["plain", "my pool's $HOME"])


@pytest.fixture
def disk(node, name):
    node.pools["other"] = f"mnt/disk/{name}"
    disk = node.add_disk("mnt/disk")
    (disk.path / name / "volumes").mkdir(parents=True)
    (disk.path / "my").write_text("bystander")
    node.start()
    yield disk
    assert (disk.path / "my").read_text() == "bystander"


def follow_advice(node, volume, program):
    """Runs the command that the refused mount of a volume suggests."""
    [command] = re.findall(f"`({program} .*?)`", node.refusal(volume))
    subprocess.run(["sh", "-ec", command], cwd=ROOT, check=True)


def test_truncate_extends_a_short_image(node, disk, name):
    volume = node.create("other", fs=None)
    image = disk.path / name / f"volumes/{volume.name}.img"
    os.truncate(image, MIB)
    follow_advice(node, volume, "truncate")
    assert image.stat().st_size == volume.size


def test_chmod_ends_the_wait_for_a_restore(node, disk, name):
    volume = node.create("other", fs=None)
    image = disk.path / name / f"volumes/{volume.name}.img"
    image.unlink()
    assert soon(lambda: "is missing" in node.refusal(volume))
    linux.run("fallocate", f"--length={volume.size}", image)
    with image.open("r+b") as file:
        file.write(b"start")
    follow_advice(node, volume, "chmod")
    assert not node.refusal(volume)


def test_rm_frees_the_spare_space(node, disk, name, tmp_path):
    volume = node.write(node.create("other", thin=True), "\0" * (MIB // 2))
    image = disk.path / name / f"volumes/{volume.name}.img"
    # The replay of this journal entry needs free space.
    blocks = ",".join(linux.run("debugfs", "-R", "blocks data", image).split())
    (tmp_path / "script").write_text(f"journal_open\njournal_write -b {blocks} /dev/urandom\njournal_close\n")
    linux.run("debugfs", "-w", "-f", tmp_path / "script", image)
    linux.run("fallocate", "--dig-holes", image)
    os.utime(image, (0, 0))
    linux.sync(disk.path)
    disk.occupy("foreign", 0)
    follow_advice(node, volume, "rm")
    assert soon(lambda: not node.refusal(volume))
