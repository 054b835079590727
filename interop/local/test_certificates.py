"""HTTPS checks against OpenSSL, with the certificates that storage arrays get in the factory."""

import json
import socket
import ssl
import subprocess
import threading
from contextlib import suppress

import pytest

from harness.processes import serve


def respond(listener, tls):
    with suppress(OSError), tls.wrap_socket(listener.accept()[0], server_side=True) as connection:
        connection.recv(4096)
        connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n")


@pytest.mark.needs("openssl version")
@pytest.mark.parametrize("bits", [1024, 2048])
@pytest.mark.parametrize("signing", ["-x509", "| openssl x509 -req -signkey key"], ids=["version-3", "version-1"])
def test_identical_certificate_next_to_the_configuration_is_trusted(bits, signing, ours, folder):
    commands = f"openssl genrsa -out key {bits} && openssl req -new -key key -subj /CN=array {signing} -out array.crt"
    subprocess.run(commands, shell=True, cwd=folder, capture_output=True, check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.set_ciphers("DEFAULT:@SECLEVEL=0")
    tls.load_cert_chain(folder / "array.crt", folder / "key")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=respond, args=[listener, tls], daemon=True).start()
        check = {"url": f"https://127.0.0.1:{listener.getsockname()[1]}/", "ca_file": "array.crt"}
        (folder / "config.json").write_text(json.dumps({"checks": [{"name": "array", "http": check}]}))
        with serve(ours, folder / "csi.sock", "--config", folder / "config.json"):
            probe = [ours, "probe", "--wait", "--timeout=15s", "--endpoint", folder / "csi.sock"]
            assert subprocess.run(probe, check=False).returncode == 0
