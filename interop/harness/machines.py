"""More nodes for the cluster. Each has its own mounts, processes, containerd and kubelet, and shares the network."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

from harness import cluster, host
from harness.cluster import ADDRESS, DATA, KUBELET, LOGS, WORK, kubectl, shell
from harness.processes import accepts, wait_for

# Process 1 of a node. Copies of the first node's mounts would keep its volumes in use.
BOOT = """\
umount --lazy {kubelet} {data}
mount --bind {folder}/kubelet {kubelet}
mount --bind {folder}/disk {data}
mount --bind {logs} /var/log
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs {folder}/containerd-state
mount --make-rshared /
containerd --config {folder}/containerd.toml &
wait
"""
# Small, so that the node can be full while the first one is not
DISK_SIZE = "512M"


class Machine:
    """One of `cluster.MORE_NODES`. Its files stay while it is switched off."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.folder = WORK / "nodes" / name
        self.processes: list[subprocess.Popen[str]] = []

    def install(self, images: list[str]) -> None:
        """Joins the cluster, with images that the first node has."""
        # Those of a cluster that was stopped
        self.processes.clear()
        for name in ("kubelet", "disk", "containerd-state"):
            (self.folder / name).mkdir(parents=True)
        (LOGS / self.name).mkdir(exist_ok=True)
        shell(f"mount -t tmpfs -o size={DISK_SIZE} tmpfs {self.folder}/disk")
        shutil.copytree(WORK / "cni", self.folder / "cni")
        ports = f"port: {10260 + cluster.MORE_NODES.index(self.name)}\nhealthzPort: 0\n"
        for name, text in {
            "kubelet.kubeconfig": cluster.KUBECONFIG.format(address=ADDRESS, user=self.name),
            "kubelet.yaml": cluster.KUBELET_CONFIG.format(work=self.folder) + ports,
            "containerd.toml": cluster.CONTAINERD_CONFIG.format(work=self.folder),
        }.items():
            (self.folder / name).write_text(text)
        self.start_containerd()
        for image in images:
            cluster.load_image(image, self.folder)
        self.start_kubelet()

    def is_installed(self) -> bool:
        return self.folder.exists()

    def switch_on(self) -> None:
        self.start_containerd()
        self.start_kubelet()

    def run(self, *command: str | Path, log: str) -> None:
        """Starts a program that ends with the node."""
        enter = ["nsenter", f"--target={self.first_process()}", "--mount", "--pid"]
        self.processes.append(cluster.run(*enter, *command, log=f"{self.name}/{log}"))

    def cut_power(self) -> None:
        """The kernel ends all processes with the first one, and the mounts go with the last."""
        os.kill(self.first_process(), signal.SIGKILL)
        for process in self.processes:
            process.wait(60)
        self.processes.clear()
        for image in self.folder.glob("disk/*/*.img"):
            host.detach(shell(f"losetup --noheadings --output name --associated {image}").split())

    def leave(self) -> None:
        """Takes a node that is switched off out of the cluster."""
        kubectl(f"delete node {self.name}")
        # Kubernetes would do this a minute later.
        kubectl(f"delete pod --all-namespaces --field-selector=spec.nodeName={self.name} --force")

    def remove(self) -> None:
        self.cut_power()
        self.leave()
        shell(f"umount {self.folder}/disk")
        shutil.rmtree(self.folder)

    def start_containerd(self) -> None:
        script = BOOT.format(kubelet=KUBELET, data=DATA, folder=self.folder, logs=LOGS / self.name)
        unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        self.processes.append(cluster.run(*unshare, "sh", "-euc", script, log=f"{self.name}/containerd"))
        wait_for(f"containerd on {self.name}", lambda: accepts(self.folder / "containerd.sock"), 60)

    def start_kubelet(self) -> None:
        self.run(*cluster.kubelet_command(cluster.version, self.name, self.folder), log="kubelet")

    def first_process(self) -> int:
        return int(cluster.output(["pgrep", f"--parent={self.processes[0].pid}"]))


MACHINES = [Machine(name) for name in cluster.MORE_NODES]
