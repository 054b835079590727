"""csi-sanity, the community's test suite, on `csi-identity serve` and on csi-driver-loop."""

import json
import re

import pytest

from harness.processes import cargo, go, pinned, running, serve
from local.sanity import PACKAGE, sanity

SANITY = """\
## csi-sanity

`csi-identity serve` passes the {passed} tests of {version} that cover the Identity service, NodeGetInfo and
NodeGetCapabilities.
"""
DRIVER = """\
## csi-sanity with csi-driver-loop

{passed} tests pass and none fail. The suite skips {skipped} tests of features that this driver does not offer:
{features}. In this driver, the Node service handles expansion and volume health instead.
"""
# What csi-sanity says of tests that it skips, and why that is right for volumes that stay on their node.
SKIPPED = {
    "publish": ("ControllerPublishVolume", "the volume is on its node already"),
    "expand": ("ControllerExpandVolume", "NodeExpandVolume does everything"),
    "modify": ("ControllerModifyVolume", "there is nothing to change"),
    "group": ("group snapshots", "the volumes of a node have no common state"),
    "health": ("volume health in the Controller service", "the Node service reports it"),
    "accessibility": ("snapshot topology", "alpha; the ID of a snapshot names its node"),
}

pytestmark = pytest.mark.needs("go version")


@pytest.fixture(scope="module")
def program():
    return go(PACKAGE)


@pytest.fixture(scope="module")
def driver():
    return cargo("csi-driver-loop", "csi-driver-loop")


def test_sanity_of_serve(program, ours, folder, page):
    """The tests of Identity, and those of Node that a plugin without volumes can pass."""
    socket = folder / "csi.sock"
    with serve(ours, socket):
        output = sanity(program, socket, "--ginkgo.focus=Identity Service|NodeGetInfo|NodeGetCapabilities")
    passed = re.search(r"(\d+) Passed.* 0 Failed", output)
    assert passed, output
    page.add(SANITY.format(passed=passed[1], version=pinned(PACKAGE)), [])


@pytest.mark.needs("test $(id -u) = 0", "mkfs.xfs -V")
def test_sanity_of_loop_driver(program, driver, folder, page):
    socket, report = folder / "csi.sock", folder / "report.json"
    # Growing a mounted ext4 needs a capability that root does not always have.
    options = ["--endpoint", socket, "--data-dir", folder / "data", "--node-id", "node-1", "--fs-type", "xfs"]
    # The machine's disk may be nearly full, and have any filesystem.
    with running(driver, *options, "--keep-free", "0", "--allow-unsafe-filesystem"):
        sizes = [f"--csi.testvolumesize={400 << 20}", f"--csi.testvolumeexpandsize={500 << 20}"]
        sanity(program, socket, *sizes, f"--ginkgo.json-report={report}")
    counts = {("all others", ""): 0}
    for test in json.loads(report.read_text())[0]["SpecReports"]:
        message = test.get("Failure", {}).get("Message", "").lower()
        if test["State"] == "passed" and test["LeafNodeType"] == "It":
            counts["all others", ""] += 1
        elif test["State"] == "skipped":
            known = [skipped for word, skipped in SKIPPED.items() if word in message]
            assert known, f"csi-sanity skips {test['LeafNodeText']}: {message}"
            counts[known[0]] = counts.get(known[0], 0) + 1
    passed = counts.pop(("all others", ""))
    features = ", ".join(feature[0] for feature in SKIPPED.values() if feature in counts)
    page.add(DRIVER.format(passed=passed, skipped=sum(counts.values()), features=features), [])
