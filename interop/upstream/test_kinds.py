"""The list of built-in kinds in `verify` has each kind of k8s-openapi."""

import json
import re
import subprocess
from pathlib import Path

from harness.pages import ROOT

KINDS = ROOT / "crates/csi-testkit/src/verify/manifests/kinds.txt"
DECLARATION = re.compile(r'const GROUP: &\'static str = "(.*)";\s*const KIND: &\'static str = "(\w+)"')


def test_each_kind_of_k8s_openapi_is_listed():
    command = ["cargo", "metadata", "--locked", "--format-version=1", "--filter-platform=host-tuple"]
    packages = json.loads(subprocess.check_output(command, cwd=ROOT))["packages"]
    [crate] = [Path(package["manifest_path"]).parent for package in packages if package["name"] == "k8s-openapi"]
    sources = (file.read_text() for file in crate.glob("src/v1_*/**/*.rs"))
    real = {(group or "core", kind) for source in sources for group, kind in DECLARATION.findall(source)}
    rows = re.findall(r"^(\S+): (.*)", KINDS.read_text(), re.MULTILINE)
    listed = {(group, kind) for group, kinds in rows for kind in kinds.split()}
    assert ("apps", "DaemonSet") in real
    assert real <= listed, f"add {sorted(real - listed)} to {KINDS}"
