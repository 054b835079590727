"""The identity on the CSINode, the startup taint and `csi-identity status`, with a driver in Go and csi-driver-loop."""

import json
import os
import re
import signal
import tempfile
import time
import urllib.request
from datetime import datetime
from pathlib import Path

import pytest

from harness import cluster, loop
from harness.cluster import NODE, Json, api, kubectl, until
from harness.leftovers import nothing_is_left
from harness.objects import PODS, capacities, get, is_registered
from harness.processes import BUILT, agent, resident_bytes_of
from harness.status import annotation, grant_rights, log_in, status, wait_for_report, wait_for_state
from harness.workloads import create, wait_until_ready

pytestmark = pytest.mark.usefixtures("add_ons", "viewer")

MANIFEST = Path(__file__).with_name("identity.yaml")
BINDINGS = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"
TAINT = "acme.io/not-ready"
IDLE_SECONDS = 12


class GoDriver:
    # `short` names its DaemonSet, StorageClass and ClusterRoleBinding. `program` publishes its identity.
    name, short, program = "disk.acme.io", "disk", "csi-identity"
    reason = "array 192.0.2.10 does not answer"
    folder = cluster.KUBELET / "plugins/disk.acme.io"

    def start(self) -> None:
        cluster.import_images(MANIFEST.read_text())
        kubectl(f"apply -f {MANIFEST}")

    def stop(self) -> None:
        kubectl("delete daemonset disk --namespace=kube-system --ignore-not-found")

    def update(self, old: str, new: str) -> None:
        kubectl(f"set env daemonset/disk --namespace=kube-system --containers=driver VERSION={new}")

    def fail(self) -> None:
        (self.folder / "outage").write_text(self.reason)

    def recover(self) -> None:
        (self.folder / "outage").unlink()


class LoopDriver:
    name, short, program = "loop.csi.internal", "loop", "csi-driver-loop"
    reason = "/dev/loop-control"
    # In the cluster's own copy of /dev
    device = cluster.WORK / "dev/loop-control"

    def start(self) -> None:
        self.upgrade(f"startupTaint={TAINT}")

    def stop(self) -> None:
        self.upgrade("nodeSelector.absent=label")

    def update(self, old: str, new: str) -> None:
        """Changes the version in a copy of the program, which saves a second build."""
        image = f"docker.io/library/csi-driver-loop:{new}"
        with tempfile.TemporaryDirectory(dir=cluster.WORK) as folder:
            copy = Path(folder, self.program)
            copy.write_bytes((BUILT / self.program).read_bytes().replace(old.encode(), new.encode()))
            copy.chmod(0o755)
            cluster.import_image(image, built=Path(folder))
        self.upgrade(f"images.driver={image}")

    def fail(self) -> None:
        self.device.rename(self.device.with_name("away"))

    def recover(self) -> None:
        self.device.with_name("away").rename(self.device)

    def upgrade(self, value: str) -> None:
        values = f"--set=keepFree=0,allowUnsafeFilesystem=true,{value}"
        cluster.helm("upgrade", "loop", loop.CHART, "--namespace=kube-system", values)


Driver = GoDriver | LoopDriver
GO, LOOP = DRIVERS = GoDriver(), LoopDriver()


@pytest.fixture
def go_driver(viewer, afterwards):
    """Afterwards it is stopped, and its annotation has to go."""
    GO.start()
    afterwards.callback(kubectl, f"delete --ignore-not-found -f {MANIFEST}")
    afterwards.callback(stop, GO)
    wait_for_state(GO.name, "ready")
    return GO


@pytest.fixture(params=["loop", "go"])
def driver(request, loop_driver, viewer):
    if request.param == "go":
        return request.getfixturevalue("go_driver")
    wait_for_state(LOOP.name, "ready")
    return LOOP


def test_status_with_few_rights(loop_driver):
    """Readiness is unknown without nodes and pods, and known with the documented role."""
    log_in("newcomer")
    assert status().returncode == 2, "status needs some rights"
    kubectl("create clusterrole csinodes --verb=list --resource=csinodes")
    kubectl("create clusterrolebinding csinodes --clusterrole=csinodes --serviceaccount=default:newcomer")
    until("status shows what it may", lambda: "unconfirmed" in status().stdout)
    grant_rights("newcomer")
    kubectl("delete clusterrole,clusterrolebinding csinodes")
    wait_for_state(LOOP.name, "ready")
    assert "Unknown" not in status().stdout, status().stdout


