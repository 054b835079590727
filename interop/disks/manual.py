"""Runs the commands that docs/guides/loop-disks.md and the driver's error messages give to an administrator."""

import re
from pathlib import Path

from disks import linux
from disks.host import Host
from harness.pages import ROOT
from harness.processes import Failure

PAGE = (ROOT / "docs/guides/loop-disks.md").read_text()


def run_section(heading: str, **variables: Path) -> None:
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    [script] = re.findall("^```bash\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    linux.run("env", *(f"{name}={value}" for name, value in variables.items()), "bash", "-ec", script)


def confirm_as_advised(host: Host, refusal: str) -> str | None:
    """Runs the `confirm-disk` command if the driver's error message `refusal` advises it.

    The command makes the driver accept a pool's current disk. Returns that pool's name, or None if nothing was run.
    """
    advice = re.search("`csi-driver-loop confirm-disk (.*?)`", refusal)
    if not advice:
        return None
    ended = host.command("confirm-disk", advice[1], "--yes")
    if ended.returncode:
        raise Failure(f"{advice[0]} fails: {ended.stderr}")
    return advice[1]
