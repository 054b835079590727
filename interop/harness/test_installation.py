"""Tests that only a finished installation is used again."""

import pytest

from harness.installation import install_once


def install_tool(new):
    (new / "bin").mkdir(parents=True)
    (new / "bin/tool").write_text("complete")


def fail_halfway(new):
    (new / "bin").mkdir(parents=True)
    raise ConnectionError


def test_a_finished_installation_is_kept(tmp_path):
    install_once(tmp_path / "tool", install_tool)
    install_once(tmp_path / "tool", fail_halfway)
    assert (tmp_path / "tool/bin/tool").read_text() == "complete"


def test_a_failed_installation_is_repeated(tmp_path):
    with pytest.raises(ConnectionError):
        install_once(tmp_path / "tool", fail_halfway)
    install_once(tmp_path / "tool", install_tool)
    assert (tmp_path / "tool/bin/tool").read_text() == "complete"


def test_an_installation_whose_files_a_cache_has_deleted_is_repeated(tmp_path):
    install_once(tmp_path / "tool", install_tool)
    for path in list(tmp_path.rglob("*")):
        if path.is_file():
            path.unlink()
    install_once(tmp_path / "tool", install_tool)
    assert (tmp_path / "tool/bin/tool").read_text() == "complete"
