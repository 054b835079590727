"""`loop-volume move`, `undo` and `finish`, and their commands in docs/guides/loop-backup.md."""

import json
import re

import pytest

from harness import build, cluster, loop, nodes, scripted
from harness.cluster import DATA, LOCAL_PATH, NODE, WORK, api, kubectl, until
from harness.local_path import BY_NAME, add_local_path_class
from harness.loop_volume import (
    DESCRIBE,
    FILL,
    PAGE,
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
from harness.machines import MACHINES
from harness.objects import CLAIMS, PODS, VOLUMES, get, volume_of
from harness.pages import section
from harness.workloads import create, execute, start_pod, wait_until_ready

pytestmark = [pytest.mark.usefixtures("loop_driver"), pytest.mark.timeout(900)]

MOVE = "move default/data --class=other --size=16Mi"
UNDO, FINISH = "undo default/data", "finish default/data --timeout=60s"
SPEC = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}}


@pytest.fixture
def operator():
    add_class("other")
    return Operator()


def test_local_path_volume_moves_under_its_name(operator, local_path):
    # Older charts name the StorageClass in an annotation.
    annotations = {"volume.beta.kubernetes.io/storage-class": "local-path", "owner": 'it\'s "us"'}
    api(CLAIMS, {"metadata": {"name": "data", "labels": {"app": "shop"}, "annotations": annotations}, "spec": SPEC})
    start_pod("data")
    wait_until_ready("data", seconds=120)
    execute("data", FILL)
    files, old = execute("data", DESCRIBE), pv()
    move, undo, finish = map(printed, ["2. Copy the files", "Roll back", "Delete a volume that was set aside"])
    output = operator.shell(move, 1)
    assert "these pods use" in output and "trying the pod" not in output
    stop_application()

    # The user overlooks that the copy has failed.
    assert "a larger --size" in operator.run("move default/data --size=16Mi", 1)
    assert "no volume that is set aside" in operator.shell(finish, 1)
    assert "no restore or move to undo" in operator.shell(undo, 1)
    assert policies() == {old: "Delete"} and pv() == old

    assert "moved: default/data" in operator.shell(move)
    undone = pv()
    operator.shell(undo)
    operator.shell(undo, 1)
    assert policies() == {old: "Delete", undone: "Retain"}
    assert annotations.items() <= get("data")["metadata"]["annotations"].items()
    start_application()
    assert execute("data", DESCRIBE) == files
    stop_application()

    operator.shell(move)
    start_application()
    assert execute("data", DESCRIBE) == files
    assert volume_of("data")["spec"]["csi"]["driver"] == "loop.csi.internal"
    assert get("data")["metadata"]["labels"] == {"app": "shop"}
    assert get("data")["metadata"]["annotations"]["owner"] == annotations["owner"]
    assert "volume.beta.kubernetes.io/storage-class" not in get("data")["metadata"]["annotations"]
    assert list(LOCAL_PATH.glob("*/files/large")), "the old data is gone too early"
    records = operator.shell(printed("Repair by hand")).splitlines()[1:]
    assert {it.split()[0]: it.split()[-1] for it in records} == {old: "original", undone: "undone", pv(): "complete"}

    execute("data", "echo newer >/data/files/large")
    files = execute("data", DESCRIBE)
    assert "already complete" in operator.shell(move, 1)
    assert "these pods use" in operator.shell(undo, 1)
    output = operator.shell(finish)
    assert all(it in output for it in (f"keeping the PV {pv()}", f"deleting the PV {old}", f"deleting the PV {undone}"))
    assert policies() == {pv(): "Delete"} and not any(LOCAL_PATH.iterdir())
    for command in (move, undo, finish):
        operator.shell(command, 1)
    assert execute("data", DESCRIBE) == files
    # `recover-volumes` and the metrics use this name.
    assert [json.loads(file.read_text())["claim"] for file in DATA.glob("volumes/*.json")] == ["default/data"]


def test_a_move_waits_for_another_driver_whose_first_mount_fails(operator):
    driver = scripted.Driver(ours=True)
    driver.start()
    create_data("scripted")
    driver.fail(scripted.INVALID_ARGUMENT, "NodePublishVolume")
    # The mount works as soon as the script has read the error.
    recover = f"! grep -q InvalidArgument events || rm -f {scripted.DIR}/answers/NodePublishVolume"
    with operator.hook(f'case "$*" in *type=Warning*) real "$@" | tee events; {recover}; exit; esac'):
        output = operator.run(MOVE)
    assert "code = InvalidArgument" in output and "moved: default/data" in output
    start_application()
    operator.run(FINISH)
    stop_application()
    driver.stop()


