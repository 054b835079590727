"""`loop-volume backup` and `restore` with a real SSH server, and their commands in docs/guides/loop-backup.md."""

import json
import os
import re
import shlex
import shutil
import subprocess

import pytest

from harness import cluster, loop
from harness.cluster import ADDRESS, DATA, LOCAL_PATH, NODE, api, kubectl, shell, until
from harness.local_path import BY_NAME, add_local_path_class
from harness.loop_volume import (
    DESCRIBE,
    FILL,
    PAGE,
    SSH_CONFIG,
    TOOLS,
    Operator,
    add_class,
    create_data,
    objects,
    policies,
    printed,
    set_policy,
    start_application,
    stop_application,
)
from harness.objects import CONTENTS, PODS, VOLUMES, get, volume_of
from harness.pages import blocks, section
from harness.workloads import COUNT, count, create, execute, start_pod, wait_until_ready

pytestmark = [pytest.mark.usefixtures("loop_driver", "ssh_server"), pytest.mark.timeout(900)]

# The other machine is a user that only the SSH server knows.
SERVER = SSH_CONFIG.parent
HOME = SERVER / "home"
ARCHIVES = HOME / "backups"
REMOTE = "archive@backup.example.org"
USERS = f"sshd:*:64998:64998::/run/sshd:/bin/false\narchive:*:64999:64999::{HOME}:/bin/sh\n"
SERVER_CONFIG = f"""\
ListenAddress {ADDRESS}:2222
HostKey {SERVER}/host
AuthorizedKeysFile {SERVER}/user.pub
PasswordAuthentication no
PidFile none
SetEnv PATH={SERVER}/bin:/usr/bin:/bin
# Everybody may write to the cluster's /run.
StrictModes no
"""
CLIENT_CONFIG = f"""\
HostName {ADDRESS}
Port 2222
IdentityFile {SERVER}/user
HostKeyAlias server
UserKnownHostsFile {SERVER}/known_hosts
"""

BACK_UP = f"backup default/data {REMOTE}:backups"
RESTORE = f"restore default/data {REMOTE}:backups/old.tar.gz --size=16Mi"
ONLY_THE_PVC = ["persistentvolumeclaim/data"]
RETAINED_SNAPSHOTS = f"""\
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {{name: retained}}
driver: {loop.NAME}
deletionPolicy: Retain
"""
# Shell scripts that replace the GNU programs of the server
SYNCS_ALL = "exec /bin/sync"
LACKS_FSYNC = 'case "$*" in *fsync*) echo "dd: unknown conversion fsync" >&2; exit 1; esac; exec /bin/dd "$@"'
SERVERS = {
    "GNU": {},
    "uutils or FreeBSD": {"sync": SYNCS_ALL},
    "BusyBox": {name: f'exec busybox {name} "$@"' for name in ("dd", "sync", "gzip", "tail")},
    "without dd": {"dd": "exit 127"},
    "NetBSD": {"sync": SYNCS_ALL, "dd": LACKS_FSYNC},
}


@pytest.fixture
def operator():
    return Operator()


@pytest.fixture
def ssh_server(afterwards):
    sshd = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")
    assert sshd, "this test needs the package openssh-server"
    shell(f"mkdir -p /run/sshd {HOME}; mount -t tmpfs -o uid=64999,mode=700,size=64M tmpfs {HOME}")
    afterwards.callback(shell, f"umount {HOME}; rm -r {SERVER}")
    shell(f"install -d -o 64999 {ARCHIVES}")
    shell(f"for key in host user; do ssh-keygen -q -t ed25519 -N '' -f {SERVER}/$key; done")
    known = f"server {(SERVER / 'host.pub').read_text()}"
    for name, text in {"passwd": USERS, "server": SERVER_CONFIG, "client": CLIENT_CONFIG, "known_hosts": known}.items():
        (SERVER / name).write_text(text)
    script = f"mount --bind {SERVER}/passwd /etc/passwd; exec {sshd} -D -e -f {SERVER}/server"
    server = cluster.run("unshare", "--mount", "sh", "-ec", script, log="sshd")
    afterwards.callback(cluster.terminate, server)
    login = ["ssh", "-n", "-F", SSH_CONFIG, "-o", "BatchMode=yes", REMOTE, "pwd"]
    until("the SSH server", lambda: cluster.output(login, check=False).strip() == str(HOME))
    return server


