"""Measure csi-identity next to node-driver-registrar and livenessprobe, and a plain tonic server, in four minutes.

The registration socket is polled every millisecond. The time to report a killed driver is one request; when the kubelet
restarts a container also depends on the period and threshold of its probe.

Nothing else should keep the machine busy. Exit code: 0 measured, 2 a program is missing or cannot be built.

The command needs Rust's musl target, `musl-gcc`, Go and Python.
"""

import argparse
import http.client
import json
import os
import platform
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks import checks, manifests
from harness import node_sidecars
from harness.node_sidecars import LIVENESSPROBE, REGISTRAR
from harness.processes import Failure, Process, accepts, agent, cargo, running, serve, wait_for, write_section

ROUNDS = 5
# How long the sidecars wait for a plugin varies more than the rest.
STARTS = 20
REST_SECONDS = 10
LOAD_SECONDS = 2
PAGE = """\
## Registration and health

`interop/bench` compares the statically linked `csi-identity agent` with the upstream sidecars
{registrar} and {livenessprobe}.
Both sidecars are built from source with the dependencies that they pin, statically linked, and run with their default settings.
Their memory is the sum of both processes, and livenessprobe serves `/healthz`.

| | upstream sidecars | csi-identity |
| --- | --- | --- |
{agent}
Idle memory is measured after {rest} s with one `/healthz` request per second. Both sides open a new connection to the driver
for each Probe, but concurrent requests to the agent share one Probe. If the driver is down, the sidecars try to connect about once a second.
livenessprobe then responds only after its `--probe-timeout` of 3 s, and node-driver-registrar exits if it cannot connect within 30 s of its startup.

No kubelet takes part, so the startup times end when the registration socket accepts a connection. If a kubelet refuses the driver,
node-driver-registrar exits and waits for a container restart, while the agent retries. That delay is not measured.

The `csi-identity` binary is {size:.1f} MB. GetPluginInfo takes {latencies[1]:.1f} µs on `csi-identity serve`, and {latencies[0]:.1f} µs on a
plain tonic server with Cargo's default release settings.

The two sides take turns. The startup times are medians of {starts} rounds, and the other figures are medians of {rounds} rounds.
The machine ({machine}) had a load average of {load:.1f} before the run.
"""

# Starts the sidecars or the agent, given the plugin's socket, the folder of the registry and the address for /healthz
Start = Callable[[str, str, str], list[AbstractContextManager[Process]]]


class Life(NamedTuple):
    """What is measured during the life of one plugin."""

    rest_mb: float
    rest_anonymous_mb: float
    loaded_mb: float
    loaded_anonymous_mb: float
    rate_of_1: float
    rate_of_16: float
    death_ms: float


