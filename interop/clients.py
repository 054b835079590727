"""gRPC clients in other languages, each with every way in which its users dial a Unix socket."""

import os
import subprocess
import tempfile
from dataclasses import dataclass

from authority import observe
from harness.processes import BUILT, INTEROP, Failure, accepts, agent, cargo, running, serve, wait_for

INFO = "/csi.v1.Identity/GetPluginInfo"
DIALLING = """\
## gRPC clients

The `:authority` of an HTTP/2 request names a host. A Unix socket has none, so many clients send its path instead, and
so does every kubelet that registers a plugin. HTTP/2 servers in Rust reset such requests. csi-identity answers them:
each client made 1,000 calls with changing metadata on one connection to the plugin, and as many to the registration
socket. The last column is a tonic server without csi-identity (`interop/programs/stock-tonic`).
"""


@dataclass
class Client:
    """A program in a folder here that does what README.md says."""

    name: str
    needs: str
    build: str
    command: list[str]
    ways: list[str]

    def call(self, way, path, method, calls=1):
        """Makes calls on one connection.

        Returns the version, the number of answers, the gRPC code, and the last answer in hexadecimal or the error.
        """
        command = [*self.command, way, path, method, str(calls)]
        try:
            output = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
        except subprocess.SubprocessError as error:
            raise Failure(f"{self.name}, {way}: {error}; {error.stderr}") from error
        version, answered, code, text = output.rstrip("\n").split("\t")
        return version, int(answered), int(code), text


ALL = {
    "go": Client(
        "grpc-go",
        "go version",
        'go build -o "$BUILT/grpc-go" ./client',
        [f"{BUILT}/grpc-go"],
        ["kubelet, registration", "kubelet up to 1.28, registration", "kubelet, CSI"]
        + ["unix:///", "unix:/", "passthrough:///"],
    ),
    "java": Client(
        "grpc-java",
        "javac -version && mvn --version",
        './build "$BUILT/java"',
        ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{BUILT}/java:{BUILT}/java/*", "Client"],
        ["DomainSocketAddress", "overrideAuthority", "unix:///"],
    ),
    "node": Client(
        "grpc-js",
        "npm --version",
        "npm ci --silent --ignore-scripts",
        ["node", f"{INTEROP}/programs/node/client.js"],
        ["unix:///", "unix:/", "grpc.default_authority"],
    ),
    "python": Client(
        "grpcio",
        "python3 -c 'import ensurepip, venv'",
        'python3 -m venv "$BUILT/python" && "$BUILT/python/bin/pip" install --quiet -r requirements.txt',
        [f"{BUILT}/python/bin/python", f"{INTEROP}/programs/python/client.py"],
        ["unix:///", "unix:/", "grpc.default_authority"],
    ),
}


def build(clients):
    environment = os.environ | {"BUILT": str(BUILT), "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    for name, client in ALL.items():
        if client in clients:
            subprocess.run(client.build, shell=True, cwd=INTEROP / "programs" / name, env=environment, check=True)


def dial(clients, ours):
    """Dials a plugin, its registration socket and a plain tonic server in every way."""
    stock = cargo("stock-tonic", "stock-tonic")
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        plugin, registration, plain = (f"{folder}/{name}.sock" for name in ("csi", "disk.example.org-reg", "plain"))
        with serve(ours, plugin), agent(ours, plugin, folder), running(stock, plain):
            wait_for("the servers start", lambda: all(map(accepts, (plugin, registration, plain))))
            for client in clients:
                for way in client.ways:
                    authority = observe([*client.command, way])
                    for path, method in ((plugin, INFO), (registration, "/pluginregistration.Registration/GetInfo")):
                        version, answered, code, text = client.call(way, path, method, 1000)
                        if answered != 1000 or b"disk.example.org" not in bytes.fromhex(text):
                            raise Failure(f"{client.name}, {way}, {method}: {answered} answers, then {code} {text}")
                    _, _, code, text = client.call(way, plain, INFO)
                    if (code != 0) != ("/" in authority or "%" in authority):
                        raise Failure(f"{client.name}, {way}: plain tonic answers {authority} with {code} {text}")
                    answer = "**refuses**" if code else "answers"
                    rows.append([f"{client.name} {version}", f"`{way}`", f"`{authority}`", "answers", answer])
    return DIALLING, ["client", "dials", "`:authority`", "csi-identity", "plain tonic"], rows
