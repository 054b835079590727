"""Replicas that share the work, of `csi-identity agent` and of the sidecars of Kubernetes."""

import os
import signal
import time

import pytest

from harness import cluster
from harness.cluster import api, kubectl, until
from harness.objects import LEASES, get, volume_of
from harness.scripted import KUBECONFIG, SIDECARS, NetworkDriver
from harness.workloads import create, wait_until_ready

pytestmark = pytest.mark.usefixtures("add_ons")

# How long volumes may have to wait for the next replica
AFTER_CRASH, AFTER_STOP = 20, 2
LONG_LEASE = "--leader-election-lease-duration=600s"
# Like most charts, this pod sets neither POD_NAME nor POD_UID.
ATTACHER_POD = """\
apiVersion: v1
kind: ServiceAccount
metadata: {name: attacher}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: restarted-attacher}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: attacher, namespace: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: attacher}
spec:
  $SETTING
  serviceAccountName: attacher
  containers:
    - name: driver
      image: example.org/scripted-driver:1
      args: [--network, --dir=/csi]
      volumeMounts: [{name: socket, mountPath: /csi}]
    - name: attacher
      image: csi-attacher:ours
      args: [--csi-address=/csi/csi.sock, --leader-election, $LONG_LEASE]
      securityContext: {readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: socket, mountPath: /csi}]
  volumes: [{name: socket, emptyDir: {}}]
""".replace("$LONG_LEASE", LONG_LEASE)


class Replica(NetworkDriver):
    """Controllers beside a driver that runs already."""

    def __init__(self, name: str, ours: bool) -> None:
        super().__init__(ours)
        self.name = name

    def start(self) -> None:
        # Replicas tell each other apart by the names of their pods, which are the host names there.
        self.start_controllers("unshare", "--uts", "sh", "-c", f'hostname {self.name}; exec "$@"', "sh")

    def stop(self) -> None:
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            process.wait()
        self.processes.clear()


@pytest.mark.timeout(600)
def test_replicas_of_both_kinds_take_over():
    """Both kinds work with the volumes of the other, and never at the same time."""
    driver = NetworkDriver(True)
    driver.run_driver("--network")
    theirs, ours, other = Replica("go", False), Replica("rust-1", True), Replica("rust-2", True)
    theirs.start()
    wait_for_leader("go")
    create("first", "scripted", "1Gi")
    wait_until_ready("first")
    ours.start()
    time.sleep(5)
    expect_leader("go")
    theirs.stop()
    # It keeps its Leases until they end.
    wait_for_leader("rust-1", AFTER_CRASH)
    use("first")
    create("second", "scripted", "1Gi")
    wait_until_ready("second")
    theirs.start()
    time.sleep(5)
    expect_leader("rust-1")
    ours.stop()
    wait_for_leader("go", AFTER_CRASH)
    use("second")
    theirs.stop()

    ours.start()
    wait_for_leader("rust-1", AFTER_CRASH)
    other.start()
    time.sleep(5)
    expect_leader("rust-1")
    times = []
    for replica, successor, end, limit in (
        (ours, "rust-2", ours.kill, AFTER_CRASH),
        (other, "rust-1", other.stop, AFTER_STOP),
    ):
        end()
        began = time.monotonic()
        wait_for_leader(successor, limit)
        times.append(time.monotonic() - began)
        replica.start()
    create("third", "scripted", "1Gi")
    wait_until_ready("third")
    driver.forget("third")
    ours.stop()
    other.stop()
    driver.stop()
    print(f"the next replica works {times[0]:.1f} s after a crash and {times[1]:.1f} s after a stop")


def test_a_driver_with_shared_volumes_takes_leases_without_a_flag():
    driver = NetworkDriver(True)
    driver.run_driver("--network", KUBECONFIG, f"--controllers={','.join(SIDECARS)}")
    create("shared", "scripted", "1Gi")
    wait_until_ready("shared")
    assert len(api(LEASES)["items"]) == 4 and "none" not in leaders()
    use("shared")
    driver.stop()
    assert leaders() == {"none"}


@pytest.mark.parametrize("setting", ["hostNetwork: false", "hostNetwork: true", "shareProcessNamespace: true"])
def test_a_killed_container_leads_again_without_waiting_for_its_lease(setting):
    def leading_processes() -> list[str]:
        annotations = [lease["metadata"].get("annotations", {}) for lease in api(LEASES)["items"]]
        return [found[key].split()[0] for found in annotations if (key := "csi-identity/renewed-by") in found]

    assert not api(LEASES)["items"]
    manifest = ATTACHER_POD.replace("$SETTING", setting)
    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    [first] = until("the pod leads", leading_processes, 90)
    os.kill(int(cluster.output(["pgrep", "--full", "--", LONG_LEASE])), signal.SIGKILL)
    until("the restarted container leads", lambda: set(leading_processes()) - {first}, 90)
    assert [lease["spec"]["leaseTransitions"] for lease in api(LEASES)["items"]] == [0]
    kubectl("delete pod attacher --timeout=60s")
    kubectl("delete --ignore-not-found -f -", input=manifest)


def use(claim: str) -> None:
    """Expands and deletes a volume that another replica has created."""
    kubectl(f"""patch pvc {claim} --patch '{{"spec": {{"resources": {{"requests": {{"storage": "2Gi"}}}}}}}}'""")
    until("the volume grows", lambda: get(claim)["status"]["capacity"]["storage"] == "2Gi", 30)
    name = volume_of(claim)["metadata"]["name"]
    kubectl(f"delete pod,pvc {claim} --timeout=60s")
    kubectl(f"wait --for=delete pv/{name} --timeout=60s")


def leaders() -> set[str]:
    """Returns the host names that hold the Leases."""
    return {(lease["spec"].get("holderIdentity") or "none") for lease in api(LEASES)["items"]}


def wait_for_leader(name: str, seconds: int = 60) -> None:
    until(f"{name} has all Leases", lambda: len(api(LEASES)["items"]) == 4 and are_held_by(name), seconds)


def are_held_by(name: str) -> bool:
    return leaders() == {name}


def expect_leader(name: str) -> None:
    assert are_held_by(name), f"{name} should have all Leases: {sorted(leaders())}"
