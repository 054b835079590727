"""From each release of csi-driver-loop to this version and back, while pods use their volumes."""

import pytest

from harness import cluster, loop
from harness.build import RELEASES
from harness.cluster import kubectl, until
from harness.objects import capacities
from harness.processes import BUILT
from harness.workloads import COUNT, RESTORE, create, execute, grow, numbers, take_snapshot, wait_until_ready

pytestmark = pytest.mark.usefixtures("loop_driver")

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
    loop.upgrade()
    written = numbers("growing")
    assert written == list(range(1, len(written) + 1)), "the pod was interrupted"


def install(release: str) -> None:
    released = BUILT / release / "deploy/charts/csi-driver-loop"
    manifest = cluster.helm("template", "loop", released)
    driver = next(line.split()[-1] for line in manifest.splitlines() if "image:" in line and "csi-driver-loop" in line)
    # A release can have the version of this build, and one image would replace the other.
    driver += f"-{release}"
    cluster.import_image(driver, PROGRAMS, built=BUILT / release)

    loop.uninstall()
    options = ["--namespace=kube-system", f"--set=images.driver={driver}", *loop.OPTIONS]
    cluster.helm("install", "loop", released, *options)


def use(name: str, size: str) -> None:
    """Does with old volumes and snapshots what is done with new ones."""
    until("the scheduler knows the space of each class", lambda: len(capacities()) == 2)
    create(name, "loop", "50Mi", source=RESTORE)
    wait_until_ready(name)
    assert execute(name, "cat /data/day") == "monday\n", "the snapshot has changed"
    grow("growing", size)
    kubectl(f"delete pod,pvc {name} --timeout=60s")
