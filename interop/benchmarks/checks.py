"""The memory of an agent that runs checks, and the time of a probe while other clients hold the health port.

The first probe starts when the last other client has connected. The agent closes all but 256 of those connections.
"""

import http.client
import json
import resource
import socket
import ssl
import tempfile
import threading
import time
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

from harness.pages import ROOT
from harness.processes import Failure, agent, resident_bytes_of, serve, wait_for

CERTIFICATES = ROOT / "crates/csi-identity/tests/certificates"
REST_SECONDS = 20
CONNECTIONS, PROBES = 5000, 100
ANONYMOUS_LIMIT_MB = 2
# A quarter of the kubelet's default timeout
PROBE_LIMIT_MS = 250
# What the other clients send once they are connected
CROWDS = {"connected but send nothing": b"", "idle after one request": b"GET /none HTTP/1.1\r\nhost: node\r\n\r\n"}
PAGE = """\
## Checks and the health port

`interop/bench --checks` measures the statically linked agent, with no comparison. The agent runs one readiness check, which
connects to two addresses every 100 ms.

| | measured | limit |
| --- | --- | --- |
{rows}
Memory is measured after {rest} s. Each probe opens a new connection to `/healthz`, as the kubelet does.
If the port is crowded, the agent gives an older connection 100 ms before it closes that connection for a new one.
The kubelet's default timeout is 1 s.
"""


class Row(NamedTuple):
    what: str
    value: float
    limit: int | None
    unit: str

    def __str__(self) -> str:
        limit = f"{self.limit} {self.unit}" if self.limit else "none"
        return f"| {self.what} | {self.value:.1f} {self.unit} | {limit} |\n"


class Array(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


def measure(ours: Path) -> str:
    """Returns a section for docs/reference/benchmarks.md."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    rows: list[Row] = []
    with array(None) as plain, healthy_agent(ours, {"tcp": f"127.0.0.1:{plain}"}) as (pid, port):
        rows += memory_at_rest("memory with TCP checks", pid, port)
        for name, request in CROWDS.items():
            what = f"slowest of {PROBES} probes while {CONNECTIONS:,} other clients are {name}"
            rows.append(Row(what, slowest_probe(port, request), PROBE_LIMIT_MS, "ms"))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(CERTIFICATES / "server.crt", CERTIFICATES / "server.key")
    with array(tls) as secure:
        trust = {"ca_file": str(CERTIFICATES / "ca.crt"), "server_name": "array.example.org"}
        with healthy_agent(ours, {"http": {"url": f"https://127.0.0.1:{secure}/", **trust}}) as (pid, port):
            rows[2:2] = memory_at_rest("memory with HTTPS checks", pid, port)
    table = "".join(map(str, rows))
    if any(row.limit and row.value > row.limit for row in rows):
        raise Failure(f"a figure is above its limit:\n{table}")
    return PAGE.format(rows=table, rest=REST_SECONDS)


@contextmanager
def array(tls: ssl.SSLContext | None) -> Generator[int]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Array) as server:
        # A check closes the connection to one address when the other has responded.
        server.handle_error = lambda request, client_address: None
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


@contextmanager
def healthy_agent(ours: Path, target: object) -> Generator[tuple[int, int]]:
    """Yields its process ID and its port."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder:
        plugin, config = f"{folder}/csi.sock", Path(folder, "config.json")
        config.write_text(json.dumps({"checks": [{"name": "array", "any_of": [target] * 2, "interval": "100ms"}]}))
        flags = [f"--http-endpoint=127.0.0.1:{port}", f"--config={config}"]
        with serve(ours, plugin), agent(ours, plugin, folder, *flags) as process:
            wait_for("the check passes", lambda: passes(port, "/readyz"))
            yield process.pid, port


def memory_at_rest(title: str, pid: int, port: int) -> list[Row]:
    for _ in range(REST_SECONDS):
        time.sleep(1)
        if not passes(port, "/readyz"):
            raise Failure("the agent is no longer ready")
    limits = {"VmRSS": None, "RssAnon": ANONYMOUS_LIMIT_MB}
    return [Row(f"{title}, `{field}`", resident_bytes_of(pid, field) / 1e6, limits[field], "MB") for field in limits]


def slowest_probe(port: int, request: bytes) -> float:
    """In milliseconds."""
    with ExitStack() as stack:
        for _ in range(CONNECTIONS):
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port), 10))
            with suppress(ConnectionError):
                client.sendall(request)
        slowest = 0.0
        for _ in range(PROBES):
            start = time.monotonic()
            if not passes(port, "/healthz"):
                raise Failure("a probe has failed")
            slowest = max(slowest, time.monotonic() - start)
        return slowest * 1000


def passes(port: int, path: str) -> bool:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as connection, suppress(ConnectionError):
        connection.request("GET", path)
        return connection.getresponse().status == 200
    return False
