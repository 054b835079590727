"""An older kubelet's code for plugins finds, refuses and forgets a plugin that the agent registers.

That kubelet does not retry a refused plugin until there is a new socket. `interop/cluster/run registration` repeats
these cases with a complete, current kubelet.
"""

import json
from contextlib import ExitStack

import pytest

from harness.processes import agent, go, pinned, running, serve, wait_for

KUBELET = """\
## Kubelet

This test runs `csi-identity agent` with the kubelet's registration code from {}.
"""

pytestmark = pytest.mark.needs("go version")


class Node(ExitStack):
    """A kubelet, a plugin and its agent."""

    def __init__(self, kubelet_program, folder):
        super().__init__()
        self.kubelet_program = kubelet_program
        self.plugin, self.registry = folder / "csi.sock", folder / "registry"
        self.events, self.state = folder / "events", folder / "state"
        # While this file exists, the kubelet refuses plugins.
        self.refuse = folder / "refuse"
        self.registration = self.registry / "disk.example.org-reg.sock"

    def start(self, ours):
        self.registry.mkdir()
        self.enter_context(serve(ours, self.plugin))
        self.start_kubelet()
        self.agent = self.enter_context(agent(ours, self.plugin, self.registry, "--state-file", self.state))
        return self.expect("registered", "registered")

    def start_kubelet(self):
        events = self.enter_context(self.events.open("a"))
        self.kubelet = self.enter_context(running(self.kubelet_program, self.registry, self.refuse, stdout=events))

    def expect(self, event, state):
        """Waits for the last thing that the kubelet does, and then for the agent's state. Returns cells of the page."""
        wait_for(f"kubelet: {event}", lambda: self.events.read_text().endswith(f"{event} disk.example.org\n"))
        if state:
            wait_for(f"agent: {state}", lambda: json.loads(self.state.read_text())["state"] == state)
        self.events.write_text("")
        return [event]


@pytest.fixture(scope="module")
def kubelet_program():
    return go("csi-identity/interop/programs/kubelet", "kubelet")


@pytest.fixture(scope="module")
def record(page):
    text = KUBELET.format(pinned("k8s.io/kubernetes/pkg/kubelet/pluginmanager/reconciler", "kubelet"))
    return lambda cause, cells: page.add(text, ["event", "the driver's state afterwards"], [cause, *cells])


@pytest.fixture
def node(kubelet_program, folder):
    with Node(kubelet_program, folder) as node:
        yield node


def test_registers_at_start(node, ours, record):
    record("everything starts", node.start(ours))


def test_registers_after_socket_is_deleted(node, ours, record):
    node.start(ours)
    node.registration.unlink()
    record("the registration socket is deleted", node.expect("registered", "registered"))


def test_registers_after_kubelet_restarts(node, ours, record):
    node.start(ours)
    node.kubelet.terminate()
    node.kubelet.wait()
    node.start_kubelet()
    record("the kubelet restarts", node.expect("registered", "registered"))


def test_registers_after_refusal(node, ours, record):
    node.start(ours)
    node.refuse.touch()
    node.registration.unlink()
    record("the kubelet starts to refuse the registration", node.expect("refused", "refused"))
    node.refuse.unlink()
    record("the kubelet stops refusing the registration", node.expect("registered", "registered"))


def test_deregisters_when_agent_stops(node, ours, record):
    node.start(ours)
    node.agent.terminate()
    record("the agent stops", node.expect("deregistered", ""))
