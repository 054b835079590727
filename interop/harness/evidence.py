"""Saves what explains a failure: the error, the objects and events, the state of the node, and the logs."""

import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path

from harness import cluster, loop
from harness.host import LOGS
from harness.processes import RUN, Argument

KINDS = "nodes,csinodes,csidrivers,storageclasses,csistoragecapacities,daemonsets,deployments,statefulsets,pods"
KINDS += ",persistentvolumeclaims,persistentvolumes,volumeattachments,leases"


class Evidence:
    """Made when a test begins, so that its folder has only the lines of the logs since then."""

    def __init__(self, name: str) -> None:
        self.folder = RUN / "failures" / re.sub(r"[^\w.]+", "-", name).strip("-")
        self.sizes = log_sizes()

    def save(self, error: str) -> Path:
        self.folder.mkdir(parents=True, exist_ok=True)
        with (self.folder / "error.txt").open("a") as file:
            print(error, file=file)
        if cluster.is_running():
            self.save_logs()
            get = [*cluster.KUBECTL, "get", "--all-namespaces", "--request-timeout=20s"]
            kinds = KINDS + (",volumesnapshots,volumesnapshotcontents" if loop.has_snapshots() else "")
            self.save_output("events.txt", *get, "events", "--sort-by=.metadata.creationTimestamp", "--output=wide")
            self.save_output("objects.txt", *get, kinds, "--output=wide")
            self.save_output("objects.yaml", *get, kinds, "--output=yaml")
            self.save_output(
                "node.txt", "sh", "-xc", "ps -efww; grep csi /proc/mounts; losetup; df -h /var/lib/kubelet"
            )
        return self.folder

    def save_logs(self) -> None:
        for log, size in log_sizes().items():
            first = self.sizes.get(log, 0)
            if size == first:
                continue
            copy = self.folder / "logs" / log.relative_to(LOGS)
            copy.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError), log.open("rb") as file:
                # The kubelet rotates the logs of containers.
                file.seek(first if first < size else 0)
                copy.write_bytes(file.read())

    def save_output(self, name: str, *command: Argument) -> None:
        with (self.folder / name).open("w") as file, suppress(subprocess.TimeoutExpired):
            subprocess.run(command, stdout=file, stderr=file, timeout=60, check=False)


def log_sizes() -> dict[Path, int]:
    sizes = {}
    # The kubelet deletes the logs of pods meanwhile, which os.walk ignores.
    for folder, _, names in os.walk(LOGS):
        for log in (Path(folder, name) for name in names):
            with suppress(FileNotFoundError):
                if not log.is_symlink():
                    sizes[log] = log.stat().st_size
    return sizes
