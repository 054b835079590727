"""gRPC clients in other languages, each with every way in which its users dial a Unix socket.

The tests call a client as `client WAY SOCKET METHOD CALLS`. WAY selects how the client connects to the Unix socket.
The client makes CALLS calls on one connection, and stops at the first error. Each call sends an empty request with a
5-second deadline. Each request also has one metadata header, with a new name and value every time.

The client prints one line with four tab-separated fields:

1. the version of its gRPC library;
2. the number of responses;
3. the numeric gRPC code;
4. the last response in hexadecimal, or the error message.
"""

import hashlib
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from harness.processes import BUILT, PROGRAMS, Failure


@dataclass
class Client:
    """A program that does what this module's docstring says."""

    name: str
    folder: Path
    needs: str
    build_command: str
    # Where the build puts its result. None for a tool that is fast if nothing has changed.
    output: Path | None
    command: list[str]
    ways: list[str]

    def build(self) -> None:
        """Builds the client if a file in its folder has changed."""
        sources = b"".join(file.read_bytes() for file in sorted(self.folder.iterdir()) if file.is_file())
        digest = hashlib.sha256(self.build_command.encode() + sources).hexdigest()
        stamp = self.output and self.output / f".built-{digest}"
        if stamp and stamp.exists():
            return
        for old in self.output.glob(".built-*") if self.output else []:
            old.unlink()
        environment = os.environ | {"BUILT": str(BUILT), "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
        subprocess.run(self.build_command, shell=True, cwd=self.folder, env=environment, check=True)
        if stamp:
            stamp.touch()

    def call(self, way: str, path: Path, method: str, calls: int = 1) -> tuple[str, int, int, str]:
        """Makes calls on one connection.

        Returns the version, the number of answers, the gRPC code, and the last answer in hexadecimal or the error.
        """
        command = [*self.command, way, path, method, str(calls)]
        try:
            output = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
        except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
            raise Failure(f"{self.name}, {way}: {error}; {error.stderr}") from error
        version, answered, code, text = output.rstrip("\n").split("\t")
        return version, int(answered), int(code), text


ALL = {
    "go": Client(
        "grpc-go",
        PROGRAMS / "go",
        "go version",
        'go build -o "$BUILT/grpc-go" ./client',
        None,
        [f"{BUILT}/grpc-go"],
        ["kubelet, registration", "kubelet up to 1.28, registration", "kubelet, CSI"]
        + ["unix:///", "unix:/", "passthrough:///"],
    ),
    "java": Client(
        "grpc-java",
        PROGRAMS / "java",
        "javac -version && mvn --version",
        './build "$BUILT/java"',
        BUILT / "java",
        ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{BUILT}/java:{BUILT}/java/*", "Client"],
        ["DomainSocketAddress", "overrideAuthority", "unix:///"],
    ),
    "node": Client(
        "grpc-js",
        PROGRAMS / "node",
        "npm --version",
        "npm ci --silent --ignore-scripts",
        PROGRAMS / "node/node_modules",
        ["node", f"{PROGRAMS}/node/client.js"],
        ["unix:///", "unix:/", "grpc.default_authority"],
    ),
    "python": Client(
        "grpcio",
        PROGRAMS / "python",
        "python3 -c 'import ensurepip, venv'",
        'python3 -m venv --clear "$BUILT/python" && "$BUILT/python/bin/pip" install --quiet -r requirements.txt',
        BUILT / "python",
        [f"{BUILT}/python/bin/python", f"{PROGRAMS}/python/client.py"],
        ["unix:///", "unix:/", "grpc.default_authority"],
    ),
}
