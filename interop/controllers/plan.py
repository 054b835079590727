"""Derives a test plan from a seed: how the controllers are deployed, and how often each operation and fault occurs."""

import random
from dataclasses import dataclass
from enum import Enum

# The relative frequency of each operation. Each test run multiplies these weights, and the weights in `FAULTS`, by its
# own random factors.
OPERATIONS = {
    "create_pvc": 10,
    "delete_pvc": 3,
    "start_pod": 10,
    "stop_pod": 4,
    "annotate": 2,
    "expand": 2,
    "modify": 1,
    "clone": 1,
    "create_snapshot": 2,
    "restore": 2,
    "delete_snapshot": 1,
    "delete_pv": 1,
    "recreate_pvc": 1,
    "recreate_pv": 3,
    "force_delete_pvc": 1,
    "force_delete_pv": 0.5,
    "force_delete_snapshot": 0.5,
    "force_delete_attachment": 3,
    "remove_finalizer": 6,
    "restore_attachment": 0.5,
    "bind_by_hand": 4,
    "import_disk": 0.5,
    "lose_snapshot": 1,
    "replace_node": 1,
    "lose_node": 1,
    "lose_attachment": 1,
}
ESSENTIAL_OPERATIONS = {"create_pvc", "delete_pvc", "start_pod", "stop_pod"}
FAULTS = {
    "late_watches": 2,
    "stalled_watches": 2,
    "broken_watches": 2,
    "lost_responses": 2,
    "gateway_errors": 3,
    "slow_server": 2,
    "slow_webhook": 2,
    "driver_timeouts": 2,
    "driver_errors": 2,
    "driver_not_ready": 1,
    "kill_driver": 1,
    "kill_controllers": 2,
}


class Layout(Enum):
    SIDECARS = "two replicas with four sidecars"
    AGENT = "two replicas with an agent"
    GATED_AGENT = "two replicas with an agent and --gate-on-readiness"
    NODE_SIDECARS = "provisioners with --node-deployment"
    NODE_AGENTS = "agents on nodes with --state-dir"

    @property
    def is_on_nodes(self) -> bool:
        return self in (Layout.NODE_SIDECARS, Layout.NODE_AGENTS)


@dataclass
class Plan:
    seed: int
    layout: Layout
    # Whether each disk is accessible from only one node. Each node then has its own zone. Otherwise all nodes share one
    # zone.
    has_local_disks: bool
    has_strict_topology: bool
    lists_attachments: bool
    # The longest time that a healthy driver needs for a call, in seconds
    latency: float
    operations: dict[str, float]
    faults: dict[str, float]
    # The mean seconds between two operations, and between two faults
    operation_interval: float
    fault_interval: float
    # The next four fields enable long-lasting faults. The controllers must finish their work despite these faults.
    # `stays_unready` ends soon after the other replica has taken over all Leases. The other three faults last until the
    # end of the test run.
    loses_etcd: bool
    stays_slow: bool
    stays_unready: bool
    webhook_dies: bool
    # Whether a mutating admission webhook adds a timestamp annotation whenever a controller writes a PVC, PV,
    # VolumeAttachment or VolumeSnapshotContent
    webhook_stamps: bool
    # Whether the storage refuses to attach a disk to a second machine
    is_exclusive: bool
    # Seconds until a snapshot is ready
    upload_time: float
    # The test can create many PVCs at once and make their provisioning fail. This field says how: "webhook" rejects
    # their PVs, and "driver" lets CreateVolume time out. If the field is empty, the test skips this check.
    burst_fails_in: str

    @classmethod
    def of(cls, seed: int, *, upstream: bool = False) -> Plan:
        """Generates a plan from a random seed: how the controllers are deployed, and which operations and faults occur.

        With `upstream`, the plan only uses deployments that the upstream sidecars support.
        """
        rng = random.Random(f"plan {seed}")
        [layout] = rng.choices(list(Layout), [2, 3, 3, 1, 1])
        if upstream:
            layout = Layout.NODE_SIDECARS if layout.is_on_nodes else Layout.SIDECARS
        # Disable a random subset of the operations. The remaining operations then run more often, which makes rare
        # sequences of them more likely.
        operations = {
            name: weight * rng.choice([1, 1, 2] if name in ESSENTIAL_OPERATIONS else [0, 0, 1, 3])
            for name, weight in OPERATIONS.items()
        }
        faults = {name: weight * rng.choice([0, 0, 1, 3]) for name, weight in FAULTS.items()}
        return cls(
            seed,
            layout,
            has_local_disks=rng.random() < 0.5 or layout.is_on_nodes,
            has_strict_topology=rng.random() < 0.5,
            lists_attachments=rng.random() < 0.5 and not layout.is_on_nodes,
            latency=rng.choice([0, 0.3, 2]),
            operations={name: weight for name, weight in operations.items() if weight},
            faults={name: weight for name, weight in faults.items() if weight},
            operation_interval=rng.choice([0.3, 0.5, 0.8]),
            fault_interval=rng.choice([3, 6, 12]),
            loses_etcd=rng.random() < 0.2,
            stays_slow=rng.random() < 0.45,
            stays_unready=rng.random() < 0.6 and layout is Layout.GATED_AGENT,
            webhook_dies=rng.random() < 0.15,
            webhook_stamps=rng.random() < 0.25,
            is_exclusive=rng.random() < 0.5,
            upload_time=rng.choice([0, 3, 10]),
            burst_fails_in=rng.choices(["webhook", "driver", ""], [2, 1, 17])[0],
        )

    def describe(self) -> str:
        traits = {
            "local disks": self.has_local_disks,
            "ListVolumes": self.lists_attachments,
            "a server loses etcd": self.loses_etcd,
            "servers stay slow": self.stays_slow,
            "a driver stays unready": self.stays_unready,
            "a webhook dies": self.webhook_dies,
            "a webhook stamps writes": self.webhook_stamps,
            f"a burst fails in the {self.burst_fails_in}": self.burst_fails_in,
        }
        return "; ".join([self.layout.value, *(name for name, applies in traits.items() if applies)])
