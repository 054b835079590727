"""Starts the driver like a container: with its own root file system, and the chart's mounts and arguments."""

import hashlib
import json
import os
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from disks import linux
from harness import conda
from harness.processes import BUILT

HELM = "4.2.0"
NODE = "node-1"
# The test removes these flags from the driver's arguments, because they need an API server.
CLUSTER_OPTIONS = ("--controllers", "--publish-identity", "--gate-on-readiness", "--startup-taint")
PROPAGATION = {"Bidirectional": "rshared", "HostToContainer": "rslave", None: "rprivate"}


@dataclass(frozen=True)
class Version:
    """A binary of csi-driver-loop and the chart that belongs to it."""

    binary: Path
    chart: Path

    @staticmethod
    def under_test() -> Version:
        return Version(Path(os.environ["LOOP_DRIVER"]), Path(os.environ["LOOP_CHART"]))

    @staticmethod
    def released(commit: str) -> Version:
        """Returns the paths of a release's binary and chart, which `harness.build.releases` builds."""
        return Version(BUILT / commit / "csi-driver-loop", BUILT / commit / "deploy/charts/csi-driver-loop")


def find_helm() -> str:
    """Returns the path of `helm`, and installs it if this machine has none."""
    return shutil.which("helm") or str(conda.install("kubernetes-helm", HELM) / "helm")


def start(version: Version, values: str, log: Path, wrapper: Sequence[str] = ()) -> subprocess.Popen[bytes]:
    """Starts the driver in a new process group, and returns its process. `values` has the format of `helm --set`."""
    pod = _pod(version.chart, values)
    [container] = pod["containers"]
    sources = {volume["name"]: volume["hostPath"] for volume in pod["volumes"]}
    # Build the container's root file system from a tmpfs and bind mounts of the host's directories, because the test
    # has no container image.
    lines = ["mount --mkdir -t tmpfs tmpfs /run/container", "cd /run/container", "mkdir usr etc proc sys old"]
    lines += [f"mount --bind /{name} {name}" for name in ("usr", "etc", "proc", "sys")]
    lines += ["ln -s usr/bin usr/sbin usr/lib usr/lib64 .", ": >driver"]
    lines.append(f"mount --bind {shlex.quote(str(version.binary))} driver")
    for mount in sorted(container["volumeMounts"], key=lambda mount: mount["mountPath"].count("/")):
        source, target = sources[mount["name"]], "." + mount["mountPath"]
        if source.get("type") == "DirectoryOrCreate":
            lines.append(f"mkdir -p {source['path']}")
        propagation = PROPAGATION[mount.get("mountPropagation")]
        lines.append(f"mount --mkdir --rbind --make-{propagation} {source['path']} {target}")
        if mount.get("readOnly"):
            lines.append(f"mount -o remount,bind,ro {target}")
    lines += ["pivot_root . old", "mount --make-rprivate /old", "umount --lazy /old"]
    if container["securityContext"].get("readOnlyRootFilesystem"):
        lines.append("mount -o remount,bind,ro /")
    arguments = [
        argument.replace("$(NODE_NAME)", NODE)
        for argument in container["args"]
        if not argument.startswith(CLUSTER_OPTIONS)
    ]
    lines.append("exec " + shlex.join([*wrapper, "/driver", *arguments]))
    command = ["unshare", "--mount", "--propagation=unchanged", "sh", "-ec", "\n".join(lines)]
    environment = {"PATH": "/usr/sbin:/usr/bin", "NODE_NAME": NODE}
    environment |= {variable["name"]: variable["value"] for variable in container["env"] if "value" in variable}
    with log.open("a") as output:
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment, start_new_session=True
        )


@cache
def _pod(chart: Path, values: str) -> dict[str, Any]:
    """Returns the pod spec of the chart's DaemonSet. The result is cached on disk for each chart and `values`."""
    digest = hashlib.sha256(values.encode())
    for path in sorted(chart.rglob("*")):
        digest.update(path.read_bytes() if path.is_file() else b"")
    file = BUILT / "rendered-pods" / f"{digest.hexdigest()}.json"
    if not file.exists():
        # Import yaml only on a cache miss, because the import takes longer than starting the driver.
        import yaml

        text = linux.run(os.environ["HELM"], "template", "loop", chart, "--kube-version=1.34.0", "--set", values)
        [daemon_set] = [part for part in text.split("\n---\n") if "\nkind: DaemonSet\n" in part]
        file.parent.mkdir(exist_ok=True)
        temporary = file.with_suffix(f".{os.urandom(8).hex()}")
        temporary.write_text(json.dumps(yaml.safe_load(daemon_set)["spec"]["template"]["spec"]))
        temporary.replace(file)
    return json.loads(file.read_text())
