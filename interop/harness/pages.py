"""Examples in the docs, which tests run as they stand there."""

import re
import subprocess
from pathlib import Path

from harness.processes import INTEROP

ROOT = INTEROP.parent


def blocks(page: Path, language: str, heading: str = "") -> list[str]:
    """The blocks in one language of a page, or of one of its sections."""
    text = section(page, heading) if heading else page.read_text()
    return re.findall(f"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def section(page: Path, heading: str) -> str:
    """Returns the text between a heading and the next heading."""
    return page.read_text().partition(f"# {heading}\n")[2].partition("\n##")[0]


def released_script(release: str, name: str) -> str:
    """Returns the text that a script of deploy/ had in a commit."""
    return subprocess.check_output(["git", "show", f"{release}:deploy/{name}"], cwd=ROOT, text=True)
