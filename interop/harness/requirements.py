"""Reads from a test's markers which Kubernetes versions the test runs on, and whether it applies to them."""

# `cluster/run` imports this module before it has installed pytest.
lazy import pytest

from harness import loop
from harness.versions import Versions

MARKERS = [
    "needs_kubernetes(version, reason): the test is not applicable if the control plane is older than this version",
    "versions(kubernetes, kubelet='', later=''): the test has a cluster with these versions, and may upgrade to `later`",
]


def versions_of(test: pytest.Item) -> Versions:
    """Returns the versions with which the test's cluster starts."""
    if marker := test.get_closest_marker("versions"):
        return Versions.parse(marker.args[0], marker.kwargs.get("kubelet", ""))
    return Versions.of_run()


def all_versions_of(test: pytest.Item) -> list[Versions]:
    """Returns all versions whose binaries the test needs."""
    marker = test.get_closest_marker("versions")
    later = [Versions.parse(marker.kwargs["later"])] if marker and "later" in marker.kwargs else []
    return [versions_of(test), *later]


def missing_feature(test: pytest.Item) -> str:
    """Returns why the test is not applicable to its versions, or an empty string if it is."""
    needs = [(marker.args[0], marker.kwargs["reason"]) for marker in test.iter_markers("needs_kubernetes")]
    if "loop_driver" in getattr(test, "fixturenames", ()):
        needs.append((loop.OLDEST_KUBERNETES, "csi-driver-loop"))
    for version, reason in needs:
        if versions_of(test).is_before(version):
            return f"needs Kubernetes {version} for {reason}"
    return ""
