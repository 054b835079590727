"""Installs programs from conda-forge with micromamba."""

import shutil
import subprocess
from pathlib import Path

from harness.installation import install_once
from harness.processes import BUILT, Failure

PACKAGES = BUILT / "conda"


def install(package: str, version: str) -> Path:
    """Returns the directory with the package's binaries. It needs the network only the first time."""

    def create(new: Path) -> None:
        if not shutil.which("micromamba"):
            raise Failure(f"micromamba is needed to install {package} {version}; see https://mamba.readthedocs.io")
        # These are Go binaries. They need no other package, and work in any directory.
        options = ["--yes", "--quiet", "--no-deps", "--override-channels", "--channel=conda-forge"]
        command = ["micromamba", "create", *options, f"--prefix={new}", f"{package}=={version}"]
        if subprocess.run(command, check=False).returncode:
            raise Failure(f"cannot install {package} {version}; try `micromamba search -c conda-forge {package}`")

    install_once(binaries(package, version).parent, create)
    return binaries(package, version)


def binaries(package: str, version: str) -> Path:
    """Returns the directory in which `install` puts the package's binaries."""
    return PACKAGES / f"{package}-{version}" / "bin"
