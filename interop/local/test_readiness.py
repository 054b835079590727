"""What gRPC clients see of a plugin that is ready or starting, and what a sidecar does then."""

import json
import subprocess
from typing import NamedTuple

import pytest

from harness.processes import LOG, accepts, go, pinned, serve, wait_for
from local import clients

SIDECARS = """\
## Sidecars

An upstream sidecar calls Probe until the driver is ready. This test runs the sidecars' code for that wait, `ProbeForever` from {}.
"""


class State(NamedTuple):
    name: str
    settings: dict
    # What Probe answers: the gRPC code, then the start of the bytes or of the message
    code: int
    answer: str
    shown: str
    reaction: str


CHECK = {"checks": [{"name": "device", "path": "/dev/csi-identity-interop"}]}
STATES = {
    "ready": State("ready", {"checks": []}, 0, "0a020801", "ready=true", "starts"),
    "starting": State("starting", CHECK, 0, "0a00", "ready=false", "waits"),
    "error": State(
        "starting, and configured with `while_starting: error`",
        CHECK | {"while_starting": "error"},
        9,
        "NOT_READY: ",
        "FAILED_PRECONDITION, NOT_READY: ...",
        "exits",
    ),
}
CLIENTS = [pytest.param(it, id=it.name, marks=pytest.mark.needs(it.needs)) for it in clients.ALL.values()]

pytestmark = pytest.mark.parametrize("state", STATES.values(), ids=list(STATES))


@pytest.fixture(scope="module")
def probe_forever():
    return go("./probe-forever")


@pytest.fixture
def socket(state, ours, folder):
    socket, config = folder / "csi.sock", folder / "config.json"
    config.write_text(json.dumps(state.settings))
    with serve(ours, socket, "--config", config):
        wait_for("the plugin starts", lambda: accepts(socket))
        yield socket


@pytest.mark.parametrize("client", CLIENTS, indirect=True)
def test_client_sees_state(client, state, socket):
    _, _, code, answer = client.call(client.ways[0], socket, "/csi.v1.Identity/Probe")
    assert (code, answer[: len(state.answer)]) == (state.code, state.answer)


@pytest.mark.needs("go version")
def test_sidecar_reacts_to_state(probe_forever, state, socket, page):
    seconds = 2 if state.reaction == "waits" else 15
    try:
        with LOG.open("a") as log:
            ended = subprocess.run([probe_forever, socket], stderr=log, timeout=seconds, check=False)
        reaction = "exits" if ended.returncode else "starts"
    except subprocess.TimeoutExpired:
        reaction = "waits"
    assert reaction == state.reaction
    text = SIDECARS.format(pinned("github.com/kubernetes-csi/csi-lib-utils/rpc"))
    page.add(text, ["driver", "Probe returns", "sidecar"], [state.name, f"`{state.shown}`", reaction])
