"""What a cluster takes from the machine and gives back: a work folder, loop devices and cgroups.

Several clusters can run at once. Each touches only its own.
"""

import fcntl
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TextIO

from harness.processes import BUILT, RUN, Failure, wait_for

LOGS = RUN / "logs"
CLUSTERS = BUILT / "clusters"
# The API server writes each new claim to this file of the work folder.
CLAIM_LOG = "claims.log"
# The environment variables in which `enter` names the PID namespace that it leaves, and the work folder
OUTER_NAMESPACE, WORK_FOLDER = "CLUSTER_OUTER_PID_NAMESPACE", "CLUSTER_WORK_FOLDER"


def is_inside() -> bool:
    """Whether this is process 1 of the namespace that `enter` has made. That of a container is not."""
    return os.getpid() == 1 and os.environ.get(OUTER_NAMESPACE) not in (None, os.readlink("/proc/self/ns/pid"))


def enter() -> int:
    """Runs this script again as the first process of new namespaces, cleans up, and returns its exit code."""
    CLUSTERS.mkdir(exist_ok=True)
    LOGS.mkdir(exist_ok=True)
    with opened(CLUSTERS) as all_folders:
        fcntl.flock(all_folders, fcntl.LOCK_EX)
        # Those of runs that were killed
        for other in CLUSTERS.iterdir():
            with opened(other) as lock:
                if try_lock(lock):
                    remove(other)
        folder = Path(tempfile.mkdtemp(dir=CLUSTERS))
        lock = os.open(folder, os.O_RDONLY)
        fcntl.flock(lock, fcntl.LOCK_EX)
    (folder / "logs").symlink_to(LOGS)
    unshare = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    environment = os.environ | {OUTER_NAMESPACE: os.readlink("/proc/self/ns/pid"), WORK_FOLDER: f"{folder}/work"}
    try:
        command = [*unshare, sys.executable, *sys.argv]
        with subprocess.Popen(command, env=environment, pass_fds=[lock]) as inner:
            try:
                return inner.wait()
            except KeyboardInterrupt:
                # pytest has to undo what a test has changed on the machine. unshare passes no signal on.
                subprocess.run(["pkill", "-TERM", f"--parent={inner.pid}"], check=False)
                with suppress(subprocess.TimeoutExpired):
                    inner.wait(20)
                raise
            finally:
                inner.kill()
    finally:
        with opened(CLUSTERS) as all_folders:
            fcntl.flock(all_folders, fcntl.LOCK_EX)
            remove(folder)
        # For CI, which uploads the logs without root and cannot follow these links
        for links in [*LOGS.glob("containers"), *LOGS.glob("*/containers")]:
            shutil.rmtree(links)
        subprocess.run(["chmod", "--recursive", "a+rX", RUN], check=False)


def loop_devices(work: Path) -> list[str]:
    """The loop devices of the cluster with this work folder."""
    files = set()
    # The kubelet attaches a second device to the device of a raw block volume.
    patterns = ["csi-driver-loop/**/*.img", "nodes/*/disk/*/*.img", "scripted/volumes/*", "dev/loop*"]
    for path in (path for pattern in patterns for path in work.glob(pattern)):
        with suppress(FileNotFoundError):
            file = path.stat()
            files.add((f"{os.major(file.st_dev)}:{os.minor(file.st_dev)}", str(file.st_ino)))

    @cache
    def claims() -> str:
        return "".join(log.read_text() for log in work.glob(CLAIM_LOG))

    devices = []
    command = ["losetup", "--noheadings", "--output", "name,back-maj:min,back-ino,back-file"]
    for line in subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines():
        name, *file = line.split(maxsplit=3)
        # Of a deleted file only the name is left. Paths are the same in all clusters, but claims are not.
        claim = re.search(r"/pvc-([0-9a-f-]{36})", line)
        if tuple(file[:2]) in files or (claim and claim[1] in claims()):
            devices.append(name)
    return devices


def detach(devices: list[str]) -> None:
    for device in devices:
        # Most have gone with their mounts.
        subprocess.run(["losetup", "--detach", device], capture_output=True, check=False)


@contextmanager
def shared() -> Generator[None]:
    """Held during each test and benchmark. It waits while another cluster has the machine `alone`."""
    fcntl.flock(lock_file("queue"), fcntl.LOCK_EX)
    fcntl.flock(lock_file("machine"), fcntl.LOCK_SH)
    fcntl.flock(lock_file("queue"), fcntl.LOCK_UN)
    try:
        yield
    finally:
        fcntl.flock(lock_file("machine"), fcntl.LOCK_UN)


def alone(seconds: float) -> bool:
    """Makes other clusters pause between two tests until the end of `shared`. False if they take too long."""
    queue, machine = lock_file("queue"), lock_file("machine")
    fcntl.flock(machine, fcntl.LOCK_UN)
    try:
        wait_for("the other clusters", lambda: try_lock(queue) and try_lock(machine) or time.sleep(0.1), seconds)
    except Failure:
        return False
    finally:
        fcntl.flock(queue, fcntl.LOCK_UN)
    return True


def remove(folder: Path) -> None:
    """Removes what a cluster has left when its processes have ended."""
    detach(loop_devices(folder / "work"))
    logs = [*folder.glob("logs/containerd"), *folder.glob("logs/*/containerd")]
    containers = {name for log in logs for name in re.findall("[0-9a-f]{64}", log.read_text(errors="replace"))}
    parents = [*Path("/sys/fs/cgroup").glob("k8s.io"), *Path("/sys/fs/cgroup").glob("*/k8s.io")]
    # The kernel keeps the cgroup of a container until it is removed.
    for group in [group for parent in parents for group in parent.iterdir() if group.name in containers]:
        with suppress(Failure):
            wait_for("its last process ends", lambda group=group: try_rmdir(group), 2)
    shutil.rmtree(folder, ignore_errors=True)
    if not any(CLUSTERS.iterdir()):
        for parent in parents:
            try_rmdir(parent)


def try_rmdir(folder: Path) -> bool:
    with suppress(OSError):
        folder.rmdir()
    return not folder.exists()


def try_lock(file: int | TextIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@cache
def lock_file(name: str) -> TextIO:
    """Is the same for all checkouts."""
    return Path(f"/tmp/csi-identity-clusters.{name}").open("a")


@contextmanager
def opened(folder: Path) -> Generator[int]:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
