"""Fails each program that deploy/loop-disk runs, in turn. These tests need no driver, so their images are text files."""

import os
import re
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from disks import linux, manual
from disks.host import ROOT
from disks.manual import NEW, POOL, attempt, loop_disk, record_of

IMAGE, BACKUP = POOL / "volumes/pvc-1.img", ROOT / "var/pvc-1.img"
FILES = {"volumes/pvc-1.img": "original", "volumes/pvc-1.json": "metadata", "snapshots/snapshot-1.img": "snapshot"}
TOOLS = re.findall(r"\w+", re.findall("for tool in (chmod.*?);", manual.SCRIPT.read_text(), re.DOTALL)[0])
# The other tools leave the files and mounts as they are.
WRITERS = {"cp", "ln", "mkdir", "mount", "mv", "rm", "rmdir", "umount"}
CALLS, FUNCTIONS = Path("/run/calls"), Path("/run/functions")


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
        """Runs a step with these shell functions, and returns how it has ended."""
        CALLS.write_text("")
        FUNCTIONS.write_text(functions)
        with self.pod(step):
            return attempt(*self.commands[step], BASH_ENV=FUNCTIONS)

    def complete(self, step):
        """Runs a step, and does what its error advises."""
        ended = self.run(step)
        if "the old disk" in ended.stderr:
            self.mount_old_disk()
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
        files = [os.readlink(file) if file.is_symlink() else file for file in sorted(ROOT.rglob("*"))]
        return files, linux.mounts_below(ROOT), os.statvfs(POOL).f_flag


def failing(tool, number):
    """Returns a shell function that makes a tool fail from its call with this number on."""
    count = f"local calls; echo >>{CALLS}; mapfile calls <{CALLS}"
    return f'{tool}() {{ {count}; ((${{#calls[@]}} < {number})) || return 1; command {tool} "$@"; }}'


def calls_of(scenario, step):
    """Returns each call of a tool that a step makes, with only the tools in PATH that the script has checked."""
    scenario.node.shell(f"mkdir -p bin; for tool in {' '.join(TOOLS)}; do ln -sf $(command -v $tool) bin; done")
    functions = [f'{tool}() {{ echo {tool} >>{CALLS}; command {tool} "$@"; }}' for tool in TOOLS]
    scenario.prepare(step)
    ended = scenario.run(step, "\n".join([f"PATH={ROOT}/bin", *functions]))
    assert not ended.stderr or "the old disk" in ended.stderr, ended
    counts = Counter(CALLS.read_text().split())
    return [(tool, number + 1) for tool, count in counts.items() for number in range(count)]


@pytest.mark.parametrize("step", ["begin", "undo", "finish"])
@pytest.mark.parametrize("name", ["replace a disk", "replace a directory", "restore", "remove"])
def test_a_step_notices_each_failure_and_can_be_continued_or_undone(node, name, step):
    scenario = Scenario(node, name)
    calls, untouched = calls_of(scenario, step), None
    assert len(calls) > 10
    for tool, number in calls:
        ways = ["power cut"] if tool == "sync" else ["again"] if tool in WRITERS else ["stop"]
        if step == "begin" and tool in WRITERS:
            ways.append("undo")
        for way in ways:
            print(f"call {number} of {tool} fails, then: {way}")
            if scenario.fingerprint() != untouched:
                scenario.prepare(step)
                untouched = scenario.fingerprint()
            ended = scenario.run(step, failing(tool, number))
            assert len(CALLS.read_text()) >= number and ended.returncode and ended.stderr, ended
            if step != "finish":
                scenario.check_originals()
            if way == "power cut":
                scenario.cut_power()
            if way != "stop":
                scenario.complete("undo" if way == "undo" else step)
