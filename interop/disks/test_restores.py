"""Tests that the driver does not mount an image file while a backup tool is still restoring it in place."""

import os
import shutil
import subprocess
import threading

import pytest

from disks import linux
from disks.client import code
from disks.linux import MIB
from disks.node import overwrite
from disks.waiting import soon


@pytest.fixture
def stopped(node):
    """Returns an unmounted volume that contains a 40 MiB file, the path of its image, and the file's content."""
    node.pools["default"] = "mnt/disk"
    disk = node.add_disk("mnt/disk")
    node.start()
    volume = node.create(size=64 * MIB)
    file = node.client.mount(volume)
    overwrite(file, 40 * MIB)
    content = file.read_bytes()
    node.client.unmount(volume)
    return volume, disk.path / f"volumes/{volume.name}.img", content


def write_piece(image, backup, start):
    with image.open("r+b") as file:
        os.pwrite(file.fileno(), backup[start : start + MIB], start)


def test_a_pod_waits_while_an_existing_image_is_overwritten_in_pieces(node, stopped):
    volume, image, content = stopped
    backup, times, has_ended = image.read_bytes(), image.stat(), threading.Event()

    def restore():
        while not has_ended.wait(0.5):
            write_piece(image, backup, 0)

    write_piece(image, backup, 0)
    thread = threading.Thread(target=restore)
    thread.start()
    refusals = [node.refusal(volume) for _ in range(3)]
    has_ended.set()
    thread.join()
    assert all("another process is writing" in refusal for refusal in refusals), refusals
    os.utime(image, ns=(times.st_atime_ns, times.st_mtime_ns))
    assert node.client.mount(volume).read_bytes() == content


@pytest.mark.parametrize("start", ["missing", "truncated"])
def test_a_pod_waits_for_a_paused_restore_even_after_a_restart_of_the_driver(node, stopped, start):
    volume, image, content = stopped
    backup = image.read_bytes()
    if start == "missing":
        image.unlink()
        assert soon(lambda: "is missing" in node.refusal(volume))
    else:
        os.truncate(image, 0)
    linux.run("fallocate", f"--length={len(backup)}", image)
    write_piece(image, backup, 0)
    assert "has not finished restoring" in node.refusal(volume)
    # Create another volume, because CreateVolume makes the driver save its state. The restarted driver then loads a
    # state that was saved during the restore.
    node.create(size=8 * MIB, fs=None)
    node.stop()
    node.start()
    assert soon(lambda: "has not finished restoring" in node.refusal(volume))
    image.write_bytes(backup)
    os.utime(image, (0, 0))
    assert node.client.mount(volume).read_bytes() == content


@pytest.mark.skipif(not shutil.which("restic"), reason="needs restic")
def test_a_waiting_pod_gets_the_whole_image_that_restic_restores(node, stopped, tmp_path):
    volume, image, content = stopped
    restic = ["restic", "--quiet", "--no-cache", f"--repo={tmp_path}/repository"]
    options = {"env": os.environ | {"RESTIC_PASSWORD": "test"}, "cwd": image.parent}
    subprocess.run([*restic, "init"], check=True, **options)
    subprocess.run([*restic, "backup", "--compression=off", image.name], check=True, **options)
    image.unlink()
    with subprocess.Popen([*restic, "restore", "latest", "--limit-download=8000", "--target=."], **options) as restore:
        assert soon(lambda: code(node.client.mount, volume) == "OK", 60)
        assert node.client.mount(volume).read_bytes() == content
    assert restore.returncode == 0
