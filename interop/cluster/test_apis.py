"""Our controllers and `status` with only the documented RBAC permissions, in a cluster that may lack some APIs."""

import json
import re

import pytest

from harness import cluster, deployment, loop, scripted, status
from harness.cluster import DATA, NODE, api, kubectl, until
from harness.objects import CLAIMS, CONTENTS, VOLUMES, attachments, get, is_registered, volume_of, wait_for_event
from harness.processes import BUILT
from harness.scripted import DIR, INTERNAL, NAME, NetworkDriver
from harness.workloads import CLONE, RESTORE, SNAPSHOT, create, wait_until_ready

KUBECONFIG = cluster.WORK / "controllers.kubeconfig"
LOG = cluster.LOGS / "documented-controllers"
ATTRIBUTES_GATE = "--feature-gates=VolumeAttributesClass=true"
GIB = 1 << 30
SNAPSHOT_CLASS = f"""\
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {{name: scripted}}
driver: {NAME}
deletionPolicy: Delete
"""


@pytest.fixture
def start_controllers(afterwards):
    """Starts the controllers for a socket. After the test, their log must not complain about permissions."""
    kubectl("apply -f -", input=deployment.RBAC)
    token = kubectl(f"create token {deployment.NAME} --namespace={deployment.NAMESPACE}").strip()
    kubeconfig = cluster.KUBECONFIG.format(address=cluster.ADDRESS, user=token)
    KUBECONFIG.write_text(kubeconfig.replace("cluster: c,", f"cluster: c, namespace: {deployment.NAMESPACE},"))
    LOG.write_text("")
    afterwards.callback(expect_no_complaint)

    def start(socket, *flags):
        agent = [BUILT / "csi-identity", "agent", f"--endpoint={socket}", f"--kubeconfig={KUBECONFIG}"]
        flags += (f"--controllers={','.join(scripted.SIDECARS)}", "--leader-election", "--retry-interval-max=1s")
        afterwards.callback(cluster.terminate, cluster.run(*agent, *flags, log=LOG.name))

    return start


@pytest.fixture
def driver(start_controllers, afterwards):
    driver = NetworkDriver(ours=True)
    driver.run_driver("--network")
    afterwards.callback(driver.stop)
    until("the kubelet knows the driver", lambda: is_registered(NAME), 30)
    start_controllers(scripted.SOCKET)
    return driver


def test_documented_permissions_are_enough_to_provision_attach_expand_clone_and_delete(driver):
    create("original", "scripted", "1Gi")
    wait_until_ready("original")
    volume = volume_of("original")
    name = volume["metadata"]["name"]
    assert NODE in json.dumps(volume["spec"]["nodeAffinity"])
    assert (DIR / "volumes" / name).stat().st_size == GIB
    assert (DIR / "attached" / name).read_text() == NODE

    kubectl("""patch pvc original --patch '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'""")
    until("the PVC has grown", lambda: get("original")["status"]["capacity"]["storage"] == "2Gi", 60)
    assert volume_of("original")["spec"]["capacity"]["storage"] == "2Gi"
    assert (DIR / "volumes" / name).stat().st_size == 2 * GIB

    create("clone", "scripted", "2Gi", source=CLONE)
    wait_until_ready("clone")
    assert set(driver.volumes()) == {name, volume_of("clone")["metadata"]["name"]}
    delete_volumes(driver)
    assert not list(DIR.glob("attached/*"))


