"""The checks of docs/reference/switch.md, for a driver whose Probe always says ready and whose array goes down."""

import re
import socket
import time
from pathlib import Path

import pytest

from harness import cluster, deployment, leftovers, status
from harness.cluster import ADDRESS, NODE, WORK, api, kubectl, until
from harness.objects import attachments, get, is_registered, wait_for_event
from harness.pages import ROOT, blocks
from harness.processes import BUILT
from harness.workloads import create, wait_until_ready

pytestmark = pytest.mark.usefixtures("viewer")

PAGE = ROOT / "docs/reference/switch.md"
NAME = "csi.huawei.com"
LABEL = "topology.kubernetes.io/protocol.iscsi"
MANIFEST = Path(__file__).with_name("vendor.yaml").read_text()
# The two controllers of the array
PORTS = [8088, 8089]


@pytest.mark.parametrize("way", ["only_images", "images_and_configmap", "switch"])
def test_outage_of_the_array(way, afterwards):
    array = [open_port(port) for port in PORTS]
    afterwards.callback(lambda: [port.close() for port in array])
    kubectl(f"label node {NODE} {LABEL}={NAME}")
    afterwards.callback(kubectl, f"label node {NODE} {LABEL}-")
    install(way)
    afterwards.callback(uninstall)
    status.wait_for_state(NAME, "ready")
    create("running", "vendor", "1Gi")
    wait_until_ready("running")

    array.pop().close()
    start = time.monotonic()
    while time.monotonic() < start + 17:
        assert status.status(NAME).returncode == 0, "one controller of the array is enough"
    array.pop().close()
    start = time.monotonic()
    until("status names the check", lambda: f"array: cannot connect to {ADDRESS}" in status.status(NAME).stdout, 30)
    print(f"\nstatus names the check after {time.monotonic() - start:.1f} s\n{status.status(NAME).stdout}")
    assert status.status(NAME).returncode == 1
    # The containers check at different moments.
    time.sleep(6)
    create("new", "vendor", "1Gi")
    wait_for_event("new", "the driver is not ready: array: cannot connect")
    kubectl("delete pod running --timeout=60s")
    until("the volume is detached", lambda: not attachments(), 60)
    # After this time, a backoff would last 30 s more.
    time.sleep(max(0, start + 55 - time.monotonic()))
    assert get("new")["status"]["phase"] == "Pending" and is_registered(NAME)

    array.append(open_port(PORTS[1]))
    start = time.monotonic()
    until("the PVC is bound", lambda: get("new")["status"]["phase"] == "Bound", 10)
    print(f"the PVC is bound {time.monotonic() - start:.1f} s after the port has opened")
    wait_until_ready("new")
    status.wait_for_state(NAME, "ready")
    if way == "switch":
        change_the_configmap()
    pods = api("/api/v1/namespaces/huawei-csi/pods")["items"]
    assert {container["restartCount"] for pod in pods for container in pod["status"]["containerStatuses"]} == {0}


def test_registration_follows_the_label_of_the_node(afterwards):
    install("only_images")
    afterwards.callback(uninstall)
    log = "logs --namespace=huawei-csi daemonset/huawei-csi-node csi-node-driver-registrar"
    until("the kubelet refuses", lambda: re.search(f"is not allowed to modify labels.*{LABEL}", kubectl(log)), 30)
    assert not is_registered(NAME)
    kubectl(f"label node {NODE} {LABEL}={NAME}")
    afterwards.callback(kubectl, f"label node {NODE} {LABEL}-")
    # Also while the array is down
    until("the driver is registered", lambda: is_registered(NAME), 60)


def change_the_configmap():
    """An invalid file is reported, and a new check applies."""
    for text, expected in [
        ("checks: [{name: array, tpc: x}]", "config.yaml is invalid"),
        (config() + "  - {name: archive, path: /none, on_failure: degraded}\n", "archive: /none"),
    ]:
        api("/api/v1/namespaces/huawei-csi/configmaps/huawei-csi-node-csi-identity", config_map(text), "PUT")
        # The kubelet updates the volume once a minute, or when the pod changes.
        kubectl(f"annotate pod --all --namespace=huawei-csi --overwrite time={time.time()}")
        until(expected, lambda expected=expected: expected in status.status(NAME).stdout, 90)
        status.wait_for_state(NAME, "ready")


def install(way):
    manifest = switched_manifest() if way == "switch" else MANIFEST
    files = {"etc/csi-identity/config.yaml": config()} if way == "only_images" else {}
    for name in set(re.findall(r"image: .?vendor/(.*):1", manifest)):
        built = cluster.ours_as([name]) if name != "scripted-driver" else BUILT
        cluster.import_image(f"docker.io/vendor/{name}:1", built=built, files=files)
    kubectl("apply -f -", input=deployment.RBAC)
    # The fixture `viewer` has created it.
    kubectl("delete clusterrole csi-identity-publish")
    if way != "switch":
        follow("kubectl create clusterrole")
    kubectl("apply -f -", input=manifest)
    if way == "images_and_configmap":
        (WORK / "config.yaml").write_text(config())
        follow("kubectl -n huawei-csi create configmap")
    for workload in ("daemonset/huawei-csi-node", "deployment/huawei-csi-controller"):
        kubectl(f"rollout status {workload} --namespace=huawei-csi --timeout=120s")


def uninstall():
    leftovers.delete_workloads()
    leftovers.nothing_is_left()
    kubectl("delete daemonset,deployment --all --namespace=huawei-csi --cascade=foreground --timeout=60s")
    kubectl("delete -f - --ignore-not-found --timeout=60s", input=MANIFEST)
    kubectl("delete -f -", input=deployment.RBAC)
    kubectl("delete clusterrolebinding csi-identity-publish --ignore-not-found")
    kubectl(
        "delete clusterrole,clusterrolebinding csi-identity:huawei-csi:daemonset:huawei-csi-node --ignore-not-found"
    )


def switched_manifest():
    (WORK / "config.yaml").write_text(config())
    versions = "provisioner=v6.4.1,attacher=v4.13.1,resizer=v2.3.1,snapshotter=v8.7.1,livenessprobe=v2.19.0"
    flags = ["--image=vendor/csi-identity:1", "--nodes", "--config=config.yaml", f"--sidecar-version={versions}"]
    return cluster.output([BUILT / "csi-identity", "switch", *flags], input=MANIFEST, cwd=WORK)


def config():
    [text] = [block for block in blocks(PAGE, "yaml") if "publish_identity" in block]
    text = "gate_on_readiness: true\n" + text
    return text.replace("192.0.2.10:8088", f"{ADDRESS}:{PORTS[0]}").replace("192.0.2.11:8088", f"{ADDRESS}:{PORTS[1]}")


def config_map(text):
    return {"metadata": {"name": "huawei-csi-node-csi-identity"}, "data": {"config.yaml": text}}


def follow(first_words):
    """Runs the block of the page that begins with these words."""
    [block] = [block for block in blocks(PAGE, "console") if block.startswith(f"$ {first_words}")]
    function = f'kubectl() {{ {" ".join(map(str, cluster.KUBECTL))} "$@"; }}\n'
    cluster.output(["bash", "-ec", function + re.sub(r"(?m)^\$ ", "", block)], cwd=WORK)


def open_port(port):
    """The kernel accepts the connections, and a test makes fewer than it can hold."""
    return socket.create_server((ADDRESS, port), backlog=4096)
