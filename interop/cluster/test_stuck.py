"""The exit code of `csi-identity status`: 1 for what is stuck, and 0 during ordinary work."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

import pytest

from harness import loop
from harness.cluster import NODE, Json, api, kubectl
from harness.leftovers import nothing_is_left
from harness.objects import VOLUMES
from harness.status import status, wait_for_report, wait_for_state
from harness.workloads import come_and_go, create

pytestmark = pytest.mark.usefixtures("loop_driver", "viewer")

TOPOLOGY = f"topology.{loop.NAME}/node"
# `status` waits a minute before it calls a wait without an error stuck.
SECONDS = 90


def test_pod_cannot_mount_its_volume():
    with pod_with_lost_volume("unmountable", NODE, "Retain"):
        found = wait_until_stuck("mounts", "mount")
        assert found["pod"] == "default/unmountable" and found["node"] == NODE, found
        assert "rpc error" in found["reason"], found
        print(problem("default/unmountable"))


def test_volume_is_on_a_node_that_is_gone():
    with pod_with_lost_volume("stranded", "gone", "Retain"):
        found = wait_until_stuck("volumes", "node")
        assert found["pod"] == "default/stranded" and f"{TOPOLOGY}=gone" in found["reason"], found
        print(problem("default/stranded"))


def test_released_volume_is_never_deleted():
    with pod_with_lost_volume("released", "gone", "Delete"):
        kubectl("delete pod,pvc released --timeout=60s")
        found = wait_until_stuck("volumes", "delete")
        assert found["name"] == "released" and "node was deleted" in found["reason"], found
        print(problem("volume released"))


@pytest.mark.timeout(900)
def test_no_problem_while_healthy_pods_come_and_go():
    def come_and_go_completely():
        come_and_go()
        nothing_is_left()

    wait_for_state(loop.NAME, "ready")
    runs, busy = 0, 0
    with ThreadPoolExecutor(1) as pool:
        work = pool.submit(come_and_go_completely)
        while not work.done():
            ended = status(loop.NAME, "--output=json")
            assert ended.returncode == 0, ended.stdout + ended.stderr
            report = json.loads(ended.stdout)["drivers"][0]
            runs, busy = runs + 1, busy + bool(report["claims"] or report["volumes"])
            # Leaves the two cores to the cluster
            wait([work], timeout=0.2)
        work.result()
    assert busy, "status never saw anything wait"
    print(f"exit code 0 in all {runs} runs; something waited in {busy}")


@contextmanager
def pod_with_lost_volume(name: str, node: str, policy: str) -> Iterator[None]:
    """A pod, its claim, and a PersistentVolume on some node that the driver does not have."""
    term = {"matchExpressions": [{"key": TOPOLOGY, "operator": "In", "values": [node]}]}
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "16Mi"},
        "csi": {"driver": loop.NAME, "volumeHandle": name},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        "persistentVolumeReclaimPolicy": policy,
        "storageClassName": "by-hand",
    }
    annotations = {"pv.kubernetes.io/provisioned-by": loop.NAME}
    api(VOLUMES, {"metadata": {"name": name, "annotations": annotations}, "spec": spec})
    create(name, "by-hand", "16Mi")
    kubectl(f"wait --for=jsonpath={{.status.phase}}=Bound pvc/{name} --timeout=60s")
    yield
    kubectl(f"delete pod,pvc,pv {name} --ignore-not-found --timeout=60s")
    wait_for_report(loop.NAME, "all is well again", lambda it: not it["problems"])


def wait_until_stuck(kind: str, operation: str) -> Json:
    def stuck(report: Json) -> list[Json]:
        return [it for it in report[kind] if it["stuck"] and it["operation"] == operation]

    found = stuck(wait_for_report(loop.NAME, f"{operation} is stuck", lambda it: bool(stuck(it)), SECONDS))
    assert len(found) == 1 and found[0]["since"], found
    return found[0]


def problem(text: str) -> str:
    """The line below the table that has a text."""
    ended = status()
    lines = [line for line in ended.stdout.splitlines() if text in line]
    assert ended.returncode == 1 and lines, ended.stdout + ended.stderr
    return lines[0].removeprefix("- ")
