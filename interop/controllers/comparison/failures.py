"""Injects gRPC errors into selected calls of the simulated driver."""

import json
from collections.abc import Callable
from dataclasses import dataclass

from controllers.api import Json
from controllers.storage import Call, DriverError

# The gRPC codes that the sidecars treat as final: they assume that the call had no effect. INTERNAL is listed twice, so
# that the test chooses it more often.
FINAL_CODES = ["INTERNAL", "INTERNAL", "INVALID_ARGUMENT", "NOT_FOUND", "FAILED_PRECONDITION", "RESOURCE_EXHAUSTED"]
# The gRPC codes after which the caller cannot know whether the call had an effect
NON_FINAL_CODES = ["DEADLINE_EXCEEDED", "UNAVAILABLE", "ABORTED", "CANCELLED"]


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
    # The driver stops returning the error when `count`, the number of failed calls, reaches this limit.
    limit: float
    count: int = 0


class FailureInjector:
    """A hook for `Driver.intercept` that fails each CSI call which matches an entry of `failures`."""

    def __init__(self) -> None:
        self.failures: list[CallFailure] = []

    def __call__(self, call: Call, carry_out: Callable[[], Json]) -> Json:
        for failure in self.failures:
            is_active = failure.method == call.method and failure.count < failure.limit
            if is_active and failure.text in json.dumps(call.request):
                if failure.is_applied:
                    carry_out()
                failure.count += 1
                raise DriverError(failure.code, "the test has injected this error")
        return carry_out()
