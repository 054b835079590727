"""Controls the gateway, a proxy that injects faults between the controllers and the API servers.

The gateway also reports writes to Leases, from which this module tracks the leaders.
"""

import json
import subprocess
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass

from controllers.api import PORTS, Json, field
from controllers.control_plane import GATEWAY
from controllers.history import History
from harness.cluster import WORK


@dataclass
class LeaseTerm:
    """A period in which one replica holds a Lease. `replica` is empty for a period in which nobody holds it."""

    replica: str
    began: float


class Gateway:
    def __init__(self, replicas: Sequence[str], servers: Sequence[int], history: History) -> None:
        self._history = history
        self._servers, self._keeps_connections = list(servers), False
        # Maps each replica's name to the faults to inject into its API requests, such as `{"Delay": 4}`. The Go struct
        # `faults` in programs/go/gateway defines the possible settings.
        self._faults: dict[str, Json] = {replica: {} for replica in replicas}
        # Maps each controller, such as "attacher", to the successive holders of its Lease.
        self.terms: dict[str, list[LeaseTerm]] = {}
        self._versions: dict[str, int] = {}
        # Maps each `holderIdentity` of a Lease to the name of the replica that uses this identity.
        self._replicas = {"": ""}
        command = [GATEWAY, "serve", WORK / "apiserver.crt", WORK / "apiserver.key", *replicas]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert process.stdin and process.stdout
        self._input, self._output = process.stdin, process.stdout
        self._send()
        self.ports: dict[str, int] = json.loads(self._output.readline())
        threading.Thread(target=self._read, daemon=True).start()

    def set_faults(self, replica: str, faults: Json) -> None:
        self._faults[replica] = faults
        self._send()

    def use_servers(self, ports: Sequence[int], *, keeps_connections: bool = False) -> None:
        """Routes new connections to the API servers on `ports`.

        With `keeps_connections`, existing connections to the other API server stay open.
        """
        if (list(ports), keeps_connections) != (self._servers, self._keeps_connections):
            self._servers, self._keeps_connections = list(ports), keeps_connections
            self._send()

    def leader(self, role: str) -> str:
        terms = self.terms.get(role)
        return terms[-1].replica if terms else ""

    def _send(self) -> None:
        servers = [f"127.0.0.1:{port}" for port in self._servers]
        settings = {"Servers": servers, "KeepsConnections": self._keeps_connections, "Clients": self._faults}
        print(json.dumps(settings), file=self._input, flush=True)

    def _read(self) -> None:
        for record in map(json.loads, self._output):
            if "lease" in record:
                self._see_lease(record["client"], record["lease"])
            elif "/events" not in record["path"] and "/leases" not in record["path"]:
                server = record["server"] and f"from server {PORTS.index(int(record['server'].split(':')[1])) + 1}"
                result = " ".join(filter(None, [str(record["status"] or "no response"), server, record["fault"]]))
                self._history.note(f"request {record['client']}: {record['method']} {record['path']}: {result}")

    def _see_lease(self, writer: str, lease: Json) -> None:
        name, version = lease["metadata"]["name"], int(lease["metadata"]["resourceVersion"])
        role = name.split("-")[1] if name.startswith("external-") else "provisioner"
        # Find the replica that holds the Lease. A replica acquires a Lease by writing its own `holderIdentity`. So an
        # identity that appears for the first time must belong to `writer`, the replica that sent this update.
        holder = self._replicas.setdefault(field(lease, "spec", "holderIdentity") or "", writer)
        if version > self._versions.get(role, 0):
            self._versions[role] = version
            if holder != self.leader(role):
                self.terms.setdefault(role, []).append(LeaseTerm(holder, time.monotonic()))
                self._history.note(f"lease   {role}: {holder or 'free'}", is_general=True)
