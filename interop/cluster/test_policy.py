"""What the admission policy of the chart lets the token of a driver's pod write, and what it refuses."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import pytest

from harness import cluster, loop
from harness.cluster import NODE, Json, api, kubectl, until
from harness.objects import CAPACITIES, CLAIMS, CONTENTS, SNAPSHOTS, VOLUMES

pytestmark = pytest.mark.usefixtures("loop_driver")

NEEDS_POLICY = pytest.mark.needs_kubernetes("1.30", reason="ValidatingAdmissionPolicies")
DRIVER, OTHER_DRIVER, OTHER_NODE = "loop.csi.internal", "other.example.org", "other-node"
TOPOLOGY, TAINT = f"topology.{DRIVER}/node", f"{DRIVER}/not-ready"
SELECTED, REPORTER = "volume.kubernetes.io/selected-node", "csi-identity/unplaced-reporter"
MANAGED_BY = "snapshot.storage.kubernetes.io/managed-by"
CLONING = "provisioner.storage.kubernetes.io/cloning-protection"
RESTORING = "provisioner.storage.kubernetes.io/volumesnapshot-as-source-protection"
BOUND = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"
NODES, CSI_NODES = "/api/v1/nodes", "/apis/storage.k8s.io/v1/csinodes"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"
LARGER = {"spec": {"capacity": {"storage": "2Gi"}}}
RESIZING = {"status": {"allocatedResources": {"storage": "2Gi"}}}
NAMES = (f"policy-{number}" for number in count())


@dataclass
class Subject:
    """An object that the administrator creates for one write. Without a body, it exists already at the path."""

    path: str
    body: Json | None = None
    # For a claim: the name of its volume, in which {uid} is that of the claim
    volume: str = ""
    is_deleted: bool = False
    status: Json | None = None


# A method, or a change that is merged into the object
Write = tuple[Subject, str | Json]


def test_policy_can_be_left_out():
    for option in ("--set=admissionPolicy=false", "--kube-version=1.29.0"):
        assert "ValidatingAdmissionPolicy" not in cluster.helm("template", "loop", loop.CHART, option), option


@NEEDS_POLICY
def test_node_changes_only_its_own():
    # With this, the driver has all rights that it can have without sidecars.
    loop.upgrade(f"--set=startupTaint={TAINT}")
    kubectl(f"taint node {NODE} {TAINT}:NoSchedule other:PreferNoSchedule")
    until("the driver removes its taint", lambda: TAINT not in json.dumps(api(f"{NODES}/{NODE}")["spec"]), 30)
    check(own_writes(), foreign_writes())
    _, answer = attempt(kubectl("create token loop --namespace=kube-system").strip(), volume(), "POST")
    assert "expected the token of a pod" in str(answer), answer
    kubectl(f"taint node {NODE} other-")
    loop.upgrade()


@NEEDS_POLICY
def test_node_with_sidecars_changes_only_its_own():
    """For an installation with `sidecars: true`, whose resizer works for all nodes."""
    loop.use_sidecars(True)
    allowed: list[Write] = [(volume(OTHER_NODE), LARGER), (claim(OTHER_NODE, volume="pvc-{uid}"), RESIZING)]
    refused: list[Write] = [(volume(OTHER_NODE), "DELETE"), (volume(driver=OTHER_DRIVER), LARGER)]
    check(allowed, [*refused, (Subject(LEASES, {"spec": {}}), "DELETE")])
    loop.use_sidecars(False)


def own_writes() -> list[Write]:
    return [
        (volume(), "POST"),
        (volume(), "DELETE"),
        (volume(), LARGER),
        (volume(), labels({"csi.storage.k8s.io/drivername": DRIVER})),
        (claim(None), annotations({SELECTED: NODE})),
        (claim(None), annotations({REPORTER: NODE})),
        (claim(), annotations({SELECTED: None})),
        (claim(), annotations({SELECTED: OTHER_NODE})),
        (claim(OTHER_NODE), annotations({SELECTED: None})),
        (claim(volume="pvc-{uid}"), RESIZING),
        (claim(None, None, "hand-written"), RESIZING),
        (claim(None, None, "pvc-{uid}"), RESIZING),
        (claim(None, None, "hand-written"), finalizers(CLONING)),
        (snapshot(), finalizers(RESTORING)),
        (content(), {"status": {"readyToUse": True}}),
        (content(None), labels({MANAGED_BY: NODE})),
        (content(None, is_deleted=True), finalizers()),
        (content(None, policy="Delete", is_deleted=True), finalizers()),
        (capacity(), "POST"),
        (event(), "POST"),
        (Subject(f"{CSI_NODES}/{NODE}"), annotations({f"csi-identity.github.io/{DRIVER}": "{}"})),
    ]


def foreign_writes() -> list[Write]:
    owner = {"metadata": {"ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "1"}]}}
    host_path = Subject(VOLUMES, merge(volume().body, {"spec": {"csi": None, "hostPath": {"path": "/data"}}}))
    everywhere = Subject(VOLUMES, merge(volume().body, {"spec": {"nodeAffinity": None}}))
    volumes = [volume(OTHER_NODE), volume(driver=OTHER_DRIVER), host_path, everywhere]
    capacities = [capacity(OTHER_NODE), capacity(driver=OTHER_DRIVER)]
    contents = [content(OTHER_NODE), content(driver=OTHER_DRIVER), content(None)]
    tainted = Subject(NODES, {"spec": {"taints": [{"key": TAINT, "effect": "NoSchedule"}]}})
    return [
        *((it, write) for it in volumes for write in ("POST", "DELETE", LARGER)),
        (volume(), {"spec": {"claimRef": {"namespace": "default", "name": "other"}}}),
        (claim(None), annotations({SELECTED: OTHER_NODE})),
        (claim(None), annotations({REPORTER: OTHER_NODE})),
        (claim(OTHER_NODE), annotations({SELECTED: NODE})),
        (claim(driver=OTHER_DRIVER), annotations({SELECTED: None})),
        (claim(driver=OTHER_DRIVER), finalizers(CLONING)),
        (claim(OTHER_NODE, volume="pvc-{uid}"), annotations({SELECTED: None})),
        *((claim(), write) for write in (owner, finalizers(), labels({"a": "b"}), {"spec": {"volumeName": "other"}})),
        (claim(OTHER_NODE, volume="pvc-{uid}"), RESIZING),
        (claim(NODE, OTHER_DRIVER, "pvc-{uid}"), RESIZING),
        (claim(None, None, "hand-written"), {**RESIZING, **owner}),
        (snapshot(), owner),
        (snapshot(), {"spec": {"volumeSnapshotClassName": "other"}}),
        *((it, write) for it in contents for write in (finalizers(), {"status": {"readyToUse": True}})),
        (content(OTHER_NODE), labels({MANAGED_BY: NODE})),
        (content(None), labels({MANAGED_BY: OTHER_NODE})),
        (replace(content(None, policy="Delete", is_deleted=True), status={"snapshotHandle": "1"}), finalizers()),
        (content(), {"spec": {"deletionPolicy": "Delete"}}),
        *((it, write) for it in capacities for write in ("POST", "DELETE", {"capacity": "1Ti"})),
        (event(OTHER_NODE), "POST"),
        (event(OTHER_NODE), {"source": {"host": NODE}}),
        (Subject(CSI_NODES, {"spec": {"drivers": []}}), annotations({f"csi-identity.github.io/{DRIVER}": "{}"})),
        (Subject(f"{CSI_NODES}/{NODE}"), annotations({f"csi-identity.github.io/{OTHER_DRIVER}": "{}"})),
        (Subject(f"{CSI_NODES}/{NODE}"), {"spec": {"drivers": None}}),
        (tainted, {"spec": {"taints": None}}),
        (Subject(f"{NODES}/{NODE}"), {"spec": {"taints": None}}),
        (Subject(f"{NODES}/{NODE}"), labels({TOPOLOGY: OTHER_NODE})),
    ]


def check(allowed: list[Write], refused: list[Write]) -> None:
    pods = api("/api/v1/namespaces/kube-system/pods?labelSelector=app=loop")["items"]
    [pod] = [it["metadata"]["name"] for it in pods if it["spec"].get("nodeName") == NODE]
    token = kubectl(f"create token loop -n kube-system --bound-object-kind=Pod --bound-object-name={pod}").strip()
    wrong = []
    for write in allowed + refused:
        code, answer = attempt(token, *write)
        # Neither RBAC nor an error in an expression has these words.
        if not (code < 300 if write in allowed else "denied request: a node may only" in answer.get("message", "")):
            wrong.append(f"{write}: {code} {answer.get('message', '')}")
    assert not wrong, "\n".join(wrong)
    print(f"{len(allowed)} own writes are allowed, {len(refused)} foreign ones refused")


def attempt(token: str, subject: Subject, write: str | Json) -> tuple[int, Json]:
    """A dry run passes admission like any other request."""
    if write == "POST":
        return send("POST", f"{subject.path}?dryRun=All", named(subject), token)
    with existing(subject) as path:
        if isinstance(write, str):
            return send(write, f"{path}?dryRun=All", None, token)
        if "status" in write:
            return send("PATCH", f"{path}/status?dryRun=All", write, token)
        if subject.path not in (CLAIMS, SNAPSHOTS, CAPACITIES):
            return send("PATCH", f"{path}?dryRun=All", write, token)
        # The driver may not patch these, and controllers change them meanwhile.
        answers = (send("PUT", f"{path}?dryRun=All", merge(api(path), write), token) for _ in range(10))
        return next((it for it in answers if it[0] != 409), (409, {}))


@contextmanager
def existing(subject: Subject) -> Iterator[str]:
    """The path of the object, which is gone again before the driver gives up on another node."""
    if subject.body is None:
        yield subject.path
        return
    metadata = api(subject.path, named(subject))["metadata"]
    path = f"{subject.path}/{metadata['name']}"
    if subject.volume:
        spec = {"volumeName": subject.volume.format(uid=metadata["uid"])}
        code, answer = send("PATCH", path, {"spec": spec, **annotations({"pv.kubernetes.io/bind-completed": "yes"})})
        assert code == 200, answer
    if subject.status:
        send("PATCH", f"{path}/status", {"status": subject.status})
    if subject.is_deleted:
        api(path, method="DELETE")
    yield path
    send("DELETE", path, None)
    send("PATCH", path, finalizers())


def send(method: str, path: str, body: Json | None, token: str = "admin") -> tuple[int, Json]:
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {token}", "Content-Type": kind}
    with closing(cluster.open_connection(30)) as connection:
        connection.request(method, path, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        return response.status, json.load(response)


def merge(old: Any, change: Any) -> Any:
    """Like a JSON merge patch, except that lists are added to."""
    if isinstance(change, dict):
        merged = (old or {}) | {key: merge((old or {}).get(key), value) for key, value in change.items()}
        return {key: value for key, value in merged.items() if value is not None}
    return (old or []) + change if isinstance(change, list) else change


def named(subject: Subject) -> Json:
    """Also leaves out the fields that are None."""
    return merge({"metadata": {"name": next(NAMES)}}, subject.body)


def annotations(values: Json) -> Json:
    return {"metadata": {"annotations": values}}


def labels(values: Json) -> Json:
    return {"metadata": {"labels": values}}


def finalizers(*names: str) -> Json:
    """Without names, it removes all."""
    return {"metadata": {"finalizers": list(names) or None}}


def volume(node: str = NODE, driver: str = DRIVER) -> Subject:
    term = {"matchExpressions": [{"key": TOPOLOGY, "operator": "In", "values": [node]}]}
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "csi": {"driver": driver, "volumeHandle": "none"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    }
    return Subject(VOLUMES, {"spec": spec})


def claim(node: str | None = NODE, driver: str | None = DRIVER, volume: str = "") -> Subject:
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "none", "resources": {"requests": {"storage": "1Gi"}}}
    metadata = annotations({SELECTED: node, "volume.kubernetes.io/storage-provisioner": driver})
    return Subject(CLAIMS, {**metadata, "spec": spec}, volume)


def snapshot() -> Subject:
    spec = {"source": {"volumeSnapshotContentName": "none"}}
    return Subject(SNAPSHOTS, {"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "spec": spec})


def content(node: str | None = NODE, driver: str = DRIVER, policy: str = "Retain", is_deleted: bool = False) -> Subject:
    body = {
        "apiVersion": "snapshot.storage.k8s.io/v1",
        "kind": "VolumeSnapshotContent",
        "metadata": {"labels": {MANAGED_BY: node}, "finalizers": [BOUND]},
        "spec": {
            "driver": driver,
            "deletionPolicy": policy,
            # The driver takes a content whose handle it has seen on a volume of its node.
            "source": {"volumeHandle": "of no volume"},
            "volumeSnapshotRef": {"namespace": "default", "name": "none"},
        },
    }
    return Subject(CONTENTS, body, is_deleted=is_deleted)


def capacity(node: str = NODE, driver: str = DRIVER) -> Subject:
    body = {"storageClassName": "none", "nodeTopology": {"matchLabels": {TOPOLOGY: node}}}
    return Subject(CAPACITIES, {**body, **labels({"csi.storage.k8s.io/drivername": driver})})


def event(node: str = NODE) -> Subject:
    body = {"involvedObject": {"namespace": "default", "name": "none"}, "source": {"component": DRIVER, "host": node}}
    return Subject("/api/v1/namespaces/default/events", body)
