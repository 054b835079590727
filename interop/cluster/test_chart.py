"""The chart of csi-driver-loop: its installation, its values, and mistakes that it refuses."""

import json
import re
import shutil
from pathlib import Path

import pytest

from harness import leftovers, loop
from harness.cluster import DATA, KUBELET, helm, kubectl
from harness.loop import CHART, OPTIONS
from harness.processes import Failure
from harness.workloads import create, execute, wait_until_ready

VALUES = {
    "dataDirectory=/data": "additional properties 'dataDirectory' not allowed",
    "storageClass.fsType=ext3": "must be one of 'ext4', 'xfs'",
    "storageClass.thin=yes": "must be one of true, false",
    "dataDir=data": 'dataDir: expected an absolute path, got "data"',
    "driverName=Loop": 'driverName: expected lower-case letters, digits, dots and dashes, got "Loop"',
    "startupTaint=a:NoSchedule": "startupTaint: expected a key without value and effect",
    "startupTaint=a,sidecars=true": "startupTaint: nothing would remove the taint",
    "pools.fast=mnt/fast": 'pools.fast: expected an absolute path, got "mnt/fast"',
    "pools.fast=/fast,followHostMounts=false": "pools.fast: the driver mounts the parent of /fast, and / would hide",
    "pools.fast=/mnt/../usr/lib/fast,followHostMounts=false": "and /usr/lib would hide files of its container",
    "pools.Fast=/mnt/fast": 'pools: expected a name of up to 63 lower-case letters, digits and dashes, got "Fast"',
    "pools.default=/mnt/fast": "pools.default: this is the name of the pool in dataDir",
    "pools.a=/mnt/a,pools.b=/mnt/a/": "pools.b: /mnt/a is also the directory of pools.a",
    f"pools.a={DATA}": f"pools.a: {DATA} is also the directory of dataDir",
    "storageClass.pool=a": 'storageClass.pool: expected one of default, got "a"',
    "pools.a=/mnt/a,storageClasses.b.pool=b": 'storageClasses.b.pool: expected one of default, a, got "b"',
    "storageClasses.loop.thin=true": "storageClasses.loop: storageClass.name has this name too",
    "storageClasses.a.name=b": "storageClasses.a.name: the key is the name of the class",
    "storageClasses.A.thin=true": "storageClasses.A: expected lower-case letters",
    "storageClasses.a.type=xfs": "additional properties 'type' not allowed",
    "podLabels.app=other": "podLabels.app: the DaemonSet selects its pods by this label",
    "monitoring.rules.enabled=true": "monitoring.rules: nothing scrapes the driver",
    "monitoring.rules.enabled=true,monitoring.rules.selector=a,monitoring.rules.disabled={Full}": 'got "Full"',
}
# What a second installation needs for itself, and what is said without it
SECOND = {
    "driverName=second.csi.internal": "CSIDriver loop.csi.internal belongs to release loop in namespace kube-system",
    "storageClass.name=second": "StorageClass loop belongs to release loop",
    "snapshotClass.name=second": "VolumeSnapshotClass loop belongs to release loop",
    f"dataDir={DATA}/second": f"another installation has its volumes in {DATA} on the same nodes",
}
# `--reuse-values` leaves a value unset if the installed chart lacks it.
UNSET = "--set=publishIdentity=null,gateOnReadiness=null,startupTaint=null"
OPTIONAL_KEYS = ["pools", "storageClasses", "monitoring", "imagePullSecrets", "resources", "sidecarResources", "labels"]
OPTIONAL_KEYS += ["annotations", "podLabels", "podAnnotations", "priorityClassName", "storageClass.pool"]
OPTIONAL_KEYS += ["followHostMounts", "allowUnsafeFilesystem"]
OPTIONAL_KEYS += [f"{name}.{key}" for name in ("storageClass", "snapshotClass") for key in ("labels", "annotations")]
OPTIONAL_KEYS += ["storageClass.mountOptions", "storageClass.allowedTopologies"]
# The directories of pools, and what the driver mounts for them
POOL_MOUNTS = {
    "/mnt/fast /mnt/slow/ /srv/big": ["/mnt", "/srv"],
    "/mnt/fast /mnt/fast/inner /mnt/disks/slow /mnt-2/a": ["/mnt", "/mnt-2"],
    f"{DATA}/fast {DATA}/disks/slow {KUBELET}/big": [],
    f"{DATA}-2/fast": [f"{DATA}-2"],
}


