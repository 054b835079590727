"""`verify --volumes` as a gate in CI: its verdict, leaks, deployed drivers, and its report."""

import base64
import json
import os
import shutil
import signal
import subprocess
import xml.etree.ElementTree as xml
from pathlib import Path

import pytest

from harness.processes import accepts, cargo, running, wait_for
from local.volume_runs import QUICK, faulty, files, results, verify

PLAIN = "--only=CSI-ID-200:filesystem"
LONG_TOKEN = "".join(f"t{number}" for number in range(1500))

pytestmark = pytest.mark.needs("test $(id -u) = 0", "setpriv --version")


@pytest.fixture(scope="module")
def programs():
    return cargo("faulty-driver", "faulty-driver").parent


def run(ours, *flags):
    return subprocess.run([ours, "verify", "--volumes", *QUICK, *flags], capture_output=True, text=True, check=False)


def rule(report, number):
    return next(rule for rule in report["rules"] if rule["id"] == f"CSI-ID-{number}")


@pytest.mark.parametrize(
    ("fault", "flags", "reason"),
    [
        ("has-no-quota-left", [], "quota exceeded"),
        ("has-quota-for-one", ["--only=CSI-ID-200,CSI-ID-203"], "CSI-ID-200:raw-block: the storage has no capacity"),
        ("needs-real-pvc", [PLAIN], "a real PVC"),
        ("none", ["--only=CSI-ID-208"], "needs --inline"),
        (None, [], "--controller-endpoint"),
    ],
)
def test_a_run_that_tests_no_volume_exits_with_2(ours, programs, folder, fault, flags, reason):
    without_controller = f"{programs}/examples/inline --node-id=node-1"
    command = faulty(programs, folder, fault) if fault else without_controller
    # An inline volume does not make up for the others.
    flags = flags or ["--inline"] * bool(fault)
    code, report, _ = verify(ours, command, "--retry-for=100ms", f"--format=junit={folder}/report.xml", *flags)
    assert (code, report["passed"], report["verdict"]) == (2, False, "not_checked") and reason in report["incomplete"]
    assert [error.get("message") for error in xml.parse(folder / "report.xml").iter("error")] == [report["incomplete"]]


@pytest.mark.parametrize(
    ("fault", "words"), [("unpublish-deletes-files", "4 are missing"), ("unpublish-deletes-volume", "no pod can use")]
)
def test_lost_data_fails_a_rule_that_is_only_advice(ours, programs, folder, fault, words):
    code, report, failed = verify(ours, faulty(programs, folder, fault), "--only=CSI-ID-235", *QUICK)
    assert (code, rule(report, 235)["severity"]) == (1, "BREAKS") and words in failed["CSI-ID-235"]


@pytest.mark.parametrize(("fault", "is_mounted"), [("none", True), ("short-ids", False)])
def test_a_deleted_id_is_not_mounted_if_somebody_else_can_get_it(ours, programs, folder, fault, is_mounted):
    code, _, _ = verify(ours, faulty(programs, folder, fault), "--only=CSI-ID-209", f"--log={folder}/log", *QUICK)
    assert (code, "a missing volume is attached" in (folder / "log").read_text()) == (0, is_mounted)


def test_a_rejected_snapshot_is_a_finding_only_with_a_class(ours, programs, folder):
    flags = [faulty(programs, folder, "needs-snapshot-secret"), "--only=CSI-ID-220:restore", *QUICK]
    code, report, failed = verify(ours, *flags)
    assert (code, failed) == (2, {}) and "needs a VolumeSnapshotClass" in rule(report, 220)["seen"]
    assert all("Snapshot" not in row["seen"] for row in report["capabilities"] if "CLONE" in row["name"])
    (folder / "class.yaml").write_text("pool: fast\n")
    assert list(verify(ours, *flags, f"--snapshot-class={folder}/class.yaml")[2]) == ["CSI-ID-220"]


def test_a_loop_device_may_take_a_moment_to_detach(ours, programs, folder):
    assert verify(ours, faulty(programs, folder, "detaches-late"), "--only=CSI-ID-202:raw-block", *QUICK)[::2] == (
        0,
        {},
    )


