"""Volumes of csi-driver-loop from the claim to the pod."""

import json
import re
import time
from pathlib import Path

import cluster
from cluster import api, kubectl
from objects import CLAIMS, capacities
from processes import BUILT, INTEROP, Failure, wait_for

CHART = INTEROP.parent / "deploy/charts/csi-driver-loop"
DATA = Path("/var/lib/csi-driver-loop")
# The machine's disk may have less space than volumes should leave free.
OPTIONS = ["--set=keepFree=0", "--wait", "--timeout=60s"]
PODS = "/api/v1/namespaces/default/pods"

SNAPSHOT = """\
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: monday}
spec: {volumeSnapshotClassName: loop, source: {persistentVolumeClaimName: original}}
"""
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
# Each number is on the disk before the next one comes.
COUNT = "i=0; while true; do i=$((i + 1)); echo $i >> /data/count; sync; sleep 0.1; done"


def install():
    """Installs the chart without snapshots, and again when the cluster knows them."""
    cluster.import_images(cluster.helm("template", "loop", CHART, "--api-versions=snapshot.storage.k8s.io/v1"))
    cluster.helm("install", "loop", CHART, "--namespace=kube-system", *OPTIONS)
    start_snapshot_controller()
    cluster.helm("upgrade", "loop", CHART, "--namespace=kube-system", *OPTIONS)
    kubectl("apply -f -", input=XFS)
    return "ready with and without snapshots"


def start_snapshot_controller() -> None:
    """Starts it with the rights that its own manifest and the advice in values.yaml give it."""
    kubectl(f"apply -k {cluster.module('github.com/kubernetes-csi/external-snapshotter/client/v8')}/config/crd")
    source = cluster.module("github.com/kubernetes-csi/external-snapshotter/v8")
    kubectl(f"apply -f {source}/deploy/kubernetes/snapshot-controller/rbac-snapshot-controller.yaml")
    advice = "\n".join(re.findall("^#   (.*)", (CHART / "values.yaml").read_text(), re.MULTILINE))
    cluster.shell(f'kubectl() {{ {" ".join(map(str, cluster.KUBECTL))} "$@"; }}\n{advice}')
    token = kubectl("create token snapshot-controller --namespace=kube-system --duration=24h")
    kubeconfig = cluster.WORK / "snapshot-controller.kubeconfig"
    kubeconfig.write_text(cluster.KUBECONFIG.format(address=cluster.ADDRESS, user=token))
    controller = f"{BUILT}/snapshot-controller --kubeconfig={kubeconfig}"
    cluster.PARTS["snapshot-controller"] = f"{controller} --enable-distributed-snapshotting"
    cluster.start_part("snapshot-controller")


def report_free_space() -> str:
    """The scheduler has to know of a new volume at once, and of the space when it is gone."""

    def free() -> int:
        return min(int(capacity["capacity"].removesuffix("Ki")) for capacity in capacities()) >> 20

    before = free()
    create("large", "loop", "4Gi")
    wait_until_ready("large")
    wait_for("the scheduler knows less space", lambda: free() < before - 2, 2)
    kubectl("delete pod,pvc large")
    nothing_is_left()
    wait_for("the scheduler knows more space", lambda: free() > before - 2, 2)
    return "right within two seconds"


def limit_size():
    create("small", "loop", "50Mi")
    wait_until_ready("small")
    message = execute("small", "dd if=/dev/zero of=/data/file bs=1M count=200 2>&1; true")
    expect("No space left on device" in message, message)
    return f"no space left after {execute('small', 'du -m /data/file').split()[0]} MB"


def expand():
    create("growing", "loop-xfs", "300Mi", COUNT)
    wait_until_ready("growing")
    before = megabytes("growing")
    grow("growing", "400Mi")
    return f"from {before} to {megabytes('growing')} MB, {count()} numbers without a gap"


def grow(name: str, size: str) -> None:
    """Expands the volume of a running pod."""
    before = megabytes(name)
    patch = {"spec": {"resources": {"requests": {"storage": size}}}}
    kubectl(f"patch pvc {name} --patch '{json.dumps(patch)}'")

    def has_grown() -> bool:
        # The kubelet looks once a minute, or when the pod changes.
        kubectl(f"annotate pod {name} --overwrite time={time.time()}")
        return megabytes(name) > before

    wait_for("the file system grows", has_grown, 60)


def copy():
    create("original", "loop", "50Mi")
    wait_until_ready("original")
    execute("original", "echo monday > /data/day")
    kubectl("apply -f -", input=SNAPSHOT)
    kubectl("wait --for=jsonpath={.status.readyToUse}=true volumesnapshot/monday --timeout=30s")
    execute("original", "echo tuesday > /data/day")
    snapshot = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"}
    create("restored", "loop", "50Mi", source=snapshot)
    create("clone", "loop", "50Mi", source={"kind": "PersistentVolumeClaim", "name": "original"})
    wait_until_ready("restored", "clone")
    return read_copies()


