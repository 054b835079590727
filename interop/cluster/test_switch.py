"""The commands of docs/switch.md, on a chart with the upstream controllers."""

import os
import subprocess
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import pytest

from harness import build, cluster, leftovers, scripted
from harness.cluster import WORK, api, kubectl, until
from harness.objects import CLAIMS, EVENTS, VOLUMES, is_registered
from harness.pages import ROOT, blocks
from harness.processes import BUILT
from harness.workloads import count, create, execute, wait_until_ready

pytestmark = pytest.mark.usefixtures("no_driver")

CHART = Path(__file__).with_name("chart")
IMAGE = "example.org/csi-identity:1"
UPSTREAM = ["driver", "livenessprobe", "attacher", "provisioner", "resizer", "snapshotter"]
# The file stays open, so that it does not come back when the test deletes it.
WRITE = "i=0; while true; do i=$((i + 1)); echo $i; sleep 0.1; done > /data/count"


@pytest.mark.parametrize(("helm", "has_leases"), [(3, False), (4, True)])
def test_switch_and_rollback(helm, has_leases, afterwards):
    user = User(helm)
    install(user, has_leases, afterwards)
    create("writer", "scripted", "1Gi", WRITE)
    wait_until_ready("writer")
    [node_pod], old_roles = pods("node"), roles()

    user.follow("verify --manifests")
    preview = user.follow(">/dev/null")
    stays = "stays: node pods change only with --nodes"
    assert stays in preview and ("without Leases" in preview) != has_leases
    with new_claims():
        # Helm 3 shows the messages of a post-renderer only after an error.
        assert stays in user.follow("helm upgrade") or helm == 3
        expect_controller(["driver", "csi-identity"], "switched")
        assert len(api("/apis/coordination.k8s.io/v1/namespaces/storage/leases")["items"]) == 4 * has_leases
        assert roles() > old_roles
        log = kubectl("logs --namespace=storage deployment/controller csi-identity").splitlines()
        # Group snapshots are optional, and the chart does not allow them.
        assert not [line for line in log if "forbidden" in line and "groupsnapshot" not in line]
        user.follow("csi-identity status")
        user.follow("helm rollback")
        expect_controller(UPSTREAM, "restored")

    until("all PVCs are bound", lambda: {it["status"]["phase"] for it in api(CLAIMS)["items"]} == {"Bound"}, 60)
    claims, twice = len(api(CLAIMS)["items"]), provisioned_twice()
    print(f"\n{claims} PVCs, of which {twice} were provisioned by two controllers")
    # A leader that is stopped may leave one PVC unfinished.
    assert twice <= 2 or not has_leases
    assert claims == len(api(VOLUMES)["items"]) == len(list(scripted.DIR.glob("volumes/*")))
    assert roles() == old_roles
    assert [pod["metadata"]["uid"] for pod in pods("node")] == [node_pod["metadata"]["uid"]]
    assert "Unpublish" not in (scripted.DIR / "calls").read_text()
    written = count("writer")
    until("the pod still writes", lambda: count("writer") > written)
    execute("writer", "rm /data/count")


@pytest.mark.parametrize("helm", [3, 4])
def test_configuration_and_node_pods(helm, afterwards):
    user = User(helm)
    install(user, False, afterwards)
    file = WORK / "config.yaml"
    flags = f"--post-renderer-args --nodes --post-renderer-args --config={file}"
    file.write_text("checks: [{name: array, tpc: x}]")
    assert "tpc" in user.follow(">/dev/null", f"--config={file}", fails=True)
    assert "tpc" in user.follow("helm upgrade", flags, fails=True)

    file.write_text("publish_identity: true\nchecks: [{name: archive, path: /none, on_failure: degraded}]")
    assert "FUSE" in user.follow(">/dev/null", "--nodes")
    user.follow("helm upgrade", flags)
    # This needs a binding for the service account of the nodes, whose namespace no object shows.
    until("the node publishes its check", lambda: "archive: /none" in kubectl("get csinodes --output=json"), 90)
    user.follow("helm rollback")
    assert "csi-identity" not in kubectl("get configmaps --namespace=storage")