@pytest.fixture
def old_archive(tmp_path):
    """An archive as the manual made it before the script existed. Its /file has the text `sunday`."""
    (tmp_path / "file").write_text("sunday\n")
    flags = "--numeric-owner --xattrs '--xattrs-include=*' --acls --sparse --anchored --exclude=./lost+found"
    shell(f"tar {flags} --directory {tmp_path} --create --gzip . >{ARCHIVES}/old.tar.gz")
    return ARCHIVES / "old.tar.gz"


@pytest.fixture
def slow_link(operator, afterwards):
    """Returns a function that puts the operator's kubectl behind a link with the given rate."""
    shell("ip netns add laptop; ip link add uplink type veth peer name laptop netns laptop")
    afterwards.callback(shell, "ip link delete uplink; ip netns delete laptop")
    shell("ip address add 10.97.0.1/24 dev uplink; ip link set uplink up")
    shell("ip -n laptop address add 10.97.0.2/24 dev laptop; ip -n laptop link set laptop up")
    shell("ip -n laptop route add default via 10.97.0.1")

    def limit(rate):
        shell(f"tc qdisc replace dev uplink root tbf rate {rate} burst 32kb latency 100ms")
        in_laptop = f"nsenter --net=/run/netns/laptop {shlex.join(map(str, cluster.KUBECTL))}"
        return operator.hook(f'[ "$tool" = ssh ] || real() {{ {in_laptop} "$@"; }}')

    return limit


def use_server(name):
    shell(f"rm -rf {SERVER}/bin; mkdir -m 755 {SERVER}/bin")
    for program, script in SERVERS[name].items():
        (SERVER / "bin" / program).write_text(f"#!/bin/sh\n{script}\n")
        (SERVER / "bin" / program).chmod(0o755)


def free_pv(directory):
    """Returns the manifest of another application's PV, with the class `loop` and without a claimRef."""
    spec = {"storageClassName": "loop", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}}
    spec |= {"persistentVolumeReclaimPolicy": "Delete", "hostPath": {"path": str(directory)}}
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "foreign"}, "spec": spec}


def test_the_page_has_only_a_few_commands():
    lines = "".join(blocks(PAGE, "bash")).splitlines()
    assert len(lines) <= 15 and not any("()" in line for line in lines)


def test_backup_of_a_running_pod_is_restored(operator):
    create("data", "loop", "100Mi", COUNT)
    wait_until_ready("data")
    execute("data", FILL)
    files, written = execute("data", DESCRIBE), count("data")
    with operator.before("--create", "real exec data -- sh -c 'echo later >/data/files/later'"):
        output = operator.shell(printed("Back up a volume"))
    [archive] = ARCHIVES.iterdir()
    assert output.endswith(f"verified: {REMOTE}:backups/{archive.name}\n")
    assert archive.stat().st_mode & 0o777 == 0o600
    assert objects() == ["pod/data", *ONLY_THE_PVC]
    assert count("data") > written

    restore = printed("Restore a volume").strip()
    [name] = re.findall(r"default-data-[-\d]+\.tar\.gz", restore)
    assert re.sub(r"\d", "0", name) == re.sub(r"\d", "0", archive.name)
    archive.rename(ARCHIVES / name)
    assert "already exists" in operator.shell(restore, 1)
    assert "these pods use default/data: data" in operator.shell(f"{restore} --replace", 1)
    stop_application()
    kubectl("label pvc data app=shop")
    before = policies()
    assert "a larger --size" in operator.shell(f"{restore} --replace --size=16Mi", 1)
    assert policies() == before and objects() == ONLY_THE_PVC
    assert "no volume that is set aside" in operator.run("finish default/data", 1)

    assert "restored: default/data" in operator.shell(f"{restore} --replace")
    assert "already complete" in operator.shell(f"{restore} --replace", 1)
    assert "no application runs" in operator.run("finish default/data", 1)
    start_application()
    operator.run("finish default/data")
    assert policies() == {get("data")["spec"]["volumeName"]: "Delete"} != before
    assert get("data")["metadata"]["labels"] == {"app": "shop"}
    assert execute("data", DESCRIBE) == files
    assert count("data") >= written


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("rate", "megabytes"), [("2mbit", 4), ("10mbit", 20)])
def test_a_backup_succeeds_on_a_slow_link(operator, slow_link, pytestconfig, rate, megabytes):
    create("data", "loop", "32Mi")
    wait_until_ready("data")
    checksum = execute("data", f"head -c {megabytes}000000 /dev/urandom | tee /data/file | md5sum; sync")
    for _ in range(pytestconfig.getoption("rounds")):
        with slow_link(rate):
            operator.shell(printed("Back up a volume"))
        [archive] = ARCHIVES.iterdir()
        assert subprocess.check_output(f"tar -xzOf {archive} ./file | md5sum", shell=True, text=True) == checksum
        archive.unlink()