def test_status_shows_a_stuck_pvc_until_it_is_bound(driver, viewer):
    driver.fail(INTERNAL)
    create("stuck", "scripted", "1Gi")
    wait_for_event("stuck", "as the test wants it")
    stuck = status.status(NAME)
    assert stuck.returncode == 1 and re.search("default/stuck .*INTERNAL: as the test wants it", stuck.stdout), stuck

    driver.work()
    wait_until_ready("stuck")
    report = status.wait_for_report(NAME, "all is well", lambda report: not report["problems"])
    assert (report["registered"], report["claims"], len(report["leaders"])) == (1, [], 4)
    healthy = status.status(NAME, "--output=json")
    assert (healthy.returncode, json.loads(healthy.stdout)["unchecked"]) == (0, []), healthy

    status.log_in("node-viewer")
    kubectl("create clusterrole node-viewer --verb=list --resource=nodes,csinodes")
    kubectl("create clusterrolebinding node-viewer --clusterrole=node-viewer --serviceaccount=default:node-viewer")
    until("status names what it may not read", lambda: "leases: not allowed" in status.status().stdout)
    delete_volumes(driver)


def test_capacity_is_published_or_the_log_names_the_needed_version(start_controllers, afterwards):
    """The scripted driver does not report its capacity, so this test runs the binary of csi-driver-loop."""
    socket = cluster.KUBELET / "plugins/capacity/csi.sock"
    socket.parent.mkdir(parents=True)
    flags = [f"--endpoint=unix://{socket}", f"--name={NAME}", f"--node-id={NODE}", f"--data-dir={DATA}"]
    flags.append("--allow-unsafe-filesystem")
    flags += ["--keep-free=0", "--register", f"--plugin-registration-path={cluster.KUBELET}/plugins_registry"]
    afterwards.callback(cluster.terminate, cluster.run(BUILT / "csi-driver-loop", *flags))
    until("the kubelet knows the driver", lambda: is_registered(NAME), 30)
    kubectl("apply -f -", input=scripted.CLASS.replace("WaitForFirstConsumer", "Immediate"))
    start_controllers(socket, "--enable-capacity", "--capacity-for-immediate-binding", "--capacity-poll-interval=200ms")
    create_pvc("data")
    until("the PVC is bound", lambda: get("data")["status"]["phase"] == "Bound", 60)
    kubectl("delete pvc data --timeout=60s")
    until("the PV is deleted", lambda: not api(VOLUMES)["items"], 60)

    if cluster.version.is_before("1.24"):
        for action in ("cannot publish the free capacity", "cannot watch csistoragecapacities"):
            [line] = [line for line in LOG.read_text().splitlines() if action in line]
            assert needs("csistoragecapacities", "1.24") in line
    else:
        capacities = "/apis/storage.k8s.io/v1/csistoragecapacities"
        [capacity] = until("a capacity", lambda: api(capacities)["items"], 30)
        assert capacity["storageClassName"] == "scripted" and capacity["capacity"] != "0"
        assert capacity["nodeTopology"]["matchLabels"] == {f"topology.{NAME}/node": NODE}
        assert "csistoragecapacities" not in LOG.read_text()
        kubectl("delete storageclass scripted")
        until("the capacity is deleted with its class", lambda: not api(capacities)["items"], 30)


def test_pvc_with_a_volume_attributes_class_that_cannot_be_read(request):
    has_field_but_no_api = cluster.version.is_before("1.34") and not cluster.version.is_before("1.29")
    if has_field_but_no_api:
        enable_attributes_classes()
    driver = request.getfixturevalue("driver")
    create_pvc("data", volumeAttributesClassName="gold")
    # As the scheduler does for a pod
    kubectl(f"annotate pvc data volume.kubernetes.io/selected-node={NODE}")
    if has_field_but_no_api:
        wait_for_event("data", needs("volumeattributesclasses", "1.34") + ", or 1.31 with storage.k8s.io/v1beta1")
    elif cluster.version.is_before("1.29"):
        # The API server drops the field.
        until("the PVC is bound", lambda: get("data")["status"]["phase"] == "Bound", 60)
    else:
        wait_for_event("data", "VolumeAttributesClass gold does not exist")
    delete_volumes(driver)
    if has_field_but_no_api:
        expect_no_complaint()
        cluster.stop()