def test_a_detach_from_a_rejected_node_proves_nothing(ours, programs, folder):
    flags = [faulty(programs, folder, "knows-its-nodes"), "--only=CSI-ID-217", *QUICK]
    code, report, _ = verify(ours, *flags)
    assert code == 2 and "--other-node-id" in rule(report, 217)["seen"]
    assert list(verify(ours, *flags, "--other-node-id=node-2")[2]) == ["CSI-ID-217"]


def test_state_in_home_is_found_after_the_checks_without_volumes(ours, programs, folder):
    (folder / "home/.local/share").mkdir(parents=True)
    command = f"mkdir -p ~/.local/share/d; {programs}/faulty-driver --node-id=node-1 --dir ~/.local/share/d"
    flags = ["--only=CSI-ID-170,CSI-ID-243:filesystem", *QUICK]
    _, _, failed = verify(ours, command, *flags, env={**os.environ, "HOME": f"{folder}/home"})
    assert "without $HOME/.local/share/d," in failed["CSI-ID-243"] and not list(folder.glob("home/.local/share/*"))


def test_a_failed_case_ends_the_cases_that_it_covers_and_can_be_accepted(ours, programs, folder):
    flags = ["--only=CSI-ID-200,CSI-ID-202:raw-block,CSI-ID-230", *QUICK]
    driver = faulty(programs, folder, "block-is-a-directory")
    code, report, failed = verify(ours, driver, *flags)
    assert (code, list(failed), rule(report, 200)["cases"]) == (1, ["CSI-ID-200"], ["CSI-ID-200:raw-block"])
    assert rule(report, 202)["seen"] == "CSI-ID-200:raw-block has to pass first"
    assert verify(ours, driver, "--skip=raw-block", *flags)[0] == 0
    # The same error in later rules is one finding.
    assert list(verify(ours, driver, "--skip=CSI-ID-200:raw-block", *flags)[2]) == ["CSI-ID-202"]


def test_a_leak_with_our_name_is_reported_and_deleted(ours, programs, folder):
    code, report, failed = verify(ours, faulty(programs, folder, "leaks-copies"), "--only=CSI-ID-241:clone", *QUICK)
    assert (code, list(failed)) == (1, ["CSI-ID-250"]) and "after CSI-ID-241:clone" in failed["CSI-ID-250"]
    assert not report["left"] and not list((folder / "data").iterdir())


def test_other_leaks_are_listed_and_kept_even_if_they_are_accepted(ours, programs, folder):
    driver = faulty(programs, folder, "leaks-anonymous-volumes")
    (folder / "data/older").mkdir()
    code, report, _ = verify(ours, driver, PLAIN, "--skip=CSI-ID-250", *QUICK)
    leaks = [f"volume {leak.name} (new, but it may belong to somebody else)" for leak in folder.glob("data/vol-*")]
    assert leaks and (code, report["left"]) == (0, sorted(leaks)) and (folder / "data/older").exists()


def test_a_command_shows_leaks_even_if_it_lags_and_the_driver_lists_none(ours, programs, folder):
    (folder / "history").write_text("\n" * 3)
    # It prints the list of three calls ago. Rule 201 creates the second and third volume.
    names = f"echo $(ls {folder}/data; grep -q -- '-3$' {folder}/log && echo hidden) >>{folder}/history"
    lagging = f"--list-command={names}; tail -4 {folder}/history | head -1 | tr ' ' '\\n'"
    flags = ["--only=CSI-ID-201", f"--log={folder}/log", lagging, *QUICK]
    code, report, failed = verify(ours, faulty(programs, folder, "none"), *flags)
    assert (code, list(failed)) == (1, ["CSI-ID-250"]) and "1 in the output of --list-command" in failed["CSI-ID-250"]
    assert report["left"] == ["listed by --list-command: hidden (new, but it may belong to somebody else)"]


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("echo no login >&2; false", "--list-command failed: exit status: 1: no login"),
        ("mkdir $TMPDIR/once", "a list fails at the end: --list-command failed"),
        ("echo | grep pvc", "a new volume does not appear in the output of --list-command"),
    ],
)
def test_a_list_command_that_does_not_work_is_no_pass(ours, programs, folder, command, reason):
    driver = f"--command={faulty(programs, folder, 'none')}"
    ended = run(ours, driver, f"--list-command={command}", PLAIN)
    assert ended.returncode == 2 and reason in ended.stdout + ended.stderr