def test_an_unsafe_pool_fails_a_backup_and_a_restore_at_once_with_the_cause(operator, old_archive, afterwards):
    pool = cluster.WORK / "unsafe"
    shell(f"mount --mkdir -t tmpfs tmpfs {pool}")
    afterwards.callback(shell, f"umount --lazy {pool}")
    values = f"--set=pools.unsafe={pool},storageClasses.unsafe.pool=unsafe"
    loop.upgrade(values)
    afterwards.callback(loop.upgrade)
    create_data("unsafe")
    # The last value counts.
    options = [values, *loop.OPTIONS, "--set=allowUnsafeFilesystem=false"]
    cluster.helm("upgrade", "loop", loop.CHART, "--namespace=kube-system", *options)

    restore = f"{RESTORE.replace('default/data', 'default/other')} --class=unsafe"
    for command in (BACK_UP, restore, f"{restore} --node={NODE}"):
        output = operator.run(f"{command} --timeout=90s", 1)
        assert "is on tmpfs" in output and "stopped waiting" in output and "timed out" not in output
        assert objects() == ONLY_THE_PVC
    kubectl("delete pvc data")
    until("the volume is deleted", lambda: not policies(), 60)


def test_an_error_that_may_pass_is_printed_once_while_the_script_keeps_waiting(operator):
    create_data()
    output = operator.run(f"{BACK_UP} --image=local.invalid/missing:1 --timeout=15s", 1)
    errors = [line for line in output.splitlines() if line.startswith("pod/")]
    assert any("local.invalid/missing" in line for line in errors) and len(set(errors)) == len(errors)
    assert "timed out" in output


def test_a_cut_stream_is_not_blamed_on_free_space(operator):
    create_data()
    for code in (0, 1):
        with operator.hook(f'case "$*" in *--create*) real "$@" | head -c 100; exit {code}; esac'):
            output = operator.run(f"{BACK_UP} --timeout=30s", 1)
        assert "a connection was cut" in output and "free space" not in output
        assert not list(ARCHIVES.iterdir()) and objects() == ONLY_THE_PVC


def test_a_backup_succeeds_with_the_programs_of_each_server(operator):
    create_data()
    for name in SERVERS:
        use_server(name)
        output = operator.run(BACK_UP)
        [archive] = ARCHIVES.iterdir()
        assert shell(f"tar -xzOf {archive} ./file").strip() == "monday" and "records in" not in output, name
        archive.unlink()


