"""The steps of docs/guides/loop-backup.md: a backup over SSH, its restore, and a move from local-path-provisioner.

The steps also run twice, with a truncated archive, a new volume that is too small, and failed requests.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path
from tempfile import mkdtemp

import pytest

from harness import cluster
from harness.cluster import ADDRESS, LOCAL_PATH, WORK, api, kubectl, shell, until
from harness.local_path import local_path_manifest
from harness.objects import VOLUMES, get, volume_of
from harness.pages import ROOT, blocks
from harness.workloads import COUNT, count, create, execute, start_pod, wait_until_ready

pytestmark = [pytest.mark.usefixtures("loop_driver", "tar_image"), pytest.mark.timeout(600)]

PAGE = ROOT / "docs/guides/loop-backup.md"
NAMES, FUNCTIONS, *STEPS = blocks(PAGE, "bash")
DESTINATION, BACK_UP, CLEAN_UP, RESTORE_SIZE, RESTORE, DELETE_UNUSED, *STEPS = STEPS
MOVE_SIZE, SAVE, REPLACE, COPY, DELETE_OLD, GO_BACK = STEPS

# The other machine is a user that only the SSH server knows. The cluster has its own /run.
SERVER = Path("/run/backup-server")
HOME = SERVER / "home"
USERS = f"sshd:*:64998:64998::/run/sshd:/bin/false\narchive:*:64999:64999::{HOME}:/bin/sh\n"
SERVER_CONFIG = f"""\
ListenAddress {ADDRESS}:2222
HostKey {SERVER}/host
AuthorizedKeysFile {SERVER}/user.pub
PasswordAuthentication no
PidFile none
# Everybody may write to the cluster's /run.
StrictModes no
"""
CLIENT_CONFIG = f"""\
HostName {ADDRESS}
Port 2222
IdentityFile {SERVER}/user
HostKeyAlias server
UserKnownHostsFile {SERVER}/known_hosts
BatchMode yes
"""

FILL = """cd /data; mkdir -p files/empty 'files/a b/lost+found'; cd files
head -c 20000000 /dev/urandom >large; echo secret >'a b/.private'; truncate -s 2G sparse
ln large hard; ln -s missing link; mkfifo pipe; chown -R 1234:5678 'a b'; chmod 600 'a b/.private'; chmod 2750 'a b'"""
DESCRIBE = """cd /data/files; find . | sort | while read -r name; do stat -c '%N %F %u:%g %a %Y' "$name"; done
stat -c '%n %s %h' large sparse; md5sum large 'a b/.private'"""
# Fails one request to the API server per shell: the first that is not yet listed in the file $FAILED.
FAIL_A_REQUEST = """eval "real_$(declare -f kubectl)"
kubectl() {
  local request="${FUNCNAME[*]} ${BASH_LINENO[*]}"
  if [[ $* = *--local* || -e $FAILED.$$ ]] || grep -sqxF "$request" "$FAILED"; then real_kubectl "$@"; return; fi
  echo "$request" | tee "$FAILED.$$" >>"$FAILED"
  echo "connection lost: $*" >&2
  return 1
}"""


@pytest.fixture
def tar_image():
    programs = ["sleep", "bash", "tar", "gzip", "sync", "sh", "ls"]
    cluster.import_image("docker.io/library/debian:bookworm-slim", programs)


@pytest.fixture
def ssh_server(afterwards):
    sshd = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")
    assert sshd, "this test needs the package openssh-server"
    shell(f"mkdir -p /run/sshd {HOME}; mount -t tmpfs -o uid=64999,mode=700,size=64M tmpfs {HOME}")
    afterwards.callback(shell, f"umount {HOME}; rm -r {SERVER}")
    shell(f"for key in host user; do ssh-keygen -q -t ed25519 -N '' -f {SERVER}/$key; done")
    known = f"server {(SERVER / 'host.pub').read_text()}"
    for name, text in {"passwd": USERS, "server": SERVER_CONFIG, "client": CLIENT_CONFIG, "known_hosts": known}.items():
        (SERVER / name).write_text(text)
    script = f"mount --bind {SERVER}/passwd /etc/passwd; exec {sshd} -D -e -f {SERVER}/server"
    afterwards.callback(cluster.terminate, cluster.run("unshare", "--mount", "sh", "-ec", script, log="sshd"))
    login = ["ssh", "-n", "-F", SERVER / "client", "archive@server", "pwd"]
    until("the SSH server", lambda: cluster.output(login, check=False).strip() == str(HOME))


@pytest.fixture
def local_path(afterwards):
    manifest = local_path_manifest()
    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    afterwards.callback(kubectl, "delete -f - --timeout=120s", input=manifest)
    kubectl("rollout status deployment/local-path-provisioner --namespace=local-path-storage --timeout=60s")


def test_backup_of_a_running_pod_is_restored(ssh_server):
    create("data", "loop", "100Mi", COUNT)
    wait_until_ready("data")
    execute("data", FILL)
    files, written = execute("data", DESCRIBE), count("data")
    shell(f"mount -o remount,size=1M {HOME}")
    assert "verified" not in follow(DESTINATION, BACK_UP, succeeds=False)
    [partial] = HOME.iterdir()
    assert partial.suffix == ".partial"
    partial.unlink()
    shell(f"mount -o remount,size=64M {HOME}")

    assert "already exists" in follow(DESTINATION, BACK_UP, succeeds=False)
    # The pod writes a file between the snapshot and the transfer.
    late_write = BACK_UP.replace("start_pod", "k exec data -- sh -c 'echo later >/data/files/later' && start_pod")
    assert "verified" in follow(CLEAN_UP, DESTINATION, late_write, CLEAN_UP)
    [archive] = HOME.iterdir()
    assert archive.stat().st_mode & 0o777 == 0o600
    assert kubectl("get pod,pvc,volumesnapshot -o name").split() == ["pod/data", "persistentvolumeclaim/data"]
    assert count("data") > written

    assert "already exists" in follow(DESTINATION, f"FILE={archive.name}", BACK_UP, succeeds=False)

    restore = [DESTINATION, f"FILE={archive.name}", RESTORE_SIZE, RESTORE]
    [retry] = re.findall("first run `(.*?)`", PAGE.read_text())
    assert "already exists" in follow(*restore, succeeds=False)
    assert "a pod uses" in follow(retry, succeeds=False)
    kubectl("delete pod data --timeout=60s")
    unused = [get("data")["spec"]["volumeName"]]
    assert "restored" not in follow(retry, *restore[:2], "SIZE=16Mi", RESTORE, succeeds=False)
    assert "no application runs" in follow(f"UNUSED_PV={unused[0]}", DELETE_UNUSED, succeeds=False)
    start_application()
    assert "has not finished" in follow(f"UNUSED_PV={unused[0]}", DELETE_UNUSED, succeeds=False)
    kubectl("delete pod data --timeout=60s")
    unused.append(get("data")["spec"]["volumeName"])
    assert "restored" in follow(retry, *restore)
    start_application()
    assert "not a released PV" in follow(f"UNUSED_PV={get('data')['spec']['volumeName']}", DELETE_UNUSED, succeeds=False)
    assert released_volumes() == set(unused)
    delete_released_volumes()
    assert execute("data", DESCRIBE) == files
    assert count("data") >= written


def test_the_clean_up_keeps_a_users_objects_of_the_same_name():
    create("data-tar", "loop", "16Mi")
    wait_until_ready("data-tar")
    follow(CLEAN_UP)
    assert kubectl("get pod,pvc -o name").split() == ["pod/data-tar", "persistentvolumeclaim/data-tar"]


def test_local_path_volume_moves_under_its_name(local_path):
    create("data", "local-path", "16Mi")
    wait_until_ready("data", seconds=120)
    kubectl("label pvc data app=shop")
    execute("data", FILL)
    files, old = execute("data", DESCRIBE), get("data")["spec"]["volumeName"]
    kubectl("delete pod data --timeout=60s")

    # The user overlooks that the copy has failed.
    printed = follow("SIZE=16Mi", SAVE, REPLACE, COPY, COPY, DELETE_OLD, GO_BACK)
    assert "tar: Exiting with failure" in printed and "verified:" not in printed
    assert "is not empty" in printed and "not a verified copy" in printed
    follow(GO_BACK, succeeds=False)
    assert get("data")["spec"]["volumeName"] == old
    start_application()
    assert execute("data", DESCRIBE) == files
    kubectl("delete pod data --timeout=60s")

    assert "verified" in follow(MOVE_SIZE, SAVE, REPLACE, COPY)
    start_application()
    assert execute("data", DESCRIBE) == files
    assert volume_of("data")["spec"]["csi"]["driver"] == "loop.csi.internal"
    assert get("data")["metadata"]["labels"] == {"app": "shop"}
    assert list(LOCAL_PATH.glob("*/files/large")), "the old data is gone too early"

    execute("data", "echo newer >/data/files/large")
    files = execute("data", DESCRIBE)
    for step, reason in {SAVE: "has begun", REPLACE: "no longer has", COPY: "not found", GO_BACK: "a pod uses"}.items():
        assert reason in follow(MOVE_SIZE, step, succeeds=False)
    follow(DELETE_OLD)
    until("the old data is deleted", lambda: old not in kubectl("get pv") and not any(LOCAL_PATH.iterdir()), 120)
    for step in (SAVE, REPLACE, COPY, DELETE_OLD, GO_BACK):
        follow(MOVE_SIZE, step, succeeds=False)
    delete_released_volumes()
    assert execute("data", DESCRIBE) == files


@pytest.mark.timeout(1200)
def test_a_move_keeps_the_data_whichever_request_fails(local_path):
    create("data", "local-path", "16Mi")
    wait_until_ready("data", seconds=120)
    execute("data", "echo monday >/data/file")
    kubectl("delete pod data --timeout=60s")
    old, [file] = get("data")["spec"]["volumeName"], LOCAL_PATH.glob("*/file")

    for _ in interruptions(SAVE):
        follow("SIZE=16Mi", REPLACE, succeeds=False)
    for _ in interruptions(REPLACE):
        follow(DELETE_OLD, succeeds=False)
        follow(GO_BACK)
        assert (get("data")["spec"]["volumeName"], file.read_text()) == (old, "monday\n")
        follow(SAVE)
    follow(COPY)
    new = get("data")["spec"]["volumeName"]
    for _ in interruptions(GO_BACK):
        assert {old, new} <= {pv["metadata"]["name"] for pv in api(VOLUMES)["items"]}
    assert get("data")["spec"]["volumeName"] == old and new in released_volumes()

    follow("SIZE=16Mi", SAVE, REPLACE, COPY)
    start_application()
    for _ in interruptions(DELETE_OLD):
        assert file.read_text() == "monday\n"
    until("the old data is deleted", lambda: old not in kubectl("get pv") and not file.exists(), 120)
    assert not (WORK / "default.data.saved.yaml").exists()
    for _ in interruptions(f"UNUSED_PV={new}\n{DELETE_UNUSED}"):
        assert api(f"{VOLUMES}/{new}")["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
    until("the unused volume is deleted", lambda: new not in released_volumes(), 60)
    if released_volumes():
        delete_released_volumes()
    assert execute("data", "cat /data/file") == "monday\n"


def test_a_rollback_keeps_all_volumes_of_two_pvcs_with_the_same_name(local_path):
    create("data", "local-path", "16Mi")
    wait_until_ready("data", seconds=120)
    execute("data", "echo default >/data/file")
    kubectl("delete pod data --timeout=60s")
    kubectl("create namespace shop")
    until("the namespace accepts pods", lambda: kubectl("get serviceaccounts --namespace shop"))
    fill = "CLASS=local-path create_pvc data 16Mi && start_pod a=data && in_pod 'echo shop >/mnt/a/file'"
    follow("NAMESPACE=shop", f"{fill} && k delete pod data-tar")

    # The move in `shop` awaits its last step, while the user moves the other PVC and rolls it back.
    move = [MOVE_SIZE, SAVE, REPLACE, COPY]
    printed = follow("NAMESPACE=shop", *move, "NAMESPACE=default", GO_BACK, *move, GO_BACK)
    assert printed.count("verified:") == 2
    assert sorted(file.read_text() for file in LOCAL_PATH.glob("*/file")) == ["default\n", "shop\n"]
    start_application()
    assert execute("data", "cat /data/file") == "default\n"
    delete_released_volumes()

    follow("NAMESPACE=shop", "start_pod a=data && k delete pvc data --wait=false")
    for step in (DELETE_OLD, DELETE_UNUSED):
        assert "data is being deleted" in follow("NAMESPACE=shop", step, succeeds=False)
    follow(*(f"set_policy {pv['metadata']['name']} Delete" for pv in api(VOLUMES)["items"]))
    kubectl("delete namespace/shop pod/data pvc/data --timeout=120s")
    until("local-path-provisioner has deleted its volumes", lambda: not api(VOLUMES)["items"], 120)


def interruptions(step):
    """Repeats a block until it succeeds. In each earlier run, another request fails. Yields after those runs."""
    failed = Path(mkdtemp(dir=WORK)) / "failed"
    while "connection lost" in (printed := follow(f"SIZE=16Mi FAILED={failed}", FAIL_A_REQUEST, step, "echo exit $?")):
        assert not printed.endswith("exit 0\n"), "the block has ignored a failure"
        yield
    assert printed.endswith("exit 0\n") and failed.exists()


def released_volumes():
    return {pv["metadata"]["name"] for pv in api(VOLUMES)["items"] if pv["status"]["phase"] == "Released"}


def delete_released_volumes():
    names = released_volumes()
    assert names, "no volume was set aside"
    for name in names:
        follow(f"UNUSED_PV={name}", DELETE_UNUSED)
    until("the volumes are deleted", lambda: not released_volumes(), 60)
    follow(f"UNUSED_PV={names.pop()}", DELETE_UNUSED, succeeds=False)


def start_application():
    start_pod("data")
    wait_until_ready("data")


def follow(*steps, succeeds=True):
    """Runs blocks in one shell that goes on after a failure, as a user's does. Returns all that they print."""
    tools = [
        f'kubectl() {{ {" ".join(map(str, cluster.KUBECTL))} "$@"; }}',
        f'ssh() {{ command ssh -F {SERVER}/client "$@"; }}',
    ]
    command = ["bash", "-c", "\n".join(["exec </dev/null 2>&1", *tools, NAMES, FUNCTIONS, *steps])]
    ended = subprocess.run(command, cwd=WORK, stdout=subprocess.PIPE, text=True, check=False)
    print(ended.stdout)
    assert (ended.returncode == 0) == succeeds
    return ended.stdout
