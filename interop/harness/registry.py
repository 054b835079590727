"""A private registry for container images, inside the cluster's network. It needs the package docker-registry."""

import json
import shutil
import socket
import tempfile
from contextlib import ExitStack
from pathlib import Path

from harness import cluster
from harness.cluster import WORK, until

PORT = 5000
# containerd uses plain HTTP for this host.
REGISTRY = f"localhost:{PORT}"
CTR = ["ctr", "--address", WORK / "containerd.sock", "--namespace", "k8s.io"]


def start_registry(afterwards: ExitStack) -> None:
    """Serves an empty registry until the end of the test."""
    directory = Path(tempfile.mkdtemp(dir=WORK))
    afterwards.callback(shutil.rmtree, directory)
    storage = {"filesystem": {"rootdirectory": str(directory / "storage")}}
    (directory / "config.yaml").write_text(json.dumps({"version": 0.1, "storage": storage, "http": {"addr": REGISTRY}}))
    registry = cluster.run("docker-registry", "serve", directory / "config.yaml", log="registry")
    afterwards.callback(cluster.terminate, registry)
    until("the registry listens", _is_listening)


def _is_listening() -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", PORT)) == 0
