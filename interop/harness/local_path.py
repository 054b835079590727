"""local-path-provisioner, the default storage of k3s and kind."""

from harness import cluster
from harness.cluster import api, expect

MODULE = "github.com/rancher/local-path-provisioner"
# As csi-driver-loop has them. With the defaults, 20 claims would measure its limit of 5 requests a second.
FLAGS = ["--worker-threads=100", "--kube-client-qps=100000", "--kube-client-burst=100000"]
# The parameters of a StorageClass that names each directory after its PVC
BY_NAME = {"pathPattern": "{{ .PVC.Namespace }}/{{ .PVC.Name }}/"}


def add_local_path_class(name: str, parameters: dict[str, str], policy: str = "Delete") -> None:
    fields = {"provisioner": "rancher.io/local-path", "volumeBindingMode": "WaitForFirstConsumer"}
    fields["reclaimPolicy"] = policy
    api("/apis/storage.k8s.io/v1/storageclasses", {"metadata": {"name": name}, "parameters": parameters} | fields)


def local_path_manifest() -> str:
    manifest = (cluster.module(MODULE) / "deploy/local-path-storage.yaml").read_text()
    item = "\n            - "
    command = f"{item}--debug{item}start"
    expect(command in manifest, "the manifest of local-path-provisioner has another command")
    manifest = manifest.replace(command, "".join(item + word for word in ("start", *FLAGS)))
    return manifest.replace("/opt/local-path-provisioner", str(cluster.LOCAL_PATH))
