"""gRPC clients dial a plugin, its registration socket and a plain tonic server in every way."""

import pytest

from harness.processes import accepts, agent, cargo, running, serve, wait_for
from local import clients
from local.authority import observe

INFO = "/csi.v1.Identity/GetPluginInfo"
DIALLING = """\
## gRPC clients

Many clients send the socket's path in the HTTP/2 header `:authority`. The kubelet does so when it registers a driver. A plain
server built with tonic, the Rust gRPC library, rejects such requests. **csi-identity accepts every value below.** Each client makes 1,000 calls to the CSI socket and
1,000 calls to the registration socket.
"""
HEADER = ["client", "`:authority`", "plain tonic"]
WAYS = [
    pytest.param(client, way, id=f"{client.name}-{way}", marks=pytest.mark.needs(client.needs))
    for client in clients.ALL.values()
    for way in client.ways
]


@pytest.fixture(scope="module")
def stock():
    return cargo("stock-tonic", "stock-tonic")


@pytest.mark.parametrize(("client", "way"), WAYS, indirect=["client"])
def test_dial(client, way, ours, stock, folder, page):
    plugin, registration, plain = (folder / f"{name}.sock" for name in ("csi", "disk.example.org-reg", "plain"))
    authority = observe([*client.command, way])
    with serve(ours, plugin), agent(ours, plugin, folder), running(stock, plain):
        wait_for("the servers start", lambda: all(map(accepts, (plugin, registration, plain))))
        for path, method in ((plugin, INFO), (registration, "/pluginregistration.Registration/GetInfo")):
            _, answered, code, text = client.call(way, path, method, 1000)
            assert answered == 1000, f"{method}: {code} {text}"
            assert b"disk.example.org" in bytes.fromhex(text)
        version, _, code, text = client.call(way, plain, INFO)
    assert (code != 0) == ("/" in authority or "%" in authority), f"plain tonic answers {authority} with {code} {text}"
    answer = "**rejects**" if code else "accepts"
    page.add(DIALLING, HEADER, [f"{client.name} {version}", f"`{authority}`", answer])