def test_a_finding_has_the_log_and_what_is_left(ours, programs, folder):
    code, report, failed = verify(ours, faulty(programs, folder, "cannot-delete"), "--only=CSI-ID-241", *QUICK)
    assert (code, list(failed)) == (1, ["CSI-ID-200"])
    assert report["left"] == [f"volume {volume.name}" for volume in (folder / "data").iterdir()]
    blamed = [name for name, result in results(report).items() if result == "failed"]
    assert blamed == ["Controller CREATE_DELETE_VOLUME"]
    assert rule(report, 200)["log"][-1].startswith("a script has failed: sh: exit status")


def test_with_secrets_a_report_names_the_log_and_does_not_quote_it(ours, programs, folder):
    (folder / "secrets.env").write_text("password=exit status\n")
    header = base64.b64encode(b"root:exit status").decode()
    driver = f"while echo 'Authorization: Basic {header}'; do sleep 0.01; done & "
    driver += faulty(programs, folder, "cannot-delete")
    flags = ["--only=CSI-ID-241", f"--secrets={folder}/secrets.env", f"--format=junit={folder}/report.xml", *QUICK]
    code, report, failed = verify(ours, driver, *flags)
    assert (code, list(failed)) == (1, ["CSI-ID-200"]) and "sh: ***: 1" in failed["CSI-ID-200"]
    junit, log = (folder / "report.xml").read_text(), Path(report["log"])
    assert not rule(report, 200)["log"] and header not in junit and str(log) in junit
    assert "sh: ***: 1" in log.read_text() and log.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("only", [[], [PLAIN]], ids=["basic rules", "volume rules"])
@pytest.mark.parametrize("has_secrets", [True, False])
def test_the_last_output_of_a_crashed_driver_is_quoted_only_without_secrets(ours, folder, only, has_secrets):
    (folder / "secrets.env").write_text(f"token={LONG_TOKEN}\n")
    flags = [f"--secrets={folder}/secrets.env"] * has_secrets + [f"--log={folder}/driver.log", *only]
    ended = run(ours, f"--command=cat {folder}/secrets.env; echo last words; exit 1", "--format=junit", *flags)
    shown = ended.stdout + ended.stderr
    assert ended.returncode and f"{folder}/driver.log" in shown
    assert [text in shown for text in (LONG_TOKEN[-30:], "last words")] == [not has_secrets] * 2


def test_the_error_of_a_list_command_is_redacted_before_it_is_cut(ours, programs, folder):
    (folder / "secrets.env").write_text(f"token={LONG_TOKEN}\n")
    flags = [f"--secrets={folder}/secrets.env", f"--list-command=cat {folder}/secrets.env >&2; exit 3", PLAIN]
    ended = run(ours, f"--command={faulty(programs, folder, 'none')}", *flags)
    assert "token=***" in ended.stderr and LONG_TOKEN[-30:] not in ended.stdout + ended.stderr


@pytest.mark.parametrize(
    ("entry", "findings"),
    [
        ("labelKey: topology.acme.io/zone", []),
        ("tlsSecret: array-tls-2027", []),
        ("clientKey: /etc/array/client.key", []),
        ("token: /var/run/secrets/array", []),
        ("cacheBypass: large-files-2", []),
        ("token: tr0ub4dor-3", ["CSI-ID-215"]),
        ("DB_PASS: tr0ub4dor-3", ["CSI-ID-215"]),
        ("chapSecret: tr0ub4dor-3", ["CSI-ID-215"]),
        ("arrayPassword: tr0ub4dor-3", ["CSI-ID-215"]),
    ],
)
def test_of_a_secrets_file_only_a_logged_password_or_token_is_a_finding(ours, programs, folder, entry, findings):
    (folder / "secrets.json").write_text(json.dumps({"config.yaml": f"lun: 1\n{entry}\n"}))
    driver = f"grep -o '{entry[:5]}.*' {folder}/secrets.json; {faulty(programs, folder, 'none')}"
    _, _, failed = verify(ours, driver, "--only=CSI-ID-215", f"--secrets={folder}/secrets.json", *QUICK)
    assert list(failed) == findings


