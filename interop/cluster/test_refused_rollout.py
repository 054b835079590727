"""The advice of docs/guides/agent.md for a rolling update to a driver version that the kubelets refuse."""

import re
import time
from datetime import datetime

import pytest

from harness import cluster
from harness.cluster import api, kubectl
from harness.machines import MACHINES
from harness.nodes import NODES, until
from harness.objects import PODS, registered
from harness.pages import ROOT, section

DAEMON_SETS = "/apis/apps/v1/namespaces/default/daemonsets"
OURS, UPSTREAM = "csi-node-driver-registrar:ours", "csi-node-driver-registrar:upstream"
ADVICE = section(ROOT / "docs/guides/agent.md", "The image csi-node-driver-registrar")
FLAG = "".join(re.findall("`(--http-endpoint=.*?)`", ADVICE))
PROBE = "".join(re.findall("`(readinessProbe: .*?)`", ADVICE))
[MIN_READY] = re.findall("`(minReadySeconds: .*?)`", ADVICE)
# The settings of each driver
DRIVERS = {
    "probe": {"registrar": OURS, "flag": FLAG, "probe": PROBE, "min_ready": ""},
    "ours": {"registrar": OURS, "flag": "", "probe": "", "min_ready": MIN_READY},
    "upstream": {"registrar": UPSTREAM, "flag": "", "probe": "", "min_ready": MIN_READY},
}
MANIFEST = """\
apiVersion: apps/v1
kind: DaemonSet
metadata: {{name: {name}}}
spec:
  {min_ready}
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata: {{labels: {{app: {name}, zone: {zone}}}}}
    spec:
      terminationGracePeriodSeconds: 5
      volumes:
        - {{name: socket, hostPath: {{path: /var/lib/kubelet/plugins/{name}, type: DirectoryOrCreate}}}}
        - {{name: registry, hostPath: {{path: /var/lib/kubelet/plugins_registry}}}}
      containers:
        - name: driver
          image: csi-identity:dev
          args: [serve, --name={name}.example.org, --vendor-version=1, --node-id=a, --topology={name}/zone={zone}]
          env: [{{name: CSI_ENDPOINT, value: /csi/csi.sock}}]
          volumeMounts: [{{name: socket, mountPath: /csi}}]
        - name: registrar
          image: {registrar}
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path=/var/lib/kubelet/plugins/{name}/csi.sock,
            {flag}]
          volumeMounts: [{{name: socket, mountPath: /csi}}, {{name: registry, mountPath: /registration}}]
          {probe}
"""


@pytest.mark.timeout(1500)
@pytest.mark.usefixtures("three_nodes")
def test_a_refused_update_stays_on_one_node_for_five_minutes():
    """After each refusal, the kubelet doubles its pause before the next attempt, up to 122 s.

    Either registrar keeps running during that pause. Five minutes include the first pause of the full length.
    """
    import_images(["csi-identity:dev", OURS, UPSTREAM])
    apply("old")
    until("the drivers are registered on each node", lambda: set(registrations().values()) == {len(NODES)})
    # An update replaces all pods at once that are not yet available. Kubernetes counts them only every
    # minReadySeconds, so a pod that became ready a second later than the others can be counted after twice that time.
    until("all pods are available", lambda: all(map(is_available, DRIVERS)), 420)

    # The kubelet refuses a driver whose zone differs from the node's label.
    apply("new")
    until("each registrar exits with 1", lambda: all(map(refused_runs, DRIVERS)))
    longest_runs = dict.fromkeys(DRIVERS, 0.0)
    end = time.monotonic() + 300
    while time.monotonic() < end:
        longest_runs = {name: max([longest, *refused_runs(name)]) for name, longest in longest_runs.items()}
        time.sleep(2)
    reached = {name: len(new_pods(name)) for name in DRIVERS}
    print(f"\nnodes with the refused version: {reached}\nlongest run of a refused registrar: {longest_runs}")
    assert reached == dict.fromkeys(DRIVERS, 1)
    assert registrations() == dict.fromkeys(DRIVERS, len(NODES) - 1)
    # Older kubelets cannot shorten the delay of a restart, so their pause can be over before the registrar starts.
    assert min(longest_runs.values()) > 30 or cluster.version.has_kubelet_before("1.32")
    # The nodes keep the drivers' directories and labels.
    cluster.stop()


def import_images(images):
    for image in images:
        cluster.import_image(image)
        for machine in MACHINES:
            cluster.load_image(image, machine.folder)


def apply(zone):
    for name, settings in DRIVERS.items():
        kubectl("apply -f -", input=MANIFEST.format(name=name, zone=zone, **settings))


def registrations():
    """Returns the number of nodes on which each driver is registered."""
    drivers = registered()
    return {name: drivers.count(f"{name}.example.org") for name in DRIVERS}


def is_available(name):
    return api(f"{DAEMON_SETS}/{name}")["status"].get("numberAvailable") == len(NODES)


def new_pods(name):
    return api(f"{PODS}?labelSelector=app={name},zone=new")["items"]


def refused_runs(name):
    """Returns for how many seconds each registrar of the new version ran before its last exit with 1."""
    statuses = [status for pod in new_pods(name) for status in pod["status"].get("containerStatuses", [])]
    exits = [status["lastState"].get("terminated", {}) for status in statuses if status["name"] == "registrar"]
    return [
        (datetime.fromisoformat(ended["finishedAt"]) - datetime.fromisoformat(ended["startedAt"])).total_seconds()
        for ended in exits
        if ended.get("exitCode") == 1
    ]
