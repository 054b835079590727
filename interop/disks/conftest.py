"""The pytest fixtures that give each test a simulated node. Start the tests with interop/disks/run."""

import os

import pytest

from disks import linux
from disks.node import Node


@pytest.fixture(scope="session")
def namespaces():
    if "DISKS_MARK" not in os.environ:
        pytest.exit("start these tests with interop/disks/run", 2)
    linux.isolate()


@pytest.fixture
def node(namespaces, request, tmp_path):
    """A simulated node whose driver is not running yet. Set `node.pools` and add disks, then call `node.start()`."""
    node = Node(tmp_path / "driver.log", {})
    yield node
    if node.log.exists():
        request.node.add_report_section("teardown", "driver", node.shorten(node.last_log_lines(40)))
    node.close()
