"""Runs one seed of the randomized test. `run` starts this module once for each seed.

The seed chooses the layout, the operations and the faults. Their timing is up to the kernel, so two runs can differ.
"""

import signal
import sys
import time
import traceback
from collections.abc import Collection
from random import Random

from disks import linux
from disks.checks import Checks
from disks.disk import FILE_SYSTEMS
from disks.faults import Faults
from disks.layout import Layout
from disks.maintenance import Operator
from disks.model import INVARIANTS, History, Violation
from disks.waiting import TIME_FACTOR
from disks.workload import Workload
from harness.processes import RUN, Failure

ROUNDS = 20
TIME_LIMIT = 300 * TIME_FACTOR


def run_rounds(workload: Workload, random: Random) -> None:
    checks = Checks(workload)
    faults = Faults(checks, random)
    operator, operator_share = Operator(faults, random), random.choice([0.05, 0.15, 0.3])
    fault_share, recovery_share = random.choice([0.3, 0.5, 0.8]), random.choice([0.1, 0.25, 0.5])
    change_share = random.choice([0.1, 0.2, 0.4])
    workload.host.start()
    checks.check_recovery()
    if random.random() < 0.2:
        operator.clone_vm()
    for number in range(ROUNDS):
        workload.history.add(f"round {number}")
        workload.choose()
        workload.launch()
        if number > 1 and faults.during_calls and random.random() < fault_share:
            time.sleep(random.choice([0.01, 0.05, 0.3]) * random.random())
            random.choice(faults.during_calls)()
        checks.restart_exited_driver()
        workload.collect(5)
        checks.check_safety()
        if not faults.is_fault_free and random.random() < recovery_share:
            faults.end_all()
            if random.random() < 0.1:
                checks.capacity()
        if number > 1 and faults.between_calls and random.random() < change_share:
            random.choice(faults.between_calls)()
        if number > 1 and random.random() < operator_share:
            random.choice(operator.actions)()
    faults.end_all()
    checks.capacity()
    # Cut the power before the final read, so that the data must come from the disks and not from the page cache.
    faults.cut_power()
    faults.end_all()
    checks.start_pods(workload.volumes())
    checks.delete_all_and_check()


def give_up(*_: object) -> None:
    raise Failure(f"the seed has not ended within {TIME_LIMIT} s")


def main(seed: int, ignored: Collection[str]) -> int:
    """Runs the randomized test with one random seed, and prints the result.

    After a failure, it also prints the test's operations and faults, and the end of the driver's log.
    """
    linux.isolate()
    fs, history = FILE_SYSTEMS[seed % len(FILE_SYSTEMS)], History(ignored)
    # The layout, the workload and the faults each get their own random generator. A code change in one of them then
    # does not change the random choices of the others.
    layout = Layout(RUN / f"seed-{seed}.log", Random(f"layout {seed}"), fs, has_fstab=seed % 2 == 0)
    host, workload = layout.host, Workload(layout, history, Random(f"workload {seed}"))
    result = "passed"
    signal.signal(signal.SIGALRM, give_up)
    signal.alarm(TIME_LIMIT)
    try:
        layout.build()
        run_rounds(workload, Random(f"faults {seed}"))
    except Violation as violation:
        result = f"{violation.invariant}: {violation}\nInvariant: {INVARIANTS[violation.invariant]}"
    except Exception as error:  # noqa: BLE001
        result = f"error: {error}\n{traceback.format_exc()}"
    finally:
        lines, log = list(history.lines), host.last_log_lines(25) if host.log.exists() else ""
        host.kill()
        host.thaw()
        workload.threads.shutdown()
        host.close()
    pools = ", ".join(f"{pool}={kind}" for pool, kind in layout.kinds.items())
    print(host.shorten(f"seed {seed} ({fs}; {pools}; {time.monotonic() - history.start:.0f} s) {result}"))
    if result == "passed":
        host.log.unlink()
        return 0
    print(host.shorten("\n".join(["History:", *lines, "The driver's last log lines:", log])))
    return 1


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
