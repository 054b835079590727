"""Reads the versions that this project knows, each from its only source."""

import re
from dataclasses import dataclass
from pathlib import Path

from harness import node_sidecars
from harness.pages import ROOT
from harness.processes import ADD_ONS, Failure

# The numbers of a version, such as (1, 14) or (6, 4, 1)
Version = tuple[int, ...]

CSI_PROTO = ROOT / "crates/csi-proto/proto/csi/v1/csi.proto"
SPECIFICATION_MODULE = "github.com/container-storage-interface/spec"


@dataclass(frozen=True)
class Sidecar:
    """An upstream sidecar that csi-identity replaces."""

    binary: str
    # The repository in github.com/kubernetes-csi
    project: str
    # The variant of the Rust enum `Job`
    job: str
    # The letter that stands for the sidecar in flags.txt
    letter: str

    @property
    def runs_on_nodes(self) -> bool:
        return self.binary in node_sidecars.PROJECTS

    def known_versions(self) -> tuple[Version, Version]:
        """Returns the oldest and the newest version in `Job::known_versions`."""
        pattern = rf"Self::{self.job} => \(\(([\d, ]+)\), \(([\d, ]+)\)\)"
        oldest, newest = find_groups(ROOT / "crates/csi-manifests/src/sidecars.rs", pattern)
        return parse_version(oldest), parse_version(newest)

    def pinned_module(self) -> tuple[str, str]:
        """Returns the path and the version of the Go module from which the tests build the sidecar."""
        directory = node_sidecars.MODULES / self.binary if self.runs_on_nodes else ADD_ONS
        pattern = rf"^\t(github.com/kubernetes-csi/{self.project}(?:/v\d+)?) (v\S+)"
        path, version = find_groups(directory / "go.mod", pattern)
        return path, version


SIDECARS = [
    Sidecar("csi-provisioner", "external-provisioner", "Provisioner", "P"),
    Sidecar("csi-attacher", "external-attacher", "Attacher", "A"),
    Sidecar("csi-resizer", "external-resizer", "Resizer", "R"),
    Sidecar("csi-snapshotter", "external-snapshotter", "Snapshotter", "S"),
    Sidecar("csi-node-driver-registrar", "node-driver-registrar", "Registrar", "N"),
    Sidecar("livenessprobe", "livenessprobe", "LivenessProbe", "L"),
]


def csi_version() -> Version:
    """Returns the version of the CSI specification in the first line of our csi.proto."""
    return parse_version(find_groups(CSI_PROTO, r"as of specification (\d+\.\d+)")[0])


def kubernetes_range() -> tuple[Version, Version]:
    """Returns the oldest and the newest minor version of Kubernetes that the page on platforms promises."""
    oldest, newest = find_groups(ROOT / "docs/reference/platforms.md", r"and Kubernetes (1\.\d+) to (1\.\d+)")
    return parse_version(oldest), parse_version(newest)


def parse_version(text: str) -> Version:
    """Parses a version such as `v6.4.1` or `6, 4, 1`."""
    return tuple(map(int, re.findall(r"\d+", text)[:3]))


def format_version(version: Version) -> str:
    return ".".join(map(str, version))


def find_groups(file: Path, pattern: str) -> tuple[str, ...]:
    """Returns the groups of the first match in a file. Fails if the file has no match."""
    if match := re.search(pattern, file.read_text(), re.MULTILINE):
        return match.groups()
    raise Failure(f"expected {pattern!r} in {file.relative_to(ROOT)}")
