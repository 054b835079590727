"""The identity on the CSINode, the startup taint and `csi-identity status`, with a driver in Go and csi-driver-loop."""

import json
import os
import re
import signal
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import cluster
from cluster import NODE, api, kubectl
from objects import get
from processes import BUILT, INTEROP, Failure, agent, resident_bytes_of, wait_for
from registration import is_registered
from volumes import CHART, OPTIONS, PODS, create, expect, nothing_is_left, wait_until_ready

Json = dict[str, Any]

MANIFEST = Path(__file__).with_suffix(".yaml")
CSINODE = f"/apis/storage.k8s.io/v1/csinodes/{NODE}"
BINDINGS = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"
PREFIX, TAINT = "csi-identity.github.io/", "acme.io/not-ready"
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
        cluster.helm("upgrade", "loop", CHART, "--namespace=kube-system", f"--set=keepFree=0,{value}")


Driver = GoDriver | LoopDriver
GO, LOOP = DRIVERS = GoDriver(), LoopDriver()


def steps() -> dict[str, Callable[[], str]]:
    """They need csi-driver-loop, and leave it as it was."""
    found: dict[str, Callable[[], str]] = {"status with few rights": grant_rights}
    # Each driver has to be the only one that removes the taint.
    for driver in (LOOP, GO):
        found |= {
            f"{driver.name} starts on a tainted node": partial(start_on_tainted_node, driver),
            f"{driver.name} is updated": partial(update, driver),
            f"{driver.name} loses its backend": partial(lose_backend, driver),
            f"{driver.name} is killed and loses its rights": partial(kill, driver),
        }
    return found | {
        "a healthy node is idle": stay_idle,
        "memory of the agent": measure_memory,
        "the Node is created again": recreate_node,
        "the driver in Go is stopped": clean_up,
        "a pod comes before csi-driver-loop": schedule_after_registration,
    }


def grant_rights() -> str:
    """From here on, `status` has only the rights that its page names."""
    kubectl("create serviceaccount viewer")
    token = kubectl("create token viewer --duration=24h")
    (cluster.WORK / "viewer.kubeconfig").write_text(cluster.KUBECONFIG.format(address=cluster.ADDRESS, user=token))
    expect(status().returncode == 2, "status needs some rights")
    kubectl("create clusterrole csinodes --verb=list --resource=csinodes")
    kubectl("create clusterrolebinding csinodes --clusterrole=csinodes --serviceaccount=default:viewer")
    wait_for("status shows what it may", lambda: "unconfirmed" in status().stdout)
    blocks = re.findall("```yaml\n(.*?)```", (INTEROP.parent / "docs/status.md").read_text(), re.DOTALL)
    kubectl("apply -f -", input="---\n".join(block for block in blocks if "kind: ClusterRole" in block))
    kubectl("create clusterrolebinding viewer --clusterrole=csi-identity-status --serviceaccount=default:viewer")
    kubectl("delete clusterrole,clusterrolebinding csinodes")
    wait_for_state(LOOP, "ready")
    expect("Unknown" not in status().stdout, status().stdout)
    return "readiness is unknown without nodes and pods, and known with the documented role"


def start_on_tainted_node(driver: Driver) -> str:
    stop(driver)
    kubectl(f"taint node {NODE} {TAINT}:NoSchedule other:PreferNoSchedule")
    kubectl("run first --image=busybox --image-pull-policy=Never --command -- sleep infinity")
    wait_for("the scheduler refuses the pod", lambda: "untolerated" in json.dumps(api(f"{PODS}/first")))
    driver.start()
    wait_for("the driver is registered", lambda: is_registered(driver.name), 60)
    wait_for("the pod gets the node", lambda: "nodeName" in api(f"{PODS}/first")["spec"], 30)
    events = re.findall("plugin registered|startup taint removed", log(driver))
    expect(events[:2] == ["plugin registered", "startup taint removed"], log(driver))
    # This fails if the other taint is gone too.
    kubectl(f"taint node {NODE} other-")
    kubectl("delete pod first --force")
    return "the first pod comes after the registration"