def test_a_class_with_a_template_gets_only_a_volume_that_cannot_share_a_directory(operator, local_path):
    add_local_path_class("named", BY_NAME)
    add_local_path_class("nested", {"pathPattern": BY_NAME["pathPattern"] + "{{ .PVName }}"})
    move, refusal = "move default/data --size=16Mi", "the template in pathPattern"
    ours = create_data()
    with operator.before("state: unverified", "kill -KILL 0"):
        operator.run(f"{move} --class=named", -9)
    operator.run(f"{move} --class=named")
    undone = pv()
    operator.run(UNDO)
    # `finish` would delete the directory of the PV that is set aside, which the next copy would have too.
    assert f"the directory of the PV {undone}" in operator.run(f"{move} --class=named", 1)
    assert policies() == {ours: "Delete", undone: "Retain"}
    finish_with_the_data(operator)

    operator.run(f"{move} --class=named")
    finish_with_the_data(operator)
    before = get("data"), policies()
    assert refusal in operator.run(f"{move} --class=nested", 1)
    assert (get("data"), policies()) == before and objects() == ["persistentvolumeclaim/data"]
    operator.run(f"{move} --class=local-path")
    finish_with_the_data(operator)


def test_finish_keeps_a_retained_directory_that_another_pod_uses(operator, local_path):
    add_local_path_class("shared", {"pathPattern": "default/data/", "allowUnsafePathPattern": "true"})
    old = create_data("shared")
    create("neighbour", "shared", "16Mi")
    wait_until_ready("neighbour", seconds=120)
    set_policy(old, "Retain")
    with operator.release("7a94edef"):
        operator.run(MOVE)
    start_application()
    output = operator.run(FINISH)
    assert f"keeping the PV {old}" in output and "deleting" not in output
    assert policies()[old] == "Retain" and "loop-volume" not in json.dumps(api(f"{VOLUMES}/{old}")["metadata"])
    assert execute("neighbour", "cat /data/file") == execute("data", "cat /data/file") == "monday\n"
    assert "no volume that is set aside" in operator.run(FINISH, 1)

    # The kept PV still has the directory that this class would give to the PVC.
    stop_application()
    add_local_path_class("named", BY_NAME)
    assert f"the directory of the PV {old}" in operator.run("move default/data --size=16Mi --class=named", 1)
    operator.shell(re.findall("kubectl patch .*", output)[0])
    until("the PV is deleted", lambda: old not in policies(), 120)


def test_an_interrupted_finish_deletes_an_undone_copy_and_keeps_the_retained_pvs_of_others(operator, local_path):
    add_local_path_class("retained", {}, "Retain")
    old = create_data("local-path")
    set_policy(old, "Retain")
    operator.run("move default/data --size=16Mi --class=retained")
    undone = pv()
    for command in (UNDO, MOVE, UNDO, MOVE):
        operator.run(command)
    start_application()
    for _ in operator.interruptions(FINISH):
        assert policies()[old] == policies()[undone] == "Retain"
    assert policies() == {old: "Retain", undone: "Retain", pv(): "Delete"}
    assert not kubectl("get pv --selector loop-volume/state -o name") and len(list(LOCAL_PATH.glob("*/file"))) == 2
    for name in (old, undone):
        set_policy(name, "Delete")


@pytest.mark.parametrize("owner", ["csi-driver-loop", "another driver"])
def test_finish_deletes_a_retained_pv_only_of_csi_driver_loop(operator, owner):
    old = create_data()
    set_policy(old, "Retain")
    operator.run(MOVE)
    start_application()
    # The handles of other drivers can also end with the name of their PV.
    rename = f'case "$*" in *csi.driver*) real "$@" | sed "s/|{loop.NAME}|/|files.example.org|/"; exit; esac'
    with operator.hook(rename if owner == "another driver" else ""):
        operator.run(FINISH)
    assert policies() == {pv(): "Delete"} | ({old: "Retain"} if owner == "another driver" else {})
    for name in policies():
        set_policy(name, "Delete")


