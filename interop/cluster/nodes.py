"""Three nodes: copies find their source, and volumes survive updates, drains and the loss of a node."""

import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from typing import Any

import cluster
import volumes
from cluster import KUBELET, NODE, api, kubectl
from killer import Killer
from machines import Machine
from network import NetworkDriver, attachments
from objects import CLAIMS, capacities, get, revisions
from processes import BUILT, wait_for
from scripted import DIR, KUBECONFIG, SOCKET
from volumes import PODS, execute, expect

MACHINES = SECOND, THIRD = [Machine(name) for name in cluster.MORE_NODES]
NODES = [NODE, *cluster.MORE_NODES]
DAEMON_SET = "/apis/apps/v1/namespaces/kube-system/daemonsets/loop"
HOSTNAME = "kubernetes.io/hostname"
CLONE = {"kind": "PersistentVolumeClaim", "name": "original"}
RESTORE = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"}
IMMEDIATE = """\
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: loop-immediate}
provisioner: loop.csi.internal
"""
# Each number is on the volume before the next one comes.
COUNT = "i=0; while true; do i=$((i + 1)); echo $i >> /data/count; sync /data/count; sleep 0.5; done"

# The checksum of what was written last to each claim
checksums: dict[str, str] = {}


def steps() -> dict[str, Callable[[], str]]:
    """Each builds on those before it."""
    storage = NetworkStorage()
    return {
        "two more nodes join": join,
        "copies find the node of their source": copy,
        "copies that cannot be made or used": refuse_copies,
        "a rolling update under load": update,
        "attached volumes on three nodes": storage.start,
        "disks move while their driver is killed": move_disks,
        "a node is drained": drain,
        "a node dies": die,
        "the attached volumes are deleted": storage.delete_volumes,
        "a node is removed and added again": replace,
        "the two nodes leave": leave,
        "the scripted driver stops": storage.stop,
    }


def join() -> str:
    images = [container["image"] for container in api(DAEMON_SET)["spec"]["template"]["spec"]["containers"]]
    for machine in MACHINES:
        machine.install([*images, "docker.io/library/pause:1", "docker.io/library/busybox:latest"])
    until("the driver is ready on all nodes", is_rolled_out)
    until("all nodes publish their capacity", lambda: nodes_with_capacity() == set(NODES))
    return "the driver is ready on all three"


def copy() -> str:
    kubectl("apply -f -", input=IMMEDIATE)
    create("original", SECOND.name)
    wait_on(SECOND.name, "original")
    monday = write("original")
    kubectl("apply -f -", input=volumes.SNAPSHOT)
    kubectl("wait --for=jsonpath={.status.readyToUse}=true volumesnapshot/monday --timeout=60s")
    tuesday = write("original")
    copies = {}
    for storage_class in ("loop", "loop-immediate"):
        create(f"restore-{storage_class}", NODE, storage_class, source=RESTORE)
        create(f"clone-{storage_class}", THIRD.name, storage_class, source=CLONE)
        copies |= {f"restore-{storage_class}": monday, f"clone-{storage_class}": tuesday}
    wait_on(SECOND.name, *copies)
    for name, checksum in copies.items():
        check(name, checksum)
    for name in ("restore-loop", "clone-loop"):
        wait_for_event(name, f"The source is on node {SECOND.name}")
    delete(*copies)
    kubectl("delete -f -", input=IMMEDIATE)
    return "restores and clones have the right content, also with Immediate binding"


def refuse_copies() -> str:
    create("elsewhere", THIRD.name, source=CLONE, is_required=True)
    create("too-large", NODE, source=CLONE, size="1Gi")
    wait_for_event("elsewhere", f"The source is on node {SECOND.name}")
    wait_for_event("elsewhere-0", "PersistentVolume's node affinity")
    wait_for_event("too-large", f"on node {SECOND.name}, which has the source")
    expect_calm("elsewhere", "too-large")
    delete("elsewhere", "too-large")
    return "events say that the pod cannot run there or that the node is full, and nothing spins"


