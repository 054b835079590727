"""Extracts the signs of an object's status: the errors, conditions and stages to which other software reacts.

A sign counts even if it was visible only briefly, because a backup tool can give up at the first error. The order and
the number of appearances do not count, because they depend on the speed of the machine.
"""

import re
from collections.abc import Iterator

from controllers.api import Json, field
from controllers.comparison.failures import INJECTED_MESSAGE, STARTING_MESSAGE

# The kind under which the signs of all objects are compared
SIGNS = "Status on the way"
# The kinds whose status the sidecars write
KINDS = ["PersistentVolumeClaim", "VolumeAttachment", "VolumeSnapshotContent", "VolumeGroupSnapshotContent"]
TIMEOUT, UNREACHABLE, SECRET, OTHER = "timeout", "unreachable driver", "missing Secret", "other cause"
OUTDATED = "outdated object"
# Maps the cause of an error to a pattern for its message. The first match counts.
CAUSES = {
    "injected error": INJECTED_MESSAGE,
    UNREACHABLE: f"{STARTING_MESSAGE}|no socket|no process listens|connection (lost|error)|error reading from server",
    # CloudNativePG looks for the first two texts. Go's client sometimes reports the server's reaction instead.
    TIMEOUT: "deadline exceeded|timed out|^Deadline Exceeded|code = DeadlineExceeded|terminated by RST_STREAM",
    SECRET: "[Ss]ecret|credentials",
    # An upstream sidecar can see a new object before its PV or snapshot class has reached the cache.
    OUTDATED: r"the object has been modified|(persistentvolume|snapshotclass\S+) \S+ not found",
}
SLOW_RETRY = "the first retry waits for the longest backoff"


def signs_of(kind: str, item: Json) -> Iterator[str]:
    """Yields texts such as `Resizing` or `attachError: timeout`."""
    status: Json = item.get("status", {}) if kind in KINDS else {}
    # A retry of the resizer races with the removal of a deleted PVC.
    if kind == "PersistentVolumeClaim" and field(item, "metadata", "deletionTimestamp"):
        return
    for key in ("attachError", "detachError", "error"):
        if key in status:
            yield _error_sign(key, status[key])
    for condition in sidecar_conditions(status):
        if condition["type"].endswith("Error"):
            yield _error_sign(condition["type"], condition)
        else:
            yield condition["type"]
    if stage := field(status, "allocatedResourceStatuses", "storage"):
        yield stage
    if stage := field(status, "modifyVolumeStatus", "status"):
        yield f"Modify{stage}"


def sidecar_conditions(status: Json) -> list[Json]:
    """Returns the conditions of a status without `Unused`, which Kubernetes adds after an arbitrary delay."""
    return [condition for condition in status.get("conditions", []) if condition["type"] != "Unused"]


def cause_of(sign: str) -> str:
    """Returns the cause of an error, or an empty string if the sign is not an error."""
    return sign.partition(": ")[2]


def is_failure(sign: str) -> bool:
    return bool(cause_of(sign)) or sign.endswith("Infeasible")


def awaits_kubelet(status: Json) -> bool:
    """Returns whether a PVC's status says that the kubelet has to finish an expansion."""
    if stage := field(status, "allocatedResourceStatuses", "storage"):
        return stage == "NodeResizePending"
    return any(condition["type"] == "FileSystemResizePending" for condition in status.get("conditions", []))


def _error_sign(name: str, error: Json) -> str:
    causes = (cause for cause, pattern in CAUSES.items() if re.search(pattern, error.get("message", "")))
    return f"{name}: {next(causes, OTHER)}"