class User:
    """Has a shell with one version of Helm, and with the variables of the page."""

    def __init__(self, helm, chart=CHART, version="1.0.0"):
        self.environment = {
            "PATH": f"{build.helms()[helm]}:{BUILT}:{os.environ['PATH']}",
            "HOME": f"{WORK}/helm-{helm}",
            "KUBECONFIG": f"{WORK}/admin.kubeconfig",
            "RELEASE": "acme",
            "NAMESPACE": "storage",
            "CHART": str(chart),
            "VERSION": version,
            "IMAGE": IMAGE,
        }
        if helm == 4 and "csi-identity" not in self.run("helm plugin list"):
            self.follow("helm plugin install")

    def follow(self, words, flags="", fails=False):
        """Runs the block of the page that has these words."""
        [block] = [block for block in blocks(ROOT / "docs/switch.md", "bash") if words in block]
        return self.run(f"{block.strip()} {flags}", fails)

    def run(self, script, fails=False):
        """Returns all that the user sees."""
        command = ["bash", "-eo", "pipefail", "-c", f'kubectl() {{ kubernetes kubectl "$@"; }}\n{script}']
        ended = subprocess.run(
            command, env=self.environment, cwd=ROOT / "deploy", capture_output=True, text=True, check=False
        )
        assert bool(ended.returncode) == fails, ended.stdout + ended.stderr
        return ended.stdout + ended.stderr


def install(user, has_leases, afterwards):
    cluster.import_images(user.run("helm template $CHART"))
    cluster.import_image(IMAGE)
    user.run(f"helm install $RELEASE $CHART -n $NAMESPACE --create-namespace --set leaderElection={has_leases}")
    afterwards.callback(uninstall, user)
    until("the driver is registered", lambda: is_registered(scripted.NAME), 60)


def uninstall(user):
    leftovers.delete_workloads()
    leftovers.nothing_is_left()
    assert not [*scripted.DIR.glob("volumes/*"), *scripted.DIR.glob("attached/*")]
    user.run("helm uninstall $RELEASE -n $NAMESPACE")
    until("the pods are gone", lambda: not pods("node") + pods("controller"), 60)
    kubectl("delete leases --all --namespace=storage")


def expect_controller(containers, claim):
    """Waits until only a pod with these containers is left, which then provisions and attaches a volume."""

    def found():
        return [sorted(it["name"] for it in pod["spec"]["containers"]) for pod in pods("controller")]

    until(f"only {containers} run", lambda: found() == [sorted(containers)], 90)
    create(claim, "scripted", "1Gi")
    wait_until_ready(claim, seconds=90)
    assert {it["restartCount"] for it in pods("controller")[0]["status"]["containerStatuses"]} == {0}


@contextmanager
def new_claims():
    """Creates a PVC each second."""
    done = Event()
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "scripted"}
    spec["resources"] = {"requests": {"storage": "1Gi"}}

    def keep_creating():
        while not done.wait(1):
            api(CLAIMS, {"metadata": {"generateName": "new-"}, "spec": spec})

    with ThreadPoolExecutor() as pool:
        creating = pool.submit(keep_creating)
        try:
            yield
        finally:
            done.set()
        creating.result()


def provisioned_twice():
    reporters = defaultdict(set)
    for event in api(EVENTS)["items"]:
        if event["reason"] == "Provisioning":
            reporters[event["regarding"]["uid"]].add(event["deprecatedSource"]["component"])
    assert len(set().union(*reporters.values())) == 3, "each of the three pods has provisioned"
    return sum(len(names) > 1 for names in reporters.values())


def pods(app):
    return api(f"/api/v1/namespaces/storage/pods?labelSelector=app={app}")["items"]


def roles():
    return set(kubectl("get clusterroles,clusterrolebindings --output=name").split())
