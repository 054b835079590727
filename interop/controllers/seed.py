"""Runs one seed of the randomized test on a running control plane, and writes its result to the seed's directory.

usage: python -m controllers.seed SEED DIRECTORY LIMIT ours|upstream [IGNORED_INVARIANT...]
"""

import json
import os
import random
import sys
import threading
import time
import traceback
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from controllers import convergence, leaks, safety
from controllers.faults import BURST, Faults
from controllers.history import Problem
from controllers.kubernetes import Kubernetes
from controllers.plan import Plan
from controllers.view import PVC, name, uid
from controllers.workload import Workload
from controllers.world import World
from harness.cluster import expect

# The test runs random operations and injects random faults for `DURATION` seconds. The long-lasting faults, such as the
# etcd outage, begin at least `LAST_PART` seconds before that time is over.
DURATION, LAST_PART = 45, 12
TICK = 0.2
# The test considers the cluster converged once its checks have found no problem for this many seconds in a row.
STABLE_TIME = 3
# The test tolerates some leaks: those that the controllers cannot always avoid, or all leaks with `--without leaks`.
# When a tolerated leak has existed for this many seconds, the test removes it from the storage.
LEAK_GRACE_PERIOD = 10
# The test aborts if one call of `_wait` spends this many seconds waiting for kube-controller-manager to process PVCs
# and PVs.
BINDER_LIMIT = 240
# The time limits, in seconds, of `_check_failing_burst`, which makes provisioning fail for many PVCs at once.
# Operations on other volumes must finish within `PROGRESS_LIMIT`. Each failing PVC must get a Warning event within
# `WARNING_LIMIT`.
PROGRESS_LIMIT, WARNING_LIMIT = 25, 60


class Seed:
    def __init__(self, world: World, limit: float, ignored: Collection[str]) -> None:
        self.world, self.history, self.limit, self.ignored = world, world.history, limit, ignored
        self.kubernetes = Kubernetes(world)
        self.workload = Workload(world, self.kubernetes)
        self.faults = Faults(world, partial(safety.check_call, world))
        self.unavoidable: list[str] = []
        # The longest time that the controllers have needed to converge, in seconds
        self.recovery = 0.0
        self._leaking_since: dict[Problem, float] = {}

    def run(self) -> None:
        world = self.world
        threading.Thread(target=self.history.record_stalls, daemon=True).start()
        world.start()
        deadline = time.monotonic() + 120
        while world.is_central and not all(map(world.gateway.leader, world.roles)):
            expect(time.monotonic() < deadline, "no replica took the Leases within 120 s")
            self._tick()
        self.workload.populate()
        if self._recover("users have created their first PVCs") and self._check_failing_burst():
            self._run_operations_and_faults()
            world.run_scheduled(completely=True)
            if self._recover("the faults stop"):
                self.workload.delete_all()
                self._recover("users have deleted all PVCs and VolumeSnapshots")
        safety.check_leaders(world)
        safety.check_backoff(world)
        safety.check_logs(world)

    def violations(self) -> list[Problem]:
        return [problem for problem in self.history.violations if problem.invariant not in self.ignored]

    def _check_failing_burst(self) -> bool:
        """Creates many PVCs at once, and makes their provisioning fail.

        It checks that each of these PVCs gets a Warning event, and that operations on other volumes still finish. It
        then deletes the failing PVCs, and returns whether the cluster converges.
        """
        world = self.world
        if not world.plan.burst_fails_in:
            return True
        self.workload.create_burst(BURST)
        # Run the simulated scheduler, because these PVCs are provisioned only after a node is selected.
        self.kubernetes.step()
        burst = [pvc for pvc in world.view.all(PVC) if name(pvc).startswith(BURST)]

        def missing_warnings() -> list[Problem]:
            warned = {
                event["involvedObject"]["uid"] for event in world.api.items("Event", "fieldSelector=type=Warning")
            }
            names = [name(pvc) for pvc in burst if uid(pvc) not in warned]
            return [Problem("progress", f"{PVC} {pvc_name} has no warning", (pvc_name,)) for pvc_name in names]

        def delayed() -> list[Problem]:
            problems = convergence.problems(world, self.kubernetes)
            return [
                Problem("progress", problem.text, problem.subjects) for problem in problems if BURST not in problem.text
            ]

        self._wait(f"a burst of PVCs fails in the {world.plan.burst_fails_in}", missing_warnings, WARNING_LIMIT)
        self.workload.do_ordinary_work()
        self._wait("users work with other volumes", delayed, PROGRESS_LIMIT)
        self.faults.burst_fails_in = ""
        for pvc in burst:
            world.delete(PVC, pvc)
        return self._recover("users have deleted the burst")

    def _run_operations_and_faults(self) -> None:
        plan, start = self.world.plan, time.monotonic()
        rng = random.Random(f"times {plan.seed}")
        operation, fault, end = start, start + rng.uniform(0, 5), start + DURATION
        lasting: float | None = start + rng.uniform(15, DURATION - LAST_PART)
        while (now := time.monotonic()) < end:
            if now > operation:
                self.workload.step()
                operation = max(operation, now - 1) + rng.expovariate(1 / plan.operation_interval)
            if now > fault:
                self.faults.inject()
                fault = now + rng.expovariate(1 / plan.fault_interval)
            if lasting and now > lasting:
                self.faults.begin_lasting_faults()
                lasting = None
            if plan.loses_etcd and not self.faults.has_lost_etcd:
                end = max(end, now + LAST_PART)
            self._tick()

    def _recover(self, event: str) -> bool:
        """Waits until all objects have converged and no leak remains. Returns false after a timeout."""
        return self._wait(event, self._problems, self.limit)

    def _wait(self, event: str, find_problems: Callable[[], list[Problem]], limit: float) -> bool:
        self.history.note(f"phase   {event}", is_general=True)
        # Measure two times separately. `binder_time` grows while PVCs or PVs wait for kube-controller-manager, and
        # `elapsed` grows otherwise. Only `elapsed` counts towards `limit`, because a slow kube-controller-manager is
        # not a bug of the tested controllers.
        elapsed = binder_time = last_problem = 0.0
        while elapsed < last_problem + STABLE_TIME:
            start = time.monotonic()
            for _ in range(5):
                self._tick()
            self.kubernetes.remove_stuck_objects()
            problems = [problem for problem in find_problems() if problem.invariant not in self.ignored]
            if self.world.view.binder_backlog():
                binder_time += time.monotonic() - start
                expect(binder_time < BINDER_LIMIT, "the PV binder is too slow; try fewer --jobs")
            else:
                elapsed += time.monotonic() - start
            if problems:
                last_problem = elapsed
            if problems and elapsed > limit:
                for problem in problems:
                    self.history.violate(problem)
                return False
        self.recovery = max(self.recovery, last_problem)
        return True

    def _problems(self) -> list[Problem]:
        problems: list[Problem] = []
        if self.faults.unready and (roles := self.faults.unready_roles()):
            text = f"the unready replica {self.faults.unready.name} has not handed over: {', '.join(roles)}"
            problems.append(Problem("handover", text))
        now = time.monotonic()
        with self.world.storage.lock:
            found = list(leaks.find(self.world))
            self._leaking_since = {leak.problem: self._leaking_since.get(leak.problem, now) for leak in found}
            for leak in found:
                is_accepted = leak.excuse or "leaks" in self.ignored
                if is_accepted and now > self._leaking_since[leak.problem] + LEAK_GRACE_PERIOD:
                    self.history.note(f"user    remove a leak: {leak.problem.text}: {leak.excuse or 'ignored'}")
                    self.unavoidable += filter(None, [leak.excuse])
                    leak.remove()
                else:
                    problems.append(leak.problem)
        return problems + list(convergence.problems(self.world, self.kubernetes))

    def _tick(self) -> None:
        self.world.run_scheduled()
        self.faults.step()
        self.kubernetes.step()
        time.sleep(TICK)


