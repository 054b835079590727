"""The verdicts of deploy/check-switch, with a scripted kubectl. cluster/test_switch*.py run it on a real cluster."""

import os
import re
import subprocess

import pytest

from harness.pages import ROOT, section

ARGUMENTS = ["storage", "deploy/disk", "ours:1", "shop", "db-0"]
NEW_POD = "new ReplicaSet disk-b2 b2 <none> driver:1,ours:1"
OLD_POD = "old ReplicaSet disk-a1 a1 <none> driver:1,upstream:1"
STUB = """#!/bin/sh
printf '%s|' "$@" >>calls
case "$*" in
$FAILING) exit "$CODE" ;;
"get pods"*) echo "$PODS" ;;
*CSI_IDENTITY_REPLACES*) echo "$SIDECARS" ;;
*state.running*) echo "$RUNNING" ;;
logs*) cat "$2.$3"; [ ! -e "$2.$3.later" ] || mv "$2.$3.later" "$2.$3" ;;
*default-container*) echo "$CONTAINER" ;;
*containers*"${CONTAINER:-[0]}"*volumeMounts*volumeDevices*) echo "$MOUNTS"; echo "$DEVICES" ;;
*'"data")].persistentVolumeClaim'*) echo "$PVC" ;;
*'"data")].ephemeral'*) echo "$EPHEMERAL" ;;
*'"data")].csi'*) echo "$INLINE" ;;
"get pvc/db-0-data "*) echo pv-1 ;;
"get pv/pv-1 "*) echo "$PV" ;;
get*) echo "$WORKLOAD" ;;
esac
"""


@pytest.fixture
def check(folder):
    """Runs the script, asserts its exit code, and returns its errors and the calls that it has made."""
    for name in ("kubectl", "csi-identity"):
        (folder / name).write_text(STUB)
        (folder / name).chmod(0o755)

    def run(code, *flags, path="/my data", **variables):
        (folder / "calls").write_text("")
        defaults = {"PATH": f"{folder}:{os.defpath}", "WORKLOAD": "Deployment disk", "PODS": NEW_POD, "CODE": "1"}
        defaults |= {"MOUNTS": "data /my data", "INLINE": "disk.io", "RUNNING": "{}"}
        defaults |= {"SIDECARS": "CSI_IDENTITY_REPLACES/livenessprobe probe"}
        command = [ROOT / "deploy/check-switch", *ARGUMENTS, path, *flags]
        ended = subprocess.run(
            command, env=defaults | variables, cwd=folder, capture_output=True, text=True, check=False
        )
        assert ended.returncode == code, ended.stdout + ended.stderr
        assert ended.stdout.endswith("\nswitched\n") == (code == 0)
        return ended.stderr, (folder / "calls").read_text()

    return run


def test_a_switched_workload_passes_and_the_test_file_is_deleted(check):
    _, calls = check(0, "--timeout=9s")
    assert "rollout|status|deploy/disk|--namespace=storage|--timeout=9s|" in calls
    assert "of=/my data/.switch-check|count=1|conv=fsync|" in calls
    assert "exec|db-0|--namespace=shop|--|rm|/my data/.switch-check|" in calls


@pytest.mark.parametrize(
    "volume",
    [
        {"PVC": "db-0-data", "PV": "disk.io "},
        {"PVC": "db-0-data", "PV": " disk.io"},
        {"EPHEMERAL": "{}", "PV": "disk.io "},
        {"INLINE": "disk.io"},
        {"INLINE": "disk.io", "CONTAINER": "second"},
    ],
    ids=["pvc", "in-tree", "ephemeral", "inline", "default container"],
)
def test_only_a_problem_of_the_volumes_driver_fails_the_check(check, volume):
    mounts = "other /my\ndata /my data/\nkeys /my data/keys"
    check(0, MOUNTS=mounts, FAILING="status", **volume)
    check(1, MOUNTS=mounts, FAILING="status disk.io", **volume)


