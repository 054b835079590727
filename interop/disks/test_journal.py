"""Tests that changes which exist only in a volume's ext4 journal survive the next mount."""

import os
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from disks import linux
from disks.client import code
from disks.host import ROOT
from disks.linux import GIB, MIB
from disks.node import overwrite
from disks.waiting import soon


@pytest.fixture
def disk(node, request):
    node.pools["default"] = "mnt/disk"
    disk = node.add_disk("mnt/disk", getattr(request, "param", "ext4"))
    node.start()
    return disk


def read_only(volume):
    return replace(volume, mount_options=("ro",))


def write_until_full(disk, root):
    """Writes files to a thin volume until its disk is full, and returns the content of each synced file."""
    synced = {}
    disk.occupy("foreign", 12 * MIB)
    with suppress(OSError):
        for name in map(str, range(100)):
            data = os.urandom(MIB // 4)
            with (root / name).open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            synced[name] = data
    assert 0 < len(synced) < 100
    return synced


def assert_mounts_with(node, volume, synced):
    assert soon(lambda: not node.refusal(volume)), node.refusal(volume)
    root = node.client.target_path(volume)
    assert [name for name, data in synced.items() if (root / name).read_bytes() != data] == []


@pytest.mark.parametrize(
    ("disk", "fs", "rescue"),
    [("ext4", "ext4", "pod"), ("ext4", "xfs", "pod"), ("ext4", "ext4", "read-only"), ("xfs", "ext4", "larger clone")],
    indirect=["disk"],
)
def test_all_synced_files_return_after_an_unmount_on_a_full_disk(node, disk, fs, rescue):
    volume = node.create(size=GIB, fs=fs, thin=True)
    synced = write_until_full(disk, node.client.mount(volume).parent)
    node.client.unmount(volume)
    for attempt in (read_only(volume), volume):
        refusal = node.refusal(attempt)
        assert not refusal or "spare-space" in refusal
        node.client.unmount(volume)
    (disk.path / ("spare-space" if rescue == "pod" else "foreign")).unlink()
    if rescue == "read-only":
        volume = read_only(volume)
    elif rescue == "larger clone":
        volume = node.volume(size=2 * GIB, thin=True, source=volume)
        assert soon(lambda: code(node.client.create, volume) == "OK")
    assert_mounts_with(node, volume, synced)


@pytest.mark.parametrize("deleted_open_files", [0, 2])
def test_old_and_new_files_return_if_the_pod_has_run_on_with_a_full_disk(node, disk, deleted_open_files):
    volume = node.write(node.create(size=GIB, thin=True), "old")
    root = node.client.mount(volume).parent
    with ExitStack() as files:
        for _ in range(deleted_open_files):
            files.enter_context(tempfile.TemporaryFile(dir=root, buffering=0)).write(b"x" * 8192)
        linux.sync(root)
        synced = write_until_full(disk, root)
        # The kernel would write the metadata after 30 s.
        linux.run("sh", "-c", 'sync --file-system "$0" || true', root)
    node.client.unmount(volume)
    (disk.path / "spare-space").unlink()
    assert_mounts_with(node, volume, synced | {"data": b"old"})


@pytest.mark.skipif(not linux.is_before(5, 14), reason="a newer kernel may refuse the freeze")
def test_a_snapshot_after_a_full_disk_keeps_the_journal(node, disk):
    volume = node.write(node.create(size=GIB, thin=True), "old")
    # With space for the journal, only the write of the new directory fails.
    image = disk.path / f"volumes/{volume.name}.img"
    start = int(linux.run("debugfs", "-R", "bmap <8> 0", image)) * 4096
    root = node.client.mount(volume).parent
    linux.run("fallocate", f"--offset={start}", f"--length={MIB}", image)
    (root / "new").mkdir()
    overwrite(root / "new/file", MIB)
    synced = {"data": b"old", "new/file": (root / "new/file").read_bytes()}
    disk.occupy("foreign", 0)
    linux.run("sh", "-c", '! sync --file-system "$0"', root)
    (disk.path / "foreign").unlink()
    linux.sync(disk.path)
    snapshot = node.snapshot()
    assert soon(lambda: code(node.client.create_snapshot, snapshot, volume) == "OK")
    node.client.unmount(volume)
    assert_mounts_with(node, volume, synced)
    assert_mounts_with(node, node.create(size=GIB, thin=True, source=snapshot), synced)


@pytest.mark.parametrize("call", ["syncfs", "fremovexattr"])
def test_a_kill_before_an_unmount_on_a_full_disk_keeps_the_journal(node, disk, call):
    volume = node.create(size=GIB, thin=True)
    synced = write_until_full(disk, node.client.mount(volume).parent)
    node.stop()
    node.start([*linux.as_release("5.10.0", call), f"--inject={call}:signal=KILL"])
    assert code(node.client.unmount, volume) == "UNAVAILABLE"
    assert soon(lambda: not node.is_running())
    node.start()
    node.client.unmount(volume)
    (disk.path / "foreign").unlink()
    assert_mounts_with(node, volume, synced)


def test_an_unmount_on_a_hanging_disk_blocks_no_other_volume(node):
    node.pools |= {"default": "mnt/disk", "other": "mnt/other"}
    disk, _ = node.add_disk("mnt/disk"), node.add_disk("mnt/other")
    node.start()
    node.wait_until_all_are_ready()
    volume, other = node.create(thin=True), node.create("other")
    file = node.client.mount(volume)
    file.write_text("text")
    device = file.stat().st_dev
    requests = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/inflight")
    with ThreadPoolExecutor() as threads:
        linux.run("fsfreeze", "--freeze", disk.path)
        try:
            unmount = threads.submit(code, node.client.unmount, volume)
            assert soon(lambda: requests.read_text().split() != ["0", "0"])
            assert node.read(node.write(other, "other")) == "other"
            assert not unmount.done()
        finally:
            linux.thaw(disk.path)
    assert_mounts_with(node, volume, {"data": b"text"})


@pytest.mark.parametrize("situation", ["power cut", "failed unmount", "failed unmount before Linux 5.2"])
def test_a_mount_on_a_full_disk_keeps_the_journal(node, disk, tmp_path, situation):
    if "before Linux 5.2" in situation:
        node.stop()
        node.start(["strace", "-f", "--seccomp-bpf", "-qq", "--trace=fsopen", "--inject=fsopen:error=ENOSYS"])
    size = MIB // 2
    volume = node.write(node.create(thin=True), "\0" * size)
    image, synced = disk.path / f"volumes/{volume.name}.img", tmp_path / "synced"
    synced.write_text("x" * size)
    # Simulate a power cut after which new data is in the ext4 journal, but not yet in the pod's file. To do so, find
    # the file's block numbers, and add a journal entry that overwrites these blocks.
    blocks = ",".join(linux.run("debugfs", "-R", "blocks data", image).split())
    (tmp_path / "script").write_text(f"journal_open\njournal_write -b {blocks} {synced}\njournal_close\n")
    linux.run("debugfs", "-w", "-f", tmp_path / "script", image)
    if "failed unmount" in situation:
        for command in ("feature -needs_recovery", "set_super_value state 3"):
            linux.run("debugfs", "-w", "-R", command, image)
    # Deallocate the image's blocks that contain only zeros, so that replaying the journal needs free disk space.
    linux.run("fallocate", "--dig-holes", image)
    # Set an old modification time. Otherwise, the driver would assume that a backup tool is still writing the image,
    # and delay the mount.
    os.utime(image, (0, 0))
    linux.sync(disk.path)
    disk.occupy("foreign", 0)
    refusals = [node.refusal(attempt) for attempt in (read_only(volume), volume, volume)]
    (disk.path / "foreign").unlink()
    assert soon(lambda: code(node.client.mount, volume) == "OK")
    assert node.read(volume).count("x") == size
    assert all("cannot replay the journal" in refusal and "spare-space" in refusal for refusal in refusals), refusals


def test_a_check_on_a_full_disk_does_not_damage_a_volume_without_lost_and_found(node, disk):
    volume = node.write(node.create(thin=True), "text")
    image = disk.path / f"volumes/{volume.name}.img"
    # Mark the file system as damaged, as the kernel does after a failed write. The driver then runs a full fsck before
    # the next mount.
    linux.run("debugfs", "-w", "-R", "set_super_value state 3", image)
    linux.run("fallocate", "--dig-holes", image)
    os.utime(image, (0, 0))
    linux.sync(disk.path)
    disk.occupy("foreign", 0)
    code(node.client.mount, volume)
    (disk.path / "foreign").unlink()
    node.client.unmount(volume)
    linux.run("e2fsck", "-f", "-n", image)
    assert node.read(volume) == "text"
    assert os.listdir(node.client.mount(volume).parent) == ["data"]


@pytest.mark.parametrize("disk", ["xfs"], indirect=True)
def test_an_offline_expansion_on_a_full_disk_keeps_the_journal(node, disk):
    volume = node.create(size=64 * MIB, thin=True)
    root = node.client.mount(volume).parent
    directories = [root / str(number) for number in range(300)]
    for directory in directories:
        directory.mkdir()
        (directory / "old").touch()
    node.client.unmount(volume)
    node.take_snapshot(volume)
    node.client.mount(volume)
    if code(node.client.expand, volume, 100 * MIB) == "OK":
        pytest.skip("with CAP_SYS_RESOURCE, the expansion is online")
    for directory in directories:
        (directory / "old").rename(directory / "new")
    linux.run("sync", root)
    node.client.call("NodeUnpublishVolume", volume_id=volume.id, target_path=str(node.client.target_path(volume)))
    disk.occupy("foreign", 0)
    for _ in range(2):
        code(node.client.mount, volume)
    (disk.path / "foreign").unlink()
    assert soon(lambda: code(node.client.mount, volume) == "OK")
    assert {name for directory in directories for name in os.listdir(directory)} == {"new"}


def test_a_journal_is_not_replayed_against_multi_mount_protection(node, disk):
    volume = node.create(size=64 * MIB)
    image = disk.path / f"volumes/{volume.name}.img"
    linux.run("mkfs.ext4", "-qF", "-b4096", "-Enodiscard", "-Ommp,^metadata_csum", image)
    features, mmp_block, needs_recovery, fsck_is_running = 1024 + 0x60, 1024 + 0x168, 4, 0xE24D4D50
    # Make two changes to the ext4 file system in the image file:
    # - Mark the journal as needing a replay.
    # - Record that another host is running fsck. Multi-mount protection (MMP) then forbids changes by this host.
    # Write the bytes directly, because the ext4 tools are slow on a file system with MMP.
    with image.open("r+b") as file:
        head = file.read(4096)
        os.pwrite(file.fileno(), bytes([head[features] | needs_recovery]), features)
        block = int.from_bytes(head[mmp_block : mmp_block + 8], "little")
        os.pwrite(file.fileno(), fsck_is_running.to_bytes(4, "little"), block * 4096 + 4)
    os.utime(image, (0, 0))
    assert "cannot replay the journal" in node.refusal(volume)
    assert image.read_bytes()[features] & needs_recovery


@pytest.mark.skipif(linux.is_before(5, 11), reason="Linux 5.10 refuses to shrink the loop device for the power cut")
def test_fast_commits_are_replayed_after_a_power_cut(node, disk):
    volume = node.create(size=64 * MIB)
    image = disk.path / f"volumes/{volume.name}.img"
    linux.run("mkfs.ext4", "-qF", "-b4096", "-Enodiscard", "-Ofast_commit", image)
    os.utime(image, (0, 0))
    root = node.client.mount(volume).parent
    for number in range(4):
        (root / str(number - 1)).unlink(missing_ok=True)
        overwrite(root / str(number), MIB)
    synced = (root / "3").read_bytes()
    node.reboot(cut_power=True)
    disk.mount(ROOT / "mnt/disk")
    node.start()
    node.client.mount(volume)
    assert (root / "3").read_bytes() == synced
