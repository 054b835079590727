"""Downloads Debian packages, and unpacks them without installing them."""

import hashlib
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from harness.installation import install_once

# What Debian's installer links to the directories of the same names in /usr
MERGED_DIRECTORIES = ["bin", "lib", "sbin"]
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


@dataclass(frozen=True)
class Apt:
    """Runs apt with extra options. Without any, apt uses the lists and installed packages of this machine."""

    options: Sequence[str] = ()

    @staticmethod
    def for_empty_system(architecture: str, state: Path, codename: str = "") -> Apt:
        """Downloads the lists of an architecture to `state`, and leaves this machine's lists as they are.

        `codename` selects another Debian release than this machine's.
        """
        (state / "lists/partial").mkdir(parents=True, exist_ok=True)
        (state / "status").touch()
        settings = {
            "APT::Architecture": architecture,
            "APT::Architectures": architecture,
            "Dir::State::lists": state / "lists",
            "Dir::State::status": state / "status",
            "Dir::Cache": state,
        }
        if codename:
            (state / "sources.list").write_text(sources_of(codename))
            settings |= {"Dir::Etc::sourcelist": state / "sources.list", "Dir::Etc::sourceparts": "-"}
        apt = Apt([f"--option={name}={value}" for name, value in settings.items()])
        # apt fails instead of waiting if another run is updating the lists.
        run("flock", state, "apt-get", *apt.options, "update", "-qq")
        return apt

    def search(self, pattern: str) -> list[str]:
        """Returns the names of the packages that match a regular expression."""
        found = run("apt-cache", *self.options, "search", "--names-only", pattern)
        return [line.split()[0] for line in found.splitlines()]

    def unpack_with_dependencies(self, parent: Path, packages: Sequence[str]) -> Path:
        """Returns a directory in `parent` with these packages, and with those they need that are not installed."""
        simulate = ["install", "--simulate", "--reinstall", "--no-install-recommends"]
        plan = run("apt-get", *self.options, *simulate, *packages)
        versions = sorted(re.findall(r"^Inst (\S+) .*?\((\S+)", plan, re.MULTILINE))
        key = hashlib.sha256(repr(versions).encode()).hexdigest()[:16]
        return self.unpack(parent / key, [name for name, _ in versions])

    def unpack(self, root: Path, packages: Sequence[str], finish: Callable[[Path], object] = id) -> Path:
        """Unpacks packages into `root` once, and removes the older directories next to it.

        `finish` can change the files before they move to `root`.
        """

        def fill(files: Path) -> None:
            print("downloading", *packages, file=sys.stderr)
            work = files.parent
            for directory in MERGED_DIRECTORIES:
                (files / "usr" / directory).mkdir(parents=True)
                (files / directory).symlink_to(f"usr/{directory}")
            run("apt-get", *self.options, "download", "-qq", *packages, cwd=work)
            extract = 'dpkg-deb --fsys-tarfile "$0" | tar --extract --keep-directory-symlink'
            for package in work.glob("*.deb"):
                run("bash", "-o", "pipefail", "-c", extract, package, cwd=files)
            finish(files)
            for old in list(root.parent.glob("[!.]*")):
                old.rename(work / old.name)

        install_once(root, fill)
        return root


def sources_of(codename: str) -> str:
    """Returns a sources.list for a Debian release and its security updates, on the mirrors that this machine uses."""
    own = run("apt-get", "indextargets", "--format=$(REPO_URI) $(CODENAME)", "Origin: Debian")
    suites = sorted(set(re.findall(r"^(\S+) [a-z]+(-security)?$", own, re.MULTILINE)))
    return "".join(f"deb [signed-by={KEYRING}] {mirror} {codename}{suffix} main\n" for mirror, suffix in suites)


def run(*command: object, cwd: Path | None = None) -> str:
    """Returns the output of a command. Exits if the command fails."""
    arguments = list(map(str, command))
    ended = subprocess.run(arguments, cwd=cwd, check=False, stdout=subprocess.PIPE, text=True)
    if ended.returncode:
        sys.exit(f"exit code {ended.returncode} from: {shlex.join(arguments)}")
    return ended.stdout
