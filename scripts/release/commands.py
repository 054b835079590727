"""Runs the programs that the steps of scripts/release/run need."""

import subprocess
from pathlib import Path


class Failure(Exception):
    """Ends a step with a message."""


def output(*command: str | Path) -> str:
    return run(*command, stdout=subprocess.PIPE).strip()


def run(*command: str | Path, stdin: str = "", stdout: int | None = None, stderr: int | None = None) -> str:
    try:
        result = subprocess.run(command, input=stdin, stdout=stdout, stderr=stderr, text=True, check=False)
    except FileNotFoundError as error:
        raise Failure(f"{command[0]} is not installed") from error
    if result.returncode != 0:
        # The captured output may have the reason.
        print(result.stdout or "", end="")
        raise Failure(f"`{' '.join(map(str, command))}` exited with {result.returncode}")
    return result.stdout or ""
