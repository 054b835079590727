"""A reader follows the agent's guide for two drivers, and then tries the example of the install page."""

import re
import shutil

import pytest
import yaml

from harness import cluster, scripted, status
from harness.cluster import NODE, WORK, api, kubectl, until
from harness.leftovers import delete_workloads, nothing_is_left
from harness.objects import is_registered
from harness.pages import ROOT, blocks
from harness.switching import User
from harness.workloads import create, execute, wait_until_ready

GUIDES = ROOT / "docs/guides"
STEPS = blocks(GUIDES / "agent.md", "console")
[COPY, VERIFY, RUN_NODES, PUBLISH, RUN_CONTROLLERS, CREATE, EXPAND, DELETE] = STEPS
[REMOVE] = blocks(GUIDES / "agent.md", "bash")
[MOUNTS, VOLUME] = blocks(GUIDES / "agent.md", "yaml")
ARCHIVE = WORK / "archive"
# Another driver's pod with the usual port of livenessprobe, and without a PriorityClass
NEIGHBOUR = """
apiVersion: v1
kind: Pod
metadata: {name: neighbour}
spec:
  hostNetwork: true
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: busybox:1.37
      command: [httpd, -f, -p, "9808"]
      ports: [{containerPort: 9808}]
      readinessProbe: {tcpSocket: {port: 9808}, periodSeconds: 1}
"""


@pytest.fixture(autouse=True)
def archive(viewer, afterwards):
    shutil.copytree(ROOT / "deploy", ARCHIVE)
    afterwards.callback(shutil.rmtree, ARCHIVE)


@pytest.mark.timeout(900)
def test_two_drivers_work_side_by_side_and_survive_the_example(afterwards):
    # The second driver has the name that the files use as a placeholder.
    first, second = Reader("disk.acme.io"), Reader("disk.example.org")
    for reader in first, second:
        afterwards.callback(reader.remove)
        reader.deploy()
    pods = [first.pods(), second.pods()]

    user = User(3)
    user.directory = ARCHIVE
    [start, remove] = [block for block in blocks(GUIDES / "install.md", "console") if "trial" in block]
    assert "trial.example.org" in follow(user, re.sub("IMAGE=.*", "IMAGE=csi-identity:dev", start))
    follow(user, remove)
    until("the example is gone", lambda: not is_registered("trial.example.org"), 60)
    assert [first.pods(), second.pods()] == pods
    for reader in first, second:
        assert is_registered(reader.driver) and kubectl(f"get csidriver {reader.driver}")
        assert not reader.may("controller", "update leases/kube-scheduler --namespace=kube-system")

    publish_version_and_remove_taint(first)
    assert first.may("node", "patch csinodes") and not second.may("node", "patch csinodes")
    use_a_volume(first)


@pytest.mark.timeout(600)
def test_drivers_with_host_network_evict_nobody_and_a_slow_driver_registers(afterwards):
    cluster.import_images(NEIGHBOUR)
    kubectl("apply -f -", input=NEIGHBOUR)
    kubectl("wait --for=condition=Ready pod/neighbour --timeout=60s")
    fast, slow = Reader("fast.acme.io"), Reader("slow.acme.io", port=21809)
    for reader, delay in (fast, 0), (slow, 45):
        afterwards.callback(reader.remove)
        nodes = reader.with_driver(re.sub("# (hostNetwork|dnsPolicy)", r"\1", reader.nodes))
        image, start = f"example.org/scripted-driver:{delay}s", f'sleep {delay}; exec scripted-driver "$@"'
        cluster.import_image(image, ["busybox", "scripted-driver"], ["sh", "-c", start, "sh"])
        (reader.directory / "daemonset.yaml").write_text(nodes.replace("example.org/scripted-driver:1", image))
        reader.deploy()

    assert is_registered(fast.driver) and is_registered(slow.driver)
    pods = [api("/api/v1/namespaces/default/pods/neighbour")]
    pods += api("/api/v1/pods?labelSelector=component%3Dnode")["items"]
    assert len(pods) == 3
    for pod in pods:
        assert pod["spec"]["hostNetwork"] and "deletionTimestamp" not in pod["metadata"]
        assert {(state["ready"], state["restartCount"]) for state in pod["status"]["containerStatuses"]} == {(True, 0)}
    assert f"debug node/{NODE} -n fast-acme-io " in fast.run("csi-identity status $DRIVER")


@pytest.mark.timeout(600)
def test_the_deletions_keep_a_users_volumes(afterwards):
    reader, other = Reader("disk.acme.io"), Reader("other.acme.io")
    afterwards.callback(reader.remove)
    afterwards.callback(other.remove)
    reader.deploy()
    follow(reader, CREATE)
    create("example", "example", "1Gi")
    wait_until_ready("example")
    execute("example", "echo monday >/data/file")
    follow(reader, DELETE)
    assert "not found" in reader.run(DELETE.removeprefix("$ "), fails=True)

    pods = reader.pods()
    for mistake in ("", "DRIVER=$NAME\n"):
        assert "still has PVs" in reader.run(mistake + REMOVE, fails=True)
    assert "expected the directory" in reader.run(f"DRIVER={other.driver}\n{REMOVE}", fails=True)
    other.run("kubectl apply -n $NAME -f volume.yaml")
    assert "still has persistentvolumeclaim/example" in other.run(REMOVE, fails=True)
    follow(other, DELETE)
    assert (reader.pods(), execute("example", "cat /data/file")) == (pods, "monday\n")
    execute("example", "rm /data/file")
    delete_workloads()
    nothing_is_left()

    # The removal fails halfway. `reader.remove` repeats it.
    reader.run("mv node-rbac.yaml misplaced")
    assert "does not exist" in reader.run(REMOVE, fails=True)
    reader.run("mv misplaced node-rbac.yaml; kubectl get namespace $NAME")


