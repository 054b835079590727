"""The commands of docs/guides/loop-recovery.md: a rebuilt cluster, a moved disk, a lost node and a lost disk."""

import json
import os
import pty
import re
import shutil
import signal
import subprocess

import pytest

from harness import cluster, leftovers, loop, pages, workloads
from harness.cluster import DATA, KUBELET, NODE, WORK, api, kubectl, shell
from harness.machines import MACHINES
from harness.nodes import check, create, join, until, wait_on, write
from harness.objects import CLAIMS, CONTENTS, SNAPSHOTS, VOLUMES, get, volume_of
from harness.pools import PARENT, Disk, add_pools, shell_on, wait_for_room
from harness.processes import BUILT
from harness.workloads import RESTORE, STATEFUL_SET, execute, grow, take_snapshot

pytestmark = [pytest.mark.usefixtures("own_cluster"), pytest.mark.timeout(900)]

SECOND, THIRD = MACHINES
MOVE_SECTION = pages.section(pages.ROOT / "docs/guides/loop-recovery.md", "A disk has moved to another node")
# The text of each step, by its number
MOVE_STEPS = dict(enumerate(re.findall(r"(?m)^\d\. (.*(?:\n+ .*)*)", MOVE_SECTION), 1))
# Kills the command after the first request that has the text KILL_AFTER in its arguments.
# A request with the text BLOCKED gets what kubectl prints for a gateway's 404.
KUBECTL = f"""\
#!/bin/sh
case "$*" in *"${{BLOCKED:-no request}}"*)
    echo "Error from server (NotFound): the server could not find the requested resource" >&2; exit 1;;
esac
{" ".join(cluster.PLAIN_KUBECTL)} "$@" || exit
case "$*" in *"${{KILL_AFTER:-no request}}"*) kill -KILL $PPID;; esac
"""
FAST_XFS = loop.XFS.replace("loop-xfs", "fast-xfs").replace("fstype: xfs", "fstype: xfs, pool: fast")
SHOP = """\
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: db, namespace: shop}
spec: {storageClassName: loop, accessModes: [ReadWriteOncePod], resources: {requests: {storage: 50M}}}
"""
SHOP_POD = """\
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: shop}
spec:
  terminationGracePeriodSeconds: 0
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: db}}
    - name: scratch
      ephemeral:
        volumeClaimTemplate:
          spec: {storageClassName: loop, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
  containers:
    - name: main
      image: busybox
      imagePullPolicy: Never
      command: [sh, -c, "echo started >> /data/starts; sync /data/starts; sleep infinity"]
      volumeMounts: [{name: data, mountPath: /data}, {name: scratch, mountPath: /scratch}]
"""


@pytest.fixture
def own_cluster(loop_driver):
    """Each test ends with its cluster, after checking that its volumes can be deleted."""
    (WORK / "operator").mkdir()
    (WORK / "operator/kubectl").write_text(KUBECTL)
    (WORK / "operator/kubectl").chmod(0o755)
    # The cluster's /dev has no terminals.
    shell("mount -t devpts devpts /dev/pts")
    yield
    cluster.stop()


