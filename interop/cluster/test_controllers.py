"""Our controllers with the arguments and RBAC permissions that public drivers give to the upstream sidecars."""

import shutil
import time
from pathlib import Path

import pytest

from harness import cluster
from harness.cluster import kubectl, until
from harness.objects import attachments, get, is_registered, volume_of
from harness.processes import BUILT, INTEROP
from harness.scripted import SIDECARS
from harness.workloads import create, wait_for_snapshot, wait_until_ready

pytestmark = pytest.mark.usefixtures("add_ons")

# The file in manifests/ for each driver. The drivers need their clouds, so the scripted driver takes their place.
DRIVERS = {
    "ebs.csi.aws.com": "controller-ebs.yaml",
    "disk.csi.azure.com": "controller-azure.yaml",
    "pd.csi.storage.gke.io": "controller-gce.yaml",
}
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
        cluster.import_image(f"{name}:ours")
    start = (
        "exec scripted-driver --network --dir /cloud --node-id controller --endpoint unix:///csi/csi.sock --name $DRIVER"
    )
    cluster.import_image("scripted-driver:test", ["busybox", "scripted-driver"], ["sh", "-c", start])


@pytest.mark.parametrize("driver", DRIVERS)
def test_in_place_of_the_sidecars_of_another_controller(driver):
    """Creates, attaches, expands, copies and deletes a volume with the manifests of a driver."""
    folder = cluster.KUBELET / "plugins" / driver
    # The manifest for nodes may have been here.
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
    installed = (INTEROP / "cluster/manifests" / DRIVERS[driver]).read_text()
    kubectl("apply -f -", input=installed)

    began = time.monotonic()
    kubectl("apply -f -", input=CLASSES.format(driver=driver))
    create("cloud", "scripted", "1Gi")
    wait_until_ready("cloud", seconds=120)
    took = time.monotonic() - began
    wait_for_snapshot("scripted")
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