# NetBSD's programs would need NetBSD's kernel: Linux keeps lost writes in its cache.
@pytest.mark.parametrize("name", [name for name in SERVERS if name != "NetBSD"])
def test_a_backup_fails_if_the_disk_of_the_server_loses_writes(operator, ssh_server, afterwards, name):
    create("data", "loop", "32Mi")
    wait_until_ready("data")
    execute("data", "head -c 4000000 /dev/urandom >/data/file; sync")
    use_server(name)

    def on_server(script):
        return cluster.output(["nsenter", f"--target={ssh_server.pid}", "--mount", "sh", "-ec", script])

    # The filesystem accepts the whole archive, but the storage below it is full after 1 MiB.
    storage = SERVER / "storage"
    on_server(f"""mkdir {storage}; mount -t tmpfs tmpfs {storage}; truncate --size=64M {storage}/disk
        mkfs.ext4 -q -O ^has_journal -E root_owner=64999:64999 {storage}/disk; mount -o loop {storage}/disk {ARCHIVES}
        mount -o remount,size=$(($(df --output=used -B1 {storage} | tail -1) + 1048576)) {storage}""")
    afterwards.callback(on_server, f"mount -o remount,size=128M {storage}; umount {ARCHIVES}; umount --lazy {storage}")
    output = operator.run(BACK_UP, 1)
    assert "cannot write the archive to the disk" in output and "verified" not in output
    assert on_server(f"ls {ARCHIVES}").split() == ["lost+found"] and objects() == ["pod/data", *ONLY_THE_PVC]


def test_an_unbound_pv_is_neither_copied_nor_changed(operator, old_archive, tmp_path):
    add_class("other")
    create_data("other")
    api(VOLUMES, free_pv(tmp_path))
    until("the PV is available", lambda: api(f"{VOLUMES}/foreign")["status"]["phase"] == "Available")
    before = api(f"{VOLUMES}/foreign")
    for command in (f"{BACK_UP} --class=loop", f"{RESTORE} --replace", "move default/data --size=16Mi"):
        assert "the unbound PV foreign" in operator.run(command, 1)
    assert api(f"{VOLUMES}/foreign") == before and objects() == ONLY_THE_PVC

    [advice] = re.findall("`(kubectl patch pv .*?)`", section(PAGE, "A PV is unbound"))
    operator.shell(advice.replace("NAME", "foreign").replace("other", "data"))
    assert "the unbound PV foreign" in operator.run(f"{RESTORE} --replace --class=other", 1)
    operator.shell(advice.replace("NAME", "foreign"))
    [archive] = re.findall("verified: .*:(.*)", operator.run(f"{BACK_UP} --class=loop"))
    assert shell(f"tar -xzOf {HOME}/{archive} ./file").strip() == "monday"
    kubectl("delete pv foreign")


@pytest.mark.parametrize("command", [BACK_UP, f"{RESTORE} --replace"], ids=["backup", "restore"])
def test_a_pv_that_becomes_unbound_after_the_check_stays(operator, old_archive, tmp_path, command):
    original = create_data()
    (operator.home / "pv").write_text(json.dumps(free_pv(tmp_path)))
    appears = "real create -f pv; real wait pv/foreign '--for=jsonpath={.status.phase}=Available'"
    is_first_pvc = 'case "$*" in *--dry-run*) cat >stdin; exec <stdin; grep -q "kind: Pers" stdin;; *) false; esac'
    with operator.hook(f"if {is_first_pvc} && [ ! -e done ]; then : >done; {{ {appears}; }} >&2; fi"):
        for _ in range(2):
            assert "has got the PV foreign" in operator.run(command, 1)
    assert api(f"{VOLUMES}/foreign")["status"]["phase"] == "Bound" and list(ARCHIVES.iterdir()) == [old_archive]
    assert get("data")["spec"]["volumeName"] == original
    set_policy("foreign", "Retain")
    kubectl("delete pvc --selector loop-volume/temporary")
    operator.run(command)
    assert api(f"{VOLUMES}/foreign")["status"]["phase"] == "Released"
    kubectl("delete pv foreign")
    for name in policies():
        set_policy(name, "Delete")


def test_a_backup_refuses_a_class_of_another_provisioner(operator, local_path):
    add_class("other")
    original = create_data("other")
    kubectl("delete storageclass other")
    add_local_path_class("other", {})
    for flag in ("--class=local-path", ""):
        output = operator.run(f"{BACK_UP} {flag}", 1)
        assert f"set --class to a StorageClass of {loop.NAME}" in output and "snapshot\n" not in output
    assert not list(ARCHIVES.iterdir()) and objects() == ONLY_THE_PVC and policies() == {original: "Delete"}
    [archive] = re.findall("verified: .*:(.*)", operator.run(f"{BACK_UP} --class=loop"))
    assert shell(f"tar -xzOf {HOME}/{archive} ./file").strip() == "monday"