def publish_version_and_remove_taint(reader):
    nodes = reader.nodes.replace("# - --publish", "- --publish").replace("Token: false", "Token: true")
    (reader.directory / "daemonset.yaml").write_text(reader.with_driver(nodes))
    follow(reader, PUBLISH)
    follow(reader, RUN_NODES)
    status.wait_for_state(reader.driver, "ready")
    assert not reader.may("node", "patch nodes")

    taint = f"{reader.driver}/not-ready"
    kubectl(f"taint node {NODE} {taint}:NoSchedule")
    (reader.directory / "daemonset.yaml").write_text(reader.with_driver(nodes.replace("# - --", "- --")))
    reader.run("sed -i 's/# - /- /' node-rbac.yaml")
    reader.run("csi-identity verify --strict --manifests .")
    follow(reader, PUBLISH)
    until("the taint is removed", lambda: taint not in kubectl(f"get node {NODE} -o jsonpath={{.spec.taints}}"), 90)
    status.wait_for_state(reader.driver, "ready")
    annotations = api(f"/apis/storage.k8s.io/v1/csinodes/{NODE}")["metadata"]["annotations"]
    assert re.match(r"version: \d", annotations[status.PREFIX + reader.driver])


def use_a_volume(reader):
    follow(reader, CREATE)
    [disk] = reader.array.glob("volumes/*")
    assert (reader.array / "attached" / disk.name).read_text() == NODE
    assert "a pod has written" in reader.run("../run-canary example")
    follow(reader, EXPAND)
    assert disk.stat().st_size == 2 << 30
    follow(reader, DELETE)
    nothing_is_left()
    assert not [*reader.array.glob("volumes/*"), *reader.array.glob("attached/*")]
    assert "forbidden" not in reader.run("kubectl logs -n $NAME --selector=app=$NAME --container=agent --tail=-1")


class Reader(User):
    """Has prepared the manifests for the scripted driver. A directory of the node acts as its storage array."""

    def __init__(self, driver, port=None):
        super().__init__(3)
        self.driver, self.array, self.directory = driver, scripted.DIR / driver, ARCHIVE
        copy = re.sub(r"PORT=\d+", f"PORT={port}", COPY) if port else COPY
        name, directory = follow(self, copy.replace("disk.acme.io", driver) + "$ echo $NAME $PWD\n").split()[-2:]
        self.environment |= {"DRIVER": driver, "NAME": name}
        self.directory = ARCHIVE / directory
        self.nodes = (self.directory / "daemonset.yaml").read_text()
        for file in self.directory / "daemonset.yaml", self.directory / "controller.yaml":
            file.write_text(self.with_driver(file.read_text()))
        (self.directory / "volume.yaml").write_text(VOLUME.replace("disk.acme.io", driver))
        cluster.import_images(VOLUME)

    def with_driver(self, manifest):
        """Puts the scripted driver into the container `driver`, and imports the images."""
        objects = list(yaml.safe_load_all(manifest.replace("attachRequired: false", "attachRequired: true")))
        pod = objects[-1]["spec"]["template"]["spec"]
        [driver] = [container for container in pod["containers"] if container["name"] == "driver"]
        arguments = ["--endpoint=unix:///csi/csi.sock", "--network", "--dir=/array", f"--name={self.driver}"]
        if objects[-1]["kind"] == "DaemonSet":
            arguments.append(f"--node-id={NODE}")
            driver.update(yaml.safe_load(MOUNTS), resources={})
        driver.update(image="example.org/scripted-driver:1", args=arguments)
        driver["volumeMounts"].append({"name": "array", "mountPath": "/array"})
        pod["volumes"].append({"name": "array", "hostPath": {"path": str(self.array), "type": "DirectoryOrCreate"}})
        manifest = yaml.safe_dump_all(objects)
        cluster.import_images(manifest)
        return manifest

    def deploy(self):
        follow(self, VERIFY.replace("verify", "verify --strict"))
        follow(self, RUN_NODES)
        follow(self, RUN_CONTROLLERS)
        self.wait_for_leaders()

    def wait_for_leaders(self):
        status.wait_for_report(
            self.driver, "four leaders", lambda report: len(report["leaders"]) == 4 and not report["problems"]
        )

    def pods(self):
        return self.run("kubectl get pods -n $NAME -o jsonpath='{.items[*].metadata.uid}'")

    def may(self, account, request):
        command = f"kubectl auth can-i {request} --as=system:serviceaccount:$NAME:$NAME-{account} 2>/dev/null || true"
        return {"yes": True, "no": False}[self.run(command).strip()]

    def remove(self):
        self.run(REMOVE)
        assert "not found" in self.run(REMOVE, fails=True)
        until("the kubelet forgets the driver", lambda: not is_registered(self.driver), 30)
        assert status.PREFIX + self.driver not in kubectl(f"get csinode {NODE} -o jsonpath={{.metadata.annotations}}")


def follow(user, block):
    """Runs the commands of a block, and expects the output that the page shows."""
    output = user.run("\n".join(re.findall(r"(?m)^\$ (.*)", block)))
    for expected in re.findall(r"(?m)^[^$\n].*", block):
        assert expected in output
    return output
