"""A mutating admission webhook that can delay, reject or change the writes of one seed's controllers.

Its failure policy is Ignore, so a write succeeds if the webhook times out.
"""

import base64
import json
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from controllers.api import Json
from harness.cluster import WORK

# The webhook's timeout in seconds, which is the maximum that Kubernetes allows
TIMEOUT = 30
RESOURCES = ["persistentvolumes", "persistentvolumeclaims", "volumeattachments", "volumesnapshotcontents"]
REFUSAL = {"allowed": False, "status": {"code": 500, "message": "the policy engine is down"}}


def serve(user: str, review: Callable[[Json], Json]) -> Json:
    """Starts an admission webhook server, and returns an entry for `webhooks` in a MutatingWebhookConfiguration.

    The entry matches only the requests of the Kubernetes user `user`. `review` receives each admission request, and
    returns the fields to set in the admission response.
    """

    class Handler(BaseHTTPRequestHandler):
        def handle(self) -> None:
            # Ignore broken requests, because the API server closes the connection when it stops waiting for
            # the webhook.
            with suppress(OSError, json.JSONDecodeError):
                super().handle()

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            request = body.pop("request")
            text = json.dumps(body | {"response": {"uid": request["uid"], "allowed": True} | review(request)})
            head = f"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\nContent-Length: {len(text)}"
            self.wfile.write(f"{head}\r\n\r\n{text}".encode())

    server, tls = ThreadingHTTPServer(("127.0.0.1", 0), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(WORK / "apiserver.crt", WORK / "apiserver.key")
    server.socket.listen(128)
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    authority = base64.b64encode((WORK / "apiserver.crt").read_bytes()).decode()
    resources = [*RESOURCES, *(f"{resource}/status" for resource in RESOURCES)]
    rule = {"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE", "UPDATE"], "resources": resources}
    return {
        "name": "policy.example.com",
        "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": f"https://127.0.0.1:{server.server_port}", "caBundle": authority},
        "failurePolicy": "Ignore",
        "matchConditions": [{"name": "seed", "expression": f"request.userInfo.username == '{user}'"}],
        "rules": [rule],
        "sideEffects": "None",
        "timeoutSeconds": TIMEOUT,
    }


def stamp(request: Json) -> Json:
    """Builds a patch that annotates the object with the current time. Returns it as admission response fields."""
    annotations = request["object"]["metadata"].get("annotations", {}) | {"example.com/changed": str(time.time())}
    patch = json.dumps([{"op": "add", "path": "/metadata/annotations", "value": annotations}])
    return {"patchType": "JSONPatch", "patch": base64.b64encode(patch.encode()).decode()}