class Node(ExitStack):
    """A folder in which a plugin and its sidecars can be started."""

    def __init__(self, ours: Path, start: Start) -> None:
        super().__init__()
        self.ours, self.start = ours, start
        self.folder = self.enter_context(tempfile.TemporaryDirectory())
        self.socket, self.address = f"{self.folder}/csi.sock", free_address()

    def start_plugin(self) -> None:
        self.plugin = self.enter_context(serve(self.ours, self.socket))
        wait_for("the plugin starts", lambda: accepts(self.socket))

    def start_sidecars(self) -> None:
        self.sidecars = [self.enter_context(it) for it in self.start(self.socket, self.folder, self.address)]

    def wait_for_registration(self) -> None:
        wait_for("the registration socket appears", lambda: accepts(f"{self.folder}/disk.example.org-reg.sock"))

    def is_healthy(self) -> bool:
        connection = http.client.HTTPConnection(self.address, timeout=10)
        try:
            connection.request("GET", "/healthz")
            return connection.getresponse().status == 200
        except ConnectionError:
            return False
        finally:
            connection.close()

    def rate(self, load: Path, connections: int, seconds: float) -> float:
        """Answers of /healthz a second."""
        command = [load, self.address, str(connections), str(seconds)]
        return float(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    def megabytes(self, field: str = "VmRSS") -> float:
        total = 0
        for process in self.sidecars:
            found = re.search(rf"^{field}:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text(), re.MULTILINE)
            if not found:
                raise Failure(f"cannot measure the memory of {process.args}: it has ended")
            total += int(found[1]) * 1024
        return total / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--write", action="store_true", help="write the section of docs/reference/benchmarks.md")
    subject = parser.add_mutually_exclusive_group()
    subject.add_argument("--checks", action="store_true", help="measure checks and a crowded health port instead")
    subject.add_argument("--manifests", action="store_true", help="measure large manifests instead; needs GNU time")
    parser.add_argument("--ours", type=Path, metavar="BINARY", help="csi-identity to measure, instead of building it")
    options = parser.parse_args()
    try:
        musl = f"{platform.machine()}-unknown-linux-musl"
        ours = options.ours or cargo("csi-identity-cli", "csi-identity", "dist", target=musl)
        chosen = checks.measure if options.checks else manifests.measure if options.manifests else measure
        section = chosen(ours.resolve())
    except (OSError, Failure, subprocess.SubprocessError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    print(section)
    if options.write:
        write_section("benchmarks.md", section)


def measure(ours: Path) -> str:
    stock = cargo("stock-tonic", "stock-tonic", "stock")
    load, upstream = stock.with_name("load"), node_sidecars.build()
    load_average = os.getloadavg()[0]

    def start_upstream(plugin: str, registry: str, address: str) -> list[AbstractContextManager[Process]]:
        paths = [f"--kubelet-registration-path={plugin}", f"--plugin-registration-path={registry}"]
        return [
            running(upstream / REGISTRAR, f"--csi-address={plugin}", *paths),
            running(upstream / LIVENESSPROBE, f"--csi-address={plugin}", f"--http-endpoint={address}"),
        ]

    def start_agent(plugin: str, registry: str, address: str) -> list[AbstractContextManager[Process]]:
        return [agent(ours, plugin, registry, "--http-endpoint", address)]

    return PAGE.format(
        agent=lines(compare(ours, load, [start_upstream, start_agent])),
        registrar=node_sidecars.version(REGISTRAR),
        livenessprobe=node_sidecars.version(LIVENESSPROBE),
        rest=REST_SECONDS,
        size=ours.stat().st_size / 1e6,
        latencies=[seconds * 1e6 for seconds in latencies(ours, stock)],
        machine=f"{os.cpu_count()} cores, Linux {platform.release().split('-')[0]}",
        load=load_average,
        rounds=ROUNDS,
        starts=STARTS,
    )


def compare(ours: Path, load: Path, sides: Sequence[Start]) -> list[list[str]]:
    """Returns the rows of the table. The last side is the agent."""
    rounds = [[live(ours, start, load) for start in sides] for _ in range(ROUNDS)]
    lives = [Life(*map(median, zip(*side))) for side in zip(*rounds)]
    early = [[register_early_plugin(ours, start) for start in sides] for _ in range(STARTS)]
    # The sidecars look for the plugin once a second, so it comes at another moment in each round.
    late = [[register_late_plugin(ours, start, 0.2 + turn / STARTS) for start in sides] for turn in range(STARTS)]
    with healthy_node(ours, sides[-1]) as node:
        requests, deadline = 0.0, time.monotonic() + 300
        while requests < 1_000_000 and time.monotonic() < deadline:
            requests += node.rate(load, 16, LOAD_SECONDS) * LOAD_SECONDS
        flooded = node.megabytes(), node.megabytes("RssAnon")

    def medians(rounds: list[list[float]]) -> list[str]:
        return [f"{median(side):,.0f} ms" for side in zip(*rounds)]

    unmeasured = ["not measured"] * (len(sides) - 1)
    after_load = f"memory after {2 * LOAD_SECONDS} s of full load"
    after_flood = f"memory after {min(int(requests), 1_000_000):,} requests"
    return [
        ["idle memory, `VmRSS`", *(f"{it.rest_mb:.1f} MB" for it in lives)],
        ["idle memory, `RssAnon`", *(f"{it.rest_anonymous_mb:.1f} MB" for it in lives)],
        [f"{after_load}, `VmRSS`", *(f"{it.loaded_mb:.1f} MB" for it in lives)],
        [f"{after_load}, `RssAnon`", *(f"{it.loaded_anonymous_mb:.1f} MB" for it in lives)],
        [f"{after_flood}, `VmRSS`", *unmeasured, f"{flooded[0]:.1f} MB"],
        [f"{after_flood}, `RssAnon`", *unmeasured, f"{flooded[1]:.1f} MB"],
        ["time from startup until the registration socket is ready", *medians(early)],
        ["time from the driver's startup until that socket is ready, if the agent or sidecars already run", *medians(late)],
        ["`/healthz` requests per second, 1 connection", *(f"{it.rate_of_1:,.0f}" for it in lives)],
        ["`/healthz` requests per second, 16 connections", *(f"{it.rate_of_16:,.0f}" for it in lives)],
        ["time until `/healthz` reports a killed driver", *(f"{it.death_ms:,.0f} ms" for it in lives)],
    ]


@contextmanager
def healthy_node(ours: Path, start: Start) -> Generator[Node]:
    with Node(ours, start) as node:
        node.start_plugin()
        node.start_sidecars()
        node.wait_for_registration()
        wait_for("the plugin is healthy", node.is_healthy)
        yield node


def live(ours: Path, start: Start, load: Path) -> Life:
    with healthy_node(ours, start) as node:
        for _ in range(REST_SECONDS):
            wait_for("the plugin is healthy", node.is_healthy)
            time.sleep(1)
        rest = node.megabytes(), node.megabytes("RssAnon")
        rates = node.rate(load, 1, LOAD_SECONDS), node.rate(load, 16, LOAD_SECONDS)
        loaded = node.megabytes(), node.megabytes("RssAnon")
        node.plugin.kill()
        killed = time.monotonic()
        wait_for("the plugin is not healthy", lambda: not node.is_healthy())
        return Life(*rest, *loaded, *rates, milliseconds_since(killed))


def register_early_plugin(ours: Path, start: Start) -> float:
    with Node(ours, start) as node:
        node.start_plugin()
        started = time.monotonic()
        node.start_sidecars()
        node.wait_for_registration()
        return milliseconds_since(started)


def register_late_plugin(ours: Path, start: Start, seconds: float) -> float:
    with Node(ours, start) as node:
        node.start_sidecars()
        time.sleep(seconds)
        node.start_plugin()
        appeared = time.monotonic()
        node.wait_for_registration()
        return milliseconds_since(appeared)


def latencies(ours: Path, stock: Path) -> list[float]:
    """The median latency of GetPluginInfo on a tonic server and on ours, in seconds."""
    with tempfile.TemporaryDirectory() as folder:
        sockets = [f"{folder}/stock.sock", f"{folder}/ours.sock"]
        with running(stock, sockets[0]), serve(ours, sockets[1]):
            wait_for("the servers start", lambda: all(map(accepts, sockets)))
            rounds = [[latency(ours, path) for path in sockets] for _ in range(ROUNDS)]
    return [median(side) for side in zip(*rounds)]


def latency(ours: Path, path: str) -> float:
    command = [ours, "bench", "--endpoint", path, "--rpc", "info", "--duration", "2s", "-o", "json"]
    return json.loads(subprocess.run(command, capture_output=True, check=True).stdout)["total"]["p50_seconds"]


def milliseconds_since(moment: float) -> float:
    return (time.monotonic() - moment) * 1e3


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return "{}:{}".format(*server.getsockname())


def lines(rows: list[list[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)
