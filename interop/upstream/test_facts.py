"""Each copy of a version agrees with its source, which facts.py names."""

import re

import pytest

from harness.pages import ROOT
from upstream.facts import SIDECARS, csi_version, find_groups, format_version, kubernetes_range

CSI = format_version(csi_version())
OLDEST, NEWEST = map(format_version, kubernetes_range())
# The newest version feature of k8s-openapi, which can be older than the newest Kubernetes
[FEATURE] = find_groups(ROOT / "justfile", r"k8s-openapi/v(\S+)")
[GO] = find_groups(ROOT / "interop/go.mod", r"^go (\S+)")
# A file, the text around a version with # in place of the version, and the expected version
COPIES = [
    ("crates/csi-identity-cli/build.rs", "CSI #", CSI),
    ("crates/csi-proto/README.md", r"/spec\) #", CSI),
    ("crates/csi-proto/src/lib.rs", "specification #", CSI),
    ("crates/csi-testkit/src/verify/rules/capabilities.rs", "defined in CSI #", CSI),
    ("docs/reference/platforms.md", "arm64, CSI #", CSI),
    ("README.md", "Kubernetes # was tested without", OLDEST),
    ("README.zh-CN.md", "\n- [^\n]*?Kubernetes #", OLDEST),
    ("docs/reference/platforms.md", r"`(?:doctor|--startup-taint|csi-node)` \| #", OLDEST),
    ("docs/reference/cli.md", "kubelet version, # or later", OLDEST),
    ("crates/csi-testkit/src/kubelet/options.rs", "Kubernetes, from #", OLDEST),
    ("interop/harness/versions.py", r'PINNED = \["#\.', OLDEST),
    ("README.md", r"tests pass on Kubernetes .* and #\.\d", NEWEST),
    ("README.zh-CN.md", r"和 #\.\d\S* 上通过", NEWEST),
    ("docs/reference/platforms.md", "Kubernetes # is the version that the tests build", NEWEST),
    ("interop/go.mod", r"k8s.io/kubernetes v#\.", NEWEST),
    ("interop/go.mod", r"=> k8s.io/\S+ v#\.", "0" + NEWEST[1:]),
    ("interop/programs/go/go.mod", r"k8s.io/kubelet v#\.", "0" + NEWEST[1:]),
    ("interop/programs/translation/go.mod", r"csi-translation-lib v#\.", "0" + NEWEST[1:]),
    ("crates/csi-controllers/src/lib.rs", "` to `v#`", FEATURE),
    ("docs/reference/controller-service.md", "at most `v#`", FEATURE),
    ("interop/local/test_tutorial.py", r'features = \["v#"', FEATURE),
    ("interop/README.md", "Go #", GO),
]
for sidecar in SIDECARS:
    oldest, newest = map(format_version, sidecar.known_versions())
    COPIES.append(
        (
            "docs/explanation/upstream.md",
            f"\nOur .*?(?:{sidecar.project}|{sidecar.binary}) #",
            newest.rpartition(".")[0],
        )
    )
    if not sidecar.runs_on_nodes:
        COPIES.append(("interop/programs/add-ons/go.mod", rf"csi/{sidecar.project}/v\d+ v#", newest))
        COPIES.append(("docs/reference/verify-manifests.md", rf"{sidecar.binary} \| v# to", oldest))
        COPIES.append(("docs/reference/verify-manifests.md", rf"{sidecar.binary} \| v\S+ to v#", newest))
    if sidecar.job in ("Provisioner", "Resizer", "Snapshotter"):
        COPIES.append(("deploy/charts/csi-driver-loop/values.yaml", f"{sidecar.binary}:v#", newest))
    if sidecar.job == "Snapshotter":
        COPIES.append(("crates/csi-driver-loop/README.md", "ref=v#", newest))


@pytest.mark.parametrize(("file", "context", "expected"), COPIES)
def test_a_copy_has_the_version_of_its_source(file, context, expected):
    found = set(re.findall(context.replace("#", r"(\d+(?:[._]\d+)+)"), (ROOT / file).read_text()))
    assert found == {expected}, f"{file}: expected {expected} in {context!r}, got {found or 'no such text'}"
