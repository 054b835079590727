"""Runs deploy/loop-disk, and the commands that the driver's error messages give to an administrator."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from disks import linux
from disks.client import Volume
from disks.disk import Disk
from disks.host import ROOT, Host
from harness import pages
from harness.processes import Argument, Failure

PAGE, SCRIPT = pages.ROOT / "docs/guides/loop-disks.md", pages.ROOT / "deploy/loop-disk"
# The default pool of a simulated node, and the temporary place of a new disk
POOL, NEW = ROOT / "var/lib/loop", ROOT / "mnt/new"
ALLOW_UNSAFE = "--allow-unsafe-filesystem"


def attempt(*arguments: Argument, **variables: Argument) -> subprocess.CompletedProcess[str]:
    """Runs loop-disk without a terminal, with further environment variables."""
    command = ["setsid", "--wait", "env", "--default-signal", *(f"{name}={value}" for name, value in variables.items())]
    command += [str(argument) for argument in (SCRIPT, *arguments)]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def loop_disk(*arguments: Argument, **variables: Argument) -> str:
    """Runs loop-disk, which has to succeed, and returns its output."""
    ended = attempt(*arguments, **variables)
    if ended.returncode or ended.stderr:
        raise Failure(f"loop-disk {arguments[0]}: exit code {ended.returncode}: {ended.stdout}{ended.stderr}")
    return ended.stdout


def refuses(reason: str, *arguments: Argument, code: int = 1, **variables: Argument) -> str:
    """Runs loop-disk, which has to fail with an error that matches `reason`, and returns that error."""
    ended = attempt(*arguments, **variables)
    if ended.returncode != code or not re.search(reason, ended.stderr, re.DOTALL):
        raise Failure(f"expected exit code {code} and {reason!r}, got {ended}")
    return ended.stderr


def run_release(release: str, *arguments: Argument, **variables: str) -> int:
    """Runs the loop-disk of a commit, and returns its exit code."""
    command = ["setsid", "--wait", "bash", "-c", pages.released_script(release, "loop-disk"), "loop-disk"]
    return subprocess.run([*command, *arguments], env=os.environ | variables, check=False).returncode


def path_with(program: str, script: str) -> str:
    """Returns a PATH in which a shell script replaces a program. In that script, `$REAL` is the program."""
    directory = Path(linux.run("mktemp", "--directory", "--tmpdir=/run"))
    (directory / program).write_text(f"#!/bin/sh\nREAL={shutil.which(program)}\n{script}\n")
    (directory / program).chmod(0o755)
    return f"{directory}:/usr/sbin:/usr/bin"


def image_of(volume: Volume, pool: Path = POOL) -> Path:
    return pool / f"volumes/{volume.name}.img"


def record_of(path: Path) -> Path:
    """Returns the directory in which loop-disk sets aside the data of a pool or an image."""
    return Path(f"{path}.loop-disk")


def replace_disk(pool: Path, disk: Disk, directory: str = "") -> None:
    disk.mount(NEW, directory)
    loop_disk("replace", pool, NEW, *([ALLOW_UNSAFE] if disk.fs == "btrfs" else []))


def copy_by_hand(pool: Path, target: Path) -> None:
    """Copies a pool as loop-disk does, but without its checks, and without mounting the copy."""
    if linux.run("stat", "--file-system", "--format=%T", target) == "btrfs":
        linux.run("chattr", "+C", target)
    linux.run("cp", "--archive", "--reflink=never", "--sparse=always", f"{pool}/.", target)
    linux.sync(target)


def confirm_as_advised(host: Host, refusal: str) -> str | None:
    """Runs the `confirm-disk` command if the driver's error message `refusal` advises it.

    The command makes the driver accept a pool's current disk. Returns that pool's name, or None if nothing was run.
    """
    advice = re.search("`csi-driver-loop confirm-disk (.*?)`", refusal)
    if not advice:
        return None
    ended = host.command("confirm-disk", advice[1], "--yes")
    if ended.returncode:
        raise Failure(f"{advice[0]} fails: {ended.stderr}")
    return advice[1]