@pytest.mark.timeout(2400)
def test_a_move_continues_after_each_interruption(operator):
    old = create_data()
    for number, _ in enumerate(operator.interruptions(MOVE)):
        assert "deleting" not in operator.run(FINISH, 1)
        assert old in policies()
        if number % 3 == 0 and not kubectl("get pv --selector loop-volume/state=verified -o name"):
            undo = operator.attempt(f"./loop-volume {UNDO}")
            assert undo.returncode == 0 or "no restore or move to undo" in undo.stdout, undo.stdout
            assert objects() == ["persistentvolumeclaim/data"] and policies() == {old: "Delete"}
    start_application()
    for _ in operator.interruptions(FINISH):
        assert pv() in policies()
    assert execute("data", "cat /data/file") == "monday\n"
    assert objects() == ["pod/data", "persistentvolumeclaim/data"] and policies() == {pv(): "Delete"}


def test_undo_and_finish_continue_after_each_interruption(operator):
    old = create_data()
    # The verified copy is reserved for the PVC, which does not exist yet.
    kill = '[ -z "$(real get pv -l loop-volume/state=verified -o name)" ] || kill -KILL 0'
    with operator.hook(f'case "$*" in *--dry-run*) {kill}; esac'):
        operator.run(MOVE, -9)
    operator.run(UNDO)
    operator.run(MOVE)
    volumes = policies().keys()
    for _ in operator.interruptions(UNDO):
        assert policies().keys() == volumes
    assert pv() == old and len(volumes) == 3
    start_application()
    with operator.before("Policy: Delete", 'real "$@"; kill -KILL 0'):
        operator.run(FINISH, -9)
    operator.run(FINISH)
    assert policies() == {old: "Delete"}
    assert execute("data", "cat /data/file") == "monday\n"


def test_no_failed_request_is_ignored(operator):
    create_data()
    operator.run_and_fail_each_request(MOVE)
    operator.run_and_fail_each_request(UNDO)
    start_application()
    operator.run_and_fail_each_request(FINISH)


def test_a_pod_that_cannot_run_is_noticed_before_the_pvc_changes(operator):
    old = create_data()
    uid = get("data")["metadata"]["uid"]
    for limit, code in {"limits.memory=10Mi": 2, "persistentvolumeclaims=1": 1}.items():
        kubectl(f"create quota tight --hard={limit}")
        until("the quota counts", lambda: "used" in kubectl("get quota tight -o jsonpath={.status}"), 60)
        assert "exceeded quota" in operator.run(MOVE, code)
        kubectl("delete quota tight")
    assert "check --image" in operator.run(f"{MOVE} --image=busybox", 1)
    assert "the node absent does not exist" in operator.run(f"{MOVE} --node=absent", 2)
    assert get("data")["metadata"]["uid"] == uid and policies() == {old: "Delete"}


def test_a_copy_that_differs_is_discarded(operator):
    old = create_data()
    with operator.before("--compare", "real exec data-loop-copy -- bash -c 'echo friday >/mnt/target/file'"):
        assert "cannot verify the copy" in operator.run(MOVE, 1)
    assert policies() == {old: "Delete"} and pv() == old


def test_a_cut_connection_is_no_verified_copy(operator):
    old = create_data()
    with operator.before("--compare", "exit 0"):
        assert "cannot verify the copy" in operator.run(MOVE, 1)
    assert policies() == {old: "Delete"} and pv() == old


def test_the_pvc_comes_back_after_a_closed_pipe_although_its_owner_is_gone(operator):
    old = create_data()
    uid = kubectl("create configmap owner -o jsonpath={.metadata.uid}")
    owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid}
    kubectl(f"patch pvc data --patch '{json.dumps({'metadata': {'ownerReferences': [owner]}})}'")
    # The rehearsal starts a pod too. Closed earlier, the pipe could break at a warning, before the owner is deleted.
    read_until = 'while read -r line; do [[ $line != "{}"* ]] || break; done'.format
    reader = f"({read_until('creating a volume')}; {read_until('starting the pod')})"
    with operator.before("state: unverified", "real delete configmap owner >/dev/null"):
        operator.shell(f"set -o pipefail; ./loop-volume {MOVE} 2>&1 | {reader}", 1)
    assert policies() == {old: "Delete"} and pv() == old
    assert "ownerReferences" not in get("data")["metadata"]


