"""`verify --volumes` finds each bug of a faulty driver, and none in our drivers.

These tests need root. They also check that Ctrl-C leaves nothing behind. `ROUNDS=10` repeats each test.
"""

import json
import os
import random
import signal
import subprocess
import time

import pytest

from harness.build import tutorial_driver
from harness.processes import cargo
from local.volume_runs import QUICK, faulty, files, results, verify

# The rule that finds each bug, and words of its finding
FAULTS = {
    "unstage-loses-data": (200, "4 are missing"),
    "one-directory-for-all": (201, "files of the first"),
    "leaves-target": (202, "the target path still exists"),
    "ignores-readonly": (203, "a write succeeds"),
    "ignores-options": (204, "accepted and ignored"),
    "reader-makes-all-read-only": (205, "Read-only file system"),
    "accepts-second-pod": (206, "second target"),
    "does-not-grow": (207, "no free space"),
    "leaves-inline-mount": (208, "leaves a mount"),
    "does-not-delete": (209, "ListVolumes still finds it after 3s"),
    "lists-no-volume": (210, "does not have"),
    "lists-no-snapshot": (211, "does not show"),
    "has-no-capacity": (212, "reports 0 bytes"),
    "stats-of-the-disk": (213, "a total of 1099511627776"),
    "health-fails": (214, "INTERNAL"),
    "logs-secrets": (215, "in the log"),
    "does-not-detach": (216, "still has the node"),
    "detaches-from-any-node": (217, "not attached"),
    "no-content-source": (220, "no content_source"),
    "loses-owners": (221, "had owner 999:998, and has 0:0"),
    "loses-times": (222, "had time 1000000000"),
    "copy-keeps-size": (223, "no more free space"),
    "deletes-snapshots-too": (224, "after DeleteVolume of its source"),
    "does-not-delete-snapshots": (225, "ListSnapshots still finds it"),
    "mounts-again": (230, "add 1 mounts"),
    "delete-fails-the-second-time": (231, "on a retry: DeleteVolume"),
    "copies-again": (232, "what a pod has written"),
    "snapshots-again": (233, "second CreateSnapshot"),
    "no-lock-to-create": (234, "IDs"),
    "no-lock-to-mount": (235, "mount"),  # What is left differs from run to run.
    "shares-a-path-to-stage": (236, "three volumes"),
    "ok-while-copying": (240, "are missing"),
    "done-before-copy": (241, "are missing"),
    "trusts-its-notes": (242, "leaves a mount"),
    "data-in-home": (243, "without $HOME/"),
    "staged-once-for-ever": (244, "are missing"),
    "leaks-anonymous-volumes": (250, "in ListVolumes"),
}
MORE_FAULTS = {"block-is-a-directory": 200, "lists-no-node": 210, "one-writer": 205, "copies-are-empty": 220}
# What these drivers leave behind has to be in the report.
LEAKING = {"does-not-delete", "does-not-delete-snapshots", "leaks-anonymous-volumes"}

# For each row that can be proved: a driver that only pretends to have the capability, and the rules that prove it
PRETENDERS = {
    "Plugin ONLINE expansion": ("expands-only-offline", 207),
    "Controller CREATE_DELETE_VOLUME": ("deletes-on-second-call", 209),
    "Controller PUBLISH_UNPUBLISH_VOLUME": ("attach-does-nothing", 216),
    "Controller LIST_VOLUMES": ("lists-no-volume", 210),
    "Controller GET_CAPACITY": ("constant-capacity", 212),
    "Controller CREATE_DELETE_SNAPSHOT": ("copies-are-empty", 220, 225),
    "Controller LIST_SNAPSHOTS": ("lists-no-snapshot", 211),
    "Controller CLONE_VOLUME": ("copies-are-empty", 220, 225),
    "Controller EXPAND_VOLUME": ("does-not-grow", 207),
    "Controller LIST_VOLUMES_PUBLISHED_NODES": ("lists-every-node", 210),
    "Controller GET_VOLUME": ("finds-any-volume", 210),
    "Controller SINGLE_NODE_MULTI_WRITER": ("one-writer", 205),
    "Controller GET_SNAPSHOT": ("finds-any-snapshot", 211),
    "Node STAGE_UNSTAGE_VOLUME": ("stage-does-nothing", 200),
    "Node GET_VOLUME_STATS": ("constant-stats", 213),
    "Node EXPAND_VOLUME": ("grows-in-controller", 207),
    "Node SINGLE_NODE_MULTI_WRITER": ("one-writer", 205),
    "raw block volumes": ("block-is-a-directory", 200),
    "inline volumes": ("inline-is-empty", 208),
    "mount options": ("options-fail", 204),
}
# `ROUNDS=10` for the races, and `ROUNDS=20` for Ctrl-C
ROUNDS = range(int(os.environ.get("ROUNDS", "1")))