def update() -> str:
    for node in NODES:
        create(f"writer-{node}", node, command=COUNT)
    for node in NODES:
        wait_on(node, f"writer-{node}")
    before = {node: len(numbers(node)) for node in NODES}
    kubectl("rollout restart daemonset/loop --namespace=kube-system")
    deadline, names, made = time.monotonic() + 180, (f"load-{number}" for number in count()), 0
    while not is_rolled_out():
        expect(time.monotonic() < deadline, "the rolling update does not end")
        load = dict(zip(NODES, names))
        for node, name in load.items():
            create(name, node, is_required=True)
        for node, name in load.items():
            wait_on(node, name)
        delete(*load.values())
        made += len(load)
    for node in NODES:
        written = numbers(node)
        expect(written == list(range(1, len(written) + 1)), f"the pod on {node} was interrupted")
        expect(len(written) > before[node], f"the pod on {node} has stopped writing")
    return f"3 pods write without a gap while {made} volumes come and go"


def is_formatting() -> bool:
    return any(file.read_text().endswith("Formatting\n") for file in DIR.glob("records/*"))


def move_disks() -> str:
    names, killers = [f"disk-{number}" for number in range(6)], [Killer(machine.name) for machine in MACHINES]
    with ThreadPoolExecutor() as pool:
        first = pool.submit(Killer(SECOND.name).kill_when, is_formatting)
        for name in names:
            create(name, SECOND.name, "scripted", size="300Mi", is_required=True)
        first.result()
    for killer in killers:
        killer.allowed = 3
        killer.start()
    wait_on(SECOND.name, *names)
    records = {name: record(name) for name in names}
    for machine in (THIRD, SECOND, THIRD):
        for name in names:
            write(name)
        for killer in killers:
            killer.allowed = 3
        patch = json.dumps({"spec": {"template": {"spec": {"nodeSelector": {HOSTNAME: machine.name}}}}})
        kubectl(f"patch statefulset {' '.join(names)} --patch '{patch}'")
        wait_on(machine.name, *names)
        for name in names:
            expect_attached(name)
            check(name, checksums[name])
            expect(record(name) == records[name] and records[name].count("Used") == 1, f"{name} was formatted again")
    kills = 1 + sum(killer.stop() for killer in killers)
    expect(kills >= 10, f"the driver was killed only {kills} times")
    delete(*names)
    interrupted = sum(states.count("Formatting") - 1 for states in records.values())
    return f"6 blank disks move 3 times with their data; {kills} kills, {interrupted} of them during formatting"


def drain() -> str:
    before = numbers(THIRD.name)
    kubectl(f"drain {THIRD.name} --ignore-daemonsets --timeout=60s")
    wait_until_moved(THIRD)
    kubectl(f"uncordon {THIRD.name}")
    expect_continued(THIRD, before)
    return "the disk follows its pod with its data, the local one waits with its data"


def die() -> str:
    before = numbers(SECOND.name)
    SECOND.cut_power()
    # What Kubernetes asks of an administrator who knows that the node is off
    taint = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
    kubectl(f"taint node {SECOND.name} {taint}")
    wait_until_moved(SECOND)
    SECOND.switch_on()
    start_scripted_driver(SECOND)
    kubectl(f"taint node {SECOND.name} {taint}-")
    expect_continued(SECOND, before)
    wait_on(SECOND.name, "original")
    check("original", checksums["original"])
    return "the disk follows its pod with its data, the local ones come back with their data"


def replace() -> str:
    before = numbers(SECOND.name)
    SECOND.cut_power()
    create("stranded", SECOND.name)
    until("the scheduler chooses the dead node", lambda: selected_node("stranded") == SECOND.name)
    SECOND.leave()
    copies = {"late-clone": CLONE, "late-restore": RESTORE}
    for name, source in copies.items():
        create(name, NODE, source=source)
    for name in copies:
        wait_for_event(name, "cannot use the node of the source")
    expect_calm(*copies)
    delete("late-restore")
    wait_for_event("stranded", f"node {SECOND.name} does not exist")
    until("the claim gets another node", lambda: node_of("stranded"))
    until("the capacity of the node goes", lambda: SECOND.name not in nodes_with_capacity())
    SECOND.switch_on()
    expect_continued(SECOND, before)
    wait_on(SECOND.name, "original", "late-clone")
    for name in ("original", "late-clone"):
        check(name, checksums["original"])
    return "a new claim goes to another node, copies wait with an event, and the data comes back"