def test_an_outdated_copy_does_not_replace_the_original(operator):
    old = create_data()
    with operator.before("state: verified", 'real "$@"; kill -KILL 0'):
        operator.run(MOVE, -9)
    kubectl("delete pod,pvc --selector loop-volume/temporary")
    give(old, "data")
    assert "may be outdated" in operator.run(MOVE, 1)
    operator.run(UNDO)
    assert pv() == old
    for name in policies():
        set_policy(name, "Delete")


def test_a_pvc_that_something_else_creates_or_uses_is_not_deleted(operator):
    old = create_data()
    start_pod("data")
    pod = api(f"{PODS}/data")
    pod |= {"metadata": {"name": "data"}, "spec": pod["spec"] | {"nodeName": None}}
    (operator.home / "pod").write_text(json.dumps(pod))
    stop_application()
    with operator.before("loop-volume/state: original", "real create -f pod"):
        assert "these pods use" in operator.run(f"{MOVE} --timeout=30s", 1)
    assert "deletionTimestamp" not in get("data")["metadata"]
    stop_application()

    with operator.before("state: verified", "real create -f pod; real create -f pvc"):
        claim = {"metadata": {"name": "data"}, "spec": SPEC | {"storageClassName": "loop"}}
        (operator.home / "pvc").write_text(json.dumps({"apiVersion": "v1", "kind": "PersistentVolumeClaim"} | claim))
        assert "something else has created" in operator.run(MOVE, 1)
    wait_until_ready("data")
    assert "is not complete" in operator.run(FINISH, 1)
    stop_application()
    foreign = pv()
    set_policy(foreign, "Retain")
    assert "is not complete" in operator.run(f"{MOVE} --size=32Mi", 1)
    for command in (MOVE, UNDO):
        assert "something else has created" in operator.run(command, 1)
    assert pv() == foreign and kubectl("get pv --selector loop-volume/state=verified -o name")
    set_policy(foreign, "Delete")
    kubectl("delete pvc data")

    # Somebody has changed the policy of the copy, so deleting the PVC would delete the copy.
    operator.run(MOVE)
    new = pv()
    set_policy(new, "Delete")
    assert "no longer has the policy Retain" in operator.run(UNDO, 1)
    assert pv() == new
    start_application()
    assert "is not complete" in operator.run(FINISH, 1)
    stop_application()
    set_policy(new, "Retain")
    operator.run(UNDO)
    assert pv() == old

    # With the original gone, the undone copy has the only data.
    kubectl("delete pvc data")
    create("data", "loop", "16Mi")
    wait_until_ready("data")
    assert f"keeping the PV {new}" in operator.run(FINISH, 1)
    assert policies()[new] == "Retain"
    set_policy(new, "Delete")


