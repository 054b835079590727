"""Runs one seed's workload against our controllers and the upstream sidecars, and compares them after each round.

A round is a batch of concurrent actions. In the first rounds nothing fails, and everything is compared. The later
rounds inject failures (see incidents.py). After those rounds, only the objects and the storage are compared, because
the requests and events depend on the number and order of retries. In all rounds, the test also compares the errors and
conditions that each status has shown on the way (see signs.py).
"""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from signal import Signals

from controllers.api import ApiError
from controllers.comparison.backend import Backend
from controllers.comparison.deployment import Traits, choose_flags
from controllers.comparison.differences import Difference, Record, compare
from controllers.comparison.incidents import DRIVER_RESTART, IncidentRound, incident_rounds
from controllers.comparison.mirror import Mirror
from controllers.comparison.record import Recorder
from controllers.comparison.rules import explain
from controllers.comparison.side import Side
from controllers.comparison.signs import SIGNS, SLOW_RETRY, UNREACHABLE, cause_of, is_failure
from controllers.comparison.workload import Action, Goal, Workload
from harness.runner import ComparisonResult

# How many seconds the controllers get to finish one round. A round is a batch of simulated user actions, such as
# creating PVCs, that run concurrently.
ROUND_LIMIT = 120
# A difference is reported only after the recorded requests and objects have not changed for this many seconds.
SETTLE_TIME = 15
# How many seconds the controllers get to react after the test has edited or deleted an object. This is longer than
# `--retry-interval-max` in side.py, so that the controllers have time to retry a failed call.
NOTICE_TIME = 3
# How many seconds the test waits for the controllers to recover from an injected failure. This includes the time that a
# restarted controller may have to wait until the previous leader's Lease expires.
RECOVERY_LIMIT = 60
# The limit for an operation that only the upstream sidecars have finished, which fails the seed. All seeds share the
# single worker of Kubernetes' PV binder, which can fall behind by over a minute on a busy machine.
LAST_RECOVERY_LIMIT = 240
# How often an upstream sidecar is allowed to restart before the test fails. Restarts happen on a busy machine, because
# the sidecar exits if GetPluginInfo takes over a second.
UPSTREAM_RESTARTS = 5


class Stuck(Exception):
    """The comparison cannot continue, because a sidecar has exited or the controllers have not finished in time."""


@dataclass
class Result(ComparisonResult):
    # The number of distinct requests that our controllers sent for each CSI method
    calls: dict[str, int] = field(default_factory=dict[str, int])
    # One pair for each injected failure: its description, and a list of who has recovered from it. The list can contain
    # "upstream" (the upstream sidecars) and "ours" (our controllers).
    incidents: list[tuple[str, list[str]]] = field(default_factory=list[tuple[str, list[str]]])


