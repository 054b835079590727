"""Drivers whose answers a test sets, with our controllers or with the sidecars of Kubernetes."""

import itertools
import subprocess
from pathlib import Path

from harness import cluster
from harness.cluster import api, kubectl, until
from harness.objects import VOLUMES, is_registered
from harness.processes import BUILT

NAME = "scripted.example.org"
DIR = cluster.WORK / "scripted"
SOCKET = cluster.KUBELET / "plugins/scripted/csi.sock"
ADDRESS, KUBECONFIG = f"--csi-address={SOCKET}", f"--kubeconfig={cluster.WORK}/admin.kubeconfig"
CLASS = """\
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: scripted}
provisioner: scripted.example.org
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
"""
DRIVER = """\
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: scripted.example.org}
spec: {attachRequired: false}
---
"""
# gRPC codes
INVALID_ARGUMENT, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, INTERNAL = 3, 4, 8, 13
# With the options that tests need
SIDECARS = {
    "provisioner": ["--strict-topology"],
    "attacher": ["--reconcile-sync=2s"],
    "resizer": [],
    "snapshotter": [],
}
# Our controllers have no limit on requests. With that of the sidecars, they would wait most of the time.
UNLIMITED = ["--kube-api-qps=100000", "--kube-api-burst=100000"]


class Driver:
    """The driver, with our controllers in its process or with the provisioner of Kubernetes beside it."""

    manifest = DRIVER + CLASS

    def __init__(self, ours: bool) -> None:
        self.ours = ours
        self.processes: list[subprocess.Popen[str]] = []
        (DIR / "answers").mkdir(parents=True, exist_ok=True)
        (DIR / "calls").unlink(missing_ok=True)
        kubectl("apply -f -", input=self.manifest)

    def start(self) -> None:
        if self.ours:
            self.run_driver("--controllers=provisioner", KUBECONFIG, f"--state-dir={DIR}")
            return
        self.run_driver()
        node = ["env", f"NODE_NAME={cluster.NODE}"]
        options = ["--node-deployment", "--strict-topology", "--immediate-topology=false"]
        self.run(*node, BUILT / "csi-provisioner", ADDRESS, KUBECONFIG, *options)

    def run_driver(self, *options: str) -> None:
        SOCKET.parent.mkdir(exist_ok=True)
        command = [
            BUILT / "scripted-driver",
            f"--dir={DIR}",
            f"--endpoint=unix://{SOCKET}",
            f"--node-id={cluster.NODE}",
        ]
        self.run(*command, "--register", f"--plugin-registration-path={cluster.KUBELET}/plugins_registry", *options)

    def run(self, *command: str | Path) -> None:
        self.processes.append(cluster.run(*command, log="scripted"))

    def kill(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
        self.processes.clear()

    def stop(self) -> None:
        """Also takes the driver out of the CSINode. Before that, the kubelet needs it to release the volumes."""
        volumes = "pods/*/volumes/kubernetes.io~csi/*"
        until("the kubelet releases all volumes", lambda: not list(cluster.KUBELET.glob(volumes)), 60)
        for process in self.processes:
            process.terminate()
            process.wait()
        self.processes.clear()
        # It looks once a second. The next driver has the same name.
        until("the kubelet forgets the driver", lambda: not is_registered(NAME), 30)
        kubectl("delete -f -", input=self.manifest)

    def fail(self, code: int, call: str = "CreateVolume") -> None:
        """Lets a call do its work, and then answer with an error."""
        (DIR / "answers" / call).write_text(str(code))

    def work(self, call: str = "CreateVolume") -> None:
        (DIR / "answers" / call).unlink(missing_ok=True)

    def calls(self) -> list[str]:
        return (DIR / "calls").read_text().split() if (DIR / "calls").exists() else []

    def volumes(self) -> list[str]:
        return [volume.name for volume in (DIR / "volumes").iterdir()]

    def forget(self, claim: str) -> None:
        """Deletes a claim, and waits until nothing is left of it."""
        kubectl(f"delete pod,pvc {claim} --ignore-not-found --timeout=60s")
        until("the volume is deleted", lambda: not self.volumes() and not api(VOLUMES)["items"], 30)


class NetworkDriver(Driver):
    """With `csi-identity agent` beside it, or with the sidecars of Kubernetes."""

    manifest = DRIVER.replace("attachRequired: false", "attachRequired: true") + CLASS
    options = SIDECARS
    election: tuple[str, ...] = ("--leader-election",)

    def start(self) -> None:
        self.run_driver("--network")
        until("the kubelet knows the driver", lambda: is_registered(NAME), 30)
        self.start_controllers()

    def start_controllers(self, *command: str) -> None:
        if self.ours:
            agent = [BUILT / "csi-identity", "agent", f"--endpoint=unix://{SOCKET}", KUBECONFIG, *self.election]
            self.run(*command, *agent, f"--controllers={','.join(SIDECARS)}", *itertools.chain(*self.options.values()))
            return
        for name, options in self.options.items():
            self.run(*command, BUILT / f"csi-{name}", ADDRESS, KUBECONFIG, *self.election, *UNLIMITED, *options)


class GoDriver(NetworkDriver):
    """The mock driver of csi-test, with which Kubernetes tests itself."""

    def run_driver(self, *options: str) -> None:
        SOCKET.parent.mkdir(exist_ok=True)
        self.run(
            "env", f"CSI_ENDPOINT={SOCKET}", BUILT / "mock-driver", "--name=scripted.example.org", "--attach-limit=10"
        )
        paths = [
            f"--kubelet-registration-path={SOCKET}",
            f"--plugin-registration-path={cluster.KUBELET}/plugins_registry",
        ]
        self.run(BUILT / "csi-identity", "agent", f"--endpoint=unix://{SOCKET}", *paths)

    def volumes(self) -> list[str]:
        """Its volumes are only in its memory."""
        return []
