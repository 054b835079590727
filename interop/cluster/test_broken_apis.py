"""The controllers and `status` with a broken snapshot API, with new CRDs, and with capabilities that come late."""

import json
import re
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from harness import cluster, loop, scripted, status
from harness.cluster import api, kubectl, until
from harness.objects import CONTENTS, get, is_registered
from harness.processes import BUILT
from harness.scripted import DIR, NAME, NetworkDriver
from harness.workloads import create, wait_until_ready

pytestmark = pytest.mark.needs_kubernetes("1.25", reason="the CRDs of group snapshots")
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
SNAPSHOTS, GROUPS = "snapshot.storage.k8s.io", "groupsnapshot.storage.k8s.io"
LOG = cluster.LOGS / "broken-apis"
PORT = 21809
# The encoded entries of ControllerGetCapabilities
CREATE_DELETE_SNAPSHOT, EXPAND_VOLUME = (bytes([10, 4, 10, 2, 8, number]) for number in (5, 9))
LEFTOVER_SERVICE = """\
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.snapshot.storage.k8s.io}
spec: {group: snapshot.storage.k8s.io, version: v1, groupPriorityMinimum: 1000, versionPriority: 100}
"""


@pytest.fixture
def start(afterwards):
    """Runs the driver, and returns a function that starts the controllers. Each test leaves a broken cluster."""
    afterwards.callback(cluster.stop)
    driver = NetworkDriver(ours=True)
    driver.run_driver("--network")
    afterwards.callback(driver.kill)
    until("the kubelet knows the driver", lambda: is_registered(NAME), 30)
    LOG.write_text("")

    def start_controllers(socket=scripted.SOCKET):
        agent = [BUILT / "csi-identity", "agent", f"--endpoint={socket}", scripted.KUBECONFIG, "--leader-election"]
        flags = [f"--controllers={','.join(scripted.SIDECARS)}", f"--http-endpoint=127.0.0.1:{PORT}"]
        afterwards.callback(cluster.terminate, cluster.run(*agent, *flags, "--retry-interval-max=2s", log=LOG.name))
        until("the controllers run", lambda: LOG.read_text().count("controllers started") >= 4, 60)

    return start_controllers


@pytest.mark.parametrize("fault", ["stored version", "leftover APIService"])
def test_a_broken_snapshot_api_stops_neither_the_other_controllers_nor_status(start, viewer, fault):
    if fault == "stored version":
        store_content_in_a_removed_version()
        cause = "v1alpha1|initializing"
    else:
        kubectl("apply -f -", input=LEFTOVER_SERVICE)
        cause = "a CRD that is not established, a leftover APIService"
    start()
    until("the snapshotter's alert", lambda: stuck_controllers() == ["snapshotter"], 120)
    assert read("/healthz/leader-election") and re.search(cause, LOG.read_text())
    create("data", "scripted", "1Gi")
    wait_until_ready("data")
    assert stuck_controllers() == ["snapshotter"] and read("/healthz/leader-election")

    ended = status.status(NAME, "--output=json")
    report = json.loads(ended.stdout)
    [driver] = report["drivers"]
    assert (ended.returncode, len(driver["leaders"]), driver["claims"], driver["snapshots"]) == (0, 4, [], None)
    until("the snapshotter hands over", lambda: "released a Lease" in LOG.read_text(), 60)
    assert all("external-snapshotter" in line for line in re.findall(r"(?:released|lost) a Lease.*", LOG.read_text()))
    assert any(re.match(f"volumesnapshotcontents: not checked: .*({cause})", line) for line in report["unchecked"])


def test_status_reports_although_the_conversion_webhook_of_group_snapshots_is_down(start, viewer):
    loop.start_snapshot_controller()
    crd = api(f"{CRDS}/volumegroupsnapshotcontents.{GROUPS}")
    [stored] = [version["name"] for version in crd["spec"]["versions"] if version["storage"]]
    add(f"{GROUPS}/{stored}", "VolumeGroupSnapshotContent", group_content("other.example.org"))
    webhook = {"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1/convert"}}
    change_crd(crd["metadata"]["name"], conversion={"strategy": "Webhook", "webhook": webhook})
    assert stored != "v1", "`status` reads v1, which then needs no conversion"

    def unchecked():
        return json.loads(status.status(NAME, "--output=json").stdout)["unchecked"]

    [line] = until("status names the resource", unchecked, 60)
    assert line.startswith("volumegroupsnapshotcontents: not checked: ")


def test_the_snapshotter_follows_group_snapshots_from_v1beta2_to_v1(start):
    loop.start_snapshot_controller()
    name = f"volumegroupsnapshotcontents.{GROUPS}"

    def serve_only(served):
        versions = api(f"{CRDS}/{name}")["spec"]["versions"]
        versions = [version | dict.fromkeys(["served", "storage"], version["name"] == served) for version in versions]
        change_crd(name, versions=versions, conversion={"strategy": "None", "webhook": None})
        until(f"{served} is served", lambda: f'{GROUPS}/{served}"' in kubectl(f"get --raw /apis/{GROUPS}"))

    def expect_attempt(version, content_name):
        add(f"{GROUPS}/{version}", "VolumeGroupSnapshotContent", group_content(NAME, content_name))
        path = f"/apis/{GROUPS}/{version}/volumegroupsnapshotcontents"
        # This driver has no group snapshots, and only a snapshotter that reads the content can say so.
        until("the content has a status", lambda: "does not support" in json.dumps(api(f"{path}/{content_name}")), 90)

    serve_only("v1beta2")
    start()
    expect_attempt("v1beta2", "before")
    serve_only("v1")
    expect_attempt("v1", "after")