def test_first_pod_comes_after_the_registration(driver):
    stop(driver)
    kubectl(f"taint node {NODE} {TAINT}:NoSchedule other:PreferNoSchedule")
    kubectl("run first --image=busybox --image-pull-policy=Never --command -- sleep infinity")
    until("the scheduler refuses the pod", lambda: "untolerated" in json.dumps(api(f"{PODS}/first")))
    driver.start()
    until("the driver is registered", lambda: is_registered(driver.name), 60)
    until("the pod gets the node", lambda: "nodeName" in api(f"{PODS}/first")["spec"], 30)
    events = re.findall("driver registered|startup taint removed", log(driver))
    assert events[:2] == ["driver registered", "startup taint removed"], log(driver)
    # This fails if the other taint is gone too.
    kubectl(f"taint node {NODE} other-")
    kubectl("delete pod first --force")
    # It must not remove the taint of later tests.
    loop.upgrade()


def test_startup_taint_stays_until_the_driver_is_ready(afterwards):
    def taints():
        return [taint["key"] for taint in api(f"/api/v1/nodes/{NODE}")["spec"].get("taints", [])]

    kubectl(f"taint node {NODE} {TAINT}:NoSchedule other:PreferNoSchedule")
    GO.folder.mkdir(parents=True)
    GO.fail()
    GO.start()
    afterwards.callback(kubectl, f"delete --ignore-not-found -f {MANIFEST}")
    afterwards.callback(stop, GO)
    until("the Probe fails", lambda: "readiness: broken" in annotation(GO.name), 60)
    wait_for_state(GO.name, "not_ready")
    assert status(GO.name).returncode == 1
    assert sorted(taints()) == [TAINT, "other"]

    GO.recover()
    until("only the startup taint is removed", lambda: taints() == ["other"], 60)
    wait_for_state(GO.name, "ready")
    assert ": registered" in annotation(GO.name)
    until("all is well", lambda: status(GO.name).returncode == 0, 30)
    assert re.search(r"Versions: +1\.2\.3\n", status(GO.name).stdout)
    kubectl(f"taint node {NODE} other-")


def test_status_shows_an_update(driver):
    old = wait_for_state(driver.name, "ready")["identity"]["version"]
    new = "9" + old[1:]
    driver.update(old, new)
    wait_for_report(driver.name, "the new version is ready", lambda it: it["versions"] == {new: 1} and it["ready"] == 1)
    assert f"version: {new}\n" in kubectl("describe csinode"), kubectl("describe csinode")
    loop.upgrade()


def test_driver_loses_its_backend(driver):
    """The claim has the reason, and its pod runs afterwards."""
    driver.fail()
    node = wait_for_state(driver.name, "not_ready")
    # The annotation has whole seconds, so this is up to a second too much.
    delay = time.time() - datetime.fromisoformat(node["identity"]["readiness"]["since"]).timestamp()
    assert driver.reason in node["reason"] and delay <= 5, f"after {delay:.1f} s: {node}"
    create("waiting", driver.short, "50Mi")
    if driver is LOOP:
        until("the scheduler avoids the node", lambda: "free storage" in json.dumps(api(f"{PODS}/waiting")))
        # As if the scheduler had chosen just before the outage
        kubectl(f"annotate pvc waiting volume.kubernetes.io/selected-node={NODE}")
    wait_for_report(driver.name, "the claim says why it waits", lambda it: driver.reason in json.dumps(it["claims"]))
    assert get("waiting")["status"]["phase"] == "Pending" and status().returncode == 1, status().stdout
    with (cluster.LOGS / "status").open("a") as file:
        print(
            status().stdout, status(driver.name).stdout, kubectl("describe csinode"), log(driver), sep="\n", file=file
        )
    driver.recover()
    wait_until_ready("waiting")
    wait_for_report(driver.name, "all is well", lambda it: it["ready"] == 1 and not it["problems"])
    kubectl("delete pod,pvc waiting --timeout=60s")
    nothing_is_left()
    print(f"shown within {delay:.1f} s of the Probe")


