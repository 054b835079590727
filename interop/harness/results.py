"""Records the latest result of each cluster test on each Kubernetes version, and writes the table of platforms.md.

The results outlive a run, so that a run of a few tests completes the results of their part. The counts of each part
are committed in cluster/results.csv, and the page has their sums for each version.
"""

import fcntl
import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import groupby

from harness import cluster
from harness.pages import ROOT
from harness.processes import BUILT, Failure
from harness.versions import Versions

PASSED, FAILED, NOT_APPLICABLE, NOT_RUN = OUTCOMES = ("passed", "failed", "not applicable", "not run")
# One line of JSON for each result, with the latest result last
HISTORY = BUILT / "cluster-results.jsonl"
COUNTS = ROOT / "interop/cluster/results.csv"
PAGE = ROOT / "docs/reference/platforms.md"
HEADING = f"| control plane | kubelet | {' | '.join(OUTCOMES)} |\n|---|---|{'--:|' * len(OUTCOMES)}\n"

# The versions and the name of the part
RowKey = tuple[Versions, str]


def record(versions: Versions, test: str, outcome: str) -> None:
    with HISTORY.open("a") as file:
        file.write(json.dumps([versions.control_plane, versions.kubelet, test, outcome]) + "\n")


def write_rows(tests: Mapping[RowKey, Sequence[str]]) -> None:
    """Replaces or adds the row for each key, which counts the latest results of its tests. Other rows stay."""
    outcomes = latest_outcomes()
    new_rows = []
    for (versions, part), names in tests.items():
        counts = Counter(outcomes.get((versions, name), NOT_RUN) for name in names)
        releases = [version or built_version() for version in (versions.control_plane, versions.kubelet)]
        new_rows.append([*releases, part, *(str(counts[outcome]) for outcome in OUTCOMES)])
    with COUNTS.open("r+") as file:
        # Another run may finish at the same time.
        fcntl.flock(file, fcntl.LOCK_EX)
        header, *old_rows = (line.split(",") for line in file.read().splitlines())
        rows = sorted({tuple(row[:3]): row for row in old_rows + new_rows}.values(), key=newest_first)
        file.seek(0)
        file.writelines(",".join(row) + "\n" for row in [header, *rows])
        file.truncate()
        PAGE.write_text(with_sums(PAGE.read_text(), rows))


def latest_outcomes() -> dict[tuple[Versions, str], str]:
    lines = HISTORY.read_text().splitlines() if HISTORY.exists() else []
    results = map(json.loads, lines)
    return {(Versions(control_plane, kubelet), test): outcome for control_plane, kubelet, test, outcome in results}


def built_version() -> str:
    return cluster.release("k8s.io/kubernetes").removeprefix("v")


def with_sums(page: str, rows: list[list[str]]) -> str:
    """Returns the text of the page with the sums of these sorted rows in its table, one line for each version."""
    table = re.search(rf"{re.escape(HEADING)}((?:\|.*\n)*)", page)
    if not table:
        raise Failure(f"expected a table in {PAGE} that starts with:\n{HEADING}")
    lines = []
    for releases, parts in groupby(rows, key=lambda row: row[:2]):
        sums = [str(sum(map(int, column))) for column in zip(*(part[3:] for part in parts))]
        lines.append(f"| {' | '.join(releases + sums)} |\n")
    return page[: table.start(1)] + "".join(lines) + page[table.end(1) :]


def newest_first(row: list[str]) -> tuple[list[int], str]:
    control_plane, kubelet, part, *_ = row
    return [-int(number) for number in re.findall(r"\d+", f"{control_plane} {kubelet}")], part
