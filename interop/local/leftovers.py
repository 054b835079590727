"""Finds and removes the processes, mounts and loop devices of a test, by the temporary folder that it was given."""

import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from harness.loop_devices import backing_files


def remove(folder: Path) -> list[str]:
    """Returns what was left. What the test has just killed or detached gets a moment to go."""
    deadline = time.monotonic() + 5
    while (processes(folder) or mounts(folder) or loop_devices(folder)) and time.monotonic() < deadline:
        time.sleep(0.05)
    left = []
    for pid, command in processes(folder).items():
        left.append(f"process {pid}: {command}")
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for path in reversed(mounts(folder)):
        left.append(f"mount {path}")
        subprocess.run(["umount", "--lazy", path], check=False)
    for device in loop_devices(folder):
        left.append(f"loop device {device}")
        subprocess.run(["losetup", "--detach", device], check=False)
    return left


def processes(folder: Path) -> dict[int, str]:
    """Those that inherited the folder as TMPDIR, even if their parent is gone."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"TMPDIR={folder}".encode() in (process / "environ").read_bytes().split(b"\0"):
                found[int(process.name)] = (process / "cmdline").read_text().replace("\0", " ").strip()
    return found


def mounts(folder: Path) -> list[str]:
    paths = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    return [path for path in paths if Path(path).is_relative_to(folder)]


def loop_devices(folder: Path) -> list[str]:
    return [str(device) for device, file in backing_files().items() if file.startswith(f"{folder}/")]
