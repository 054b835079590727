"""Looks up and downloads Go modules with the commands of Go."""

import json
import os
import re
import subprocess
import tempfile
from pathlib import Path

from harness.processes import Failure


class NotFound(Failure):
    """The proxy has confirmed that a module or version does not exist."""


def resolve(module: str, query: str) -> str:
    """Returns the version of a module that a query such as `latest` stands for."""
    return _run_go(["list", "-m"], f"{module}@{query}")["Version"]


def download(module: str, version: str) -> Path:
    """Returns the directory of a module in Go's cache."""
    return Path(_run_go(["mod", "download"], f"{module}@{version}")["Dir"])


def _run_go(command: list[str], module: str) -> dict[str, str]:
    """Runs a Go command for `MODULE@VERSION` outside any module, so that no go.mod changes. Returns its JSON."""
    proxies = subprocess.run(["go", "env", "GOPROXY"], capture_output=True, text=True, check=True).stdout.strip()
    # With `direct`, an error of git would replace the proxy's response that a module does not exist.
    environment = os.environ | {"GOPROXY": re.sub(r"[,|]direct$", "", proxies)}
    with tempfile.TemporaryDirectory() as directory:
        arguments = ["go", *command, "-json", module]
        ended = subprocess.run(
            arguments, cwd=directory, env=environment, capture_output=True, text=True, timeout=600, check=False
        )
    result = json.loads(ended.stdout or "{}")
    if not ended.returncode:
        return result
    reason = " ".join(result.get("Error", ended.stderr).split())
    is_missing = re.search("404 Not Found|410 Gone|no matching versions", reason)
    raise (NotFound if is_missing else Failure)(f"cannot look up {module}: {reason}")
