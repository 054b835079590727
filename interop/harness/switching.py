"""A user who follows the pages about `switch`, with a chart that has the upstream controllers."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

from harness import build, cluster, leftovers, scripted
from harness.cluster import WORK, Json, api, expect, kubectl, until
from harness.objects import is_registered
from harness.pages import ROOT, blocks
from harness.processes import BUILT
from harness.workloads import create, wait_until_ready

CHART = ROOT / "interop/cluster/chart"
IMAGE = "example.org/csi-identity:1"
SIDECARS = ["livenessprobe", "attacher", "provisioner", "resizer", "snapshotter"]


class User:
    """Has a shell with one version of Helm, and with the variables of the pages."""

    def __init__(self, helm: int, shell: str = "bash") -> None:
        self.shell = shell
        self.environment = {
            "PATH": f"{build.helms()[helm]}:{kubectl_directory()}:{BUILT}:{os.environ['PATH']}",
            "HOME": f"{WORK}/helm-{helm}",
            "KUBECONFIG": f"{WORK}/admin.kubeconfig",
            "RELEASE": "acme",
            "NAMESPACE": "storage",
            "CHART": str(CHART),
            "VERSION": "1.0.0",
            "REVISION": "1",
            "IMAGE": IMAGE,
            "WORKLOAD": "Deployment/controller",
            "APP_NAMESPACE": "default",
            "APP_POD": "writer",
            "APP_DIR": "/data",
        }
        self.directory = ROOT / "deploy"
        if helm == 4 and "csi-identity" not in self.run("helm plugin list"):
            self.follow("helm plugin install")
        self.directory = WORK

    def follow(self, words: str, flags: str = "", fails: bool = False, page: str = "guides/switch") -> str:
        """Runs the first block of a page that has these words."""
        [block, *_] = [block for block in blocks(ROOT / f"docs/{page}.md", "bash") if words in block]
        return self.run(f"{block.strip()} {flags}", fails)

    def run(self, script: str, fails: bool = False) -> str:
        """Returns all that the user sees."""
        command = [self.shell, "-eo", "pipefail", "-c", script]
        ended = subprocess.run(
            command, env=self.environment, cwd=self.directory, capture_output=True, text=True, check=False
        )
        expect(bool(ended.returncode) == fails, ended.stdout + ended.stderr)
        return ended.stdout + ended.stderr

    def install(self, afterwards: ExitStack, values: str = "leaderElection=false") -> None:
        """Installs the chart with Helm, until the end of the test."""
        self.import_images()
        self.run(f"helm install $RELEASE $CHART -n $NAMESPACE --create-namespace --set {values}")
        afterwards.callback(self.uninstall, "helm uninstall $RELEASE -n $NAMESPACE")
        until("the driver is registered", lambda: is_registered(scripted.NAME), 60)

    def import_images(self) -> None:
        cluster.import_images(self.run("helm template $CHART"))
        cluster.import_image(IMAGE)

    def uninstall(self, command: str) -> None:
        leftovers.delete_workloads()
        leftovers.nothing_is_left()
        expect(not [*scripted.DIR.glob("volumes/*"), *scripted.DIR.glob("attached/*")], "the driver has leftovers")
        self.run(command)
        until("the pods are gone", lambda: not pods("node") + pods("controller"), 60)
        kubectl("delete leases --all --namespace=storage")
        # Without Helm, the user has to delete these.
        role = "csi-identity:storage:deployment:controller"
        kubectl(f"delete clusterrole,clusterrolebinding {role} --ignore-not-found")


def kubectl_directory() -> Path:
    """Returns a directory whose `kubectl` is the cluster's version."""
    file = WORK / "user-bin/kubectl"
    file.parent.mkdir(exist_ok=True)
    file.write_text(f'#!/bin/sh\nexec {" ".join(cluster.PLAIN_KUBECTL)} "$@"\n')
    file.chmod(0o755)
    return file.parent


def pods(app: str) -> list[Json]:
    return api(f"/api/v1/namespaces/storage/pods?labelSelector=app={app}")["items"]


def sidecars(pod_spec: Json, image: str = IMAGE) -> list[tuple[str, bool]]:
    """The name of each container next to the driver, and whether it has our image."""
    return [(container["name"], container["image"] == image) for container in pod_spec["containers"][1:]]


def expect_controllers(is_switched: bool, claim: str, image: str = IMAGE) -> None:
    """Waits until one controller pod with one set of sidecars is left, which then provisions and attaches a volume."""
    expected = [(name, is_switched) for name in SIDECARS]

    def is_settled() -> bool:
        found = [(sidecars(pod["spec"], image), pod["status"]["phase"]) for pod in pods("controller")]
        return found == [(expected, "Running")]

    until(f"only {expected} run", is_settled, 90)
    create(claim, "scripted", "1Gi")
    wait_until_ready(claim, seconds=90)
    restarts = {status["restartCount"] for status in pods("controller")[0]["status"]["containerStatuses"]}
    expect(restarts == {0}, "a container has restarted")
