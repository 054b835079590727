"""The rules for intended differences have their rows in docs/explanation/upstream.md, and excuse no known bug."""

from dataclasses import replace

import pytest

from harness.node_sidecars import LIVENESSPROBE, REGISTRAR
from harness.pages import ROOT
from node_sidecars.flags import Flags
from node_sidecars.history import NAME, Action, Driver, Step, World
from node_sidecars.rules import EXITED, RULES, SILENT, Difference, explain
from node_sidecars.view import RUNNING, View, Wait

FLAGS = Flags((), scheme="", timeout=20, health_port=9808)
HEALTHY = View(RUNNING, (("127.0.0.1", 9808),), "200")
REGISTERED = replace(HEALTHY, has_socket=True, registered=NAME)
WORLDS = [World(driver=driver, refusal=refusal) for driver in Driver for refusal in (None, "collision")]
# A sidecar, the upstream view, and our view
BUGS = {
    "a healthy driver fails": (LIVENESSPROBE, HEALTHY, replace(HEALTHY, healthz="500")),
    "a broken driver passes": (LIVENESSPROBE, replace(HEALTHY, healthz="500"), HEALTHY),
    "another address listens": (LIVENESSPROBE, HEALTHY, replace(HEALTHY, addresses=(("::1", 9808),))),
    "a refused driver looks healthy": (REGISTRAR, EXITED, replace(HEALTHY, has_socket=True)),
    "the registration is lost": (REGISTRAR, REGISTERED, replace(HEALTHY, healthz="404")),
    "the registration is interrupted": (REGISTRAR, REGISTERED, replace(REGISTERED, was_interrupted=True)),
    "the registrar exits": (REGISTRAR, REGISTERED, EXITED),
}


@pytest.mark.parametrize("row", dict.fromkeys(rule.row for rule in RULES))
def test_each_rule_has_its_row(row: str) -> None:
    assert f"\n| {row} | " in (ROOT / "docs/explanation/upstream.md").read_text()


@pytest.mark.parametrize("bug", BUGS)
def test_no_rule_excuses_a_worse_result(bug: str) -> None:
    sidecar, upstream, ours = BUGS[bug]
    steps = [Step("", world, action) for world in WORLDS for action in [None, *Action]]
    assert [step for step in steps if explain(Difference(sidecar, FLAGS, step, upstream, ours))] == []


@pytest.mark.parametrize("upstream", [EXITED, SILENT])
@pytest.mark.parametrize(
    ("driver", "wait", "is_excused"),
    [
        (Driver.ABSENT, Wait(30), True),
        (Driver.ABSENT, Wait(40), False),
        (Driver.ABSENT, Wait(3600, has_warned=True), True),
        (Driver.PAUSED, Wait(50, has_warned=True), True),
        (Driver.PAUSED, Wait(60, has_warned=True), False),
    ],
)
def test_a_wait_is_excused_only_within_its_limit(upstream: View, driver: Driver, wait: Wait, is_excused: bool) -> None:
    step, ours = Step("", World(driver=driver)), replace(HEALTHY, healthz="404")
    stuck_seconds = wait.seconds if driver == Driver.PAUSED else 0
    assert bool(explain(Difference(REGISTRAR, FLAGS, step, upstream, ours, stuck_seconds, wait))) == is_excused
