"""What happened in a seed, and which invariants it has violated."""

import math
import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import NoReturn

from controllers.api import field as get
from controllers.storage import Call

INVARIANTS = [
    "deletion",
    "detachment",
    "leadership",
    "panic",
    "backoff",
    "progress",
    "convergence",
    "leaks",
    "handover",
]
# Seconds without a fault in which a replica is expected to finish what it knows about
CALM = 12


@dataclass(frozen=True)
class Problem:
    invariant: str
    text: str
    # The names and IDs whose history explains it
    subjects: tuple[str, ...] = ()


@dataclass
class Disturbance:
    """The time during which a replica had a fault. No replica means all replicas."""

    replica: str
    began: float
    ended: float = math.inf


@dataclass
class History:
    # The time, the text, and whether the line matters for all objects
    lines: list[tuple[float, str, bool]] = field(default_factory=list)
    disturbances: list[Disturbance] = field(default_factory=list)
    violations: list[Problem] = field(default_factory=list)
    # When a busy machine did not run the test. Its records are late then, and its driver does not respond.
    stalls: list[Disturbance] = field(default_factory=list)

    def record_stalls(self) -> NoReturn:
        while True:
            before = time.monotonic()
            time.sleep(0.25)
            if (after := time.monotonic()) > before + 1.25:
                self.stalls.append(Disturbance("", before, after))
                self.note(f"stall   the machine has not run the test for {after - before:.1f} s", is_general=True)

    def slack(self, at: float) -> float:
        """The seconds by which the records around a time can be late."""
        return 2 + sum(it.ended - it.began for it in self.stalls if it.began - 10 < at < it.ended + 10)

    def note(self, text: str, *, is_general: bool = False) -> None:
        self.lines.append((time.monotonic(), text, is_general))

    def violate(self, problem: Problem) -> None:
        self.violations.append(problem)
        self.note(f"VIOLATION {problem.invariant}: {problem.text}", is_general=True)

    def disturb(self, replica: str) -> Disturbance:
        self.disturbances.append(disturbance := Disturbance(replica, time.monotonic()))
        return disturbance

    def end_of_calm(self, replica: str, start: float) -> float:
        """When a replica has first had `CALM` seconds without a fault after `start`."""
        for it in sorted([*self.disturbances, *self.stalls], key=lambda it: it.began):
            if it.replica in (replica, "") and it.began < start + CALM:
                start = max(start, it.ended)
        return start + CALM

    def format(self, calls: Iterable[Call], subjects: Collection[str] | None = None) -> list[str]:
        """The lines that mention one of the subjects, or all. Times are in UTC, as in the logs."""
        offset = time.time() - time.monotonic()
        return [
            f"{time.strftime('%H:%M:%S', time.gmtime(at + offset))}.{int((at + offset) % 1 * 100):02} {text}"
            for at, text, is_general in sorted([*self.lines, *((it.began, _describe(it), False) for it in calls)])
            if subjects is None or is_general or any(subject in text for subject in subjects)
        ]


def preferred_zone(call: Call) -> str:
    segments = get(call.request, "accessibility_requirements", "preferred", 0, "segments") or {}
    return "".join(segments.values())


def _describe(call: Call) -> str:
    names = ("name", "volume_id", "source_volume_id", "snapshot_id", "node_id")
    arguments = [*(call.request.get(it) for it in names), preferred_zone(call)]
    result = "running" if call.ended is None else f"{call.code} after {call.ended - call.began:.1f} s"
    details = [
        get(call.response, "volume", "volume_id") or get(call.response, "snapshot", "snapshot_id"),
        call.applied and call.code != "OK" and "carried out",
        call.ended and not call.is_answered and "the caller had left",
    ]
    outcome = ", ".join(filter(None, [result, *details]))
    return f"call    {call.replica}: {call.method} {' '.join(filter(None, arguments))}: {outcome}"
