"""Gives each test a clean cluster. After a failure, it saves the evidence, and the next test gets a new cluster."""

from collections.abc import Generator
from contextlib import ExitStack

import pytest

from harness import cluster, host, leftovers, loop, nodes, requirements, results, state, status
from harness.evidence import Evidence
from harness.local_path import local_path_manifest
from harness.machines import MACHINES
from harness.objects import CSINODES
from harness.versions import Versions

EVIDENCE = pytest.StashKey[Evidence]()
OUTCOME = pytest.StashKey[str]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """See `run --help`."""
    parser.addoption("--rounds", type=int, default=1)
    parser.addoption("--sample", action="store_true")
    parser.addoption("--write", action="store_true")


def pytest_configure(config: pytest.Config) -> None:
    for marker in requirements.MARKERS:
        config.addinivalue_line("markers", marker)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if reason := requirements.missing_feature(item):
            item.user_properties.append((results.NOT_APPLICABLE, reason))
            item.add_marker(pytest.mark.skip(reason=reason))


def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    """Counts the tests that are not applicable separately from the skipped tests."""
    if report.skipped and results.NOT_APPLICABLE in dict(report.user_properties):
        return results.NOT_APPLICABLE, "n", "NOT APPLICABLE"
    return None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if reports := terminalreporter.stats.get(results.NOT_APPLICABLE):
        terminalreporter.section(results.NOT_APPLICABLE)
        for report in reports:
            terminalreporter.line(f"{report.nodeid}: {dict(report.user_properties)[results.NOT_APPLICABLE]}")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Waits for other clusters before the time limit begins."""
    with host.shared():
        item.stash[EVIDENCE] = Evidence(f"{item.path.stem}.{item.name}")
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Comes before the fixtures clean up."""
    report = yield
    record_outcome(item, report)
    if report.failed and host.is_inside():
        # The time limit must not strike in this hook, which would end the run.
        item.config.hook.pytest_timeout_cancel_timer(item=item)
        try:
            folder = item.stash[EVIDENCE].save(report.longreprtext)
            report.sections.append(("logs, objects and events", str(folder)))
            print(f"\nsee {folder}")
            cluster.stop()
        except OSError as error:
            item.session.shouldfail = f"cannot clean up after {item.name}: {error}"
    return report


def record_outcome(item: pytest.Item, report: pytest.TestReport) -> None:
    """Records a failure at once, and any other outcome after the test's cleanup."""
    if report.failed:
        item.stash[OUTCOME] = results.FAILED
    elif report.skipped:
        item.stash[OUTCOME] = results.NOT_APPLICABLE if requirements.missing_feature(item) else results.NOT_RUN
    if report.failed or report.when == "teardown":
        results.record(requirements.versions_of(item), item.nodeid, item.stash.get(OUTCOME, results.PASSED))


@pytest.fixture(autouse=True)
def clean_cluster(request: pytest.FixtureRequest) -> Generator[None]:
    """Gives the test the cluster that its fixtures ask for, and checks that the test leaves the cluster unchanged.

    A test that cannot undo its changes ends with `cluster.stop()`.
    """
    wanted = requirements.versions_of(request.node)
    needs_add_ons = "add_ons" in request.fixturenames
    needs_driver = "loop_driver" in request.fixturenames or (needs_add_ons and loop.supports(wanted))
    prepare_cluster(wanted, needs_add_ons, needs_driver, "three_nodes" in request.fixturenames)
    objects, commands = state.record(), dict(cluster.commands)
    yield
    if cluster.is_running():
        leftovers.clean_up(objects, commands)


def prepare_cluster(wanted: Versions, needs_snapshots: bool, needs_driver: bool, needs_nodes: bool) -> None:
    """Reuses the running cluster, unless it has more than the test needs. A new cluster has no trace of that."""
    if cluster.is_running():
        has_extra_driver = loop.is_installed() and not needs_driver
        has_extra_nodes = MACHINES[0].is_installed() and not needs_nodes
        has_extra_snapshots = loop.has_snapshots() and not needs_snapshots
        if has_extra_driver or has_extra_nodes or has_extra_snapshots or cluster.version != wanted:
            cluster.stop()
    if not cluster.is_running():
        cluster.start(wanted)
    if needs_snapshots:
        loop.start_snapshot_controller()
    if not needs_driver:
        return
    if not loop.is_installed():
        loop.install()
    if needs_nodes:
        nodes.join()
    # The previous test may have restarted the driver.
    loop.wait_until_usable()
    cluster.until("csi-driver-loop is registered and has published its identity on each node", is_published, 60)


def is_published() -> bool:
    return all(
        node["spec"]["drivers"] and status.PREFIX + loop.NAME in node["metadata"].get("annotations", {})
        for node in cluster.api(CSINODES)["items"]
    )


@pytest.fixture
def afterwards() -> Generator[ExitStack]:
    """Takes what has to be undone after a test. After a failure that is skipped, because the cluster is gone."""
    stack = ExitStack()
    yield stack
    if cluster.is_running():
        stack.close()


@pytest.fixture
def add_ons() -> None:
    """Asks `clean_cluster` for the snapshot-controller, and for csi-driver-loop if it supports the cluster's version."""


@pytest.fixture
def loop_driver(add_ons: None) -> None:
    """Like `add_ons`, for a test that uses csi-driver-loop. On older versions, the test is not applicable."""


@pytest.fixture
def three_nodes(loop_driver: None) -> None:
    """Asks `clean_cluster` for two more nodes with csi-driver-loop."""


@pytest.fixture
def local_path(afterwards: ExitStack) -> None:
    """Runs local-path-provisioner, with its StorageClass `local-path`."""
    manifest = local_path_manifest()
    cluster.import_images(manifest)
    cluster.kubectl("apply -f -", input=manifest)
    afterwards.callback(cluster.kubectl, "delete -f - --timeout=120s", input=manifest)
    # The provisioner has to delete its volumes first. It leaves the parent directories of a `pathPattern`.
    afterwards.callback(cluster.shell, f"find {cluster.LOCAL_PATH} -mindepth 1 -type d -empty -delete")
    afterwards.callback(leftovers.nothing_is_left)
    afterwards.callback(leftovers.delete_workloads)
    cluster.kubectl("rollout status deployment/local-path-provisioner --namespace=local-path-storage --timeout=60s")


@pytest.fixture
def viewer() -> None:
    """Gives `csi-identity status` its rights."""
    status.log_in("viewer")
    status.grant_rights("viewer")
    cluster.until("status has its rights", lambda: status.status().returncode < 2)
