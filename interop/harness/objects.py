"""What the API server has about claims and drivers, and how it differs between the sidecars and our controllers."""

import json
import re
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from harness import cluster
from harness.cluster import Json, api, expect, until

Objects = Mapping[str, object]

CLAIMS, VOLUMES = "/api/v1/namespaces/default/persistentvolumeclaims", "/api/v1/persistentvolumes"
PODS, ATTACHMENTS = "/api/v1/namespaces/default/pods", "/apis/storage.k8s.io/v1/volumeattachments"
CSINODES, LEASES = "/apis/storage.k8s.io/v1/csinodes", "/apis/coordination.k8s.io/v1/namespaces/default/leases"
EVENTS = "/apis/events.k8s.io/v1/namespaces/default/events"
SNAPSHOTS = "/apis/snapshot.storage.k8s.io/v1/namespaces/default/volumesnapshots"
CONTENTS = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents"
CAPACITIES = "/apis/storage.k8s.io/v1/namespaces/kube-system/csistoragecapacities"
# What is different each time
IGNORED = ("uid", "resourceVersion", "generation", "managedFields")
CHANGING = {
    r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}": "UID",
    r"\d{4}-\d\d-\d\dT[\d:.]+Z": "TIME",
    r"\b\d{13}-\d{1,5}-": "TIME-",
    r"\b\d{19}\b": "TIME",
    r"\b\d{7,}Ki\b": "SPACE",
    r"\bcsi-[0-9a-f]{64}\b": "csi-HASH",
    r"\b(loop|csisc)-[a-z0-9]{5}\b": r"\1-NAME",
}
# Where ours differ on purpose, and why
WANTED = {
    r"volume metadata labels csi|(kept|released) metadata labels csi": "volumes have labels, by which each node finds its own",
    r"original afterwards metadata finalizers.*cloning-protection": "a claim is free again when its clone is complete",
    r"annotations csi-identity/(volume-handle|attachment-uid): None": "a VolumeAttachment records its disk, and its own UID",
    r"small events": "no event says that a volume is being created when the claim is smaller than its source",
    r"expand impossible .*OUT_OF_RANGE: the volume needs": "an error is its gRPC code and message, without the words of Go",
    r"wrong calls in five seconds: 1 \| [2-4]$": "INVALID_ARGUMENT gets the ordinary backoff, as a Secret may be corrected",
    r"slow_and_restarted left: 1 \| 0": "a restart while a volume is created leaves nothing behind",
}


def get(claim: str) -> dict:
    return api(f"{CLAIMS}/{claim}")


def volume_of(claim: str) -> dict:
    return api(f"{VOLUMES}/{get(claim)['spec']['volumeName']}")


def capacities() -> list[dict]:
    """What the scheduler knows about free space."""
    return api(CAPACITIES)["items"]


def attachments() -> list[dict]:
    return api(ATTACHMENTS)["items"]


def registered() -> list[str]:
    """The drivers in the CSINodes, once for each node."""
    return [driver["name"] for node in api(CSINODES)["items"] for driver in node["spec"]["drivers"] or []]


def is_registered(driver: str) -> bool:
    return driver in registered()


def look(claim: str) -> Objects:
    """A claim with its volume and events."""
    found = get(claim)
    volume = volume_of(claim) if "volumeName" in found["spec"] else None
    return {"claim": found, "volume": volume, "events": events(claim)}


def events(claim: str) -> list[str]:
    """Type and reason of what anybody except Kubernetes itself has to say about a claim."""
    uid = get(claim)["metadata"]["uid"]
    found = [event for event in api(EVENTS)["items"] if event["regarding"].get("uid") == uid]
    others = [event for event in found if "persistentvolume-controller" not in json.dumps(event)]
    return sorted({f"{event['type']} {event['reason']}" for event in others})


def events_about(name: str) -> list[Json]:
    """All events of the objects with a name."""
    return api(f"/api/v1/namespaces/default/events?fieldSelector=involvedObject.name={name}")["items"]


def wait_for_event(name: str, text: str) -> None:
    until(f'an event of {name} says "{text}"', lambda: any(text in it["message"] for it in events_about(name)), 120)


@contextmanager
def revisions(objects: str, name: str) -> Iterator[Callable[[], list[dict]]]:
    """Collects all states of an object until the end of the `with` block."""
    file = cluster.WORK / f"revisions-{name}"
    # With an old etcd, a watch without a resource version fails unless an object of this kind changes within 3 s.
    url = f"https://{cluster.ADDRESS}{objects}?watch=1&resourceVersion=0&fieldSelector=metadata.name={name}"
    headers = file.with_suffix(".headers")
    headers.write_text("")
    command = ["curl", "-sSkN", "-H", "Authorization: Bearer admin", "--dump-header", headers, url]
    with file.open("w") as output:
        process = subprocess.Popen(command, stdout=output)
    try:
        cluster.until("the watch has begun", headers.read_text)
        yield lambda: [json.loads(line)["object"] for line in file.read_text().splitlines()]
    finally:
        process.terminate()
        process.wait()


def compare(with_sidecars: Objects, with_ours: Objects) -> str:
    """Fails if a field differs for an unknown reason. Returns the known reasons."""
    theirs, ours = flatten(with_sidecars), flatten(with_ours)
    reasons: dict[str, list[str]] = {}
    for field in sorted(theirs.keys() | ours.keys()):
        if theirs.get(field) != ours.get(field):
            both = f"{field}: {theirs.get(field)} | {ours.get(field)}"
            reasons[both] = [why for words, why in WANTED.items() if re.search(words, both)]
    unknown = [both for both, why in reasons.items() if not why]
    expect(not unknown, "\n".join(["theirs | ours", *unknown]))
    wanted = sorted({f"ours differ on purpose: {why}" for found in reasons.values() for why in found})
    return "\n".join([f"{len(theirs)} fields were compared", *wanted])


def flatten(value: object, path: str = "") -> dict[str, str]:
    """Each field with its path, without what is different each time."""
    if isinstance(value, dict):
        fields = {f"{path} {key}".strip(): field for key, field in value.items() if key not in IGNORED}
        return {name: text for key, field in fields.items() for name, text in flatten(field, key).items()}
    if isinstance(value, list):
        texts = sorted(json.dumps(flatten(item), sort_keys=True) for item in value)
        return {f"{path} {index}": text for index, text in enumerate(texts)}
    text = str(value)
    for pattern, name in CHANGING.items():
        text = re.sub(pattern, name, text)
    return {path: text}
