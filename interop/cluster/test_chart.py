"""The chart of csi-driver-loop: its installation, its values, and mistakes that it refuses."""

import re
import shutil

import pytest

from harness import cluster, loop
from harness.cluster import DATA, helm, kubectl
from harness.loop import CHART, OPTIONS
from harness.processes import Failure
from harness.workloads import create, wait_until_ready

VALUES = {
    "dataDirectory=/data": "additional properties 'dataDirectory' not allowed",
    "storageClass.fsType=ext3": "must be one of 'ext4', 'xfs'",
    "storageClass.thin=yes": "must be one of true, false",
    "dataDir=data": 'dataDir: expected an absolute path, got "data"',
    "driverName=Loop": 'driverName: expected lower-case letters, digits, dots and dashes, got "Loop"',
    "startupTaint=a:NoSchedule": "startupTaint: expected a key without value and effect",
    "startupTaint=a,sidecars=true": "startupTaint: nothing would remove the taint",
}
# What a second installation needs for itself, and what is said without it
SECOND = {
    "driverName=second.csi.internal": "CSIDriver loop.csi.internal belongs to release loop in namespace kube-system",
    "storageClass.name=second": "StorageClass loop belongs to release loop",
    "snapshotClass.name=second": "VolumeSnapshotClass loop belongs to release loop",
    f"dataDir={DATA}/second": f"another installation has its volumes in {DATA} on the same nodes",
}
MIRRORED = "--set=images.driver=mirror.example.org/csi-driver-loop:v0.1.0"
# `--reuse-values` from an older release leaves the values unset.
UNSET = "--set=publishIdentity=null,gateOnReadiness=null,startupTaint=null"


def test_ready_without_snapshots_and_with_them():
    if loop.has_snapshots():
        cluster.stop()
        cluster.start()
    loop.install(snapshots=False)
    loop.start_snapshot_controller()
    loop.upgrade()
    kubectl("get volumesnapshotclass loop")


def test_oldest_image_gets_the_sidecars():
    assert "--controllers" not in template(MIRRORED)


@pytest.mark.parametrize(
    "option",
    [MIRRORED, MIRRORED.replace("0.1.0", "0.1.1"), "--set=sidecars=true", UNSET],
    ids=["0.1.0", "0.1.1", "sidecars", "unset"],
)
def test_identity_is_not_published(option):
    manifest = template(option)
    assert not any(it in manifest for it in ("--publish-identity", "--gate-on-readiness"))
    assert not re.search(r"\[csinodes\]\s+verbs: .*patch", manifest)


def test_scheduling_field_only_where_kubernetes_knows_it():
    for version, is_known in (("1.36.4", False), ("1.37.0-k3s1", True)):
        assert ("preventPodSchedulingIfMissing" in template(f"--kube-version={version}")) == is_known, version


def test_data_directory_above_that_of_the_kubelet():
    for directory, is_above in (("/disk", True), ("/disk/", True), ("/", True), ("/disk/kube", False)):
        manifest = template(f"--set=kubeletDir=/disk/kubelet,dataDir={directory}")
        assert ("HostToContainer" in manifest) == is_above, directory


def test_selinux():
    assert "path: /sys/fs/selinux" in template("--set=seLinux=true")


@pytest.mark.parametrize("value", VALUES)
def test_invalid_value_is_refused(value):
    expect_refusal(VALUES[value], "template", "loop", CHART, f"--set={value}")


def test_unusual_values_are_accepted():
    # Other charts that depend on this one may add the first two.
    template(
        "--set=enabled=true,global.any=1,nodeSelector=null,snapshotClass=null", "--set-string=storageClass.thin=true"
    )


def test_second_installation(loop_driver):
    options = []
    for value, message in SECOND.items():
        expect_refusal(message, "install", "second", CHART, *options)
        options.append(f"--set={value}")
    expect_refusal("ClusterRole loop belongs to release loop", "install", "loop", CHART, *options)
    helm("install", "second", CHART, *options, *OPTIONS)
    create("second", "second", "50Mi")
    wait_until_ready("second")
    kubectl("delete pod,pvc second --timeout=60s")
    kubectl("wait --for=delete pv --all --timeout=60s")
    changed = 'StorageClass second has "ext4", which cannot change to "xfs"; choose a new storageClass.name'
    expect_refusal(changed, "upgrade", "second", CHART, *options, "--set=storageClass.fsType=xfs")
    helm("upgrade", "second", CHART, *options, "--set=storageClass.fsType=xfs,storageClass.name=second-xfs")
    helm("uninstall", "second", "--wait")
    shutil.rmtree(DATA / "second")


def test_uninstalled_driver_leaves_the_csinode(loop_driver):
    loop.uninstall()


def template(*options):
    return helm("template", "loop", CHART, *options)


def expect_refusal(message, *arguments):
    with pytest.raises(Failure, match=re.escape(message)):
        helm(*arguments)
