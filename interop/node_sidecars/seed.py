"""Runs the history of one seed on both sides, and compares them after each step.

The sides are compared once they have settled. A difference that no rule explains counts only if it is seen several
times, so a loaded machine makes a seed slower but does not fail it. A seed ends at its first such difference.

With an even seed, our registrar's first wait for a dead driver, and its first wait for a stuck driver, last until their
limits. At the end, each of our sidecars must have called only methods that the upstream sidecar has called too.
"""

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import TypeVar

from harness.node_sidecars import LIVENESSPROBE, REGISTRAR
from harness.runner import ComparisonResult
from node_sidecars.flags import Flags
from node_sidecars.history import RECOVERY, Action, Step, World, first_step, next_step
from node_sidecars.network import Network
from node_sidecars.pod import Pod, Setup
from node_sidecars.rules import Difference, explain
from node_sidecars.view import RUNNING, STOPPED

STEPS = 6
# The sides have settled after this many seconds without activity. The upstream sidecars reconnect within 1.2 s.
QUIET_SECONDS = 2
# The sides are compared after this many seconds even if they have not settled.
MAX_SETTLING_SECONDS = 30
# How often a step has to show an unexplained difference to fail the seed
SIGHTINGS = 3

T = TypeVar("T")


class Side:
    """A pod and the thread that is in its network."""

    def __init__(self, create: Callable[[], Pod]) -> None:
        self.thread = ThreadPoolExecutor(1)
        self.pod = self.thread.submit(create).result()

    def submit(self, action: Callable[[Pod], T]) -> Future[T]:
        return self.thread.submit(action, self.pod)

    def close(self) -> None:
        self.submit(Pod.close).result()
        self.thread.shutdown()


