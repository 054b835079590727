"""Runs the commands that docs/guides/loop-disks.md and the driver's error messages give to an administrator."""

import re
import subprocess
from pathlib import Path

from disks.host import Host
from harness.pages import ROOT, blocks
from harness.processes import Failure

PAGE = ROOT / "docs/guides/loop-disks.md"


def run_section(heading: str, index: int = 0, *, ignores_pods: bool = False, **variables: Path) -> None:
    """Runs a block of a section, in a shell that goes on after a failure, as a user's does.

    With `ignores_pods`, the administrator leaves out the block's check for images that are in use.
    """
    script = blocks(PAGE, "bash", heading)[index]
    if ignores_pods:
        script = re.sub(".*a pod uses.*", "", script)
    command = ["env", "LC_ALL=C", *(f"{name}={value}" for name, value in variables.items()), "bash", "-c", script]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    if ended.returncode:
        raise Failure(f"{heading}: {ended.stdout}{ended.stderr}")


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