@pytest.mark.needs_kubernetes(loop.OLDEST_KUBERNETES, reason="csi-driver-loop")
def test_ready_without_snapshots_and_with_them():
    loop.install(snapshots=False)
    loop.start_snapshot_controller()
    loop.upgrade()
    kubectl("get volumesnapshotclass loop")


@pytest.mark.parametrize("image", ["mirror/loop:latest", "mirror/loop:0.1.0", "mirror:5000/loop@sha256:0a"])
def test_the_image_changes_nothing_else(image):
    values = "--set=pools.a=/mnt/a,logLevel=debug,allowUnsafeFilesystem=true"
    expected = re.sub("image: .*", f"image: {image}", template(values))
    assert template(values, f"--set=images.driver={image}") == expected


@pytest.mark.parametrize("option", ["--set=sidecars=true", UNSET], ids=["sidecars", "unset"])
def test_identity_is_not_published(option):
    manifest = template(option)
    assert not any(it in manifest for it in ("--publish-identity", "--gate-on-readiness"))
    assert not re.search(r"\[csinodes\]\s+verbs: .*patch", manifest)


def test_unsafe_filesystems_are_allowed_only_by_the_value():
    flag, value = "--allow-unsafe-filesystem", "--set=allowUnsafeFilesystem=true"
    assert flag in template(value)
    assert flag not in template()


def test_scheduling_field_only_where_kubernetes_knows_it():
    for version, is_known in (("1.36.4", False), ("1.37.0-k3s1", True)):
        assert ("preventPodSchedulingIfMissing" in template(f"--kube-version={version}")) == is_known, version


def test_data_directory_above_that_of_the_kubelet():
    for directory, is_above in (("/disk", True), ("/disk/", True), ("/", True), ("/disk/kube", False)):
        manifest = template(f"--set=kubeletDir=/disk/kubelet,dataDir={directory},followHostMounts=false")
        assert ("HostToContainer" in manifest) == is_above, directory


def test_selinux():
    assert "path: /sys/fs/selinux" in template("--set=seLinux=true")
    for is_on in (True, False):
        _, *sidecars = pod_of(objects(f"--set=sidecars=true,seLinux={is_on}"))["spec"]["containers"]
        assert {"seLinuxOptions" in it["securityContext"] for it in sidecars} == {is_on}


def test_openshift_allows_the_pods():
    assert "securitycontextconstraints" in template("--api-versions=security.openshift.io/v1")
    assert "securitycontextconstraints" not in template()


def test_oldest_kubernetes():
    assert "kind: DaemonSet" in template("--kube-version=1.24.0-eks-1")
    expect_refusal("chart requires kubeVersion", "template", "loop", CHART, "--kube-version=1.23.17")


def test_missing_values_give_the_same_objects():
    for sidecars in ("--set=sidecars=true", "--set=sidecars=false"):
        options = [sidecars, loop.WITH_SNAPSHOTS]
        assert template(*options, *(f"--set={key}=null" for key in OPTIONAL_KEYS)) == template(*options)


@pytest.mark.parametrize(
    ("values", "expected"), [("pools.a=/data", {"host-proc"}), ("followHostMounts=false", {"data"})]
)
def test_the_data_directory_is_mounted_only_without_the_nodes_proc(values, expected):
    pod = pod_of(objects(f"--set={values}"))["spec"]
    assert {it["name"] for it in pod["volumes"]} - {"kubelet", "plugin", "dev"} == expected


@pytest.mark.parametrize("directories", POOL_MOUNTS)
def test_parents_of_pools_are_mounted(directories):
    pools = [f"--set=pools.p{number}={it}" for number, it in enumerate(directories.split())]
    pod = pod_of(objects(*pools, "--set=followHostMounts=false"))["spec"]
    paths = {it["name"]: it["hostPath"]["path"] for it in pod["volumes"]}
    mounts = [it for it in pod["containers"][0]["volumeMounts"] if it.get("mountPropagation") == "HostToContainer"]
    assert [it["mountPath"] for it in mounts] == [str(DATA), *POOL_MOUNTS[directories]]
    assert all(paths[it["name"]] == it["mountPath"] for it in mounts)


