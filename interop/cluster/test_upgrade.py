"""From each release of csi-driver-loop to this version and back, while pods use their volumes."""

from pathlib import Path

import pytest

from harness import cluster, leftovers, loop
from harness.build import RELEASES
from harness.cluster import kubectl, until
from harness.loop import RELEASE_OPTIONS
from harness.objects import capacities, volume_of, wait_for_event
from harness.processes import BUILT
from harness.workloads import COUNT, RESTORE, create, execute, grow, numbers, start_pod, take_snapshot, wait_until_ready

pytestmark = pytest.mark.usefixtures("loop_driver")

POOL = Path("/var/lib/disks/fast")
# What all releases need, whatever this version does
PROGRAMS = ["csi-driver-loop", "losetup", "mount", "fsfreeze"]
PROGRAMS += ["mkfs.ext4", "debugfs", "resize2fs", "e2fsck", "fsck.ext4", "mkfs.xfs", "xfs_growfs"]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", RELEASES)
def test_upgrade_and_rollback(release):
    install(release)
    create("growing", "loop-xfs", "300Mi", COUNT)
    create("original", "loop", "50Mi")
    wait_until_ready("growing", "original")
    execute("original", "echo monday > /data/day")
    take_snapshot()

    loop.upgrade()
    use("after-upgrade", "400Mi")
    cluster.helm("rollback", "loop", "1", "--namespace=kube-system", "--wait", "--timeout=60s")
    use("after-rollback", "500Mi")
    loop.remove_sidecars()
    loop.distribute_snapshots(False)
    written = numbers("growing")
    assert written == list(range(1, len(written) + 1)), "the pod was interrupted"


@pytest.mark.timeout(600)
def test_rollback_with_pools():
    install("eb26483")
    create("original", "loop", "50Mi")
    wait_until_ready("original")
    execute("original", "echo monday > /data/day")
    take_snapshot()
    handle = volume_of("original")["spec"]["csi"]["volumeHandle"]
    (POOL / "volumes").mkdir(parents=True)
    # With the values of the release, except its image
    pools = ["--reuse-values", "--set=images.driver=", f"--set=pools.fast={POOL},storageClasses.fast.pool=fast"]
    loop.upgrade(*pools)
    for name, storage_class in {"new": "loop", "kept": "fast", "deleted": "fast"}.items():
        create(name, storage_class, "50Mi", source=RESTORE)
    wait_until_ready("new", "kept", "deleted")
    deleted = volume_of("deleted")["metadata"]["name"]
    files = sorted(POOL.glob("volumes/*"))
    assert len(files) == 4

    cluster.helm("rollback", "loop", "1", "--namespace=kube-system", "--wait", "--timeout=60s")
    kubectl("delete pod original new --timeout=60s")
    for name in ("original", "new"):
        start_pod(name)
        wait_until_ready(name)
        assert execute(name, "cat /data/day") == "monday\n"
    assert volume_of("original")["spec"]["csi"]["volumeHandle"] == handle
    kubectl("delete pod,pvc deleted --timeout=60s")
    wait_for_event(deleted, "is on node")
    assert sorted(POOL.glob("volumes/*")) == files and deleted in kubectl("get pv")

    loop.upgrade(*pools)
    until("the volume is deleted now", lambda: len(list(POOL.glob("volumes/*"))) == 2, 60)
    assert execute("kept", "cat /data/day") == "monday\n"
    leftovers.delete_workloads()
    leftovers.nothing_is_left()
    assert not list(POOL.glob("*/*"))
    loop.upgrade("--reset-values")
    loop.distribute_snapshots(False)


def install(release: str) -> None:
    released = BUILT / release / "deploy/charts/csi-driver-loop"
    manifest = cluster.helm("template", "loop", released, "--api-versions=snapshot.storage.k8s.io/v1")
    cluster.import_images(manifest)
    driver = next(line.split()[-1] for line in manifest.splitlines() if "image:" in line and "csi-driver-loop" in line)
    # Two releases have the same version, and one would replace the image of the other.
    driver += f"-{release}"
    extra_programs = ["blkid"] if release == "4d1b82d" else []
    cluster.import_image(driver, [*PROGRAMS, *extra_programs], built=BUILT / release)

    loop.uninstall()
    # As the README of each release says
    loop.distribute_snapshots(True)
    options = ["--namespace=kube-system", f"--set=images.driver={driver}", *RELEASE_OPTIONS]
    cluster.helm("install", "loop", released, *options)


def use(name: str, size: str) -> None:
    """Does with old volumes and snapshots what is done with new ones."""
    until("the scheduler knows the space of each class", lambda: len(capacities()) == 2)
    create(name, "loop", "50Mi", source=RESTORE)
    wait_until_ready(name)
    assert execute(name, "cat /data/day") == "monday\n", "the snapshot has changed"
    grow("growing", size)
    kubectl(f"delete pod,pvc {name} --timeout=60s")
