"""Tests that a pool on Btrfs, tmpfs, ramfs or an overlay takes no new data, unless the user allows that."""

import re

import pytest

from disks import linux
from disks.client import CallError, code
from disks.host import ROOT
from disks.linux import MIB
from disks.waiting import soon

POOL = ROOT / "mnt/pool"
# What the driver says about each filesystem
RISKS = {
    "btrfs": "Btrfs, where kernel bugs can overwrite volumes",
    "tmpfs": "tmpfs, which loses all volumes at a reboot",
    "ramfs": "ramfs, which loses all volumes at a reboot",
    "overlay": "an overlay filesystem, which can lose all volumes",
}
# ramfs reports no free space, so it has never had a volume.
WITH_SPACE = pytest.mark.parametrize("fs", ["btrfs", "tmpfs", "overlay"])


@pytest.fixture(autouse=True)
def chart_defaults(node):
    node.allows_unsafe_filesystems = False


def mount(node, fs):
    """Mounts a new filesystem at `POOL`."""
    POOL.mkdir(parents=True, exist_ok=True)
    if fs == "overlay":
        layers = node.add_disk().path
        node.shell(f"cd {layers}; mkdir lower upper work")
        linux.mount(fs, POOL, fs, options=f"lowerdir={layers}/lower,upperdir={layers}/upper,workdir={layers}/work")
    elif fs in ("tmpfs", "ramfs"):
        linux.mount(fs, POOL, fs)
    else:
        node.add_disk("mnt/pool", fs)


def assert_is_refused(expected_code, fs, call, *arguments, directory=POOL, **options):
    message = f"{expected_code}: .*{directory} is on {RISKS[fs]}.*XFS or ext4 disk.*--set allowUnsafeFilesystem=true"
    with pytest.raises(CallError, match=message):
        call(*arguments, **options)


@pytest.mark.parametrize("fs", RISKS)
@pytest.mark.parametrize(("pool", "other"), [("default", "other"), ("other", "default")])
def test_an_unsafe_pool_has_no_capacity_and_gets_no_volume_while_other_pools_work(node, fs, pool, other):
    node.pools = {pool: "mnt/pool", other: "mnt/disk"}
    mount(node, fs)
    node.add_disk("mnt/disk")
    node.start()
    node.wait_until_all_are_ready()
    for thin in (False, True):
        report = node.client.call("GetCapacity", parameters={"pool": pool, "thin": str(thin).lower()})
        assert (report.available_capacity, report.maximum_volume_size.value) == (0, 0)
        assert_is_refused("RESOURCE_EXHAUSTED", fs, node.create, pool, thin=thin)
    assert node.gauge("available_bytes", pool) == 0
    assert re.findall(r'WARN.*allowUnsafeFilesystem.*pool="?(\w+)', node.log.read_text()) == [pool]

    volume = node.write(node.create(other), "text")
    for source in (volume, node.take_snapshot(volume)):
        assert_is_refused("RESOURCE_EXHAUSTED", fs, node.create, pool, source=source)
        assert node.read(node.create(other, source=source)) == "text"
    assert not list(POOL.glob("*/*"))
    assert node.client.call("GetCapacity", parameters={"misspelled": "a"}).available_capacity < 400 * MIB


@WITH_SPACE
def test_the_chart_value_allows_volumes_snapshots_and_expansion_in_an_unsafe_pool(node, fs):
    node.pools["default"] = "mnt/pool"
    mount(node, fs)
    node.allows_unsafe_filesystems = True
    node.start()
    assert node.client.capacity() > 0
    volume, raw = node.write(node.create(), "text"), node.create(fs=None)
    assert node.read(node.create(source=node.take_snapshot(volume))) == "text"
    node.client.mount(raw)
    node.client.expand(raw, 32 * MIB)
    assert "allowUnsafeFilesystem" not in node.log.read_text()
    assert node.gauge("unsafe", "default") == 0


@WITH_SPACE
def test_existing_volumes_of_an_unsafe_pool_work_and_can_leave_but_get_no_snapshot_and_do_not_grow(node, fs):
    node.pools |= {"old": "mnt/pool", "new": "mnt/disk"}
    mount(node, fs)
    node.add_disk("mnt/disk")
    node.allows_unsafe_filesystems = True
    node.start()
    volume, raw = node.run_pod(node.create("old"), "monday"), node.create("old", fs=None)
    snapshot = node.take_snapshot(volume)
    node.client.mount(raw)
    node.client.expand(raw, 32 * MIB)
    node.allows_unsafe_filesystems = False
    node.restart()
    node.wait_until_all_are_ready()
    assert [node.gauge("unsafe", pool) for pool in ("old", "new")] == [1, 0]

    # Kubernetes may not have received the responses.
    node.client.create(volume)
    node.client.create_snapshot(snapshot, volume)
    node.client.expand(raw, 32 * MIB)
    # With this code, the VolumeSnapshot can be deleted, and the kubelet still starts pods.
    assert_is_refused("FAILED_PRECONDITION", fs, node.take_snapshot, volume)
    assert_is_refused("FAILED_PRECONDITION", fs, node.client.expand, raw, 48 * MIB)
    assert (POOL / f"volumes/{raw.name}.img").stat().st_size == 32 * MIB
    node.client.unmount(raw)
    node.client.unmount(volume)
    assert node.read(node.write(volume, "tuesday")) == "tuesday"

    for source, text in {volume: "tuesday", snapshot: "monday"}.items():
        assert_is_refused("RESOURCE_EXHAUSTED", fs, node.create, "old", source=source)
        assert node.read(node.create("new", source=source)) == text
    for image in (snapshot, volume, raw):
        node.client.delete(image)
    assert not list(POOL.glob("*/*"))


@pytest.mark.parametrize("directory", ["volumes", "snapshots"])
def test_a_pool_is_unsafe_if_a_symlink_leads_its_images_to_an_unsafe_filesystem(node, directory):
    mount(node, "tmpfs")
    node.shell(f"mkdir -p var/lib/loop; ln -s {POOL} var/lib/loop/{directory}")
    node.start()
    assert_is_refused("RESOURCE_EXHAUSTED", "tmpfs", node.create, directory=ROOT / "var/lib/loop" / directory)


@pytest.mark.parametrize("fs", ["ext4", "xfs"])
def test_an_unsafe_pool_gets_volumes_as_soon_as_a_disk_is_mounted_at_its_directory(node, fs):
    node.pools["default"] = "mnt/pool/data"
    mount(node, "overlay")
    node.start()
    assert_is_refused("RESOURCE_EXHAUSTED", "overlay", node.create, directory=POOL / "data")
    disk, volume = node.add_disk("mnt/pool/data", fs), node.volume()
    assert soon(lambda: code(node.client.create, volume) == "OK")
    assert (disk.path / f"volumes/{volume.name}.img").exists() and node.client.capacity() > 0
    node.wait_until_all_are_ready()
