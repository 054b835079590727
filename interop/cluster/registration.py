"""What a real kubelet does with plugins and agents, and whether the simulated one does the same."""

import json
import re
import shutil
import subprocess
import time
from pathlib import Path

import cluster
from cluster import kubectl
from processes import BUILT, INTEROP, Failure, wait_for

OURS = BUILT / "csi-identity"
NAME = "disk.example.org"

# What a plugin says of itself: name, node ID and topology; and whether a kubelet accepts it.
ANSWERS = [
    ("name with capitals", "Disk.example.org node-a example.org/zone a", True),
    ("node ID of 256 bytes", f"{NAME} {'n' * 256} example.org/zone a", True),
    ("node ID of 257 bytes", f"{NAME} {'n' * 257} example.org/zone a", False),
    ("topology key `topology.kubernetes.io/zone`", f"{NAME} node-a topology.kubernetes.io/zone a", True),
    ("topology key `node.kubernetes.io/rack`", f"{NAME} node-a node.kubernetes.io/rack a", True),
    ("topology key `kubelet.kubernetes.io/rack`", f"{NAME} node-a kubelet.kubernetes.io/rack a", True),
    ("topology key `example.k8s.io/zone`", f"{NAME} node-a example.k8s.io/zone a", False),
    ("topology key `example.kubernetes.io/zone`", f"{NAME} node-a example.kubernetes.io/zone a", False),
    ("topology key `node-restriction.kubernetes.io/x`", f"{NAME} node-a node-restriction.kubernetes.io/x a", False),
    ("host name of another node", f"{NAME} node-a kubernetes.io/hostname other", False),
]
# Other drivers whose charts bring both sidecars: the chart in its Go module, its templates for nodes, and the socket.
CHARTS = {
    "secrets-store.csi.k8s.io": (
        "sigs.k8s.io/secrets-store-csi-driver@v1.5.5//charts/secrets-store-csi-driver",
        ["secrets-store-csi-driver", "serviceaccount"],
        "/csi/csi.sock",
    ),
    "csi.cert-manager.io": (
        "github.com/cert-manager/csi-driver@v0.16.1//deploy/charts/csi-driver",
        ["daemonset", "serviceaccount"],
        "/plugin/csi.sock",
    ),
    "ebs.csi.aws.com": (
        "github.com/kubernetes-sigs/aws-ebs-csi-driver@v1.63.0//charts/aws-ebs-csi-driver",
        ["node", "serviceaccount-csi-node"],
        "/csi/csi.sock",
    ),
}


class RealKubelet:
    folder = cluster.KUBELET

    def start(self):
        cluster.start_part("kubelet")

    def stop(self):
        cluster.stop_part("kubelet")

    def drivers(self):
        """What the CSINode says about each plugin: name, node ID, and how many volumes it can have."""
        nodes = cluster.api("/apis/storage.k8s.io/v1/csinodes")["items"]
        return [
            (driver["name"], driver["nodeID"], driver.get("allocatable", {}).get("count"))
            for node in nodes
            for driver in node["spec"]["drivers"] or []
        ]

    def delete_csinode(self):
        cluster.api(f"/apis/storage.k8s.io/v1/csinodes/{cluster.NODE}", method="DELETE")


class SimulatedKubelet:
    folder = cluster.WORK / "simulated"
    events = cluster.LOGS / "simulated-kubelet"
    deleted_at = 0

    def start(self):
        flags = ["--root-dir", self.folder, "--node-name", cluster.NODE, "--output", "json"]
        self.process = cluster.run(OURS, "kubelet", *flags, log=self.events.name)

    def stop(self):
        stop(self.process)

    def drivers(self):
        drivers = {}
        for line in self.events.read_text().splitlines()[self.deleted_at :]:
            event = json.loads(line)
            if event["event"] == "csinode":
                drivers[event["driver"]] = (event["driver"], event["node_id"], event.get("allocatable"))
            elif event["event"] == "deregistered":
                drivers.pop(event["driver"], None)
        return list(drivers.values())

    def delete_csinode(self):
        self.deleted_at = len(self.events.read_text().splitlines())


def compare_kubelets():
    """Shows both kubelets the same plugins, and returns a table."""
    simulated = SimulatedKubelet()
    (simulated.folder / "plugins").mkdir(parents=True)
    (simulated.folder / "plugins_registry").mkdir()
    simulated.start()
    kubelets = [RealKubelet(), simulated]
    times = [restart_everything(kubelet) for kubelet in kubelets]
    rows = [["", "real", "simulated"]]
    rows += [[event, *(f"{took[event]:.1f} s" for took in times)] for event in times[0]]
    for answer, plugin, accepted in ANSWERS:
        verdicts = [register(kubelet, plugin) for kubelet in kubelets]
        if verdicts != [accepted, accepted]:
            raise Failure(f"{answer}: accepted is {verdicts}, expected {accepted}")
        rows.append([answer, *["accepted" if accepted else "refused"] * 2])
    simulated.stop()
    rows.append(["CSIDriver object for a name with capitals", refuse_csidriver(), "found by `verify`"])
    return table(rows)


def refuse_csidriver():
    """A name that a kubelet accepts, and the API server does not."""
    name = NAME.capitalize()
    try:
        cluster.api("/apis/storage.k8s.io/v1/csidrivers", {"metadata": {"name": name}})
    except Failure:
        report = cluster.output([OURS, "verify", "--command", f"{OURS} serve --name {name} --vendor-version 1.2.3"], False)
        if "No CSIDriver object can have this name" in report:
            return "refused"
    raise Failure(f"{name} is accepted")


