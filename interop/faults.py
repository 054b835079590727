"""Disks and tools that fail while a volume is staged, with csi-node and with k8s.io/mount-utils."""

import os
import shutil
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from itertools import count
from pathlib import Path
from threading import Timer

from disk_node import SIZE, Node, output
from harness.processes import Failure, cargo, go, pinned

PAGE = """\
## Disks that fail

An ext4 volume with files is staged during a fault, by `csi-node` and by `FormatAndMount` of {version}. Then
the fault ends, and the file hashes and the UUID are compared. The driver gives `csi-node` a serial number and a record;
mount-utils takes neither, and leaves such checks to each driver. The zeros come from a second device, so what is
written to it does not reach the data.
"""
INTACT = "the data is intact"


def compare(*_: object) -> tuple[str, list[str], list[list[str]]]:
    """Also runs the faults that only our Node service has to survive."""
    driver = cargo("scripted-driver", "scripted-driver")
    go("./mount-utils")
    rows = []
    for name, fault, expected in [
        ("reads fail for a moment", unreadable, "stage fails"),
        ("the device's link appears late", late_link, "mounts the volume"),
        ("the device reads as zeros", zeros, "stage fails"),
        ("the link leads to another volume", other_volume, "stage fails"),
    ]:
        theirs, ours = (outcome(program, fault) for program in (None, driver))
        expect(ours == f"{expected}; {INTACT}", f"{name}: {ours}")
        rows.append([name, theirs, ours])
    for fs_type in ("ext4", "xfs"):
        kill_at_each_step(driver, fs_type)
    read_blank_disk(driver)
    stage_twice_at_once(driver)
    fail_to_grow(driver)
    return PAGE.format(version=pinned("k8s.io/mount-utils")), ["fault", "mount-utils", "csi-node"], rows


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
        expect(node.call("unstage") == "OK" and not node.staging.is_mount(), "the volume stays mounted")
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
    expect(node.read("other") == before, "the other volume has changed")


def kill_at_each_step(driver: Path, fs_type: str) -> None:
    """The first stage ends before and after each tool and each change of the record, and within mkfs."""
    for calls in ("memfd_create", "wait4", "fsync", "pwrite64"):
        for step in count(1):
            # mkfs writes hundreds of blocks.
            number = step**3 if calls == "pwrite64" else step
            with Node(driver, fs_type) as node:
                with node.traced("-e", f"inject={calls}:signal=KILL:when={number}"):
                    code = node.call("stage")
                node.kill()
                node.start()
                expect(node.fill() == node.read(), f"the data changes after a kill at {calls} {number}")
                check = ["e2fsck", "-fn"] if fs_type == "ext4" else ["xfs_repair", "-n"]
                output("sh", "-c", '"$@" 2>&1', "sh", *check, node.device)
            if code == "OK":
                expect(step > 1, f"nothing was killed at {calls}")
                break


def read_blank_disk(driver: Path) -> None:
    """The record alone is not enough."""
    with Node(driver) as node, unreadable(node):
        code = node.call("stage")
        expect(code == "Unavailable" and not (node.dir / "volumes/data").stat().st_blocks, "formatted without a look")


def stage_twice_at_once(driver: Path) -> None:
    with Node(driver) as node, ThreadPoolExecutor() as pool:
        node.before_tool("mkfs.ext4", f"echo mkfs >>{node.dir}/tools; sleep 2")
        codes = sorted(pool.map(node.call, ["stage", "stage"]))
        expect(codes == ["Aborted", "OK"], f"two stages at once: {codes}")
        expect(len(output("findmnt", "--noheadings", node.staging).splitlines()) == 1, "mounted twice")
        expect(node.fill() == node.read() and (node.dir / "tools").read_text() == "mkfs\n", "formatted twice")


def fail_to_grow(driver: Path) -> None:
    """With XFS, because growing a mounted ext4 needs a capability that root does not always have."""
    with Node(driver, "xfs") as node:
        before = node.fill()
        os.truncate(node.dir / "volumes/data", 2 * SIZE)
        output("losetup", "--set-capacity", node.device)
        for script, is_larger in (("exit 1", False), ("", True)):
            node.before_tool("xfs_growfs", script)
            expect(node.call("stage") == "OK" and node.content() == before, "a larger disk has lost its data")
            expect((shutil.disk_usage(node.staging).total > SIZE) == is_larger, "the file system has the wrong size")


def expect(condition: bool, failure: str) -> None:
    if not condition:
        raise Failure(failure)