def test_a_restore_refuses_a_class_that_would_reuse_the_directory_of_a_pv(operator, old_archive, local_path):
    add_local_path_class("named", BY_NAME)
    original = create_data("named")
    before = get("data"), policies()
    refusal = f"the directory of the PV {original}; set --class"
    assert refusal in operator.run(f"{RESTORE} --replace --class=named", 1)
    assert (get("data"), policies()) == before and objects() == ONLY_THE_PVC

    set_policy(original, "Retain")
    kubectl("delete pvc data")
    assert refusal in operator.run(f"{RESTORE} --class=named", 1)
    assert (LOCAL_PATH / "default/data/file").read_text() == "monday\n"
    operator.run(RESTORE.replace("default/data", "default/new") + " --class=named")
    assert (LOCAL_PATH / "default/new/file").read_text() == "sunday\n"
    set_policy(original, "Delete")


def test_only_a_class_whose_parameters_can_share_a_directory_is_refused(operator, old_archive, local_path):
    create_data("local-path")
    # Its handle has spaces, as the name of a share can.
    spec = free_pv("/")["spec"] | {"storageClassName": "shares", "hostPath": None}
    spec["csi"] = {"driver": "smb.example.org", "volumeHandle": "server/My Share#a b"}
    api(VOLUMES, {"metadata": {"name": "foreign"}, "spec": spec})
    add_local_path_class("shares", {})
    assert "the unbound PV foreign" in operator.run(f"{RESTORE} --replace --class=shares", 1)
    kubectl("delete pv foreign")

    accepted, shared, reused = "trying the pod", "gives several volumes the same directory", "the directory of the PV"
    for key, value, message in [
        ("subDir", "", accepted),
        ("subDir", "${pv.metadata.name}", accepted),
        ("pathPattern", "{{ .PVName }}/{{ .PVC.Name }}", accepted),
        ("tagSpecification_1", "name={{ .PVCName }}", accepted),
        ("csiNodePublishSecretName", "${pvc.name}", accepted),
        ("nodePath", "/mnt/data", accepted),
        ("subDir", "${pvc.metadata.namespace}/${pvc.metadata.name}", reused),
        ("pathPattern", "${.PVC.namespace}-${.PVC.name}", reused),
        ("subPathPattern", "${.PVC.name}", reused),
        ("subdir", "name", shared),
        ("pathPattern", "{{ .PVC.Namespace }}", shared),
        ("pathPattern", "${.PVC.namespace}/${.PVC.annotations.nfs.io/storage-path}", shared),
    ]:
        add_local_path_class("target", {key: value})
        with operator.hook('case "$*" in *--dry-run*) ;; *" create "*) exit 1; esac'):
            assert message in operator.run(f"{RESTORE} --replace --class=target", 1), (key, value)
        kubectl("delete storageclass target")


@pytest.mark.parametrize("target", ["local-path", "with-secrets"])
def test_a_restore_replaces_a_directory_in_a_class_without_a_template_for_it(operator, old_archive, local_path, target):
    secret = "csi.storage.k8s.io/node-publish-secret-name"
    add_local_path_class("with-secrets", {secret: "${pvc.name}", f"{secret}space": "${pvc.namespace}"})
    create_data(target)
    operator.run(f"{RESTORE} --replace --class={target}")
    start_application()
    operator.run("finish default/data")
    assert execute("data", "cat /data/file") == "sunday\n"


