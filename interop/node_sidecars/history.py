"""Chooses what happens to the driver, the kubelet and the sidecars.

A history is a sequence of steps. Each step has the `World` that holds from then on, and may have a single `Action`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from random import Random

NAME, NODE_ID = "disk.example.org", "node-1"
# The seconds that a slow call takes. Both values are far from all timeouts in flags.py.
DELAYS = [1.7, 4.5]
CODES = ["FAILED_PRECONDITION", "INTERNAL", "UNAVAILABLE", "UNIMPLEMENTED", "UNKNOWN", "DEADLINE_EXCEEDED"]
ERROR_TEXTS = {
    "short": "the array is down",
    "empty": "",
    "long": "login failed: " + "<p>Bad gateway</p>" * 2000,
    "odd": 'line 1\nline 2\t\x1b[2J 100% %zz "存储" \u202e\0',
}


@dataclass(frozen=True)
class Behaviour:
    """How the driver handles the calls of one method."""

    description: str
    response: Mapping[str, object] = field(default_factory=dict[str, object])
    # The name of the gRPC code, if the call fails
    code: str | None = None
    error: str = ""
    delay: float = 0
    hangs: bool = False
    # Whether the call fails, or Kubernetes treats its response as a failure
    is_bad: bool = False


WORKING = {
    "GetPluginInfo": Behaviour("works", {"name": NAME, "vendor_version": "1"}),
    "GetPluginCapabilities": Behaviour("works"),
    "Probe": Behaviour("works", {"ready": True}),
    "NodeGetInfo": Behaviour("works", {"node_id": NODE_ID}),
}
BAD_TOPOLOGY = {"segments": {"zone": "two words"}}
UNUSUAL_RESPONSES = {
    "GetPluginInfo": [
        Behaviour("returns an empty name", {"name": "", "vendor_version": "1"}, is_bad=True),
        Behaviour("returns a name with an underscore", {"name": "my_disk.org", "vendor_version": "1"}, is_bad=True),
        Behaviour("returns a name of 64 characters", {"name": "d" * 64, "vendor_version": "1"}, is_bad=True),
        Behaviour("returns no version", {"name": NAME}),
    ],
    "GetPluginCapabilities": [Behaviour("returns an empty capability", {"capabilities": [{}]})],
    "Probe": [Behaviour("returns ready=false", {"ready": False}, is_bad=True), Behaviour("omits the field ready")],
    "NodeGetInfo": [
        Behaviour("returns an empty node ID", is_bad=True),
        Behaviour("returns a node ID of 257 bytes", {"node_id": "n" * 257}, is_bad=True),
        Behaviour("returns another node ID", {"node_id": "node-2"}),
        Behaviour("returns a negative limit", {"node_id": NODE_ID, "max_volumes_per_node": -1}),
        Behaviour("returns an invalid label", {"node_id": NODE_ID, "accessible_topology": BAD_TOPOLOGY}, is_bad=True),
    ],
}


class Driver(Enum):
    """The state of the driver's process."""

    RUNNING = "runs"
    BUSY = "gets no CPU for a moment whenever the kubelet probes it"
    PAUSED = "is paused"
    KILLED = "is killed, which leaves its socket"
    ABSENT = "is absent, without a socket"


class Action(Enum):
    """Something that happens once, at the start of a step."""

    RESTART_DRIVER = "the driver restarts"
    RESTART_KUBELET = "the kubelet restarts"
    TERMINATE_SIDECARS = "the sidecars get SIGTERM, and start again in the next step"
    KILL_SIDECARS = "the sidecars get SIGKILL, and start again in the next step"
    RESTART_SIDECARS = "the sidecars restart"
    DELETE_SOCKET = "someone deletes the registration socket"
    RECOVER = "all failures end, and the upstream registrar restarts"


