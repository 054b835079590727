"""Tests what the driver does for ext4 before Linux 5.14. strace reports an old release, so any kernel can run them."""

import os
import re
import subprocess

import pytest

from disks import linux
from disks.linux import GIB, as_release

OLD, NEW = "5.10.0", "5.14.0"
CHECK = ["syncfs", "fremovexattr"]


def log_of(node, call, *arguments):
    """Runs `call`, and returns what the driver and strace have logged meanwhile."""
    start = len(node.log.read_text())
    call(*arguments)
    return node.log.read_text()[start:]


def unpublish(node, volume):
    node.client.call("NodeUnpublishVolume", volume_id=volume.id, target_path=str(node.client.target_path(volume)))


@pytest.fixture(autouse=True)
def pool(node):
    node.pools["default"] = "mnt/disk"
    node.add_disk("mnt/disk", "xfs")


@pytest.mark.parametrize(("release", "fs", "check"), [(OLD, "ext4", CHECK), (OLD, "xfs", []), (NEW, "ext4", [])])
def test_only_ext4_on_an_old_kernel_is_checked_before_a_freeze_and_before_unstaging(node, release, fs, check):
    node.start([*as_release(release, *CHECK, "ioctl", "umount2"), "--decode-fds=path"])
    volume = node.run_pod(node.create(size=GIB, fs=fs, thin=True), "text")

    def calls_on_volume(call):
        lines = [line for line in log_of(node, call, volume).splitlines() if f"/{volume.name}/" in line]
        return re.findall("syncfs|fremovexattr|FIFREEZE|umount2", "\n".join(lines))

    assert calls_on_volume(node.take_snapshot) == [*check, "FIFREEZE"]
    assert calls_on_volume(node.client.unmount) == ["umount2", *check, "umount2"]
    assert "cannot check the filesystem" not in node.log.read_text()


def test_unpublishing_does_not_read_the_mount_table(node):
    node.start(as_release(OLD, "%file"))
    log = log_of(node, unpublish, node, node.run_pod(node.create(), "text"))
    assert "umount2(" in log and "thread-self/mountinfo" not in log


def test_unpublishing_the_only_visible_mount_of_a_directory_neither_syncs_nor_remounts_its_filesystem(node, tmp_path):
    node.start(as_release(OLD, "syncfs", "umount2"))
    volume, image, root = node.create(), tmp_path / "image", tmp_path / "root"
    linux.run("mkfs.ext4", "-q", image, "16M")
    linux.run("mount", "--mkdir", "-o", "loop,errors=panic,lazytime", image, root)
    (root / "directory").mkdir()
    # This process has the node's own mount, which the driver cannot see.
    command = ["unshare", "--mount", "sh", "-c", 'echo; read _; findmnt -no FS-OPTIONS "$0"', root]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout and holder.stdout.readline()
        linux.run("mount", "--mkdir", "--bind", root / "directory", node.client.target_path(volume))
        linux.unmount(root)
        log = log_of(node, unpublish, node, volume)
        options, _ = holder.communicate(timeout=60)
    assert {"errors=panic", "lazytime"} <= set(options.strip().split(","))
    assert "umount2(" in log and "syncfs(" not in log


def test_a_root_directory_that_the_driver_may_not_open_is_unstaged_with_a_warning(node):
    node.start([*as_release(OLD), "setpriv", "--bounding-set=-dac_override,-dac_read_search"])
    volume = node.run_pod(node.create(), "text")
    os.chown(node.client.target_path(volume), 999, 999)
    node.client.target_path(volume).chmod(0o700)
    log = log_of(node, node.client.unmount, volume)
    assert not node.client.staging_path(volume).exists()
    assert re.search("WARN.*cannot check the filesystem for failed writes.*Permission denied", log)


@pytest.mark.parametrize("release", [OLD, NEW])
def test_only_ext4_volumes_on_an_old_kernel_get_a_warning(node, release):
    node.start(as_release(release))
    thin, thick, xfs = node.create(thin=True), node.create(), node.create(size=GIB, fs="xfs", thin=True)
    for volume in thin, thick, xfs, node.create(fs=None):
        node.client.mount(volume)
    warned = re.findall('WARN.*snapshot or clone; use XFS.* volume="?([^"\n]+)', node.log.read_text())
    assert warned == ([thin.id, thick.id] if release == OLD else [])
