"""Tests the table of cluster results in platforms.md."""

from harness import results
from harness.versions import Versions


def test_a_run_replaces_the_counts_of_its_part_and_keeps_the_other_parts(tmp_path, monkeypatch):
    for name in ("HISTORY", "COUNTS", "PAGE"):
        monkeypatch.setattr(results, name, tmp_path / name)
    kept = "header\n1.31.4,1.31.4,doctor,7,0,0,0\n1.24.3,1.24.3,doctor,10,0,2,0\n"
    results.COUNTS.write_text(kept + "1.24.3,1.24.3,volumes,500,0,0,0\n")
    results.PAGE.write_text(f"before\n{results.HEADING}| outdated |\n\nafter\n")
    versions = Versions("1.24.3", "1.24.3")
    results.record(versions, "first", results.PASSED)
    results.record(versions, "second", results.FAILED)

    results.write_rows({(versions, "volumes"): ["first", "second", "third"]})

    assert results.COUNTS.read_text() == kept + "1.24.3,1.24.3,volumes,1,1,0,1\n"
    sums = "| 1.31.4 | 1.31.4 | 7 | 0 | 0 | 0 |\n| 1.24.3 | 1.24.3 | 11 | 1 | 2 | 1 |\n"
    assert results.PAGE.read_text() == f"before\n{results.HEADING}{sums}\nafter\n"