def test_a_new_pv_with_a_shortened_name_is_the_scripts_own(operator):
    create_data()
    # As with --volume-name-uuid-length=16
    shorten = "sed -E 's/(pvc-.{8})-(.{4})-(.{4})[^ ]*/\\1\\2\\3/'"
    with operator.hook(f'case "$*" in *bound-by-controller*) real "$@" | {shorten} | tee -a names; exit; esac'):
        assert "verified" in operator.run(BACK_UP)
    assert re.search("pvc-[0-9a-f]{16} ", (operator.home / "names").read_text()) and objects() == ONLY_THE_PVC


def test_a_pending_pod_starts_only_with_the_verified_copy(operator, old_archive):
    start_pod("data", "cat /data/file >/tmp/at-start; sleep infinity")
    # The script is slow while a PVC with the final name exists for the new, empty volume.
    with operator.before("loop-volume/manifest=", "sleep 12; real get pod data -o 'jsonpath={.spec.nodeName}' >node"):
        operator.run(RESTORE)
    assert (operator.home / "node").read_text() == ""
    wait_until_ready("data")
    assert execute("data", "cat /tmp/at-start") == "sunday\n"
    # `recover-volumes` and the metrics use this name.
    assert [json.loads(file.read_text())["claim"] for file in DATA.glob("volumes/*.json")] == ["default/data"]
    assert "loop-volume" not in json.dumps([get("data")["metadata"], volume_of("data")["metadata"]["annotations"]])
    assert list(policies().values()) == ["Delete"]


def test_a_bad_restore_leaves_nothing(operator, old_archive):
    with operator.before("--compare", "real exec data-loop-copy -- bash -c 'echo friday >/mnt/target/file'"):
        assert "cannot verify the copy" in operator.run(RESTORE, 1)
    old_archive.write_bytes(old_archive.read_bytes()[:-10])
    add_class("retained", "Retain")
    assert "cannot extract" in operator.run(f"{RESTORE} --class=retained", 1)
    assert not objects() and not policies()


def test_a_restore_continues_once_its_copy_is_verified(operator, old_archive):
    with operator.before("state: verified", 'real "$@"; kill -KILL 0'):
        operator.run(RESTORE, -9)
    old_archive.unlink()
    assert "no original volume" in operator.run("undo default/data", 1)
    for _ in operator.interruptions(RESTORE):
        assert "is not complete" in operator.run("finish default/data", 1)
    start_application()
    assert execute("data", "cat /data/file") == "sunday\n"
    assert objects() == ["pod/data", *ONLY_THE_PVC] and list(policies().values()) == ["Delete"]


def test_an_empty_volume_that_a_pod_may_have_used_is_set_aside(operator, old_archive):
    start_pod("data")
    pod = api(f"{PODS}/data")
    stop_application()
    pod |= {"metadata": {"name": "data"}, "spec": pod["spec"] | {"nodeName": NODE}}
    (operator.home / "pod").write_text(json.dumps(pod))
    api(PODS, pod)
    output = operator.run(RESTORE, 1)
    assert "these pods use" in output and "trying the pod" not in output
    stop_application()

    with operator.before("state: unverified", "real create -f pod"):
        assert "these pods use" in operator.run(f"{RESTORE} --timeout=60s", 1)
    assert "deletionTimestamp" not in get("data")["metadata"] and list(policies().values()) == ["Retain"]
    stop_application()
    operator.run("undo default/data", 1)
    assert not objects() and list(policies().values()) == ["Retain"]

    # The script is killed, and somebody deletes the pod that holds the application back.
    with operator.before("state: unverified", 'real "$@"; kill -KILL 0'):
        operator.run(RESTORE, -9)
    kubectl("delete pod data-loop-copy")
    operator.run("undo default/data")
    assert not objects() and list(policies().values()) == ["Retain"] * 2
    for name in policies():
        set_policy(name, "Delete")


