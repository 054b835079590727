"""Mounts of csi-driver-loop that fail, that pods share, or that something else holds, with the real kubelet."""

import os
import time
from collections.abc import Mapping

import pytest

from harness import cluster
from harness.cluster import KUBELET, api, kubectl, until
from harness.objects import PODS, wait_for_event
from harness.workloads import create, execute, wait_until_ready

pytestmark = pytest.mark.usefixtures("loop_driver")

CLAIM = {"persistentVolumeClaim": {"claimName": "first"}}


def test_new_pod_waits_while_the_file_system_is_shut_down():
    cluster.shell(f"xfs_io -x -c shutdown {start_first_pod()}")
    start_pod("second", CLAIM)
    wait_for_event("second", "the filesystem has stopped working")
    kubectl("delete pod first")
    expect_data("second")


def test_others_hold_a_mount():
    """A process with an open file is named, a container with a copy is not in the way, and new pods start."""
    staging_path = start_first_pod()
    start_pod("monitor", {"hostPath": {"path": str(KUBELET)}})
    wait_until_ready("monitor")
    assert "globalmount" in execute("monitor", "cat /proc/mounts"), "the container has no copy of the mount"
    backup = cluster.run("unshare", "--mount", "sh", "-c", f"exec sleep 300 <{staging_path}/day")
    kubectl("delete pod first")
    named = f"is still in use by process {backup.pid} (sleep)"
    until("the log names the process", lambda: named in kubectl("logs --namespace=kube-system daemonset/loop"), 120)
    start_pod("second", CLAIM)
    expect_data("second")
    backup.kill()
    backup.wait()
    kubectl("delete pod second")
    until("the disk is released while the other container runs", lambda: not cluster.loop_devices(), 120)


def test_readers_share_a_volume():
    """They are read-only on the host too, and start and end without a backoff."""
    start_first_pod()
    began = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    readers = [f"reader-{number}" for number in range(8)]
    for pod in readers:
        start_pod(pod, {"persistentVolumeClaim": {"claimName": "first", "readOnly": True}})
    wait_until_ready(*readers)
    targets = published()
    writable = [path for path in targets if os.access(path, os.W_OK)]
    assert (len(targets), len(writable)) == (len(readers) + 1, 1), f"the host can write to {writable} of {targets}"
    kubectl(f"delete pod {' '.join(readers)}")
    until("the readers are unmounted", lambda: len(published()) == 1, 120)
    assert "ABORTED" not in kubectl(f"logs --namespace=kube-system daemonset/loop --since-time={began}"), (
        "a pod had to wait"
    )


def published() -> list[str]:
    return [path for path in cluster.mounts() if path.startswith(str(KUBELET)) and "kubernetes.io~csi" in path]


def start_first_pod() -> str:
    """Returns the staging path."""
    create("first", "loop-xfs", "300Mi")
    wait_until_ready("first")
    execute("first", "echo monday >/data/day; sync -f /data")
    return next(path for path in cluster.mounts() if path.startswith(str(KUBELET)) and path.endswith("globalmount"))


def start_pod(name: str, volume: Mapping[str, object]) -> None:
    container = {"name": "main", "image": "busybox", "imagePullPolicy": "Never", "command": ["sleep", "infinity"]}
    containers = [{**container, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]
    spec = {"containers": containers, "volumes": [{"name": "data", **volume}], "terminationGracePeriodSeconds": 0}
    api(PODS, {"metadata": {"name": name}, "spec": spec})


def expect_data(pod: str) -> None:
    wait_until_ready(pod)
    assert execute(pod, "touch /data/new && cat /data/day") == "monday\n", "the data has changed"
