"""Tests the commands that an administrator runs in the driver's container: list, confirm-disk and forget-disk."""

import json

import pytest

from disks.client import code
from disks.host import ROOT
from disks.waiting import soon


@pytest.fixture
def disk(node):
    """Starts the driver with a pool named `slow` on a separate disk, and returns that disk."""
    node.pools["slow"] = "mnt/slow"
    disk = node.add_disk("mnt/slow")
    node.start()
    node.wait_until_all_are_ready()
    return disk


def disk_id(disk):
    return (disk.path / "disk-id").read_text().strip()


def listing(node):
    return json.loads(node.command("list", "--output=json").stdout)


def test_list_keeps_showing_the_generation_with_which_a_disk_has_come_from_another_node(node, disk):
    node.create("slow")
    node.stop()
    file = disk.path / "generation"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"node": "node-2", "number": 50}))
    node.start()
    node.wait_until_all_are_ready()
    # Otherwise, node-2 would not count the disk's next arrival.
    assert json.loads(file.read_text())["node"] == "node-1"
    node.write(node.create("slow"), "text")
    node.restart()
    assert [image["arrived_with"]["number"] for image in listing(node)["images"]] == [50, 50]


def test_list_shows_what_the_node_knows_about_removed_images_and_those_of_a_missing_disk(node, disk):
    removed, unmounted, _ = node.create(), node.create("slow"), node.create()
    node.shell(f"rm var/lib/loop/volumes/{removed.name}.*")
    node.unmount("mnt/slow")
    node.wait_for("slow", "missing")
    found = {image["name"]: image for image in listing(node)["absent_images"]}
    assert {name: image["missing_disk"] for name, image in found.items()} == {
        removed.name: None,
        unmounted.name: disk_id(disk),
    }
    assert found[removed.name]["generation"] is None
    assert found[unmounted.name]["generation"]["number"] == json.loads((disk.path / "generation").read_text())["number"]


def test_list_names_a_missing_disk_above_empty_pool_directories(node):
    node.pools = {"default": "mnt/ssd", "slow": "mnt/slow"}
    # Start the driver before the disk is mounted, so that it creates empty pool directories on the node's root disk.
    node.start()
    node.stop()
    disk = node.add_disk("mnt/ssd")
    node.start()
    volume = node.create()
    node.reboot()
    node.start()
    node.wait_for("default", "missing")
    ended = node.command("list", "--kubeconfig=/none", "-o", "json")
    listed = json.loads(ended.stdout)
    assert (ended.returncode, listed["images"]) == (1, [])
    [missing] = listed["missing_disks"]
    assert (missing["id"], missing["pool"]) == (disk_id(disk), "default")
    assert volume.id in missing["images"]
    assert [problem for problem in listed["problems"] if "mnt/ssd" in problem]


def test_confirm_disk_accepts_an_old_copy_only_after_confirmation(node, disk):
    volume, copy = node.write(node.create("slow"), "monday"), node.add_disk()
    node.shell(f"cp -a mnt/slow/. {copy.path}")
    node.write(volume, "tuesday")
    newer = node.create("slow")
    node.unmount("mnt/slow")
    copy.mount(ROOT / "mnt/slow")
    node.wait_for("slow", "stale")

    declined = node.command("confirm-disk", "slow", answer="no\n")
    assert declined.returncode != 0
    assert newer.name in declined.stdout + declined.stderr, "the plan does not name the volume that would be lost"
    node.assert_is_unavailable(volume)

    for _ in range(2):
        confirmed = node.command("confirm-disk", "slow", "--yes")
        assert confirmed.returncode == 0, confirmed.stderr
    node.wait_until_all_are_ready()
    node.restart()
    assert node.read(volume) == "monday"
    assert code(node.client.delete, newer) == "OK"


def test_confirm_disk_refuses_an_unknown_pool(node, disk):
    ended = node.command("confirm-disk", "slwo", "--yes")
    assert ended.returncode != 0
    assert "slwo" in ended.stderr


@pytest.mark.parametrize("is_replaced", [False, True], ids=["unmounted", "replaced"])
def test_forget_disk_lets_the_volumes_of_a_lost_disk_be_deleted(node, disk, is_replaced):
    lost, healthy = node.create("slow"), node.write(node.create(), "precious")
    node.unmount("mnt/slow")
    node.wait_for("slow", "missing")
    if is_replaced:
        node.add_disk("mnt/slow")
        node.wait_for(disk_id(disk), "missing")

    assert node.command("forget-disk", disk_id(disk), answer="no\n").returncode != 0
    node.assert_is_unavailable(lost)

    for _ in range(2):
        forgotten = node.command("forget-disk", disk_id(disk), "--yes")
        assert forgotten.returncode == 0, forgotten.stderr
    assert soon(lambda: code(node.client.delete, lost) == "OK")
    assert soon(lambda: "missing" not in node.states().values()), node.states()
    node.restart()
    assert code(node.client.delete, lost) == "OK"
    assert node.client.volume_ids() == {healthy.id}
    assert node.read(healthy) == "precious"


def test_forget_disk_refuses_a_disk_that_a_pool_uses(node, disk):
    volume = node.write(node.create("slow"), "precious")
    ended = node.command("forget-disk", disk_id(disk), "--yes")
    assert ended.returncode != 0
    assert disk_id(disk) in ended.stderr
    assert node.read(volume) == "precious"