def report(seed: Seed) -> str:
    world, violations = seed.world, seed.violations()
    lines = [f"{problem.invariant}: {problem.text}" for problem in violations]
    history = world.history.format(world.storage.calls, world.view.related(violations[0].subjects))
    lines += ["", "The history of the first violation:", *_without_repetitions(history)]
    for container in (container for replica in world.replicas.values() for container in replica.pod.containers):
        tail = container.log.read_text(errors="replace").splitlines()[-8:]
        lines += ["", f"The end of {container.log.name}:", *(line[:300] for line in tail)]
    return "\n".join(lines) + "\n"


def _without_repetitions(history: list[str]) -> list[str]:
    """Shortens the test's log by dropping repeated lines.

    If the same CSI call or API request gets the same result many times, only its first four lines are kept.
    """
    counts: dict[str, int] = {}
    lines = []
    for line in history:
        text = line.partition(" ")[2].partition(" after ")[0]
        counts[text] = counts.get(text, 0) + 1
        if counts[text] <= 4 or not text.startswith(("call", "request")):
            lines.append(line[:300])
    return lines


def main(number: str, directory_name: str, limit: str, controllers: str, *ignored: str) -> None:
    directory, upstream = Path(directory_name), controllers == "upstream"
    world = World(Plan.of(int(number), upstream=upstream), directory, upstream=upstream)
    seed = Seed(world, float(limit), ignored)
    try:
        seed.run()
    finally:
        (directory / "history.txt").write_text("\n".join(world.history.format(world.storage.calls)) + "\n")
        if seed.violations():
            (directory / "report.txt").write_text(report(seed))
        world.close()
    result = {
        "violations": [[problem.invariant, problem.text] for problem in seed.violations()],
        "unavoidable": seed.unavoidable,
        "operations": seed.workload.count,
        "faults": seed.faults.count,
        "calls": len(world.storage.calls),
        "recovery": seed.recovery,
    }
    (directory / "result.json").write_text(json.dumps(result))


def _abort(error: threading.ExceptHookArgs) -> None:
    """Exits the process when any thread raises an exception.

    Otherwise a watch thread could die unnoticed, and the test would continue with a stale cache.
    """
    traceback.print_exception(error.exc_value)
    os._exit(2)


if __name__ == "__main__":
    threading.excepthook = _abort
    try:
        main(*sys.argv[1:])
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    # Exit immediately, because a normal exit would wait for the driver's gRPC threads.
    os._exit(0)
