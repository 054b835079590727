"""The verdicts of deploy/check-switch, with a scripted kubectl. cluster/test_switch.py runs it on a real cluster."""

import json
import os
import subprocess

import pytest

from harness.pages import ROOT

ARGUMENTS = ["storage", "deploy/disk", "ours:1", "shop", "db-0"]
NEW_POD = "new ReplicaSet disk-b2 b2 <none> driver:1,ours:1"
OLD_POD = "old ReplicaSet disk-a1 a1 <none> driver:1,upstream:1"
STUB = """#!/bin/sh
printf '%s|' "$@" >>calls
case "$*" in
$FAILING) exit "$CODE" ;;
"get pods"*) echo "$PODS" ;;
*CSI_IDENTITY_REPLACES*) echo "$SIDECARS" ;;
status*json) if [ -e asked ]; then echo "${LATER:-$REPORT}"; else echo "$REPORT"; fi; touch asked ;;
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
        defaults |= {"MOUNTS": "data /my data", "INLINE": "disk.io"}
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


def leaders(**holders):
    entries = [{"controller": name, "lease": f"storage/{name}", "holder": holder} for name, holder in holders.items()]
    return json.dumps({"drivers": [{"leaders": entries}]}, indent=2)


def sidecar(name, flag="--leader-election", variable="CSI_IDENTITY_REPLACES"):
    return f'{variable} ["/csi-{name}"]["--v=2","{flag}"]\n'


@pytest.mark.parametrize("holder", ["disk-a1-old", None])
def test_the_verdict_waits_until_our_controllers_lead(check, holder):
    sidecars = sidecar("provisioner") + sidecar("attacher", "-leader-election=true")
    before = leaders(provisioner="new_0123abcd", attacher=holder)
    errors, _ = check(1, "--timeout=1s", SIDECARS=sidecars, REPORT=before)
    assert "our attacher does not lead" in errors


def test_a_lease_that_changes_hands_during_the_check_is_accepted(check):
    reports = {"REPORT": leaders(resizer="old"), "LATER": leaders(resizer="new_0123abcd")}
    _, calls = check(0, SIDECARS=sidecar("resizer"), **reports)
    assert calls.count("--output=json|") == 2


def test_a_kept_sidecar_and_a_sidecar_without_leader_election_need_no_lease(check):
    sidecars = sidecar("provisioner", variable="") + sidecar("attacher", "--leader-election=false")
    sidecars += sidecar("resizer", "--leader-election-namespace=a")
    sidecars += sidecar("snapshotter", '--leader-election","--leader-election=false')
    sidecars += sidecar("provisioner", '--leader-election","--node-deployment')
    check(0, SIDECARS=sidecars, REPORT=leaders(provisioner="upstream"))


def test_unreadable_leases_give_no_verdict(check):
    check(2, SIDECARS=sidecar("attacher"), REPORT='{"drivers": [{"leaders": null}]}')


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
