"""Compares the details of our registrar and livenessprobe that interop/node_sidecars/compare does not see.

Each test runs once for each side, with the same flags and the same driver. It expects the same result from both sides,
unless `DIFFERENCES` has the situation.
"""

import re
import stat
import time

import pytest

from harness import node_sidecars
from harness.node_sidecars import LIVENESSPROBE, REGISTRAR
from harness.pages import ROOT
from harness.processes import accepts
from local.sidecar_pod import HOST_PATH, NAME, Pod

OK = 200, "ok"
INFO = "OK", {"type": "CSIPlugin", "name": NAME, "endpoint": HOST_PATH, "supported_versions": ["1.0.0"]}
# The intended differences: a row of docs/explanation/upstream.md, the upstream result and our result
DIFFERENCES = {
    "The registration socket is created": (0o700, 0o600),
    "Another registrar uses the registration socket": ("the socket is gone", "the socket listens"),
    # Regular expressions for the body, by the driver's state
    "Probe fails, hangs or cannot connect": (
        {
            "failing": "rpc error: code = FailedPrecondition desc = the array is down",
            "hanging": "rpc error: code = DeadlineExceeded desc = .*",
            "gone": "context deadline exceeded",
        },
        {
            "failing": "FAILED_PRECONDITION: the array is down",
            "hanging": "no answer within 2s",
            "gone": "no socket at SOCKET: .*",
        },
    ),
    "An HTTP request has an unknown path": (
        (404, "404 page not found\n"),
        (404, "not found; try /healthz, /livez, /readyz or /registrationz"),
    ),
}

pytestmark = [pytest.mark.slow, pytest.mark.needs("go version")]


@pytest.fixture(scope="module", params=["upstream", "ours"])
def side(request):
    return request.param


@pytest.fixture(scope="module")
def binaries(side, ours, tmp_path_factory):
    if side == "upstream":
        print(*map(node_sidecars.version, node_sidecars.PROJECTS), sep=", ")
        return node_sidecars.build()
    directory = tmp_path_factory.mktemp("ours")
    for binary in node_sidecars.PROJECTS:
        (directory / binary).symlink_to(ours)
    return directory


@pytest.fixture
def expected(side):
    return {row: results[side == "ours"] for row, results in DIFFERENCES.items()}


@pytest.fixture
def pod(binaries, folder):
    with Pod(binaries, folder) as pod:
        yield pod


@pytest.fixture
def registered(pod):
    """A pod whose driver the kubelet has accepted."""
    pod.start()
    assert pod.call("GetInfo") == INFO
    assert pod.call("NotifyRegistrationStatus", plugin_registered=True) == ("OK", {})
    return pod


def test_each_difference_is_in_the_manual():
    page = (ROOT / "docs/explanation/upstream.md").read_text()
    assert [row for row in DIFFERENCES if f"\n| {row} | " not in page] == []


def test_an_accepted_driver_keeps_one_socket_that_only_its_owner_can_use(registered, expected):
    assert registered.call("GetInfo") == INFO
    assert [file.name for file in registered.registry.iterdir()] == [f"{NAME}-reg.sock"]
    assert stat.S_IMODE(registered.registration.stat().st_mode) == expected["The registration socket is created"]


def test_sigterm_removes_the_registration_socket(registered):
    registered.registrar.terminate()
    assert registered.registrar.wait(15) == 0
    assert list(registered.registry.iterdir()) == []


def test_a_second_registrar_replaces_the_socket_or_waits(registered, expected):
    registered.start_registrar()
    assert_soon(lambda: registered.get(REGISTRAR), OK)
    registered.registrar.terminate()
    registered.registrar.wait(15)
    assert_soon(
        lambda: "the socket listens" if accepts(registered.registration) else "the socket is gone",
        expected["Another registrar uses the registration socket"],
    )


def test_get_info_succeeds_while_the_driver_is_down(registered):
    registered.driver.stop()
    assert registered.get(LIVENESSPROBE)[0] == 500
    assert registered.call("GetInfo") == INFO
    assert registered.registration.exists()


@pytest.mark.parametrize(
    ("state", "response"),
    [("ready", OK), ("without the field ready", OK), ("not ready", (500, "driver responded but is not ready"))],
)
def test_only_livenessprobe_reports_the_readiness_of_the_driver(registered, state, response):
    registered.driver.state = state
    assert registered.get(LIVENESSPROBE) == response
    assert registered.get(REGISTRAR) == OK


@pytest.mark.parametrize("state", ["failing", "hanging", "gone"])
def test_only_livenessprobe_reports_a_broken_driver(registered, state, expected):
    registered.driver.state = state
    if state == "gone":
        registered.driver.stop()
    status, body = registered.get(LIVENESSPROBE)
    assert status == 500
    assert re.fullmatch(expected["Probe fails, hangs or cannot connect"][state], body)
    assert registered.get(REGISTRAR) == OK


@pytest.mark.parametrize("binary", [REGISTRAR, LIVENESSPROBE])
def test_an_unknown_path_is_not_found(registered, binary, expected):
    assert registered.get(binary, "/unknown") == expected["An HTTP request has an unknown path"]


def assert_soon(observe, result):
    """Waits until `observe` returns a result, because a sidecar needs a moment to notice a change."""
    deadline = time.monotonic() + 15
    while (observed := observe()) != result and time.monotonic() < deadline:
        time.sleep(0.01)
    assert observed == result