@pytest.mark.parametrize(("fault", "findings"), [("none", []), ("logs-login", ["CSI-ID-215"])])
def test_a_password_in_the_users_command_is_a_finding_only_in_the_log(ours, programs, folder, fault, findings):
    (folder / "secrets.env").write_text("password=tr0ub4dor-3\n")
    driver = f"PASSWORD=tr0ub4dor-3 {faulty(programs, folder, fault)}"
    _, report, failed = verify(ours, driver, "--only=CSI-ID-215", f"--secrets={folder}/secrets.env", *QUICK)
    assert list(failed) == findings and rule(report, 215)["result"] != "not_tested"


@pytest.mark.parametrize(("password", "findings"), [("tr0ub4dor&3", ["CSI-ID-215"]), ("admin", []), ("creating", [])])
def test_a_logged_password_is_found_unless_it_is_a_word_and_no_log_keeps_it(ours, programs, folder, password, findings):
    (folder / "secrets.env").write_text(f"username=csi-admin-1\npassword={password}\n")
    flags = ["--only=CSI-ID-215", f"--secrets={folder}/secrets.env", f"--log={folder}/driver.log", *QUICK]
    _, _, failed = verify(ours, faulty(programs, folder, "logs-login"), *flags)
    log = (folder / "driver.log").read_text()
    assert list(failed) == findings
    assert "with the password ***" in log and password not in log


@pytest.mark.needs("bindfs --version")
def test_a_mount_that_ends_with_the_driver_does_not_count_against_clones(ours, programs, folder):
    driver = faulty(programs, folder, "fuse-in-container")
    _, report, failed = verify(ours, driver, "--only=CSI-ID-241:clone,CSI-ID-243", *QUICK)
    assert (list(failed), rule(report, 241)["result"]) == (["CSI-ID-243"], "passed")


def test_a_volume_with_foreign_files_is_left_alone(ours, programs, folder):
    (folder / "data/all/data").mkdir(parents=True)
    (folder / "data/all/data/database").write_text("theirs")
    code, report, _ = verify(ours, faulty(programs, folder, "one-directory-for-all"), "--only=CSI-ID-241", *QUICK)
    assert (code, report["left"]) == (2, ["volume all"])
    assert [file.name for file in files(folder / "data/all/data")] == ["database"]


def test_one_command_starts_two_slow_processes_from_home(ours, programs, folder):
    (folder / "home").mkdir()
    (folder / "home/driver").write_text(f"#!/bin/sh\nsleep $1\nexec {faulty(programs, folder, 'done-before-copy')}\n")
    (folder / "home/driver").chmod(0o755)
    command = "CSI_ENDPOINT=$CSI_CONTROLLER_ENDPOINT ~/driver 0.3 & ~/driver 0"
    sockets = [f"--endpoint={folder}/home/node.sock", f"--controller-endpoint={folder}/home/controller.sock"]
    flags = [*sockets, "--only=CSI-ID-007,CSI-ID-170,CSI-ID-174,CSI-ID-175,CSI-ID-241:clone", *QUICK]
    _, report, failed = verify(ours, command, *flags, env={**os.environ, "HOME": f"{folder}/home"})
    assert list(failed) == ["CSI-ID-241"] and [rule["result"] for rule in report["rules"]][:4] == ["passed"] * 4
    assert [path.name for path in (folder / "home").iterdir()] == ["driver"]
    assert not list(folder.glob("csi-verify-*"))


def test_the_start_has_its_own_time_limit(ours, programs, folder):
    command = f"sleep 1; {faulty(programs, folder, 'none')}"
    code, _, failed = verify(ours, command, "--only=CSI-ID-170,CSI-ID-200", "--start-timeout=200ms", *QUICK)
    assert code == 1 and "no response within 200ms" in failed["CSI-ID-170"]


