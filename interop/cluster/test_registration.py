"""What a real kubelet does with plugins and agents, and whether the simulated one does the same."""

import shutil
import subprocess
import time
from datetime import datetime

import pytest

from harness import cluster, deployment
from harness.cluster import kubectl, terminate, until
from harness.kubelets import RealKubelet, SimulatedKubelet
from harness.objects import is_registered
from harness.processes import BUILT, INTEROP, Failure

OURS = BUILT / "csi-identity"
NAME = "disk.example.org"

# What a plugin says of itself: name, node ID and topology; and whether a kubelet accepts it.
ANSWERS = [
    ("name with capitals", "Disk.example.org node-a example.org/zone a", True),
    ("node ID of 128 bytes", f"{NAME} {'n' * 128} example.org/zone a", True),
    ("node ID of 256 bytes", f"{NAME} {'n' * 256} example.org/zone a", True),
    ("node ID of 257 bytes", f"{NAME} {'n' * 257} example.org/zone a", False),
    ("topology key topology.kubernetes.io/zone", f"{NAME} node-a topology.kubernetes.io/zone a", True),
    ("topology key node.kubernetes.io/rack", f"{NAME} node-a node.kubernetes.io/rack a", True),
    ("topology key kubelet.kubernetes.io/rack", f"{NAME} node-a kubelet.kubernetes.io/rack a", True),
    ("topology key example.k8s.io/zone", f"{NAME} node-a example.k8s.io/zone a", False),
    ("topology key example.kubernetes.io/zone", f"{NAME} node-a example.kubernetes.io/zone a", False),
    ("topology key node-restriction.kubernetes.io/x", f"{NAME} node-a node-restriction.kubernetes.io/x a", False),
    ("topology key with capitals in its domain", f"{NAME} node-a Example.org/zone a", False),
    ("topology value with a slash", f"{NAME} node-a example.org/rack a/b", False),
    ("name with an underscore", "disk_a.example.org node-a example.org/zone a", False),
    ("host name of another node", f"{NAME} node-a kubernetes.io/hostname other", False),
]
MARKS = {"node ID of 256 bytes": pytest.mark.needs_kubernetes("1.23", reason="node IDs of 256 bytes")}
# Files in manifests/ that give both sidecars the arguments of a public driver
MANIFESTS = {
    "secrets-store.csi.k8s.io": "node-secrets-store.yaml",
    "csi.cert-manager.io": "node-cert-manager.yaml",
    "ebs.csi.aws.com": "node-ebs.yaml",
}


@pytest.fixture(params=["real", "simulated"])
def kubelet(request, afterwards):
    if request.param == "real":
        return RealKubelet()
    simulated = SimulatedKubelet()
    simulated.start()
    afterwards.callback(simulated.stop)
    return simulated


@pytest.mark.parametrize(
    ("answers", "is_accepted"),
    [pytest.param(*it, id=name.replace(" ", "_"), marks=MARKS.get(name, ())) for name, *it in ANSWERS],
)
def test_kubelet_accepts_or_refuses(kubelet, answers, is_accepted):
    socket, registry = kubelet.folder / "plugins/csi.sock", kubelet.folder / "plugins_registry"
    plugin = cluster.run(BUILT / "registering-driver", socket, registry, *answers.split(), stdout=subprocess.PIPE)
    assert plugin.stdout
    verdict = plugin.stdout.readline()
    assert (verdict == "registered\n") == is_accepted, verdict
    terminate(plugin)
    for file in (socket, *registry.iterdir()):
        file.unlink()


def test_kubelet_accepts_a_reserved_label_that_the_node_has(kubelet, afterwards):
    key, value = "topology.kubernetes.io/protocol.iscsi", "csi.huawei.com"
    test_kubelet_accepts_or_refuses(kubelet, f"{NAME} node-a {key} {value}", False)
    kubelet.label(f"{key}={value}")
    afterwards.callback(kubectl, f"label node {cluster.NODE} {key}-")
    test_kubelet_accepts_or_refuses(kubelet, f"{NAME} node-a {key} other", False)
    test_kubelet_accepts_or_refuses(kubelet, f"{NAME} node-a {key} {value}", True)


def test_verify_finds_a_name_that_no_csidriver_can_have():
    """A kubelet accepts it, and the API server does not."""
    name = NAME.capitalize()
    with pytest.raises(Failure):
        cluster.api("/apis/storage.k8s.io/v1/csidrivers", {"metadata": {"name": name}})
    report = cluster.output([OURS, "verify", "--command", f"{OURS} serve --name {name} --vendor-version 1.2.3"], False)
    assert "No CSIDriver object can have this name" in report


