"""Three nodes: copies find their source, and volumes survive updates, drains and the loss of a node."""

import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from harness import cluster, leftovers, scripted, workloads
from harness.cluster import KUBELET, NODE, api, kubectl
from harness.killer import Killer
from harness.machines import MACHINES, Machine
from harness.nodes import (
    HOSTNAME,
    NODES,
    check,
    checksums,
    create,
    is_rolled_out,
    node_of,
    nodes_with_capacity,
    until,
    wait_on,
    write,
)
from harness.objects import (
    CLAIMS,
    attachments,
    events_about,
    get,
    registered,
    revisions,
    wait_for_event,
)
from harness.processes import BUILT
from harness.scripted import DIR, KUBECONFIG, SOCKET, NetworkDriver
from harness.workloads import CLONE, RESTORE, take_snapshot

pytestmark = [pytest.mark.usefixtures("three_nodes"), pytest.mark.timeout(900)]

SECOND, THIRD = MACHINES
IMMEDIATE = """\
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: loop-immediate}
provisioner: loop.csi.internal
"""
# Each number is on the volume before the next one comes.
COUNT = "i=0; while true; do i=$((i + 1)); echo $i >> /data/count; sync /data/count; sleep 0.5; done"
# The scripted driver of each node is restarted as long as this file exists.
RESTART = DIR / "restart"


@pytest.fixture
def original(three_nodes):
    """A claim on the second node, and its snapshot. Returns the checksum of that snapshot."""
    create("original", SECOND.name)
    wait_on(SECOND.name, "original")
    monday = write("original")
    take_snapshot(60)
    write("original")
    return monday


@pytest.fixture
def writers(three_nodes):
    for node in NODES:
        create(f"writer-{node}", node, command=COUNT)
    for node in NODES:
        wait_on(node, f"writer-{node}")
        until(f"the pod on {node} has written", lambda node=node: len(numbers(node)) > 2)


@pytest.fixture
def disks(three_nodes, afterwards):
    """The scripted driver on all nodes, and its controllers on the first. Its volumes are blank disks."""
    driver = NetworkDriver(ours=True)
    driver.run_driver("--network", "--disks")
    RESTART.touch()
    for machine in MACHINES:
        start_scripted_driver(machine)
    afterwards.callback(stop_disks, driver)
    # Without --strict-topology, a volume is for all nodes that have the driver when it is created.
    labelled = "/api/v1/nodes?labelSelector=topology.scripted.example.org/node"
    until("all nodes have the label", lambda: len(api(labelled)["items"]) == len(NODES))
    until("all nodes have the driver", lambda: registered().count(scripted.NAME) == len(NODES))
    agent = [BUILT / "csi-identity", "agent", f"--endpoint=unix://{SOCKET}", KUBECONFIG]
    driver.run(*agent, "--controllers=provisioner,attacher", "--leader-election")


@pytest.fixture
def attached(disks):
    """A disk with data on each of the two nodes."""
    for machine in MACHINES:
        create(f"attached-{machine.name}", machine.name, "scripted")
    for machine in MACHINES:
        wait_on(machine.name, f"attached-{machine.name}")
        write(f"attached-{machine.name}")
        expect_attached(f"attached-{machine.name}")


def test_copies_find_the_node_of_their_source(original):
    """Also with Immediate binding."""
    kubectl("apply -f -", input=IMMEDIATE)
    monday, tuesday = original, checksums["original"]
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


def test_copies_that_cannot_be_made_or_used(original):
    """Events say that the pod cannot run there or that the node is full, and nothing spins."""
    create("elsewhere", THIRD.name, source=CLONE, is_required=True)
    create("too-large", NODE, source=CLONE, size="1Gi")
    wait_for_event("elsewhere", f"The source is on node {SECOND.name}")
    wait_for_event("elsewhere-0", "PersistentVolume's node affinity")
    wait_for_event("too-large", f"on node {SECOND.name}, which has the source")
    expect_calm("elsewhere", "too-large")
    delete("elsewhere", "too-large")


def test_rolling_update_under_load(writers):
    before = {node: len(numbers(node)) for node in NODES}
    kubectl("rollout restart daemonset/loop --namespace=kube-system")
    deadline, names, made = time.monotonic() + 180, (f"load-{number}" for number in count()), 0
    while not is_rolled_out():
        assert time.monotonic() < deadline, "the rolling update does not end"
        load = dict(zip(NODES, names))
        for node, name in load.items():
            create(name, node, is_required=True)
        for node, name in load.items():
            wait_on(node, name)
        delete(*load.values())
        made += len(load)
    for node in NODES:
        written = numbers(node)
        assert written == list(range(1, len(written) + 1)), f"the pod on {node} was interrupted"
        assert len(written) > before[node], f"the pod on {node} has stopped writing"
    print(f"3 pods write without a gap while {made} volumes come and go")


def is_formatting() -> bool:
    return any(file.read_text().endswith("Formatting\n") for file in DIR.glob("records/*"))


