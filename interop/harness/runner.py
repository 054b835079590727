"""The flags, summary and exit codes that the scripts of the randomized tests have in common."""

import argparse
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

from harness.processes import RUN, Failure


@dataclass
class ComparisonResult:
    """The result of comparing our sidecars with the upstream sidecars for one seed."""

    seed: int
    # The lines of the report that describe the seed's setup and actions
    history: list[str] = field(default_factory=list[str])
    # The unintended differences and other errors. The seed has passed if this list is empty.
    problems: list[str] = field(default_factory=list[str])
    # The intended differences that occurred, as the titles of their rows in docs/explanation/upstream.md
    rows: set[str] = field(default_factory=set[str])


def argument_parser(
    description: str | None, *, binary: str, jobs: int, seeds: str | None = None, without_seeds: str = ""
) -> argparse.ArgumentParser:
    """Returns a parser with the flags `--seeds`, `--jobs`, `--ours` and `--no-build`.

    `binary` is the name of the binary under test. `jobs` and `seeds` are the defaults of their flags. If there are no
    default seeds, the help shows `without_seeds` instead.
    """
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument(
        "--seeds",
        type=_parse_seeds,
        default=seeds,
        help=f"run the random scenarios with these numbers, such as 3,10-20 [default: {seeds or without_seeds}]",
    )
    parser.add_argument("--jobs", type=int, default=jobs, help=f"run this many scenarios in parallel [default: {jobs}]")
    parser.add_argument(
        "--ours", type=Path, metavar="BINARY", help=f"test this {binary} binary [default: build it from this checkout]"
    )
    parser.add_argument(
        "--no-build",
        action="store_true",
        help=f"use the existing binaries in target/interop, including {binary} unless you choose another binary",
    )
    return parser


def summarize_comparison(results: Sequence[ComparisonResult], rows: Iterable[str], seconds: float) -> int:
    """Prints how many seeds had each intended difference in `rows`, and which seeds failed. Returns the exit code."""
    print("Seeds with each intended difference:")
    for row in dict.fromkeys(rows):
        print(f"{sum(row in result.rows for result in results):6} {row}")
    failed = [result.seed for result in results if result.problems]
    print(f"{len(results)} seeds in {seconds:.0f} s; failed: {', '.join(map(str, failed)) or 'none'}")
    if failed:
        print(f"The report and the logs of each failed seed are in {RUN}")
    return int(bool(failed))


def run_and_exit(main: Callable[[], int]) -> NoReturn:
    """Exits with the code that `main` returns, or with 2 if the test cannot run or is interrupted."""
    try:
        sys.exit(main())
    except (Failure, subprocess.SubprocessError, FileNotFoundError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(2)


def _parse_seeds(text: str) -> list[int]:
    """Returns the seeds of a list such as `3,10-20`, in the given order and without duplicates."""
    ranges = [part.split("-") for part in text.split(",")]
    with suppress(ValueError):
        if seeds := [seed for bounds in ranges for seed in range(int(bounds[0]), int(bounds[-1]) + 1)]:
            return list(dict.fromkeys(seeds))
    raise argparse.ArgumentTypeError(f"expected numbers or ranges such as 3,10-20, got {text!r}")
