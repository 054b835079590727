"""Chooses the flags of both sidecars. The values come from public Helm charts, and rare values get more weight."""

from dataclasses import dataclass
from random import Random
from typing import Self

REGISTRAR_PORT = 9809
DEFAULT_LIVENESS_PORT = 9808
METRICS_PORT = 8095
HOSTS = ["", "localhost", "localhost", "127.0.0.1", "[127.0.0.1]", "0.0.0.0", "[::]"]
VERBOSITIES = ["--v=0", "--v=2", "--v=2", "--v=5", "--v=5", "--v=7", "-v=3"]


@dataclass(frozen=True)
class Flags:
    """The flags of one sidecar except its paths, and what they mean."""

    arguments: tuple[str, ...]
    # The text in front of the socket's path in --csi-address
    scheme: str
    # The registrar's --timeout or livenessprobe's --probe-timeout, in seconds
    timeout: float
    health_port: int | None
    metrics_port: int | None = None

    @classmethod
    def of_registrar(cls, random: Random) -> Self:
        arguments = choose_logging(random)
        timeout = random.choice([None, None, None, 10, 30, 60])
        if timeout:
            arguments.append(f"--timeout={timeout}s")
        endpoint = f"--http-endpoint={random.choice(HOSTS)}:{REGISTRAR_PORT}"
        port = [f"--health-port={REGISTRAR_PORT}"], ["-health-port", str(REGISTRAR_PORT)]
        listening = random.choice([[], [], [endpoint], [endpoint], [endpoint], *port])
        return cls((*arguments, *listening), choose_scheme(random), timeout or 1, REGISTRAR_PORT if listening else None)

    @classmethod
    def of_livenessprobe(cls, random: Random) -> Self:
        arguments = choose_logging(random)
        timeout = random.choice([None, None, None, 3, 3, 6, 10, 20, 60, 120])
        if timeout:
            arguments.append(f"--probe-timeout={timeout}s")
        port, metrics_port = random.choice([DEFAULT_LIVENESS_PORT, 29653]), None
        if random.random() < 0.45:
            arguments.append(f"--http-endpoint={random.choice(HOSTS)}:{port}")
            metrics_port = port
        else:
            if port != DEFAULT_LIVENESS_PORT or random.random() < 0.5:
                arguments.append(f"--health-port={port}")
            if random.random() < 0.25:
                arguments.append(f"--metrics-address={random.choice(HOSTS)}:{METRICS_PORT}")
                metrics_port = METRICS_PORT
        return cls(tuple(arguments), choose_scheme(random), timeout or 3, port, metrics_port)


def choose_logging(random: Random) -> list[str]:
    verbosity = [random.choice(VERBOSITIES)] if random.random() < 0.8 else []
    return verbosity + random.choice([[], [], [], ["--logging-format=json"], ["--logging-format=text"]])


def choose_scheme(random: Random) -> str:
    return random.choice(["", "", "", "unix://"])
