"""Runs the workload of one seed on both sides, round by round, and compares them after each round."""

import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from controllers.api import ApiError
from controllers.comparison.deployment import Traits, choose_flags
from controllers.comparison.differences import Difference, Record, compare
from controllers.comparison.mirror import Mirror
from controllers.comparison.record import Recorder
from controllers.comparison.rules import explain
from controllers.comparison.side import Side
from controllers.comparison.workload import Action, Goal, Workload

# Seconds for the actions of a round
ROUND_LIMIT = 120
# A difference counts when neither side has changed anything for this many seconds.
PATIENCE = 15
# On a busy machine, an upstream sidecar exits if the driver takes over a second to return its name.
UPSTREAM_RESTARTS = 5


class Stuck(Exception):
    """A side does not finish its actions."""


@dataclass
class Result:
    seed: int
    # The traits and flags, and the actions of each round
    history: list[str] = field(default_factory=list[str])
    problems: list[str] = field(default_factory=list[str])
    # The rows of the intended differences that occurred
    rows: set[str] = field(default_factory=set[str])
    # The number of distinct requests of each method, on our side
    calls: dict[str, int] = field(default_factory=dict[str, int])


class Comparison:
    def __init__(self, seed: int, mirror: Mirror, logs: Path) -> None:
        random = Random(seed)
        self.traits = Traits.choose(random)
        self.flags = choose_flags(random, self.traits)
        self.result = Result(seed, [str(self.traits), *(f"{role}: {' '.join(it)}" for role, it in self.flags.items())])
        self.mirror = mirror
        self.sides = [Side(seed, is_upstream, self.traits, mirror, logs) for is_upstream in (True, False)]
        self._recorders = [Recorder(side) for side in self.sides]
        self._reported: set[str] = set()

    def run(self) -> Result:
        workloads = [Workload(self.result.seed, self.traits, side) for side in self.sides]
        with ExitStack() as stack:
            try:
                for workload in workloads:
                    stack.enter_context(closing(workload.side))
                    workload.prepare()
                    workload.side.start(self.flags)
                for number, actions in enumerate(zip(*(it.rounds() for it in workloads), strict=True), 1):
                    self._run_round(number, actions)
                    self._compare(number)
            except (Stuck, ApiError) as error:
                self.result.problems.append(str(error))
        return self.result

    def _run_round(self, number: int, actions: Sequence[list[Action]]) -> None:
        running: list[tuple[Side, Action, Goal]] = [
            (side, action, goal)
            for side, own in zip(self.sides, actions, strict=True)
            for action in own
            if (goal := next(action, None))
        ]
        texts = [goal.text for side, _, goal in running if side.is_upstream]
        self.result.history.append(f"round {number}: {', '.join(texts)}")
        deadline = time.monotonic() + ROUND_LIMIT
        while running:
            time.sleep(0.1)
            self._check_processes()
            if time.monotonic() > deadline:
                lines = [f"{side.title} does not {goal.text}" for side, _, goal in running]
                for side in dict.fromkeys(side for side, _, _ in running):
                    lines += [f"{side.title}: {' '.join(it)}" for it in side.events() if it[2] == "Warning"]
                raise Stuck("\n    ".join([f"round {number} takes over {ROUND_LIMIT} s", *lines]))
            running = [
                (side, action, following)
                for side, action, goal in running
                if (following := next(action, None) if goal.is_reached() else goal)
            ]

    def _compare(self, number: int) -> None:
        """Waits until both sides are at rest. Some writes follow the goal of an action, and events come last."""
        records: list[Record] = []
        changed, deadline = 0.0, time.monotonic() + ROUND_LIMIT
        while True:
            self._check_processes()
            previous, records = records, [recorder.record() for recorder in self._recorders]
            now = time.monotonic()
            changed = changed if records == previous else now
            found = [(difference, explain(difference, self.traits)) for difference in compare(*records)]
            new: list[Difference] = [it for it, row in found if not row and str(it) not in self._reported]
            if (records == previous and (not new or now > changed + PATIENCE)) or now > deadline:
                break
            time.sleep(1 if new and records == previous else 0.4)
        if records != previous:
            raise Stuck(f"after round {number}, the objects still change for {ROUND_LIMIT} s")
        self._reported.update(map(str, new))
        self.result.problems += [f"after round {number}: {difference}" for difference in new]
        self.result.rows.update(row for _, row in found if row)
        self.result.calls = {method: len(requests) for method, requests in records[1].calls.items()}

    def _check_processes(self) -> None:
        self.mirror.check()
        for side in self.sides:
            for container in side.pod.containers:
                if len(container.exits) > (UPSTREAM_RESTARTS if side.is_upstream else 0):
                    raise Stuck(f"{container.log.stem} exited with {container.exits[-1][1]}; see {container.log}")
