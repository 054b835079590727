"""csi-sanity, the community's test suite, on `csi-identity serve` and on csi-driver-loop."""

import json
import re

import pytest

from harness.processes import cargo, go, pinned, running, serve
from local.sanity import PACKAGE, sanity

SANITY = """\
## csi-sanity

The community's test suite ({}) on `csi-identity serve`, which has no volumes.
"""
DRIVER = """\
## csi-sanity with csi-driver-loop

All tests, with volumes on loop devices.
"""
# What csi-sanity says of tests that it skips, and why that is right for volumes that stay on their node.
SKIPPED = {
    "publish": ("ControllerPublishVolume", "the volume is on its node already"),
    "expand": ("ControllerExpandVolume", "NodeExpandVolume does everything"),
    "modify": ("ControllerModifyVolume", "there is nothing to change"),
    "group": ("group snapshots", "the volumes of a node have no common state"),
    "health": ("health of volumes in the Controller service", "the Node service reports it"),
    "accessibility": ("topology of snapshots", "alpha; the ID of a snapshot names its node"),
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
    row = ["Identity, NodeGetInfo, NodeGetCapabilities", passed[1]]
    page.add(SANITY.format(pinned(PACKAGE)), ["tests", "passed"], row)


@pytest.mark.needs("test $(id -u) = 0", "mkfs.xfs -V")
def test_sanity_of_loop_driver(program, driver, folder, page):
    socket, report = folder / "csi.sock", folder / "report.json"
    # Growing a mounted ext4 needs a capability that root does not always have.
    options = ["--endpoint", socket, "--data-dir", folder / "data", "--node-id", "node-1", "--fs-type", "xfs"]
    # The machine's disk may be nearly full.
    with running(driver, *options, "--keep-free", "0"):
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
    rows = [[what, str(count), f"skipped: {why}" if why else "pass"] for (what, why), count in counts.items()]
    page.add(DRIVER, ["tests", "number", "result"], *rows)
