"""The differences that are intended. Each rule names its row in docs/explanation/upstream.md.

A rule describes the situation and both sides, so that it excuses no second difference at the same time. A rule that
excuses a wait has an upper bound.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from harness.node_sidecars import LIVENESSPROBE, REGISTRAR
from node_sidecars.flags import Flags
from node_sidecars.history import NAME, Action, Behaviour, Step, World
from node_sidecars.view import RUNNING, View, Wait

EXITED = View("exited with 1")
# An upstream sidecar listens only after the driver has returned its name.
SILENT = View(RUNNING)
# Our registrar warns after it has waited this many seconds for the driver.
WARNING_SECONDS = 30
# How many seconds a busy machine may add to a wait
TOLERANCE = 5


@dataclass(frozen=True)
class Difference:
    sidecar: str
    flags: Flags
    step: Step
    upstream: View
    ours: View
    # For how long the driver has listened without responding to GetPluginInfo
    stuck_seconds: float = 0
    wait: Wait = field(default_factory=Wait)

    def __str__(self) -> str:
        text = f"{self.sidecar}: upstream: {self.upstream}; ours: {self.ours}"
        if self.is_ours_waiting:
            text += f", has waited {self.wait.seconds:.0f} s {'with' if self.wait.has_warned else 'without'} a warning"
        return text

    @property
    def world(self) -> World:
        return self.step.world

    @property
    def plugin_info(self) -> Behaviour:
        return self.world.behaviours["GetPluginInfo"]

    @property
    def has_diverged(self) -> bool:
        """Whether the registrars may also differ in later steps, unless the upstream registrar restarts."""
        return self.sidecar == REGISTRAR and not registrar_listens_early(self)

    @property
    def name_timeout(self) -> float:
        """The seconds after which our registrar exits if GetPluginInfo gets no response."""
        return max(self.flags.timeout, 10) + 30

    @property
    def wait_limit(self) -> float:
        """The seconds by which our registrar has to warn about a dead driver, or exit because of a stuck driver."""
        return (WARNING_SECONDS if self.world.is_driver_dead else self.name_timeout) + TOLERANCE

    @property
    def is_ours_waiting(self) -> bool:
        return self.sidecar == REGISTRAR and self.is_waiting(self.ours)

    @property
    def waits_within_limit(self) -> bool:
        """Whether our registrar waits for the driver, and is not late with its warning or its exit."""
        has_reported_outage = self.world.is_driver_dead and self.wait.has_warned
        return self.is_ours_waiting and (has_reported_outage or self.wait.seconds < self.wait_limit)

    def is_waiting(self, view: View) -> bool:
        """Whether a registrar runs without a registration socket, and reports that."""
        return view.state == RUNNING and not view.has_socket and self.returns(view, "404")

    def has_offered(self, view: View) -> bool:
        """Whether a registrar has offered the driver to the kubelet, with the result that the world calls for."""
        world = self.world
        is_serving = view.state == RUNNING and view.has_socket and self.returns(view, "200")
        if world.is_kubelet_running and world.is_driver_dead:
            return view == EXITED
        if not world.is_kubelet_running or not world.responds_to("NodeGetInfo"):
            return is_serving
        if world.refusal is not None or world.behaviours["NodeGetInfo"].is_bad:
            return view == EXITED
        return is_serving and view.registered == NAME

    def returns(self, view: View, status: str) -> bool:
        return view.healthz == (status if self.flags.health_port else None)

    def reports_probe(self, view: View) -> bool:
        """Whether a livenessprobe passes if and only if Probe succeeds in time."""
        probe = self.world.behaviours["Probe"]
        is_healthy = self.world.responds_to("Probe") and not probe.is_bad and probe.delay < self.flags.timeout
        return view.healthz in (["200"] if is_healthy else ["500", "timeout"])


@dataclass(frozen=True)
class Rule:
    # The first cell of the row
    row: str
    sidecar: str
    matches: Callable[[Difference], bool]


def registrar_listens_early(case: Difference) -> bool:
    # The socket of a killed registrar keeps the driver registered on both sides.
    is_silent = case.upstream == replace(SILENT, registered=case.ours.registered)
    return not case.world.responds_to("GetPluginInfo") and is_silent and case.waits_within_limit


def livenessprobe_listens_early(case: Difference) -> bool:
    return not case.world.is_driver_responsive and case.upstream == SILENT and case.reports_probe(case.ours)


def livenessprobe_needs_no_name(case: Difference) -> bool:
    is_stuck = case.plugin_info.hangs and case.upstream == SILENT
    has_failed = not case.plugin_info.hangs and not case.plugin_info.response.get("name") and case.upstream == EXITED
    return case.world.is_driver_responsive and (is_stuck or has_failed) and case.reports_probe(case.ours)


def reports_dead_driver_at_once(case: Difference) -> bool:
    is_quicker = case.upstream.healthz == "timeout" and case.ours == replace(case.upstream, healthz="500")
    return case.world.is_driver_dead and is_quicker


def outwaits_outage(case: Difference) -> bool:
    has_exited = case.upstream == replace(EXITED, registered=case.ours.registered)
    return case.world.is_driver_dead and has_exited and case.waits_within_limit


def waits_longer_for_stuck_driver(case: Difference) -> bool:
    registered = case.ours.registered
    if case.upstream == replace(EXITED, registered=registered):
        return case.stuck_seconds > 0 and case.waits_within_limit
    # When our registrar exits, the upstream registrar may be waiting again after its own exit.
    is_waiting_again = case.upstream == replace(SILENT, registered=registered)
    return case.stuck_seconds > 35 and is_waiting_again and case.ours == replace(EXITED, registered=registered)


def accepts_slow_name(case: Difference) -> bool:
    has_exited = replace(case.upstream, registered=None) == EXITED
    is_slow = case.flags.timeout < case.plugin_info.delay < case.name_timeout
    return is_slow and has_exited and case.has_offered(case.ours)


def rejects_invalid_name_early(case: Difference) -> bool:
    is_undecided = case.upstream.has_socket and case.upstream.registered == case.ours.registered
    return case.plugin_info.is_bad and is_undecided and replace(case.ours, registered=None) == EXITED


def recreates_socket(case: Difference) -> bool:
    is_broken = case.is_waiting(case.upstream) and not case.upstream.registered
    return case.step.action == Action.DELETE_SOCKET and is_broken and case.has_offered(case.ours)


RULES = [
    Rule("The driver has not responded yet", REGISTRAR, registrar_listens_early),
    Rule("The driver has not responded yet", LIVENESSPROBE, livenessprobe_listens_early),
    Rule("The driver does not listen when the registrar starts", REGISTRAR, outwaits_outage),
    Rule("The driver listens, but GetPluginInfo gets no response", REGISTRAR, waits_longer_for_stuck_driver),
    Rule("GetPluginInfo takes longer than `--timeout`", REGISTRAR, accepts_slow_name),
    Rule("The driver's name is invalid", REGISTRAR, rejects_invalid_name_early),
    Rule("The registration socket is deleted", REGISTRAR, recreates_socket),
    Rule("GetPluginInfo fails, hangs or returns an empty name", LIVENESSPROBE, livenessprobe_needs_no_name),
    Rule("The driver has stopped", LIVENESSPROBE, reports_dead_driver_at_once),
]


def explain(case: Difference) -> Rule | None:
    return next((rule for rule in RULES if rule.sidecar == case.sidecar and rule.matches(case)), None)
