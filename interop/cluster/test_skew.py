"""Volumes of csi-driver-loop while the kubelet is older than the control plane, and during an upgrade of Kubernetes."""

import json

import pytest

from harness import cluster, loop
from harness.cluster import KUBELET, NODE, api, kubectl, until
from harness.objects import PODS, get, volume_of
from harness.versions import Versions
from harness.workloads import COUNT, create, execute, grow, megabytes, numbers, start_pod, wait_until_ready

pytestmark = pytest.mark.usefixtures("loop_driver")

SIZES = ["400Mi", "500Mi", "600Mi"]
# The API server of 1.32 keeps the status fields of an expansion, which the kubelet of 1.29 does not clear.
WITH_OLD_KUBELET = pytest.mark.versions("1.32", kubelet="1.29")
UPGRADE = "1.32"


@WITH_OLD_KUBELET
def test_pvc_is_expanded_three_times_online_with_an_old_kubelet():
    start_writer()
    for size in SIZES:
        grow("data", size)
        wait_for_capacity(size)
    expect_uninterrupted_writer()


@WITH_OLD_KUBELET
def test_pvc_is_expanded_three_times_offline_with_an_old_kubelet():
    create("data", "loop-xfs", "300Mi")
    wait_until_ready("data")
    execute("data", "echo monday >/data/day")
    for size in SIZES:
        before = megabytes("data")
        expand_without_a_pod(size)
        start_pod("data")
        wait_until_ready("data")
        wait_for_capacity(size)
        assert megabytes("data") > before
    assert execute("data", "cat /data/day") == "monday\n"


@pytest.mark.timeout(600)
@pytest.mark.versions("1.31", later=UPGRADE)
def test_pod_keeps_writing_during_an_upgrade_and_its_volume_grows_afterwards():
    later = Versions.parse(UPGRADE)
    commands = cluster.part_commands(later)
    start_writer()

    for part in ("apiserver", "controllers", "scheduler"):
        cluster.restart_part(part, commands[part])
    assert api("/version")["minor"].rstrip("+") == UPGRADE.partition(".")[2]
    assert kubelet_version() == cluster.version.kubelet
    expect_uninterrupted_writer()

    cluster.restart_part("kubelet", commands["kubelet"])
    until("the node has the new kubelet", lambda: kubelet_version() == later.kubelet, 120)
    loop.wait_until_usable()
    expect_uninterrupted_writer()

    grow("data", "400Mi")
    wait_for_capacity("400Mi")
    expect_uninterrupted_writer()
    cluster.stop()


def start_writer():
    create("data", "loop-xfs", "300Mi", COUNT)
    wait_until_ready("data")


def expect_uninterrupted_writer():
    before = len(until("the pod has written", lambda: numbers("data", check=False), 60))
    until("the pod still writes", lambda: len(numbers("data", check=False)) > before, 60)
    written = numbers("data")
    assert written == list(range(1, len(written) + 1)), "the pod was interrupted"
    assert api(f"{PODS}/data")["status"]["containerStatuses"][0]["restartCount"] == 0


def expand_without_a_pod(size):
    """Returns when only the filesystem still has to grow."""
    kubectl("delete pod data --timeout=60s")
    until("the volume is unstaged", lambda: not any(map(is_staging_path, cluster.mounts())), 60)
    kubectl(f"patch pvc data --patch '{json.dumps({'spec': {'resources': {'requests': {'storage': size}}}})}'")
    until(f"the PV has {size}", lambda: volume_of("data")["spec"]["capacity"]["storage"] == size, 60)
    until("the PVC waits for a pod", lambda: "FileSystemResizePending" in json.dumps(get("data")["status"]), 30)


def is_staging_path(path):
    return path.startswith(str(KUBELET)) and path.endswith("globalmount")


def wait_for_capacity(size):
    until(f"the PVC has {size}", lambda: get("data")["status"]["capacity"]["storage"] == size, 60)


def kubelet_version():
    """Returns the release, without the suffix of conda-forge's build."""
    version = api(f"/api/v1/nodes/{NODE}")["status"]["nodeInfo"]["kubeletVersion"]
    return version.removeprefix("v").partition("-")[0].partition("+")[0]
