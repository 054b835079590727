"""How the CPU time and the memory of `switch` and `verify --manifests` grow with their input."""

import os
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from harness.pages import ROOT
from harness.processes import Failure

DRIVER = (ROOT / "crates/csi-testkit/tests/manifests/driver.yaml").read_text()
COMMANDS = [["switch", "--nodes", "--image=example.org/tools:7"], ["verify", "--manifests"]]
FACTOR, GROWTH_LIMIT = 8, 12
ROUNDS = 3
# A command with quadratic cost would take hours.
CPU_LIMIT_SECONDS = 30
RBAC = "apiVersion: rbac.authorization.k8s.io/v1"
PAGE = """\
## Large manifests

`interop/bench --manifests` measures `switch` and `verify --manifests`, with no comparison. Each input has a driver and many
more objects. It is measured at {factor} times its first size too, where it may take at most {limit} times the CPU time.

| input | larger size | CPU seconds | growth of the CPU time | peak memory, MB |
| --- | --- | --- | --- | --- |
{rows}
Each cell shows `switch`, then `verify`, as the lowest of {rounds} runs.
"""


class Cost(NamedTuple):
    seconds: float
    megabytes: float


def commit_labels(count: int) -> str:
    item = "- apiVersion: v1\n  kind: ConfigMap\n  metadata:\n    labels:\n      commit: 1234e567\n    name: map-{}\n"
    return "apiVersion: v1\nkind: List\nitems:\n" + "".join(map(item.format, range(count)))


def namespaces(count: int) -> str:
    def objects(index: int) -> str:
        metadata = f"metadata:\n  name: team\n  namespace: team-{index}"
        return (
            f"{RBAC}\nkind: Role\n{metadata}\nrules: []\n---\n"
            f"{RBAC}\nkind: RoleBinding\n{metadata}\nroleRef:\n  kind: Role\n  name: team\n"
            "subjects:\n- kind: ServiceAccount\n  name: controller\n---\n"
        )

    return "".join(map(objects, range(count)))


def users(count: int) -> str:
    subject = "- apiGroup: rbac.authorization.k8s.io\n  kind: User\n  name: user-{}\n"
    binding = f"{RBAC}\nkind: ClusterRoleBinding\nmetadata:\n  name: all\nroleRef:\n  kind: ClusterRole\n  name: view\n"
    return binding + "subjects:\n" + "".join(map(subject.format, range(count)))


def drivers(count: int) -> str:
    """Returns drivers whose pods have no namespace, as in the output of `helm template`."""
    driver = DRIVER.replace("controller, namespace: acme}\nspec", "controller}\nspec")
    driver = driver.replace(": controller", ": acme-controller")
    return "---\n".join(driver.replace("acme", f"acme-{index}") for index in range(count))


def copies(count: int) -> str:
    return "---\n".join([DRIVER] * count)


def tenants(count: int) -> str:
    def objects(index: int) -> str:
        metadata = f"metadata:\n  name: login\n  namespace: team-{index}"
        return (
            f"apiVersion: storage.k8s.io/v1\nkind: StorageClass\nmetadata:\n  name: team-{index}\n"
            "provisioner: disk.acme.io\nparameters:\n  csi.storage.k8s.io/provisioner-secret-name: login\n"
            f"  csi.storage.k8s.io/provisioner-secret-namespace: team-{index}\n---\n"
            f"{RBAC}\nkind: Role\n{metadata}\nrules:\n- {{apiGroups: [''], resources: [secrets], verbs: [get]}}\n---\n"
            f"{RBAC}\nkind: RoleBinding\n{metadata}\nroleRef:\n  kind: Role\n  name: login\n"
            "subjects:\n- kind: ServiceAccount\n  name: controller\n  namespace: acme\n---\n"
        )

    return "".join(map(objects, range(count)))


INPUTS: dict[str, tuple[Callable[[int], str], int]] = {
    "a List whose objects have the label `commit: 1234e567`": (commit_labels, 2000),
    "a Role and a RoleBinding of one name in each namespace": (namespaces, 1000),
    "one binding with many users": (users, 4000),
    "many drivers": (drivers, 150),
    "many copies of one driver": (copies, 100),
    "a StorageClass with its own Secret and Role for each namespace": (tenants, 1000),
}


def measure(ours: Path) -> str:
    """Returns a section for docs/reference/benchmarks.md."""
    rows = ""
    is_above_limit = False
    with tempfile.TemporaryDirectory() as folder:
        small, large = Path(folder, "small.yaml"), Path(folder, "large.yaml")
        for name, (generate, count) in INPUTS.items():
            small.write_text(f"{DRIVER}---\n{generate(count)}")
            large.write_text(f"{DRIVER}---\n{generate(FACTOR * count)}")
            figures: list[tuple[str, str, str]] = []
            for command in COMMANDS:
                rounds = [[cost(ours, command, file) for file in (small, large)] for _ in range(ROUNDS)]
                first, second = (Cost(*map(min, zip(*side))) for side in zip(*rounds))
                growth = second.seconds / first.seconds
                is_above_limit |= growth > GROWTH_LIMIT
                figures.append((f"{second.seconds:.2f}", f"{growth:.1f}", f"{second.megabytes:.0f}"))
            cells = " | ".join(map(" / ".join, zip(*figures)))
            rows += f"| {name} | {large.stat().st_size / 1e6:.1f} MB | {cells} |\n"
    if is_above_limit:
        raise Failure(f"a figure is above its limit:\n{rows}")
    return PAGE.format(rows=rows, factor=FACTOR, limit=GROWTH_LIMIT, rounds=ROUNDS)


def cost(ours: Path, command: list[str], file: Path) -> Cost:
    # GNU time reports the memory, because a direct child would inherit the peak of Python.
    line = ["prlimit", f"--cpu={CPU_LIMIT_SECONDS}", "time", "--format=%M", ours, *command, file]
    with tempfile.TemporaryFile("w+") as errors:
        process = subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=errors)
        _, process.returncode, usage = os.wait4(process.pid, 0)
        errors.seek(0)
        output = errors.read()
    if process.returncode != 0:
        raise Failure(f"{command[0]} failed, or took more than {CPU_LIMIT_SECONDS} s of CPU time:\n{output}")
    return Cost(usage.ru_utime + usage.ru_stime, int(output.split()[-1]) * 1024 / 1e6)
