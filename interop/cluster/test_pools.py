"""Three nodes with different disks: pools, their faults, and the README's steps for nodes and disks that go."""

import json
import re
import time
from pathlib import Path

import pytest

from harness import cluster, leftovers, loop, status
from harness.cluster import NODE, WORK, api, kubectl, shell
from harness.machines import MACHINES
from harness.nodes import check, create, join, until, wait_on, write
from harness.objects import CSINODES, PODS, capacities, get, volume_of, wait_for_event
from harness.pages import ROOT, blocks
from harness.workloads import CLONE, RESTORE, execute, grow, take_snapshot

pytestmark = [pytest.mark.usefixtures("pools"), pytest.mark.timeout(900)]

SECOND, THIRD = MACHINES
PARENT = Path("/var/lib/disks")
POOLS = ["fast", "slow", "nowhere"]
VALUES = [f"--set=pools.{it}={PARENT / it},storageClasses.{it}.pool={it}" for it in POOLS]
REMOVE_NODE, FIND_LOST, DELETE_LOST, MOVE = blocks(ROOT / "crates/csi-driver-loop/README.md", "bash")


class Disk:
    """An XFS that can be mounted on any node."""

    def __init__(self, name, size="1G"):
        self.image = WORK / f"{name}.disk"
        shell(f"truncate --size={size} {self.image}; mkfs.xfs -q {self.image}")

    def mount(self, node, pool):
        self.node, self.dir = node, PARENT / pool
        self.shell(f"mount -o loop {self.image} {self.dir}")
        return self

    def shell(self, command):
        machine = [it.first_process() for it in MACHINES if it.name == self.node]
        enter = ["nsenter", f"--target={machine[0]}", "--mount", "--pid"] if machine else []
        return cluster.output([*enter, "sh", "-euc", command])

    def has(self, claim):
        return f"{get(claim)['spec']['volumeName']}.img" in self.shell(f"ls {self.dir}/volumes")


@pytest.fixture
def pools(loop_driver, viewer):
    """Each test ends with its cluster, after checking that its volumes can be deleted."""
    shell(f"mkdir -p {' '.join(str(PARENT / it) for it in POOLS)}")
    loop.upgrade(*VALUES)
    yield
    cluster.stop()


def test_claims_get_the_right_disks_and_a_fault_stops_one_pool():
    join()
    fast, slow = Disk("fast").mount(SECOND.name, "fast"), Disk("slow").mount(SECOND.name, "slow")
    third = Disk("third").mount(THIRD.name, "slow")
    wait_for_room("fast", SECOND.name)
    wait_for_room("slow", SECOND.name, THIRD.name)
    # Each pod prefers a node without its pool.
    create("original", NODE, "fast")
    create("far", THIRD.name, "slow")
    create("homeless", NODE, "nowhere")
    wait_on(SECOND.name, "original")
    wait_on(THIRD.name, "far")
    assert fast.has("original") and third.has("far") and not slow.has("original")
    wait_for_event("homeless", "pool nowhere: not on this node")
    kubectl("delete statefulset,pvc homeless")

    monday = write("original")
    take_snapshot(60)
    tuesday = write("original")
    copies = {
        "restored": ("slow", RESTORE),
        "clone": ("slow", CLONE),
        "near": ("fast", RESTORE),
        "home": ("loop", CLONE),
    }
    for name, (storage_class, source) in copies.items():
        create(name, THIRD.name, storage_class, source=source)
    wait_on(SECOND.name, *copies)
    for name, (_, source) in copies.items():
        check(name, monday if source is RESTORE else tuesday)
    assert slow.has("restored") and slow.has("clone") and fast.has("near")
    kubectl("delete statefulset,pvc near original")
    until("the volumes are deleted", lambda: not fast.shell(f"ls {fast.dir}/volumes"))

    free = f"$(df --output=avail -B1 {fast.dir} | tail -1)"
    for number, (fault, reason, repair) in enumerate(
        [
            (f"fallocate -l $(({free} - 1000000)) {fast.dir}/x", "is full", f"rm {fast.dir}/x"),
            (f"mount -o remount,ro {fast.dir}", "is read-only", f"mount -o remount,rw {fast.dir}"),
            (f"umount --lazy {fast.dir}", "are gone", f"mount -o loop {fast.image} {fast.dir}"),
        ]
    ):
        fast.shell(fault)
        text = f"storage fault on {SECOND.name}: pool fast: .*{reason}"
        until(text, lambda text=text: re.search(text, status.status().stdout))
        wait_for_room("fast")
        create(f"slow-{number}", SECOND.name, "slow")
        create(f"fast-{number}", SECOND.name, "fast")
        wait_on(SECOND.name, f"slow-{number}")
        write(f"slow-{number}")
        check("restored", monday)
        assert get(f"fast-{number}")["status"]["phase"] == "Pending"
        if reason == "are gone":
            assert not fast.shell(f"ls -A {fast.dir}"), "the driver has written to the mount point"
        fast.shell(repair)
        wait_on(SECOND.name, f"fast-{number}")
        until("status finds no fault", lambda: status.status().returncode == 0)
        kubectl(f"delete statefulset,pvc fast-{number} slow-{number}")
        until("the volume is deleted", lambda: not fast.shell(f"ls {fast.dir}/volumes"))

    leftovers.delete_workloads()
    for disk in (fast, slow, third):
        until("the images are deleted", lambda disk=disk: not disk.shell(f"find {disk.dir} -name '*.img'"))
    assert not list(PARENT.glob("*/*")), "the first node has written to a mount point"


