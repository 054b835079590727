"""From each release of csi-driver-loop to this version and back, while pods use their volumes."""

import shutil
import subprocess

import cluster
import volumes
from cluster import kubectl
from objects import capacities
from processes import BUILT, INTEROP, TARGET, wait_for
from volumes import CHART, COUNT, OPTIONS, create, execute, expect, wait_until_ready

# Each release, and the programs that only it needs in its image
RELEASES = {"c74a3ae": [], "4d1b82d": ["blkid"], "eb26483": []}
# What all releases need, whatever this version does
PROGRAMS = ["csi-driver-loop", "losetup", "mount", "fsfreeze"]
PROGRAMS += ["mkfs.ext4", "resize2fs", "e2fsck", "fsck.ext4", "mkfs.xfs", "xfs_growfs"]


def build() -> None:
    """Builds each release as its own users do."""
    target = TARGET / "releases"
    for release in RELEASES:
        source = BUILT / release
        if (source / "csi-driver-loop").exists():
            continue
        source.mkdir(exist_ok=True)
        archive = subprocess.run(["git", "archive", release], cwd=INTEROP.parent, stdout=subprocess.PIPE, check=True)
        # With the old file times, cargo would take the build of one release for that of another.
        subprocess.run(["tar", "--extract", "--touch"], cwd=source, input=archive.stdout, check=True)
        command = ["cargo", "build", "--quiet", "--locked", "--release", "--package=csi-driver-loop"]
        subprocess.run([*command, f"--target-dir={target}"], cwd=source, check=True)
        shutil.copy(target / "release/csi-driver-loop", source)


def change_versions(release: str) -> str:
    """Leaves this version installed."""
    released = BUILT / release / "deploy/charts/csi-driver-loop"
    manifest = cluster.helm("template", "loop", released, "--api-versions=snapshot.storage.k8s.io/v1")
    cluster.import_images(manifest)
    driver = next(line.split()[-1] for line in manifest.splitlines() if "image:" in line and "csi-driver-loop" in line)
    # Until the version number changes, the last release has the tag of this version, and would replace its image.
    driver += f"-{release}"
    cluster.import_image(driver, [*PROGRAMS, *RELEASES[release]], built=BUILT / release)

    volumes.uninstall()
    cluster.helm("install", "loop", released, "--namespace=kube-system", f"--set=images.driver={driver}", *OPTIONS)
    create("growing", "loop-xfs", "300Mi", COUNT)
    create("original", "loop", "50Mi")
    wait_until_ready("growing", "original")
    execute("original", "echo monday > /data/day")
    kubectl("apply -f -", input=volumes.SNAPSHOT)
    kubectl("wait --for=jsonpath={.status.readyToUse}=true volumesnapshot/monday --timeout=30s")

    cluster.helm("upgrade", "loop", CHART, "--namespace=kube-system", *OPTIONS)
    use("after-upgrade", "400Mi")
    cluster.helm("rollback", "loop", "1", "--namespace=kube-system", "--wait", "--timeout=60s")
    use("after-rollback", "500Mi")
    cluster.helm("upgrade", "loop", CHART, "--namespace=kube-system", *OPTIONS)
    written = volumes.numbers()
    expect(written == list(range(1, len(written) + 1)), "the pod was interrupted")
    volumes.delete_everything()
    return "pods, volumes and snapshots notice nothing"


def use(name: str, size: str) -> None:
    """Does with old volumes and snapshots what is done with new ones."""
    wait_for("the scheduler knows the space of each class", lambda: len(capacities()) == 2)
    snapshot = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"}
    create(name, "loop", "50Mi", source=snapshot)
    wait_until_ready(name)
    expect(execute(name, "cat /data/day") == "monday\n", "the snapshot has changed")
    volumes.grow("growing", size)
    kubectl(f"delete pod,pvc {name} --timeout=60s")