@pytest.mark.needs_kubernetes("1.31", reason="VolumeAttributesClasses of v1beta1")
def test_pvc_changes_its_volume_attributes_class_with_the_beta_or_stable_api(request):
    version = "storage.k8s.io/v1"
    if cluster.version.is_before("1.34"):
        version += "beta1"
        enable_attributes_classes(f"--runtime-config={version}=true")
        cluster.restart_part("controllers", f"{cluster.commands['controllers']} {ATTRIBUTES_GATE}")
    driver = request.getfixturevalue("driver")
    for name, speed in [("silver", "1"), ("gold", "2")]:
        fields = {"metadata": {"name": name}, "driverName": NAME, "parameters": {"speed": speed}}
        api(f"/apis/{version}/volumeattributesclasses", fields)

    def current_class():
        return get("data")["status"].get("currentVolumeAttributesClassName")

    create_pvc("data", volumeAttributesClassName="silver")
    kubectl(f"annotate pvc data volume.kubernetes.io/selected-node={NODE}")
    until("the PVC has its first class", lambda: current_class() == "silver", 120)
    driver.fail(INTERNAL, "ControllerModifyVolume")
    kubectl("""patch pvc data --patch '{"spec": {"volumeAttributesClassName": "gold"}}'""")
    wait_for_event("data", "as the test wants it")
    driver.work("ControllerModifyVolume")
    until("the PVC has its second class", lambda: current_class() == "gold", 60)
    assert volume_of("data")["spec"]["volumeAttributesClassName"] == "gold"
    delete_volumes(driver)
    expect_no_complaint()
    cluster.stop()


def test_snapshots_begin_to_work_when_their_crds_are_installed(driver):
    create("original", "scripted", "1Gi")
    wait_until_ready("original")
    create("restored", "scripted", "1Gi", source=RESTORE)
    wait_for_event("restored", "install the CRD volumesnapshots.snapshot.storage.k8s.io")

    loop.start_snapshot_controller()
    wait_for_event("restored", "VolumeSnapshot monday does not exist")
    kubectl("apply -f -", input=f"{SNAPSHOT_CLASS}---\n{SNAPSHOT.replace('ClassName: loop', 'ClassName: scripted')}")
    wait_until_ready("restored", seconds=120)
    [content] = api(CONTENTS)["items"]
    source = (DIR / "snapshots" / content["status"]["snapshotHandle"]).read_text()
    assert source == volume_of("original")["spec"]["csi"]["volumeHandle"]

    kubectl("delete volumesnapshot monday --timeout=60s")
    until("the snapshot is deleted", lambda: not list(DIR.glob("snapshots/*")), 60)
    delete_volumes(driver)
    for crd in ("volumesnapshotcontents.snapshot", "volumegroupsnapshotcontents.groupsnapshot"):
        assert LOG.read_text().count(f"install the CRD {crd}.storage.k8s.io") == 1
    expect_no_complaint()
    cluster.stop()


def enable_attributes_classes(flags=""):
    """Restarts the API server. Start our controllers afterwards, because a starting server denies their requests."""
    cluster.restart_part("apiserver", f"{cluster.commands['apiserver']} {ATTRIBUTES_GATE} {flags}")


def create_pvc(name, **spec):
    spec |= {"storageClassName": "scripted", "accessModes": ["ReadWriteOnce"]}
    api(CLAIMS, {"metadata": {"name": name}, "spec": spec | {"resources": {"requests": {"storage": "16Mi"}}}})


def delete_volumes(driver):
    kubectl("delete pod,pvc --all --timeout=60s")
    until("the volumes are deleted", lambda: not (attachments() or driver.volumes() or api(VOLUMES)["items"]), 60)


def needs(plural, version):
    return f"does not serve {plural} in storage.k8s.io/v1; this API needs Kubernetes {version} or later"


def expect_no_complaint():
    assert not re.findall(".*(?:is forbidden|the object was deleted|panicked).*", LOG.read_text())
