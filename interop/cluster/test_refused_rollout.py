"""A rolling update to a driver version that the kubelets refuse, with our registrar and with the upstream registrar."""

import json
import time

import pytest

from harness import cluster
from harness.cluster import api, kubectl
from harness.machines import MACHINES
from harness.nodes import NODES, until
from harness.objects import PODS, registered

NAME = "disk.example.org"
DAEMON_SET = "/apis/apps/v1/namespaces/default/daemonsets/node"
REGISTRARS = {"upstream": "csi-node-driver-registrar:upstream", "ours": "csi-node-driver-registrar:ours"}
MANIFEST = """\
apiVersion: apps/v1
kind: DaemonSet
metadata: {{name: node}}
spec:
  minReadySeconds: 10
  selector: {{matchLabels: {{app: node}}}}
  template:
    metadata: {{labels: {{app: node, zone: {zone}}}}}
    spec:
      terminationGracePeriodSeconds: 5
      volumes:
        - {{name: socket, hostPath: {{path: /var/lib/kubelet/plugins/disk, type: DirectoryOrCreate}}}}
        - {{name: registry, hostPath: {{path: /var/lib/kubelet/plugins_registry}}}}
      containers:
        - name: driver
          image: csi-identity:dev
          args: [serve, --name={name}, --vendor-version=1, --node-id=a, --topology=example.org/zone={zone}]
          env: [{{name: CSI_ENDPOINT, value: /csi/csi.sock}}]
          volumeMounts: [{{name: socket, mountPath: /csi}}]
        - name: registrar
          image: {registrar}
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path=/var/lib/kubelet/plugins/disk/csi.sock]
          volumeMounts: [{{name: socket, mountPath: /csi}}, {{name: registry, mountPath: /registration}}]
"""


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("three_nodes")
def test_a_refused_update_reaches_no_more_nodes_than_with_the_upstream_registrar():
    """Without minReadySeconds, the moment between a registrar's start and its exit can count as ready."""
    import_images(["csi-identity:dev", *REGISTRARS.values()])
    reached = {side: nodes_reached(image) for side, image in REGISTRARS.items()}
    print(f"\nnodes with the refused version: {reached}")
    assert reached == {"upstream": 1, "ours": 1}
    # The other nodes keep the driver's directory and the label.
    cluster.stop()


def import_images(images):
    for image in images:
        cluster.import_image(image)
        for machine in MACHINES:
            cluster.load_image(image, machine.folder)


def nodes_reached(registrar):
    """Installs the driver, and updates it to a version with another zone. Returns how many nodes get that version."""
    values = {"name": NAME, "registrar": registrar}
    kubectl("apply -f -", input=MANIFEST.format(zone="old", **values))
    until("the driver is registered on each node", lambda: registered().count(NAME) == len(NODES))
    until("all pods are available", lambda: api(DAEMON_SET)["status"].get("numberAvailable") == len(NODES))

    kubectl("apply -f -", input=MANIFEST.format(zone="new", **values))

    def new_pods():
        return api(f"{PODS}?labelSelector=zone=new")["items"]

    until("a registrar exits with 1", lambda: '"exitCode": 1' in json.dumps(new_pods()))
    # An update that goes on needs less than this for the other nodes.
    time.sleep(40)
    reached = len(new_pods())
    assert registered().count(NAME) == len(NODES) - reached
    kubectl("delete daemonset node --cascade=foreground --timeout=120s")
    until("the driver is gone", lambda: NAME not in registered())
    return reached
