"""Starts etcd and the API server, for the tests in cluster/ and controllers/."""

import http.client
import ssl
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import conda, versions
from harness.processes import Failure

ETCD_ADDRESS = "127.0.0.1:2379"
START_SECONDS = 240


@dataclass(frozen=True)
class Launcher:
    """Has the files and commands of one control plane. The token `admin` has all RBAC permissions."""

    directory: Path
    # The version of Kubernetes from conda-forge. Without it, the binary is built from programs/kubernetes.
    conda_version: str = ""
    host: str = "127.0.0.1"
    port: int = 6443
    # More flags of the API server, separated by white space
    flags: str = ""
    # More users, as lines of the API server's token file
    tokens: Sequence[str] = ()

    @property
    def key(self) -> Path:
        """The key that signs the tokens of service accounts."""
        return self.directory / "service-accounts.key"

    def launch(self, start: Callable[[str, list[str]], subprocess.Popen[Any]]) -> None:
        """Starts etcd and the API server, and waits until they are ready. `start` runs a command under a name."""
        self.write_credentials()
        start("etcd", self.etcd_command())
        self.wait_until_ready(start("apiserver", self.api_server_command()))

    def write_credentials(self) -> None:
        subprocess.run(["openssl", "genrsa", "-out", self.key, "2048"], capture_output=True, check=True)
        (self.directory / "tokens").write_text("\n".join(["admin,admin,admin,system:masters", *self.tokens, ""]))

    def etcd_command(self) -> list[str]:
        if self.conda_version:
            # The tests end processes, not machines.
            return [*self.binary("etcd"), f"--data-dir={self.directory}/etcd", "--unsafe-no-fsync"]
        return [*self.binary("etcd"), f"{self.directory}/etcd"]

    def api_server_command(self, etcd: str = ETCD_ADDRESS) -> list[str]:
        flags = f"""--etcd-servers=http://{etcd} --bind-address={self.host} --advertise-address={self.host}
            --secure-port={self.port} --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24
            --cert-dir={self.directory} --token-auth-file={self.directory}/tokens
            --service-account-issuer=https://local --service-account-key-file={self.key}
            --service-account-signing-key-file={self.key} {self.flags}"""
        return [*self.binary("apiserver"), *flags.split()]

    def binary(self, subcommand: str) -> list[str]:
        """Returns the start of the command for a key of `versions.CONDA_BINARIES`."""
        return versions.command(subcommand, self.conda_version)

    def wait_until_ready(self, server: subprocess.Popen[Any]) -> None:
        deadline = time.monotonic() + START_SECONDS
        while not is_ready(self.port, self.host):
            if server.poll() is not None:
                raise Failure(f"the API server exited with {server.returncode}")
            if time.monotonic() > deadline:
                raise Failure(f"the API server is not ready within {START_SECONDS} s")
            time.sleep(0.1)


def install_from_conda(version: str) -> None:
    """Downloads the binaries for a `Launcher` with this version, which runs without the network."""
    conda.install("etcd", versions.CONDA_ETCD)
    conda.install("kubernetes-server", version)


def is_ready(port: int, host: str = "127.0.0.1") -> bool:
    """Returns whether an API server is ready and has created the namespace `default`."""
    connection = http.client.HTTPSConnection(host, port, context=ssl._create_unverified_context(), timeout=5)

    def exists(path: str) -> bool:
        connection.request("GET", path, headers={"Authorization": "Bearer admin"})
        response = connection.getresponse()
        response.read()
        return response.status == 200

    with closing(connection), suppress(OSError, http.client.HTTPException):
        return exists("/readyz") and exists("/api/v1/namespaces/default")
    return False