def update(driver: Driver) -> str:
    old = wait_for_state(driver, "ready")["identity"]["version"]
    new = "9" + old[1:]
    driver.update(old, new)
    wait_for_report(driver, "the new version is ready", lambda it: it["versions"] == {new: 1} and it["ready"] == 1)
    expect(f"version: {new}\n" in kubectl("describe csinode"), kubectl("describe csinode"))
    return f"status shows {old}, then {new}"


def lose_backend(driver: Driver) -> str:
    driver.fail()
    node = wait_for_state(driver, "not_ready")
    # The annotation has whole seconds, so this is up to a second too much.
    delay = time.time() - datetime.fromisoformat(node["identity"]["readiness"]["since"]).timestamp()
    expect(driver.reason in node["reason"] and delay <= 5, f"after {delay:.1f} s: {node}")
    create("waiting", driver.short, "50Mi")
    if driver is LOOP:
        wait_for("the scheduler avoids the node", lambda: "free storage" in json.dumps(api(f"{PODS}/waiting")))
        # As if the scheduler had chosen just before the outage
        kubectl(f"annotate pvc waiting volume.kubernetes.io/selected-node={NODE}")
    wait_for_report(driver, "the claim says why it waits", lambda it: driver.reason in json.dumps(it["claims"]))
    expect(get("waiting")["status"]["phase"] == "Pending" and status().returncode == 1, status().stdout)
    with (cluster.LOGS / "status").open("a") as file:
        print(
            status().stdout, status(driver.name).stdout, kubectl("describe csinode"), log(driver), sep="\n", file=file
        )
    driver.recover()
    wait_until_ready("waiting")
    wait_for_report(driver, "all is well", lambda it: it["ready"] == 1 and not it["problems"])
    kubectl("delete pod,pvc waiting --timeout=60s")
    nothing_is_left()
    return f"shown within {delay:.1f} s of the Probe; the claim has the reason, and its pod runs afterwards"


def kill(driver: Driver) -> str:
    """Without rights, the next process cannot replace the annotation that the killed one has left."""
    binding = api(f"{BINDINGS}/{driver.short}") | {"metadata": {"name": driver.short}}
    api(f"{BINDINGS}/{driver.short}", method="DELETE")
    os.kill(process_of(driver), signal.SIGKILL)
    began = time.monotonic()
    wait_for_state(driver, "stale")
    delay = time.monotonic() - began

    def has_restarted(report: Json) -> bool:
        expect(report["ready"] == 0 and "readiness: ready" in annotation(driver), report)
        return "was restarted" in json.dumps(report["problems"]) and "plugin registered" in log(driver)

    wait_for_report(driver, "the next process registers without rights", has_restarted)
    api(BINDINGS, binding)
    wait_for_state(driver, "ready")
    expect(log(driver).count("cannot publish the identity") == 1, log(driver))
    return f"stale after {delay:.1f} s and until the next process may write; that one registers, with one warning"


def recreate_node() -> str:
    cluster.stop_part("kubelet")
    kubectl(f"delete node,csinode {NODE} --ignore-not-found")
    api("/api/v1/nodes", {"metadata": {"name": NODE}, "spec": {"taints": [{"key": TAINT, "effect": "NoSchedule"}]}})

    def is_tainted() -> bool:
        return any(it["key"] == TAINT for it in api(f"/api/v1/nodes/{NODE}")["spec"].get("taints", []))

    time.sleep(1.5)
    expect(is_tainted(), "the taint was removed before the new registration")
    cluster.start_part("kubelet")
    for driver in DRIVERS:
        wait_for_state(driver, "ready")
    wait_for("the taint is removed", lambda: not is_tainted())
    return "both identities are back, and the taint is removed after the new registration"