def test_a_pvc_that_appears_during_the_trial_stays(operator, old_archive):
    spec = {"storageClassName": "loop", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    pvc = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": spec}
    (operator.home / "pvc").write_text(json.dumps(pvc))
    with operator.before("containerStatuses", "real create -f pvc"):
        assert "already exists; add --replace" in operator.run(RESTORE, 1)
    assert objects() == ONLY_THE_PVC and not policies()


def test_volumes_that_were_set_aside_by_hand_stay(operator, old_archive):
    released = create_data()
    set_policy(released, "Retain")
    kubectl("delete pvc data")
    original = create_data()
    operator.run_and_fail_each_request(f"{RESTORE} --replace")
    start_application()
    assert f"deleting the PV {original}" in operator.run("finish default/data")
    assert policies() == {released: "Retain", get("data")["spec"]["volumeName"]: "Delete"}
    set_policy(released, "Delete")


def test_a_backup_leaves_nothing_with_classes_that_retain(operator):
    add_class("retained", "Retain")
    kubectl("create -f -", input=RETAINED_SNAPSHOTS)
    original = create_data("retained")
    back_up = f"{BACK_UP} --snapshot-class=retained"

    def expect_nothing_left():
        assert objects() == ONLY_THE_PVC and policies() == {original: "Retain"}
        until(
            "the snapshot is deleted", lambda: not api(CONTENTS)["items"] and len(list(DATA.glob("*/*.img"))) == 1, 60
        )

    full = f"cat /dev/zero >{HOME}/full"
    damage = f"truncate --size=-10 {ARCHIVES}/*.partial"
    for words, fault, message in [
        ("cat >", full, "cannot send the files"),
        ("gzip -t", damage, "cannot verify the archive"),
        ("gzip -t", f"tar -C /etc -cz ./hostname >$(echo {ARCHIVES}/*.partial)", "cannot verify the archive"),
        # A signal, while the volume is being provisioned
        ("containerStatuses", "kill -TERM 0", "stopped while starting the pod"),
    ]:
        with operator.before(words, fault):
            assert message in operator.run(back_up, 1)
        (HOME / "full").unlink(missing_ok=True)
        assert not list(ARCHIVES.iterdir())
        expect_nothing_left()
    operator.run_and_fail_each_request(back_up)
    expect_nothing_left()

    [archive] = ARCHIVES.iterdir()
    archive.write_text("precious")
    assert "exists already" in operator.run(back_up, 1)
    assert archive.read_text() == "precious"
    set_policy(original, "Delete")


def test_the_next_backup_removes_what_an_interrupted_backup_has_left(operator):
    add_class("retained", "Retain")
    original = create_data()
    for _ in operator.interruptions(f"{BACK_UP} --class=retained"):
        assert policies()[original] == "Delete"
    assert objects() == ONLY_THE_PVC and policies() == {original: "Delete"}
    assert list(ARCHIVES.glob("*.tar.gz"))


def test_the_clean_up_keeps_a_users_objects_of_the_same_name(operator):
    add_class("retained", "Retain")
    create_data()
    create("data-loop-backup", "retained", "16Mi")
    wait_until_ready("data-loop-backup")
    before = objects(), policies()
    assert "already exists" in operator.run(BACK_UP, 2)
    assert (objects(), policies()) == before
    pod = api(f"{PODS}/data-loop-backup")
    kubectl("delete pod data-loop-backup")
    # The user's pod appears after the checks.
    (operator.home / "pod").write_text(json.dumps(pod | {"metadata": {"name": "data-loop-backup"}}))
    with operator.before("readyToUse", "real create -f pod"):
        assert "already exists" in operator.run(f"{BACK_UP} --timeout=60s", 1)
    assert (objects(), policies()) == before
    set_policy(get("data-loop-backup")["spec"]["volumeName"], "Delete")


def test_the_pod_runs_on_a_tainted_node_under_a_quota_with_another_image(operator, old_archive, afterwards):
    cluster.import_image("registry.invalid/tools:1", TOOLS)
    add_class("other")
    create_data()
    kubectl(f"taint node {NODE} dedicated=database:NoSchedule")
    afterwards.callback(kubectl, f"taint node {NODE} dedicated-")
    limits = "requests.cpu=1,requests.memory=256Mi,limits.cpu=1,limits.memory=256Mi"
    kubectl(f"create quota tight --hard={limits},pods=1,persistentvolumeclaims=2,requests.storage=32Mi")
    until("the quota counts", lambda: "used" in kubectl("get quota tight -o jsonpath={.status}"), 60)

    with operator.before("--create", "real get pod data-loop-backup -o 'jsonpath={.spec.containers[0].image}' >image"):
        operator.run(f"{BACK_UP} --image=registry.invalid/tools:1")
    assert (operator.home / "image").read_text() == "registry.invalid/tools:1"
    operator.run("move default/data --class=other --size=16Mi")
    operator.run("undo default/data")
    # Only the user knows whether the application tolerates the taint.
    uid = get("data")["metadata"]["uid"]
    assert "untolerated taint" in operator.run(f"{RESTORE} --replace --timeout=10s", 1)
    assert get("data")["metadata"]["uid"] == uid
    operator.run(f"{RESTORE} --replace --node={NODE}")
    for name in policies():
        set_policy(name, "Delete")


@pytest.mark.parametrize("alias", ["kubectl", "k3s kubectl"])
def test_an_alias_does_not_change_the_namespace(operator, alias):
    create_data()
    operator.add_program("k3s", '#!/bin/sh\nexec "$@"')
    (operator.home / "typed").write_text(f"alias k='{alias}'\n./loop-volume backup shop/data {REMOTE}:backups\n")
    assert "shop/data does not exist" in operator.shell("bash --norc -i <typed", 1)
    assert not list(ARCHIVES.iterdir())


def test_a_machine_with_only_k3s_names_that_command(operator):
    create_data()
    (operator.bin / "kubectl").rename(operator.home / "kubectl")
    operator.add_program("k3s", '#!/bin/sh\nprogram=$1; shift; exec "./$program" "$@"')
    assert '--kubectl="k3s kubectl"' in operator.run(BACK_UP, 2)
    directory = ARCHIVES / "it's $here"
    shell(f"install -d -o 64999 {shlex.quote(str(directory))}")
    operator.run(f"backup default/data {shlex.quote(f'{REMOTE}:~/backups/{directory.name}/')} --kubectl='k3s kubectl'")
    assert list(directory.glob("default-data-*.tar.gz"))


def test_a_file_for_cron_fails_if_the_server_is_down(operator, ssh_server):
    create_data()
    (operator.home / "nightly").write_text(printed("Back up a volume"))
    cluster.terminate(ssh_server)
    assert "cannot log in" in operator.shell("bash nightly", 2)
    assert objects() == ONLY_THE_PVC


def test_bad_arguments_and_missing_tools_change_nothing(operator):
    original = create_data()
    create("raw", "loop", "16Mi", mode="Block")
    wait_until_ready("raw")
    before = objects(), get("data")
    for arguments, message in {
        "": "expected backup, restore, move, undo or finish",
        "finish": "expected 1 arguments",
        "finish default/data now": "expected 1 arguments",
        "finish data": "expected NAMESPACE/PVC",
        "finish default/data --size=1Gi": "finish does not take --size",
        "move default/data": "move needs --size",
        "move default/data --size 1Gi": "expected --size=VALUE",
        "move default/data --size=1": "expected a size",
        "move default/data --size=1Gi --timeout=0s": "expected a time",
        "move default/data --size=1Gi --class=absent": "StorageClass absent does not exist",
        "backup default/data backups": "expected HOST:PATH",
        f"{BACK_UP}/absent": "writable directory",
        f"{BACK_UP} --snapshot-class=absent": "VolumeSnapshotClass absent does not exist",
        f"{RESTORE} --replace": "readable file",
    }.items():
        assert message in operator.run(arguments, 2)
    assert "raw block" in operator.run(f"backup default/raw {REMOTE}:backups", 1)
    assert "already has the StorageClass" in operator.run("move default/data --size=1Gi", 1)
    with operator.hook('[ "$tool" = ssh ] || exit 1'):
        assert "stopped while checking" in operator.run(BACK_UP, 2)
    for tool in ("ssh", "date", "sleep", "kubectl"):
        (operator.bin / tool).unlink()
        assert f"cannot find {tool}" in operator.run(BACK_UP, 2)
    assert (objects(), get("data")) == before and policies()[original] == "Delete"
