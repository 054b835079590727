"""`csi-identity status` with 5,000 nodes and 10,000 pods with volumes.

The nodes are copies of the real Node, its CSINode and the pod of csi-driver-loop. Each other pod has a claim, a
PersistentVolume and a VolumeAttachment.
"""

import json
import re
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from harness import cluster, loop
from harness.cluster import NODE, Json, api, expect, until
from harness.objects import ATTACHMENTS, CLAIMS, CSINODES, VOLUMES
from harness.processes import BUILT
from harness.status import PREFIX, annotation

NODES, USERS, THREADS, RUNS = 5000, 10000, 4, 5
PODS = "/api/v1/namespaces/kube-system/pods"
# Numbers of the nodes where something is wrong
BROKEN, DEAD, KILLED = 1234, 2345, 3456
# Numbers of the pods that are stuck
UNMOUNTABLE, STRANDED = 4567, 5678
LONG_AGO = "2020-01-02T10:00:00Z"
# A kubelet reports up to 50.
IMAGES = [
    {
        "names": [f"registry.example.org/app-{it}@sha256:{it:064}", f"registry.example.org/app-{it}:1"],
        "sizeBytes": 10**8,
    }
    for it in range(50)
]


def measure() -> str:
    """Stops controllers and scheduler, which would act on nodes that have no kubelet."""
    loop.install()
    until("the identity is published", lambda: "registration: registered" in annotation(loop.NAME))
    for part in ("controllers", "scheduler"):
        cluster.stop_part(part)
    originals = [
        api(f"/api/v1/nodes/{NODE}"),
        api(f"{CSINODES}/{NODE}"),
        api(f"{PODS}?labelSelector=app=loop")["items"][0],
    ]
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(lambda first: copy(originals, range(first, NODES, THREADS)), range(1, THREADS + 1)))
        copied = time.monotonic()
        list(pool.map(lambda first: add_users(range(first, USERS, THREADS)), range(THREADS)))
    # A new node has a minute to become ready.
    time.sleep(max(0, copied + 62 - time.monotonic()))

    times, sizes, screens = zip(*(run_status() for _ in range(RUNS)), strict=True)
    seconds, screen = statistics.median(times), screens[0]
    expected = [f"{NODES - 3}/{NODES}", "array is down", *(f"copy-{it}" for it in (BROKEN, DEAD, KILLED))]
    expected += [f"pod default/user-{it}" for it in (UNMOUNTABLE, STRANDED)]
    expect(all(text in screen for text in expected) and screen.count("\n") < 24, screen)
    result = f"{seconds:.1f} s (median of {RUNS}, at most {max(times):.1f} s) and {max(sizes):.0f} MB at the peak"
    expect(seconds <= 5 and max(sizes) <= 64, f"{result}; expected at most 5 s and 64 MB")
    return f"{result}\n\n{screen}"


def copy(originals: list[Json], numbers: range) -> None:
    ask, text = cluster.connect(), json.dumps(originals)
    for number in numbers:
        # With the letters of Kubernetes' random suffixes
        name = "loop-" + f"{number:05}".translate(str.maketrans("0123456789", "bcdfghjklm"))
        renamed = text.replace(NODE, f"copy-{number}").replace(originals[2]["metadata"]["name"], name)
        node, csinode, pod = json.loads(renamed)
        for it in (node, csinode, pod):
            del it["metadata"]["uid"], it["metadata"]["resourceVersion"]
        node["status"]["images"] = IMAGES
        container = pod["status"]["containerStatuses"][0]
        container["restartCount"] = int(number % 50 == 0)
        if number == BROKEN:
            annotations, key = csinode["metadata"]["annotations"], PREFIX + loop.NAME
            annotations[key] = re.sub(r"ready (since \S+)", r"not_ready \1: array is down", annotations[key])
        if number == DEAD:
            node["status"]["conditions"] = [{"type": "Ready", "status": "Unknown"}]
        if number == KILLED:
            container |= {"ready": False, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
        ask("/api/v1/nodes", node)
        ask("/apis/storage.k8s.io/v1/csinodes", csinode)
        ask(f"{PODS}/{name}/status", ask(PODS, pod) | {"status": pod["status"]}, "PUT")


def add_users(numbers: range) -> None:
    """Creates pods with their volumes, as they are after the work of all controllers."""
    ask = cluster.connect()

    def add(path: str, metadata: Json, spec: Json, status: Json) -> Json:
        created = ask(path, {"metadata": metadata, "spec": spec})
        return ask(f"{path}/{metadata['name']}/status", created | {"status": status}, "PUT")

    size = {"storage": "1Gi"}
    common = {"accessModes": ["ReadWriteOnce"], "storageClassName": "loop"}
    for number in numbers:
        name, volume = f"user-{number}", f"pvc-{number:036}"
        node = "gone" if number == STRANDED else f"copy-{number % (NODES - 1) + 1}"
        annotations = {
            "pv.kubernetes.io/bind-completed": "yes",
            "pv.kubernetes.io/bound-by-controller": "yes",
            "volume.beta.kubernetes.io/storage-provisioner": loop.NAME,
            "volume.kubernetes.io/selected-node": node,
            "volume.kubernetes.io/storage-provisioner": loop.NAME,
        }
        spec: Json = common | {"volumeName": volume, "resources": {"requests": size}}
        claim = add(CLAIMS, {"name": name, "annotations": annotations}, spec, {"phase": "Bound", "capacity": size})

        term = {"matchExpressions": [{"key": f"topology.{loop.NAME}/node", "operator": "In", "values": [node]}]}
        spec = common | {
            "capacity": size,
            "claimRef": {"namespace": "default", "name": name, "uid": claim["metadata"]["uid"]},
            "csi": {"driver": loop.NAME, "volumeHandle": volume},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "persistentVolumeReclaimPolicy": "Delete",
        }
        annotations = {"pv.kubernetes.io/provisioned-by": loop.NAME}
        add(VOLUMES, {"name": volume, "annotations": annotations}, spec, {"phase": "Bound"})

        spec = {
            "containers": [{"name": "main", "image": "app", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        }
        if number != STRANDED:
            spec["nodeName"] = node
            attachment = {"attacher": loop.NAME, "nodeName": node, "source": {"persistentVolumeName": volume}}
            add(ATTACHMENTS, {"name": f"csi-{number:064}"}, attachment, {"attached": True})
        phase = "Pending" if number in (UNMOUNTABLE, STRANDED) else "Running"
        pod = add("/api/v1/namespaces/default/pods", {"name": name}, spec, {"phase": phase})
        if number == UNMOUNTABLE:
            about = {"kind": "Pod", "namespace": "default", "name": name, "uid": pod["metadata"]["uid"]}
            event = {"metadata": {"name": name}, "involvedObject": about, "type": "Warning", "reason": "FailedMount"}
            event |= {"message": f'MountVolume.SetUp failed for volume "{volume}" : bad disk'}
            ask("/api/v1/namespaces/default/events", event | {"firstTimestamp": LONG_AGO, "lastTimestamp": LONG_AGO})


def run_status() -> tuple[float, float, str]:
    """Seconds, peak megabytes, and the output."""
    command = [BUILT / "csi-identity", "status", f"--kubeconfig={cluster.WORK}/admin.kubeconfig"]
    began = time.monotonic()
    # The peak of a direct child would include the memory of this script.
    ended = subprocess.run(["/usr/bin/time", "-f", "%M", *command], capture_output=True, text=True, check=False)
    expect(ended.returncode == 1, ended.stdout + ended.stderr)
    return time.monotonic() - began, int(ended.stderr.split()[-1]) * 1024 / 1e6, ended.stdout
