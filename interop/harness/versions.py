"""The Kubernetes versions of a cluster, and the binaries that they stand for."""

import os
import re
from dataclasses import dataclass

from harness import conda
from harness.processes import BUILT

# All parts in one binary, which is built from programs/kubernetes
KUBERNETES = BUILT / "kubernetes"
# The release from conda-forge that each minor version stands for
PINNED = ["1.20.3", "1.24.3", "1.29.4", "1.30.3", "1.31.4", "1.32.3", "1.34.3"]
# The package and the binary of conda-forge for each subcommand of KUBERNETES
CONDA_BINARIES = {
    "etcd": ("etcd", "etcd"),
    "apiserver": ("kubernetes-server", "kube-apiserver"),
    "controllers": ("kubernetes-server", "kube-controller-manager"),
    "scheduler": ("kubernetes-server", "kube-scheduler"),
    "kubelet": ("kubernetes-node", "kubelet"),
    "kubectl": ("kubernetes-client", "kubectl"),
}
CONDA_ETCD = "3.4.16"
# The environment variables that pass the versions of a run into its namespaces
CONTROL_PLANE_VARIABLE, KUBELET_VARIABLE = "CLUSTER_KUBERNETES", "CLUSTER_KUBELET"


@dataclass(frozen=True)
class Versions:
    """Releases from conda-forge, such as 1.31.4. An empty version means KUBERNETES, which is newer than all of them."""

    control_plane: str = ""
    kubelet: str = ""

    @staticmethod
    def parse(kubernetes: str, kubelet: str = "") -> Versions:
        """Accepts minor versions and full versions. By default, the kubelet has the version of the control plane."""
        versions = Versions(full_version(kubernetes), full_version(kubelet or kubernetes))
        if minor(versions.kubelet) > minor(versions.control_plane):
            raise ValueError(f"expected a kubelet that is not newer than Kubernetes {kubernetes}, got {kubelet}")
        return versions

    @staticmethod
    def of_run() -> Versions:
        """Returns the versions that `choose_for_run` has set."""
        return Versions(os.environ.get(CONTROL_PLANE_VARIABLE, ""), os.environ.get(KUBELET_VARIABLE, ""))

    def choose_for_run(self) -> None:
        os.environ.update({CONTROL_PLANE_VARIABLE: self.control_plane, KUBELET_VARIABLE: self.kubelet})

    @property
    def kubectl(self) -> str:
        """The version of kubectl. The tests need `kubectl create token`, which is new in 1.24."""
        return full_version("1.24") if self.is_before("1.24") else self.control_plane

    def is_before(self, version: str) -> bool:
        """Returns whether the control plane is older than a minor version such as 1.32."""
        return bool(self.control_plane) and minor(self.control_plane) < minor(version)

    def has_kubelet_before(self, version: str) -> bool:
        return bool(self.kubelet) and minor(self.kubelet) < minor(version)

    def install(self) -> None:
        """Downloads the missing binaries. This needs the network, which a cluster does not have."""
        if self.control_plane:
            conda.install("etcd", CONDA_ETCD)
            conda.install("kubernetes-server", self.control_plane)
            conda.install("kubernetes-node", self.kubelet)
            conda.install("kubernetes-client", self.kubectl)


def command(subcommand: str, version: str) -> list[str]:
    """Returns the start of the command for a key of CONDA_BINARIES, in a version of Kubernetes."""
    if not version:
        return [str(KUBERNETES), subcommand]
    package, binary = CONDA_BINARIES[subcommand]
    directory = conda.binaries(package, CONDA_ETCD if package == "etcd" else version)
    return [str(directory / binary)]


def full_version(text: str) -> str:
    if re.fullmatch(r"1\.\d+\.\d+", text):
        return text
    releases = {release.rpartition(".")[0]: release for release in PINNED}
    if text not in releases:
        raise ValueError(f"expected one of {', '.join(releases)}, or a full version of conda-forge, got {text!r}")
    return releases[text]


def minor(version: str) -> int:
    return int(version.split(".")[1])
