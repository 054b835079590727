"""Installs the chart of csi-driver-loop."""

import re

from harness import cluster
from harness.cluster import api, kubectl, until
from harness.objects import capacities, is_registered
from harness.processes import BUILT, INTEROP
from harness.versions import Versions

NAME = "loop.csi.internal"
# As in the chart's `kubeVersion`
OLDEST_KUBERNETES = "1.24"
CHART = INTEROP.parent / "deploy/charts/csi-driver-loop"
# The machine's disk may have less space than volumes should leave free.
# The additional nodes have their default pools on tmpfs.
OPTIONS = ["--set=allowUnsafeFilesystem=true", "--set=keepFree=0", "--wait", "--timeout=60s"]
WITH_SNAPSHOTS = "--api-versions=snapshot.storage.k8s.io/v1"
DISTRIBUTED = " --enable-distributed-snapshotting"
# Root cannot grow a mounted ext4 on every machine that runs tests.
XFS = """\
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: loop-xfs}
provisioner: loop.csi.internal
parameters: {csi.storage.k8s.io/fstype: xfs}
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
"""


def install(snapshots: bool = True) -> None:
    """With the StorageClasses `loop` and `loop-xfs`."""
    if snapshots:
        start_snapshot_controller()
    cluster.import_images(cluster.helm("template", "loop", CHART, WITH_SNAPSHOTS))
    kubectl("apply -f -", input=XFS)
    cluster.helm("install", "loop", CHART, "--namespace=kube-system", *OPTIONS)
    wait_until_usable()


def upgrade(*options: str) -> None:
    """Without options, it goes back to the values of `install`."""
    cluster.helm("upgrade", "loop", CHART, "--namespace=kube-system", *options, *OPTIONS)


def use_sidecars(sidecars: bool) -> None:
    """Switches between Kubernetes' sidecars and our controllers."""
    cluster.import_images(cluster.helm("template", "loop", CHART, "--set=sidecars=true", WITH_SNAPSHOTS))
    distribute_snapshots(sidecars)
    if sidecars:
        upgrade("--set=sidecars=true")
    else:
        remove_sidecars()


def remove_sidecars() -> None:
    """Goes back to the objects of `install`. The chart keeps the sidecars' RBAC permissions for one more upgrade."""
    upgrade()
    upgrade()


def uninstall() -> None:
    cluster.helm("uninstall", "loop", "--namespace=kube-system", "--wait")
    until("the driver leaves the CSINode", lambda: not is_registered(NAME))


def supports(versions: Versions) -> bool:
    return not versions.is_before(OLDEST_KUBERNETES)


def is_installed() -> bool:
    return bool(api("/apis/apps/v1/namespaces/kube-system/daemonsets?fieldSelector=metadata.name=loop")["items"])


def wait_until_usable() -> None:
    def has_capacity() -> bool:
        published = capacities()
        classes = {capacity["storageClassName"] for capacity in published}
        # A driver that was not ready at its first Probe has the capacity 0 until the next Probe.
        return len(classes) >= 2 and all(capacity["capacity"] != "0" for capacity in published)

    until("the driver is registered", lambda: is_registered(NAME), 60)
    until("the capacity of each class", has_capacity, 60)


def has_snapshots() -> bool:
    return "snapshot-controller" in cluster.commands


def start_snapshot_controller() -> None:
    """Starts it with the rights that its own manifest gives it, and without options."""
    if has_snapshots():
        return
    crds = cluster.module("github.com/kubernetes-csi/external-snapshotter/client/v8") / "config/crd"
    if cluster.version.is_before("1.25"):
        # These API servers refuse CRDs of group snapshots, and the oldest ones do not know validation rules.
        kubectl("apply --validate=false " + " ".join(f"-f {file}" for file in crds.glob("snapshot.*.yaml")))
    else:
        kubectl(f"apply -k {crds}")
    kubectl("wait --for=condition=Established crd --all --timeout=60s")
    source = cluster.module("github.com/kubernetes-csi/external-snapshotter/v8")
    kubectl(f"apply -f {source}/deploy/kubernetes/snapshot-controller/rbac-snapshot-controller.yaml")
    token = kubectl("create token snapshot-controller --namespace=kube-system --duration=24h")
    kubeconfig = cluster.WORK / "snapshot-controller.kubeconfig"
    kubeconfig.write_text(cluster.KUBECONFIG.format(address=cluster.ADDRESS, user=token))
    cluster.commands["snapshot-controller"] = f"{BUILT}/snapshot-controller --kubeconfig={kubeconfig}"
    cluster.start_part("snapshot-controller")


def distribute_snapshots(enabled: bool) -> None:
    """Follows the advice in values.yaml for Kubernetes' own snapshotter on each node, or undoes it."""
    start_snapshot_controller()
    command = cluster.commands["snapshot-controller"]
    if command.endswith(DISTRIBUTED) == enabled:
        return
    cluster.stop_part("snapshot-controller")
    if enabled:
        advice = re.findall(r"^#   (kubectl (?:.*\\\n)*.*)", (CHART / "values.yaml").read_text(), re.MULTILINE)
        for line in advice:
            kubectl(line.removeprefix("kubectl ").replace("\\\n#", ""))
    else:
        kubectl("delete clusterrole,clusterrolebinding snapshot-controller-nodes")
    cluster.commands["snapshot-controller"] = command + DISTRIBUTED if enabled else command.removesuffix(DISTRIBUTED)
    cluster.start_part("snapshot-controller")
