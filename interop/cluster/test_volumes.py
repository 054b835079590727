"""Volumes of csi-driver-loop from the claim to the pod."""

import time

import pytest

from harness import cluster
from harness.cluster import kubectl, until
from harness.leftovers import nothing_is_left
from harness.objects import capacities
from harness.workloads import (
    CLONE,
    COUNT,
    RESTORE,
    come_and_go,
    count,
    create,
    execute,
    grow,
    megabytes,
    numbers,
    take_snapshot,
    wait_until_ready,
)

pytestmark = pytest.mark.usefixtures("loop_driver")


def test_scheduler_knows_free_space_within_two_seconds():
    def free():
        return min(int(capacity["capacity"].removesuffix("Ki")) for capacity in capacities()) >> 20

    before = free()
    create("large", "loop", "4Gi")
    wait_until_ready("large")
    until("the scheduler knows less space", lambda: free() < before - 2, 2)
    kubectl("delete pod,pvc large")
    nothing_is_left()
    until("the scheduler knows more space", lambda: free() > before - 2, 2)


def test_pod_cannot_write_more_than_its_claim():
    fill_volume()


def test_volume_grows_while_a_pod_writes():
    grow_volume()


def test_snapshot_restore_and_clone():
    make_copies()
    check_copies()


def test_raw_block_volume():
    write_raw_block()
    check_raw_block()


def test_power_cut_loses_nothing():
    fill_volume()
    grow_volume()
    make_copies()
    write_raw_block()
    before = count("growing")
    other = cluster.shell(f"truncate --size=1M {cluster.WORK}/other; losetup --find --show {cluster.WORK}/other")
    try:
        cluster.cut_power()
    finally:
        # This fails if the power cut has taken more than the cluster's own devices.
        cluster.shell(f"losetup --detach {other}")
    began = time.monotonic()
    cluster.switch_on()
    until("the pod writes again", lambda: len(numbers("growing", check=False)) > before, 60)
    print(f"pods work again after {time.monotonic() - began:.0f} s")
    wait_until_ready("raw", "restored", "clone", "original")
    assert count("growing") >= before, "numbers are missing"
    check_copies()
    check_raw_block()
    kubectl("delete pod,pvc,volumesnapshot --all --timeout=60s")


@pytest.mark.timeout(900)
def test_many_pods_come_and_go(round_number):
    come_and_go()


def pytest_generate_tests(metafunc):
    if "round_number" in metafunc.fixturenames:
        metafunc.parametrize("round_number", range(1, metafunc.config.option.rounds + 1))


def fill_volume():
    create("small", "loop", "50Mi")
    wait_until_ready("small")
    assert "No space left on device" in execute("small", "dd if=/dev/zero of=/data/file bs=1M count=200 2>&1; true")
    print(f"no space left after {execute('small', 'du -m /data/file').split()[0]} MB")


def grow_volume():
    create("growing", "loop-xfs", "300Mi", COUNT)
    wait_until_ready("growing")
    before = megabytes("growing")
    grow("growing", "400Mi")
    print(f"from {before} to {megabytes('growing')} MB, {count('growing')} numbers without a gap")


def make_copies():
    create("original", "loop", "50Mi")
    wait_until_ready("original")
    execute("original", "echo monday > /data/day")
    take_snapshot()
    execute("original", "echo tuesday > /data/day")
    create("restored", "loop", "50Mi", source=RESTORE)
    create("clone", "loop", "50Mi", source=CLONE)
    wait_until_ready("restored", "clone")


def check_copies():
    days = [execute(pod, "cat /data/day").strip() for pod in ("restored", "clone", "original")]
    assert days == ["monday", "tuesday", "tuesday"]


def write_raw_block():
    create("raw", "loop", "50Mi", mode="Block")
    wait_until_ready("raw")
    execute("raw", "echo hello | dd of=/data conv=fsync")


def check_raw_block():
    assert execute("raw", "dd if=/data bs=5 count=1 2>/dev/null") == "hello"
