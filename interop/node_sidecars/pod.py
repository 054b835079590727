"""Runs one side of the comparison: a driver, both sidecars and a kubelet, in their own network."""

import json
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from threading import Timer

from google.protobuf import json_format, message_factory

from harness.node_sidecars import LIVENESSPROBE, REGISTRAR
from harness.processes import Process, accepts
from local.protos import service
from node_sidecars import network
from node_sidecars.driver import SERVICES, DriverProcess, called_methods
from node_sidecars.flags import Flags
from node_sidecars.history import Action, Driver, Step, World
from node_sidecars.kubelet import Kubelet
from node_sidecars.network import Network
from node_sidecars.view import RUNNING, STOPPED, View, Wait

# The seconds for which a busy driver gets no CPU, which is half of the shortest --probe-timeout
BUSY_SECONDS = 1.5
# The seconds between SIGTERM and SIGKILL
GRACE_PERIOD = 10
KUBELET = "kubelet"


@dataclass(frozen=True)
class Setup:
    """What stays the same during a history."""

    flags: Mapping[str, Flags]
    network: Network
    kubelet_retries: bool
    # The socket of the server that starts drivers
    fork_server: Path

    @property
    def http_timeout(self) -> float:
        """The timeoutSeconds of the kubelet's probes, which is not near --probe-timeout."""
        return 8 if self.flags[LIVENESSPROBE].timeout == 6 else 6