@pytest.mark.parametrize(
    "case",
    [
        {"path": "/tmp"},
        {"path": "/"},
        {"path": "/my data 2"},
        {"path": "/my data/../tmp"},
        {"path": "my data"},
        {"MOUNTS": "data /my data/inner"},
        {"MOUNTS": ""},
        {"INLINE": ""},
        {"PVC": "db-0-data", "PV": " "},
    ],
)
def test_a_path_on_no_csi_volume_gives_no_verdict_and_is_not_written(check, case):
    errors, calls = check(2, **case)
    assert "on no CSI volume" in errors and "exec|" not in calls


@pytest.fixture
def controllers(check, folder):
    """Runs the script on a provisioner in two pods, each of which has logged the given states."""

    def run(code, first, second, timeout="1s", kind="Deployment", **variables):
        for pod, states in [("new", first), ("second", second)]:
            lines = [f'12:00 INFO log: controller state: {state} controller="provisioner"' for state in states]
            (folder / f"{pod}.main").write_text("\n".join([*lines, "12:00 INFO another line", ""]))
        pods = f"{NEW_POD}\n{NEW_POD.replace('new', 'second')}"
        if kind == "DaemonSet":
            pods = pods.replace("ReplicaSet disk-b2", "DaemonSet disk")
        variables |= {"WORKLOAD": f"{kind} disk"}
        sidecars = "CSI_IDENTITY_REPLACES/csi-provisioner main"
        return check(code, f"--timeout={timeout}", PODS=pods, SIDECARS=sidecars, **variables)[0]

    return run


# Some drivers elect a leader themselves, and open their socket only in that pod.
@pytest.mark.parametrize("second", ["working", "standby", "paused: waiting for the driver"])
def test_one_working_replica_is_enough(controllers, second):
    controllers(0, ["paused: no driver", "standby", "working"], [second])
    controllers(0, [second], ["working"])


def test_in_a_daemon_set_each_pod_must_work_or_stand_by(controllers):
    controllers(0, ["working"], ["standby"], kind="DaemonSet")
    assert "pod second: stuck: forbidden" in controllers(1, ["working"], ["stuck: forbidden"], kind="DaemonSet")


@pytest.mark.parametrize(
    ("first", "second", "cause"),
    [
        (["working", "paused: the array is down"], ["standby"], " of pod new: paused: the array is down"),
        (["standby"], ["working", "stuck: forbidden"], " of pod second: stuck: forbidden"),
        (["working", "standby"], ["standby"], ": standby in all pods"),
        (["paused: controller state: working"], ["standby"], " of pod new: paused"),
    ],
)
def test_a_controller_that_does_not_work_fails_with_its_cause(controllers, first, second, cause):
    assert f"a controller does not work: container main{cause}" in controllers(1, first, second)


def test_the_log_of_a_container_that_has_ended_proves_nothing(controllers):
    assert "pod second: not running" in controllers(1, ["working"], ["working"], RUNNING="")


@pytest.mark.parametrize("timeout", ["09s", "1m", "1h0m0s"])
def test_a_takeover_during_the_check_is_accepted_also_in_a_json_log(controllers, folder, timeout):
    (folder / "new.main.later").write_text('{"level":"INFO","message":"controller state: working"}\n')
    controllers(0, ["standby"], ["standby"], timeout)


def test_a_log_without_a_state_or_an_unreadable_log_gives_no_verdict(controllers):
    assert "pod second: no state in its log" in controllers(2, ["standby"], [])
    assert "cannot read the log of main in pod new" in controllers(2, ["working"], ["working"], FAILING="logs*")


def test_a_workload_whose_controllers_are_unknown_gives_no_verdict(check):
    errors, _ = check(2, SIDECARS=" driver\n provisioner")
    assert "is not an output of switch" in errors


