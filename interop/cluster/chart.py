"""Mistakes that the chart of csi-driver-loop refuses."""

import re
import shutil

import cluster
from processes import Failure
from volumes import CHART, DATA, OPTIONS, create, expect, wait_until_ready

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


def refuse_mistakes() -> str:
    mirrored = "--set=images.driver=mirror.example.org/csi-driver-loop:v0.1.0"
    expect("--controllers" not in cluster.helm("template", "loop", CHART, mirrored), "0.1.0 needs the sidecars")
    # `--reuse-values` from an older release leaves the values unset.
    unset = "--set=publishIdentity=null,gateOnReadiness=null,startupTaint=null"
    for option in (mirrored, mirrored.replace("0.1.0", "0.1.1"), "--set=sidecars=true", unset):
        manifest = cluster.helm("template", "loop", CHART, option)
        expect(not any(it in manifest for it in ("--publish-identity", "--gate-on-readiness")), option)
        expect(not re.search(r"\[csinodes\]\s+verbs: .*patch", manifest), option)
    for version, is_known in (("1.36.4", False), ("1.37.0-k3s1", True)):
        manifest = cluster.helm("template", "loop", CHART, f"--kube-version={version}")
        expect(("preventPodSchedulingIfMissing" in manifest) == is_known, version)
    for directory, is_above in (("/disk", True), ("/disk/", True), ("/", True), ("/disk/kube", False)):
        manifest = cluster.helm("template", "loop", CHART, f"--set=kubeletDir=/disk/kubelet,dataDir={directory}")
        expect(("HostToContainer" in manifest) == is_above, directory)
    expect("path: /sys/fs/selinux" in cluster.helm("template", "loop", CHART, "--set=seLinux=true"), "seLinux")
    for value, message in VALUES.items():
        expect_refusal(message, "template", "loop", CHART, f"--set={value}")
    # Other charts that depend on this one may add the first two.
    accepted = "--set=enabled=true,global.any=1,nodeSelector=null,snapshotClass=null"
    cluster.helm("template", "loop", CHART, accepted, "--set-string=storageClass.thin=true")
    options = []
    for value, message in SECOND.items():
        expect_refusal(message, "install", "second", CHART, *options)
        options.append(f"--set={value}")
    expect_refusal("ClusterRole loop belongs to release loop", "install", "loop", CHART, *options)
    cluster.helm("install", "second", CHART, *options, *OPTIONS)
    create("second", "second", "50Mi")
    wait_until_ready("second")
    cluster.kubectl("delete pod,pvc second --timeout=60s")
    cluster.kubectl("wait --for=delete pv --all --timeout=60s")
    changed = 'StorageClass second has "ext4", which cannot change to "xfs"; choose a new storageClass.name'
    expect_refusal(changed, "upgrade", "second", CHART, *options, "--set=storageClass.fsType=xfs")
    cluster.helm("upgrade", "second", CHART, *options, "--set=storageClass.fsType=xfs,storageClass.name=second-xfs")
    cluster.helm("uninstall", "second", "--wait")
    shutil.rmtree(DATA / "second")
    return f"{len(VALUES) + len(SECOND) + 2} are refused, and a second installation works"


def expect_refusal(message: str, *arguments: object) -> None:
    try:
        cluster.helm(*arguments)
    except Failure as failure:
        expect(message in str(failure), failure)
    else:
        raise Failure(f"helm accepts {arguments}, expected: {message}")
