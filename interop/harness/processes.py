"""Builds programs, runs servers and waits for them."""

import atexit
import filecmp
import importlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from importlib import metadata
from pathlib import Path
from typing import IO, Any, NoReturn

from harness.installation import install_once

INTEROP = Path(__file__).resolve().parent.parent
PROGRAMS = INTEROP / "programs"
# The Go module of the upstream controllers, Helm and local-path-provisioner, which lag behind the newest Kubernetes
ADD_ONS = PROGRAMS / "add-ons"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", INTEROP.parent / "target")).resolve()
# Programs that cargo does not build
BUILT = TARGET / "interop"
# The logs and reports of this run. Child processes use the same folder, and later runs keep it.
RUN = Path(os.environ.get("INTEROP_RUN") or BUILT / "runs" / f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}")
# What servers log
LOG = RUN / "servers.log"
# With any other selection, cargo would build again what `just test` has built.
AS_THE_TESTS = ["--workspace", "--features=virtual-machine"]
# All resident memory, and the heap and stacks among it
MEMORY_FIELDS = ("VmRSS", "RssAnon")

Argument = str | Path
Process = subprocess.Popen[bytes]


class Failure(Exception):
    """Something does not work."""


class Terminated(SystemExit, KeyboardInterrupt):
    """SIGTERM: leaves the `with` blocks, which stop their processes. After a plain SystemExit, pytest would go on."""


def cargo(package: str, program: str, profile: str = "dev", *options: str, target: str = "") -> Path:
    """Builds a package of this workspace, maybe for another target, and returns one of its programs."""
    selection = [*AS_THE_TESTS, "--all-targets"] if profile == "dev" else ["--package", package, "--profile", profile]
    selection += [f"--target={target}"] if target else []
    subprocess.run(["cargo", "build", "--quiet", "--locked", *selection, *options], cwd=INTEROP, check=True)
    return TARGET / target / ("debug" if profile == "dev" else profile) / program


def go(package: str, module: Argument = "go", *, name: str = "") -> Path:
    """Builds a program with the versions that a Go module in programs/ pins; stripped, as releases are."""
    program = BUILT / (name or Path(package).name)
    subprocess.run(["go", "build", "-ldflags=-s -w", "-o", program, package], cwd=PROGRAMS / module, check=True)
    return program


def static_go(module: Path, output: Argument, *packages: str) -> None:
    """Builds packages of a Go module, statically linked as in their images. The pattern `tool` selects its tools."""
    command = ["go", "build", "-trimpath", "-buildvcs=false", "-ldflags=-s -w", "-o", output, *packages]
    subprocess.run(command, cwd=module, env=os.environ | {"CGO_ENABLED": "0"}, check=True)


def pinned(package: str, module: Argument = "go") -> str:
    """The name and version of the Go module that has a package."""
    command = ["go", "list", "-f", "{{.Module}}", package]
    return subprocess.run(command, cwd=PROGRAMS / module, capture_output=True, text=True, check=True).stdout.strip()


def install(source: Path, name: str = "") -> Path:
    """Copies a program to BUILT if it has changed. The old one may still be running."""
    program = BUILT / (name or source.name)
    if not (program.exists() and filecmp.cmp(source, program)):
        os.replace(shutil.copy2(source, BUILT / f".{program.name}.{os.getpid()}"), program)
    return program


def use_pytest() -> None:
    """Makes the packages of requirements.txt importable. If this Python lacks them, they are installed in BUILT."""
    pins = (INTEROP / "requirements.txt").read_text().split()
    with suppress(metadata.PackageNotFoundError):
        if all(metadata.version(name) == version for name, version in (pin.split("==") for pin in pins)):
            return
    folder = BUILT / "-".join([sys.implementation.cache_tag, *pins]).replace("==", "-")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    install_once(folder, lambda new: subprocess.run([*pip, f"--target={new}", *pins], check=True))
    sys.path.insert(0, str(folder))
    importlib.invalidate_caches()


def write_section(page: str, text: str) -> None:
    """Replaces the section of a page in docs/reference that has the same heading, or adds it at the end."""
    file = INTEROP.parent / "docs/reference" / page
    section = re.compile(f"^{re.escape(text.splitlines()[0])}\n.*?(?=^## |\\Z)", re.DOTALL | re.MULTILINE)
    text = text.rstrip() + "\n\n"
    old = file.read_text()
    new, found = section.subn(lambda _: text, old)
    file.write_text((new if found else f"{old}\n{text}").rstrip() + "\n")


@contextmanager
def running(
    *command: Argument, stdout: int | IO[Any] = subprocess.DEVNULL, env: Mapping[str, str] | None = None
) -> Generator[Process]:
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


def serve(ours: Path, socket: Argument, *options: Argument) -> AbstractContextManager[Process]:
    """Runs a plugin made with csi-identity."""
    identity = ["--name", "disk.example.org", "--vendor-version", "1.2.3", "--node-id", "node-1"]
    return running(ours, "serve", "--endpoint", socket, *identity, *options)


def agent(ours: Path, plugin: Argument, registry: Argument, *options: Argument) -> AbstractContextManager[Process]:
    """Runs an agent that registers a plugin."""
    paths = ["--kubelet-registration-path", plugin, "--plugin-registration-path", registry]
    return running(ours, "agent", "--endpoint", plugin, *paths, *options)


def wait_for[T](what: str, condition: Callable[[], T], seconds: float = 15) -> T:
    """Returns the first true value of `condition`. A failure shows its last value."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise Failure(f"{what}: not within {seconds} s; last value: {value!r}")
        time.sleep(0.001)
    return value


def resident_bytes_of(pid: int, field: str = "VmRSS") -> int:
    """The memory of a process, as one of MEMORY_FIELDS: 0 if it is gone or a zombie."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    found = re.search(rf"^{field}:\s*(\d+)", status, re.MULTILINE)
    return int(found[1]) * 1024 if found else 0


def accepts(path: Argument) -> bool:
    """Whether a server listens on a Unix socket."""
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(str(path)) == 0


def _terminate(*_: object) -> NoReturn:
    raise Terminated(2)


def _remove_empty_run() -> None:
    with suppress(OSError):
        RUN.rmdir()


signal.signal(signal.SIGTERM, _terminate)
# Another installed Go downloads this version as a module, even if it is configured not to switch by itself.
os.environ["GOTOOLCHAIN"] = "go" + re.findall(r"^go (\S+)", (INTEROP / "go.mod").read_text(), re.MULTILINE)[0]
BUILT.mkdir(parents=True, exist_ok=True)
RUN.mkdir(parents=True, exist_ok=True)
if "INTEROP_RUN" not in os.environ:
    os.environ["INTEROP_RUN"] = str(RUN)
    atexit.register(_remove_empty_run)
