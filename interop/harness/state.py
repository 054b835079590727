"""Records the objects of the cluster before a test, and restores and compares them after the test."""

import base64
import gzip
import http.client
import json
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any

from harness import cluster
from harness.cluster import Json
from harness.processes import Failure
from harness.status import PREFIX as IDENTITY_PREFIX

# Resources that Kubernetes or a driver maintains without a test. All other resources are recorded.
IGNORED_RESOURCES = {
    "apiservices",
    "clustertrustbundles",
    "componentstatuses",
    "controllerrevisions",
    "csistoragecapacities",
    "endpoints",
    "endpointslices",
    "events",
    "flowschemas",
    "ipaddresses",
    "prioritylevelconfigurations",
    "replicasets",
    "servicecidrs",
}
# Objects that Kubernetes creates some time after the cluster or a namespace
IGNORED_OBJECTS = {
    ("ConfigMap", "extension-apiserver-authentication"),
    ("ConfigMap", "kube-apiserver-legacy-service-account-token-tracking"),
    ("ConfigMap", "kube-root-ca.crt"),
    ("Service", "kubernetes"),
    ("ServiceAccount", "default"),
}
# Annotations that only count or date the changes of an object
IGNORED_ANNOTATIONS = {"deprecated.daemonset.template.generation", "kubectl.kubernetes.io/restartedAt"}
# Taints that follow from the conditions of a node
IGNORED_TAINTS = {f"node.kubernetes.io/{name}" for name in ("not-ready", "unreachable", "disk-pressure")}


@dataclass(frozen=True)
class Entry:
    """An object, or a part of an object that the harness can remove separately."""

    # The values that a test must leave unchanged, by their paths in the object
    fields: dict[str, object]
    # The URL of the request that removes the entry. It is empty if the entry is removed with its owner.
    url: str = ""
    # The merge patch of that request. Without a patch, the request is a DELETE.
    patch: Json | None = None


# The entries by their names, such as "DaemonSet kube-system/loop"
State = dict[str, Entry]


def record() -> State:
    """Returns the state of the cluster, without what Kubernetes changes by itself."""
    with closing(cluster.open_connection(30)) as connection:
        return {
            name: entry
            for kind, url, item in list_objects(connection)
            if not is_ignored(kind, item["metadata"])
            for name, entry in entries(kind, url, item)
        }


def restore(before: State, seconds: int = 60) -> None:
    """Removes the entries that were added since `before`. Fails with a list if the cluster still differs."""
    found: list[str] = []

    def is_restored() -> bool:
        now = record()
        found[:] = differences(before, now)
        with closing(cluster.open_connection(30)) as connection:
            for name, entry in now.items():
                if name not in before and entry.url:
                    request(connection, "PATCH" if entry.patch else "DELETE", entry.url, entry.patch)
        return not found

    with suppress(Failure):
        cluster.until("the cluster is restored", is_restored, seconds)
        return
    if not is_restored():
        raise Failure("\n  ".join(["the test has not left the cluster as it found it:", *found]))


def differences(before: State, after: State) -> list[str]:
    lines = [f"{name} was deleted" for name in before.keys() - after.keys()]
    lines += [f"{name} was added, and is still there" for name in after.keys() - before.keys()]
    for name in before.keys() & after.keys():
        old, new = before[name].fields, after[name].fields
        changed = [path for path in old.keys() | new.keys() if old.get(path) != new.get(path)]
        lines += [f"{name}: {path} was {old.get(path)!r}, and is {new.get(path)!r}" for path in changed]
    return sorted(lines)


def list_objects(connection: http.client.HTTPConnection) -> Iterator[tuple[str, str, Json]]:
    """Yields the kind, the URL and the content of the objects in all namespaces."""
    groups = request(connection, "GET", "/apis")["groups"]
    for prefix in ["/api/v1", *(f"/apis/{group['preferredVersion']['groupVersion']}" for group in groups)]:
        for resource in request(connection, "GET", prefix).get("resources", []):
            if "list" not in resource["verbs"] or resource["name"] in IGNORED_RESOURCES:
                continue
            for item in request(connection, "GET", f"{prefix}/{resource['name']}").get("items", []):
                scope = f"/namespaces/{item['metadata']['namespace']}" if resource["namespaced"] else ""
                yield resource["kind"], f"{prefix}{scope}/{resource['name']}/{item['metadata']['name']}", item