class Comparison:
    def __init__(self, seed: int, sides: list[Side], flags: dict[str, list[str]]) -> None:
        self.sides, self.flags = sides, flags
        self.traits, self.mirror = sides[0].storage.traits, sides[0].mirror
        self.result = Result(
            seed, [str(self.traits), *(f"{role}: {' '.join(flags)}" for role, flags in self.flags.items())]
        )
        self._recorders = [Recorder(side) for side in self.sides]
        self._reported: set[str] = set()
        # Maps the name of each incident (an operation with an injected failure) to its description for reports.
        self._descriptions: dict[str, str] = {}
        # The names of the operations, such as volume expansions, that did not finish after an injected failure. A name
        # is added even if only our controllers or only the upstream sidecars did not finish. The test does not compare
        # the objects of these operations.
        self._unfinished: set[str] = set()
        self._has_restarted_drivers = False

    @classmethod
    def generate(cls, seed: int, mirror: Mirror, logs: Path) -> Comparison:
        random = Random(seed)
        traits = Traits.choose(random)
        sides = [Side(f"seed{seed}", is_upstream, Backend(traits), mirror, logs) for is_upstream in (True, False)]
        return cls(seed, sides, choose_flags(random, traits))

    def run_in_turn(self, actions: Sequence[list[Action]]) -> Result:
        """Runs each side's actions while the other side's sidecars are stopped, and then compares the sides."""
        with ExitStack() as stack:
            try:
                for side, own in zip(self.sides, actions, strict=True):
                    stack.enter_context(closing(side))
                    side.start(self.flags)
                    self._run_round(1, [own if other is side else [] for other in self.sides])
                    side.pod.stop()
                self._compare(1, Recorder.record, lambda _: True)
            except (Stuck, ApiError) as error:
                self.result.problems.append(str(error))
        return self.result

    def run(self, only_incidents: bool) -> Result:
        workloads = [Workload(self.result.seed, self.traits, side) for side in self.sides]
        with ExitStack() as stack:
            try:
                for workload in workloads:
                    stack.enter_context(closing(workload.side))
                    workload.prepare()
                    workload.side.start(self.flags)
                number = 0
                ordinary_rounds = [] if only_incidents else [workload.rounds() for workload in workloads]
                for number, actions in enumerate(zip(*ordinary_rounds, strict=True), 1):
                    self._run_round(number, actions)
                    self._compare(number, Recorder.record, lambda _: True)
                has_capacity = self.traits.has_topology and "--enable-capacity" in self.flags["provisioner"]
                plans = [incident_rounds(self.result.seed, self.traits, side, has_capacity) for side in self.sides]
                for rounds in zip(*plans, strict=True):
                    number += 1
                    self._run_incidents(number, rounds)
                    self._compare(number, Recorder.record, self._counts_after_incidents)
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
                    lines += [f"{side.title}: {' '.join(event)}" for event in side.events() if event[2] == "Warning"]
                raise Stuck("\n    ".join([f"round {number} takes over {ROUND_LIMIT} s", *lines]))
            running = [
                (side, action, following)
                for side, action, goal in running
                if (following := next(action, None) if goal.is_reached() else goal)
            ]

    def _run_incidents(self, number: int, rounds: Sequence[IncidentRound]) -> None:
        """Makes a batch of operations fail for a while, and then lets the controllers recover.

        Reports a problem for each operation that the upstream sidecars finish but our controllers do not.
        """
        self._run_round(number, [[incident.prepare() for incident in own.incidents] for own in rounds])
        self._run_round(number, [[incident.fail() for incident in own.incidents] for own in rounds])
        self._descriptions |= {incident.name: incident.description for incident in rounds[0].incidents}
        # So far, both sides have had the same failures. This also waits until both have written their errors.
        names = [incident.name for incident in rounds[0].incidents]
        self._compare(
            number,
            Recorder.record_signs,
            lambda difference: self._incident_of(difference) in names and is_failure(difference.path[-1]),
        )
        for own in rounds:
            for incident in own.incidents:
                incident.interfere()
        time.sleep(NOTICE_TIME)
        if rounds[0].restart == DRIVER_RESTART:
            self._restart_drivers()
        elif rounds[0].restart:
            for side in self.sides:
                side.restart(self.flags, Signals[rounds[0].restart])
        upstream_goals, our_goals = ([incident.recover() for incident in own.incidents] for own in rounds)
        self._wait_for_recovery(upstream_goals, our_goals)
        for incident, *goals in zip(rounds[0].incidents, upstream_goals, our_goals, strict=True):
            finishers = [side.title for side, goal in zip(self.sides, goals, strict=True) if goal.is_reached()]
            self.result.incidents.append((incident.description, finishers))
            if len(finishers) < len(self.sides):
                self._unfinished.add(incident.name)
            if finishers == ["upstream"]:
                self.result.problems.append(f"in round {number}, only upstream can {goals[0].text}")

    def _restart_drivers(self) -> None:
        """Stops both drivers, and starts them again. They are first unreachable, and then not ready."""
        self._has_restarted_drivers = True
        for side in self.sides:
            side.driver.stop()
        time.sleep(NOTICE_TIME)
        for side in self.sides:
            side.set_driver_ready(False)
            side.driver.start()
        time.sleep(NOTICE_TIME)
        for side in self.sides:
            side.set_driver_ready(True)

    def _wait_for_recovery(self, upstream_goals: list[Goal], our_goals: list[Goal]) -> None:
        """Waits for the operations to finish, after the test has stopped making them fail.

        Each goal is the expected result of one operation, such as a bound PVC. Our controllers get up to
        `RECOVERY_LIMIT` seconds, or `LAST_RECOVERY_LIMIT` seconds while they are behind the upstream sidecars. If only
        upstream goals remain, the wait ends once `SETTLE_TIME` seconds have passed in total, because the test does not
        require the upstream sidecars to recover.
        """
        start, is_behind = time.monotonic(), False
        while time.monotonic() < start + (LAST_RECOVERY_LIMIT if is_behind else RECOVERY_LIMIT):
            time.sleep(0.2)
            self._check_processes()
            upstream_open, ours_open = (
                {goal.text for goal in goals if not goal.is_reached()} for goals in (upstream_goals, our_goals)
            )
            is_behind = bool(ours_open - upstream_open)
            # Wait at least `NOTICE_TIME` seconds, because an operation can look finished while a retry is pending. For
            # example, a retry of CreateVolume can still create a disk after the PVC has been deleted.
            if not ours_open and time.monotonic() > start + (SETTLE_TIME if upstream_open else NOTICE_TIME):
                return

    def _differences(self, upstream: Record, ours: Record) -> list[Difference]:
        """Returns the differences between the run with the upstream sidecars and the run with our controllers.

        After the first injected failure, this skips CSI requests, because they depend on the number and order of
        retries.
        """
        if self._descriptions:
            upstream, ours = Record({}, upstream.objects), Record({}, ours.objects)
        # A restart of the driver also affects the objects that belong to no incident, such as Leases.
        default = DRIVER_RESTART if self._has_restarted_drivers else ""
        return [
            replace(difference, incident=self._descriptions.get(self._incident_of(difference), default))
            for difference in compare(upstream, ours)
        ]

    def _incident_of(self, difference: Difference) -> str:
        return next((name for name in self._descriptions if name in f"{difference.name} {difference.path}"), "")

    def _counts_after_incidents(self, difference: Difference) -> bool:
        """Returns false for a difference that depends on the timing of retries, or on an unfinished operation."""
        if difference.kind == SIGNS:
            sign = difference.path[-1]
            if sign == SLOW_RETRY or cause_of(sign) == UNREACHABLE:
                return True
            # A retry may or may not meet a deleted class, or be cut off by a restart. Failures were compared before
            # the user's change.
            if is_failure(sign):
                return False
        return difference.kind != "Event" and self._incident_of(difference) not in self._unfinished

    def _compare(self, number: int, record: Callable[[Recorder], Record], counts: Callable[[Difference], bool]) -> None:
        """Compares our controllers with the upstream sidecars, and adds each new problem to `self.result`.

        A problem is a difference between the two records that `counts` accepts, and rules.py does not list as intended.

        The method first waits until the requests and objects stop changing. For example, a controller can still emit an
        event after the PVC is bound.
        """
        records: list[Record] = []
        changed, deadline = 0.0, time.monotonic() + ROUND_LIMIT
        while True:
            self._check_processes()
            previous, records = records, [record(recorder) for recorder in self._recorders]
            now = time.monotonic()
            changed = changed if records == previous else now
            differences = filter(counts, self._differences(*records))
            found = [(difference, explain(difference, self.traits)) for difference in differences]
            new: list[Difference] = [
                difference for difference, row in found if not row and str(difference) not in self._reported
            ]
            if (records == previous and (not new or now > changed + SETTLE_TIME)) or now > deadline:
                break
            time.sleep(1 if new and records == previous else 0.4)
        if records != previous:
            lines = [
                f"{side.title}: {change.kind} {change.name} {'.'.join(change.path)}"
                for side, before, after in zip(self.sides, previous, records, strict=True)
                for change in compare(before, after)
            ]
            raise Stuck("\n    ".join([f"after round {number}, the objects still change for {ROUND_LIMIT} s", *lines]))
        self._reported.update(map(str, new))
        self.result.problems += [f"after round {number}: {difference}" for difference in new]
        self.result.rows.update(row for _, row in found if row)
        self.result.calls |= {method: len(requests) for method, requests in records[1].calls.items()}

    def _check_processes(self) -> None:
        self.mirror.check()
        for side in self.sides:
            for container in side.pod.containers:
                if len(container.exits) > (UPSTREAM_RESTARTS if side.is_upstream else 0):
                    raise Stuck(f"{container.log.stem} exited with {container.exits[-1][1]}; see {container.log}")