def test_plugin_is_registered_again_after_each_restart(kubelet):
    socket, registry = kubelet.folder / "plugins/csi.sock", kubelet.folder / "plugins_registry"

    def start_plugin(name, node_id, max_volumes):
        identity = ["--name", name, "--vendor-version", "1", "--node-id", node_id, "--max-volumes", str(max_volumes)]
        return cluster.run(OURS, "serve", "--endpoint", socket, *identity)

    def start_agent():
        return cluster.run(OURS, "agent", "--endpoint", socket, "--register", "--plugin-registration-path", registry)

    def expect(event, *drivers, seconds=15):
        begin = time.monotonic()
        until(event, lambda: kubelet.drivers() == list(drivers), seconds)
        print(f"{event}: {time.monotonic() - begin:.1f} s")

    driver = (NAME, "node-a", 16)
    plugin, agent = start_plugin(*driver), start_agent()
    expect("plugin and agent start", driver)
    for change, driver in {
        "node ID": (NAME, "node-b", 16),
        "volume limit": (NAME, "node-b", 32),
        "name": ("other.example.org", "node-b", 32),
    }.items():
        terminate(plugin)
        plugin = start_plugin(*driver)
        expect(f"the plugin restarts with another {change}", driver)
    kubelet.delete_csinode()
    next(registry.glob("*.sock")).unlink()
    expect("CSINode and registration socket are deleted", driver)
    kubelet.stop()
    kubelet.delete_csinode()
    kubelet.start()
    expect("the kubelet restarts without a CSINode", driver)

    terminate(plugin)
    kubelet.stop()
    kubelet.delete_csinode()
    kubelet.start()
    # The kubelet's pauses between attempts get longer in the meantime.
    time.sleep(10)
    plugin = start_plugin(*driver)
    expect("the plugin returns after a restart of the kubelet", driver, seconds=3)

    second = start_agent()
    time.sleep(1)
    agent.kill()
    kubelet.delete_csinode()
    expect("the first of two agents is killed", driver)
    second.kill()
    kubelet.delete_csinode()
    agent = start_agent()
    expect("the agent is killed and starts again", driver)
    terminate(agent)
    expect("the agent stops")
    terminate(plugin)


@pytest.mark.timeout(600)
def test_driver_and_agent_in_a_daemonset():
    manifest = deployment.NODES
    kubelet = RealKubelet()

    def expect(event):
        begin = time.monotonic()
        until(event, lambda: is_registered(NAME), 60)
        print(f"{event}: {time.monotonic() - begin:.1f} s")

    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    expect("`kubectl apply -f deploy/daemonset.yaml`")
    kubectl(f"rollout status {deployment.DAEMON_SET} --timeout=60s")
    kubectl(f"rollout restart {deployment.DAEMON_SET}")
    until("the old pod goes", lambda: not is_registered(NAME))
    expect("`kubectl rollout restart`")
    kubectl(f"rollout status {deployment.DAEMON_SET} --timeout=60s")
    kubelet.stop()
    kubelet.delete_csinode()
    cluster.stop_part("apiserver")
    kubelet.start()
    time.sleep(10)
    cluster.start_part("apiserver")
    expect("the API server returns after a restart of the kubelet")
    # The container still has the old folder.
    kubelet.stop()
    shutil.rmtree(cluster.KUBELET / "plugins_registry")
    kubelet.delete_csinode()
    kubelet.start()
    expect("`plugins_registry` is removed, and the kubelet restarts")
    # The agent exits, and the driver fails its livenessProbe. Both containers then mount the new directory.
    shutil.rmtree(cluster.KUBELET / "plugins" / NAME)
    until("the agent exits", lambda: not is_registered(NAME), 60)
    until("the driver is registered in its new directory", lambda: is_registered(NAME), 120)
    # `rollout status` alone can succeed too early. After the API server's restart, the DaemonSet's controller can
    # have an outdated pod for most of a minute. A surge immediately replaces a pod that is not ready.
    until("the pod stays ready", has_stayed_ready, 60)
    kubectl(f"rollout status {deployment.DAEMON_SET} --timeout=60s")
    if not cluster.version.is_before("1.22"):
        expect_surge_to_wait()
    kubectl("delete -f -", input=manifest)
    until("the driver is gone", lambda: not kubelet.drivers(), 60)


def has_stayed_ready():
    """Whether the pod has been ready for 5 s. A restarted driver is briefly ready before its startupProbe counts."""
    [pod] = cluster.api(f"/api/v1/namespaces/{deployment.NAMESPACE}/pods")["items"]
    [ready] = [condition for condition in pod["status"]["conditions"] if condition["type"] == "Ready"]
    since = datetime.fromisoformat(ready["lastTransitionTime"]).timestamp()
    return ready["status"] == "True" and time.time() - since > 5


def expect_surge_to_wait():
    """Two drivers cannot have the same socket, so the first one keeps it while it is ready. `maxSurge` needs 1.22."""
    surge = '{"spec": {"updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}}'
    kubectl(f"patch {deployment.DAEMON_SET} --patch '{surge}'")
    kubectl(f"rollout restart {deployment.DAEMON_SET}")
    status = kubectl(f"rollout status {deployment.DAEMON_SET} --timeout=15s", check=False)
    assert "successfully" not in status
    assert is_registered(NAME)


@pytest.mark.parametrize("name", MANIFESTS)
def test_in_place_of_the_sidecars_of_another_chart(name):
    """csi-identity also takes the place of the driver itself."""
    manifest = (INTEROP / "cluster/manifests" / MANIFESTS[name]).read_text()
    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    until(f"{name} is registered", lambda: is_registered(name), 60)
    # The readiness probes ask the sidecars.
    kubectl("wait --for=condition=Ready pod --all --timeout=60s")
    kubectl("delete -f -", input=manifest)
