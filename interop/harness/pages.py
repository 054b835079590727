"""Examples in the docs, which tests run as they stand there."""

import re
from pathlib import Path

from harness.processes import INTEROP

ROOT = INTEROP.parent


def blocks(page: Path, language: str) -> list[str]:
    """The blocks of a page in one language."""
    return re.findall(f"^```{language}\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)
