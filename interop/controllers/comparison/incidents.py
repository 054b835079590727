"""Generates incidents. In an incident, an operation fails for a while, and a user may change its objects meanwhile.

The incidents of a batch (a "round") go through their phases together: `prepare`, `fail`, `interfere`, an optional
restart of the controllers or the driver, and `recover`. If there is a user's change or a restart, the failure lasts
until `recover`. Our controllers and the upstream sidecars therefore see the same order of events, however often they
retry.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

from controllers.comparison import operations
from controllers.comparison.deployment import OLD_RESIZER_MAX_BACKOFF, Traits
from controllers.comparison.failures import FINAL_CODES, NON_FINAL_CODES, CallFailure
from controllers.comparison.operations import ATTRIBUTES_CLASS, Operation
from controllers.comparison.side import Side
from controllers.comparison.signs import SLOW_RETRY
from controllers.comparison.workload import Action, Goal

INCIDENTS_PER_ROUND = 6
DRIVER_RESTART = "driver restart"
# The codes after which only a resizer with RecoverVolumeExpansionFailure waits for its longest backoff
INFEASIBLE_CODES = ["OUT_OF_RANGE", "NOT_FOUND", "INVALID_ARGUMENT"]
# The relative probability that the test chooses each operation for an injected failure
WEIGHTS: dict[type[Operation], float] = {
    operations.Provision: 2,
    operations.Clone: 2,
    operations.Restore: 3,
    operations.DeleteVolume: 1,
    operations.Attach: 1,
    operations.Detach: 1,
    operations.Expand: 3,
    operations.Modify: 3,
    operations.TakeSnapshot: 2,
    operations.ImportSnapshot: 1,
    operations.DeleteSnapshot: 1,
}


class Incident:
    """A test scenario in which one operation, such as a volume expansion, fails for a while and then has to finish.

    In some scenarios, a user edits or deletes an object while the operation is failing.
    """

    def __init__(self, operation: Operation, random: Random, traits: Traits, restart: str) -> None:
        self.operation, self.name = operation, operation.name
        self._change = random.choice(operation.changes()) if random.random() < 0.7 else None
        kinds = [kind for kind in operation.dependencies if kind != ATTRIBUTES_CLASS or traits.can("MODIFY_VOLUME")]
        # The kind of object, such as "Secret", that will be missing so that the operation fails. If this is None, the
        # operation fails because the driver returns gRPC errors.
        self._missing_kind = random.choice(kinds) if kinds and random.random() < 0.25 else None
        code = random.choice(FINAL_CODES + NON_FINAL_CODES)
        self._checks_backoff = traits.has_old_resizer and isinstance(operation, operations.Expand)
        if self._checks_backoff and random.random() < 0.6:
            code = random.choice(INFEASIBLE_CODES)
        # A timeout delays its whole round, so only one round has timeouts. Like a real driver that still works on the
        # first call, the driver returns ABORTED for the retries.
        times_out = not restart and not isinstance(operation, operations.PublishCapacity) and random.random() < 0.3
        code = "ABORTED" if times_out else code
        is_applied = code in NON_FINAL_CODES and random.random() < 0.5
        self._min_failures = random.choice([2, 3] if self._checks_backoff else [1, 1, 2, 3])
        limit = math.inf if self._change or restart else self._min_failures
        self._failure = CallFailure(operation.method, self.name, code, is_applied, limit, hangs_once=times_out)
        error = "timeout" if times_out else code
        cause = f"no {self._missing_kind}" if self._missing_kind else error + " after success" * is_applied
        change = self._change.__name__ if self._change else "no change"
        self.description = ", ".join(filter(None, [type(operation).__name__, change, cause, restart]))

    def prepare(self) -> Action:
        # To test a missing VolumeAttributesClass, postpone its creation until `recover`.
        if self._missing_kind == ATTRIBUTES_CLASS:
            self.operation.withheld.append(ATTRIBUTES_CLASS)
        for kind in ("Secret", "StorageClass", *self.operation.other_classes):
            if kind not in self.operation.withheld:
                self.operation.provide(kind)
        yield from self.operation.prepare()

    def fail(self) -> Action:
        """Requests the operation, and waits until it has failed."""
        operation = self.operation
        if self._missing_kind == "Secret":
            operation.withhold("Secret")
        elif not self._missing_kind:
            operation.side.injector.failures.append(self._failure)
        operation.request()
        yield self._goal("attempt", operation.has_reported_error if self._missing_kind else self._has_failed_enough)
        times, side = self._failure.times, operation.side
        if self._checks_backoff and times and times[1] - times[0] >= OLD_RESIZER_MAX_BACKOFF:
            side.mirror.signs[side.name].add((*operation.subject, SLOW_RETRY))

    def interfere(self) -> None:
        if self._change:
            self._change()

    def recover(self) -> Goal:
        """Removes the cause of the failure, and returns the state that the controllers then have to reach."""
        self._failure.limit = 0
        self.operation.provide_withheld()
        return self._goal("finish", self.operation.is_done)

    def _has_failed_enough(self) -> bool:
        # With INVALID_ARGUMENT, one failed call is enough, because external-provisioner waits five minutes before it
        # retries after this code.
        is_retried_late = self._failure.code == "INVALID_ARGUMENT" and not self._checks_backoff
        return len(self._failure.times) >= (1 if is_retried_late else self._min_failures)

    def _goal(self, verb: str, condition: Callable[[], object]) -> Goal:
        def is_reached() -> object:
            self.operation.act_as_kubernetes()
            return condition()

        return Goal(f"{verb} {self.name} ({self.description})", is_reached)


@dataclass
class IncidentRound:
    incidents: list[Incident]
    # What restarts while the operations are failing: `DRIVER_RESTART`, the name of the signal that stops the
    # controllers, or an empty string for no restart
    restart: str


def incident_rounds(seed: int, traits: Traits, side: Side, publishes_capacity: bool) -> Iterator[IncidentRound]:
    """Yields batches of random operations, each with a failure to inject.

    The same seed gives the same batches for our controllers and for the upstream sidecars.
    """
    random = Random(f"incidents {seed}")
    weights = {kind: weight for kind, weight in WEIGHTS.items() if traits.can(kind.capability)}
    if not traits.can("CREATE_DELETE_SNAPSHOT"):
        weights.pop(operations.ImportSnapshot, None)
    if traits.has_old_resizer and operations.Expand in weights:
        weights[operations.Expand] *= 2

    def choose_operations() -> list[type[Operation]]:
        return random.choices(list(weights), list(weights.values()), k=INCIDENTS_PER_ROUND)

    plans = [(choose_operations(), ""), (choose_operations(), random.choice(["SIGKILL", "SIGTERM", DRIVER_RESTART]))]
    if publishes_capacity:
        # Check that the provisioner retries a failed GetCapacity call. Do this first, in a batch that creates no
        # volumes. The provisioner also calls GetCapacity after it creates a volume, and the test could mistake that
        # call for the retry.
        plans.insert(0, ([operations.PublishCapacity] * 2, ""))
    for round_number, (kinds, restart) in enumerate(plans, 1):
        chosen = [kind(side, f"incident{round_number}{number}", random) for number, kind in enumerate(kinds)]
        yield IncidentRound([Incident(operation, random, traits, restart) for operation in chosen], restart)