def test_a_running_driver_is_killed_only_by_a_restart_command(ours, programs, folder):
    socket = folder / "csi.sock"
    driver = f"{faulty(programs, folder, 'done-before-copy')} --endpoint={socket}"
    # The PID is written first, because a simulated reboot kills the driver again as soon as it responds.
    start = f"sh -c 'echo $$ >{folder}/pid; exec {driver}' & wait"
    supervisor = f"while :; do {start}; done"
    with running("sh", "-c", f"trap 'kill $(cat {folder}/pid); exit' TERM; {supervisor}"):
        wait_for("the driver starts", lambda: accepts(socket))
        flags = [f"--endpoint={socket}", "--only=CSI-ID-220:clone,CSI-ID-241:clone,CSI-ID-244:filesystem"]
        first = (folder / "pid").read_text()
        code, report, _ = verify(ours, None, *flags, *QUICK)
        assert code == 0 and "--restart-command" in rule(report, 241)["seen"] and (folder / "pid").read_text() == first
        ended = run(ours, *flags, "--restart-command=true")
        assert ended.returncode == 2 and "the old process of the driver is still running" in ended.stderr
        code, report, failed = verify(ours, None, *flags, *QUICK, f"--restart-command=kill -KILL $(cat {folder}/pid)")
        assert (code, list(failed)) == (1, ["CSI-ID-241"])
        assert rule(report, 244)["result"] == "passed", rule(report, 244)["seen"]


def test_a_driver_that_ends_gets_one_finding_that_names_the_call(ours, programs, folder):
    # The driver runs this command in NodeStageVolume. It kills the parent of its own shell.
    (folder / "mount").write_text("#!/bin/sh\nkill -KILL $(cut -d ' ' -f 4 /proc/$PPID/stat)\n")
    (folder / "mount").chmod(0o755)
    command = f"PATH={folder}:$PATH {faulty(programs, folder, 'none')}; exit"
    code, report, failed = verify(ours, command, "--only=CSI-ID-222", *QUICK)
    assert (code, failed) == (1, {"CSI-ID-008": "the driver ended during NodeStageVolume"})
    assert rule(report, 222)["result"] == "not_tested" and not report["left"]


def test_a_finding_about_the_mounts_of_an_outside_helper_names_the_remedy(ours, programs, folder):
    # As for a helper outside the command, this `mount` has no effect in the run's mount namespace.
    (folder / "mount").write_text(f'#!/bin/sh\nexec unshare --mount {shutil.which("mount")} "$@"\n')
    (folder / "mount").chmod(0o755)
    helped = f"PATH={folder}:$PATH {faulty(programs, folder, 'none')}"
    leaving = faulty(programs, folder, "leaves-inline-mount")
    for command, number in (helped, 200), (leaving, 208):
        _, report, _ = verify(ours, command, f"--only=CSI-ID-{number}", *QUICK)
        assert "use --endpoint with --restart-command" in rule(report, number)["seen"]


def test_a_cancelled_job_has_a_report_with_what_is_left(ours, programs, folder):
    report = folder / "report.json"
    flags = [f"--command={faulty(programs, folder, 'hangs')}", PLAIN, f"--format=json={report}", "--format=text"]
    with subprocess.Popen([ours, "verify", "--volumes", *flags], stdout=subprocess.PIPE, text=True) as job:
        wait_for("a volume is created", lambda: list(folder.glob("data/pvc-verify-*")))
        [volume] = folder.glob("data/pvc-verify-*")
        job.send_signal(signal.SIGINT)
        wait_for("the report is there before a SIGKILL", lambda: report.read_text().endswith("}\n"))
        assert volume.name in json.loads(report.read_text())["left"][0]
        job.terminate()
        text, _ = job.communicate(timeout=10)
    assert job.returncode == 130 and ": stopped" in text and volume.name in text
    assert json.loads(report.read_text())["verdict"] == "stopped"
    wait_for("the driver terminates", lambda: subprocess.run(["pgrep", "-f", f"dir={folder}"], check=False).returncode)


def test_bad_input_is_rejected_before_a_volume_is_created(ours, programs, folder):
    command = f"--command={faulty(programs, folder, 'none')}"
    ended = run(ours, command, f"--format=junit={folder}/missing/report.xml", "--format=text")
    assert (ended.returncode, ended.stdout) == (2, "") and "cannot write" in ended.stderr
    (folder / "class.yaml").write_text("kind: StorageClass\nprovisioner: other.example.org\n")
    (folder / "report.xml").write_text("the report of an earlier run")
    ended = run(ours, command, f"--class={folder}/class.yaml", f"--format=junit={folder}/report.xml", "--format=text")
    assert ended.returncode == 2 and "not checked (" in ended.stdout and "creating and" not in ended.stderr
    assert "other.example.org" in next(xml.parse(folder / "report.xml").iter("error")).get("message", "")
