"""The step `restart` of `lifecycle`: all four controllers start in a cluster with many finished volumes."""

import time
from collections import deque
from collections.abc import Sequence
from typing import Any
from uuid import uuid4

from benchmarks.throughput import DIR, DRIVER, NODE, ROLES, Result, cpu_seconds, server_cpu, start, stop
from harness import load
from harness.cluster import api, expect
from harness.objects import ATTACHMENTS, CLAIMS, VOLUMES
from harness.processes import wait_for

Json = dict[str, Any]
SNAPSHOT_API = "snapshot.storage.k8s.io/v1"
CONTENTS = f"/apis/{SNAPSHOT_API}/volumesnapshotcontents"
SNAPSHOTS = f"/apis/{SNAPSHOT_API}/namespaces/default/volumesnapshots"
ATTACHER_FINALIZER = f"external-attacher/{DRIVER.replace('.', '-')}"
CALLS = DIR / "calls"
# One call for each controller
NEW_CALLS = {"CreateVolume", "ControllerPublishVolume", "ControllerExpandVolume", "CreateSnapshot"}
# The controllers count as idle if they use less than this share of a core for one second.
IDLE_SHARE = 0.03


def add_finished_volumes(count: int) -> None:
    """Writes the objects that remain after volumes were created, attached, expanded and snapshotted."""
    snapshot_class = {"metadata": {"name": NODE}, "driver": DRIVER, "deletionPolicy": "Delete"}
    api(f"/apis/{SNAPSHOT_API}/volumesnapshotclasses", _typed("VolumeSnapshotClass", snapshot_class))
    names = [f"finished-{number}" for number in range(count)]
    _add_volumes(names, "2Gi")
    for name in names:
        (DIR / "attached" / name).write_text(NODE)
    _set_status(ATTACHMENTS, {name: {"attached": True, "attachmentMetadata": {"device": name}} for name in names})
    _set_status(CONTENTS, {name: {"readyToUse": True, "snapshotHandle": name, "creationTime": 1} for name in names})
    _set_status(SNAPSHOTS, {name: {"readyToUse": True, "boundVolumeSnapshotContentName": name} for name in names})


def restart(ours: bool) -> Result:
    """Starts the controllers, and measures until they are idle. Fails unless they then do new work at once."""
    CALLS.write_text("")
    requests, server, began = _started_requests(), server_cpu(), time.monotonic()
    processes = [start(ours, role) for role in ROLES]
    pids = [process.pid for process in processes]
    seconds = _wait_until_idle(pids) - began
    cpu, server = sum(map(cpu_seconds, pids)), server_cpu() - server
    requests = _started_requests() - requests
    expect(not CALLS.read_text(), "the controllers have called the driver for finished volumes")

    name = f"new-{uuid4()}"
    _add_volumes([name], "3Gi")
    api(CLAIMS, load.claim(f"{name}-pending", NODE, DRIVER))
    wait_for("a call of each controller", lambda: all(call in CALLS.read_text() for call in NEW_CALLS), 5)
    # The next run must find no unfinished work, and no watch that is just ending.
    time.sleep(3)
    memory = sum(stop(process)[1] for process in processes)
    load.send([("DELETE", f"{CLAIMS}/{name}-pending", {})])
    time.sleep(2)
    return Result(seconds, requests, cpu, memory, server)


def _started_requests() -> int:
    """Returns the number of requests so far, including the watches that are still open."""
    return load.count("(?:request_total|longrunning_requests)")


def _wait_until_idle(pids: Sequence[int]) -> float:
    """Returns the start of the first second in which the processes use almost no CPU time."""
    samples: deque[tuple[float, float]] = deque(maxlen=11)
    deadline = time.monotonic() + 300
    while len(samples) != samples.maxlen or samples[-1][1] - samples[0][1] >= IDLE_SHARE:
        expect(time.monotonic() < deadline, "the controllers are still busy after 300 s")
        time.sleep(0.1)
        samples.append((time.monotonic(), sum(map(cpu_seconds, pids))))
    return samples[0][0]


def _add_volumes(names: Sequence[str], requested_size: str) -> None:
    """Adds bound volumes that were expanded to 2 GiB. Their VolumeAttachments and snapshots have no status yet."""
    load.send([("POST", CLAIMS, _claim(name, requested_size)) for name in names])
    query = f"?fieldSelector=metadata.name={names[0]}" if len(names) == 1 else ""
    uids = {claim["metadata"]["name"]: claim["metadata"]["uid"] for claim in api(CLAIMS + query)["items"]}
    load.send([("POST", VOLUMES, _volume(name, uids[name])) for name in names])
    for path, build in ((ATTACHMENTS, _attachment), (CONTENTS, _content), (SNAPSHOTS, _snapshot)):
        load.send([("POST", path, build(name)) for name in names])
    size = {"storage": "2Gi"}
    _set_status(VOLUMES, {name: {"phase": "Bound"} for name in names})
    _set_status(CLAIMS, {name: {"phase": "Bound", "capacity": size, "allocatedResources": size} for name in names})
    for name in names:
        with (DIR / "volumes" / name).open("w") as volume:
            volume.truncate(2 << 30)


def _set_status(path: str, statuses: dict[str, Json]) -> None:
    load.send([("PATCH", f"{path}/{name}/status", {"status": status}) for name, status in statuses.items()])


def _claim(name: str, size: str) -> Json:
    claim: Json = load.claim(name, NODE, DRIVER, size)
    claim["metadata"]["annotations"]["pv.kubernetes.io/bind-completed"] = "yes"
    claim["spec"]["volumeName"] = name
    return claim


def _volume(name: str, claim_uid: str) -> Json:
    metadata = {
        "name": name,
        "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER},
        "finalizers": ["external-provisioner.volume.kubernetes.io/finalizer", ATTACHER_FINALIZER],
    }
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "2Gi"},
        "claimRef": {"namespace": "default", "name": name, "uid": claim_uid},
        "csi": {"driver": DRIVER, "volumeHandle": name},
        "persistentVolumeReclaimPolicy": "Delete",
        "storageClassName": NODE,
    }
    return {"metadata": metadata, "spec": spec}


def _attachment(name: str) -> Json:
    annotations = {"csi.alpha.kubernetes.io/node-id": NODE}
    spec = {"attacher": DRIVER, "nodeName": NODE, "source": {"persistentVolumeName": name}}
    return {"metadata": {"name": name, "annotations": annotations, "finalizers": [ATTACHER_FINALIZER]}, "spec": spec}


def _content(name: str) -> Json:
    finalizers = ["snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"]
    spec = {
        "driver": DRIVER,
        "deletionPolicy": "Delete",
        "source": {"volumeHandle": name},
        "volumeSnapshotClassName": NODE,
        "volumeSnapshotRef": {"namespace": "default", "name": name, "uid": str(uuid4())},
    }
    return _typed("VolumeSnapshotContent", {"metadata": {"name": name, "finalizers": finalizers}, "spec": spec})


def _snapshot(name: str) -> Json:
    spec = {"source": {"persistentVolumeClaimName": name}, "volumeSnapshotClassName": NODE}
    return _typed("VolumeSnapshot", {"metadata": {"name": name}, "spec": spec})


def _typed(kind: str, fields: Json) -> Json:
    return {"apiVersion": SNAPSHOT_API, "kind": kind} | fields
