"""Tests that the driver recognizes each pool's disk, refuses a wrong disk, and recovers when the right disk returns."""

import pytest

from disks.client import code
from disks.disk import FILE_SYSTEMS
from disks.host import ROOT
from disks.waiting import soon

POOLS = pytest.mark.parametrize("pool", ["default", "fast"])
MOUNTS = pytest.mark.parametrize("directory", ["", "k8s"], ids=["disk", "bind mount"])


@MOUNTS
def test_an_old_copy_under_a_late_mount_is_refused(node, directory):
    at = node.pools["default"]
    node.start()
    old = node.write(node.create(), "monday")
    node.stop()
    disk = node.add_disk()
    node.shell(f"mkdir -p {disk.path / directory}; cp -a {at}/. {disk.path / directory}")
    disk.mount(ROOT / at, directory)
    node.start()
    new = node.write(node.create(), "tuesday")
    node.write(old, "tuesday")

    node.reboot()
    node.start()
    node.assert_is_unavailable(old)
    node.assert_is_unavailable(new)
    node.wait_for("default", "missing")

    disk.mount(ROOT / at, directory)
    node.wait_for("default", "ready")
    assert [node.read(old), node.read(new)] == ["tuesday"] * 2


@POOLS
@MOUNTS
def test_writes_go_to_the_copy_that_has_replaced_a_disk(node, pool, directory):
    node.pools[pool] = "mnt/ssd"
    old, new = node.add_disk("mnt/ssd"), node.add_disk()
    node.start()
    volume = node.write(node.create(pool), "monday")
    node.shell(f"cp -a mnt/ssd/. {new.path / directory}")
    node.unmount("mnt/ssd")
    node.wait_for(pool, "missing")
    new.mount(ROOT / "mnt/ssd", directory)
    node.wait_for(pool, "ready")
    node.write(volume, "tuesday")
    node.restart()
    assert node.read(volume) == "tuesday"

    node.unmount("mnt/ssd")
    old.mount(ROOT / "mnt/ssd")
    node.wait_for(pool, "stale")
    node.assert_is_unavailable(volume)


def test_a_reinstalled_node_finds_the_volumes_on_its_disks(node):
    node.pools = {"default": "mnt/ssd", "slow": "mnt/slow"}
    for at in node.pools.values():
        node.add_disk(at)
    node.start()
    volumes = [node.write(node.create(pool), pool) for pool in node.pools]
    node.stop()
    node.shell("rm -r kubelet/*")
    node.start()
    assert [node.read(volume) for volume in volumes] == ["default", "slow"]


def test_a_reinstalled_node_waits_for_a_disk_in_fstab(node):
    node.pools["default"] = "mnt/ssd"
    disk = node.add_disk("mnt/ssd")
    node.add_to_fstab("mnt/ssd", disk.fs)
    node.start()
    volume = node.write(node.create(), "precious")
    node.reboot()
    node.shell("rm -r kubelet/*")
    node.start()
    node.assert_is_unavailable(volume)
    disk.mount(ROOT / "mnt/ssd")
    node.wait_for("default", "ready")
    assert node.read(volume) == "precious"


@pytest.mark.parametrize(
    ("pool", "pools"),
    [
        pytest.param("slow", {"slow": "mnt/late"}, id="at a pool"),
        pytest.param("slow", {"slow": "mnt/late/loop"}, id="above a pool"),
        pytest.param("default", {"default": "mnt/late", "slow": "mnt/slow"}, id="at dataDir"),
        pytest.param("default", {"default": "mnt/late/loop"}, id="above dataDir"),
        pytest.param("default", {"default": "mnt/late/loop", "slow": "srv/slow"}, id="above dataDir, with a pool"),
        pytest.param("default", {"default": "mnt/late/loop", "slow": "mnt/slow"}, id="above dataDir, next to a pool"),
    ],
)
def test_a_pool_works_as_soon_as_its_late_disk_is_mounted(node, pool, pools):
    node.pools |= pools
    disk = node.add_disk("mnt/late")
    if pools[pool].endswith("loop") and pool != "default":
        node.shell("mkdir -p mnt/late/loop/volumes")
    node.start()
    volume = node.write(node.create(pool), "precious")
    node.reboot()
    node.start()
    node.assert_is_unavailable(volume)
    assert node.shell("find mnt/late -type f") == ""
    disk.mount(ROOT / "mnt/late")
    node.wait_for(pool, "ready")
    assert node.read(volume) == "precious"


