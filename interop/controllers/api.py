"""A small client of the API server, with one connection for each thread."""

import http.client
import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing
from typing import Any

from harness.processes import Failure

Json = dict[str, Any]

# The ports of the API servers, on the loopback device of the test's network namespace
PORTS = [6443, 6444]
STORAGE, SNAPSHOTS = "storage.k8s.io/v1", "snapshot.storage.k8s.io/v1"
# Maps each Kubernetes kind to its API version, its resource name, and whether it is namespaced.
KINDS = {
    "Namespace": ("v1", "namespaces", False),
    "Node": ("v1", "nodes", False),
    "Secret": ("v1", "secrets", True),
    "Event": ("v1", "events", True),
    "Pod": ("v1", "pods", True),
    "PersistentVolume": ("v1", "persistentvolumes", False),
    "PersistentVolumeClaim": ("v1", "persistentvolumeclaims", True),
    "Lease": ("coordination.k8s.io/v1", "leases", True),
    "CSIDriver": (STORAGE, "csidrivers", False),
    "CSINode": (STORAGE, "csinodes", False),
    "CSIStorageCapacity": (STORAGE, "csistoragecapacities", True),
    "StorageClass": (STORAGE, "storageclasses", False),
    "VolumeAttachment": (STORAGE, "volumeattachments", False),
    "VolumeAttributesClass": (STORAGE, "volumeattributesclasses", False),
    "VolumeSnapshot": (SNAPSHOTS, "volumesnapshots", True),
    "VolumeSnapshotClass": (SNAPSHOTS, "volumesnapshotclasses", False),
    "VolumeSnapshotContent": (SNAPSHOTS, "volumesnapshotcontents", False),
    "MutatingWebhookConfiguration": ("admissionregistration.k8s.io/v1", "mutatingwebhookconfigurations", False),
    "CustomResourceDefinition": ("apiextensions.k8s.io/v1", "customresourcedefinitions", False),
}
HEADERS = {"Authorization": "Bearer admin"}
TLS = ssl._create_unverified_context()


class ApiError(Failure):
    def __init__(self, request: str, status: int, text: str) -> None:
        super().__init__(f"{request}: {status}: {text[:500]}")
        self.status = status


class Api:
    """A client of one API server. It reads and writes namespaced objects in `namespace`."""

    def __init__(self, namespace: str = "default", port: int = PORTS[0]) -> None:
        self.namespace, self.port = namespace, port
        self._local = threading.local()

    def path(self, kind: str, name: str = "") -> str:
        version, resource, has_namespace = KINDS[kind]
        prefix = "/api/v1" if version == "v1" else f"/apis/{version}"
        namespace = f"/namespaces/{self.namespace}" if has_namespace else ""
        return f"{prefix}{namespace}/{resource}/{name}".removesuffix("/")

    def create(self, kind: str, name: str, metadata: Json | None = None, **fields: Any) -> Json:
        head = {"apiVersion": KINDS[kind][0], "kind": kind, "metadata": {**(metadata or {}), "name": name}}
        return self.request("POST", self.path(kind), head | fields)

    def get(self, kind: str, name: str) -> Json:
        """Returns the object with this name, or an empty dictionary if the object does not exist."""
        return self._unless_missing("GET", self.path(kind, name))

    def items(self, kind: str, query: str = "") -> list[Json]:
        return self.request("GET", f"{self.path(kind)}?{query}")["items"]

    def patch(self, kind: str, name: str, change: Json) -> Json:
        """Sends a merge patch. If `change` has a `status` field, the patch goes to the status subresource."""
        return self.request("PATCH", self.path(kind, name) + ("/status" if "status" in change else ""), change)

    def delete(self, kind: str, name: str) -> Json:
        """Deletes an object. Returns the API server's response, or an empty dictionary if the object does not exist."""
        return self._unless_missing("DELETE", self.path(kind, name))

    def watch(self, kind: str, version: str = "", containing: str = "") -> Iterator[Json]:
        """Watches a kind, and yields each event whose JSON contains the string given in `containing`.

        Bookmark and error events are always yielded. The watch starts at the resourceVersion `version`, or with the
        existing objects if `version` is empty. It runs until the API server ends it.
        """
        path = f"{self.path(kind)}?watch=true&allowWatchBookmarks=true&resourceVersion={version}"
        with closing(http.client.HTTPSConnection("127.0.0.1", self.port, context=TLS)) as connection:
            connection.request("GET", path, headers=HEADERS)
            response = connection.getresponse()
            if response.status != 200:
                raise ApiError(f"GET {path}", response.status, response.read().decode())
            wanted = (containing.encode(), b'"type":"BOOKMARK"', b'"type":"ERROR"')
            yield from (json.loads(line) for line in response if any(text in line for text in wanted))

    def request(self, method: str, path: str, body: Json | None = None) -> Json:
        media_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        content = None if body is None else json.dumps(body).encode()
        connection = getattr(self._local, "connection", None)
        may_be_closed = connection is not None
        connection = connection or http.client.HTTPSConnection("127.0.0.1", self.port, context=TLS, timeout=70)
        self._local.connection = None
        try:
            connection.request(method, path, content, HEADERS | {"Content-Type": media_type})
            response = connection.getresponse()
            text = response.read().decode()
        except (ConnectionError, ssl.SSLError):
            connection.close()
            # Retry once with a new connection, because the API server may have closed the reused connection while it
            # was idle.
            if may_be_closed:
                return self.request(method, path, body)
            raise
        self._local.connection = connection
        if response.status >= 300:
            raise ApiError(f"{method} {path}", response.status, text)
        return json.loads(text) if text.startswith("{") else {"text": text}

    def _unless_missing(self, method: str, path: str) -> Json:
        try:
            return self.request(method, path)
        except ApiError as error:
            if error.status == 404:
                return {}
            raise


def field(value: Any, *path: str | int) -> Any:
    """Returns the nested field at a path such as `"status", "phase"`, or None if the field is missing."""
    for key in path:
        try:
            value = value[key]
        except (KeyError, IndexError, TypeError):
            return None
    return value