@pytest.mark.parametrize("sidecars", [False, True], ids=["controllers", "sidecars"])
def test_one_command_brings_all_volumes_back_after_a_rebuild(sidecars):
    create("pending", NODE)
    wait_on(NODE, "pending")
    retained = get("pending")["spec"]["volumeName"]
    kubectl(f"patch pv {retained} --patch " + """'{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}'""")
    leftovers.delete_workloads()
    create("original", NODE, "loop-xfs", size="300Mi")
    create("pending", NODE)
    create("taken", NODE)
    workloads.create("raw", "loop", "16Mi", mode="Block")
    kubectl("create namespace shop")
    assert start_shop() == 1
    wait_on(NODE, "original", "pending", "taken")
    workloads.wait_until_ready("raw")
    execute("raw", "echo precious | dd of=/data conv=fsync")
    monday = write("original")
    take_snapshot(60)
    written = {name: write(name) for name in ("original", "pending", "taken")}
    taken = get("taken")["spec"]["volumeName"]

    rebuild_cluster()
    if sidecars:
        loop.use_sidecars(True)
    assert not api(VOLUMES)["items"] and "shop" not in kubectl("get namespace")
    # GitOps was faster: one PVC waits for its pod, and one has a new volume.
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": "loop",
        "resources": {"requests": {"storage": "16Mi"}},
    }
    api(CLAIMS, {"metadata": {"name": "pending"}, "spec": spec})
    create("taken", NODE)
    wait_on(NODE, "taken")
    newer = write("taken")

    plan = run("recover-volumes", code=1)
    assert f"{retained}: PVC default/pending belongs to" in plan and f"{taken}: PVC default/taken already has" in plan
    assert "add --yes" in plan and len(api(VOLUMES)["items"]) == 1 and not backups()
    command = f"recover-volumes --yes --assign {taken}=default/taken-before --except {retained}"
    run(command)
    assert "nothing to change" in run(command)

    workloads.start_pod("pending")
    workloads.create("original", "loop-xfs", "300Mi")
    # Not the StorageClass that the command has guessed
    workloads.create("taken-before", "loop-xfs", "16Mi")
    workloads.create("raw", "loop", "16Mi", mode="Block")
    assert start_shop() == 2
    workloads.wait_until_ready("original", "pending", "taken-before", "raw", seconds=120)
    for name, checksum in written.items():
        assert execute(name.replace("taken", "taken-before"), "md5sum < /data/file") == checksum
    assert execute("raw", "head -c 8 /data") == "precious"
    check("taken", newer)

    kubectl("wait --for=jsonpath={.status.readyToUse}=true volumesnapshot/monday --timeout=60s")
    create("restored", NODE, "loop-xfs", size="300Mi", source=RESTORE)
    wait_on(NODE, "restored")
    check("restored", monday)
    snapshot("pending")
    grow_pvc("original", "400Mi", pod="original")

    for kind, path, field, count in (
        ("pv", VOLUMES, "persistentVolumeReclaimPolicy", 6),
        ("volumesnapshotcontent", CONTENTS, "deletionPolicy", 1),
    ):
        recovered = [it["metadata"]["name"] for it in api(path)["items"] if it["spec"][field] == "Retain"]
        assert len(recovered) == count
        kubectl(f"patch {kind} {' '.join(recovered)} --type=merge --patch 'spec: {{{field}: Delete}}'")
    kubectl("delete pod,pvc db --namespace shop")
    leftovers.delete_workloads()
    until("only the retained image is left", lambda: [it.stem for it in DATA.glob("*/*.img")] == [retained])
    until("the objects are deleted", lambda: not api(VOLUMES)["items"] + api(CONTENTS)["items"])


