"""Disks and tools that fail while a volume is staged, with csi-node and with k8s.io/mount-utils.

After each failure, the test compares the file hashes and the UUID. The zeros come from a second device, so formatting
that device does not destroy the data.
"""

import os
import shutil
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from itertools import count
from pathlib import Path
from threading import Timer

import pytest

from harness.processes import cargo, go, pinned
from local.disk_node import SIZE, Node, output

PAGE = """\
## Disks that fail

This test makes a disk fail while its ext4 volume is being staged. It compares `csi-node` with `FormatAndMount` from {version}.

The two libraries get different information. The driver tells `csi-node` the disk's serial number, and whether the disk should be blank.
mount-utils has no such parameters, and leaves these checks to the driver. The test lost data only where the table says so.
"""
INTACT = "the data is intact"

pytestmark = pytest.mark.needs("go version", "test $(id -u) = 0", "mkfs.xfs -V", "strace -V")


@pytest.fixture(scope="module")
def driver() -> Path:
    # It is also the client of both Node services.
    go("./mount-utils")
    return cargo("scripted-driver", "scripted-driver")


def outcome(driver: Path | None, fault: Callable[[Node], AbstractContextManager[None]]) -> str:
    with Node(driver) as node:
        before = node.fill()
        with fault(node):
            if node.call("stage") != "OK":
                result = "stage fails"
            elif node.content() == before:
                result = "mounts the volume"
            else:
                result = "**mounts the other volume**" if any(node.staging.glob("file-*")) else "**formats it**"
            node.call("unstage")
        node.link(node.device)
        is_intact = node.call("stage") == "OK" and node.content() == before
        assert node.call("unstage") == "OK" and not node.staging.is_mount(), "the volume stays mounted"
        return f"{result}; {INTACT if is_intact else '**the data is lost**'}"


@contextmanager
def unreadable(node: Node) -> Generator[None]:
    """The disk recovers at the worst moment: when mkfs starts."""
    with node.traced("-P", node.device, "-e", "inject=read,pread64:error=EIO") as strace:
        node.before_tool("mkfs.ext4", f"kill {strace}; while grep -q 'TracerPid:.{strace}' /proc/$$/status; do :; done")
        yield
    node.before_tool("mkfs.ext4", "")


@contextmanager
def late_link(node: Node) -> Generator[None]:
    (node.links / "data").unlink()
    node.before_tool("mkfs.ext4", f"until test -e {node.links}/data; do sleep 0.1; done")
    udev = Timer(2, node.link, [node.device])
    udev.start()
    yield
    udev.join()


@contextmanager
def zeros(node: Node) -> Generator[None]:
    """An empty device with the same serial number stands in, so what is written does not reach the real one."""
    node.add_disk("data", "half-up")
    yield


@contextmanager
def other_volume(node: Node) -> Generator[None]:
    device = node.add_disk("other")
    before = node.fill("other")
    node.link(device)
    yield
    assert node.read("other") == before, "the other volume has changed"


@pytest.mark.parametrize(
    ("name", "fault", "expected"),
    [
        pytest.param("reads fail for a moment", unreadable, "stage fails", id="unreadable"),
        pytest.param("the device's link appears late", late_link, "mounts the volume", id="late_link"),
        pytest.param("the device reads as zeros", zeros, "stage fails", id="zeros"),
        pytest.param("the link leads to another volume", other_volume, "stage fails", id="other_volume"),
    ],
)
def test_stage_during_fault(name, fault, expected, driver, page):
    theirs, ours = (outcome(program, fault) for program in (None, driver))
    assert ours == f"{expected}; {INTACT}"
    results = [result.removesuffix(f"; {INTACT}") for result in (theirs, ours)]
    text = PAGE.format(version=pinned("k8s.io/mount-utils"))
    page.add(text, ["failure", "mount-utils", "csi-node"], [name, *results])


@pytest.mark.parametrize("calls", ["memfd_create", "wait4", "fsync", "pwrite64"])
@pytest.mark.parametrize("fs_type", ["ext4", "xfs"])
def test_kill_at_each_step(driver, fs_type, calls):
    """The first stage ends before and after each tool and each change of the record, and within mkfs."""
    for step in count(1):
        # mkfs writes hundreds of blocks.
        number = step**3 if calls == "pwrite64" else step
        with Node(driver, fs_type) as node:
            with node.traced("-e", f"inject={calls}:signal=KILL:when={number}"):
                code = node.call("stage")
            node.kill()
            node.start()
            assert node.fill() == node.read(), f"the data changes after a kill at call {number}"
            check = ["e2fsck", "-fn"] if fs_type == "ext4" else ["xfs_repair", "-n"]
            output("sh", "-c", '"$@" >&2', "sh", *check, node.device)
        if code == "OK":
            assert step > 1, "nothing was killed"
            break


def test_unreadable_blank_disk_is_not_formatted(driver):
    """The record alone is not enough."""
    with Node(driver) as node, unreadable(node):
        assert node.call("stage") == "Unavailable"
        assert (node.dir / "volumes/data").stat().st_blocks == 0, "formatted without a look"


def test_stage_twice_at_once(driver):
    with Node(driver) as node, ThreadPoolExecutor() as pool:
        node.before_tool("mkfs.ext4", f"echo mkfs >>{node.dir}/tools; sleep 2")
        assert sorted(pool.map(node.call, ["stage", "stage"])) == ["Aborted", "OK"]
        assert len(output("findmnt", "--noheadings", node.staging).splitlines()) == 1, "mounted twice"
        assert node.fill() == node.read()
        assert (node.dir / "tools").read_text() == "mkfs\n", "formatted twice"


def test_stage_when_growing_fails(driver):
    """With XFS, because growing a mounted ext4 needs a capability that root does not always have."""
    with Node(driver, "xfs") as node:
        before = node.fill()
        os.truncate(node.dir / "volumes/data", 2 * SIZE)
        output("losetup", "--set-capacity", node.device)
        for script, is_larger in (("exit 1", False), ("", True)):
            node.before_tool("xfs_growfs", script)
            assert node.call("stage") == "OK"
            assert node.content() == before, "a larger disk has lost its data"
            assert (shutil.disk_usage(node.staging).total > SIZE) == is_larger, "the file system has the wrong size"