pytestmark = pytest.mark.needs("test $(id -u) = 0", "setpriv --version")


@pytest.fixture(scope="module")
def programs():
    """All in one build."""
    return cargo("faulty-driver", "faulty-driver").parent


@pytest.fixture(scope="module")
def tutorial():
    return tutorial_driver("images")


def loop_driver(programs, folder):
    flags = f"--node-id=node-1 --data-dir={folder}/data --keep-free=0 --allow-unsafe-filesystem"
    return f"{programs}/csi-driver-loop {flags}"


def storage_class(folder, driver, fs_type):
    parameters = {"csi.storage.k8s.io/fstype": fs_type}
    (folder / "class.json").write_text(
        json.dumps({"kind": "StorageClass", "provisioner": driver, "parameters": parameters})
    )
    return f"--class={folder}/class.json"


def unproved(report):
    """The rows that a rule could have proved."""
    return [name for name, result in results(report).items() if result != "proved" and name in PRETENDERS]


def test_each_rule_has_a_fault(ours):
    rules = subprocess.check_output([ours, "verify", "--list"], text=True).split()
    rules = [word for word in rules if word.startswith("CSI-ID-2")]
    assert rules == [f"CSI-ID-{rule}" for rule, _ in FAULTS.values()]


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_is_found_by_its_rule_alone(ours, programs, folder, fault):
    rule, words = f"CSI-ID-{FAULTS[fault][0]}", FAULTS[fault][1]
    for _ in ROUNDS:
        before = set(folder.glob("data/[!.]*"))
        code, report, failed = verify(ours, faulty(programs, folder, fault), f"--only={rule}", "--strict", *QUICK)
        assert (code, list(failed)) == (1, [rule]) and words in failed[rule], report
        left = sorted(path.name for path in set(folder.glob("data/[!.]*")) - before)
        assert sorted(line.split()[1] for line in report["left"]) == left and bool(left) == (fault in LEAKING)


@pytest.mark.slow
# Without any lock, the first driver has several bugs.
@pytest.mark.parametrize("fault", sorted({*FAULTS, *MORE_FAULTS} - {"no-lock-to-create"}))
def test_one_bug_gives_one_finding_in_a_full_run(ours, programs, folder, fault):
    _, _, failed = verify(ours, faulty(programs, folder, fault), *QUICK)
    expected = [MORE_FAULTS.get(fault) or FAULTS[fault][0]]
    # It has no locks, and it marks a copy as complete too early.
    expected += [241] if fault == "ok-while-copying" else []
    assert [rule for rule in failed if rule >= "CSI-ID-200"] == [f"CSI-ID-{rule}" for rule in expected], failed


def test_without_a_fault_each_row_with_a_pretender_is_proved(ours, programs, folder):
    announced = folder / "stderr"
    with announced.open("w") as stderr:
        command = faulty(programs, folder, "none")
        code, report, failed = verify(ours, command, *QUICK, f"--log={folder}/log", stderr=stderr)
    assert code == 0 and not [rule for rule in failed if rule >= "CSI-ID-200"], failed
    others = {row["name"]: row["seen"] for row in report["capabilities"] if row["result"] != "proved"}
    assert set(results(report)) - set(others) == set(PRETENDERS), others
    assert others["Controller MODIFY_VOLUME"] == "verify has no rule for it"
    assert "cannot break the storage" in others["Node GET_VOLUME_HEALTH"]
    estimate = int(announced.read_text().split("about ")[1].split()[0])
    created = {line for line in (folder / "log").read_text().splitlines() if line.startswith("creating ")}
    assert 0.8 < estimate / len(created) < 1.25


