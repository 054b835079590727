"""Gives each test a clean cluster. After a failure, it saves the evidence, and the next test gets a new cluster."""

from collections.abc import Generator
from contextlib import ExitStack

import pytest

from harness import cluster, host, leftovers, loop, status
from harness.evidence import Evidence

EVIDENCE = pytest.StashKey[Evidence]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """See `run --help`."""
    parser.addoption("--rounds", type=int, default=1)
    parser.addoption("--sample", action="store_true")
    parser.addoption("--write", action="store_true")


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


@pytest.fixture(autouse=True)
def clean_cluster() -> Generator[None]:
    """A running cluster. Afterwards the pods, claims and snapshots in `default` are deleted, and nothing may be left."""
    if not cluster.is_running():
        cluster.start()
    yield
    if cluster.is_running():
        leftovers.clean_up()


@pytest.fixture
def afterwards() -> Generator[ExitStack]:
    """Takes what has to be undone after a test. After a failure that is skipped, because the cluster is gone."""
    stack = ExitStack()
    yield stack
    if cluster.is_running():
        stack.close()


@pytest.fixture
def loop_driver() -> None:
    """csi-driver-loop and the snapshot-controller. A test that changes the chart's values changes them back."""
    if not loop.is_installed():
        loop.install()


@pytest.fixture
def no_driver() -> None:
    if loop.is_installed():
        loop.uninstall()


@pytest.fixture
def viewer() -> None:
    """Gives `csi-identity status` its rights."""
    status.log_in("viewer")
    status.grant_rights("viewer")
    cluster.until("status has its rights", lambda: status.status().returncode < 2)
