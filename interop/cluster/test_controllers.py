"""Controllers of other drivers, as their own manifests install them, with csi-identity in place of all sidecars."""

import json
import re
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from harness import cluster
from harness.build import AZURE, EBS, GCE
from harness.cluster import kubectl, until
from harness.objects import attachments, get, is_registered, volume_of
from harness.processes import BUILT
from harness.scripted import SIDECARS
from harness.workloads import create, wait_until_ready

pytestmark = pytest.mark.usefixtures("loop_driver")

# The drivers need their clouds, so another one takes their place. What it says of itself, and where its manifests are.
DRIVERS = {
    "ebs.csi.aws.com": (EBS, "charts/aws-ebs-csi-driver"),
    "disk.csi.azure.com": (AZURE, "charts/latest/azuredisk-csi-driver"),
    "pd.csi.storage.gke.io": (GCE, "deploy/kubernetes/overlays/stable-master"),
}
# What the controllers do not need, or the cluster has already.
LEFT_OUT = {"CustomResourceDefinition", "DaemonSet", "Pod", "PodDisruptionBudget"}
OURS = {f"csi-{name}" for name in SIDECARS} | {"livenessprobe"}
CLASSES = """\
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: scripted}}
provisioner: {driver}
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {{name: scripted}}
driver: {driver}
deletionPolicy: Delete
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {{name: scripted}}
spec: {{volumeSnapshotClassName: scripted, source: {{persistentVolumeClaimName: cloud}}}}
"""


@pytest.fixture(autouse=True)
def images(clean_cluster):
    for name in OURS:
        cluster.import_image(f"{name}:ours", built=cluster.ours_as([name]))
    start = (
        "exec scripted-driver --network --dir /cloud --node-id controller --endpoint unix:///csi/csi.sock --name $DRIVER"
    )
    cluster.import_image("scripted-driver:test", ["busybox", "scripted-driver"], ["sh", "-c", start])


@pytest.mark.parametrize("driver", DRIVERS)
def test_in_place_of_the_sidecars_of_another_controller(driver):
    """Creates, attaches, expands, copies and deletes a volume with the manifests of a driver."""
    module, path = DRIVERS[driver]
    folder = cluster.KUBELET / "plugins" / driver
    # The chart for nodes may have been here.
    folder.mkdir(parents=True, exist_ok=True)
    node = ["--network", f"--dir={folder}", f"--node-id={cluster.NODE}", f"--name={driver}"]
    register = ["--register", f"--plugin-registration-path={cluster.KUBELET}/plugins_registry"]
    plugin = cluster.run(
        BUILT / "scripted-driver", *node, f"--endpoint=unix://{folder}/csi.sock", *register, log="scripted"
    )
    until(f"{driver} is registered", lambda: is_registered(driver), 30)
    # Some controllers do not run as root.
    for shared in (folder, *filter(Path.is_dir, folder.iterdir())):
        shared.chmod(0o777)
    items = objects(driver, cluster.module(module) / path)
    names = {item["metadata"].get("namespace", "default") for item in items} - {"default", "kube-system"}
    namespaces = [{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}} for name in sorted(names)]
    installed = json.dumps({"apiVersion": "v1", "kind": "List", "items": namespaces + items})
    kubectl("apply -f -", input=installed)

    began = time.monotonic()
    kubectl("apply -f -", input=CLASSES.format(driver=driver))
    create("cloud", "scripted", "1Gi")
    wait_until_ready("cloud", seconds=120)
    took = time.monotonic() - began
    kubectl("wait --for=jsonpath={.status.readyToUse}=true volumesnapshot/scripted --timeout=60s")
    create(
        "restored",
        "scripted",
        "1Gi",
        source={"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "scripted"},
    )
    create("clone", "scripted", "1Gi", source={"kind": "PersistentVolumeClaim", "name": "cloud"})
    wait_until_ready("restored", "clone")
    kubectl("""patch pvc cloud --patch '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'""")
    until("the volume grows", lambda: get("cloud")["status"]["capacity"]["storage"] == "2Gi", 60)
    volume = volume_of("cloud")["metadata"]["name"]
    kubectl("delete volumesnapshot,pod,pvc --all --timeout=60s")
    kubectl(f"wait --for=delete pv/{volume} --timeout=60s")
    until("the volume is detached", lambda: not attachments(), 30)

    kubectl("delete -f -", input=installed)
    kubectl("delete storageclass,volumesnapshotclass scripted")
    plugin.terminate()
    plugin.wait()
    shutil.rmtree(folder)
    print(f"a pod has its volume {took:.0f} s after the installation")


def objects(driver: str, manifests: Path) -> list[dict[str, Any]]:
    """The objects of a controller. In the containers of sidecars, only the image is another one."""
    if (manifests / "Chart.yaml").exists():
        text = cluster.helm(
            "template", "chart", manifests, "--namespace=kube-system", "--api-versions=snapshot.storage.k8s.io/v1"
        )
    else:
        text = kubectl(f"kustomize {manifests}")
    found = []
    for item in parse(text):
        spec = item.get("spec", {}).get("template", {}).get("spec", {})
        containers = spec.get("containers", [])
        names = {image_name(container) for container in containers}
        if item["kind"] in LEFT_OUT or (containers and not OURS & names):
            continue
        for container in containers:
            if image_name(container) in OURS:
                container["image"] = f"{image_name(container)}:ours"
        drivers = [container for container in containers if not container["image"].endswith(":ours")]
        for container in drivers[1:]:
            containers.remove(container)
        for container in drivers[:1]:
            mounts = [{"name": "socket-dir", "mountPath": "/csi"}, {"name": "cloud", "mountPath": "/cloud"}]
            # All replicas have the same volumes.
            spec["volumes"].append({"name": "cloud", "hostPath": {"path": str(cluster.KUBELET / "plugins" / driver)}})
            variables = [{"name": "DRIVER", "value": driver}]
            container.clear()
            container |= {"name": "driver", "image": "scripted-driver:test", "volumeMounts": mounts, "env": variables}
        found.append(item)
    return found


def image_name(container: dict[str, Any]) -> str:
    """Such as `csi-provisioner`."""
    return re.sub(r"[:@].*", "", container["image"].split("/")[-1])


def parse(text: str) -> list[dict[str, Any]]:
    """Reads YAML with kubectl, because Python cannot."""
    documents = kubectl("create --dry-run=client --validate=false --output=json -f -", input=text)
    decoder, found, start = json.JSONDecoder(), [], 0
    while start < len(documents):
        item, end = decoder.raw_decode(documents, start)
        found += item["items"] if item["kind"] == "List" else [item]
        start = end + len(documents[end:]) - len(documents[end:].lstrip())
    return found
