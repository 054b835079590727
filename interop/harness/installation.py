"""Installs files into a directory once, and notices if an installation is incomplete."""

import fcntl
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

# The file that marks a finished installation. The directory alone proves nothing, because the cache of the workflows
# keeps the directories below target/ and deletes their files.
MARKER = ".installed"


def install_once(directory: Path, fill: Callable[[Path], object]) -> None:
    """Replaces `directory` with the directory that `fill` creates at its argument, unless that was done before.

    The parent of that argument is a temporary directory, which `fill` can use too.
    """
    if (directory / MARKER).exists():
        return
    directory.parent.mkdir(parents=True, exist_ok=True)
    with (directory.parent / ".install.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # Another run may have been faster.
        if (directory / MARKER).exists():
            return
        with tempfile.TemporaryDirectory(dir=directory.parent, prefix=".") as work:
            new = Path(work, "new")
            fill(new)
            (new / MARKER).touch()
            if directory.exists():
                shutil.rmtree(directory)
            new.rename(directory)
