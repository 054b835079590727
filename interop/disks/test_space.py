"""Tests that thick volumes keep their reserved space, that `keepFree` is respected, and that GetCapacity is right."""

import os
import random
import re
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from disks import linux, manual
from disks.client import CallError, code
from disks.disk import FILE_SYSTEMS
from disks.host import KEEP_FREE, ROOT
from disks.linux import GIB, MIB
from disks.node import overwrite, together
from disks.waiting import soon

# On Linux 5.10, the cases with Btrfs can fail, because a full Btrfs pool can refuse writes to a thick volume there.
REFLINKS = pytest.mark.parametrize("fs", ["xfs", "btrfs"])


def small_disk(node, at, fs, free):
    disk = node.add_disk(at, fs)
    disk.occupy("ballast", free)
    return disk


def free_percent(disk):
    linux.sync(disk.path)
    return 100 * disk.free() / disk.size()


@REFLINKS
@pytest.mark.parametrize("rival", ["same pool", "other pool", "many at once"])
def test_new_volumes_leave_the_space_that_a_snapshot_makes_necessary(node, fs, rival):
    node.pools |= {"a": "mnt/disk/a", "b": "mnt/disk/b"}
    disk = small_disk(node, "mnt/disk", fs, 200 * MIB)
    node.shell("mkdir -p mnt/disk/a/volumes mnt/disk/b/volumes")
    node.start()
    volume = node.create("a", size=64 * MIB)
    file = node.client.mount(volume)
    overwrite(file, 48 * MIB)
    node.take_snapshot(volume)
    linux.sync(disk.path)
    if rival == "many at once":
        # Give the volumes a mount option. Validating the option slows each CreateVolume call down before it allocates
        # space, so the calls are more likely to overlap.
        claims = [node.volume("a", size=16 * MIB, mount_options=("noatime",)) for _ in range(8)]
        assert set(together(node.client.create, claims)) == {"OK", "RESOURCE_EXHAUSTED"}
    else:
        pool = "a" if rival == "same pool" else "b"
        node.create(pool, size=node.client.capacity(pool) - 4 * MIB, fs=None)
    overwrite(file, 48 * MIB)


def start_with_clone_in_another_pool(node, fs):
    """Returns a disk, a written thick volume in its pool `a`, and a thin clone of the volume in its pool `b`."""
    node.pools |= {name: f"mnt/disk/{name}" for name in "abc"}
    disk = small_disk(node, "mnt/disk", fs, 200 * MIB)
    node.shell("cd mnt/disk; mkdir -p a/volumes b/volumes c/volumes")
    node.start()
    volume = node.create("a", size=48 * MIB, fs=None)
    overwrite(node.client.mount(volume), volume.size)
    return disk, volume, node.create("b", size=volume.size, fs=None, thin=True, source=volume)


@REFLINKS
@pytest.mark.parametrize("pool", ["a", "b"])
def test_a_volume_with_a_clone_in_another_pool_can_be_overwritten_while_one_pool_is_down(node, fs, pool):
    _, volume, _ = start_with_clone_in_another_pool(node, fs)
    device = node.client.mount(volume)
    node.shell(f"mv mnt/disk/{pool} mnt/disk/away")
    node.wait_for(pool, "missing")
    node.create("c", size=node.client.capacity("c"), fs=None)
    overwrite(device, volume.size)


