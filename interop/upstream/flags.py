"""Compares the flags and feature gates of the pinned sidecars with flags.txt.

Unit tests of the CLI keep flags.txt in step with our argument parser.
"""

import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

from harness.pages import ROOT
from harness.processes import BUILT, Failure
from upstream import proxy
from upstream.facts import Sidecar, Version, parse_version
from upstream.releases import pinned_release

TABLE = ROOT / "crates/csi-manifests/src/sidecars/flags.txt"
# The upstream defaults from which we differ on purpose, as docs/explanation/upstream.md explains
INTENDED_DIFFERENCES = {("ReleaseLeaderElectionOnExit", "false"), ("--timeout", "1s")}
# The defaults that the `--help` of a Go binary does not print
ZERO_VALUES = {"", "0", "false"}


@dataclass(frozen=True)
class KnownFlag:
    """What flags.txt says about a flag or feature gate of one sidecar version."""

    # The default of our image, or None if flags.txt lists no default
    default: str | None
    # Whether the flag has an effect of its own. flags.txt does not record when upstream removes any other flag.
    has_effect: bool


def flag_differences(sidecar: Sidecar) -> Iterator[str]:
    """Yields a finding for each flag or feature gate in which the pinned sidecar differs from flags.txt."""
    ended = subprocess.run([BUILT / sidecar.binary, "--help"], capture_output=True, text=True, timeout=60, check=False)
    upstream = parse_help(ended.stdout + ended.stderr)
    if "--csi-address" not in upstream:
        raise Failure(f"cannot read the flags in `{sidecar.binary} --help`")
    # The help omits stable gates, and lists the gates of all libraries.
    files = proxy.download(*sidecar.pinned_module()).glob("pkg/features/*.go")
    gates = parse_gates("\n".join(file.read_text() for file in files))
    if not gates and not sidecar.runs_on_nodes:
        raise Failure(f"cannot find the feature gates in pkg/features of {sidecar.project}")
    yield from compare(upstream | gates, parse_table(TABLE.read_text(), sidecar.letter, pinned_release(sidecar)))


def compare(upstream: dict[str, str], known: dict[str, KnownFlag]) -> Iterator[str]:
    """Yields the differences between the upstream defaults and flags.txt. Only the names of flags have dashes."""
    for name in sorted(upstream.keys() | known.keys()):
        subject = f"the flag {name}" if name.startswith("--") else f"the feature gate {name}"
        if name not in known:
            yield f"flags.txt lacks {subject}"
        elif name not in upstream:
            if known[name].has_effect:
                yield f"upstream lacks {subject}; end its range of versions in flags.txt"
        elif (ours := known[name].default) not in (None, theirs := upstream[name]):
            is_accepted = {ours, theirs} <= ZERO_VALUES or (name, theirs) in INTENDED_DIFFERENCES
            if not is_accepted:
                yield f"{subject} has the default {theirs!r}, and {ours!r} in flags.txt"


def parse_help(text: str) -> dict[str, str]:
    """Returns the default of each flag in the `--help` of a Go binary. A default that is not printed is empty."""
    parts = re.split(r"^ {2,6}(?:-\w, )?--?([\w-]+)", text, flags=re.MULTILINE)
    defaults = {}
    for name, description in zip(parts[1::2], parts[2::2], strict=True):
        default = re.search(r'\(default "?([^)"]*)"?\)$', description, re.MULTILINE)
        defaults[f"--{name}"] = re.sub(r"(?<=\dm)0s$", "", default[1]) if default else ""
    return defaults


def parse_gates(source: str) -> dict[str, str]:
    """Returns the default of each feature gate that the Go source of a sidecar declares."""
    names = dict(re.findall(r'(\w+)(?: +featuregate\.Feature)? += "(\w+)"', source))
    defaults = dict(re.findall(r"(\w+):\s*\{[^}]*?Default:\s*(true|false)", source))
    if names.keys() != defaults.keys():
        raise Failure(f"cannot read these feature gates: {sorted(names.keys() ^ defaults.keys())}")
    return {names[constant]: default for constant, default in defaults.items()}


def parse_table(table: str, letter: str, version: Version) -> dict[str, KnownFlag]:
    """Returns the flags and feature gates that flags.txt lists for one version of one upstream sidecar."""
    known = {}
    for row in table.splitlines():
        if row.startswith("#"):
            continue
        names, kind, sidecars, default, _, agent = row.split()
        for entry in sidecars.split(","):
            first, _, end = entry[1:].partition("-")
            if entry[0] == letter and parse_version(first) <= version and (not end or version < parse_version(end)):
                flag = KnownFlag(None if default == "-" else default, agent not in "-*")
                known |= {name if kind == "gate" else f"--{name}": flag for name in names.split("|")}
    return known