def test_a_disk_moves_and_its_node_is_gone_for_good():
    add_pools()
    join()
    disk = Disk("moving", "2G").mount(SECOND.name, "fast")
    wait_for_room("fast", SECOND.name)
    kubectl("apply -f -", input=FAST_XFS)
    create("original", SECOND.name, "fast-xfs", size="300Mi")
    create("lost", SECOND.name)
    create("bystander", NODE)
    wait_on(SECOND.name, "original", "lost")
    monday = write("original")
    take_snapshot(60)
    tuesday = write("original")
    snapshot("lost")
    rows = json.loads(list_images(SECOND.name, "--output=json"))["images"]
    assert {(it["pool"], it["kind"], it["claim"], it["fs"], it["in_use"], it["known"]) for it in rows} == {
        ("fast", "volume", "default/original", "xfs", True, True),
        ("fast", "snapshot", "default/monday", "xfs", False, True),
        ("default", "volume", "default/lost", "ext4", True, True),
        ("default", "snapshot", "default/lost", "ext4", False, True),
    }

    uid, moved = get("original")["metadata"]["uid"], volume_of("original")
    lost, name = get("lost")["spec"]["volumeName"], moved["metadata"]["name"]
    move, delete = f"move-volumes --from {SECOND.name} --yes", f"delete-lost-volumes --node {SECOND.name}"
    SECOND.cut_power()
    for command in (move, f"{delete} --yes"):
        assert f"cannot list the images of these nodes:\n  {SECOND.name}" in run(command, code=1)
    SECOND.leave()
    until("the disk is free", lambda: not shell(f"losetup --associated {disk.image}"))
    # As another pool
    disk.mount(THIRD.name, "slow")
    wait_for_room("slow", THIRD.name)
    assert list_images(THIRD.name).count("known as node-2/fast-") == 2
    plan = run(delete, answer="no", code=1)
    assert "skip PVC default/original: its image is in pool slow of node-3" in plan and not backups()

    # Each run gets further than the previous run.
    for request in ("delete --raw", '"finalizers":null', "create --filename", "managed-by"):
        run(move, kill_after=request, code=-signal.SIGKILL)
        assert (name in kubectl("get pv")) == ("finalizers" not in request)
    # The images of the default pool are lost with the node.
    assert "skip PVC default/lost: no node has its image" in run(move, code=1)
    assert "nothing to change" in run(move, code=1) and "move" not in kubectl("get configmap --namespace kube-system")
    assert moved["spec"] in [it.get("spec") for it in backups()]
    wait_on(THIRD.name, "original")
    check("original", tuesday)
    assert get("original")["metadata"]["uid"] == uid
    assert volume_of("original")["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
    create("restored", NODE, "slow", size="300Mi", source=RESTORE)
    wait_on(THIRD.name, "restored")
    check("restored", monday)
    grow_pvc("original", "400Mi", pod="original-0")

    run(f"{delete} --yes", kill_after="persistentvolumeclaims/lost", code=-signal.SIGKILL)
    until("the PV has lost its PVC", lambda: api(f"{VOLUMES}/{lost}")["status"]["phase"] == "Released")
    kubectl("delete statefulset lost --cascade=foreground")
    create("lost", NODE)
    wait_on(NODE, "lost")
    assert f"done: delete PV {lost}" not in run(f"{delete} --yes", code=1, blocked=f"persistentvolumes/{lost}")
    assert f"done: delete PV {lost}" in run(delete, answer="yes")
    assert lost not in kubectl("get pv") and "deletionTimestamp" not in get("lost")["metadata"]
    until("the snapshot is gone", lambda: [it["metadata"]["name"] for it in api(SNAPSHOTS)["items"]] == ["monday"])
    assert get("bystander")["status"]["phase"] == "Bound"
    assert "nothing to change" in run(move)

    kept = get("restored")["spec"]["volumeName"]
    kubectl(f"patch pv {kept} --patch " + """'{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}'""")
    leftovers.delete_workloads()
    kubectl(f"delete pv {kept}")
    until("only the retained image is left", lambda: len(list_images(THIRD.name).splitlines()) == 2)
    assert re.search(f"{kept} .* no +default/restored +unknown", list_images(THIRD.name))


@pytest.mark.needs_kubernetes("1.27", reason="the PVC retention policy of StatefulSets")
def test_a_disk_of_a_running_node_moves_with_all_data_although_its_first_step_is_interrupted():
    retain, scale = commands_that_stop("db")
    add_pools()
    join()
    disk = Disk("moving").mount(SECOND.name, "fast")
    wait_for_room("fast", SECOND.name)
    replicas = ["db-0", "db-1", "db-2"]
    kubectl("apply -f -", input=STATEFUL_SET.replace("WHEN_DELETED", "Delete").replace("Name: loop", "Name: fast"))
    kubectl("rollout status statefulset/db --timeout=180s")
    for pod in replicas:
        execute(pod, f"echo {pod} >/data/file")

    # The step stops after each of its commands in turn, and then runs to its end twice.
    for length in (1, 2, 3, 4, 4):
        for command in [retain, scale][:length]:
            kubectl(command)
        if length >= 3:
            until("the pods are gone", lambda: not kubectl("get pods --selector=app=db --output=name"))
            disk.shell(f"{step(2, 'umount', OLD_POOL=disk.dir)} || ! mountpoint --quiet {disk.dir}")
        if length == 4:
            restart_driver(SECOND.name)
    until("the disk is free", lambda: not shell(f"losetup --associated {disk.image}"))
    # The new node's default pool is empty, but its driver already uses it.
    shell_on(THIRD.name, step(4, "mkdir -p NEW_POOL", DEVICE=disk.image, NEW_POOL=DATA))
    restart_driver(THIRD.name)
    move_volumes()
    kubectl("scale statefulset db --replicas=3")
    kubectl("rollout status statefulset/db --timeout=180s")
    assert [execute(pod, "cat /data/file").strip() for pod in replicas] == replicas


def test_a_disk_and_a_directory_of_a_running_node_move_as_sparse_copies():
    add_pools()
    join()
    # Without this mount, all nodes of the test cluster would have the plain directory.
    own = WORK / "own-pools"
    shell_on(SECOND.name, f"mkdir -p {own}/fast {own}/slow/volumes; mount --bind {own} {PARENT}")
    disk = Disk("real").mount(SECOND.name, "fast")
    wait_for_room("fast", SECOND.name)
    wait_for_room("slow", SECOND.name)
    create("original", SECOND.name, "fast", size="64Mi")
    create("logs", SECOND.name, "slow")
    wait_on(SECOND.name, "original", "logs")
    monday = write("original")
    for day in ("monday", "tuesday", "wednesday", "thursday", "friday"):
        snapshot("original", day)
    written = {name: write(name) for name in ("original", "logs")}
    id_written_at = int(disk.shell(f"stat --format=%Y {disk.dir}/disk-id"))

    stop_pods(*written)
    until("the pods are gone", lambda: not kubectl("get pods --output=name"))
    disk.shell(f"{step(2, 'umount', OLD_POOL=disk.dir)}; {step(2, 'mv', OLD_POOL=PARENT / 'slow')}")
    # A second move must not put its pool into the first one.
    disk.shell(f"mkdir {own}/slow; if {step(2, 'mv', OLD_POOL=PARENT / 'slow')}; then exit 1; fi; rmdir {own}/slow")
    restart_driver(SECOND.name)
    # The driver already uses both empty pools. The six images of 64 MiB would not fit at their full size.
    small = Disk("small", "320M").mount(THIRD.name, "fast")
    wait_for_room("fast", THIRD.name)
    # One `helm install` can write the IDs of both pools in the same second.
    small.shell(f"touch --date=@{id_written_at} {small.dir}/disk-id")
    copy_disk(disk, small.dir)
    shell_on(THIRD.name, step(4, "rsync", SOURCE=own / "slow.old", NEW_POOL=DATA))
    image = small.dir / f"volumes/{get('original')['spec']['volumeName']}.img"
    assert allocated_bytes(small, image) < 16 << 20
    restart_driver(THIRD.name)
    move_volumes()
    assert not missing_disks(SECOND.name)

    start_pods_and_check(written)
    assert allocated_bytes(small, image) >= 64 << 20
    create("restored", THIRD.name, "fast", size="64Mi", source=RESTORE)
    wait_on(THIRD.name, "restored")
    check("restored", monday)


def test_no_pod_of_a_dead_node_starts_until_its_disk_and_its_copy_have_moved():
    add_pools()
    join()
    moved, copied = Disk("moved").mount(SECOND.name, "fast"), Disk("copied").mount(SECOND.name, "slow")
    wait_for_room("fast", SECOND.name)
    wait_for_room("slow", SECOND.name)
    create("data", SECOND.name, "fast")
    create("logs", SECOND.name, "slow")
    create("bystander", THIRD.name)
    wait_on(SECOND.name, "data", "logs")
    wait_on(THIRD.name, "bystander")
    written = {name: write(name) for name in ("data", "logs", "bystander")}
    SECOND.cut_power()

    stop_pods("data", "logs")
    kubectl(step(2, "kubectl").removeprefix("kubectl "))
    until("the disks are free", lambda: not shell(f"losetup -j {moved.image}; losetup -j {copied.image}"))
    assert "(../../crates/csi-driver-loop/README.md#several-disks)" in MOVE_STEPS[3]
    shell_on(THIRD.name, step(4, "mkdir -p NEW_POOL", DEVICE=moved.image, NEW_POOL=moved.dir))
    empty = Disk("empty").mount(THIRD.name, "slow")
    copy_disk(copied, empty.dir, "--exclude=*.json")
    restart_driver(THIRD.name)
    assert "done: move PVC default/data" in move_volumes(code=1)
    until("the old pods are gone", lambda: kubectl("get pods --output=name").split() == ["pod/bystander-0"])

    copy_disk(copied, empty.dir)
    assert "is stale" in move_volumes(code=1)
    kubectl(f"exec -n kube-system {driver_pod(THIRD.name)} -- csi-driver-loop confirm-disk slow --yes")
    move_volumes()
    assert "nothing to change" in move_volumes()
    start_pods_and_check(written)


def step(number, start, **values):
    """Returns the command with this start from a step of the move, with these values for its placeholders."""
    [command] = re.findall(f"`({re.escape(start)} .*?)`", MOVE_STEPS[number])
    for name, value in values.items():
        command = command.replace(name, str(value))
    return command.replace("NEW_NODE:", "")


def commands_that_stop(stateful_set):
    """Returns the arguments of kubectl from the section to which step 1 of the move links."""
    heading = "Stop an application without losing its volumes"
    assert f"(troubleshooting.md#{heading.lower().replace(' ', '-')})" in MOVE_STEPS[1]
    stop = pages.section(pages.ROOT / "docs/guides/troubleshooting.md", heading).replace(" NAME ", f" {stateful_set} ")
    return re.findall("`kubectl (.*?)`", stop.replace("$NAMESPACE", "default"))


def stop_pods(*names):
    for name in names:
        for command in commands_that_stop(name):
            kubectl(command)


def copy_disk(disk, pool, flags=""):
    """Copies a disk that is not mounted into a pool of the third node."""
    mount = step(4, "mkdir -p /mnt/old", DEVICE=disk.image)
    commands = f"{mount}; trap 'umount /mnt/old' EXIT; {step(4, 'rsync', SOURCE='/mnt/old', NEW_POOL=pool)} {flags}"
    shell_on(THIRD.name, commands.replace("/mnt/old", str(WORK / "old")))


def move_volumes(code=0):
    return run(step(6, "./csi-driver-loop").removeprefix("./csi-driver-loop ") + " --yes", code)


def start_pods_and_check(checksums):
    kubectl(f"scale statefulset {' '.join(checksums)} --replicas=1")
    wait_on(THIRD.name, *checksums)
    for name, checksum in checksums.items():
        check(name, checksum)


def allocated_bytes(disk, file):
    return int(disk.shell(f"stat --format=%b {file}")) * 512


def write_and_stop():
    kubectl("scale statefulset data --replicas=1")
    wait_on(SECOND.name, "data")
    checksum = write("data")
    kubectl("scale statefulset data --replicas=0")
    until("the volume is unstaged", lambda: " yes " not in list_images(SECOND.name))
    return checksum


def test_an_outdated_copy_does_not_move_and_a_current_copy_does():
    add_pools()
    join()
    disk = Disk("real").mount(SECOND.name, "fast")
    wait_for_room("fast", SECOND.name)
    create("data", SECOND.name, "fast")

    def unpack(day, options=""):
        new, at = Disk(day), WORK / day
        shell(f"mount --mkdir -o loop {new.image} {at}; tar {options} -xf {at}.tar -C {at}; umount {at}")
        return new

    write_and_stop()
    disk.shell(f"tar --sparse -cf {WORK}/monday.tar -C {disk.dir} .")
    tuesday = write_and_stop()
    disk.shell(f"tar --sparse -cf {WORK}/tuesday.tar -C {disk.dir} .; umount --lazy {disk.dir}")
    restart_driver(SECOND.name)
    # Without modification times, and after new volumes, the copy looks newer than the disk.
    copy = unpack("monday", "--touch").mount(THIRD.name, "fast")
    wait_for_room("fast", THIRD.name)
    for name in ("first", "second"):
        create(name, THIRD.name, "fast")
    wait_on(THIRD.name, "first", "second")
    kubectl("delete statefulset,pvc first second")
    until("the new volumes are deleted", lambda: len(api(VOLUMES)["items"]) == 1)

    before, move = volume_of("data"), f"move-volumes --from {SECOND.name} --yes"
    assert "is an old copy: expected generation" in run(move, code=1)
    assert volume_of("data") == before and not backups()
    assert len(missing_disks(SECOND.name)) == 1

    copy.shell(f"umount --lazy {copy.dir}")
    unpack("tuesday").mount(THIRD.name, "fast")
    kubectl(f"exec -n kube-system {driver_pod(THIRD.name)} -- csi-driver-loop confirm-disk fast --yes")
    run(move)
    assert not missing_disks(SECOND.name)
    kubectl("scale statefulset data --replicas=1")
    wait_on(THIRD.name, "data")
    check("data", tuesday)


def test_a_copy_by_rsync_moves_only_when_its_last_pass_is_complete():
    add_pools()
    join()
    disk = Disk("real").mount(SECOND.name, "fast")
    wait_for_room("fast", SECOND.name)
    create("data", SECOND.name, "fast")
    copy, at = Disk("copy"), WORK / "copy"
    rsync, move = f"rsync -a --inplace {disk.dir}/ {at}/", f"move-volumes --from {SECOND.name} --yes"

    def write_to_copy(command):
        disk.shell(f"mount --mkdir -o loop {copy.image} {at}; trap 'umount {at}' EXIT; {command}")

    def offer_copy():
        disk.shell(f"umount --lazy {disk.dir}")
        restart_driver(SECOND.name)
        copy.mount(THIRD.name, "fast")
        restart_driver(THIRD.name)
        kubectl(f"exec -n kube-system {driver_pod(THIRD.name)} -- csi-driver-loop confirm-disk fast --yes", check=False)
        wait_for_room("fast", THIRD.name)

    def expect_refusal():
        offer_copy()
        assert "again with its time" in run(move, code=1)
        assert volume_of("data") == before and len(missing_disks(SECOND.name)) == 1
        copy.shell(f"umount --lazy {copy.dir}")
        restart_driver(THIRD.name)
        until("both disks are free", lambda: not shell(f"losetup -j {copy.image}; losetup -j {disk.image}"))
        disk.mount(SECOND.name, "fast")

    write_and_stop()
    write_to_copy(f"{rsync}; cp -a {at}/volumes {WORK}/monday")
    tuesday = write_and_stop()
    before = volume_of("data")
    # The last pass is cut off as soon as it has begun to overwrite the image.
    has_begun = f"find {at}/volumes -name '*.img' -newer {WORK}/start | grep -q ."
    cut_off = f"until {has_begun}; do sleep 0.1; done; kill $!; wait $! || true; sleep 2"
    write_to_copy(f"touch {WORK}/start; sleep 1; {rsync} --bwlimit=500 & {cut_off}")
    expect_refusal()
    write_to_copy(f"{rsync}; cp -r {WORK}/monday/. {at}/volumes")
    expect_refusal()

    write_to_copy(rsync)
    offer_copy()
    run(move)
    assert not missing_disks(SECOND.name)
    kubectl("scale statefulset data --replicas=1")
    wait_on(THIRD.name, "data")
    check("data", tuesday)


def test_no_volume_moves_to_a_copy_that_was_cut_off_between_two_images():
    add_pools()
    join()
    disk = Disk("real").mount(SECOND.name, "fast")
    wait_for_room("fast", SECOND.name)
    names = ["data", "logs"]
    for name in names:
        create(name, SECOND.name, "fast")
    create("bystander", SECOND.name)
    wait_on(SECOND.name, *names, "bystander")
    written = {name: write(name) for name in [*names, "bystander"]}
    kubectl("scale statefulset data logs --replicas=0")
    until("the volumes are unstaged", lambda: list_images(SECOND.name).count(" yes ") == 1)
    disk.shell(f"umount --lazy {disk.dir}")
    restart_driver(SECOND.name)
    until("the disk is free", lambda: not shell(f"losetup --associated {disk.image}"))

    before = [volume_of(name) for name in names]
    last = max(volume["metadata"]["name"] for volume in before)
    copy, source, at = Disk("copy"), WORK / "source", WORK / "copy"
    move = f"move-volumes --from {SECOND.name} --yes"
    confirm = f"exec -n kube-system {driver_pod(THIRD.name)} -- csi-driver-loop confirm-disk fast --yes"
    mount_source = f"mount --mkdir -o loop,ro {disk.image} {source}"

    def expect_refusal(*texts):
        output = run(move, code=1)
        assert all(text in output for text in texts)
        assert [volume_of(name) for name in names] == before and len(missing_disks(SECOND.name)) == 1
        return output

    # The first pass is cut off as soon as the first image has both its files.
    mounts = f"{mount_source}; mount --mkdir -o loop {copy.image} {at}; trap 'umount --lazy {source} {at}' EXIT"
    cut_off = f"until ls {at}/volumes/*.json; do sleep 0.1; done 2>/dev/null; kill $!; wait $! || true"
    disk.shell(f"{mounts}; rsync -a --sparse --bwlimit=2000 {source}/ {at}/ & {cut_off}")
    until("both disks are free", lambda: not shell(f"losetup -j {copy.image}; losetup -j {disk.image}"))
    copy.mount(THIRD.name, "fast")
    wait_for_room("fast", THIRD.name)
    expect_refusal(f"pool fast of {THIRD.name} lacks the image {last}", "forget-disk")

    # The second pass lacks only its last file, and overwrites the generation that the new node has written.
    copy.shell(f"{mount_source}; rsync -a --sparse --exclude={last}.json {source}/ {copy.dir}/")
    assert "no node has" not in expect_refusal(f"pool fast of {THIRD.name}", "is stale", "confirm-disk fast")
    kubectl(confirm)
    expect_refusal(f"lacks a readable {last}.json")

    copy.shell(f"rsync -a --sparse {source}/ {copy.dir}/; umount {source}")
    kubectl(confirm)
    run(move)
    assert not missing_disks(SECOND.name)
    kubectl("scale statefulset data logs --replicas=1")
    wait_on(THIRD.name, *names)
    for name, checksum in written.items():
        check(name, checksum)


def test_no_volume_of_a_deleted_node_moves_to_a_copy_whose_last_image_is_cut_off():
    add_pools()
    join()
    disk = Disk("real").mount(SECOND.name, "fast")
    wait_for_room("fast", SECOND.name)
    names = ["data", "logs"]
    for name in names:
        create(name, SECOND.name, "fast")
    wait_on(SECOND.name, *names)
    written = {name: write(name) for name in names}
    kubectl("scale statefulset data logs --replicas=0")
    until("the volumes are unstaged", lambda: " yes " not in list_images(SECOND.name))
    disk.shell(f"tar --sparse -cf {WORK}/pool.tar -C {disk.dir} .")
    SECOND.cut_power()
    SECOND.leave()

    before = [volume_of(name) for name in names]
    last = f"volumes/{before[-1]['metadata']['name']}.img"
    copy, at = Disk("copy"), WORK / "copy"
    move = f"move-volumes --from {SECOND.name} --yes"
    assert "complete the copy" in run(move, code=1)
    unpack = f"tar -xf {WORK}/pool.tar -C {at}; truncate --size=1M {at}/{last}"
    shell(f"mount --mkdir -o loop {copy.image} {at}; {unpack}; umount {at}")
    copy.mount(THIRD.name, "fast")
    wait_for_room("fast", THIRD.name)
    assert f"pool fast of {THIRD.name} lacks the end of" in run(move, code=1)
    assert [volume_of(name) for name in names] == before

    copy.shell(f"tar -xf {WORK}/pool.tar -C {copy.dir} ./{last}")
    run(move)
    start_pods_and_check(written)


def test_a_lost_disk_takes_only_its_own_volumes():
    add_pools()
    dying = Disk("dying").mount(NODE, "fast")
    wait_for_room("fast", NODE)
    create("lost", NODE, "fast")
    create("saved", NODE, "fast")
    wait_on(NODE, "lost", "saved")
    snapshot("lost")
    saved = write("saved")
    kubectl("delete statefulset saved --cascade=foreground")
    until("the volume is unstaged", lambda: list_images(NODE).count(" yes ") == 1)
    disk_id = volume_of("lost")["spec"]["csi"]["volumeHandle"].split("/")[1]
    dying.shell(
        f"cp {dying.dir}/volumes/{get('saved')['spec']['volumeName']}.* {DATA}/volumes; umount --lazy {dying.dir}"
    )
    wait_for_room("fast")
    replacement = Disk("replacement").mount(NODE, "fast")
    wait_for_room("fast", NODE)
    create("healthy", NODE, "fast")
    wait_on(NODE, "healthy")
    healthy = write("healthy")

    delete = f"delete-lost-volumes --node {NODE} --yes"
    assert f"add `--disk {disk_id}`" in run(delete, code=1) and not backups()
    run(f"{delete} --disk {disk_id}")
    assert "nothing to change" in run(f"{delete} --disk {disk_id}")
    until("the PVC is gone", lambda: {it["metadata"]["name"] for it in api(CLAIMS)["items"]} == {"saved", "healthy"})
    until("the snapshot is gone", lambda: not api(SNAPSHOTS)["items"] + api(CONTENTS)["items"])
    assert len(api(VOLUMES)["items"]) == 2 and not json.loads(list_images(NODE, "--output=json"))["missing_disks"]
    check("healthy", healthy)
    workloads.start_pod("saved")
    workloads.wait_until_ready("saved")
    assert execute("saved", "md5sum < /data/file") == saved

    leftovers.delete_workloads()
    until("the images are deleted", lambda: not shell(f"find {replacement.dir} {DATA} -name '*.img'"))


def run(command, code=0, kill_after="", answer=None, blocked=""):
    """What a command prints on the operator's machine. With an answer, it has a terminal."""
    home = WORK / "operator"
    keyboard, terminal = pty.openpty()
    os.write(keyboard, f"{answer}\n".encode())
    ended = subprocess.run(
        [BUILT / "csi-driver-loop", *command.split(), f"--kubeconfig={WORK}/admin.kubeconfig"],
        cwd=home,
        env=os.environ | {"PATH": f"{home}:{os.environ['PATH']}", "KILL_AFTER": kill_after, "BLOCKED": blocked},
        stdin=terminal if answer else subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=180,
        check=False,
    )
    os.close(keyboard)
    os.close(terminal)
    print(f"$ csi-driver-loop {command}\n{ended.stdout}")
    assert ended.returncode == code
    return ended.stdout


def restart_driver(node):
    kubectl(f"delete pod --namespace=kube-system --selector=app=loop --field-selector=spec.nodeName={node}")
    kubectl("rollout status daemonset/loop --namespace=kube-system --timeout=120s")


def backups():
    files = list((WORK / "operator").glob("*.json"))
    assert all(file.stat().st_mode & 0o777 == 0o600 for file in files)
    return [item for file in files for item in json.loads(file.read_text())["items"]]


def rebuild_cluster():
    """Leaves only the driver's images: etcd and the kubelet's directory are new."""
    cluster.cut_power()
    del cluster.commands["snapshot-controller"]
    shutil.rmtree(WORK / "etcd")
    shell(f"find {KUBELET} -xdev -mindepth 1 -delete")
    cluster.switch_on()
    loop.install()


def start_shop():
    """Starts a pod in another namespace, and returns how many pods its volume has seen."""
    until("the service account", lambda: cluster.read("/api/v1/namespaces/shop/serviceaccounts/default"))
    kubectl("apply -f -", input=f"{SHOP}---\n{SHOP_POD}")
    kubectl("wait --namespace shop --for=condition=Ready pod/db --timeout=120s")
    return kubectl("exec --namespace shop db -- sh -c 'sync /data/starts; cat /data/starts'").count("started")


def snapshot(claim, name=None):
    """Takes a snapshot, by default with the name of its PVC."""
    name = name or claim
    kubectl("apply -f -", input=workloads.SNAPSHOT.replace("monday", name).replace("original", claim))
    kubectl(f"wait --for=jsonpath={{.status.readyToUse}}=true volumesnapshot/{name} --timeout=60s")


def driver_pod(node):
    return kubectl(f"get pod -n kube-system -l app=loop --field-selector=spec.nodeName={node} -o name").strip()


def list_images(node, options="", check=True):
    return kubectl(f"exec -n kube-system {driver_pod(node)} -- csi-driver-loop list {options}", check)


def missing_disks(node):
    return json.loads(list_images(node, "--output=json", check=False))["missing_disks"]


def grow_pvc(name, size, pod):
    grow(name, size, pod)
    until("the PVC has its size", lambda: get(name)["status"]["capacity"]["storage"] == size)
