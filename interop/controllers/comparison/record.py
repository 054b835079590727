"""Records CSI requests and objects for the comparison, and normalizes generated names, UIDs, versions and times.

Requests are compared in every field, including secrets, and identical requests count once. Objects are compared
without `managedFields` and `generation`. Events are compared by type and reason, without their messages.
"""

import json
import re
from hashlib import sha256
from typing import Any, cast

from controllers.api import Json, field
from controllers.comparison.differences import Record
from controllers.comparison.side import Side
from controllers.comparison.signs import SIGNS, sidecar_conditions

VOLATILE = ["managedFields", "generation"]
# The list fields that the test sorts before it compares them, because their order is arbitrary. The order of finalizers
# and conditions depends on which controller writes first. The upstream provisioner builds `matchExpressions` by
# iterating over a Go map, which has a random order.
UNORDERED = ["finalizers", "conditions", "matchExpressions"]
GENERATED = re.compile(r"(?<![0-9a-f])(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{10,64})(?![0-9a-f])")
# Matches timestamps since 2020. The comparison ignores them, because they differ between runs. The simulated driver
# returns fixed timestamps from 2001, which do not match this pattern and are therefore compared.
RECENT_TIME = re.compile(r"20[2-9]\d-\d\d-\d\dT[\d:.]+Z")
RECENT_NANOSECONDS = 1_577_836_800 * 10**9
# Matches the prefix `TIMESTAMP-RANDOM-` of a PV's `csiProvisionerIdentity` attribute, which differs between runs.
PROVISIONER_IDENTITY = re.compile(r"^\d{13}-\d{1,4}-")


class Recorder:
    def __init__(self, side: Side) -> None:
        self.side = side
        self._placeholders: dict[str, str] = {}

    def record(self) -> Record:
        side = self.side
        calls = [
            (call.method, call.request) for call in side.storage.calls.copy()
        ] + side.driver.requests_with_unknown_fields
        objects = side.mirror.objects[side.name].copy() | side.saved_states
        objects["Storage", ""] = side.storage.contents()
        events: Json = {}
        objects["Event", ""] = events
        for kind, name, event_type, reason, message in side.events():
            cause = "conflict" if "the object has been modified" in message else True
            events.setdefault(f"{kind} {name}", {})[f"{event_type} {reason}"] = cause
        self._update_placeholders()

        record = Record({}, {})
        for method, text in dict.fromkeys((method, json.dumps(request, sort_keys=True)) for method, request in calls):
            record.calls.setdefault(method, []).append(self._normalize(json.loads(text)))
        for (kind, name), item in objects.items():
            item = self._normalize(item)
            if kind == "PersistentVolumeClaim":
                item["status"]["conditions"] = sidecar_conditions(item["status"])
            if kind == "CSIStorageCapacity":
                del item["metadata"]["name"], item["metadata"]["uid"]
                name = f"{item['storageClassName']} {json.dumps(field(item, 'nodeTopology', 'matchLabels'))}"
                while (kind, name) in record.objects:
                    name += " again"
            record.objects[kind, self._text(name)] = item
        record.objects |= self.record_signs().objects
        return record

    def record_signs(self) -> Record:
        """Records only the signs that each status has shown so far."""
        seen = self.side.mirror.signs[self.side.name].copy()
        self._update_placeholders()
        signs: Json = {}
        for kind, name, sign in seen:
            signs.setdefault(f"{kind} {self._text(name)}", {})[sign] = True
        return Record({}, {(SIGNS, ""): signs})

    def _update_placeholders(self) -> None:
        """Chooses a fixed text, such as `<UID of data1>`, to replace each UID and each hash in an object's name.

        UIDs and hashes differ in every run, so the test would otherwise report them as differences.
        """
        self._placeholders |= {
            name.removeprefix("csi-"): placeholder for name, placeholder in self.side.aliases.items()
        }
        for uid, (kind, name) in self.side.mirror.uids[self.side.name].copy().items():
            self._placeholders[uid] = f"<UID of {kind} {name}>".replace("PersistentVolumeClaim ", "")
            for length in (10, 16, 32):
                self._placeholders[uid.replace("-", "")[:length]] = f"<{length} digits of {name}>"
            if kind == "VolumeGroupSnapshot":
                for disk in self.side.storage.disks.copy():
                    self._placeholders[sha256(f"{uid}{disk}".encode()).hexdigest()] = f"<{disk} in {name}>"

    def _normalize(self, value: Any, key: str = "") -> Any:
        # The annotation changes with each renewal of a Lease, so a record with its value would never settle.
        if key in ("resourceVersion", "csi-identity/renewed-by"):
            return "<version>"
        if isinstance(value, dict):
            fields = cast(Json, value).items()
            return {self._text(key): self._normalize(child, key) for key, child in fields if key not in VOLATILE}
        if isinstance(value, list):
            items = [self._normalize(item) for item in cast(list[Any], value)]
            return sorted(items, key=json.dumps) if key in UNORDERED else items
        if isinstance(value, str):
            return "<time>" if RECENT_TIME.fullmatch(value) else self._text(PROVISIONER_IDENTITY.sub("<start>-", value))
        return "<time>" if key == "creationTime" and value > RECENT_NANOSECONDS else value

    def _text(self, text: str) -> str:
        def replace(found: re.Match[str]) -> str:
            placeholder = self._placeholders.get(found[0])
            return self._text(placeholder) if placeholder else found[0]

        return GENERATED.sub(replace, text).replace(self.side.name, "side")