@dataclass(frozen=True)
class World:
    """Everything around the sidecars. The defaults describe a healthy node."""

    driver: Driver = Driver.RUNNING
    behaviours: Mapping[str, Behaviour] = field(default_factory=WORKING.copy)
    is_kubelet_running: bool = True
    # The error with which the kubelet refuses every new registration
    refusal: str | None = None
    # False if --plugin-registration-path does not exist. Only the first steps of a history can lack it.
    has_registry: bool = True

    @property
    def is_driver_dead(self) -> bool:
        return self.driver in (Driver.KILLED, Driver.ABSENT)

    @property
    def is_driver_responsive(self) -> bool:
        return self.driver in (Driver.RUNNING, Driver.BUSY)

    def responds_to(self, method: str) -> bool:
        return self.is_driver_responsive and not self.behaviours[method].hangs


@dataclass(frozen=True)
class Step:
    description: str
    world: World
    action: Action | None = None


RECOVERY = Step(Action.RECOVER.value, World(), Action.RECOVER)


def first_step(random: Random) -> Step:
    """Chooses the world in which the sidecars start."""
    step = Step("the pod starts", World())
    if random.random() < 0.05:
        step = Step("the pod starts without the registration directory", World(has_registry=False))
    for _ in range(random.choice([0, 1, 1, 2])):
        change = random.choice([change_driver, change_method, change_method, change_kubelet])
        step = combine(step, change(random, step.world))
    return step


def next_step(random: Random, world: World) -> Step:
    """Chooses a change of the world, an action, or both."""
    if world != World() and random.random() < 0.25:
        return Step("all failures end", World())
    change = random.choice([change_driver, change_driver, change_method, change_method, change_kubelet])(random, world)
    if random.random() < 0.5:
        return change
    actions = [Action.RESTART_KUBELET] * 3 if change.world.is_kubelet_running else []
    actions += [Action.RESTART_DRIVER] * 4 if change.world.is_driver_responsive else []
    actions += [Action.RESTART_SIDECARS] * 2 + [Action.TERMINATE_SIDECARS, Action.KILL_SIDECARS, Action.DELETE_SOCKET]
    action = random.choice(actions)
    # Together with a change, these actions would race with the sidecars' reaction to that change.
    if action in (Action.TERMINATE_SIDECARS, Action.KILL_SIDECARS, Action.DELETE_SOCKET):
        return Step(action.value, world, action)
    return combine(change, Step(action.value, change.world, action))


def change_driver(random: Random, world: World) -> Step:
    states = [state for state in Driver if state != world.driver]
    if world.is_driver_dead:
        # Between its start and the pause, the driver would respond to some calls by chance.
        states.remove(Driver.PAUSED)
    if not world.is_driver_responsive:
        states += [Driver.RUNNING] * 4
    state = random.choice(states)
    return Step(f"the driver {state.value}", replace(world, driver=state))


def change_method(random: Random, world: World) -> Step:
    method = random.choice([*WORKING, "GetPluginInfo", "Probe", "NodeGetInfo"])
    delay, code, text = random.choice(DELAYS), random.choice(CODES), random.choice(list(ERROR_TEXTS))
    choices = [
        replace(WORKING[method], description=f"takes {delay} s", delay=delay),
        Behaviour("hangs", hangs=True),
        Behaviour(f"returns {code} with the {text} text", code=code, error=ERROR_TEXTS[text], is_bad=True),
        random.choice(UNUSUAL_RESPONSES[method]),
    ]
    if world.behaviours[method] != WORKING[method]:
        choices += [WORKING[method]] * 4
    behaviour = random.choice(choices)
    return Step(f"{method} {behaviour.description}", replace(world, behaviours={**world.behaviours, method: behaviour}))


def change_kubelet(random: Random, world: World) -> Step:
    if not world.is_kubelet_running:
        return Step("the kubelet starts", replace(world, is_kubelet_running=True))
    if world.refusal is not None:
        return Step("the kubelet accepts drivers again", replace(world, refusal=None))
    if random.random() < 0.4:
        return Step("the kubelet stops", replace(world, is_kubelet_running=False))
    text = random.choice(list(ERROR_TEXTS))
    return Step(f"the kubelet refuses drivers with the {text} text", replace(world, refusal=ERROR_TEXTS[text]))


def combine(first: Step, second: Step) -> Step:
    return Step(f"{first.description}; {second.description}", second.world, second.action)
