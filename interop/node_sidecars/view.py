"""What Kubernetes and an operator can see of one sidecar."""

from dataclasses import dataclass

RUNNING, STOPPED = "running", "stopped"


@dataclass(frozen=True)
class View:
    # RUNNING, STOPPED after a signal from the kubelet, or "exited with CODE"
    state: str
    addresses: tuple[tuple[str, int], ...] = ()
    # The results of `network.get`, or None if the flags do not ask for the path or nothing listens
    healthz: str | None = None
    metrics: str | None = None
    # Whether a registration socket accepts connections. This field and the next two are only for the registrar.
    has_socket: bool = False
    # The name of the driver that the kubelet has registered
    registered: str | None = None
    # Whether the driver is registered now, but was deregistered for a while during this step
    was_interrupted: bool = False

    def __str__(self) -> str:
        parts = [self.state]
        if self.addresses:
            parts.append("listens on " + " ".join(f"[{address}]:{port}" for address, port in self.addresses))
        parts += [f"/healthz {self.healthz}"] if self.healthz else []
        parts += [f"/metrics {self.metrics}"] if self.metrics else []
        parts += ["has a socket"] if self.has_socket else []
        parts += [f"registered as {self.registered}"] if self.registered else []
        parts += ["after an interruption"] if self.was_interrupted else []
        return ", ".join(parts)


@dataclass(frozen=True)
class Wait:
    """How our registrar has waited for the driver's name, if it still lacks the name."""

    # The time since the start of the registrar or of the driver, whichever was later
    seconds: float = 0
    # Whether the registrar has logged a warning about the wait
    has_warned: bool = False
