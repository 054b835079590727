"""How long pods wait for their volumes, and how much memory programs take."""

import random
import time
from collections.abc import Callable

from harness import cluster
from harness.cluster import kubectl
from harness.leftovers import nothing_is_left
from harness.processes import MEMORY_FIELDS, Failure, resident_bytes_of
from harness.workloads import create

# Seconds before many pods at once, and before a single one
REST, SHORT_REST = 30, 2
SIDECAR_MODULES = {"provisioner": "v6", "attacher": "v4", "resizer": "v2", "snapshotter": "v8"}


def seconds_until(path: str, is_done: Callable[[dict], bool], storage_class: str, names: list[str]) -> float:
    """How long it takes until each of these pods has an object that is done."""
    # The node still clears up after the last pods.
    time.sleep(REST if len(names) > 1 else SHORT_REST)
    # Several components look once a second. This must not run in step with them.
    time.sleep(random.random())
    done = set()
    began = time.monotonic()
    for name in names:
        create(name, storage_class, "50Mi")
    # Asking again and again would slow down what is measured.
    for item in cluster.watch(path, 300):
        if is_done(item):
            done.add(item["metadata"]["name"])
        if len(done) == len(names):
            break
    else:
        raise Failure(f"only {len(done)} of {len(names)} pods got as far")
    took = time.monotonic() - began
    delete_pods()
    return took


def delete_pods() -> None:
    kubectl("delete pod,pvc --all --timeout=300s")
    nothing_is_left()


def resident_bytes(program: str, field: str = "VmRSS") -> int:
    """The memory of all processes of a program."""
    used = sum(resident_bytes_of(pid, field) for pid in cluster.processes(program))
    if not used:
        raise Failure(f"cannot measure the memory of {program}: it is not running")
    return used


def memory_rows(title: str, programs: list[str]) -> dict[str, str]:
    """The memory of these programs together, as one row of a table for each field."""
    used = {field: sum(resident_bytes(program, field) for program in programs) for field in MEMORY_FIELDS}
    return {f"{title}, `{field}`": f"{size / 1e6:.1f} MB" for field, size in used.items()}


def sidecar_versions(*names: str) -> str:
    """Such as `external-attacher v4.13.1`."""
    modules = {name: f"github.com/kubernetes-csi/external-{name}/{SIDECAR_MODULES[name]}" for name in names}
    return ", ".join(f"external-{name} {cluster.release(module)}" for name, module in modules.items())
