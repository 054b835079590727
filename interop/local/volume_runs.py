"""Runs `verify --volumes` on the faulty driver."""

import json
import subprocess
from pathlib import Path
from typing import Any

QUICK = ["--volume-size=32", "--retry-for=100ms", "--inline"]

Report = dict[str, Any]


def verify(ours: Path, command: str | None, *flags: str, **options: Any) -> tuple[int, Report, dict[str, str]]:
    """Returns the exit code, the report, and what was seen by each rule that has failed."""
    where = [f"--command={command}"] if command else []
    arguments = [ours, "verify", "--volumes", "--format=json", *where, *flags]
    ended = subprocess.run(arguments, stdout=subprocess.PIPE, check=False, **options)
    report = json.loads(ended.stdout)
    failed = {rule["id"]: rule["seen"] for rule in report["rules"] if rule["result"] == "failed"}
    return ended.returncode, report, failed


def faulty(programs: Path, folder: Path, fault: str) -> str:
    (folder / "data").mkdir(exist_ok=True)
    return f"{programs}/faulty-driver --node-id=node-1 --dir={folder}/data --fault={fault}"


def results(report: Report) -> dict[str, str]:
    return {row["name"]: row["result"] for row in report["capabilities"]}


def files(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and path.name not in ("disk-id", "generation")]
