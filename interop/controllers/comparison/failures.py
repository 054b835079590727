"""Makes chosen calls of a driver fail."""

import json
from collections.abc import Callable
from dataclasses import dataclass

from controllers.api import Json
from controllers.storage import Call, Refusal

# After these codes, the caller knows that the storage has not carried out the call.
FINAL_CODES = ["INTERNAL", "INTERNAL", "INVALID_ARGUMENT", "NOT_FOUND", "FAILED_PRECONDITION", "RESOURCE_EXHAUSTED"]
# After these codes, the outcome of the call is unknown.
NON_FINAL_CODES = ["DEADLINE_EXCEEDED", "UNAVAILABLE", "ABORTED", "CANCELLED"]


@dataclass
class CallFailure:
    """An error for the calls of one CSI method whose request contains `text`."""

    method: str
    text: str
    code: str
    # Whether the storage carries out the call before the driver returns the error
    is_applied: bool
    # The number of calls that have to fail, and the number of calls that have failed so far
    limit: float
    count: int = 0


class FailureInjector:
    """The `intercept` of a driver, which returns the errors in `failures`."""

    def __init__(self) -> None:
        self.failures: list[CallFailure] = []

    def __call__(self, call: Call, carry_out: Callable[[], Json]) -> Json:
        for failure in self.failures:
            is_active = failure.method == call.method and failure.count < failure.limit
            if is_active and failure.text in json.dumps(call.request):
                if failure.is_applied:
                    carry_out()
                failure.count += 1
                raise Refusal(failure.code, "the test has injected this error")
        return carry_out()
