"""A Node service in its own process, with loop devices as disks and ways to make it fail."""

import hashlib
import os
import shutil
import signal
import subprocess
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from harness.processes import BUILT, LOG, Failure, accepts, running, wait_for

MOUNT_UTILS = BUILT / "mount-utils"
SIZE = 300 << 20


class Node(ExitStack):
    """Runs this scripted driver, or else mount-utils. It starts with the blank disk `data`, and leaves nothing behind."""

    def __init__(self, driver: Path | None, fs_type: str = "ext4") -> None:
        super().__init__()
        self.driver, self.fs_type = driver, fs_type
        self.dir = Path(self.enter_context(TemporaryDirectory()))
        self.socket, self.links, self.staging = self.dir / "csi.sock", self.dir / "devices/node-1", self.dir / "staging"
        for folder in (self.links, self.dir / "records", self.dir / "bin"):
            folder.mkdir(parents=True)
        self.device = self.add_disk("data")
        self.callback(subprocess.run, ["umount", "--quiet", self.staging], stderr=subprocess.DEVNULL)
        self.start()
        self.callback(self.kill)

    def start(self) -> None:
        ours = ["--network", "--disks", f"--dir={self.dir}", f"--endpoint={self.socket}", "--node-id=node-1"]
        command = [self.driver, *ours] if self.driver else [MOUNT_UTILS, "serve", self.socket, self.links]
        environment = os.environ | {"PATH": f"{self.dir}/bin:{os.environ['PATH']}"}
        with LOG.open("a") as log:
            self.process = subprocess.Popen(command, stderr=log, env=environment, process_group=0)
        wait_for("the Node service starts", lambda: accepts(self.socket))

    def kill(self) -> None:
        """With its tools, as a container ends."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def add_disk(self, name: str, folder: str = "volumes") -> str:
        """Points the link of a volume to a new device full of zeros. A new volume is recorded as blank."""
        image, record = self.dir / folder / name, self.dir / "records" / name
        image.parent.mkdir(exist_ok=True)
        output("truncate", f"--size={SIZE}", image)
        device = output("losetup", "--find", "--show", image)
        self.callback(output, "losetup", "--detach", device)
        self.link(device, name)
        if not record.exists():
            record.write_text("Blank\n")
        return device

    def link(self, device: str, name: str = "data") -> None:
        (self.links / name).unlink(missing_ok=True)
        (self.links / name).symlink_to(device)

    def call(self, verb: str, name: str = "data") -> str:
        """The gRPC code as Go spells it."""
        self.staging.mkdir(exist_ok=True)
        return output(MOUNT_UTILS, verb, self.socket, name, self.staging, self.fs_type).split()[0]

    @contextmanager
    def staged(self, name: str = "data") -> Generator[None]:
        if (code := self.call("stage", name)) != "OK":
            raise Failure(f"cannot stage {name}: {code}")
        yield
        if (code := self.call("unstage", name)) != "OK" or self.staging.is_mount():
            raise Failure(f"cannot unstage {name}: {code}")

    def fill(self, name: str = "data") -> dict[str, str]:
        with self.staged(name):
            for number in range(3):
                (self.staging / f"file-{number}").write_bytes(os.urandom(100_000))
            return self.content(name)

    def read(self, name: str = "data") -> dict[str, str]:
        with self.staged(name):
            return self.content(name)

    def content(self, name: str = "data") -> dict[str, str]:
        """The UUID of the staged file system, and the hash of each file."""
        files = {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in self.staging.glob("file-*")}
        return files | {"UUID": output("blkid", "--probe", "--output=value", "--match-tag=UUID", self.links / name)}

    def before_tool(self, tool: str, script: str) -> None:
        """Runs shell commands whenever the service starts a tool."""
        file = self.dir / "bin" / tool
        file.write_text(f'#!/bin/sh\n{script}\nexec {shutil.which(tool)} "$@"\n')
        file.chmod(0o755)

    @contextmanager
    def traced(self, *options: str) -> Generator[int]:
        """Lets strace tamper with the service and its tools. Yields the ID of strace."""
        threads = Path(f"/proc/{self.process.pid}/task")
        with running("strace", "-f", "-qq", "-o", "/dev/null", "-p", str(self.process.pid), *options) as strace:
            traced = f"TracerPid:\t{strace.pid}\n"
            wait_for("strace attaches", lambda: all(traced in it.read_text() for it in threads.glob("*/status")))
            yield strace.pid


def output(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()