def test_capabilities_that_the_driver_has_omitted_at_first_are_used(start, afterwards):
    loop.start_snapshot_controller()
    omitted = [CREATE_DELETE_SNAPSHOT, EXPAND_VOLUME]
    start(serve_without_capabilities(omitted, afterwards))
    create("data", "scripted", "1Gi")
    wait_until_ready("data")
    [volume] = [path.name for path in DIR.glob("volumes/*") if path.name == get("data")["spec"]["volumeName"]]
    add(f"{SNAPSHOTS}/v1", "VolumeSnapshotClass", snapshot_class())
    add(f"{SNAPSHOTS}/v1", "VolumeSnapshotContent", content(NAME, volume))
    until("the snapshot is refused", lambda: "does not support snapshots" in json.dumps(api(f"{CONTENTS}/monday")), 60)
    omitted.remove(CREATE_DELETE_SNAPSHOT)
    until("the snapshot is ready", lambda: api(f"{CONTENTS}/monday")["status"]["readyToUse"], 60)

    kubectl("""patch pvc data --patch '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'""")
    until("the expansion is refused", lambda: "cannot expand volumes" in json.dumps(get("data")), 60)
    omitted.remove(EXPAND_VOLUME)
    until("the PVC has grown", lambda: get("data")["status"]["capacity"]["storage"] == "2Gi", 60)


def serve_without_capabilities(omitted, afterwards):
    """Returns a socket that passes all calls to the driver, and hides the capabilities that are in the list."""
    channel = afterwards.enter_context(grpc.insecure_channel(f"unix://{scripted.SOCKET}"))

    class Proxy(grpc.GenericRpcHandler):
        def service(self, handler_call_details):
            method = handler_call_details.method

            def forward(request, context):
                try:
                    response = channel.unary_unary(method)(request, timeout=30)
                except grpc.RpcError as error:
                    return context.abort(error.code(), error.details())
                for entry in omitted if method.endswith("/ControllerGetCapabilities") else []:
                    response = response.replace(entry, b"")
                return response

            return grpc.unary_unary_rpc_method_handler(forward)

    socket = cluster.WORK / "late-capabilities.sock"
    server = grpc.server(ThreadPoolExecutor(8), [Proxy()])
    server.add_insecure_port(f"unix://{socket}")
    server.start()
    afterwards.callback(server.stop, 0)
    return socket


def store_content_in_a_removed_version():
    loop.start_snapshot_controller()
    name = "volumesnapshotcontents.snapshot.storage.k8s.io"
    versions = api(f"{CRDS}/{name}")["spec"]["versions"]
    [current] = [version for version in versions if version["storage"]]
    change_crd(name, versions=[current | {"storage": False}, current | {"name": "v1alpha1"}])
    until("v1alpha1 is served", lambda: "v1alpha1" in kubectl("get --raw /apis/snapshot.storage.k8s.io"))
    add(f"{SNAPSHOTS}/v1alpha1", "VolumeSnapshotContent", content("other.example.org", "volume"))
    change_crd(name, versions=[current, current | {"name": "v1alpha1", "storage": False}])
    patch = json.dumps({"status": {"storedVersions": ["v1"]}})
    kubectl(f"patch crd {name} --subresource=status --type=merge --patch '{patch}'")
    change_crd(name, versions=[current])


def change_crd(name, **spec):
    kubectl(f"patch crd {name} --type=merge --patch-file=/dev/stdin", input=json.dumps({"spec": spec}))


def add(version, kind, fields):
    kubectl("create -f -", input=json.dumps({"apiVersion": version, "kind": kind} | fields))


def snapshot_class():
    return {"metadata": {"name": "scripted"}, "driver": NAME, "deletionPolicy": "Retain"}


def content(driver, volume):
    spec = {"driver": driver, "deletionPolicy": "Retain", "source": {"volumeHandle": volume}}
    spec["volumeSnapshotRef"] = {"namespace": "default", "name": "monday", "uid": "1"}
    return {"metadata": {"name": "monday"}, "spec": spec | {"volumeSnapshotClassName": "scripted"}}


def group_content(driver, name="monday"):
    spec = {"driver": driver, "deletionPolicy": "Retain", "source": {"volumeHandles": ["volume"]}}
    spec["volumeGroupSnapshotRef"] = {"namespace": "default", "name": "monday", "uid": "1"}
    return {"metadata": {"name": name}, "spec": spec}


def read(path):
    """Returns the response of the agent. Fails for any status other than 200."""
    with urllib.request.urlopen(f"http://127.0.0.1:{PORT}{path}", timeout=10) as response:
        return response.read().decode()


def stuck_controllers():
    return re.findall(r'^csi_controller_stuck{controller="(\w+)"} 1$', read("/metrics"), re.MULTILINE)
