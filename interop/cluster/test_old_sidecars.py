"""Switches from the upstream sidecars of August 2024 to ours and back, and uses all volumes again at each stop."""

import json

import pytest

from harness import cluster, leftovers, loop, scripted
from harness.build import OLD_SIDECARS
from harness.cluster import api, kubectl, until
from harness.objects import CONTENTS, SNAPSHOTS, attachments, get, is_registered
from harness.processes import BUILT
from harness.switching import IMAGE, User
from harness.workloads import CLONE, RESTORE, create, execute, grow, start_pod, wait_until_ready

IMAGES = {
    "provisioner": "example.org/csi-provisioner:v5.1.0",
    "resizer": "example.org/csi-resizer:v1.12.0",
    "snapshotter": "example.org/csi-snapshotter:v8.1.0",
}
STOPS = ["before", "switched", "back"]


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("loop_driver")
def test_volumes_grow_and_are_copied_after_a_switch_and_after_a_rollback():
    for image in IMAGES.values():
        cluster.import_image(image, built=OLD_SIDECARS)
    cluster.import_image(IMAGE)
    loop.distribute_snapshots(True)
    loop.upgrade("--set=sidecars=true", *(f"--set=images.{name}={image}" for name, image in IMAGES.items()))
    user = User(helm=3)
    user.environment |= {"RELEASE": "loop", "NAMESPACE": "kube-system", "CHART": str(loop.CHART)}
    user.environment["REVISION"] = str(json.loads(user.run("helm status loop -n kube-system -o json"))["version"])

    for number, stop in enumerate(STOPS):
        if stop == "switched":
            user.follow("helm upgrade", "--post-renderer-args --nodes")
        if stop == "back":
            user.follow("helm rollback")
        expect_images({IMAGE} if stop == "switched" else set(IMAGES.values()))
        create(stop, "loop-xfs", "300Mi")
        wait_until_ready(stop)
        execute(stop, f"echo {stop} > /data/file; sync")
        take_snapshot(stop)
        if number:
            copy_and_delete(STOPS[number - 1], size=f"{300 + 20 * number}Mi")
        for volume in STOPS[: number + 1]:
            expand(volume, f"{320 + 20 * number}Mi")
            assert execute(volume, "cat /data/file") == f"{volume}\n"

    leftovers.delete_workloads()
    leftovers.nothing_is_left()
    cluster.stop()


def expect_images(images):
    """Waits until the only pod of the driver runs with these images for its sidecars."""
    kubectl("rollout status daemonset/loop --namespace=kube-system --timeout=120s")
    [pod] = api("/api/v1/namespaces/kube-system/pods")["items"]
    assert {container["image"] for container in pod["spec"]["containers"] if container["name"] in IMAGES} == images
    loop.wait_until_usable()


def take_snapshot(volume):
    spec = {"volumeSnapshotClassName": "loop", "source": {"persistentVolumeClaimName": volume}}
    kind = {"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot"}
    api(SNAPSHOTS, {**kind, "metadata": {"name": volume}, "spec": spec})
    until("the snapshot is ready", lambda: api(f"{SNAPSHOTS}/{volume}").get("status", {}).get("readyToUse"), 90)


def copy_and_delete(volume, size):
    """Clones a volume of the previous stop and restores its snapshot. Then deletes that snapshot and the copies."""
    for name, source in {"clone": CLONE, "restored": RESTORE}.items():
        create(name, "loop-xfs", size, source=source | {"name": volume})
        wait_until_ready(name, seconds=120)
        assert execute(name, "cat /data/file") == f"{volume}\n"
    kubectl("delete pod,pvc clone restored --timeout=120s")
    kubectl(f"delete volumesnapshot {volume} --timeout=120s")
    until("only the newest snapshot is left", lambda: len(api(CONTENTS)["items"]) == 1, 60)


def expand(volume, size):
    grow(volume, size)
    until(f"{volume} has {size}", lambda: get(volume)["status"]["capacity"]["storage"] == size, 60)


def test_disks_are_detached_and_attached_after_a_switch_and_after_a_rollback():
    """The attacher is the current one, because the releases of 2024 are not available as Go modules."""
    driver = scripted.NetworkDriver(ours=False)
    driver.run_driver("--network")
    until("the kubelet knows the driver", lambda: is_registered(scripted.NAME), 30)
    names = ["csi-provisioner", "csi-attacher", "csi-resizer"]
    old = [OLD_SIDECARS / name if (OLD_SIDECARS / name).exists() else BUILT / name for name in names]
    ours = [cluster.ours_as(names) / name for name in names]

    for number, stop in enumerate(STOPS):
        programs = ours if stop == "switched" else old
        flags = [scripted.ADDRESS, scripted.KUBECONFIG, "--leader-election", *scripted.UNLIMITED]
        sidecars = [cluster.run(program, *flags, log="scripted") for program in programs]
        earlier = STOPS[:number]
        if earlier:
            kubectl(f"delete pod {' '.join(earlier)} --timeout=60s")
            until("all disks are detached", lambda: not attachments() and not attached_disks(), 90)
        for volume in earlier:
            start_pod(volume)
        create(stop, "scripted", "1Gi")
        wait_until_ready(*earlier, stop, seconds=120)
        assert attached_disks() == number + 1
        for volume in [*earlier, stop]:
            expand_without_kubelet(volume, f"{number + 2}Gi")
        if stop == STOPS[-1]:
            leftovers.delete_workloads()
            leftovers.nothing_is_left()
        for sidecar in sidecars:
            cluster.terminate(sidecar)

    assert not driver.volumes() and not attached_disks()
    cluster.stop()


def attached_disks():
    return len(list(scripted.DIR.glob("attached/*")))


def expand_without_kubelet(volume, size):
    patch = {"spec": {"resources": {"requests": {"storage": size}}}}
    kubectl(f"patch pvc {volume} --patch '{json.dumps(patch)}'")
    until(f"{volume} has {size}", lambda: get(volume)["status"]["capacity"]["storage"] == size, 60)
