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

# Seconds of operations and faults. The faults that last begin at a random time before the last part.
DURATION, LAST_PART = 45, 12
TICK = 0.2
# Seconds for which everything has to be in order before a seed believes it
STABLE = 3
# Seconds for which the controllers may still remove a leak that has an excuse
PATIENCE = 10
# Seconds that one recovery may wait for the PV binder
BINDER_LIMIT = 240
# Seconds in which ordinary work has to finish while a burst of PVCs fails, and in which those PVCs get a warning
PROGRESS_LIMIT, WARNING_LIMIT = 25, 60


class Seed:
    def __init__(self, world: World, limit: float, ignored: Collection[str]) -> None:
        self.world, self.history, self.limit, self.ignored = world, world.history, limit, ignored
        self.kubernetes = Kubernetes(world)
        self.workload = Workload(world, self.kubernetes)
        self.faults = Faults(world, partial(safety.check_call, world))
        self.unavoidable: list[str] = []
        # The longest time that a recovery took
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
        if self._recover("users have created their first PVCs") and self._survive_burst():
            self._disturb()
            world.run_agenda(completely=True)
            if self._recover("the faults stop"):
                self.workload.delete_all()
                self._recover("users have deleted all PVCs and VolumeSnapshots")
        safety.check_leaders(world)
        safety.check_backoff(world)
        safety.check_logs(world)

    def violations(self) -> list[Problem]:
        return [it for it in self.history.violations if it.invariant not in self.ignored]

    def _survive_burst(self) -> bool:
        """Checks what happens while many PVCs fail. Returns whether everything converges afterwards."""
        world = self.world
        if not world.plan.burst_fails_in:
            return True
        self.workload.create_burst(BURST)
        # Provisioning begins only when the PVCs have their nodes.
        self.kubernetes.step()
        burst = [pvc for pvc in world.view.all(PVC) if name(pvc).startswith(BURST)]

        def silent() -> list[Problem]:
            warned = {it["involvedObject"]["uid"] for it in world.api.items("Event", "fieldSelector=type=Warning")}
            names = [name(pvc) for pvc in burst if uid(pvc) not in warned]
            return [Problem("progress", f"{PVC} {it} has no warning", (it,)) for it in names]

        def delayed() -> list[Problem]:
            problems = convergence.problems(world, self.kubernetes)
            return [Problem("progress", it.text, it.subjects) for it in problems if BURST not in it.text]

        self._wait(f"a burst of PVCs fails in the {world.plan.burst_fails_in}", silent, WARNING_LIMIT)
        self.workload.do_ordinary_work()
        self._wait("users work with other volumes", delayed, PROGRESS_LIMIT)
        self.faults.burst_fails_in = ""
        for pvc in burst:
            world.delete(PVC, pvc)
        return self._recover("users have deleted the burst")

    def _disturb(self) -> None:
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
        """Returns whether everything has converged in time."""
        return self._wait(event, self._problems, self.limit)

    def _wait(self, event: str, find_problems: Callable[[], list[Problem]], limit: float) -> bool:
        self.history.note(f"phase   {event}", is_general=True)
        # On a busy machine, the backlog of the PV binder must not count as a failure.
        elapsed = binder_time = last_problem = 0.0
        while elapsed < last_problem + STABLE:
            start = time.monotonic()
            for _ in range(5):
                self._tick()
            self.kubernetes.tidy_up()
            problems = [it for it in find_problems() if it.invariant not in self.ignored]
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
            self._leaking_since = {it.problem: self._leaking_since.get(it.problem, now) for it in found}
            for leak in found:
                is_accepted = leak.excuse or "leaks" in self.ignored
                if is_accepted and now > self._leaking_since[leak.problem] + PATIENCE:
                    self.history.note(f"user    remove a leak: {leak.problem.text}: {leak.excuse or 'ignored'}")
                    self.unavoidable += filter(None, [leak.excuse])
                    leak.remove()
                else:
                    problems.append(leak.problem)
        return problems + list(convergence.problems(self.world, self.kubernetes))

    def _tick(self) -> None:
        self.world.run_agenda()
        self.faults.step()
        self.kubernetes.step()
        time.sleep(TICK)


def report(seed: Seed) -> str:
    world, violations = seed.world, seed.violations()
    lines = [f"{it.invariant}: {it.text}" for it in violations]
    history = world.history.format(world.storage.calls, world.view.related(violations[0].subjects))
    lines += ["", "The history of the first violation:", *_without_repetitions(history)]
    for container in (it for replica in world.replicas.values() for it in replica.pod.containers):
        tail = container.log.read_text(errors="replace").splitlines()[-8:]
        lines += ["", f"The end of {container.log.name}:", *(line[:300] for line in tail)]
    return "\n".join(lines) + "\n"


def _without_repetitions(history: list[str]) -> list[str]:
    """Leaves out the calls and requests that have had the same result four times."""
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
        "violations": [[it.invariant, it.text] for it in seed.violations()],
        "unavoidable": seed.unavoidable,
        "operations": seed.workload.count,
        "faults": seed.faults.count,
        "calls": len(world.storage.calls),
        "recovery": seed.recovery,
    }
    (directory / "result.json").write_text(json.dumps(result))


def _abort(error: threading.ExceptHookArgs) -> None:
    """Without one of its threads, a seed would check a view that no longer changes."""
    traceback.print_exception(error.exc_value)
    os._exit(2)


if __name__ == "__main__":
    threading.excepthook = _abort
    try:
        main(*sys.argv[1:])
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    # The threads of the driver would delay the exit.
    os._exit(0)