def stay_idle() -> str:
    def writes() -> int:
        """Also those that change nothing. The kubelet writes only the status of its Node."""
        pattern = r'^apiserver_request_total{.*resource="(?:csi)?nodes".*subresource="",verb="P.* (\d+)$'
        return sum(map(int, re.findall(pattern, kubectl("get --raw=/metrics"), re.MULTILINE)))

    before = writes()
    time.sleep(IDLE_SECONDS)
    expect(0 < before == writes(), f"{before} writes, then {writes()}")
    return f"no write to Node or CSINode in {IDLE_SECONDS} s"


def schedule_after_registration() -> str:
    """Without a volume limit in the CSINode, the scheduler would try again only after five minutes."""
    stop(LOOP)
    create("early", "loop", "16Mi")
    kubectl("wait --for=condition=PodScheduled=false pod/early --timeout=30s")
    cluster.helm("upgrade", "loop", CHART, "--namespace=kube-system", *OPTIONS)
    wait_until_ready("early", seconds=30)
    kubectl("delete pod,pvc early --timeout=60s")
    return "it waits in the scheduler, and runs when the driver is back"


def measure_memory() -> str:
    full = resident_bytes_of(process_of(GO)) / 1e6
    with (
        tempfile.TemporaryDirectory(dir=cluster.KUBELET) as registry,
        agent(BUILT / "csi-identity", GO.folder / "csi.sock", registry, "--http-endpoint=127.0.0.1:9808") as process,
    ):
        wait_for("the registration socket", lambda: any(Path(registry).glob("*.sock")))
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open("http://127.0.0.1:9808/healthz").close()
        plain = resident_bytes_of(process.pid) / 1e6
    result = f"{full:.1f} MB with identity, taint, gate and provisioner; {plain:.1f} MB without"
    expect(full <= 12 and plain <= 8, f"{result}; expected at most 12 and 8")
    return result


def clean_up() -> str:
    stop(GO)
    kubectl(f"delete --ignore-not-found -f {MANIFEST}")
    cluster.helm("upgrade", "loop", CHART, "--namespace=kube-system", *OPTIONS)
    return "its annotation is gone"


def stop(driver: Driver) -> None:
    driver.stop()
    wait_for("a clean stop removes the annotation", lambda: not annotation(driver), 30)
    wait_for("the kubelet forgets the driver", lambda: not is_registered(driver.name), 30)


def status(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [BUILT / "csi-identity", "status", *arguments]
    environment = {"KUBECONFIG": f"{cluster.WORK}/viewer.kubeconfig"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def wait_for_report(driver: Driver, what: str, condition: Callable[[Json], bool], seconds: int = 60) -> Json:
    deadline = time.monotonic() + seconds
    while True:
        ended = status(driver.name, "--output=json")
        expect(ended.returncode < 2, ended.stderr)
        report = json.loads(ended.stdout)["drivers"][0]
        if condition(report):
            return report
        if time.monotonic() > deadline:
            raise Failure(f"{what}: not within {seconds} s\n{status(driver.name).stdout}")
        time.sleep(0.1)


def wait_for_state(driver: Driver, state: str) -> Json:
    """Returns what status says about the node."""
    return wait_for_report(driver, state, lambda it: [node["state"] for node in it["nodes"]] == [state])["nodes"][0]


def annotation(driver: Driver) -> str:
    return api(CSINODE)["metadata"].get("annotations", {}).get(PREFIX + driver.name, "")


def log(driver: Driver) -> str:
    """Of the newest process that publishes."""
    files = cluster.LOGS.glob(f"pods/kube-system_{driver.short}-*/{'agent' if driver is GO else 'driver'}/*.log")
    return max(files, key=lambda file: file.stat().st_mtime).read_text()


def process_of(driver: Driver) -> int:
    processes = cluster.processes(driver.program)
    return next(it for it in processes if b"--publish-identity" in Path(f"/proc/{it}/cmdline").read_bytes())
