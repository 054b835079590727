"""Tests that the driver detects failed disks, sends no I/O to idle disks, and hides images from other users."""

import subprocess
import time

import pytest

from disks import linux
from disks.disk import FILE_SYSTEMS
from disks.host import ROOT
from disks.waiting import TIME_FACTOR, soon

NOBODY = 65534


@pytest.mark.parametrize("fs", FILE_SYSTEMS)
@pytest.mark.parametrize("has_pod", [False, True], ids=["idle", "with a pod"])
def test_a_dead_disk_is_noticed(node, fs, has_pod):
    node.pools["slow"] = "mnt/slow"
    disk = node.add_disk("mnt/slow", fs)
    node.start()
    volume = node.create("slow", fs=None)
    if has_pod:
        node.client.mount(volume)
    # Flush the journal before the disk fails, by freezing and unfreezing the file system. Otherwise, the kernel would
    # write the journal later and detect the failure itself. The test would then pass even if the driver never checked
    # the disk.
    linux.run("fsfreeze", "--freeze", disk.path)
    linux.thaw(disk.path)
    disk.die(silently=True)
    node.wait_for("slow", "failed", "read_only")


def test_an_idle_disk_gets_no_requests(node):
    # Do not run this test beside the cluster tests: some of their pods run `sync`, which flushes every disk.
    node.pools["slow"] = "mnt/slow"
    disk = node.add_disk("mnt/slow")
    node.start()
    node.write(node.create("slow"), "precious")
    # Wait until the driver has measured the disk's usage, which it does every 10 s. The first measurement after a write
    # can still cause disk I/O.
    time.sleep(12)
    linux.sync(disk.path)
    before = disk.requests()
    seconds = 25 / TIME_FACTOR
    assert not soon(lambda: node.client.capacity("slow") and node.metrics() and disk.requests() != before, seconds)


def test_a_read_only_disk_gives_its_data(node):
    node.pools["slow"] = "mnt/slow"
    disk = node.add_disk("mnt/slow")
    node.start()
    volume = node.write(node.create("slow"), "precious")
    linux.run("mount", "-o", "remount,ro", disk.path)
    node.wait_for("slow", "read_only")
    volume.mount_options = ("ro",)
    assert node.client.mount(volume).read_text() == "precious"
    assert node.read(node.create(source=volume)) == "precious"


@pytest.mark.parametrize("fs", ["ext4", "xfs"])
def test_a_frozen_volume_is_healthy_and_a_volume_on_a_dead_disk_is_not(node, fs):
    node.pools["slow"] = "mnt/slow"
    disk = node.add_disk("mnt/slow")
    node.start()
    volume = node.create("slow", fs=fs)
    target, staging = node.client.mount(volume).parent, node.client.staging_path(volume)

    def faults():
        paths = {"volume_publish_path": str(target), "staging_target_path": str(staging)}
        return list(node.client.call("NodeGetVolumeHealth", volume_id=volume.id, **paths).volume_health.health_statuses)

    linux.run("fsfreeze", "--freeze", staging)
    assert faults() == []
    linux.thaw(staging)
    disk.die()
    assert soon(faults)


@pytest.mark.parametrize("is_old_pool", [False, True], ids=["new pool", "existing pool"])
def test_other_users_of_the_node_cannot_read_images(node, is_old_pool):
    def readable():
        search = ["grep", "--recursive", "--files-with-matches", "--no-messages", "secret", ROOT / "var"]
        found = subprocess.run(search, user=NOBODY, group=NOBODY, extra_groups=[], capture_output=True, check=False)
        return found.stdout.split()

    node.start()
    node.take_snapshot(node.write(node.create(), "secret"))
    if is_old_pool:
        node.stop()
        node.shell("chmod --recursive a+rX var")
        assert len(readable()) == 2
        node.start()
        node.wait_for("default", "ready")
    assert readable() == []


def test_an_ordinary_start_is_ready_before_its_first_check_has_run(node):
    node.start()
    assert soon(lambda: all(line in node.log.read_text() for line in ("driver responded", "check passed")))
    log = node.log.read_text()
    assert 'part="loop devices" readiness="ready"' in log.partition("check passed")[0]
    assert "not ready" not in log
