"""The comparisons find each kind of difference, and never take a failed lookup for good news."""

import json
import random
import shutil
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness.processes import Failure
from upstream import flags, protos
from upstream.facts import CSI_PROTO
from upstream.releases import kubernetes_releases, newer_releases

MODULE = "example.org/sidecar"


@pytest.fixture
def modules(monkeypatch, tmp_path):
    """The only version or the HTTP error of each module at a Go proxy on loopback."""
    responses = {}

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self):
            module, _, file = self.path[1:].partition("/@")
            version = responses.get(module, 404)
            self.send_response(version if isinstance(version, int) else 200)
            self.end_headers()
            bodies = {"v/list": version, f"v/{version}.mod": f"module {module}"}
            self.wfile.write(str(bodies.get(file, json.dumps({"Version": version}))).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        monkeypatch.setenv("GOPROXY", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("GOSUMDB", "off")
        # This proxy has no toolchain.
        monkeypatch.setenv("GOTOOLCHAIN", "local")
        monkeypatch.setenv("GOMODCACHE", str(tmp_path))
        yield responses
        server.shutdown()


@pytest.mark.skipif(not shutil.which("go"), reason="needs Go")
def test_new_releases_are_found_and_a_refused_lookup_fails(modules):
    def news(*known):
        return [finding.split()[0] for finding in newer_releases(f"{MODULE}/v2", known)]

    modules[f"{MODULE}/v2"] = "v2.10.1"
    assert news(2, 10, 1) == news(2, 10) == []
    assert news(2, 10, 0) == news(2, 9) == ["v2.10.1"]
    modules |= {f"{MODULE}/v3": "v3.0.0", f"{MODULE}/v4": "v4.0.0-rc.1"}
    assert news(2, 10) == ["v3.0.0"]
    for major, code in [(3, 403), (3, 500), (2, 404)]:
        modules[f"{MODULE}/v{major}"] = code
        with pytest.raises(Failure, match=f"cannot look up {MODULE}/v{major}"):
            news(2, 10)


def test_missing_and_removed_flags_and_other_defaults_are_found():
    table = "same time P 1m - =\nold int P-2.0 1 - =\nours int p 1 - =\ngone int A,P1.5 1 - =\nOn gate P true - ="
    upstream = {"--same": "1m", "--old": "1", "On": "false", "New": "false"}
    assert list(flags.compare(upstream, flags.parse_table(table, "P", (2, 0, 0)))) == [
        "upstream lacks the flag --gone; end its range of versions in flags.txt",
        "flags.txt lacks the flag --old",
        "flags.txt lacks the feature gate New",
        "the feature gate On has the default 'false', and 'true' in flags.txt",
    ]


def test_random_flags_and_gates_are_parsed():
    pick = random.Random(1)
    for _ in range(100):
        names = sorted({"x" + "".join(pick.choices("ab_1", k=5)) for _ in range(5)})
        defaults = {name: pick.choice(["", "-1", "10s", '"/a/b"']) for name in names}
        layout = pick.choice(["  -{} int\n    \tlike --other{}\n", "      --{} int   a (b){}\n", "  -v, --{}  a{}\n"])
        text = "".join(layout.format(name, value and f" (default {value})") for name, value in defaults.items())
        assert flags.parse_help(text) == {f"--{name}": value.strip('"') for name, value in defaults.items()}
        gates = {name: pick.choice(["true", "false"]) for name in names}
        source = "".join(
            f'G{name} featuregate.Feature = "{name}"\nG{name}: {{Default: {on}}},\n' for name, on in gates.items()
        )
        assert flags.parse_gates(source) == gates


@pytest.mark.parametrize(
    ("old", "new", "finding"),
    [
        ("vendor_version = 2", "vendor_version = 9", "expected field 2 TYPE_STRING, got field 9"),
        ("string vendor_version", "bytes vendor_version", "got field 2 TYPE_BYTES"),
        ("(csi_secret) = true", "(csi_secret) = false", "secret, got"),
        ("  rpc Probe(", "  // rpc Probe(", "csi.v1.Identity/Probe: expected rpc"),
        ("ONLINE = 1", "ONLINE = 7", "expected the value 1, got the value 7"),
    ],
)
def test_a_change_of_the_protocol_is_found(tmp_path, old, new, finding):
    changed = tmp_path / "csi.proto"
    changed.write_text(CSI_PROTO.read_text().replace(old, new, 1))
    [found] = protos.compare(CSI_PROTO, changed)
    assert finding in found


def test_a_new_library_reveals_a_kubernetes_release_that_the_proxy_lacks(modules):
    modules.update({"k8s.io/kubernetes": "v1.97.3", "k8s.io/kubelet": "v0.98.0"})
    assert list(kubernetes_releases((1, 97))) == ["k8s.io/kubelet v0.98.0 is released, and we know Kubernetes v1.97"]
    assert not list(kubernetes_releases((1, 98)))
