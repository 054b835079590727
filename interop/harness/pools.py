"""Named pools of csi-driver-loop, and disks for them."""

from pathlib import Path

from harness import cluster, loop
from harness.cluster import WORK, shell
from harness.machines import MACHINES
from harness.nodes import until
from harness.objects import capacities, get

PARENT = Path("/var/lib/disks")
POOLS = ["fast", "slow", "nowhere"]


class Disk:
    """An XFS that can be mounted on any node."""

    def __init__(self, name: str, size: str = "1G") -> None:
        self.image = WORK / f"{name}.disk"
        shell(f"truncate --size={size} {self.image}; mkfs.xfs -q {self.image}")

    def mount(self, node: str, pool: str) -> Disk:
        self.node, self.dir = node, PARENT / pool
        self.shell(f"mount -o loop {self.image} {self.dir}")
        return self

    def shell(self, command: str) -> str:
        return shell_on(self.node, command)

    def has(self, claim: str) -> bool:
        return f"{get(claim)['spec']['volumeName']}.img" in self.shell(f"ls {self.dir}/volumes")


def shell_on(node: str, command: str) -> str:
    machine = [it.first_process() for it in MACHINES if it.name == node]
    enter = ["nsenter", f"--target={machine[0]}", "--mount", "--pid"] if machine else []
    return cluster.output([*enter, "sh", "-euc", command])


def add_pools() -> None:
    """Adds the pools to the chart, each with a StorageClass of its name."""
    shell(f"mkdir -p {' '.join(str(PARENT / pool) for pool in POOLS)}")
    loop.upgrade(*(f"--set=pools.{pool}={PARENT / pool},storageClasses.{pool}.pool={pool}" for pool in POOLS))


def wait_for_room(storage_class: str, *nodes: str) -> None:
    """Waits until exactly these nodes publish free space for a StorageClass."""

    def with_room() -> set[str]:
        own = [it for it in capacities() if it["storageClassName"] == storage_class and it["capacity"] != "0"]
        return {node for it in own for node in it["nodeTopology"]["matchLabels"].values()}

    until(f"room for {storage_class} on {nodes}", lambda: with_room() == set(nodes))
