"""`verify --volumes` finds each fault of a faulty driver, and none in our drivers.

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
from harness.processes import accepts, cargo, running, wait_for

# The rule that finds each fault, and words of its finding
FAULTS = {
    "unstage-loses-data": (200, "4 are missing"),
    "one-directory-for-all": (201, "files of the first"),
    "leaves-target": (202, "the target is left"),
    "ignores-readonly": (203, "a write succeeds"),
    "ignores-options": (204, "accepted and ignored"),
    "reader-makes-all-read-only": (205, "Read-only file system"),
    "accepts-second-pod": (206, "second target"),
    "does-not-grow": (207, "no new room"),
    "leaves-inline-mount": (208, "leaves a mount"),
    "lists-no-volume": (210, "does not have"),
    "lists-no-snapshot": (211, "does not show"),
    "has-no-capacity": (212, "reports 0 bytes"),
    "stats-of-the-disk": (213, "a total of 1099511627776"),
    "health-fails": (214, "INTERNAL"),
    "logs-secrets": (215, "in the log"),
    "no-content-source": (220, "no content_source"),
    "loses-owners": (221, "had owner 999:998, and has 0:0"),
    "loses-times": (222, "had time 1000000000"),
    "copy-keeps-size": (223, "no more room"),
    "deletes-snapshots-too": (224, "after DeleteVolume of its source"),
    "mounts-again": (230, "add 1 mounts"),
    "delete-fails-the-second-time": (231, "repeated: DeleteVolume"),
    "copies-again": (232, "what a pod has written"),
    "snapshots-again": (233, "second CreateSnapshot"),
    "no-lock-to-create": (234, "IDs"),
    "no-lock-to-mount": (235, "mount"),  # What is left differs from run to run.
    "ok-while-copying": (240, "are missing"),
    "done-before-copy": (241, "are missing"),
    "trusts-its-notes": (242, "leaves a mount"),
    "data-in-home": (243, "new container"),
    "staged-once-for-ever": (244, "are missing"),
}
QUICK = ["--volume-size=32", "--retry-for=100ms", "--inline"]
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


def verify(ours, command, *flags):
    """Returns the exit code, the report, and what was seen by each rule that has failed."""
    where = [f"--command={command}"] if command else []
    arguments = [ours, "verify", "--volumes", "--format=json", *where, *flags]
    ended = subprocess.run(arguments, stdout=subprocess.PIPE, check=False)
    report = json.loads(ended.stdout)
    return ended.returncode, report, {it["id"]: it["seen"] for it in report["rules"] if it["result"] == "failed"}


def faulty(programs, folder, fault):
    (folder / "data").mkdir(exist_ok=True)
    return f"{programs}/faulty-driver --node-id=node-1 --dir={folder}/data --fault={fault}"


def loop_driver(programs, folder):
    return f"{programs}/csi-driver-loop --node-id=node-1 --data-dir={folder}/data --keep-free=0"


def storage_class(folder, driver, fs_type):
    parameters = {"csi.storage.k8s.io/fstype": fs_type}
    (folder / "class.json").write_text(
        json.dumps({"kind": "StorageClass", "provisioner": driver, "parameters": parameters})
    )
    return f"--class={folder}/class.json"


def results(report):
    return {it["name"]: it["result"] for it in report["capabilities"]}


def files(folder):
    return [path for path in folder.rglob("*") if path.is_file() and path.name not in ("disk-id", "generation")]


def test_each_rule_has_a_fault(ours):
    rules = subprocess.check_output([ours, "verify", "--list"], text=True).split("with --volumes")[1].split()
    assert [word for word in rules if word.startswith("CSI-ID-")] == [f"CSI-ID-{rule}" for rule, _ in FAULTS.values()]


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_is_found_by_its_rule_alone(ours, programs, folder, fault):
    rule, words = f"CSI-ID-{FAULTS[fault][0]}", FAULTS[fault][1]
    for _ in ROUNDS:
        code, report, failed = verify(ours, faulty(programs, folder, fault), f"--only={rule}", "--strict", *QUICK)
        assert (code, list(failed)) == (1, [rule]) and words in failed[rule], report
        assert not report["left"] and not files(folder / "data")


def test_without_a_fault_each_capability_is_proved(ours, programs, folder):
    code, report, failed = verify(ours, faulty(programs, folder, "none"), *QUICK)
    assert code == 0 and not [rule for rule in failed if rule >= "CSI-ID-200"], failed
    assert set(results(report).values()) == {"proved"} and len(results(report)) == 16


def test_what_cannot_be_deleted_is_listed_without_secrets(ours, programs, folder):
    (folder / "secrets.yaml").write_text("password: exit status\n")
    flags = ["--only=CSI-ID-241", f"--secrets={folder}/secrets.yaml", *QUICK]
    code, report, failed = verify(ours, faulty(programs, folder, "cannot-delete"), *flags)
    assert (code, list(failed)) == (1, ["CSI-ID-200"]) and "sh: ***: 1" in failed["CSI-ID-200"]
    assert report["left"] == [f"volume {volume.name}" for volume in (folder / "data").iterdir()]


def test_a_volume_with_foreign_files_is_left_alone(ours, programs, folder):
    (folder / "data/all/data").mkdir(parents=True)
    (folder / "data/all/data/database").write_text("theirs")
    code, report, _ = verify(ours, faulty(programs, folder, "one-directory-for-all"), "--only=CSI-ID-241", *QUICK)
    assert (code, report["left"]) == (1, ["volume all"])
    assert [file.name for file in files(folder / "data/all/data")] == ["database"]


def test_a_running_driver_is_not_killed(ours, programs, folder):
    socket = folder / "csi.sock"
    with running(*faulty(programs, folder, "none").split(), f"--endpoint={socket}") as driver:
        wait_for("the driver starts", lambda: accepts(socket))
        rules = "--only=CSI-ID-220,CSI-ID-241,CSI-ID-242,CSI-ID-243,CSI-ID-244"
        code, report, _ = verify(ours, None, f"--endpoint={socket}", rules, *QUICK)
        assert code == 0 and driver.poll() is None
    assert [it["seen"] for it in report["rules"]] == [None, *["needs --command, to kill the plugin"] * 4]


@pytest.mark.needs("mkfs.xfs -V")
@pytest.mark.parametrize("fs_type", ["ext4", "xfs"])
def test_loop_driver_has_no_finding(ours, programs, folder, fs_type):
    for _ in ROUNDS:
        flags = [storage_class(folder, "loop.csi.internal", fs_type), "--strict"]
        code, report, failed = verify(ours, loop_driver(programs, folder), *flags)
        assert code == 0 and set(results(report).values()) == {"proved"}, (failed, results(report))
        assert not files(folder / "data")
        print(f"{report['seconds']:.0f} s")


@pytest.mark.slow
@pytest.mark.needs("mkfs.xfs -V")
def test_driver_of_the_tutorial_has_no_finding(ours, tutorial, folder):
    for _ in ROUNDS:
        code, report, failed = verify(ours, f"{tutorial} --node-id=node-1 --data-dir={folder}/data", "--strict")
        open_ones = [name for name, result in results(report).items() if result != "proved"]
        assert (code, open_ones) == (0, ["raw block volumes"]), failed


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
        assert check.returncode == 130 and "stopped before its end" in report and "Could not" not in report, report
        assert not files(folder / "data") and not list(folder.glob("csi-verify-*"))
