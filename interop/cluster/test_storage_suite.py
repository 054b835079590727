"""Kubernetes' own tests for storage drivers, which it calls "External Storage", with csi-driver-loop."""

import re
from collections import Counter

import pytest

from harness import cluster, ginkgo
from harness.processes import RUN, Failure, write_section

pytestmark = pytest.mark.usefixtures("loop_driver")

RESULTS = RUN / "storage-suite"
PAGE = """\
## Kubernetes' storage tests with csi-driver-loop

`interop/cluster/run storage-suite` runs the "External Storage" tests of {version}, except for tests that need SSH.

{rows}"""

# Root cannot grow a mounted ext4 on every machine that runs tests. These get XFS.
GROWING = "External.Storage.*default fs.*(expan|resize|larger)"
# These need images that cannot be made here.
POPULATORS = "any volume data source"
# For `--sample`: one test with each StorageClass
SAMPLE = r"External.Storage.*Dynamic PV \(ext4\).* volumes should store data"
GROWING_SAMPLE = (
    r"External.Storage.*Dynamic PV \(default fs\).*should resize volume when PVC is edited while pod is using"
)
# What the tests run in their images. One needs the dd of GNU, and a shell that does not have its own.
IMAGES = {
    "agnhost": ["agnhost", "busybox"],
    "busybox": ["busybox"],
    "glibc-dns-testing": ["busybox", "sh", "dd"],
    "nginx": ["busybox"],
}
# What the suite says of tests that it skips, and why that is right
SKIPPED = {
    "VolumeAttributesClass": ("VolumeAttributesClass", "there is nothing to change"),
    "singleNodeVolume|RWX|ROX|topologies": ("volumes on several nodes", "a volume can only be used on its node"),
    "immediate": ("ephemeral volumes with immediate binding", "those of a pod could be on several nodes"),
    "performance test options": ("performance at scale", "the suite has no limits for other drivers"),
    "ephemeral|[Bb]lock|not support snapshots": (
        "tests that do not apply to the volume type or mode",
        "the suite does not have them",
    ),
}
# Names of tests that are known to fail, and why
FAILING = {
    "block volmode.*its clone": ("clone of a raw block volume in use", "the disk had no reflinks"),
}


@pytest.mark.timeout(5400)
def test_storage_suite(pytestconfig):
    focus, growing = (SAMPLE, GROWING_SAMPLE) if pytestconfig.option.sample else ("External.Storage", GROWING)
    RESULTS.mkdir()
    for image, name in ginkgo.images().items():
        if programs := IMAGES.get(name):
            cluster.import_image(image, programs)
    runs = [
        start("loop", f"--focus={focus}", f"--skip={GROWING}|{POPULATORS}"),
        start("loop-xfs", f"--focus={growing}"),
    ]
    results = count_results([test for tests in runs for test in tests.wait()])
    rows = "".join(f"- {number} {what}\n" for what, number in results.most_common())
    text = PAGE.format(version=ginkgo.version(), rows=rows)
    print(text)
    if pytestconfig.option.write:
        write_section("compatibility.md", text)
    # Its tests do not promise to delete all that they create.
    cluster.stop()


def start(storage_class: str, *selection: str) -> ginkgo.Run:
    """Starts the selected tests with a StorageClass."""
    results = RESULTS / storage_class
    results.mkdir()
    driver = results / "testdriver.yaml"
    driver.write_text((ginkgo.SOURCE / "testdriver.yaml").read_text().replace("STORAGE_CLASS", storage_class))
    flags = ["--procs=5", "--label-filter=!Disruptive", *selection]
    return ginkgo.Run(results, flags, [f"--storage.testdriver={driver}"])


def count_results(tests: list[ginkgo.Result]) -> Counter[str]:
    """The number of tests for each result. Fails if one fails, or is skipped, for an unknown reason."""
    results: Counter[str] = Counter()
    unknown = []
    for test in tests:
        reasons, text = (SKIPPED, test.message) if test.state == "skipped" else (FAILING, test.name)
        if test.state == "passed":
            results["passed"] += 1
        elif known := [reason for words, reason in reasons.items() if re.search(words, text)]:
            what, why = known[0]
            results[f"skipped: {what}" if test.state == "skipped" else f"failed: {what}, because {why}"] += 1
        else:
            unknown.append(str(test))
    if unknown:
        raise Failure("\n\n".join([f"{len(unknown)} storage tests, see {RESULTS}", *unknown]))
    return results