def test_a_retried_creation_gets_no_final_error_while_its_disk_is_late(node):
    node.pools["slow"] = "mnt/slow"
    node.add_disk("mnt/slow")
    node.start()
    volume = node.create("slow")
    node.reboot()
    node.start()
    assert code(node.client.create, volume) == "UNAVAILABLE"
    assert code(node.create, "slow") == "RESOURCE_EXHAUSTED"


@POOLS
def test_a_failed_disk_works_again_when_it_is_mounted_again(node, pool):
    node.pools[pool] = "mnt/usb"
    disk = node.add_disk("mnt/usb")
    node.start()
    volume = node.write(node.create(pool), "precious")
    node.client.mount(volume)
    disk.die()
    node.wait_for(pool, "failed", "read_only")
    node.client.unmount(volume)
    node.unmount("mnt/usb")
    assert disk.reconnect(), "the driver keeps the failed disk in use"
    disk.mount(ROOT / "mnt/usb")
    node.wait_for(pool, "ready")
    assert node.read(volume) == "precious"


@pytest.mark.parametrize("fs", FILE_SYSTEMS)
def test_a_retried_deletion_does_not_succeed_on_a_failed_disk(node, fs):
    node.pools["slow"] = "mnt/usb"
    disk = node.add_disk("mnt/usb", fs)
    node.start()
    volume = node.create("slow", fs=None)
    disk.die()
    assert "OK" not in [code(node.client.delete, volume) for _ in range(3)]


def test_an_unreadable_image_does_not_count_as_deleted(node):
    node.pools["slow"] = "mnt/usb"
    disk = node.add_disk("mnt/usb", "btrfs")
    node.start()
    volume = node.create("slow", source=node.run_pod(node.create("slow"), "data"), thin=True)
    # Simulate a DeleteVolume call that a disk failure has interrupted. The call has renamed the image file and deleted
    # the metadata file, but has not deleted the image file yet.
    node.shell(f"cd mnt/usb/volumes; mv {volume.name}.img .{volume.name}.img.deleted; rm {volume.name}.json")
    disk.die()
    node.shell("sync --file-system mnt/usb || true")
    assert "OK" not in [code(node.client.delete, volume) for _ in range(3)]


def test_a_backup_that_is_unpacked_on_a_new_disk_ends_the_fault(node):
    node.pools["slow"] = "mnt/slow"
    node.add_disk("mnt/slow")
    node.start()
    old = node.write(node.create("slow"), "precious")
    node.shell("tar --create --sparse --file backup.tar --directory mnt/slow .")
    node.unmount("mnt/slow")
    node.wait_for("slow", "missing")
    node.add_disk("mnt/slow")
    node.wait_for("slow", "ready")
    node.shell("tar --extract --file backup.tar --directory mnt/slow")
    node.wait_until_all_are_ready()
    assert node.read(old) == "precious"
    new = node.create("slow")
    node.restart()
    node.wait_until_all_are_ready()
    assert [code(node.client.delete, new) for _ in range(2)] == ["OK", "OK"]


def test_a_raw_volume_frees_its_device_after_its_disk_was_replaced(node):
    node.pools["slow"] = "mnt/slow"
    node.add_disk("mnt/slow")
    new = node.add_disk()
    node.start()
    volume = node.create("slow", fs=None)
    node.client.mount(volume)
    node.shell(f"cp -a mnt/slow/. {new.path}")
    node.unmount("mnt/slow")
    node.wait_for("slow", "missing")
    new.mount(ROOT / "mnt/slow")
    node.wait_for("slow", "ready", "stale")
    node.client.unmount(volume)
    assert soon(lambda: not node.loop_devices(), 5)