@REFLINKS
@pytest.mark.parametrize("restarts", [False, True])
def test_a_volume_can_be_overwritten_after_the_pool_of_its_clone_is_copied_to_a_new_disk(node, fs, restarts):
    disk, volume, clone = start_with_clone_in_another_pool(node, fs)
    new = node.add_disk()
    manual.copy_by_hand(ROOT / "mnt/disk/b", new.path)
    new.mount(ROOT / "mnt/disk/b")
    if restarts:
        node.restart()
    assert soon(lambda: node.client.capacity("b") > 200 * MIB)
    node.create("a", size=node.client.capacity("a"), fs=None)
    overwrite(node.client.mount(volume), volume.size)
    node.shell("rm mnt/disk/ballast")
    linux.sync(disk.path)
    node.client.delete(clone)
    assert soon(lambda: node.client.capacity("a") > disk.free() - volume.size // 2 > 0)


def test_a_volume_can_be_overwritten_if_its_disk_returns_without_its_pool(node):
    disk, volume, _ = start_with_clone_in_another_pool(node, "xfs")
    device = node.client.mount(volume)
    node.unmount("mnt/disk")
    for pool in "abc":
        node.wait_for(pool, "missing")
    (disk.path / "a").rename(disk.path / "away")
    disk.mount(ROOT / "mnt/disk")
    node.wait_for("c", "ready")
    node.create("c", size=node.client.capacity("c"), fs=None)
    overwrite(device, volume.size)


def test_a_reflink_of_an_image_with_the_same_name_in_another_pool_reserves_space(node):
    disk, volume, clone = start_with_clone_in_another_pool(node, "xfs")
    node.client.delete(clone)
    node.shell(f"cp -a --reflink=always mnt/disk/a/volumes/{volume.name}.* mnt/disk/b/volumes")
    assert soon(lambda: 0 < node.client.capacity("c") < disk.free() - volume.size)


def test_forgetting_the_pool_of_a_clone_releases_the_reserved_space(node):
    disk, volume, _ = start_with_clone_in_another_pool(node, "xfs")
    disk_id = node.shell("cd mnt/disk; mv b away; cat away/disk-id").strip()
    node.wait_for("b", "missing")
    node.shell("rm -r mnt/disk/away")
    assert node.command("forget-disk", disk_id, "--yes").returncode == 0
    assert soon(lambda: node.client.capacity("a") > disk.free() - volume.size // 2)


def test_a_volume_on_a_full_disk_is_healthy_only_without_its_clone_in_another_pool(node):
    disk, volume, clone = start_with_clone_in_another_pool(node, "xfs")
    disk.occupy("foreign", MIB)
    node.wait_for("a", "full")

    def problems():
        return node.client.call("NodeGetVolumeHealth", volume_id=volume.id).volume_health.health_statuses

    assert problems()
    node.client.delete(clone)
    assert not problems()


@REFLINKS
def test_a_second_snapshot_counts_the_writes_since_the_first(node, fs):
    node.pools["default"] = "mnt/disk"
    small_disk(node, "mnt/disk", fs, 80 * MIB)
    node.start()
    volume = node.create(size=32 * MIB, fs=None)
    device = node.client.mount(volume)
    overwrite(device, volume.size)
    node.take_snapshot(volume)
    overwrite(device, volume.size)
    assert code(node.take_snapshot, volume) == "RESOURCE_EXHAUSTED"
    overwrite(device, volume.size)


@pytest.mark.parametrize("fs", FILE_SYSTEMS)
def test_each_volume_of_a_pool_that_is_60_percent_full_gets_a_snapshot_and_can_be_overwritten(node, fs):
    node.pools["default"] = "mnt/disk"
    small_disk(node, "mnt/disk", fs, 260 * MIB)
    node.start()
    volumes = [node.run_pod(node.create(size=40 * MIB), "monday") for _ in range(4)]
    for volume in volumes:
        node.take_snapshot(volume)
    node.create(size=node.client.capacity(), fs=None)
    for volume in volumes:
        overwrite(node.client.mount(volume), 24 * MIB)


def test_a_full_copy_on_xfs_takes_no_more_space_than_its_data(node):
    node.pools["default"] = "mnt/disk"
    disk = node.add_disk("mnt/disk", "xfs")
    node.start()
    volume = node.create(size=128 * MIB, fs=None)
    overwrite(node.client.mount(volume), 33 * MIB)
    node.client.unmount(volume)
    # Leave only 100 MiB of capacity, so that the driver must copy the 33 MiB of data for the snapshot. Normally, a
    # snapshot shares the volume's blocks (a reflink). But overwriting a shared block needs a new block, so the driver
    # would have to reserve the volume's full 128 MiB.
    node.create(size=node.client.capacity() - 100 * MIB, fs=None)
    node.take_snapshot(volume)
    [snapshot] = (disk.path / "snapshots").glob("*.img")
    assert snapshot.stat().st_blocks * 512 < 35 * MIB
    assert re.search("WARN.*making a full copy.*no space for a reflink.*bytes are needed", node.log.read_text())


@REFLINKS
def test_an_expansion_of_a_volume_with_a_snapshot_needs_its_new_bytes_twice(node, fs):
    node.pools["default"] = "mnt/disk"
    small_disk(node, "mnt/disk", fs, 200 * MIB)
    node.start()
    volume = node.create(size=32 * MIB, fs=None)
    device = node.client.mount(volume)
    overwrite(device, volume.size)
    snapshot = node.take_snapshot(volume)
    capacity = node.client.capacity() // MIB
    with pytest.raises(CallError, match="bytes are needed, but only"):
        node.client.expand(volume, volume.size + (capacity // 2 + 8) * MIB)
    node.client.expand(volume, volume.size + (capacity // 2 - 8) * MIB)
    assert node.client.capacity() > 0
    overwrite(device, volume.size)
    node.client.delete(snapshot)
    node.client.expand(volume, volume.size + node.client.capacity() - 8 * MIB)


@pytest.mark.parametrize("command", ["replace", "restore", "compact"])
def test_snapshots_stay_small_after_the_manuals_commands(node, command):
    node.pools["default"] = "mnt/disk"
    disk = node.add_disk("mnt/disk")
    node.start()
    volume = node.write(node.create(size=64 * MIB), "precious")
    image, backup = disk.path / f"volumes/{volume.name}.img", ROOT / f"{volume.name}.img"
    linux.run("cp", "--sparse=never", image, backup)
    node.stop()
    if command == "replace":
        disk = node.add_disk()
        manual.replace_disk(ROOT / "mnt/disk", disk)
    else:
        linux.run("cp", "--sparse=never", "--preserve=timestamps", backup, image)
        manual.loop_disk(command, image, *([backup] if command == "restore" else []))
    node.start()
    node.wait_until_all_are_ready()
    image = disk.path / f"volumes/{volume.name}.img"
    assert image.stat().st_blocks * 512 < 8 * MIB
    assert node.read(volume) == "precious"
    assert image.stat().st_blocks * 512 >= volume.size
    node.take_snapshot(volume)
    [snapshot] = (disk.path / "snapshots").glob("*.img")
    assert snapshot.stat().st_blocks * 512 < 8 * MIB
    assert re.search("INFO.*making a full copy.*has no reflinks", node.log.read_text())


def test_the_first_thin_volume_of_an_almost_full_pool_gets_spare_space(node):
    node.pools["default"] = "mnt/disk"
    disk = node.add_disk("mnt/disk")
    node.start()
    node.create(size=node.client.capacity() - 40 * MIB, fs=None)
    node.create(size=64 * MIB, thin=True)
    assert soon((disk.path / "spare-space").exists)


def test_random_updates_after_a_snapshot_do_not_cut_an_image_into_single_pages(node):
    node.pools["default"] = "mnt/disk"
    disk = node.add_disk("mnt/disk", "xfs")
    node.start()
    volume = node.create(size=8 * MIB, fs=None)
    device = node.client.mount(volume)
    overwrite(device, volume.size)
    node.take_snapshot(volume)
    pages = range(0, volume.size, 8192)
    with open(device, "r+b", buffering=0) as file:
        for offset in random.Random(1).sample(pages, len(pages)):
            os.pwrite(file.fileno(), b"x" * 8192, offset)
            os.fdatasync(file.fileno())
    status = linux.run("xfs_io", "-r", "-c", "stat", disk.path / f"volumes/{volume.name}.img")
    assert int(re.findall(r"nextents = (\d+)", status)[0]) < len(pages) // 4


def test_a_refusal_explains_how_its_numbers_differ_from_df(node):
    node.root_disk.occupy("ballast", 50 * MIB)
    node.start()
    with pytest.raises(CallError, match=rf"only 0 are free .* df shows [45]\d MiB .*keepFree is {KEEP_FREE} %"):
        node.create(size=16 * MIB)


@pytest.mark.parametrize("fs", ["ext4", "xfs"])
def test_a_thin_volume_that_has_filled_its_disk_can_be_emptied_after_the_step_in_its_error(node, fs):
    node.pools["default"] = "mnt/disk"
    disk = node.add_disk("mnt/disk")
    node.start()
    volume = node.create(size=4 * GIB, fs=fs, thin=True)
    root = node.client.mount(volume).parent
    synced = []
    with suppress(OSError):
        for number in range(200):
            (root / str(number)).mkdir()
            overwrite(root / f"{number}/file", 4 * MIB)
            synced.append(root / f"{number}/file")
    node.client.unmount(volume)
    spare = disk.path / "spare-space"
    refusal = node.refusal(volume)
    # The mount may fail, because replaying the volume's journal can need free space on the full disk. The error must
    # then advise deleting `spare-space`. The driver creates that file so that an administrator can free some space.
    assert not refusal or "/mnt/disk/spare-space` on the node" in refusal
    spare.unlink()
    node.client.unmount(volume)
    node.client.mount(volume)
    assert {file.stat().st_size for file in synced} == {4 * MIB}
    for file in synced:
        file.unlink()

    def has_spare_space():
        # Sync the volume, so that the space of its deleted files returns to the pool's disk. XFS frees their blocks in
        # the background, and discards (trims) them only at the next sync.
        linux.run("sync", "--file-system", root)
        return spare.exists()

    assert soon(has_spare_space)
    node.client.unmount(volume)
    node.client.delete(volume)
    assert not spare.exists()


@REFLINKS
def test_each_of_many_restores_at_once_can_be_overwritten(node, fs):
    node.pools["default"] = "mnt/disk"
    small_disk(node, "mnt/disk", fs, 170 * MIB)
    node.start()
    source = node.create(size=32 * MIB, fs=None)
    overwrite(node.client.mount(source), source.size)
    snapshot = node.take_snapshot(source)
    restores = [node.volume(size=source.size, fs=None, source=snapshot) for _ in range(10)]
    assert set(together(node.client.create, restores)) == {"OK", "RESOURCE_EXHAUSTED"}
    for volume in [*(restore for restore in restores if restore.id), source]:
        overwrite(node.client.mount(volume), volume.size)


@REFLINKS
def test_a_volume_and_its_clones_can_be_overwritten_at_once_on_a_full_disk(node, fs):
    node.pools["default"] = "mnt/disk"
    small_disk(node, "mnt/disk", fs, 160 * MIB)
    node.start()
    volumes = [node.create(size=32 * MIB, fs=None)]
    overwrite(node.client.mount(volumes[0]), 32 * MIB)
    volumes += [node.create(size=32 * MIB, fs=None, source=volumes[0]) for _ in range(2)]
    node.create(size=node.client.capacity(), fs=None)
    devices = [node.client.mount(volume) for volume in volumes]
    assert together(lambda device: overwrite(device, 32 * MIB), devices) == ["OK"] * 3


def test_snapshots_at_once_leave_a_share_of_the_kubelets_disk_free(node):
    disk = node.root_disk
    disk.occupy("ballast", disk.size() * KEEP_FREE // 100 + 200 * MIB)
    node.start()
    volumes = [node.create(size=24 * MIB) for _ in range(6)]
    for volume in volumes:
        overwrite(node.client.mount(volume), 16 * MIB)
    assert set(together(node.take_snapshot, volumes)) == {"OK", "RESOURCE_EXHAUSTED"}
    assert free_percent(disk) > KEEP_FREE - 1


def test_a_snapshot_of_a_thin_volume_leaves_a_share_of_the_kubelets_disk_free(node):
    disk = node.root_disk
    disk.occupy("ballast", disk.size() * KEEP_FREE // 100 + 80 * MIB)
    node.start()
    volume = node.create(size=100 * MIB, thin=True)
    overwrite(node.client.mount(volume), 60 * MIB)
    assert code(node.take_snapshot, volume) == "RESOURCE_EXHAUSTED"
    assert free_percent(disk) > KEEP_FREE - 1


def test_another_subvolume_of_the_kubelets_disk_leaves_a_share_free(node):
    node.pools["slow"] = "mnt/slow"
    disk = node.add_disk(fs="btrfs", size=GIB)
    for name, at in (("@kubelet", "kubelet"), ("@slow", "mnt/slow")):
        linux.run("btrfs", "subvolume", "create", disk.path / name)
        disk.mount(ROOT / at, name)
    node.start()
    assert node.client.capacity("slow") <= disk.free() - disk.size() * (KEEP_FREE - 1) // 100
    assert node.read(node.write(node.create("slow"), "precious")) == "precious"


@REFLINKS
def test_a_restored_volume_reserves_nothing_after_its_sources_are_deleted(node, fs):
    node.pools["fast"] = "mnt/fast"
    disk = node.add_disk("mnt/fast", fs)
    node.start()
    source = node.create("fast", size=48 * MIB, fs=None)
    overwrite(node.client.mount(source), source.size)
    node.client.unmount(source)
    snapshot = node.take_snapshot(source)
    node.create("fast", size=source.size, fs=None, source=snapshot)
    node.client.delete(source)
    node.client.delete(snapshot)

    def withheld():
        linux.sync(disk.path)
        return disk.free() - node.client.capacity("fast")

    assert soon(lambda: withheld() < 16 * MIB), withheld()


@pytest.mark.parametrize("fs", FILE_SYSTEMS)
def test_a_volume_of_the_reported_capacity_is_created_and_can_be_filled(node, fs):
    node.pools["slow"] = "mnt/slow"
    small_disk(node, "mnt/slow", fs, 100 * MIB)
    node.start()
    volume = node.create("slow", size=node.client.capacity("slow"), fs=None)
    assert volume.size > 90 * MIB
    overwrite(node.client.mount(volume), volume.size)


def test_each_pool_reports_the_capacity_of_its_disk(node):
    node.pools |= {"small": "mnt/small", "large": "mnt/large", "elsewhere": "mnt/elsewhere"}
    node.add_disk("mnt/small", "xfs")
    large = node.add_disk("mnt/large", "xfs", GIB)
    node.start()
    capacity = node.client.capacity
    assert capacity("elsewhere") == 0 < capacity("small") < 400 * MIB < capacity("large") < GIB
    large.grow(2 * GIB)
    linux.run("xfs_growfs", large.path)
    assert soon(lambda: min(node.gauge("available_bytes", "large"), capacity("large")) > GIB)


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")
def test_prometheus_accepts_the_metrics_of_pools(node):
    node.pools["slow"] = "mnt/slow"
    node.add_disk("mnt/slow")
    node.start()
    node.client.mount(node.create("slow"))
    node.wait_until_all_are_ready()
    subprocess.run(["promtool", "check", "metrics"], input=node.metrics(), text=True, check=True)


@pytest.mark.parametrize("fs", [None, "ext4"])
def test_a_thin_volume_above_the_reported_limit_is_refused(node, fs):
    node.pools["default"] = "mnt/disk"
    node.add_disk("mnt/disk", "xfs")
    node.start()
    largest = node.client.call("GetCapacity", parameters={"thin": "true"}).maximum_volume_size.value
    assert largest > GIB
    assert code(node.create, size=largest + MIB, fs=fs, thin=True) == "OUT_OF_RANGE"


def system_calls(node, action):
    """Returns how many system calls the driver makes during `action`.

    It takes the minimum of three runs, to exclude the driver's periodic background work.
    """
    pid, file, counts = node.process.pid, node.log.with_name("calls"), []
    for _ in range(3):
        with subprocess.Popen(["strace", "-f", "-q", "-c", "-U", "calls", "-o", file, "-p", str(pid)]) as tracer:
            assert soon(lambda: "TracerPid:\t0" not in Path(f"/proc/{pid}/status").read_text())
            action()
            tracer.terminate()
        counts.append(int(file.read_text().split()[-2]))
    return min(counts)


def test_ten_times_the_images_cost_at_most_twice_the_system_calls(node):
    def create():
        return node.create(size=MIB, fs=None, thin=True)

    node.start()
    costs = []
    for new_pairs in (50, 450):
        for _ in range(new_pairs):
            node.take_snapshot(create())
        costs.append([system_calls(node, action) for action in (create, node.client.capacity)])
    assert all(many <= 2 * few for few, many in zip(*costs, strict=True)), costs