def restart_everything(kubelet):
    """Restarts plugin, agent and kubelet by turns, and returns how long it takes until the plugin is registered again."""
    socket, registry = kubelet.folder / "plugins/csi.sock", kubelet.folder / "plugins_registry"
    took = {}

    def start_plugin(name, node_id, max_volumes):
        identity = ["--name", name, "--vendor-version", "1", "--node-id", node_id, "--max-volumes", str(max_volumes)]
        return cluster.run(OURS, "serve", "--endpoint", socket, *identity)

    def start_agent():
        return cluster.run(OURS, "agent", "--endpoint", socket, "--register", "--plugin-registration-path", registry)

    def expect(event, *drivers, seconds=15):
        begin = time.monotonic()
        wait_for(event, lambda: kubelet.drivers() == list(drivers), seconds)
        took[event] = time.monotonic() - begin

    driver = (NAME, "node-a", 16)
    plugin, agent = start_plugin(*driver), start_agent()
    expect("plugin and agent start", driver)
    for change, driver in {
        "node ID": (NAME, "node-b", 16),
        "volume limit": (NAME, "node-b", 32),
        "name": ("other.example.org", "node-b", 32),
    }.items():
        stop(plugin)
        plugin = start_plugin(*driver)
        expect(f"the plugin restarts with another {change}", driver)
    kubelet.delete_csinode()
    next(registry.glob("*.sock")).unlink()
    expect("CSINode and registration socket are deleted", driver)
    kubelet.stop()
    kubelet.delete_csinode()
    kubelet.start()
    expect("the kubelet restarts without a CSINode", driver)

    stop(plugin)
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
    stop(agent)
    expect("the agent stops")
    stop(plugin)
    return took


def register(kubelet, answers):
    """Whether the kubelet accepts a plugin that says this."""
    socket, registry = kubelet.folder / "plugins/csi.sock", kubelet.folder / "plugins_registry"
    plugin = cluster.run(BUILT / "sidecars", "plugin", socket, registry, *answers.split(), stdout=subprocess.PIPE)
    accepted = plugin.stdout.readline() == "registered\n"
    stop(plugin)
    for file in (socket, *registry.iterdir()):
        file.unlink()
    return accepted


def stop(process):
    process.terminate()
    process.wait()


def table(rows):
    return "".join(f"\n  {' | '.join(row)}" for row in rows) + "\n "


def is_registered(plugin):
    return any(name == plugin for name, _, _ in RealKubelet().drivers())


def run_daemonset():
    """Runs driver and agent in a pod, and returns how long it takes after each event until the driver is registered."""
    manifest = (INTEROP.parent / "deploy/daemonset.yaml").read_text()
    kubelet = RealKubelet()
    rows = []

    def expect(event):
        begin = time.monotonic()
        wait_for(event, lambda: is_registered(NAME), 60)
        rows.append([event, f"{time.monotonic() - begin:.1f} s"])

    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    expect("`kubectl apply -f deploy/daemonset.yaml`")
    kubectl("rollout status daemonset/csi-driver --namespace kube-system --timeout=60s")
    kubectl("rollout restart daemonset/csi-driver --namespace kube-system")
    wait_for("the old pod goes", lambda: not is_registered(NAME))
    expect("`kubectl rollout restart`")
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
    # Two drivers cannot have the same socket. The first one has to keep it, as long as it is ready.
    kubectl("rollout status daemonset/csi-driver --namespace kube-system --timeout=60s")
    surge = '{"spec": {"updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}}'
    kubectl(f"patch daemonset/csi-driver --namespace kube-system --patch '{surge}'")
    kubectl("rollout restart daemonset/csi-driver --namespace kube-system")
    status = kubectl("rollout status daemonset/csi-driver --namespace kube-system --timeout=15s", check=False)
    if "successfully" in status or not is_registered(NAME):
        raise Failure(f"update with maxSurge: {status}")
    rows.append(["update with `maxSurge: 1`", "the new pod does not get ready"])
    kubectl("delete -f -", input=manifest)
    wait_for("the driver is gone", lambda: not kubelet.drivers(), 60)
    return table(rows)


def replace_sidecars():
    """Runs charts of other drivers with csi-identity in the place of their sidecars, and of the driver itself."""
    modules = Path(cluster.shell("go env GOMODCACHE").strip())
    rows = []
    for name, (chart, templates, socket) in CHARTS.items():
        only = [f"--show-only=templates/{template}.yaml" for template in templates]
        manifest = cluster.helm("template", "chart", modules / chart, *only)
        plugin = f"exec csi-identity serve --name {name} --vendor-version 1 --node-id node-a --endpoint {socket}"
        for image in re.findall(r'image: "?([^\s"]+)', manifest):
            is_sidecar = re.search("registrar|livenessprobe", image)
            cluster.import_image(image, *([] if is_sidecar else [["busybox", "csi-identity"], ["sh", "-c", plugin]]))
        begin = time.monotonic()
        kubectl("apply -f -", input=manifest)
        wait_for(f"{name} is registered", lambda: is_registered(name), 60)
        # Some charts ask livenessprobe whether the pod is ready.
        kubectl("wait --for=condition=Ready pod --all --timeout=60s")
        rows.append([name, f"{time.monotonic() - begin:.1f} s"])
        kubectl("delete -f -", input=manifest)
    return table(rows)