def read_copies():
    days = [execute(pod, "cat /data/day").strip() for pod in ("restored", "clone", "original")]
    expect(days == ["monday", "tuesday", "tuesday"], days)
    return "each has the right content"


def write_raw_block():
    create("raw", "loop", "50Mi", mode="Block")
    wait_until_ready("raw")
    execute("raw", "echo hello | dd of=/data conv=fsync")
    return read_raw_block()


def read_raw_block():
    text = execute("raw", "dd if=/data bs=5 count=1 2>/dev/null")
    expect(text == "hello", text)
    return "reads what was written"


def survive_power_cut():
    before = count()
    other = cluster.shell(f"truncate --size=1M {cluster.WORK}/other; losetup --find --show {cluster.WORK}/other")
    cluster.cut_power()
    # This fails if the power cut has taken more than the cluster's own devices.
    cluster.shell(f"losetup --detach {other}")
    began = time.monotonic()
    cluster.switch_on()
    wait_for("the pod writes again", lambda: len(numbers(check=False)) > before, 60)
    took = time.monotonic() - began
    wait_until_ready("raw", "restored", "clone", "original")
    expect(count() >= before, "numbers are missing")
    read_copies()
    read_raw_block()
    return f"pods work again after {took:.0f} s, nothing is lost"


def delete_everything():
    kubectl("delete pod,pvc,volumesnapshot --all --timeout=60s")
    return nothing_is_left()


def repeat(rounds, pods=50):
    """Creates and deletes many volumes at once."""
    for _ in range(rounds):
        names = [f"many-{number}" for number in range(pods)]
        for name in names:
            create(name, "loop", "16Mi")
        wait_until_ready(*names, seconds=300)
        kubectl("delete pod,pvc --all --timeout=300s")
        nothing_is_left()
    return f"{rounds} times {pods} pods, nothing is left"


def nothing_is_left():
    def left():
        images = [str(path) for path in DATA.glob("*/*")]
        mounts = [path for path in cluster.mounts() if "kubernetes.io~csi" in path or "kubernetes.io/csi" in path]
        volumes = [volume["metadata"]["name"] for volume in api("/api/v1/persistentvolumes")["items"]]
        return images + mounts + volumes + cluster.loop_devices()

    try:
        wait_for("everything is deleted", lambda: not left(), 60)
    except Failure:
        raise Failure(f"left over: {left()}") from None
    return "nothing is left"


def uninstall():
    cluster.helm("uninstall", "loop", "--namespace=kube-system", "--wait")
    csinode = f"/apis/storage.k8s.io/v1/csinodes/{cluster.NODE}"
    wait_for("the driver leaves the CSINode", lambda: "loop.csi.internal" not in json.dumps(api(csinode)["spec"]))
    return "no entry in the CSINode"


def create(name, storage_class, size, command="sleep infinity", source=None, mode="Filesystem"):
    """Creates a claim, and a pod that has its volume at /data."""
    claim = {"accessModes": ["ReadWriteOnce"], "storageClassName": storage_class, "volumeMode": mode}
    claim |= {"resources": {"requests": {"storage": size}}, "dataSource": source}
    api(CLAIMS, {"metadata": {"name": name}, "spec": claim})
    container = {"name": "main", "image": "busybox", "imagePullPolicy": "Never", "command": ["sh", "-c", command]}
    if mode == "Block":
        container["volumeDevices"] = [{"name": "data", "devicePath": "/data"}]
    else:
        container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    volume = {"name": "data", "persistentVolumeClaim": {"claimName": name}}
    pod = {"containers": [container], "volumes": [volume], "terminationGracePeriodSeconds": 0}
    api(PODS, {"metadata": {"name": name}, "spec": pod})


def wait_until_ready(*pods, seconds=60):
    kubectl(f"wait --for=condition=Ready --timeout={seconds}s {' '.join(f'pod/{pod}' for pod in pods)}")


def execute(pod, command, check=True):
    """What a shell command prints in a pod."""
    return cluster.output([*cluster.KUBECTL, "exec", pod, "--", "sh", "-c", command], check)


def megabytes(pod):
    return int(execute(pod, "df -m /data | awk 'END {print $2}'"))


def count():
    """How many numbers the pod has written. After a restart it begins with 1 again."""
    written = numbers()
    expect(all(number in (1, last + 1) for last, number in zip(written, written[1:])), written)
    return len(written)


def numbers(check=True):
    return [int(line) for line in execute("growing", "cat /data/count", check).split()]


def expect(condition, message):
    if not condition:
        raise Failure(str(message))
