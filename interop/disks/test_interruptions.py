"""Fails each program that deploy/loop-disk runs, in turn. No driver runs, so the images are text files."""

import os
import re
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from disks import linux, manual
from disks.host import ROOT
from disks.manual import NEW, POOL, attempt, loop_disk, record_of
from disks.waiting import TIME_FACTOR

# A test can run its step over 150 times, and shares the processors with seven other tests.
pytestmark = pytest.mark.timeout(1200 * TIME_FACTOR)

IMAGE, BACKUP = POOL / "volumes/pvc-1.img", ROOT / "var/pvc-1.img"
FILES = {"volumes/pvc-1.img": "original", "volumes/pvc-1.json": "metadata", "snapshots/snapshot-1.img": "snapshot"}
TOOLS = re.findall(r"\w+", re.findall("for tool in (chmod.*?);", manual.SCRIPT.read_text(), re.DOTALL)[0])
# The other tools leave the files and mounts as they are.
WRITERS = {"cp", "ln", "mkdir", "mount", "mv", "rm", "rmdir", "umount"}
CALLS, FUNCTIONS = Path("/run/calls"), Path("/run/functions")
SCENARIOS = pytest.mark.parametrize("name", ["replace a disk", "replace a directory", "restore", "remove"])
STEPS = pytest.mark.parametrize("step", ["begin", "undo", "finish"])


class Scenario:
    """A pool on which one procedure runs."""

    def __init__(self, node, name):
        self.node, self.procedure = node, name.split()[0]
        self.old = node.add_disk(size=32 << 20) if name == "replace a disk" else None
        self.new = node.add_disk(size=64 << 20)
        self.path = POOL if self.procedure == "replace" else IMAGE
        self.commands = {
            "begin": (self.procedure, self.path, *{"replace": [NEW], "restore": [BACKUP]}.get(self.procedure, [])),
            "undo": ("undo", self.path),
            "finish": ("finish", self.path, *["--unknown=node-1/pvc-1"] * (self.procedure == "remove")),
        }

    def prepare(self, step):
        for point in (POOL, NEW):
            with suppress(OSError):
                linux.unmount(point)
        self.mount_disks()
        self.node.shell(f"rm -rf {record_of(POOL)}; find {POOL} {NEW} -mindepth 1 -delete")
        for name, text in FILES.items():
            (POOL / name).parent.mkdir(exist_ok=True)
            (POOL / name).write_text(text)
        BACKUP.write_text("backup")
        for directory in (ROOT, POOL, NEW):
            linux.sync(directory)
        if step != "begin":
            loop_disk(*self.commands["begin"])

    def mount_disks(self):
        POOL.mkdir(parents=True, exist_ok=True)
        self.new.mount(NEW)
        if self.old:
            self.mount_old_disk()

    def mount_old_disk(self):
        assert self.old
        linux.mount("none", self.old.path, flags=linux.MS_REMOUNT)
        self.old.mount(POOL)

    def cut_power(self):
        """Afterwards, the disks are mounted as they were, which needs the right /etc/fstab."""
        is_swapped = POOL.samefile(self.new.path)
        self.node.reboot(cut_power=True)
        if is_swapped:
            self.new.mount(POOL)
        else:
            self.mount_disks()

    @contextmanager
    def pod(self, step):
        """Attaches the image during `finish`, if there is one."""
        if step != "finish" or not IMAGE.exists():
            yield
            return
        with IMAGE.open("rb") as file:
            _, device = linux.attach(file.fileno())
        try:
            yield
        finally:
            os.close(device)

    def run(self, step, functions=""):
        """Runs a step with these shell functions, and returns how it has ended. Mounts the old disk if told to."""
        CALLS.write_text("")
        FUNCTIONS.write_text(functions)
        with self.pod(step):
            ended = attempt(*self.commands[step], BASH_ENV=FUNCTIONS)
        if not re.search("the old disk .* is not mounted", ended.stderr):
            return ended
        self.mount_old_disk()
        return attempt(*self.commands[step], BASH_ENV=FUNCTIONS)

    def complete(self, step):
        ended = self.run(step)
        # The interruption can come before the first state is recorded, or after the last one is deleted.
        assert not ended.returncode or (step != "begin" and "nothing to" in ended.stderr), ended
        self.check(step)

    def check(self, step):
        expected = dict(FILES)
        if step != "undo" and self.procedure == "restore":
            expected["volumes/pvc-1.img"] = "backup"
        if step != "undo" and self.procedure == "remove":
            del expected["volumes/pvc-1.img"], expected["volumes/pvc-1.json"]
        files = [file for file in POOL.glob("*/*") if file.is_file()]
        assert {str(file.relative_to(POOL)): file.read_text() for file in files} == expected
        assert POOL.samefile(self.new.path) == (self.procedure == "replace" and step != "undo")
        assert not os.statvfs(POOL).f_flag & os.ST_RDONLY
        if step == "finish":
            assert not record_of(self.path).exists() and not list(POOL.glob("loop-disk-*"))
        else:
            self.check_originals()

    def check_originals(self):
        files = [*ROOT.glob("var/lib/**/*"), *(self.old.path.rglob("*") if self.old else [])]
        assert {file.read_text() for file in files if file.is_file()} >= set(FILES.values())

    def fingerprint(self):
        """Returns a value that changes when a step has made progress."""
        files = sorted(file for file in ROOT.rglob("*") if file.name != "attempt")
        return [file.readlink() if file.is_symlink() else file for file in files], linux.mounts_below(ROOT)


