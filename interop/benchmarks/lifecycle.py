"""10,000 volumes from their creation to their deletion, with our controllers and with the upstream sidecars.

Under load, both sides drop some Kubernetes events. No other part of Kubernetes than the API server and etcd runs.
"""

import os
from statistics import mean, stdev

from benchmarks.restart import add_finished_volumes, restart
from benchmarks.throughput import (
    DIR,
    DRIVER,
    NODE,
    ROLES,
    WORKERS,
    Result,
    add_claims,
    average,
    prepare,
    provision,
    remove_volumes,
    run_until,
)
from harness import load
from harness.cluster import expect
from harness.measure import sidecar_versions
from harness.objects import ATTACHMENTS, CLAIMS, EVENTS, VOLUMES
from harness.processes import Failure

COUNT = 10_000
# Whether ours are the next. The speed of a machine drifts, so each is once the first of a pair.
TURNS = [False, True, True, False]
# Creation is the shortest step, so one slow phase of the machine would decide its result.
MORE_CREATIONS = TURNS * 3
STEPS = ["create", "attach", "detach", "delete", "restart"]
# The largest shares of upstream's CPU time and memory
CPU_LIMIT, MEMORY_LIMIT = 0.6, 0.15
# The largest share of upstream's requests. Under load, each side drops another number of events.
REQUEST_LIMITS = dict.fromkeys(STEPS, 1.1) | {"restart": 1.0}
# A step counts as slower than upstream if the difference exceeds this many standard errors.
STANDARD_ERRORS = 2
PAGE = """\
## {count:,} volumes from creation to deletion

`interop/cluster/run lifecycle` compares our controllers with
{versions}.
Each cell shows the upstream value, then our value. Each value is the mean of two runs, or of {creations} runs for `create`, most of which reuse the PVCs.

| step | seconds | API requests | CPU seconds | peak memory (`VmHWM`), MB |
| --- | --- | --- | --- | --- |
{rows}
The first four steps are timed from the first call to the driver until the last Kubernetes object is updated. API requests and CPU seconds
also include the controllers' startup. Deletion needs both the provisioner and the attacher, so that row shows their sum.

In `restart`, all four controllers start beside {count:,} finished volumes. The script writes these objects as an attach, an
expansion and a snapshot leave them. The row shows the sums until the controllers are idle.
Only the upstream attacher calls ListVolumes at its start. Later, each of our idle controllers
sends one [test request](../explanation/controller-safety.md#stale-watches) every 5 s, which the upstream sidecars do not.

Both sides have {workers} workers and no API rate limit. They run on {cores} cores, together with the API server, etcd and a driver
that responds immediately. The API server and etcd use most of that CPU time, so they decide the seconds. The machine's speed
varies: the standard error of the seconds for `create` is {their_error:.1f} for upstream and {own_error:.1f} for us.
"""


def measure() -> str:
    """Returns a section for docs/reference/benchmarks.md. Fails if a ratio is above its limit."""
    driver = prepare()
    results: dict[tuple[str, bool], list[Result]] = {(step, ours): [] for step in STEPS for ours in (False, True)}

    def record(step: str, ours: bool, result: Result) -> None:
        results[step, ours].append(result)
        print(step, "ours:" if ours else "upstream:", result, flush=True)

    for ours in TURNS:
        for step, result in zip(STEPS, life(COUNT, ours)):
            record(step, ours, result)
        load.send([("DELETE", EVENTS, {})])
    add_claims(COUNT)
    for ours in MORE_CREATIONS:
        record("create", ours, provision(ours, COUNT))
        remove_volumes()
    load.send([("DELETE", CLAIMS, {})])
    add_finished_volumes(COUNT)
    for ours in TURNS:
        record("restart", ours, restart(ours))
    driver.terminate()
    their_seconds, own_seconds = ([run.seconds for run in results["create", ours]] for ours in (False, True))
    # The variance of the ratio between two single runs. Only `create` has enough runs to estimate it.
    variance = sum((stdev(seconds) / mean(seconds)) ** 2 for seconds in (their_seconds, own_seconds))
    rows, excesses = "", list[str]()
    for step in STEPS:
        theirs, own = (average(results[step, ours]) for ours in (False, True))
        time_limit = 1 + STANDARD_ERRORS * (variance / len(results[step, True])) ** 0.5
        limits = [time_limit, REQUEST_LIMITS[step], CPU_LIMIT, MEMORY_LIMIT]
        cells: list[str] = []
        for column, digits, limit, their_value, own_value in zip(Result._fields, (1, 0, 1, 0), limits, theirs, own):
            cells.append(f"{their_value:,.{digits}f} / {own_value:,.{digits}f}")
            if (ratio := own_value / their_value) > limit:
                excesses.append(f"{step}: expected at most {limit:.2f} of upstream's {column}, got {ratio:.2f}")
        rows += f"| {step} | {' | '.join(cells)} |\n"
    creations = len(own_seconds)
    section = PAGE.format(
        count=COUNT,
        versions=sidecar_versions(*ROLES),
        rows=rows,
        creations=creations,
        their_error=stdev(their_seconds) / creations**0.5,
        own_error=stdev(own_seconds) / creations**0.5,
        workers=WORKERS,
        cores=os.cpu_count(),
    )
    expect(not excesses, "\n".join([*excesses, "", section]))
    return section


def life(count: int, ours: bool) -> list[Result]:
    """Takes volumes through all steps. Between them, this does what Kubernetes would."""
    add_claims(count)
    created = provision(ours, count)
    names = [volume.name for volume in (DIR / "volumes").iterdir()]
    spec = {"attacher": DRIVER, "nodeName": NODE}
    bodies = [{"metadata": {"name": name}, "spec": spec | {"source": {"persistentVolumeName": name}}} for name in names]
    load.send([("POST", ATTACHMENTS, body) for body in bodies])
    attached = run_until(ours, ["attacher"], ATTACHMENTS, b'"attached":true', count)
    load.send([("DELETE", ATTACHMENTS, {}), ("DELETE", CLAIMS, {})])
    detached = run_until(ours, ["attacher"], ATTACHMENTS, b'{"type":"DELETED"', count)
    load.send([("PATCH", f"{VOLUMES}/{name}/status", {"status": {"phase": "Released"}}) for name in names])
    deleted = run_until(ours, ["provisioner", "attacher"], VOLUMES, b'{"type":"DELETED"', count)
    if len(names) != count or any((DIR / "volumes").iterdir()):
        raise Failure("the driver has other volumes than the cluster")
    return [created, attached, detached, deleted]
