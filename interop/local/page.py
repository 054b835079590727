"""Collects what the tests saw, as sections of docs/compatibility.md."""

from collections import defaultdict
from collections.abc import Sequence

from harness.processes import RUN

FILE = RUN / "compatibility.md"


class Page:
    """Sections that each have a text and a table."""

    def __init__(self) -> None:
        self.rows: dict[tuple[str, tuple[str, ...]], list[Sequence[str]]] = defaultdict(list)

    def add(self, text: str, header: Sequence[str], *rows: Sequence[str]) -> None:
        """Adds rows to the table below a text. The text starts with the heading of its section."""
        self.rows[text, tuple(header)] += rows

    def __str__(self) -> str:
        return "\n".join(f"{text}\n{table(header, *rows)}" for (text, header), rows in self.rows.items())


def table(header: Sequence[str], *rows: Sequence[str]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in (header, ["---"] * len(header), *rows))