class Comparison:
    def __init__(self, seed: int, binaries: Path, fork_server: Path, logs: Path) -> None:
        """`binaries` has the directories `upstream` and `ours`."""
        self.random, self.binaries, self.logs, self.result = Random(seed), binaries, logs, ComparisonResult(seed)
        flags = {REGISTRAR: Flags.of_registrar(self.random), LIVENESSPROBE: Flags.of_livenessprobe(self.random)}
        self.setup = Setup(flags, self.random.choice(list(Network)), self.random.random() < 0.5, fork_server)
        self.started_at = self.active_at = time.monotonic()
        # Since when the driver has listened without responding to GetPluginInfo
        self.stuck_since: float | None = None
        # The limits that a wait of our registrar has already reached
        self.tested_limits: set[float] = set()
        # Whether our registrar was waiting for the driver in the previous step
        self.was_waiting = False

    def run(self) -> ComparisonResult:
        for name, flags in self.setup.flags.items():
            self.result.history.append(" ".join([name, f"--csi-address={flags.scheme}SOCKET", *flags.arguments]))
        version = "1.36" if self.setup.kubelet_retries else "1.35"
        self.result.history.append(f"the kubelet behaves like {version}, and the pod has {self.setup.network.value}")
        with ExitStack() as stack:
            self.upstream = self.start_side("upstream", stack)
            self.ours = self.start_side("ours", stack)
            step = first_step(self.random)
            for _ in range(STEPS):
                has_diverged = self.take(step)
                if has_diverged and not self.result.problems:
                    step = RECOVERY
                    self.take(step)
                if self.result.problems:
                    return self.result
                step = next_step(self.random, step.world)
            self.take(Step("all failures end", World()))
            self.compare_methods()
        return self.result

    def compare_methods(self) -> None:
        """Reports the methods that only our sidecars have called. Call it after a step in which everything works."""
        for name in self.setup.flags:
            upstream, ours = self.on_both_sides(partial(Pod.called_methods, name=name))
            if not ours or not ours <= upstream:
                self.result.problems.append(f"{name}: upstream calls {sorted(upstream)}; ours calls {sorted(ours)}")

    def start_side(self, name: str, stack: ExitStack) -> Side:
        side = Side(partial(Pod, self.setup, self.binaries / name, self.logs / name, partial(self.note_activity, name)))
        stack.callback(side.close)
        return side

    def take(self, step: Step) -> bool:
        """Takes a step on both sides. Returns whether an intended difference has left them in different states."""
        self.note(step.description)
        self.on_both_sides(lambda pod: pod.apply(step))
        if step.action == Action.RECOVER:
            self.upstream.submit(partial(Pod.restart, name=REGISTRAR)).result()
        self.active_at = time.monotonic()
        is_stuck = not step.world.is_driver_dead and not step.world.responds_to("GetPluginInfo")
        self.stuck_since = (self.stuck_since or time.monotonic()) if is_stuck else None
        differences = self.judge(step)
        waiting = next((difference for difference in differences if difference.is_ours_waiting), None)
        tests_limits = self.result.seed % 2 == 0 and not self.result.problems
        if tests_limits and waiting and waiting.wait_limit not in self.tested_limits:
            self.tested_limits.add(waiting.wait_limit)
            self.note(f"nothing changes until our registrar has waited {waiting.wait_limit} s")
            time.sleep(max(0, waiting.wait_limit - waiting.wait.seconds))
            differences = self.judge(step)
        self.was_waiting = waiting is not None
        return step.action == Action.DELETE_SOCKET or any(difference.has_diverged for difference in differences)

    def judge(self, step: Step) -> list[Difference]:
        """Records each lasting difference as intended or as a problem, and returns the differences."""
        differences = self.lasting_differences(step)
        for difference in differences:
            if rule := explain(difference):
                self.result.rows.add(rule.row)
                self.note(f"  intended ({rule.row}): {difference}")
            else:
                self.result.problems.append(str(difference))
        return differences

    def lasting_differences(self, step: Step) -> list[Difference]:
        """Compares the sides until a verdict is certain. After an unexplained difference, they have to agree twice."""
        sightings, missing_agreements = 0, 1
        while True:
            differences = self.compare(step)
            unexplained = [difference for difference in differences if not explain(difference)]
            if unexplained:
                sightings, missing_agreements = sightings + 1, 2
            else:
                missing_agreements -= 1
            if sightings == SIGHTINGS or missing_agreements == 0:
                return differences
            self.active_at = time.monotonic()
            for difference in unexplained:
                self.note(f"  seen: {difference}")
                # An upstream sidecar also exits if the driver dies during its call, or if the machine is too busy
                # for its timeout. Only a crash loop is a lasting result. Our sidecars get no such second chance.
                if difference.upstream.state not in (RUNNING, STOPPED):
                    self.upstream.submit(partial(Pod.restart, name=difference.sidecar)).result()

    def compare(self, step: Step) -> list[Difference]:
        """Waits until both sides have settled, and returns how they differ."""
        delays = sum(behaviour.delay for behaviour in step.world.behaviours.values())
        deadline = time.monotonic() + MAX_SETTLING_SECONDS
        while True:
            active_at = self.active_at
            time.sleep(max(0, min(active_at + QUIET_SECONDS + delays, deadline) - time.monotonic()))
            is_late = time.monotonic() >= deadline
            if is_late or self.active_at == active_at:
                wait = self.ours.submit(Pod.registrar_wait).result()
                upstream, ours = self.on_both_sides(Pod.observe)
                if is_late or self.active_at == active_at:
                    break
        if step.action == Action.RECOVER:
            upstream[REGISTRAR] = replace(upstream[REGISTRAR], was_interrupted=False)
            if self.was_waiting:
                # A registration could then only come from the socket of a killed registrar, which both sides replace.
                ours[REGISTRAR] = replace(ours[REGISTRAR], was_interrupted=False)
        stuck_seconds = time.monotonic() - self.stuck_since if self.stuck_since else 0
        return [
            Difference(name, flags, step, upstream[name], ours[name], stuck_seconds, wait)
            for name, flags in self.setup.flags.items()
            if upstream[name] != ours[name]
        ]

    def on_both_sides(self, action: Callable[[Pod], T]) -> tuple[T, T]:
        upstream, ours = self.upstream.submit(action), self.ours.submit(action)
        return upstream.result(), ours.result()

    def note_activity(self, side: str, text: str) -> None:
        self.active_at = time.monotonic()
        self.note(f"  {side}: {text}")

    def note(self, text: str) -> None:
        self.result.history.append(f"{time.monotonic() - self.started_at:5.1f} s  {text}")