def test_pool_next_to_the_kubelet(loop_driver):
    """Its parent includes the mounts of all volumes."""
    pool = Path("/var/lib/next")
    (pool / "volumes").mkdir(parents=True)
    values = f"--set=pools.next={pool},storageClasses.next.pool=next,storageClasses.next.mountOptions={{noatime}}"
    loop.upgrade(values)
    create("next", "next", "50Mi")
    wait_until_ready("next")
    assert "noatime" in execute("next", "grep /data /proc/mounts")
    assert len(list(pool.glob("volumes/*.img"))) == 1
    # The new pod starts with a copy of that mount.
    loop.upgrade(values, "--set=podAnnotations.restart=1")
    leftovers.delete_workloads()
    leftovers.nothing_is_left()
    assert not list(pool.glob("volumes/*"))

    changed = 'StorageClass next has "next", which cannot change to "default"; choose a new name in storageClasses'
    with pytest.raises(Failure, match=changed):
        loop.upgrade(values, "--set=storageClasses.next.pool=default")
    second = [f"--set={it}" for it in (*SECOND, f"pools.other={pool}")]
    expect_refusal(f"another installation has its volumes in {pool}", "install", "second", CHART, *second)
    loop.upgrade()
    shutil.rmtree(pool)


def test_classes_have_their_own_defaults():
    values = "--set=pools.a=/mnt/a,storageClass.fsType=xfs,storageClasses.a.pool=a,storageClasses.b.pool=default"
    found = objects(values, "--set=storageClasses.b.thin=true,storageClasses.b.default=true,storageClasses.gone=null")
    classes = {it["metadata"]["name"]: it for it in found if it["kind"] == "StorageClass"}
    assert {name: it["parameters"] for name, it in classes.items()} == {
        "loop": {"csi.storage.k8s.io/fstype": "xfs", "thin": "false"},
        "a": {"csi.storage.k8s.io/fstype": "ext4", "thin": "false", "pool": "a"},
        "b": {"csi.storage.k8s.io/fstype": "ext4", "thin": "true"},
    }
    key = "storageclass.kubernetes.io/is-default-class"
    assert [name for name, it in classes.items() if it["metadata"]["annotations"][key] == "true"] == ["b"]


def test_metadata_and_resources():
    values = [
        "labels.team=1",
        "labels.app=mine",
        "annotations.note=a",
        "podLabels.tier=b",
        "podAnnotations.scrape=true",
    ]
    values += ["imagePullSecrets[0].name=mirror", "resources.limits.memory=1Gi", "monitoring.dashboard.enabled=true"]
    found = objects("--namespace=storage", *(f"--set={it}" for it in values))
    assert {(it["metadata"]["labels"]["team"], it["metadata"]["annotations"]["note"]) for it in found} == {("1", "a")}
    namespaced = {it["kind"] for it in found if it["metadata"].get("namespace") == "storage"}
    assert namespaced == {"ServiceAccount", "Role", "RoleBinding", "DaemonSet", "ConfigMap"}
    pod = pod_of(found)
    assert pod["metadata"] == {"labels": {"app": "loop", "team": "1", "tier": "b"}, "annotations": {"scrape": "true"}}
    assert pod["spec"]["imagePullSecrets"] == [{"name": "mirror"}]
    assert pod["spec"]["containers"][0]["resources"]["limits"] == {"memory": "1Gi"}


def test_rules_can_be_disabled_and_select_another_job():
    rules = "--set=monitoring.rules.enabled=true,monitoring.rules.disabled={CSILoopDiskFilling}"
    manifest = template(rules, '--set=monitoring.rules.selector=job="mine"')
    assert "CSILoopDiskNearlyFull" in manifest
    assert "CSILoopDiskFilling" not in manifest
    assert set(re.findall(r'\bjob=~?"[^"]*"', manifest)) == {'job="mine"'}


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
    # A driver that still runs would create its directory again.
    helm("uninstall", "second", "--wait", "--cascade=foreground")
    shutil.rmtree(DATA / "second")


@pytest.mark.needs_kubernetes(loop.OLDEST_KUBERNETES, reason="csi-driver-loop")
def test_uninstalled_driver_leaves_the_csinode():
    loop.install()
    loop.uninstall()


def template(*options):
    return helm("template", "loop", CHART, *options)


def objects(*options):
    """What `template` prints, parsed."""
    parse = r"""patch --local --filename=- --type=merge --patch={} --output='jsonpath={@}{"\n"}'"""
    text = kubectl(parse, input=template(*options))
    return [json.loads(line) for line in text.splitlines()]


def pod_of(found):
    [daemon_set] = [it for it in found if it["kind"] == "DaemonSet"]
    return daemon_set["spec"]["template"]


def expect_refusal(message, *arguments):
    with pytest.raises(Failure, match=re.escape(message)):
        helm(*arguments)
