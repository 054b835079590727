"""Three nodes with different disks: pools and their faults."""

import json
import re
import time

import pytest

from harness import cluster, leftovers, loop, pages, status
from harness.cluster import NODE, WORK, api, kubectl, shell
from harness.machines import MACHINES
from harness.nodes import check, create, join, until, wait_on, write
from harness.objects import CSINODES, PODS, events_about, get, is_registered, wait_for_event
from harness.pools import PARENT, Disk, add_pools, wait_for_room
from harness.processes import Failure
from harness.workloads import CLONE, RESTORE, execute, take_snapshot

pytestmark = [pytest.mark.usefixtures("pools"), pytest.mark.timeout(900)]

SECOND, THIRD = MACHINES


@pytest.fixture
def pools(loop_driver, viewer):
    """Each test ends with its cluster, after checking that its volumes can be deleted."""
    add_pools()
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
            (f"umount --lazy {fast.dir}", "is not mounted", f"mount -o loop {fast.image} {fast.dir}"),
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
        if reason == "is not mounted":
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


def test_a_pvc_on_an_overlay_waits_with_an_event_whose_advice_works():
    upgrade("--reuse-values", "--set=allowUnsafeFilesystem=false")
    layers = ",".join(f"{layer}dir={layer}" for layer in ("lower", "upper", "work"))
    shell(f"mkdir /run/layers; cd /run/layers; mkdir lower upper work; mount -t overlay -o {layers} top {PARENT}/fast")
    until("the pool is refused", lambda: "on an overlay" in kubectl("logs --namespace=kube-system daemonset/loop"))
    create("data", NODE, "fast")
    wait_for_event("data", f"{PARENT}/fast is on an overlay filesystem, which can lose all volumes")
    [message] = {it["message"] for it in events_about("data") if "overlay" in it["message"]}
    print(message)
    assert "XFS or ext4 disk" in message and get("data")["status"]["phase"] == "Pending"
    assert is_registered(loop.NAME)
    [advice] = re.findall("`helm upgrade RELEASE CHART --namespace NAMESPACE (.*?)`", message)
    upgrade(*advice.split())
    wait_on(NODE, "data")
    check("data", write("data"))


def test_a_refused_expansion_shows_its_reason_and_stops_neither_its_pod_nor_other_pools():
    shell(f"mount -t tmpfs tmpfs {PARENT}/fast; mkdir {PARENT}/fast/volumes")
    Disk("slow").mount(NODE, "slow")
    wait_for_room("fast", NODE)
    create("old", NODE, "fast")
    create("other", NODE, "slow")
    wait_on(NODE, "old", "other")
    checksum = write("old")
    upgrade("--reuse-values", "--set=allowUnsafeFilesystem=false")
    wait_for_room("fast")
    for name, size in {"old": "500Gi", "other": "400Mi"}.items():
        kubectl(f"patch pvc {name} --patch 'spec: {{resources: {{requests: {{storage: {size}}}}}}}'")
        kubectl(f"wait --for=jsonpath={{.spec.capacity.storage}}={size} pv/{get(name)['spec']['volumeName']}")
    kubectl("delete pod old-0")
    until("the PVC shows the reason", lambda: "allowUnsafeFilesystem" in json.dumps(get("old")["status"]))
    wait_on(NODE, "old")
    check("old", checksum)


def test_the_scheduler_prefers_a_node_whose_pool_is_on_a_disk():
    upgrade("--reuse-values", "--set=allowUnsafeFilesystem=false")
    join()
    shell(f"mount -t tmpfs tmpfs {PARENT}/fast")
    Disk("fast").mount(SECOND.name, "fast")
    until("the pool is refused", lambda: (PARENT / "fast/generation").exists())
    wait_for_room("fast", SECOND.name)
    create("data", NODE, "fast")
    wait_on(SECOND.name, "data")
    assert not [it for it in events_about("data") if it["reason"] == "ProvisioningFailed"]


def test_the_script_from_the_drivers_image_replaces_a_disk_and_restores_an_image():
    page, home = pages.ROOT / "docs/guides/loop-disks.md", WORK / "operator"
    home.mkdir()
    old = Disk("old").mount(NODE, "fast")
    wait_for_room("fast", NODE)
    create("data", NODE, "fast")
    wait_on(NODE, "data")
    monday, volume = write("data"), get("data")["spec"]["volumeName"]

    def follow(heading, index):
        block = pages.blocks(page, "bash", heading)[index].replace("kubectl", " ".join(cluster.KUBECTL))
        block = block.replace("/var/lib/csi-driver-loop", str(old.dir)).replace("/mnt/", f"{home}/")
        print(shell(f"cd {home}; {block.replace('pvc-1', volume)}"))

    def stop_pod():
        kubectl("scale statefulset data --replicas=0")
        until("the volume is detached", lambda: not shell(f"losetup --associated {old.dir}/volumes/{volume}.img"))

    def start_pod():
        kubectl("scale statefulset data --replicas=1")
        wait_on(NODE, "data")

    follow("Get the script", 0)
    shell(f"cd {home}; mkdir new backup; mount -o loop {Disk('new').image} new")
    with pytest.raises(Failure, match="a pod uses"):
        follow("Replace a disk", 0)
    stop_pod()
    shell(f"cp {old.dir}/volumes/{volume}.img {home}/backup")
    follow("Replace a disk", 0)
    kubectl("delete pod --namespace=kube-system --selector=app=loop --timeout=60s")
    start_pod()
    check("data", monday)
    follow("Replace a disk", 1)
    until("the old disk is free", lambda: not shell(f"losetup --associated {old.image}"))

    write("data")
    stop_pod()
    follow("Restore an image", 0)
    start_pod()
    check("data", monday)
    follow("Restore an image", 2)
    leftovers.delete_workloads()
    until("the volume is deleted", lambda: not old.shell(f"ls -A {old.dir}/volumes"))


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
    until("the pod shows the fault", lambda: "the filesystem has stopped working" in health_of("stopped"))
    assert "Inaccessible" not in health_of("orphan")

    disk.shell(f"umount --lazy {disk.dir}")
    # The kubelet keeps the first message, which it can get before the driver has found the exact cause.
    message = "pool fast: .*(is not mounted|or been unmounted)"
    until("the CSINode shows the fault", lambda: re.search(message, storage_health()))
    assert "PoolFast" in storage_health()
    until("the other pod shows it", lambda: re.search(message, health_of("orphan")))
    print(health_of("stopped"), health_of("orphan"), storage_health(), sep="\n")

    kubectl("delete pod stopped-0 orphan-0 --timeout=60s")
    until("the old disk is free", lambda: not shell(f"losetup --associated {disk.image}"))
    disk.mount(NODE, "fast")
    wait_on(NODE, "stopped", "orphan")
    until("the fault is gone", lambda: "Pool" not in storage_health())
    assert execute("stopped-0", "echo a > /data/a; cat /data/a") == "a\n"


def upgrade(*options):
    """Runs `helm upgrade` without the values that other tests need."""
    cluster.helm("upgrade", "loop", loop.CHART, "--namespace=kube-system", "--wait", "--timeout=120s", *options)


def health_of(name):
    field = "volumeHealth" if cluster.version.is_before("1.38") else "volumeStatuses"
    return json.dumps(api(f"{PODS}/{name}-0")["status"].get(field))


def storage_health():
    return json.dumps(api(f"{CSINODES}/{NODE}").get("status"))
