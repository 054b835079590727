"""Records the events, faults and invariant violations of one seed, and formats them for reports."""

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
# The test expects a replica to have noticed a change and acted on it once the replica has run for this many seconds in
# a row without an injected fault.
CATCH_UP_TIME = 12


@dataclass(frozen=True)
class Problem:
    invariant: str
    text: str
    # The names and IDs of the affected objects. The failure report shows the lines of the test's log that mention them.
    subjects: tuple[str, ...] = ()


@dataclass
class Disturbance:
    """A period in which a fault affected a replica. An empty `replica` means that it affected all replicas."""

    replica: str
    began: float
    ended: float = math.inf


@dataclass
class History:
    # The test's log, as (time, text, is_general). A failure report shows only the lines that mention the affected
    # objects, plus the lines for which `is_general` is true, such as injected faults and leader changes.
    lines: list[tuple[float, str, bool]] = field(default_factory=list)
    disturbances: list[Disturbance] = field(default_factory=list)
    violations: list[Problem] = field(default_factory=list)
    # The periods in which the test process got no CPU time. During such a period, the simulated driver responds late,
    # and the test records events late.
    stalls: list[Disturbance] = field(default_factory=list)

    def record_stalls(self) -> NoReturn:
        while True:
            before = time.monotonic()
            time.sleep(0.25)
            if (after := time.monotonic()) > before + 1.25:
                self.stalls.append(Disturbance("", before, after))
                self.note(f"stall   the machine has not run the test for {after - before:.1f} s", is_general=True)

    def tolerance(self, at: float) -> float:
        """Returns how many seconds of inaccuracy to allow when comparing timestamps recorded near the time `at`.

        The result is 2 s, plus the length of each nearby period in which the test process got no CPU time.
        """
        return 2 + sum(stall.ended - stall.began for stall in self.stalls if stall.began - 10 < at < stall.ended + 10)

    def note(self, text: str, *, is_general: bool = False) -> None:
        self.lines.append((time.monotonic(), text, is_general))

    def violate(self, problem: Problem) -> None:
        self.violations.append(problem)
        self.note(f"VIOLATION {problem.invariant}: {problem.text}", is_general=True)

    def disturb(self, replica: str) -> Disturbance:
        self.disturbances.append(disturbance := Disturbance(replica, time.monotonic()))
        return disturbance

    def caught_up_at(self, replica: str, start: float) -> float:
        """Returns the time by which a replica must have reacted to something that happened at the time `start`.

        The replica gets `CATCH_UP_TIME` seconds. If a fault interrupts this period, or the test process gets no CPU
        time, the period starts again after the interruption.
        """
        for disturbance in sorted([*self.disturbances, *self.stalls], key=lambda disturbance: disturbance.began):
            if disturbance.replica in (replica, "") and disturbance.began < start + CATCH_UP_TIME:
                start = max(start, disturbance.ended)
        return start + CATCH_UP_TIME

    def format(self, calls: Iterable[Call], subjects: Collection[str] | None = None) -> list[str]:
        """Returns the test's log and the CSI calls as lines with UTC timestamps, in chronological order.

        If `subjects` is given, it keeps only the lines that mention one of these object names or IDs. Lines that were
        logged with `is_general=True`, such as injected faults, are always kept.
        """
        offset = time.time() - time.monotonic()
        return [
            f"{time.strftime('%H:%M:%S', time.gmtime(at + offset))}.{int((at + offset) % 1 * 100):02} {text}"
            for at, text, is_general in sorted([*self.lines, *((call.began, _describe(call), False) for call in calls)])
            if subjects is None or is_general or any(subject in text for subject in subjects)
        ]


def preferred_zone(call: Call) -> str:
    segments = get(call.request, "accessibility_requirements", "preferred", 0, "segments") or {}
    return "".join(segments.values())


def _describe(call: Call) -> str:
    names = ("name", "volume_id", "source_volume_id", "snapshot_id", "node_id")
    arguments = [*(call.request.get(name) for name in names), preferred_zone(call)]
    result = "running" if call.ended is None else f"{call.code} after {call.ended - call.began:.1f} s"
    details = [
        get(call.response, "volume", "volume_id") or get(call.response, "snapshot", "snapshot_id"),
        call.applied and call.code != "OK" and "carried out",
        call.ended and not call.is_answered and "the caller had left",
    ]
    outcome = ", ".join(filter(None, [result, *details]))
    return f"call    {call.replica}: {call.method} {' '.join(filter(None, arguments))}: {outcome}"
