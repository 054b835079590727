"""Injects gRPC errors and timeouts into selected calls of the simulated driver."""

import json
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from controllers.api import Json
from controllers.storage import Call, DriverError

# The gRPC codes that the sidecars treat as final: they assume that the call had no effect. INTERNAL is listed twice, so
# that the test chooses it more often.
FINAL_CODES = ["INTERNAL", "INTERNAL", "INVALID_ARGUMENT", "NOT_FOUND", "FAILED_PRECONDITION", "RESOURCE_EXHAUSTED"]
# The gRPC codes after which the caller cannot know whether the call had an effect
NON_FINAL_CODES = ["DEADLINE_EXCEEDED", "UNAVAILABLE", "ABORTED", "CANCELLED"]
INJECTED_MESSAGE, STARTING_MESSAGE = "the test has injected this error", "the driver is starting"


@dataclass
class CallFailure:
    """Describes which CSI calls the simulated driver fails with the gRPC error `code`.

    A call fails if its method is `method` and the JSON form of its request contains the string `text`.
    """

    method: str
    text: str
    code: str
    # If true, the call takes effect although it returns an error. For example, CreateVolume still creates the disk.
    is_applied: bool
    # The driver stops returning the error when the number of failed calls reaches this limit.
    limit: float
    # If true, the next call gets no response before its deadline. That call does not count for `limit`.
    hangs_once: bool = False
    # The time of each call that has returned the error
    times: list[float] = field(default_factory=list[float])


class FailureInjector:
    """A hook for `Driver.intercept` that fails each CSI call which matches an entry of `failures`."""

    def __init__(self) -> None:
        self.failures: list[CallFailure] = []
        # If true, all calls fail, as in a driver that has restarted and is not ready yet.
        self.is_starting = False

    def __call__(self, call: Call, carry_out: Callable[[], Json]) -> Json:
        if self.is_starting:
            raise DriverError("UNAVAILABLE", STARTING_MESSAGE)
        for failure in self.failures:
            is_active = failure.method == call.method and len(failure.times) < failure.limit
            if is_active and failure.text in json.dumps(call.request):
                if failure.is_applied:
                    carry_out()
                if failure.hangs_once:
                    failure.hangs_once = False
                    time.sleep(max(0, call.deadline + 2 - time.monotonic()))
                else:
                    failure.times.append(time.monotonic())
                raise DriverError(failure.code, INJECTED_MESSAGE)
        return carry_out()
