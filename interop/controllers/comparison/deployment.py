"""Chooses the driver's capabilities and behaviour, and the sidecars' flags, for one seed."""

from dataclasses import dataclass, replace
from random import Random

GIB = 1 << 30
ZONE = "topology.example.com/zone"
RACK = "topology.example.com/rack"
REGION = "topology.example.com/region"
# The `--retry-interval-max` of csi-resizer v1.12 and its counterpart, in seconds. It is far above the first backoff, so
# that the test can tell the two apart on a busy machine.
OLD_RESIZER_MAX_BACKOFF = 15

# The probability that a generated driver has each controller capability
CAPABILITIES = {
    "CREATE_DELETE_VOLUME": 1.0,
    "PUBLISH_UNPUBLISH_VOLUME": 0.85,
    "PUBLISH_READONLY": 0.5,
    "SINGLE_NODE_MULTI_WRITER": 0.5,
    "EXPAND_VOLUME": 0.7,
    "MODIFY_VOLUME": 0.75,
    "CLONE_VOLUME": 0.8,
    "CREATE_DELETE_SNAPSHOT": 0.85,
    "LIST_SNAPSHOTS": 0.6,
    "GET_SNAPSHOT": 0.3,
    "GET_CAPACITY": 0.6,
    "GET_VOLUME": 0.3,
    "LIST_VOLUMES": 0.6,
    "LIST_VOLUMES_PUBLISHED_NODES": 0.6,
}


@dataclass(frozen=True)
class Traits:
    """The simulated driver's capabilities, and its behaviour where the CSI specification allows a choice."""

    capabilities: list[str]
    has_topology: bool
    has_groups: bool
    # The driver's volume expansion capability: ONLINE, OFFLINE, or empty if the driver reports neither
    expansion: str
    expands_on_node: bool
    # The driver rounds volume sizes up to a multiple of this number of bytes.
    size_unit: int
    reports_volume_size: bool
    reports_snapshot_size: bool
    reports_maximum_size: bool
    returns_contexts: bool
    # The maximum number of topology segments that CreateVolume returns for a volume
    replicas: int
    # If true, the driver reports a new snapshot as ready immediately. If false, the sidecar must ask a second time.
    snapshots_at_once: bool
    # Whether the driver is deployed with csi-resizer v1.12, which runs without RecoverVolumeExpansionFailure
    has_old_resizer: bool = False

    @classmethod
    def choose(cls, random: Random) -> Traits:
        capabilities = [name for name, share in CAPABILITIES.items() if random.random() < share]
        # The CSI specification allows LIST_VOLUMES_PUBLISHED_NODES only together with PUBLISH_UNPUBLISH_VOLUME.
        if "PUBLISH_UNPUBLISH_VOLUME" not in capabilities:
            capabilities = [name for name in capabilities if name != "LIST_VOLUMES_PUBLISHED_NODES"]
        traits = cls(
            capabilities=capabilities,
            has_topology=random.random() < 0.7,
            has_groups="CREATE_DELETE_SNAPSHOT" in capabilities and random.random() < 0.6,
            expansion=random.choice(["ONLINE", "ONLINE", "OFFLINE", ""]),
            expands_on_node=random.random() < (0.5 if "EXPAND_VOLUME" in capabilities else 0.8),
            size_unit=random.choice([1, 1, 4096, GIB]),
            reports_volume_size=random.random() < 0.8,
            reports_snapshot_size=random.random() < 0.7,
            reports_maximum_size=random.random() < 0.5,
            returns_contexts=random.random() < 0.7,
            replicas=random.choice([0, 1, 1, 2]),
            snapshots_at_once=random.random() < 0.7,
        )
        if traits.can_expand and random.random() < 0.3:
            # That resizer needs a version of the VolumeAttributesClass API that the cluster does not serve.
            capabilities = [name for name in capabilities if name != "MODIFY_VOLUME"]
            return replace(traits, capabilities=capabilities, has_old_resizer=True)
        return traits

    def can(self, capability: str) -> bool:
        return capability in self.capabilities

    @property
    def can_expand(self) -> bool:
        return self.can("EXPAND_VOLUME") or self.expands_on_node

    def rounded(self, size: int) -> int:
        return -(-size // self.size_unit) * self.size_unit


def choose_flags(random: Random, traits: Traits) -> dict[str, list[str]]:
    """Returns random flags for each sidecar that this driver needs. The keys are roles such as "provisioner"."""

    def some(*flags: str) -> list[str]:
        return [flag for flag in flags if random.random() < 0.4]

    def names(kind: str) -> list[str]:
        return some(f"--{kind}-name-prefix=my-{kind}", f"--{kind}-name-uuid-length={random.choice([10, 16, 32])}")

    provisioner = names("volume") + some(
        "--extra-create-metadata",
        f"--default-fstype={random.choice(['ext4', 'xfs'])}",
        "--strict-topology",
        "--immediate-topology=false",
        "--controller-publish-readonly",
        "--prevent-volume-mode-conversion=false",
    )
    if not traits.has_topology:
        provisioner += some("--feature-gates=Topology=false")
    if traits.can("GET_CAPACITY") and random.random() < 0.8:
        provisioner += ["--enable-capacity", "--capacity-ownerref-level=-1", *some("--capacity-for-immediate-binding")]
        provisioner += ["--kube-api-capacity-qps=200", "--kube-api-capacity-burst=200"]
        # Prevent periodic GetCapacity calls during the test. The test checks that the provisioner retries a failed
        # GetCapacity call, and could mistake a periodic call for that retry.
        provisioner.append("--capacity-poll-interval=1h")
    flags = {
        "provisioner": provisioner,
        "attacher": ["--reconcile-sync=2s", *some("--default-fstype=ext3", "--max-entries=500")],
    }
    if traits.has_old_resizer:
        gates = "RecoverVolumeExpansionFailure=false,VolumeAttributesClass=false"
        flags["resizer"] = [
            f"--feature-gates={gates},AnnotateFsResize={random.choice(['true', 'false'])}",
            f"--retry-interval-max={OLD_RESIZER_MAX_BACKOFF}s",
            *some("--handle-volume-inuse-error=false"),
        ]
    elif traits.can_expand or traits.can("MODIFY_VOLUME"):
        flags["resizer"] = some(
            "--extra-modify-metadata", "--handle-volume-inuse-error=false", "--feature-gates=AnnotateFsResize=false"
        )
    if traits.can("CREATE_DELETE_SNAPSHOT"):
        flags["snapshotter"] = names("snapshot") + names("groupsnapshot") + some("--extra-create-metadata")
        # Resync often, because csi-snapshotter with a stale cache can ignore a snapshot until the next resync.
        flags["snapshotter"].append("--resync-period=5s")
        flags["snapshotter"].append(f"--feature-gates=CSIVolumeGroupSnapshot={str(traits.has_groups).lower()}")
    if random.random() < 0.5:
        for role_flags in flags.values():
            role_flags.append("--leader-election")
            # With the defaults, a leader can lose its Lease on a busy machine.
            role_flags += ["--leader-election-lease-duration=30s", "--leader-election-renew-deadline=27s"]
    return flags