def test_finish_deletes_only_what_a_verified_copy_in_use_replaces(operator):
    old = create_data()
    operator.run(MOVE)
    new = pv()

    def refuses(message):
        assert message in operator.run(FINISH, 1)
        assert policies()[old] == "Retain"

    refuses("no application runs")
    pod = {"containers": [{"name": "main", "image": "busybox"}], "nodeSelector": {"absent": "true"}}
    pod |= {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
    api(PODS, {"metadata": {"name": "pending"}, "spec": pod})
    refuses("no application runs")
    kubectl("delete pod pending")

    # The user looks at the original volume through another PVC.
    give(old, "inspect")
    assert "belongs to the PVC default/inspect" in operator.run(UNDO, 1)
    start_application()
    refuses("to be Released, got Bound")
    kubectl("delete pvc inspect")

    kubectl("delete pvc data --wait=false")
    refuses("default/data is being deleted")
    stop_application()
    kubectl("wait --for=delete pvc/data --timeout=60s", check=False)
    refuses("does not exist")
    create("data", "loop", "16Mi")
    wait_until_ready("data")
    refuses("not the verified copy")
    kubectl("delete pod,pvc data")

    give(new, "data")
    start_application()
    set_policy(new, "Delete")
    until("the provisioner holds the PV", lambda: len(volume_of("data")["metadata"]["finalizers"]) > 1, 60)
    kubectl(f"delete pv {new} --wait=false")
    refuses(f"the PV {new} of default/data is being deleted")
    set_policy(old, "Delete")


def test_undo_refuses_once_the_original_is_being_deleted(operator):
    old = create_data()
    operator.run(MOVE)
    new = pv()
    # The finalizer holds the PV as a slow provisioner would.
    kubectl(f"patch pv {old} --patch 'metadata: {{finalizers: [example.org/hold]}}'")
    start_application()
    assert "timed out" in operator.run(f"{FINISH} --timeout=3s", 1)
    stop_application()
    assert "is being deleted" in operator.run(UNDO, 1)
    kubectl(f"patch pv {old} --type=merge --patch 'metadata: {{finalizers: null}}'")
    until("the original is gone", lambda: old not in policies(), 60)
    assert "no original volume" in operator.run(UNDO, 1)
    start_application()
    operator.run(FINISH)
    assert policies() == {new: "Delete"}


def test_an_unverified_copy_that_the_user_has_taken_stays(operator):
    old = create_data()
    with operator.before("--compare", "kill -KILL 0"):
        operator.run(MOVE, -9)
    copy = get("data-loop-copy")["spec"]["volumeName"]
    kubectl("delete pod,pvc data-loop-copy")
    give(copy, "inspect")
    assert "belongs to the PVC default/inspect" in operator.run(f"{UNDO} --timeout=30s", 1)
    assert policies() == {old: "Retain", copy: "Retain"}
    kubectl(f"label pv {copy} loop-volume/state-")
    operator.run(UNDO)
    assert policies() == {old: "Delete", copy: "Retain"}
    set_policy(copy, "Delete")


def test_pvcs_with_the_same_name_in_two_namespaces_have_separate_records(operator):
    kubectl("create namespace shop")
    until("the namespace accepts pods", lambda: kubectl("get serviceaccounts --namespace shop"))
    create_data()
    start_pod("data")
    pod = api(f"{PODS}/data")["spec"]
    api(CLAIMS.replace("default", "shop"), {"metadata": {"name": "data"}, "spec": SPEC | {"storageClassName": "loop"}})
    api(PODS.replace("default", "shop"), {"metadata": {"name": "data"}, "spec": pod | {"nodeName": None}})
    kubectl("wait --namespace shop --for=condition=Ready pod/data --timeout=60s")
    kubectl("delete --namespace shop pod/data")
    operator.run(MOVE.replace("default", "shop"))
    before = policies()

    # The move in `shop` awaits its last step.
    assert "no volume that is set aside" in operator.run(FINISH, 1)
    stop_application()
    assert "no restore or move to undo" in operator.run(UNDO, 1)
    assert policies() == before
    for name in before:
        set_policy(name, "Delete")
    kubectl("delete namespace shop --timeout=120s")


def test_a_404_from_a_gateway_does_not_skip_the_check_before_the_pvc_is_deleted(operator):
    old = create_data()
    # With --ignore-not-found, kubectl prints nothing for any 404.
    patch = f"real patch pv/{old} --patch='spec: {{persistentVolumeReclaimPolicy: Delete}}' >&2"
    hook = f"""case "$*" in
    *"state: original"*) : >recorded;;
    *'jsonpath={{.spec.volumeName}}') [ ! -e recorded ] || {{ {patch}; exit 0; }};;
    esac"""
    with operator.hook(hook):
        operator.run(MOVE, 1)
    assert pv() == old
    start_application()
    assert execute("data", "cat /data/file") == "monday\n"


def test_the_records_of_the_first_release_are_continued_undone_and_finished(operator):
    old = create_data()
    with operator.release("dc1174ef"), operator.before("state: verified", 'real "$@"; kill -KILL 0'):
        operator.run(MOVE, -9)
    operator.run(MOVE)
    operator.run(UNDO)
    with operator.release("dc1174ef"), operator.before("--compare", "kill -KILL 0"):
        operator.run(MOVE, -9)
    operator.run(UNDO)
    assert pv() == old
    with operator.release("dc1174ef"):
        operator.run(MOVE)
    start_application()
    operator.run(FINISH)
    assert execute("data", "cat /data/file") == "monday\n" and policies() == {pv(): "Delete"} and pv() != old


def test_data_that_the_source_reports_as_a_hole_is_no_verified_copy(operator):
    old = create_data()
    # With --sparse, tar gets zeros for the file, as it does from a filesystem that reports 0 blocks.
    (operator.home / "zeros").write_text("""
        tar() {
            [[ $* == *--sparse*/mnt/source* ]] || { command tar "$@"; return; }
            printf '\\0\\0\\0\\0\\0\\0\\0' >/tmp/file
            command tar --create --directory /tmp --mtime=@0 ./file
        }
    """)
    add_function = 'for word; do shift; case $word in "{ tar"*) word="$(cat zeros) \n$word"; esac'
    with operator.hook(f'{add_function}; set -- "$@" "$word"; done'):
        assert "cannot verify the copy" in operator.run(MOVE, 1)
    assert policies() == {old: "Delete"} and pv() == old


def test_helm_4_upgrades_a_chart_after_a_move_as_the_page_says(operator, tmp_path):
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": SPEC | {"storageClassName": "CLASS"}}
    claim["metadata"] = {"name": "data", "labels": {"helm.sh/chart": "shop-{{ .Chart.Version }}"}}
    (tmp_path / "templates").mkdir()
    (tmp_path / "templates/pvc.yaml").write_text(json.dumps(claim).replace("CLASS", "{{ .Values.class }}"))

    def upgrade(version, flags):
        (tmp_path / "Chart.yaml").write_text(f"apiVersion: v2\nname: shop\nversion: {version}")
        helm = f"{build.helms()[4]}/helm --kubeconfig={WORK}/admin.kubeconfig"
        return cluster.shell(f"{helm} upgrade --install shop {tmp_path} {flags} 2>&1 || true")

    upgrade("1.0.0", "--set class=loop")
    start_application()
    execute("data", "echo monday >/data/file; sync")
    stop_application()
    operator.run(MOVE)
    error, flag = re.findall("`(conflict .*?|--force.*?)`", section(PAGE, "Upgrade a chart with Helm 4"))
    assert error in upgrade("2.0.0", "--set class=other")
    assert "STATUS: deployed" in upgrade("2.0.0", f"--set class=other {flag}")
    assert "STATUS: deployed" in upgrade("3.0.0", "--set class=other")
    start_application()
    operator.run(FINISH)
    assert execute("data", "cat /data/file") == "monday\n"
    kubectl("delete secret --selector owner=helm")


@pytest.mark.parametrize("affinity", ["none", "two nodes", "one node"])
def test_a_host_path_moves_only_from_the_node_that_has_its_files(three_nodes, operator, affinity):
    for machine in MACHINES:
        cluster.load_image("docker.io/library/debian:bookworm-slim", machine.folder)
    # Each node has its own /run.
    directory, node = f"/run/files-{affinity[:3]}", MACHINES[1].name
    spec = {"accessModes": SPEC["accessModes"], "capacity": {"storage": "16Mi"}, "hostPath": {"path": directory}}
    if affinity != "none":
        values = [node] if affinity == "one node" else [NODE, node]
        term = {"matchExpressions": [{"key": nodes.HOSTNAME, "operator": "In", "values": values}]}
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [term]}}
    api(VOLUMES, {"metadata": {"name": "by-hand"}, "spec": spec})
    api(CLAIMS, {"metadata": {"name": "data"}, "spec": SPEC | {"storageClassName": "", "volumeName": "by-hand"}})
    until("the PVC is bound", lambda: get("data")["status"]["phase"] == "Bound", 60)
    enter = f"nsenter --target={MACHINES[1].first_process()} --mount"
    cluster.shell(f"{enter} sh -c 'mkdir {directory}; echo monday >{directory}/.file'")
    if affinity == "one node":
        operator.run(MOVE)
    else:
        assert "name that node with --node" in operator.run(MOVE, 1)
        assert "found no files" in operator.run(f"{MOVE} --node={NODE}", 1)
        assert policies() == {"by-hand": "Retain"} and pv() == "by-hand"
        operator.run(f"{MOVE} --node={node}")
    start_application()
    assert execute("data", "cat /data/.file") == "monday\n"
    set_policy(pv(), "Delete")
    kubectl("delete pv by-hand")


def pv():
    return get("data")["spec"]["volumeName"]


def finish_with_the_data(operator):
    start_application()
    operator.run(FINISH)
    assert execute("data", "cat /data/file") == "monday\n"
    stop_application()


def give(volume, name):
    """Binds a PV to a new PVC by hand."""
    kubectl(f"patch pv {volume} --type=merge --patch 'spec: {{claimRef: {{name: {name}, uid: null}}}}'")
    storage_class = api(f"{VOLUMES}/{volume}")["spec"]["storageClassName"]
    api(CLAIMS, {"metadata": {"name": name}, "spec": SPEC | {"volumeName": volume, "storageClassName": storage_class}})
    until("the PVC is bound", lambda: get(name)["status"]["phase"] == "Bound", 60)