class Pod:
    """All methods have to run in the thread that has created the pod, because only that thread is in its network.

    A sidecar that exits stays down until the next step, which stands for the kubelet's backoff.
    """

    def __init__(self, setup: Setup, binaries: Path, logs: Path, log: Callable[[str], None]) -> None:
        network.enter_new(setup.network)
        logs.mkdir()
        self.setup, self.binaries, self.logs, self.log = setup, binaries, logs, log
        # The paths of sockets have to be short.
        self.directory = Path(tempfile.mkdtemp(prefix=""))
        self.registry = self.directory / "reg"
        # The driver's socket for each client. The kubelet's socket is first, so that it listens before a registration.
        self.sockets = {client: self.directory / f"{client}.sock" for client in (KUBELET, *setup.flags)}
        self.world = World()
        self.driver: DriverProcess | None = None
        self.kubelet: Kubelet | None = None
        self.sidecars: dict[str, Process] = {}
        # The sidecars that have ended because of a signal from the kubelet
        self.stopped: set[str] = set()
        # When the registrar or the driver was last started
        self.wait_started_at = time.monotonic()
        # Where the lines of the current registrar begin in the registrar's log
        self.registrar_log_offset = 0

    def close(self) -> None:
        self.stop_kubelet()
        self.stop_sidecars(signal.SIGKILL, *self.sidecars)
        self.kill_driver()

    def apply(self, step: Step) -> None:
        """Changes the world. What the step restarts is down during the change, so that the order is always the same."""
        self.world = step.world
        if self.kubelet:
            self.kubelet.refusal, self.kubelet.deregistrations = step.world.refusal, 0
        if step.action == Action.RESTART_KUBELET or not step.world.is_kubelet_running:
            self.stop_kubelet()
        if step.action in (Action.TERMINATE_SIDECARS, Action.RESTART_SIDECARS):
            self.stop_sidecars(signal.SIGTERM, *self.sidecars)
        if step.action == Action.KILL_SIDECARS:
            self.stop_sidecars(signal.SIGKILL, *self.sidecars)
        if step.action == Action.DELETE_SOCKET:
            for socket in self.registry.glob("*.sock"):
                socket.unlink()
        # A sidecar that exits because of this step stays down, however quickly it exits.
        down = [name for name in self.setup.flags if not self.is_running(name)]
        if step.action == Action.RESTART_DRIVER:
            self.kill_driver()
        if step.world.has_registry:
            self.registry.mkdir(exist_ok=True)
        self.update_driver()
        if step.action not in (Action.TERMINATE_SIDECARS, Action.KILL_SIDECARS):
            self.start_sidecars(*down)
        if step.world.is_kubelet_running and not self.kubelet:
            retries = self.setup.kubelet_retries
            self.kubelet = Kubelet(self.registry, self.log, refusal=step.world.refusal, retries=retries)

    def observe(self) -> dict[str, View]:
        """Returns the view of each sidecar."""
        ports = network.listening_ports()
        registrar, livenessprobe = self.view(REGISTRAR, ports), self.view(LIVENESSPROBE, ports)
        registrar = replace(registrar, has_socket=any(map(accepts, self.registry.glob("*.sock"))))
        if self.kubelet and (name := self.kubelet.registered_driver()):
            registrar = replace(registrar, registered=name, was_interrupted=self.kubelet.deregistrations > 0)
        return {REGISTRAR: registrar, LIVENESSPROBE: livenessprobe}

    def called_methods(self, name: str) -> set[str]:
        return called_methods(self.sockets[name])

    def registrar_wait(self) -> Wait:
        lines = (self.logs / f"{REGISTRAR}.log").read_bytes()[self.registrar_log_offset :].splitlines()
        has_warned = any(b"WARN" in line and b"waiting for driver" in line for line in lines)
        return Wait(time.monotonic() - self.wait_started_at, has_warned)

    def view(self, name: str, ports: Mapping[str, int]) -> View:
        process, flags = self.sidecars[name], self.setup.flags[name]
        addresses = network.listening_addresses(process.pid, ports)

        def get(wanted_port: int | None, path: str) -> str | None:
            address = next((address for address in addresses if address[1] == wanted_port), None)
            return network.get(*address, path, self.setup.http_timeout) if address else None

        with self.busy_driver() if name == LIVENESSPROBE else nullcontext():
            healthz = get(flags.health_port, "/healthz")
        metrics = get(flags.metrics_port, "/metrics")
        if name == REGISTRAR:
            # Only our registrar has metrics. A scrape of all ports must not make it call the driver.
            get(flags.health_port, "/metrics")
        if process.poll() is None:
            return View(RUNNING, tuple(addresses), healthz, metrics)
        return View(STOPPED if name in self.stopped else f"exited with {process.returncode}")

    @contextmanager
    def busy_driver(self) -> Generator[None]:
        """Pauses a busy driver at the start of the block, unless its slow Probe would then be near a timeout."""
        if not self.driver or self.world.driver != Driver.BUSY or self.world.behaviours["Probe"].delay:
            yield
            return
        self.driver.set_paused(True)
        timer = Timer(BUSY_SECONDS, self.driver.set_paused, [False])
        timer.start()
        try:
            yield
        finally:
            timer.join()

    def is_running(self, name: str) -> bool:
        return name in self.sidecars and self.sidecars[name].poll() is None

    def start_sidecars(self, *names: str) -> None:
        for name in names:
            flags = self.setup.flags[name]
            command = [self.binaries / name, f"--csi-address={flags.scheme}{self.sockets[name]}", *flags.arguments]
            with (self.logs / f"{name}.log").open("a") as log:
                if name == REGISTRAR:
                    command.append(f"--kubelet-registration-path={self.sockets[KUBELET]}")
                    command.append(f"--plugin-registration-path={self.registry}")
                    self.wait_started_at, self.registrar_log_offset = time.monotonic(), log.tell()
                self.sidecars[name] = subprocess.Popen(command, stdout=log, stderr=log, env={})
            self.stopped.discard(name)
            self.log(f"{name} starts")

    def restart(self, name: str) -> None:
        self.stop_sidecars(signal.SIGTERM, name)
        self.start_sidecars(name)

    def stop_sidecars(self, number: signal.Signals, *names: str) -> None:
        """Sends a signal and waits. A sidecar that outlasts the grace period is seen as exited with -9."""
        for name in names:
            process = self.sidecars[name]
            process.send_signal(number)
            with suppress(subprocess.TimeoutExpired):
                process.wait(GRACE_PERIOD)
                self.stopped.add(name)
            process.kill()
            process.wait()

    def stop_kubelet(self) -> None:
        if self.kubelet:
            self.kubelet.stop()
        self.kubelet = None

    def update_driver(self) -> None:
        """Brings the driver's process and its behaviour in line with the world."""
        if self.world.is_driver_dead:
            self.kill_driver()
        if self.world.driver == Driver.ABSENT:
            for socket in self.sockets.values():
                socket.unlink(missing_ok=True)
        file = self.write_behaviours()
        if not self.world.is_driver_dead:
            if not self.driver:
                self.driver = DriverProcess(self.setup.fork_server, self.sockets.values(), file)
                self.wait_started_at = time.monotonic()
            self.driver.set_paused(self.world.driver == Driver.PAUSED)

    def write_behaviours(self) -> Path:
        behaviours: dict[str, object] = {}
        for service_name, methods in SERVICES.items():
            for method in methods:
                behaviour = self.world.behaviours[method]
                response = message_factory.GetMessageClass(service(service_name).methods_by_name[method].output_type)()
                json_format.ParseDict(dict(behaviour.response), response)
                behaviours[method] = asdict(behaviour) | {"response": response.SerializeToString().hex()}
        draft = self.directory / "draft.json"
        draft.write_text(json.dumps(behaviours))
        return draft.replace(self.directory / "behaviours.json")

    def kill_driver(self) -> None:
        if self.driver:
            self.driver.kill()
        self.driver = None
