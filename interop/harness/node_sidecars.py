"""Builds the upstream node-driver-registrar and livenessprobe, and names their versions.

Each has its own Go module in programs/node-sidecars, because they pin different versions of csi-lib-utils. Their v2 tags
are not valid module versions, so the modules require pseudo-versions. To update a sidecar, run
`go get -tool PACKAGE@COMMIT` and `go mod tidy` in its module, with the commit of the release.
"""

import json
import re
import subprocess
from pathlib import Path

from harness.processes import BUILT, PROGRAMS, Failure, static_go

REGISTRAR, LIVENESSPROBE = "csi-node-driver-registrar", "livenessprobe"
# The project in github.com/kubernetes-csi for each binary
PROJECTS = {REGISTRAR: "node-driver-registrar", LIVENESSPROBE: "livenessprobe"}
MODULES = PROGRAMS / "node-sidecars"


def build() -> Path:
    """Builds both sidecars, statically linked as in their images. Returns the directory of the binaries."""
    for binary in PROJECTS:
        static_go(MODULES / binary, BUILT / binary, "tool")
    return BUILT


def version(binary: str) -> str:
    """Returns a sidecar's name, and the newest release in the changelog of the commit that is built."""
    command = ["go", "mod", "download", "-json", f"github.com/kubernetes-csi/{PROJECTS[binary]}"]
    module = json.loads(subprocess.run(command, cwd=MODULES / binary, stdout=subprocess.PIPE, check=True).stdout)
    newest = newest_release_in_changelog(Path(module["Dir"]))
    return f"{PROJECTS[binary]} v{newest}"


def newest_release_in_changelog(source: Path) -> str:
    """Returns the newest release, such as `2.18.1`, that the changelog in a sidecar's source directory has."""
    changelog = "\n".join(file.read_text() for file in source.glob("CHANGELOG/*.md"))
    releases = re.findall(r"^# Release notes for v(\d+\.\d+\.\d+)", changelog, re.MULTILINE)
    if not releases:
        raise Failure(f"cannot find a release in {source}/CHANGELOG")
    return max(releases, key=lambda release: [int(number) for number in release.split(".")])