@pytest.mark.parametrize("pretender", dict.fromkeys(PRETENDERS.values()), ids=lambda pretender: pretender[0])
def test_a_pretended_capability_is_not_proved(ours, programs, folder, pretender):
    fault, *rules = pretender
    only = ",".join(f"CSI-ID-{rule}" for rule in rules)
    _, report, _ = verify(ours, faulty(programs, folder, fault), f"--only={only}", *QUICK)
    rows = [row for row in report["capabilities"] if PRETENDERS.get(row["name"]) == pretender]
    assert rows and all(row["result"] != "proved" and "not selected" not in row["seen"] for row in rows), rows


@pytest.mark.needs("mkfs.xfs -V")
@pytest.mark.parametrize("fs_type", [pytest.param("ext4", marks=pytest.mark.slow), "xfs"])
def test_loop_driver_has_no_finding(ours, programs, folder, fs_type):
    for _ in ROUNDS:
        # The driver keeps its records next to the socket.
        flags = [storage_class(folder, "loop.csi.internal", fs_type), "--strict", "--skip=CSI-ID-174"]
        code, report, failed = verify(ours, loop_driver(programs, folder), *flags)
        assert code == 0 and not unproved(report), (failed, report["capabilities"])
        assert not files(folder / "data")
        print(f"{report['seconds']:.0f} s")


@pytest.mark.slow
@pytest.mark.needs("mkfs.xfs -V")
def test_driver_of_the_tutorial_has_no_finding(ours, tutorial, folder):
    for _ in ROUNDS:
        code, report, failed = verify(ours, f"{tutorial} --node-id=node-1 --data-dir={folder}/data", "--strict")
        assert (code, unproved(report)) == (0, ["raw block volumes"]), failed


def test_driver_that_attaches_has_no_finding(ours, programs, folder):
    for _ in ROUNDS:
        driver = f"{programs}/scripted-driver --network --disks --node-id=node-1 --dir={folder}/data"
        code, report, failed = verify(ours, driver, "--strict")
        assert code == 0 and results(report)["Controller PUBLISH_UNPUBLISH_VOLUME"] == "proved", failed


def test_example_with_inline_volumes_has_no_finding(ours, programs):
    code, report, failed = verify(ours, f"{programs}/examples/inline --node-id=node-1", "--inline", "a=b", "--strict")
    assert code == 0 and results(report)["inline volumes"] == "proved", failed


def test_nothing_is_left_after_ctrl_c(ours, programs, folder):
    """The fixture `folder` looks for processes, mounts and loop devices."""
    moments = random.Random(1)
    for _ in ROUNDS:
        rule = moments.choice([207, 220, 224, 234, 235, 240, 241, 242, 243, 244])
        arguments = [ours, "verify", "--volumes", f"--command={loop_driver(programs, folder)}"]
        later = ",".join(f"CSI-ID-{number}" for number, _ in FAULTS.values() if number >= rule or number == 241)
        arguments, pipe = [*arguments, f"--only={later}"], subprocess.PIPE
        with subprocess.Popen(arguments, stdout=pipe, stderr=pipe, text=True, process_group=0) as check:
            assert check.stderr and "creating and deleting volumes" in check.stderr.readline()
            time.sleep(moments.uniform(0, 2))
            os.killpg(check.pid, signal.SIGINT)
            report, _ = check.communicate(timeout=60)
        assert check.returncode == 130 and "stopped before its end" in report and "Left in" not in report, report
        assert not files(folder / "data") and not list(folder.glob("csi-verify-*"))
