"""Mounts of csi-driver-loop that fail, that pods share, or that something else holds, with the real kubelet."""

import os
from collections.abc import Mapping

import cluster
from cluster import KUBELET, api, kubectl
from nodes import until, wait_for_event
from volumes import PODS, create, delete_everything, execute, expect, wait_until_ready

CLAIM = {"persistentVolumeClaim": {"claimName": "first"}}


def shut_down() -> str:
    cluster.shell(f"xfs_io -x -c shutdown {start_first_pod()}")
    start_pod("second", CLAIM)
    wait_for_event("second", "the file system has stopped working")
    kubectl("delete pod first")
    expect_data("second")
    delete_everything()
    return "a new pod waits with an event, and has the data when the old one is gone"


def hold() -> str:
    staging_path = start_first_pod()
    start_pod("monitor", {"hostPath": {"path": str(KUBELET)}})
    wait_until_ready("monitor")
    expect("globalmount" in execute("monitor", "cat /proc/mounts"), "the container has no copy of the mount")
    backup = cluster.run("unshare", "--mount", "sh", "-c", f"exec sleep 300 <{staging_path}/day")
    kubectl("delete pod first")
    named = f"is still in use by process {backup.pid} (sleep)"
    until("the log names the process", lambda: named in kubectl("logs --namespace=kube-system daemonset/loop"))
    start_pod("second", CLAIM)
    expect_data("second")
    backup.kill()
    backup.wait()
    kubectl("delete pod second")
    until("the disk is released while the other container runs", lambda: not cluster.loop_devices())
    delete_everything()
    return "a process with an open file is named, a container with a copy is not in the way, and new pods start"


def share() -> str:
    start_first_pod()
    readers = [f"reader-{number}" for number in range(8)]
    for pod in readers:
        start_pod(pod, {"persistentVolumeClaim": {"claimName": "first", "readOnly": True}})
    wait_until_ready(*readers)
    targets = published()
    writable = [path for path in targets if os.access(path, os.W_OK)]
    expect((len(targets), len(writable)) == (len(readers) + 1, 1), f"the host can write to {writable} of {targets}")
    kubectl(f"delete pod {' '.join(readers)}")
    until("the readers are unmounted", lambda: len(published()) == 1)
    expect("ABORTED" not in kubectl("logs --namespace=kube-system daemonset/loop --since=20s"), "a pod had to wait")
    delete_everything()
    return f"{len(readers)} readers are read-only on the host too, and start and end without a backoff"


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
    expect(execute(pod, "touch /data/new && cat /data/day") == "monday\n", "the data has changed")
