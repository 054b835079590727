"""Builds programs, runs servers and waits for them."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

INTEROP = Path(__file__).resolve().parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", INTEROP.parent / "target")).resolve()
# Programs that cargo does not build, and what servers log.
BUILT = TARGET / "interop"
BUILT.mkdir(parents=True, exist_ok=True)
LOG = BUILT / "log"

# Leaves the `with` blocks below, which stop their processes.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))


class Failure(Exception):
    """Something does not work."""


def cargo(package, program, profile="dev", *options, target=""):
    """Builds a package of this workspace, maybe for another target, and returns one of its programs."""
    # What the tests have built fits only if all of it is asked for.
    selection = ["--workspace", "--all-targets"] if profile == "dev" else ["--package", package, "--profile", profile]
    command = ["cargo", "build", "--quiet", "--locked", *selection, *options, *([f"--target={target}"] if target else [])]
    subprocess.run(command, cwd=INTEROP, check=True)
    return TARGET / target / ("debug" if profile == "dev" else profile) / program


def go(package, module="."):
    """Builds a program with the versions that a Go module here pins; stripped, as releases are."""
    program = BUILT / Path(package).name
    subprocess.run(["go", "build", "-ldflags=-s -w", "-o", program, package], cwd=INTEROP / module, check=True)
    return program


def pinned(package, module="."):
    """The name and version of the Go module that has a package."""
    command = ["go", "list", "-f", "{{.Module}}", package]
    return subprocess.run(command, cwd=INTEROP / module, capture_output=True, text=True, check=True).stdout.strip()


def write_section(page: str, text: str) -> None:
    """Replaces the section of a page in docs/ that has the same heading, or adds it at the end."""
    file = INTEROP.parent / "docs" / page
    section = re.compile(f"^{text.splitlines()[0]}\n.*?(?=^## |\\Z)", re.DOTALL | re.MULTILINE)
    text = text.rstrip() + "\n\n"
    old = file.read_text()
    new, found = section.subn(lambda _: text, old)
    file.write_text((new if found else f"{old}\n{text}").rstrip() + "\n")


@contextmanager
def running(*command, stdout=subprocess.DEVNULL, env=None):
    """Runs a server until the end of the `with` block."""
    with LOG.open("a") as log:
        process = subprocess.Popen(command, stdout=stdout, stderr=log, env=env)
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(15)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def serve(ours, socket, *options):
    """Runs a plugin made with csi-identity."""
    identity = ["--name", "disk.example.org", "--vendor-version", "1.2.3", "--node-id", "node-1"]
    return running(ours, "serve", "--endpoint", socket, *identity, *options)


def agent(ours, plugin, registry, *options):
    """Runs an agent that registers a plugin."""
    paths = ["--kubelet-registration-path", plugin, "--plugin-registration-path", registry]
    return running(ours, "agent", "--endpoint", plugin, *paths, *options)


def wait_for(what, condition, seconds=15):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"{what}: not within {seconds} s")
        time.sleep(0.001)


def resident_bytes_of(pid: int) -> int:
    """The memory of a process: 0 if it is gone or a zombie."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    found = re.search(r"^VmRSS:\s*(\d+)", status, re.MULTILINE)
    return int(found[1]) * 1024 if found else 0


def accepts(path):
    """Whether a server listens on a Unix socket."""
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(str(path)) == 0