def test_driver_is_killed_and_loses_its_rights(driver):
    """Without rights, the next process cannot replace the annotation that the killed one has left."""
    binding = api(f"{BINDINGS}/{driver.short}")
    del binding["metadata"]["resourceVersion"]
    api(f"{BINDINGS}/{driver.short}", method="DELETE")
    # The annotation and the pod have whole seconds, so `status` cannot see a kill in the second of the last write.
    time.sleep(2)
    os.kill(process_of(driver), signal.SIGKILL)
    began = time.monotonic()
    wait_for_state(driver.name, "stale")
    delay = time.monotonic() - began

    def has_restarted(report: Json) -> bool:
        assert report["ready"] == 0 and "readiness: ready" in annotation(driver.name), report
        return "was restarted" in json.dumps(report["problems"]) and "driver registered" in log(driver)

    wait_for_report(driver.name, "the next process registers without rights", has_restarted)
    api(BINDINGS, binding)
    wait_for_state(driver.name, "ready")
    assert log(driver).count("cannot publish the identity") == 1, log(driver)
    print(f"stale after {delay:.1f} s")


def test_node_is_created_again(loop_driver, go_driver):
    """Both identities come back, and the taint is removed after the new registration."""
    cluster.stop_part("kubelet")
    kubectl(f"delete node,csinode {NODE} --ignore-not-found")
    api("/api/v1/nodes", {"metadata": {"name": NODE}, "spec": {"taints": [{"key": TAINT, "effect": "NoSchedule"}]}})

    def is_tainted() -> bool:
        return any(it["key"] == TAINT for it in api(f"/api/v1/nodes/{NODE}")["spec"].get("taints", []))

    time.sleep(1.5)
    assert is_tainted(), "the taint was removed before the new registration"
    cluster.start_part("kubelet")
    for driver in DRIVERS:
        wait_for_state(driver.name, "ready")
    until("the taint is removed", lambda: not is_tainted())


def test_healthy_node_is_idle(loop_driver, go_driver):
    def writes() -> int:
        """Also those that change nothing. The kubelet writes only the status of its Node."""
        pattern = r'^apiserver_request_total{.*resource="(?:csi)?nodes".*subresource="",verb="P.* (\d+)$'
        return sum(map(int, re.findall(pattern, kubectl("get --raw=/metrics"), re.MULTILINE)))

    wait_for_state(LOOP.name, "ready")
    before = writes()
    time.sleep(IDLE_SECONDS)
    assert 0 < before == writes(), f"{before} writes, then {writes()}"


def test_pod_that_comes_before_its_driver(loop_driver):
    """Without a volume limit in the CSINode, the scheduler would try again only after five minutes."""
    stop(LOOP)
    if cluster.version.is_before("1.37"):
        # These schedulers notice only the missing capacity, which is deleted a moment after the driver's pod.
        until("the capacity is deleted", lambda: not capacities(), 60)
    create("early", "loop", "16Mi")
    kubectl("wait --for=condition=PodScheduled=false pod/early --timeout=30s")
    loop.upgrade()
    wait_until_ready("early", seconds=30)
    kubectl("delete pod,pvc early --timeout=60s")


def test_memory_of_the_agent(go_driver):
    full = resident_bytes_of(process_of(GO), "RssAnon") / 1e6
    with (
        tempfile.TemporaryDirectory(dir=cluster.KUBELET) as registry,
        agent(BUILT / "csi-identity", GO.folder / "csi.sock", registry, "--http-endpoint=127.0.0.1:9808") as process,
    ):
        until("the registration socket", lambda: any(Path(registry).glob("*.sock")))
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open("http://127.0.0.1:9808/healthz").close()
        plain = resident_bytes_of(process.pid, "RssAnon") / 1e6
    result = f"RssAnon is {full:.1f} MB with identity, taint, gate and provisioner; {plain:.1f} MB without"
    assert full <= 4 and plain <= 2, f"{result}; expected at most 4 and 2"
    print(result)


def stop(driver: Driver) -> None:
    driver.stop()
    until("a clean stop removes the annotation", lambda: not annotation(driver.name), 30)
    until("the kubelet forgets the driver", lambda: not is_registered(driver.name), 30)


def log(driver: Driver) -> str:
    """Of the newest process that publishes."""
    files = cluster.LOGS.glob(f"pods/kube-system_{driver.short}-*/{'agent' if driver is GO else 'driver'}/*.log")
    return max(files, key=lambda file: file.stat().st_mtime).read_text()


def process_of(driver: Driver) -> int:
    processes = cluster.processes(driver.program)
    return next(it for it in processes if b"--publish-identity" in Path(f"/proc/{it}/cmdline").read_bytes())
