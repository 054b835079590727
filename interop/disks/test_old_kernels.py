"""Tests what the driver does for ext4 before Linux 5.14. strace reports an old release, so any kernel can run them."""

import os
import re
import subprocess

import pytest

from disks import linux
from disks.client import CallError, code
from disks.linux import GIB, MIB, as_release
from disks.node import overwrite

OLD, NEW = "5.10.0", "5.14.0"
CHECK = ["syncfs", "fremovexattr"]


def log_of(node, call, *arguments):
    """Runs `call`, and returns what the driver and strace have logged meanwhile."""
    start = len(node.log.read_text())
    call(*arguments)
    return node.log.read_text()[start:]


def unpublish(node, volume):
    node.client.call("NodeUnpublishVolume", volume_id=volume.id, target_path=str(node.client.target_path(volume)))


def start_on_old_kernel(node):
    """Starts the driver with the real release if that is old, as in `interop/kernels 5.10 --disks`."""
    node.start([] if linux.is_before(5, 14) else as_release(OLD))


def shares_blocks(disk, image):
    [file] = disk.path.glob(f"*/{image.name}.img")
    return "shared" in linux.run("filefrag", "-v", file)


def raw_volume_with_ext4(node):
    """Returns a raw block volume in use, which its pod has formatted."""
    volume = node.create(fs=None)
    linux.run("mkfs.ext4", "-q", "-Enodiscard", node.client.mount(volume))
    return volume


@pytest.fixture(autouse=True)
def disk(node):
    node.pools["default"] = "mnt/disk"
    return node.add_disk("mnt/disk", "xfs")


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
def test_only_ext4_volumes_that_may_need_free_space_on_an_old_kernel_get_a_warning(node, release):
    node.start(as_release(NEW))
    thin, shared, xfs = node.create(thin=True), node.create(), node.create(size=GIB, fs="xfs", thin=True)
    node.take_snapshot(shared)
    node.stop()
    node.start(as_release(release))
    for volume in thin, shared, xfs, node.create(), node.create(fs=None):
        node.client.mount(volume)
    warned = re.findall('WARN.*snapshot or clone; use XFS.* volume="?([^"\n]+)', node.log.read_text())
    assert warned == ([thin.id, shared.id] if release == OLD else [])


def test_an_ext4_volume_with_a_snapshot_keeps_its_files_on_a_full_disk(node, disk):
    start_on_old_kernel(node)
    volume = node.create(size=64 * MIB)
    root = node.client.mount(volume).parent
    overwrite(root / "table", 32 * MIB)
    node.take_snapshot(volume)
    disk.occupy("foreign", 0)
    overwrite(root / "table", 32 * MIB)
    for number in range(10):
        overwrite(root / f"file-{number}", MIB)
    synced = {file.name: file.read_bytes() for file in root.iterdir()}
    node.client.unmount(volume)
    node.client.mount(volume)
    assert {file.name: file.read_bytes() for file in root.iterdir()} == synced


@pytest.mark.parametrize("thin", [False, True], ids=["thick", "thin"])
@pytest.mark.parametrize(
    ("release", "fs", "is_shared"), [(OLD, "ext4", False), (OLD, "xfs", True), (NEW, "ext4", True)]
)
def test_snapshots_clones_and_restores_share_blocks_except_for_ext4_on_an_old_kernel(
    node, release, fs, is_shared, thin
):
    node.pools["default"] = "mnt/large"
    disk = node.add_disk("mnt/large", "xfs", 4 * GIB)
    if release == OLD:
        start_on_old_kernel(node)
    else:
        node.start(as_release(release))
    fields = {"fs": fs, "thin": thin, "size": (300 if fs == "xfs" else 16) * MIB}
    volume = node.run_pod(node.create(**fields), "text")
    snapshot = node.take_snapshot(volume)
    node.client.unmount(volume)
    copies = [node.create(source=source, **fields) for source in (volume, snapshot)]
    assert {shares_blocks(disk, image) for image in (volume, snapshot, *copies)} == {is_shared}
    assert [node.read(copy) for copy in copies] == ["text", "text"]


def test_a_full_copy_of_ext4_that_does_not_fit_is_refused_and_leaves_the_volume_writable(node, disk):
    start_on_old_kernel(node)
    volume = node.create(size=64 * MIB, thin=True)
    overwrite(node.client.mount(volume), 40 * MIB)
    disk.occupy("foreign", 25 * MIB)
    assert code(node.take_snapshot, volume) == "RESOURCE_EXHAUSTED"
    assert not list(disk.path.glob("snapshots/*"))
    overwrite(node.client.data_path(volume), 40 * MIB)


def test_a_raw_block_volume_keeps_its_reflinks_on_an_old_kernel(node, disk):
    start_on_old_kernel(node)
    volume = node.create(fs=None)
    overwrite(node.client.mount(volume), MIB)
    assert shares_blocks(disk, node.take_snapshot(volume))
    node.client.unmount(volume)
    assert shares_blocks(disk, node.create(fs=None, source=volume))


def test_ext4_in_a_raw_block_volume_is_copied_fully_on_an_old_kernel(node, disk):
    start_on_old_kernel(node)
    volume = raw_volume_with_ext4(node)
    node.client.unmount(volume)
    for fs in (None, "ext4", "xfs"):
        size = (300 if fs == "xfs" else 16) * MIB
        assert not shares_blocks(disk, node.create(fs=fs, size=size, thin=True, source=volume))
    assert not shares_blocks(disk, node.take_snapshot(volume))


def test_a_raw_block_volume_in_use_becomes_an_ext4_volume_only_through_a_snapshot_on_an_old_kernel(node, disk):
    start_on_old_kernel(node)
    volume = raw_volume_with_ext4(node)
    with pytest.raises(CallError, match="FAILED_PRECONDITION.*before Linux 5.14.*restore a snapshot"):
        node.create(source=volume)
    restored = node.create(source=node.take_snapshot(volume))
    assert not shares_blocks(disk, restored)
    assert node.read(node.write(restored, "text")) == "text"
