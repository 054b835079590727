"""The cluster as newcomers see it: they follow docs/driver.md, and the README of csi-driver-loop."""

import re
from pathlib import Path

import pytest

from harness import cluster
from harness.build import DRIVER_PAGE, NEWCOMER
from harness.cluster import kubectl, until
from harness.leftovers import nothing_is_left
from harness.pages import ROOT, blocks
from harness.processes import Failure

pytestmark = pytest.mark.usefixtures("loop_driver")

LOOP_PAGE = ROOT / "crates/csi-driver-loop/README.md"
# Where the driver of the page keeps its volumes
DATA = Path("/var/lib/images")


def test_driver_made_with_the_docs():
    """Goes from the page's image to a pod with a volume, and back."""
    [driver, pod] = blocks(DRIVER_PAGE, "yaml")
    [image] = re.findall("image: (.*)", driver)
    cluster.import_image(image, ["images", *(NEWCOMER / "programs").read_text().split()])
    cluster.import_images(pod)
    (cluster.WORK / "images.yaml").write_text(driver)
    (cluster.WORK / "pod.yaml").write_text(pod)
    steps = re.findall(r"^\$ kubectl (.*)\n((?:[^$].*\n)*)", "".join(blocks(DRIVER_PAGE, "console")), re.MULTILINE)
    for command, expected in steps:
        if command == "delete -f images.yaml":
            until("the volume is deleted", lambda: not kubectl("get pv --output name"), 60)
        follow(command, expected)
    nothing_is_left()
    assert not [file for file in DATA.rglob("*") if file.is_file()]


def test_manifests_in_the_readme_of_csi_driver_loop():
    manifest = "---\n".join(blocks(LOOP_PAGE, "yaml"))
    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    kubectl("wait --for=condition=Ready pod --all --timeout=120s")
    kubectl("delete -f -", input=manifest)


def follow(command: str, expected: str) -> None:
    """Runs a command of kubectl that prints what is expected. It may fail only if the page shows that."""
    try:
        output = kubectl(command, cwd=cluster.WORK)
    except Failure as failure:
        output = str(failure)
        if not expected:
            raise
    assert expected in output, f"kubectl {command}"
