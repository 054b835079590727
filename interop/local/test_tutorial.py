"""The drivers of the tutorial. The first is also built with its own TLS provider and version of Kubernetes."""

import re
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness.build import NEWCOMER, tutorial_driver
from harness.processes import accepts, cargo, go, running, wait_for
from local.sanity import PACKAGE, sanity

pytestmark = pytest.mark.slow

# rustls brings aws-lc-rs, and csi-controllers ring.
NEIGHBOURS = """\
[dependencies]
k8s-openapi = { version = "0.29", features = ["v1_37"] }
rustls = "0.23"
"""
KUBECONFIG = """\
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: "https://127.0.0.1:%d", certificate-authority: server.crt}}]
users: [{name: test, user: {token: secret}}]
"""


@pytest.fixture(scope="module")
def driver():
    return tutorial_driver("images")


@pytest.fixture(scope="module")
def driver_with_neighbours():
    def add_neighbours(manifest):
        manifest = manifest.replace(
            '/csi-controllers"', '/csi-controllers", default-features = false, features = ["ring"]'
        )
        return manifest.replace("[dependencies]\n", NEIGHBOURS)

    program = tutorial_driver("neighbour", add_neighbours)
    tree = ["cargo", "tree", "--depth=0", "--format={f}", "--package=rustls"]
    features = subprocess.check_output(tree, cwd=NEWCOMER / "neighbour", text=True)
    assert {"ring", "aws_lc_rs"} <= set(features.strip().split(","))
    return program


@pytest.fixture(scope="module")
def shared_example():
    return cargo("csi-volumes", "examples/shared")


@pytest.fixture(scope="module")
def program():
    return go(PACKAGE)


def start(driver, folder, *flags):
    return running(driver, "--node-id=node-1", f"--data-dir={folder}/data", f"--endpoint={folder}/csi.sock", *flags)


@pytest.mark.needs("openssl version")
def test_controllers_connect_with_two_tls_providers(driver_with_neighbours, folder):
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            requests.append((self.path.split("?")[0], self.headers["Authorization"]))
            self.send_error(503)

    subject = "-subj /CN=test -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    make = f"openssl req -x509 -newkey ed25519 -nodes -keyout server.key -out server.crt {subject}"
    subprocess.run(make.split(), cwd=folder, check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(folder / "server.crt", folder / "server.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        (folder / "kubeconfig").write_text(KUBECONFIG % server.server_port)
        flags = ["--controllers=provisioner", f"--state-dir={folder}", f"--kubeconfig={folder}/kubeconfig"]
        with start(driver_with_neighbours, folder, *flags):
            wait_for("a request", lambda: ("/api/v1/persistentvolumeclaims", "Bearer secret") in requests)
        server.shutdown()


def test_verify_of_the_tutorial(ours, driver, folder):
    with start(driver, folder):
        wait_for("the driver starts", lambda: accepts(folder / "csi.sock"))
        subprocess.run([ours, "verify", "--one-socket", f"--endpoint={folder}/csi.sock"], check=True)


@pytest.mark.needs("go version", "test $(id -u) = 0", "mkfs.xfs -V")
def test_sanity_of_the_tutorial(program, driver, folder):
    with start(driver, folder):
        output = sanity(program, folder / "csi.sock")
    assert re.search(r"[1-9]\d Passed.* 0 Failed", output), output
    assert not list((folder / "data").iterdir())


@pytest.mark.needs("test $(id -u) = 0")
def test_example_for_shared_storage(ours, shared_example, folder):
    share = folder / "share"
    share.mkdir()
    command = f"{shared_example} --node-id=node-1 --share={share}"
    flags = ["--volumes", "--read-write-many", f"--list-command=ls {share}", f"--command={command}"]
    subprocess.run([ours, "verify", *flags], check=True)
    assert not list(share.iterdir())