def test_kept_sidecars_and_the_sidecars_of_nodes_need_no_state(check):
    switched = ["CSI_IDENTITY_REPLACES/csi-node-driver-registrar registrar", "CSI_IDENTITY_REPLACES/livenessprobe probe"]
    _, calls = check(0, SIDECARS="\n".join(["/csi-provisioner kept", " driver", *switched]))
    assert "logs|" not in calls


def test_each_message_has_a_row_in_the_troubleshooting_table():
    table = section(ROOT / "docs/guides/troubleshooting.md", "A switch or rollback fails")
    phrases = re.findall("`(.*?)`", "".join(re.findall(r"(?m)^\|.*?\|", table)))
    patterns = [re.escape(phrase).replace(re.escape("..."), ".*") for phrase in phrases]
    messages = re.findall(r'(?:fail|cannot_check|stop ".*?") "([a-z].*|\$\w+ .*)', (ROOT / "deploy/check-switch").read_text())
    assert len(messages) > 10 and patterns
    assert not [message for message in messages if not re.search("|".join(patterns), message)]


def test_a_raw_block_volume_can_be_read(check):
    _, calls = check(0, "--read-only", path="/dev/db", MOUNTS="", DEVICES="data /dev/db")
    assert calls.endswith("|status|disk.io|")


def test_read_only_neither_writes_nor_deletes(check):
    _, calls = check(0, "--read-only")
    assert "dd|if=/my data|of=/dev/null|" in calls and calls.count("exec|") == 1


@pytest.mark.parametrize(
    "other_pod",
    [
        f"{NEW_POD}@sha256:12",
        OLD_POD.replace("<none>", "2026-01-01T00:00:00Z"),
        OLD_POD.replace("disk-a1", "disk-webhook-a1"),
        "node DaemonSet disk <none> <none> upstream:1",
    ],
)
def test_digests_terminating_pods_and_other_workloads_are_accepted(check, other_pod):
    check(0, PODS=f"{NEW_POD}\n{other_pod}")


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"FAILING": "rollout*"}, "the rollout of deploy/disk has not finished"),
        ({"PODS": f"{NEW_POD}\n{OLD_POD}"}, "pod old is not switched"),
        ({"PODS": f"{NEW_POD}0"}, "expected the image ours:1, got driver:1,ours:10"),
        ({"PODS": NEW_POD.replace("ours", "yours")}, "pod new is not switched"),
        ({"PODS": ""}, "has no running pod"),
        ({"FAILING": "exec* dd *"}, "pod db-0 cannot use /my data"),
        ({"FAILING": "exec* rm *"}, "pod db-0 cannot use /my data"),
        ({"FAILING": "status *"}, "status reports a problem"),
    ],
)
def test_a_failed_check_is_named(check, variables, message):
    errors, _ = check(1, **variables)
    assert message in errors


@pytest.mark.parametrize(("strategy", "flags"), [("OnDelete", []), ("RollingUpdate", ["--no-wait"])])
@pytest.mark.parametrize(("image", "code"), [("ours:1", 0), ("upstream:1", 1)])
def test_without_a_wait_the_pods_decide(check, strategy, flags, image, code):
    pod = f"disk-0 StatefulSet disk <none> <none> {image}"
    _, calls = check(code, *flags, WORKLOAD=f"StatefulSet disk {strategy}", PODS=pod)
    assert "rollout" not in calls


@pytest.mark.parametrize(
    "variables",
    [
        {"FAILING": "get deploy*"},
        {"FAILING": "get pods*"},
        {"FAILING": "get pod/*"},
        {"FAILING": "get pv/*", "PVC": "db-0-data"},
        {"FAILING": "status *", "CODE": "2"},
        {"WORKLOAD": "List"},
    ],
)
def test_an_unreadable_cluster_or_workload_gives_no_verdict(check, variables):
    check(2, **variables)


@pytest.mark.parametrize("argument", ["extra", "", "--wait", "--timeout=5", "--timeout=0s"])
def test_a_wrong_argument_is_rejected_before_any_call(check, argument):
    errors, calls = check(2, argument)
    assert "expected" in errors and not calls
