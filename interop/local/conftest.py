"""Builds the programs for the local tests, checks for leftovers, and saves the logs of a failure.

After a failure, the run's directory has a directory with the test's name. It holds the error, the servers' logs and the
test's small files. `report.xml` is the JUnit report of the run.
"""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Generator
from functools import cache
from pathlib import Path

import pytest

from harness.processes import LOG, RUN, cargo
from local import leftovers
from local.clients import Client
from local.page import FILE, Page

LOG_START = pytest.StashKey[int]()
FOLDER = pytest.StashKey[Path]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--ours", type=Path, metavar="BINARY", help="csi-identity to test, instead of building it")
    parser.addoption("--no-skip", action="store_true", help="fail if a program is missing [default: with CI=true]")


@pytest.fixture(scope="session")
def ours(pytestconfig: pytest.Config) -> Path:
    """The program csi-identity."""
    given = pytestconfig.getoption("ours")
    return given.resolve() if given else cargo("csi-identity-cli", "csi-identity")


@pytest.fixture
def client(request: pytest.FixtureRequest) -> Client:
    """Builds the gRPC client that is given as an indirect parameter."""
    with pytest.MonkeyPatch.context() as patch:
        # What a build tool leaves running is not a leftover of the test.
        patch.delenv("TMPDIR")
        request.param.build()
    return request.param


@pytest.fixture(scope="session")
def page() -> Generator[Page]:
    page = Page()
    yield page
    FILE.write_text(str(page))


@pytest.fixture(autouse=True)
def folder(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Generator[Path]:
    """The temporary folder of the test and its programs. The path of `tmp_path` can be too long for a socket."""
    folder = request.node.stash[FOLDER] = Path(tempfile.mkdtemp(prefix="interop-")).resolve()
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    yield folder
    left = leftovers.remove(folder)
    shutil.rmtree(folder)
    if left:
        pytest.fail("\n  ".join(["the test left behind:", *left]), pytrace=False)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skips a test, before anything is built for it, if the shell command of a `needs` marker fails."""
    LOG.touch()
    item.stash[LOG_START] = LOG.stat().st_size
    for command in (command for marker in item.iter_markers("needs") for command in marker.args):
        if not works(command):
            if item.config.getoption("no_skip") or os.environ.get("CI") == "true":
                pytest.fail(f"`{command}` fails", pytrace=False)
            pytest.skip(f"`{command}` fails")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        save_failure(item, report)
    return report


def save_failure(item: pytest.Item, report: pytest.TestReport) -> None:
    """Saves the error, what the servers logged during the test, and the small files in its folder."""
    saved = RUN / re.sub(r"[^\w.]+", "-", f"{item.path.stem}.{item.name}").strip("-")
    saved.mkdir(exist_ok=True)
    (saved / f"{report.when}.txt").write_text(f"{item.nodeid}\n{report.longreprtext}\n{report.capstderr}")
    log = LOG.read_bytes()[item.stash.get(LOG_START, 0) :].decode(errors="replace")
    (saved / LOG.name).write_text(log)
    for file in item.stash[FOLDER].glob("*") if FOLDER in item.stash else []:
        if file.is_file() and file.stat().st_size < 1 << 20:
            shutil.copy(file, saved)
    if log:
        report.sections.append((f"end of {saved / LOG.name}", log[-3000:]))


@cache
def works(command: str) -> bool:
    return subprocess.run(command, shell=True, capture_output=True, check=False).returncode == 0
