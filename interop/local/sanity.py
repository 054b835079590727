"""Runs csi-sanity, the community's test suite."""

import subprocess
from pathlib import Path

from harness.processes import accepts, wait_for

PACKAGE = "github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity"


def sanity(program: Path, socket: Path, *options: str) -> str:
    """Returns the output of a run that passes."""
    wait_for("the plugin starts", lambda: accepts(socket))
    folders = [f"--csi.mountdir={socket.parent}/mount", f"--csi.stagingdir={socket.parent}/stage"]
    command = [program, f"--csi.endpoint={socket}", *folders, "--ginkgo.no-color", *options]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout
    return ended.stdout
