"""Runs our controllers or the upstream sidecars as the containers of a pod."""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from controllers.control_plane import HIGH_PRIORITY, KUBECONFIG, OURS
from harness.processes import BUILT, Argument, Process

RESTART_DELAY = 2


class Container:
    """A simulated container: a process that has its pod's host name, and is restarted whenever it exits."""

    def __init__(self, pod: str, command: Sequence[Argument], log: Path, environment: Mapping[str, str]) -> None:
        self.pod, self.log = pod, log
        # The (time, exit code) of each exit of the process, except an exit that `stop` caused. A negative code means
        # that a signal ended the process, such as -9 for SIGKILL.
        self.exits: list[tuple[float, int]] = []
        # With a lower priority than the control plane, a leader on a busy machine waits so long for the CPU that it
        # loses its Leases.
        self._command = [*HIGH_PRIORITY, "unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', pod, *command]
        self._environment = {"PATH": os.defpath, "POD_NAME": pod, **environment}
        self._lock, self._is_stopped = threading.Lock(), False
        self._process = self._start()
        threading.Thread(target=self._restart_on_exit, daemon=True).start()

    def kill(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Sends a signal to the process. If the process exits, it is restarted."""
        with self._lock:
            self._process.send_signal(number)

    def stop(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Stops the container with this signal, and does not restart it. After 30 s, SIGKILL follows."""
        with self._lock:
            self._is_stopped = True
            self._process.send_signal(number)
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(30)
        self._process.kill()
        self._process.wait()

    def _start(self) -> Process:
        with self.log.open("a") as log:
            return subprocess.Popen(self._command, stdout=log, stderr=log, env=self._environment)

    def _restart_on_exit(self) -> None:
        while True:
            code = self._process.wait()
            if self._is_stopped:
                return
            self.exits.append((time.monotonic(), code))
            time.sleep(RESTART_DELAY)
            with self._lock:
                if self._is_stopped:
                    return
                self._process = self._start()


class Pod:
    """The sidecar containers of one driver replica. Each container logs to `POD-ROLE.log` in the directory `logs`."""

    def __init__(
        self, name: str, namespace: str, socket: Path, logs: Path, kubeconfig: Path = KUBECONFIG, node: str = ""
    ) -> None:
        self.name, self.socket, self.logs, self.kubeconfig = name, socket, logs, kubeconfig
        self.environment = {"POD_NAMESPACE": namespace, "NAMESPACE": namespace} | ({"NODE_NAME": node} if node else {})
        self.containers: list[Container] = []

    def sidecar(self, role: str, *flags: str, upstream: bool = False, directory: Path = BUILT) -> Container:
        """Starts the sidecar `csi-ROLE`, such as csi-provisioner.

        By default, the container runs our binary. With `upstream`, it runs the upstream binary in `directory`.
        """
        program = (directory if upstream else OURS.parent) / f"csi-{role}"
        return self._start(role, program, f"--csi-address={self.socket}", *flags)

    def agent(self, roles: Sequence[str], *flags: str) -> Container:
        return self._start(
            "agent", OURS, "agent", f"--endpoint={self.socket}", f"--controllers={','.join(roles)}", *flags
        )

    def stop(self) -> None:
        for container in self.containers:
            container.stop()

    def _start(self, role: str, *command: Argument) -> Container:
        log = self.logs / f"{self.name}-{role}.log"
        container = Container(self.name, [*command, f"--kubeconfig={self.kubeconfig}"], log, self.environment)
        self.containers.append(container)
        return container