def leave() -> str:
    kubectl("delete statefulset,pvc,volumesnapshot --all --timeout=120s")
    volumes.nothing_is_left()
    for machine in MACHINES:
        until(f"the disk of {machine.name} is empty", lambda it=machine: not list(it.folder.glob("disk/*/*")))
        machine.remove()
    until("only the first node has capacity", lambda: nodes_with_capacity() == {NODE})
    return "nothing is left"


class NetworkStorage:
    """The scripted driver on all nodes, and its controllers on the first. Its volumes are blank disks."""

    driver: NetworkDriver

    def start(self) -> str:
        self.driver = NetworkDriver(ours=True)
        self.driver.run_driver("--network", "--disks")
        for machine in MACHINES:
            start_scripted_driver(machine)
        # Without --strict-topology, a volume is for all nodes that have the driver when it is created.
        labelled = "/api/v1/nodes?labelSelector=topology.scripted.example.org/node"
        until("all nodes have the driver", lambda: len(api(labelled)["items"]) == len(NODES))
        agent = [BUILT / "csi-identity", "agent", f"--endpoint=unix://{SOCKET}", KUBECONFIG]
        self.driver.run(*agent, "--controllers=provisioner,attacher", "--leader-election")
        for machine in MACHINES:
            create(f"attached-{machine.name}", machine.name, "scripted")
        for machine in MACHINES:
            wait_on(machine.name, f"attached-{machine.name}")
            write(f"attached-{machine.name}")
            expect_attached(f"attached-{machine.name}")
        return "each is attached to the node of its pod"

    def delete_volumes(self) -> str:
        delete(*(f"attached-{machine.name}" for machine in MACHINES))
        until("the volumes are deleted", lambda: not attachments() and not self.driver.volumes())
        return "nothing is left"

    def stop(self) -> str:
        self.driver.stop()
        return "no entry in the CSINode"


def start_scripted_driver(machine: Machine) -> None:
    (machine.folder / "kubelet" / SOCKET.parent.relative_to(KUBELET)).mkdir(parents=True, exist_ok=True)
    options = [f"--dir={DIR}", f"--endpoint=unix://{SOCKET}", f"--node-id={machine.name}", "--network", "--disks"]
    options += ["--register", f"--plugin-registration-path={KUBELET}/plugins_registry"]
    restarted = ["sh", "-c", 'while true; do setsid "$@"; sleep 0.05; done', "sh"]
    machine.run(*restarted, BUILT / "scripted-driver", *options, log="scripted")


def wait_until_moved(machine: Machine) -> None:
    name = f"attached-{machine.name}"
    until(f"{name} runs on another node", lambda: node_of(name) not in (None, machine.name), 180)
    expect_attached(name)
    check(name, checksums[name])
    expect(record(name) == ["Blank", "Formatting", "Used"], f"{name} was not formatted once: {record(name)}")


def record(name: str) -> list[str]:
    """All that the driver has recorded about whether a disk has data."""
    return (DIR / "records" / get(name)["spec"]["volumeName"]).read_text().split()


def expect_attached(name: str) -> None:
    """The driver and Kubernetes agree that a volume is attached to the node of its pod, and to no other."""
    volume, node = get(name)["spec"]["volumeName"], node_of(name)
    specs = [attachment["spec"] for attachment in attachments()]
    nodes = [spec["nodeName"] for spec in specs if spec["source"]["persistentVolumeName"] == volume]
    nodes += [file.read_text() for file in DIR.glob(f"attached/{volume}")]
    expect(nodes == [node, node], f"{name} runs on {node}, but is attached to {nodes}")


