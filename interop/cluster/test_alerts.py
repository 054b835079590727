"""A real Prometheus with the objects in deploy/monitoring watches a driver that `switch` has changed.

The Prometheus Operator does not run here, and Debian's Prometheus cannot discover pods. `scrape_config` does their part.
"""

import json
import time

import pytest

from harness import prometheus, scripted, status
from harness.cluster import api, kubectl, until
from harness.pages import ROOT
from harness.prometheus import alerts, query
from harness.switching import User, expect_controllers, pods
from harness.workloads import start_pod

pytestmark = pytest.mark.usefixtures("viewer")

OPERATOR = "/apis/monitoring.coreos.com/v1/namespaces/monitoring"
TEAMS = ["shop", "blog", "wiki", "mail"]
ABORTED = 10


@pytest.fixture
def watched_driver(afterwards):
    user = User(3)
    user.install(afterwards, "leaderElection=true")
    user.follow("helm upgrade", "--post-renderer-args --metrics-port=9850")
    expect_controllers(True, "first")
    prometheus.define_resources(afterwards)
    kubectl("create namespace monitoring")
    afterwards.callback(kubectl, "delete namespace monitoring --timeout=120s")
    kubectl(f"apply -n monitoring -f {ROOT}/deploy/monitoring")
    server = prometheus.start(afterwards, api(f"{OPERATOR}/prometheusrules/csi-identity")["spec"], scrape_config())
    until("four controllers lead", lambda: len(query("leader_election_master_status == 1")) == 4, 90)
    assert len(query(f'up{{job="{scripted.NAME}"}}')) == 4
    for team in TEAMS:
        kubectl(f"create namespace {team}")
    afterwards.callback(kubectl, f"delete namespace {' '.join(TEAMS)} --timeout=120s")
    (scripted.DIR / "answers").mkdir(exist_ok=True)
    afterwards.callback(lambda: [answer.unlink() for answer in scripted.DIR.glob("answers/*")])
    kubectl("""patch storageclass scripted --patch '{"allowVolumeExpansion": true}'""")
    return user, server


@pytest.mark.timeout(1500)
def test_single_objects_do_not_page_but_an_outage_and_a_missing_node_plugin_fire(watched_driver):
    user, server = watched_driver
    for team in TEAMS[1:]:
        create_claim(team, "data")
        kubectl(f"wait pvc/data --namespace={team} --for=jsonpath={{.status.phase}}=Bound --timeout=60s")
    fail("DeleteVolume", scripted.INTERNAL)
    fail("CreateVolume", ABORTED)
    create_claim("shop", "oversized", "20Ti")
    kubectl("""patch pvc data --namespace=blog --patch '{"spec": {"resources": {"requests": {"storage": "20Ti"}}}}'""")
    kubectl("delete pvc data --namespace=wiki")
    create_claim("mail", "clone", source={"kind": "PersistentVolumeClaim", "name": "data"})
    until("objects wait", lambda: len(query("csi_controller_waiting")) >= 3, 90)
    # An alert that is not even pending cannot fire. This is longer than an outage needs to become pending.
    deadline = time.monotonic() + 70
    while time.monotonic() < deadline:
        assert not critical_alerts()
        time.sleep(1)

    fail("CreateVolume", scripted.INTERNAL)
    fail("NodePublishVolume", scripted.INTERNAL)
    for team in TEAMS:
        create_claim(team, "new")
    kubectl("delete pod first")
    start_pod("first")
    began = time.monotonic()
    until("the driver's errors count", lambda: "CSIMountsFailing" in alerts(), 90)
    # Those errors alone would keep the alert pending for six minutes, and it needs ten.
    select_nodes({"missing": "label"})
    until("the node pod is gone", lambda: not pods("node"), 60)
    for name in ("CSIStorageOutage", "CSIMountsFailing"):
        until(name, lambda name=name: alerts().get(name, {}).get("state") == "firing", 720)
        print(f"\n{name} fires after {time.monotonic() - began:.0f} s: {alerts()[name]['annotations']['description']}")
    assert critical_alerts() == {"CSIStorageOutage"}
    report = status.status(scripted.NAME).stdout
    assert "outage: CreateVolume" in report and "waits for mounting" in report, report
    assert "not found in the list of registered CSI drivers" in report, report

    for answer in scripted.DIR.glob("answers/*"):
        answer.unlink()
    select_nodes(None)
    user.follow("helm rollback")
    until("the rules would page after the rollback", lambda: "CSIDriverAbsent" in critical_alerts(), 120)
    user.directory = ROOT / "deploy"
    user.follow("-f monitoring")
    prometheus.reload_rules(server)
    until("no alert is pending or firing", lambda: not alerts(), 30)


def select_nodes(labels):
    patch = {"spec": {"template": {"spec": {"nodeSelector": labels}}}}
    kubectl(f"patch daemonset node --namespace=storage --patch '{json.dumps(patch)}'")


def critical_alerts():
    return {series["metric"]["alertname"] for series in query('ALERTS{severity="critical"}')}


def fail(call, code):
    (scripted.DIR / "answers" / call).write_text(str(code))


def create_claim(namespace, name, size="1Gi", source=None):
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "scripted", "dataSource": source}
    spec["resources"] = {"requests": {"storage": size}}
    api(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims", {"metadata": {"name": name}, "spec": spec})


def scrape_config():
    """What the operator and Prometheus' discovery make of the PodMonitor: one target for each port of each pod."""
    spec = api(f"{OPERATOR}/podmonitors/csi-identity")["spec"]
    [endpoint], [selector] = spec["podMetricsEndpoints"], spec["selector"]["matchExpressions"]
    [pod] = json.loads(kubectl(f"get pods -A --selector={selector['key']} --output=json"))["items"]
    assert pod["metadata"]["name"] == pods("controller")[0]["metadata"]["name"]
    targets = []
    for container in pod["spec"]["containers"]:
        for port in container.get("ports", []):
            labels = {
                "namespace": pod["metadata"]["namespace"],
                "container": container["name"],
                "__meta_kubernetes_pod_node_name": pod["spec"]["nodeName"],
                "__meta_kubernetes_pod_container_port_name": port["name"],
                "__meta_kubernetes_pod_label_csi_identity_driver": pod["metadata"]["labels"][selector["key"]],
            }
            targets.append({"targets": [f"{pod['status']['podIP']}:{port['containerPort']}"], "labels": labels})
    return {
        "job_name": "monitoring/csi-identity",
        "scrape_interval": endpoint["interval"],
        "static_configs": targets,
        "relabel_configs": prometheus.relabel_configs(endpoint),
    }