def test_a_disk_moves_and_its_node_is_gone_for_good():
    join()
    disk = Disk("moving", "2G").mount(SECOND.name, "fast")
    wait_for_room("fast", SECOND.name)
    xfs = loop.XFS.replace("loop-xfs", "fast-xfs").replace("fstype: xfs", "fstype: xfs, pool: fast")
    kubectl("apply -f -", input=xfs)
    create("original", SECOND.name, "fast-xfs", size="300Mi")
    create("lost", SECOND.name)
    create("bystander", NODE)
    wait_on(SECOND.name, "original", "lost")
    monday = write("original")
    take_snapshot(60)
    tuesday = write("original")
    snapshot = {"volumeSnapshotClassName": "loop", "source": {"persistentVolumeClaimName": "lost"}}
    head = {"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": "lost"}}
    kubectl("apply -f -", input=json.dumps(head | {"spec": snapshot}))
    kubectl("wait --for=jsonpath={.status.readyToUse}=true volumesnapshot/lost --timeout=60s")
    print(list_images(SECOND.name))
    rows = json.loads(list_images(SECOND.name, "--output=json"))["images"]
    assert {(it["pool"], it["kind"], it["claim"], it["in_use"], it["known"]) for it in rows} == {
        ("fast", "volume", "default/original", True, True),
        ("fast", "snapshot", "default/monday", False, True),
        ("default", "volume", "default/lost", True, True),
        ("default", "snapshot", "default/lost", False, True),
    }

    uid = get("original")["metadata"]["uid"]
    SECOND.cut_power()
    run_steps(REMOVE_NODE)
    # As another pool
    until("the disk is free", lambda: not shell(f"losetup --associated {disk.image}"))
    disk.mount(THIRD.name, "slow")
    wait_for_room("slow", THIRD.name)
    assert list_images(THIRD.name).count("known as node-2/fast-") == 2
    run_steps(MOVE)
    wait_on(THIRD.name, "original")
    check("original", tuesday)
    assert get("original")["metadata"]["uid"] == uid
    assert volume_of("original")["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
    create("restored", NODE, "slow", size="300Mi", source=RESTORE)
    wait_on(THIRD.name, "restored")
    check("restored", monday)
    grow_claim("original", "400Mi")

    lost = get("lost")["spec"]["volumeName"]
    run_steps(FIND_LOST)
    assert (WORK / "lost-volumes").read_text() == f"{lost} default lost\n"
    run_steps(DELETE_LOST)
    kubectl("delete statefulset lost --cascade=foreground")
    create("lost", NODE)
    wait_on(NODE, "lost")
    assert lost not in kubectl("get pv")
    until("the snapshot is gone", lambda: kubectl("get volumesnapshot -o name").count("\n") == 1)

    kept = get("restored")["spec"]["volumeName"]
    kubectl(f"patch pv {kept} --patch " + """'{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}'""")
    leftovers.delete_workloads()
    kubectl(f"delete pv {kept}")
    until("only the retained image is left", lambda: len(list_images(THIRD.name).splitlines()) == 2)
    assert re.search(f"{kept} .* no +default/restored +unknown", list_images(THIRD.name))


def test_the_kubelet_shows_the_health_of_volumes_and_disks():
    for part, flags in {"apiserver": "", "kubelet": " --volume-stats-agg-period=2s"}.items():
        cluster.stop_part(part)
        cluster.commands[part] += f" --feature-gates=CSIVolumeHealth=true{flags}"
        cluster.start_part(part)
    disk = Disk("fast").mount(NODE, "fast")
    wait_for_room("fast", NODE)
    create("stopped", NODE, "loop-xfs", size="300Mi")
    create("orphan", NODE, "fast")
    wait_on(NODE, "stopped", "orphan")
    # The kubelet asks at least once meanwhile.
    time.sleep(5)
    assert "Inaccessible" not in health_of("stopped") + health_of("orphan") and "Pool" not in storage_health()

    mount = next(it for it in cluster.mounts() if it.endswith(f"{get('stopped')['spec']['volumeName']}/mount"))
    shell(f"xfs_io -x -c shutdown {mount}")
    until("the pod shows the fault", lambda: "the file system has stopped working" in health_of("stopped"))
    assert "Inaccessible" not in health_of("orphan")

    disk.shell(f"umount --lazy {disk.dir}")
    until("the CSINode shows the fault", lambda: re.search("PoolFast.*are gone", storage_health()))
    until("the other pod shows it", lambda: "are gone" in health_of("orphan"))
    print(health_of("stopped"), health_of("orphan"), storage_health(), sep="\n")

    kubectl("delete pod stopped-0 orphan-0 --timeout=60s")
    until("the old disk is free", lambda: not shell(f"losetup --associated {disk.image}"))
    disk.mount(NODE, "fast")
    wait_on(NODE, "stopped", "orphan")
    until("the fault is gone", lambda: "Pool" not in storage_health())
    assert execute("stopped-0", "echo a > /data/a; cat /data/a") == "a\n"


def wait_for_room(storage_class, *nodes):
    def with_room():
        own = [it for it in capacities() if it["storageClassName"] == storage_class and it["capacity"] != "0"]
        return {node for it in own for node in it["nodeTopology"]["matchLabels"].values()}

    until(f"room for {storage_class} on {nodes}", lambda: with_room() == set(nodes))


def list_images(node, options=""):
    pod = kubectl(f"get pod -n kube-system -l app=loop --field-selector=spec.nodeName={node} -o name").strip()
    return kubectl(f"exec -n kube-system {pod} -- csi-driver-loop list {options}")


def run_steps(script):
    prefix = f'cd {WORK}; kubectl() {{ {" ".join(map(str, cluster.KUBECTL))} "$@"; }}\n'
    print(cluster.output(["bash", "-ec", prefix + script]))


def grow_claim(name, size):
    grow(name, size, pod=f"{name}-0")
    until("the claim has its size", lambda: get(name)["status"]["capacity"]["storage"] == size)


def health_of(name):
    return json.dumps(api(f"{PODS}/{name}-0")["status"].get("volumeHealth"))


def storage_health():
    return json.dumps(api(f"{CSINODES}/{NODE}").get("status"))