def failing(tool, number):
    """Returns a shell function that makes a tool fail from its call with this number on."""
    count = f"local calls; echo >>{CALLS}; mapfile calls <{CALLS}"
    return f'{tool}() {{ {count}; ((${{#calls[@]}} < {number})) || return 1; command {tool} "$@"; }}'


def calls_of(scenario, step):
    """Returns each call of a tool that a step makes, with only the tools in PATH that the script has checked."""
    # Without these two, the script would make other calls: it could not watch the new disk, and would compare files.
    tools = [*TOOLS, "bash", "unshare"]
    scenario.node.shell(f"mkdir -p bin; for tool in {' '.join(tools)}; do ln -sf $(command -v $tool) bin; done")
    functions = [f'{tool}() {{ echo {tool} >>{CALLS}; command {tool} "$@"; }}' for tool in TOOLS]
    scenario.prepare(step)
    ended = scenario.run(step, "\n".join([f"PATH={ROOT}/bin", *functions]))
    assert not ended.stderr, ended
    counts = Counter(CALLS.read_text().split())
    return [(tool, number + 1) for tool, count in counts.items() for number in range(count)]


def fail_in_turn(scenario, step, tools):
    """Runs a step once for each of its calls of these tools, makes that call fail, and yields after each run."""
    calls, untouched = [call for call in calls_of(scenario, step) if call[0] in tools], None
    assert calls
    for tool, number in calls:
        print(f"call {number} of {tool} fails")
        if scenario.fingerprint() != untouched:
            scenario.prepare(step)
            untouched = scenario.fingerprint()
        ended = scenario.run(step, failing(tool, number))
        assert len(CALLS.read_text()) >= number and ended.returncode and ended.stderr, ended
        if step != "finish":
            scenario.check_originals()
        yield


@STEPS
@SCENARIOS
def test_a_step_continues_after_each_failed_change(node, name, step):
    scenario = Scenario(node, name)
    for _ in fail_in_turn(scenario, step, WRITERS):
        scenario.complete(step)


@STEPS
@SCENARIOS
def test_a_step_continues_after_a_power_cut_before_each_sync(node, name, step):
    scenario = Scenario(node, name)
    for _ in fail_in_turn(scenario, step, {"sync"}):
        scenario.cut_power()
        scenario.complete(step)


@SCENARIOS
def test_a_procedure_can_be_undone_after_each_failed_change(node, name):
    scenario = Scenario(node, name)
    for _ in fail_in_turn(scenario, "begin", WRITERS):
        scenario.complete("undo")


@STEPS
@pytest.mark.parametrize("name", ["replace", "restore", "remove"])
def test_a_step_fails_if_any_other_tool_fails(node, name, step):
    if name == "replace":
        # This variant of the step makes all checks of the other variant too.
        name = "replace a directory" if step == "finish" else "replace a disk"
    scenario = Scenario(node, name)
    list(fail_in_turn(scenario, step, set(TOOLS) - WRITERS - {"sync"}))
    scenario.complete(step)