def test_disks_move_while_their_driver_is_killed(disks):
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
            assert record(name) == records[name] and records[name].count("Used") == 1, f"{name} was formatted again"
    kills = 1 + sum(killer.stop() for killer in killers)
    assert kills >= 10, f"the driver was killed only {kills} times"
    delete(*names)
    interrupted = sum(states.count("Formatting") - 1 for states in records.values())
    print(f"6 blank disks move 3 times with their data; {kills} kills, {interrupted} of them during formatting")


def test_node_is_drained(writers, attached):
    """The disk follows its pod with its data, the local one waits with its data."""
    before = numbers(THIRD.name)
    kubectl(f"drain {THIRD.name} --ignore-daemonsets --timeout=60s")
    wait_until_moved(THIRD)
    kubectl(f"uncordon {THIRD.name}")
    expect_continued(THIRD, before)


def test_node_dies(original, writers, attached):
    """The disk follows its pod with its data, the local ones come back with their data."""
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


def test_node_is_removed_and_added_again(original, writers):
    """A new claim goes to another node, copies wait with an event, and the data comes back."""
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
    # A busy scheduler can retry before its cache has the changed PVC. Its next attempt is five minutes later.
    until("the claim gets another node", lambda: node_of("stranded"), 400)
    until("the capacity of the node goes", lambda: SECOND.name not in nodes_with_capacity())
    SECOND.switch_on()
    expect_continued(SECOND, before)
    wait_on(SECOND.name, "original", "late-clone")
    for name in ("original", "late-clone"):
        check(name, checksums["original"])


def test_two_nodes_leave():
    for machine in MACHINES:
        machine.remove()
    until("only the first node has capacity", lambda: nodes_with_capacity() == {NODE})
    cluster.stop()


def start_scripted_driver(machine: Machine) -> None:
    (machine.folder / "kubelet" / SOCKET.parent.relative_to(KUBELET)).mkdir(parents=True, exist_ok=True)
    options = [f"--dir={DIR}", f"--endpoint=unix://{SOCKET}", f"--node-id={machine.name}", "--network", "--disks"]
    options += ["--register", f"--plugin-registration-path={KUBELET}/plugins_registry"]
    restarted = ["sh", "-c", f'while [ -e {RESTART} ]; do setsid "$@"; sleep 0.05; done', "sh"]
    machine.run(*restarted, BUILT / "scripted-driver", *options, log="scripted")


def stop_disks(driver: NetworkDriver) -> None:
    leftovers.delete_workloads()
    until("the volumes are deleted", lambda: not attachments() and not driver.volumes())
    RESTART.unlink()
    for machine in MACHINES:
        os.kill(int(Killer(machine.name).group()), signal.SIGTERM)
    driver.stop()


def wait_until_moved(machine: Machine) -> None:
    name = f"attached-{machine.name}"
    until(f"{name} runs on another node", lambda: node_of(name) not in (None, machine.name), 180)
    expect_attached(name)
    check(name, checksums[name])
    assert record(name) == ["Blank", "Formatting", "Used"], f"{name} was not formatted once: {record(name)}"


def record(name: str) -> list[str]:
    """All that the driver has recorded about whether a disk has data."""
    return (DIR / "records" / get(name)["spec"]["volumeName"]).read_text().split()


def expect_attached(name: str) -> None:
    """The driver and Kubernetes agree that a volume is attached to the node of its pod, and to no other."""
    volume, node = get(name)["spec"]["volumeName"], node_of(name)
    specs = [attachment["spec"] for attachment in attachments()]
    nodes = [spec["nodeName"] for spec in specs if spec["source"]["persistentVolumeName"] == volume]
    nodes += [file.read_text() for file in DIR.glob(f"attached/{volume}")]
    assert nodes == [node, node], f"{name} runs on {node}, but is attached to {nodes}"


def expect_continued(machine: Machine, before: list[int]) -> None:
    """The writer of a node runs again, and finds what it had written. The last number may not have been synced."""
    wait_on(machine.name, f"writer-{machine.name}")
    assert numbers(machine.name)[: len(before) - 1] == before[:-1], f"numbers are missing on {machine.name}"


def expect_calm(*claims: str) -> None:
    """Claims stay as they are, and attempts back off."""

    def attempts(claim: str) -> int:
        return sum(event.get("count", 1) for event in events_about(claim) if event["reason"] == "Provisioning")

    for claim in claims:
        before = attempts(claim)
        with revisions(CLAIMS, claim) as states:
            time.sleep(5)
        assert len(states()) == 1, f"{claim} has had {len(states())} states in five seconds"
        assert attempts(claim) - before <= 4, f"{claim} is tried again without a backoff"


def delete(*names: str) -> None:
    kubectl(f"delete statefulset,pvc {' '.join(names)} --wait=false")


def numbers(node: str) -> list[int]:
    return workloads.numbers(f"writer-{node}-0")


def selected_node(claim: str) -> str | None:
    return get(claim)["metadata"].get("annotations", {}).get("volume.kubernetes.io/selected-node")
