"""The exit code of `csi-identity status`: 1 for what is stuck, and 0 during ordinary work."""

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

from cluster import NODE, api, kubectl
from identity import LOOP, Json, status, wait_for_report
from objects import VOLUMES
from volumes import create, expect, nothing_is_left, repeat

TOPOLOGY = f"topology.{LOOP.name}/node"
# `status` waits a minute before it calls a wait without an error stuck.
SECONDS = 90


def steps() -> dict[str, Callable[[], str]]:
    """They come after those of identity.py, which give `status` its rights."""
    return {
        "a pod cannot mount its volume": fail_to_mount,
        "a pod's volume is on a node that is gone": lose_node,
        "a released volume is never deleted": never_delete,
        "status while healthy pods come and go": stay_quiet,
    }


def fail_to_mount() -> str:
    with pod_with_lost_volume("unmountable", NODE, "Retain"):
        found = wait_until_stuck("mounts", "mount")
        expect(found["pod"] == "default/unmountable" and found["node"] == NODE, found)
        expect("rpc error" in found["reason"], found)
        return problem("default/unmountable")


def lose_node() -> str:
    with pod_with_lost_volume("stranded", "gone", "Retain"):
        found = wait_until_stuck("volumes", "node")
        expect(found["pod"] == "default/stranded" and f"{TOPOLOGY}=gone" in found["reason"], found)
        return problem("default/stranded")


def never_delete() -> str:
    with pod_with_lost_volume("released", "gone", "Delete"):
        kubectl("delete pod,pvc released --timeout=60s")
        found = wait_until_stuck("volumes", "delete")
        expect(found["name"] == "released" and "node is gone" in found["reason"], found)
        return problem("volume released")


def stay_quiet() -> str:
    runs, busy = 0, 0
    with ThreadPoolExecutor(1) as pool:
        work = pool.submit(repeat, 1)
        while not work.done():
            ended = status(LOOP.name, "--output=json")
            expect(ended.returncode == 0, ended.stdout + ended.stderr)
            report = json.loads(ended.stdout)["drivers"][0]
            runs, busy = runs + 1, busy + bool(report["claims"] or report["volumes"])
            # Leaves the two cores to the cluster
            wait([work], timeout=0.2)
        work.result()
    expect(busy, "status never saw anything wait")
    return f"exit code 0 in all {runs} runs; something waited in {busy}"


@contextmanager
def pod_with_lost_volume(name: str, node: str, policy: str) -> Iterator[None]:
    """A pod, its claim, and a PersistentVolume on some node that the driver does not have."""
    nothing_is_left()
    term = {"matchExpressions": [{"key": TOPOLOGY, "operator": "In", "values": [node]}]}
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "16Mi"},
        "csi": {"driver": LOOP.name, "volumeHandle": name},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        "persistentVolumeReclaimPolicy": policy,
        "storageClassName": "by-hand",
    }
    annotations = {"pv.kubernetes.io/provisioned-by": LOOP.name}
    api(VOLUMES, {"metadata": {"name": name, "annotations": annotations}, "spec": spec})
    create(name, "by-hand", "16Mi")
    kubectl(f"wait --for=jsonpath={{.status.phase}}=Bound pvc/{name} --timeout=60s")
    yield
    kubectl(f"delete pod,pvc,pv {name} --ignore-not-found --timeout=60s")
    wait_for_report(LOOP, "all is well again", lambda it: not it["problems"])


def wait_until_stuck(kind: str, operation: str) -> Json:
    def stuck(report: Json) -> list[Json]:
        return [it for it in report[kind] if it["stuck"] and it["operation"] == operation]

    found = stuck(wait_for_report(LOOP, f"{operation} is stuck", lambda it: bool(stuck(it)), SECONDS))
    expect(len(found) == 1 and found[0]["since"], found)
    return found[0]


def problem(text: str) -> str:
    """The line below the table that has a text."""
    ended = status()
    lines = [line for line in ended.stdout.splitlines() if text in line]
    expect(ended.returncode == 1 and lines, ended.stdout + ended.stderr)
    return lines[0].removeprefix("- ")