def is_ignored(kind: str, metadata: Json) -> bool:
    if kind == "Lease":
        is_of_api_server = "apiserver.kubernetes.io/identity" in metadata.get("labels", {})
        return is_of_api_server or metadata["namespace"] == "kube-node-lease"
    if kind == "Secret" and "kubernetes.io/service-account.name" in metadata.get("annotations", {}):
        # Before 1.24, Kubernetes creates a token for each service account.
        return True
    return (kind, metadata["name"]) in IGNORED_OBJECTS


def entries(kind: str, url: str, item: Json) -> Iterator[tuple[str, Entry]]:
    metadata = item["metadata"]
    labels, annotations = metadata.get("labels", {}), metadata.get("annotations", {})
    prefix = f"{metadata['namespace']}/" if "namespace" in metadata else ""
    name = f"{kind} {prefix}{metadata['name']}"
    if kind == "Node":
        taints = sorted({taint["key"] for taint in item["spec"].get("taints", [])} - IGNORED_TAINTS)
        yield name, Entry({"taints": taints, "unschedulable": item["spec"].get("unschedulable", False)}, url)
        # The kubelet never removes the topology labels of a driver.
        for key, value in labels.items():
            yield f"label {key} of {name}", Entry({"value": value}, url, {"metadata": {"labels": {key: None}}})
    elif kind == "CSINode":
        yield name, Entry({"drivers": sorted(driver["name"] for driver in item["spec"]["drivers"] or [])}, url)
        # A driver cannot remove its identity if it loses its RBAC permissions before it stops.
        for key in annotations:
            if key.startswith(IDENTITY_PREFIX):
                yield f"annotation {key} of {name}", Entry({}, url, {"metadata": {"annotations": {key: None}}})
    elif kind == "Pod" and "ownerReferences" in metadata:
        # A workload may replace its pods.
        owner = metadata["ownerReferences"][0]
        yield f"a pod of {owner['kind']} {prefix}{owner['name']}", Entry({})
    elif kind == "Secret" and labels.get("owner") == "helm":
        # Each upgrade adds a Secret, also if it only changes the values back.
        if labels["status"] != "superseded":
            release = json.loads(gzip.decompress(base64.b64decode(base64.b64decode(item["data"]["release"]))))
            fields = dict(flatten({"values": release.get("config"), "chart": release["chart"]["metadata"]["version"]}))
            selector = f"labelSelector=owner=helm,name={labels['name']}"
            name = f"{labels['status']} Helm release {prefix}{labels['name']}"
            yield name, Entry(fields, f"{url.rpartition('/')[0]}?{selector}")
    else:
        content = item | {"status": None, "metadata": {"labels": labels, "annotations": annotations}}
        content["deleted"] = metadata.get("deletionTimestamp")
        if "aggregationRule" in item:
            content["rules"] = None
        yield name, Entry({} if kind == "Lease" else dict(flatten(content)), url)


def flatten(value: Any, path: str = "") -> Iterator[tuple[str, object]]:
    """Yields each value with its path. Empty and missing values are the same."""
    if isinstance(value, dict):
        for key, field in value.items():
            if key not in IGNORED_ANNOTATIONS:
                yield from flatten(field, f"{path}.{key}" if path else key)
    elif isinstance(value, list):
        for index, element in enumerate(value):
            yield from flatten(element, f"{path}[{index}]")
    elif value is not None:
        yield path, value


def request(connection: http.client.HTTPConnection, method: str, url: str, patch: Json | None = None) -> Json:
    """Returns the response, which is empty if the object or its CRD is deleted or is being deleted."""
    headers = cluster.HEADERS | ({"Content-Type": "application/merge-patch+json"} if patch else {})
    # Without this policy, the pods of a Job would stay.
    body = {"propagationPolicy": "Background"} if method == "DELETE" else patch
    connection.request(method, url, json.dumps(body) if body else None, headers)
    response = connection.getresponse()
    text = response.read().decode()
    if response.status in (404, 409):
        return {}
    cluster.expect(response.status < 300, f"{method} {url}: {text}")
    return json.loads(text)