def test_disks_can_exchange_their_mount_points_and_devices(node):
    node.pools = {"default": "mnt/ssd", "slow": "mnt/slow"}
    first, second = (node.add_disk(at, "xfs") for at in node.pools.values())
    node.start()
    volumes = [node.write(node.create(pool), pool) for pool in node.pools]
    node.reboot()
    first.mount(ROOT / "mnt/slow")
    second.mount(ROOT / "mnt/ssd")
    node.start()
    assert [node.read(volume) for volume in volumes] == ["default", "slow"]
    node.wait_until_all_are_ready()


def test_a_pod_keeps_what_it_writes_after_its_disk_is_unmounted(node):
    node.pools["slow"] = "mnt/slow"
    disk = node.add_disk("mnt/slow")
    node.start()
    volume = node.create("slow")
    file = node.client.mount(volume)
    node.unmount("mnt/slow")
    node.wait_for("slow", "missing")
    file.write_text("precious")
    assert code(node.take_snapshot, volume) == "UNAVAILABLE"
    node.client.unmount(volume)
    assert node.shell("ls -A mnt/slow") == ""
    disk.mount(ROOT / "mnt/slow")
    node.wait_for("slow", "ready")
    assert node.read(volume) == "precious"


def test_the_kubelets_directory_can_be_bound_from_a_disk_next_to_a_pool(node):
    node.pools["slow"] = "mnt/slow"
    node.add_disk("mnt/slow")
    node.add_disk("mnt/ssd")
    node.shell("mkdir kubelet mnt/ssd/kubelet; mount --bind mnt/ssd/kubelet kubelet")
    node.start()
    volume = node.create("slow", access_mode="SINGLE_NODE_SINGLE_WRITER")
    for _ in range(2):
        node.client.mount(volume)
        node.restart()
        node.client.unmount(volume)
    node.client.delete(volume)
    assert node.client.volume_ids() == set()


def test_a_pool_can_be_a_link_to_a_disk(node):
    node.pools["slow"] = "srv/slow"
    disk = node.add_disk("mnt/hdd")
    node.shell("mkdir srv mnt/hdd/volumes; ln -s $PWD/mnt/hdd srv/slow")
    node.start()
    volume = node.create("slow")
    assert (disk.path / f"volumes/{volume.name}.img").exists()


@pytest.mark.parametrize("number", range(1, 5))
@pytest.mark.parametrize("calls", ["rename", "unlink", "mkdir", "fsync"])
def test_a_kill_between_two_writes_leaves_no_fault(node, calls, number):
    node.pools = {"default": "mnt/ssd", "slow": "mnt/slow"}
    for at in node.pools.values():
        node.add_disk(at)
    kept = [node.volume(pool, size=1 << 20, fs=None) for pool in node.pools]

    def work():
        for volume in kept:
            node.client.create(volume)
            node.client.delete(node.create(volume.pool, size=volume.size, fs=None))

    # Make strace kill the driver at a chosen system call. For example, with calls="rename" and number=2, the driver is
    # killed when one of its threads calls `rename` for the second time. Variants such as `renameat` also match.
    inject = f"--inject=/^{calls}:signal=KILL:when={number}"
    is_killed = not node.try_start(["strace", "-f", "-o", "/dev/null", f"--trace=/^{calls}", inject])
    is_killed = is_killed or code(work) != "OK"
    assert is_killed or number > 1
    node.kill()
    node.start()
    node.wait_until_all_are_ready()
    assert {volume.id for volume in kept if volume.id} <= node.client.volume_ids()
    assert node.shell("find mnt -path '*/volumes/.*'") == ""
