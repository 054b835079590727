"""Finds the releases that are newer than the versions that this project knows."""

import re
from collections.abc import Iterator

from harness.node_sidecars import newest_release_in_changelog
from harness.processes import Failure
from upstream import proxy
from upstream.facts import Sidecar, Version, format_version, parse_version

# The end of a Go pseudo-version, which names a commit instead of a release
COMMIT_SUFFIX = re.compile(r"\d{14}-[0-9a-f]{12}$")


def newer_releases(module: str, known: Version) -> Iterator[str]:
    """Yields a finding for the newest release of each major version, if that release is newer than `known`.

    Patch releases count only if `known` has a patch number.
    """
    base, suffix = re.findall(r"^(.*?)(?:/v(\d+))?$", module)[0]
    major = int(suffix or 1)
    version = proxy.resolve(module, "latest")
    while True:
        is_release = "-" not in version
        if is_release and parse_version(version)[: len(known)] > known:
            yield f"{version} is released, and we know v{format_version(known)}"
        # Each major version is a Go module of its own.
        major += 1
        try:
            version = proxy.resolve(f"{base}/v{major}", "latest")
        except proxy.NotFound:
            return


def kubernetes_releases(known: Version) -> Iterator[str]:
    """Yields a finding for a newer Kubernetes. A caching proxy can have its libraries before Kubernetes itself."""
    findings = list(newer_releases("k8s.io/kubernetes", known))
    yield from findings
    # The libraries of Kubernetes 1.N have the version 0.N.
    library = proxy.resolve("k8s.io/kubelet", "latest")
    if not findings and "-" not in library and parse_version(library)[1] > known[1]:
        yield f"k8s.io/kubelet {library} is released, and we know Kubernetes v{format_version(known)}"


def sidecar_releases(sidecar: Sidecar) -> Iterator[str]:
    """Yields a finding if a sidecar's known version is not the version that the tests build, or not the newest."""
    _, known = sidecar.known_versions()
    module, _ = sidecar.pinned_module()
    if (pinned := pinned_release(sidecar)) != known:
        yield f"the tests build v{format_version(pinned)}, but `Job::known_versions` ends at v{format_version(known)}"
    if not sidecar.runs_on_nodes:
        yield from newer_releases(module, known)
    elif (newest := _release_of_commit(module, _newest_commit(module))) > known:
        yield f"v{format_version(newest)} is released, and we know v{format_version(known)}"


def pinned_release(sidecar: Sidecar) -> Version:
    """Returns the release of a sidecar that the tests build."""
    module, version = sidecar.pinned_module()
    return _release_of_commit(module, version) if sidecar.runs_on_nodes else parse_version(version)


def _release_of_commit(module: str, version: str) -> Version:
    """Returns the newest release in the changelog of a module whose tags are not valid module versions."""
    return parse_version(newest_release_in_changelog(proxy.download(module, version)))


def _newest_commit(module: str) -> str:
    """Returns the pseudo-version of the newest commit that the proxy has."""
    try:
        return proxy.resolve(module, "master")
    except Failure:
        # Some proxies resolve no branches. Their `latest` helps only if it is a commit, and not an old v1 tag.
        if COMMIT_SUFFIX.search(latest := proxy.resolve(module, "latest")):
            return latest
        raise