def expect_continued(machine: Machine, before: list[int]) -> None:
    """The writer of a node runs again, and finds what it had written. The last number may not have been synced."""
    wait_on(machine.name, f"writer-{machine.name}")
    expect(numbers(machine.name)[: len(before) - 1] == before[:-1], f"numbers are missing on {machine.name}")


def expect_calm(*claims: str) -> None:
    """Claims stay as they are, and attempts back off."""

    def attempts(claim: str) -> int:
        return sum(event.get("count", 1) for event in events(claim) if event["reason"] == "Provisioning")

    for claim in claims:
        before = attempts(claim)
        with revisions(CLAIMS, claim) as states:
            time.sleep(5)
        expect(len(states()) == 1, f"{claim} has had {len(states())} states in five seconds")
        expect(attempts(claim) - before <= 4, f"{claim} is tried again without a backoff")


def create(
    name: str,
    node: str,
    storage_class: str = "loop",
    *,
    size: str = "16Mi",
    source: dict[str, str] | None = None,
    command: str = "sleep infinity",
    is_required: bool = False,
) -> None:
    """Creates a claim, and a StatefulSet whose one pod has it at /data and prefers a node."""
    claim = {"accessModes": ["ReadWriteOnce"], "storageClassName": storage_class, "dataSource": source}
    api(CLAIMS, {"metadata": {"name": name}, "spec": {**claim, "resources": {"requests": {"storage": size}}}})
    container = {"name": "main", "image": "busybox", "imagePullPolicy": "Never", "command": ["sh", "-c", command]}
    term = {"weight": 100, "preference": {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]}}
    pod = {
        "containers": [{**container, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}},
        "nodeSelector": {HOSTNAME: node} if is_required else {},
        "terminationGracePeriodSeconds": 1,
    }
    labels = {"app": name}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    api("/apis/apps/v1/namespaces/default/statefulsets", {"metadata": {"name": name}, "spec": spec})


def delete(*names: str) -> None:
    kubectl(f"delete statefulset,pvc {' '.join(names)} --wait=false")


def write(name: str) -> str:
    checksums[name] = execute(f"{name}-0", "head -c 1000000 /dev/urandom | tee /data/file | md5sum; sync /data/file")
    return checksums[name]


def check(name: str, checksum: str) -> None:
    expect(execute(f"{name}-0", "md5sum < /data/file") == checksum, f"{name} has the wrong content")


def numbers(node: str) -> list[int]:
    return [int(line) for line in execute(f"writer-{node}-0", "cat /data/count").split()]


def node_of(name: str) -> str | None:
    """Where the pod of a claim is ready."""
    for pod in api(f"{PODS}?labelSelector=app={name}")["items"]:
        conditions = {it["type"]: it["status"] for it in pod["status"].get("conditions", [])}
        if conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]:
            return pod["spec"]["nodeName"]
    return None


def selected_node(claim: str) -> str | None:
    return get(claim)["metadata"].get("annotations", {}).get("volume.kubernetes.io/selected-node")


def nodes_with_capacity() -> set[str]:
    return {node for capacity in capacities() for node in capacity["nodeTopology"]["matchLabels"].values()}


def is_rolled_out() -> bool:
    daemon_set = api(DAEMON_SET)
    status = daemon_set["status"]
    is_current = status["observedGeneration"] == daemon_set["metadata"]["generation"]
    return is_current and status.get("updatedNumberScheduled") == status["numberReady"] == len(NODES)


def events(name: str) -> list[dict[str, Any]]:
    return api(f"/api/v1/namespaces/default/events?fieldSelector=involvedObject.name={name}")["items"]


def wait_for_event(name: str, text: str) -> None:
    until(f'an event of {name} says "{text}"', lambda: any(text in event["message"] for event in events(name)))


def wait_on(node: str, *names: str) -> None:
    until(f"{', '.join(names)} on {node}", lambda: all(node_of(name) == node for name in names))


def until(what: str, condition: Callable[[], object], seconds: int = 120) -> None:
    """Like `wait_for`, but leaves the processors to the nodes."""
    wait_for(what, lambda: condition() or time.sleep(0.3), seconds)
