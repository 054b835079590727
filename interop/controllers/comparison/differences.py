"""Finds the fields in which CSI requests and objects differ between our controllers and the upstream sidecars."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, cast

from controllers.api import Json


@dataclass
class Record:
    """The CSI requests and Kubernetes objects of one run, with either our controllers or the upstream sidecars.

    Generated names and UIDs are replaced with placeholders, so that two runs can be compared.
    """

    # The distinct requests of each CSI method
    calls: dict[str, list[Json]]
    # Maps the kind and name of each object to the object.
    objects: dict[tuple[str, str], Json]


@dataclass(frozen=True)
class Difference:
    """One field of a CSI request or object that differs between our controllers and the upstream sidecars.

    `upstream` and `ours` are the field's values in the two runs, or None where the field is missing. `path` is empty if
    the entire request or object exists in only one run.
    """

    # The name of the CSI method, or the kind of the object
    kind: str
    name: str
    path: tuple[str, ...]
    upstream: Any
    ours: Any
    # The entire CSI request or object that contains the differing field. This is the upstream sidecars' version if that
    # version exists, and otherwise our controllers' version.
    whole: Json = field(compare=False)
    # Describes the failure that the test has injected for this Kubernetes object, or is empty. The text names the
    # operation, what the user did meanwhile, and the error, as in "Expand, no change, UNAVAILABLE".
    incident: str = ""

    def __str__(self) -> str:
        place = " ".join(filter(None, [self.kind, self.name])) + (f": {'.'.join(self.path)}" if self.path else "")
        upstream, ours = (
            "(none)" if value is None else json.dumps(value, ensure_ascii=False, sort_keys=True)
            for value in (self.upstream, self.ours)
        )
        place += f" ({self.incident})" if self.incident else ""
        return f"{place}\n    upstream: {upstream}\n    ours:     {ours}"


def compare(upstream: Record, ours: Record) -> Iterator[Difference]:
    for method in sorted(upstream.calls.keys() | ours.calls.keys()):
        for pair in pair_up(upstream.calls.get(method, []), ours.calls.get(method, [])):
            request = pair[0] or pair[1] or {}
            name = next((value for value in request.values() if isinstance(value, str)), "")
            yield from (Difference(method, name, *found, request) for found in fields(*pair))
    for key in sorted(upstream.objects.keys() | ours.objects.keys()):
        pair = upstream.objects.get(key), ours.objects.get(key)
        yield from (Difference(*key, *found, pair[0] or pair[1] or {}) for found in fields(*pair))


def pair_up(upstream: list[Json], ours: list[Json]) -> Iterator[tuple[Json | None, Json | None]]:
    """Pairs each request in `upstream` with the most similar request in `ours`.

    Requests that are in both lists are skipped. A request that has no counterpart is paired with None.
    """
    only_upstream = [request for request in upstream if request not in ours]
    only_ours = [request for request in ours if request not in upstream]
    for request in only_upstream:
        similar = min(only_ours, key=lambda other: distance(request, other), default=None)
        if similar is not None:
            only_ours.remove(similar)
        yield request, similar
    yield from ((None, request) for request in only_ours)


def distance(first: Json, second: Json) -> int:
    """Returns a score for how much two CSI requests differ. Equal requests have the score 0.

    Each differing field adds 1. A top-level string, such as `name` or `volume_id`, adds 100 instead, because such a
    difference usually means that the requests are for different volumes or snapshots.
    """
    return sum(100 if len(path) == 1 and isinstance(value, str) else 1 for path, value, _ in fields(first, second))


def fields(upstream: Any, ours: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any, Any]]:
    """Compares two JSON values, and yields (field path, upstream value, our value) for each field that differs.

    A list is compared as a whole, so the order of its items matters.
    """
    if upstream == ours:
        return
    if path and {type(upstream), type(ours)} == {dict, type(None)} and (upstream or ours):
        upstream, ours = upstream or {}, ours or {}
    if isinstance(upstream, dict) and isinstance(ours, dict):
        first, second = cast(Json, upstream), cast(Json, ours)
        for key in sorted(first.keys() | second.keys()):
            yield from fields(first.get(key), second.get(key), (*path, key))
    else:
        yield path, upstream, ours
