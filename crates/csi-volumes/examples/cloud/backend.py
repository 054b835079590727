#!/usr/bin/env python3
"""A mock of a cloud with disks, for the example driver. It forgets everything when it stops.

Like a real cloud, it chooses the IDs, works in the background, and allows two volumes with the same name.
Each request needs the header `Authorization: Bearer TOKEN`.

  GET    /volumes, /snapshots      one page of a list; the query can have `name` and `page`
  POST   /volumes                  {"name", "size", "zone", "iops", "snapshot", "labels", "token"}
  POST   /snapshots                {"name", "volume", "copy_labels", "token"}; `token` is an idempotency token
  GET    /volumes/ID, /snapshots/ID
  DELETE /volumes/ID, /snapshots/ID
  PATCH  /volumes/ID               {"iops", "labels"}
  POST   /volumes/ID/attach        {"server", "cache"}
  POST   /volumes/ID/detach        {"server"}
  POST   /volumes/ID/resize        {"size"}
  GET    /mock                     all volumes and snapshots without lag, and all requests so far
  PUT    /mock                     changes the behaviour, such as {"list_lag": 5, "faults": [FAULT]}

A FAULT is {"request": REGEX, "then": STATUS or "lost" or "hang", "times": 1, "every": 1}. The REGEX is searched
in text such as `GET /volumes?name=a`. After "lost", the request has its effect, but gets no response.
"""

import argparse
import json
import os
import re
import secrets
import signal
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import parse_qsl, urlsplit

Json = dict[str, Any]
PAGE_SIZE, MAX_IOPS = 50, 10_000
# Options that PUT /mock cannot change
FIXED = {"address", "port", "token", "tls", "by_id", "servers"}


def parse_options() -> argparse.Namespace:
    def server(text: str) -> tuple[str, str]:
        if not (found := re.fullmatch(r"(\w[\w.-]*)=(.+)", text)):
            raise argparse.ArgumentTypeError(f"expected NAME=ZONE, got {text!r}")
        return found[1], found[2]

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)

    def option(flag: str, kind: Callable[[str], object], default: object, metavar: str, text: str) -> None:
        parser.add_argument(flag, type=kind, default=default, metavar=metavar, help=f"{text} [default: {default}]")

    option("--address", str, "127.0.0.1", "IP", "listen on this address")
    option("--port", int, 8080, "PORT", "listen on this port; 0 chooses a free port")
    option("--token", str, "test-token", "TOKEN", "accept this bearer token")
    option("--tls", Path, None, "FILE", "serve HTTPS with the key and the certificate in this PEM file")
    option("--by-id", Path, None, "DIR", "attach volumes as loop devices at DIR/SERVER/ID; needs root")
    text = "have these servers [default: node-1=a node-2=a]"
    servers = [("node-1", "a"), ("node-2", "a")]
    parser.add_argument("--servers", type=server, nargs="+", default=servers, metavar="NAME=ZONE", help=text)
    option("--attach-limit", int, 16, "N", "attach at most this many volumes to a server")
    option("--create-seconds", float, 1, "S", "take this long to create a volume")
    option("--snapshot-seconds", float, 1, "S", "take this long to upload a snapshot")
    option("--change-seconds", float, 0, "S", "take this long to attach, detach, resize or delete, in the background")
    option("--list-lag", float, 0, "S", "show new and deleted items in lists this much later")
    option("--latency", float, 0, "S", "delay each response")
    option("--failing-creations", int, 0, "N", "end the next creations with the status `error`")
    parser.add_argument("--faults", type=json.loads, nargs="+", default=[], metavar="FAULT", help="inject these faults")
    parser.add_argument("--ignores-tokens", action="store_true", help="ignore idempotency tokens")
    parser.add_argument("--deletes-attached", action="store_true", help="allow the deletion of an attached volume")
    parser.add_argument("--restore-ignores-size", action="store_true", help="restore at the size of the snapshot")
    return parser.parse_args()


class Refusal(Exception):
    """An HTTP status and its reason."""


def require(condition: object, status: int, reason: str) -> None:
    if not condition:
        raise Refusal(status, reason)


@dataclass
class Item:
    """A volume or a snapshot."""

    kind: str
    id: str
    name: str
    size: int
    zone: str | None
    snapshot: str | None
    volume: str | None
    labels: dict[str, str]
    status: str = "creating"
    created: float = field(default_factory=time.time)
    deleted: float | None = None
    servers: list[str] = field(default_factory=list)
    iops: int | None = None
    cache: str | None = None
    # What runs in the background, such as "attaching"
    jobs: list[str] = field(default_factory=list)

    def shown(self) -> Json:
        return asdict(self) | {"status": self.jobs[-1] if self.jobs else self.status}


class Disks:
    """The data of each item is a file. Each attachment is a loop device, whose serial number is the file's name."""

    def __init__(self, files: Path, by_id: Path | None) -> None:
        self.files, self.by_id = files, by_id
        # The open device, by ID and server
        self.devices: dict[tuple[str, str], int] = {}

    def create(self, id: str, size: int, source: str | None) -> None:
        if source:
            subprocess.run(["cp", "--sparse=always", self.files / source, self.files / id], check=True)
        self.resize(id, size)

    def resize(self, id: str, size: int) -> None:
        with (self.files / id).open("ab") as file:
            file.truncate(size)
        for volume, server in self.devices:
            if volume == id and self.by_id:
                subprocess.run(["losetup", "--set-capacity", (self.by_id / server / id).resolve()], check=True)

    def attach(self, id: str, server: str) -> None:
        if self.by_id:
            device = subprocess.check_output(["losetup", "--find", "--show", self.files / id], text=True).strip()
            self.devices[id, server] = os.open(device, os.O_RDONLY)
            # The kernel now removes the device after its last use, even if this process is killed.
            subprocess.run(["losetup", "--detach", device], check=True)
            (self.by_id / server / id).symlink_to(device)

    def detach(self, id: str, server: str) -> None:
        if self.by_id:
            (self.by_id / server / id).unlink(missing_ok=True)
            os.close(self.devices.pop((id, server)))


class Cloud:
    """The API. Its methods and its background jobs run under `lock`."""

    def __init__(self, options: argparse.Namespace, disks: Disks) -> None:
        self.options, self.disks, self.lock = options, disks, threading.RLock()
        self.zones: dict[str, str] = dict(options.servers)
        self.items: dict[str, Item] = {}
        self.first_responses: dict[str, Json] = {}
        self.locked_servers: set[str] = set()
        self.requests: list[str] = []

    def respond(self, method: str, path: str, data: Json) -> Json:
        match method, *path.split("/")[1:]:
            case ("GET" | "PUT", "mock"):
                return self.configure(data)
            case ("GET", "volumes" | "snapshots" as kind):
                return self.page(kind, data)
            case ("POST", "volumes" | "snapshots" as kind):
                return self.create(kind, data)
            case ("GET", kind, id):
                item = self.find(kind, id)
            case ("DELETE", kind, id):
                self.delete(item := self.find(kind, id))
            case ("PATCH", "volumes", id):
                self.modify(item := self.find("volumes", id), data)
            case ("POST", "volumes", id, "attach"):
                self.attach(item := self.find("volumes", id), data["server"], data.get("cache"))
            case ("POST", "volumes", id, "detach"):
                self.detach(item := self.find("volumes", id), data["server"])
            case ("POST", "volumes", id, "resize"):
                self.resize(item := self.find("volumes", id), data["size"])
            case _:
                raise Refusal(404, "no such path")
        return item.shown()

    def configure(self, changes: Json) -> Json:
        unknown = changes.keys() - (vars(self.options).keys() - FIXED)
        require(not unknown, 400, f"cannot change {', '.join(sorted(unknown))}")
        vars(self.options).update(changes)
        items = [item.shown() for item in self.items.values() if not item.deleted]
        return {"items": items, "requests": self.requests.copy()}

    def fault(self, request: str) -> int | str | None:
        """Records a request, and returns what goes wrong with it."""
        self.requests.append(request)
        for fault in self.options.faults:
            if fault.get("times", 1) and re.search(fault["request"], request):
                fault["seen"] = fault.get("seen", 0) + 1
                if fault["seen"] % fault.get("every", 1) == 0:
                    fault["times"] = fault.get("times", 1) - 1
                    return fault["then"]
        return None

    def find(self, kind: str, id: str) -> Item:
        item = self.items.get(id)
        if not item or item.kind != kind or item.deleted:
            raise Refusal(404, f"no such {kind.removesuffix('s')}")
        return item

    def page(self, kind: str, query: Json) -> Json:
        then, page = time.time() - self.options.list_lag, int(query.get("page", 1))
        items = [item for item in self.items.values() if item.created <= then < (item.deleted or float("inf"))]
        items = [item for item in items if item.kind == kind and item.name == query.get("name", item.name)]
        end = page * PAGE_SIZE
        shown = [item.shown() for item in items[end - PAGE_SIZE : end]]
        return {"items": shown, "next": page + 1 if end < len(items) else None}

    def create(self, kind: str, data: Json) -> Json:
        token = None if self.options.ignores_tokens else data.get("token")
        if token in self.first_responses:
            return self.first_responses[token]
        if kind == "snapshots":
            source = self.find("volumes", data["volume"])
            size, zone, seconds = source.size, None, self.options.snapshot_seconds
        else:
            size, zone, seconds = data["size"], data["zone"], self.options.create_seconds
            require(zone in self.zones.values(), 400, f"no server is in zone {zone}")
            require((data.get("iops") or 0) <= MAX_IOPS, 400, f"a volume can have at most {MAX_IOPS} IOPS")
            source = self.find("snapshots", data["snapshot"]) if data.get("snapshot") else None
            if source and self.options.restore_ignores_size:
                size = source.size
        if source:
            require(source.status == "available", 409, f"{source.id} is not available")
            require(size >= source.size, 400, f"the size is less than the size of {source.id}")
        id, labels = f"{kind[:3]}-{secrets.token_hex(6)}", data.get("labels", {})
        if source and data.get("copy_labels"):
            labels = source.labels | labels
        item = Item(kind, id, data["name"], size, zone, data.get("snapshot"), data.get("volume"), labels)
        item.iops = data.get("iops")
        self.disks.create(id, size, source.id if source else None)
        self.items[id] = item
        outcome = "error" if self.options.failing_creations else "available"
        self.options.failing_creations -= outcome == "error"
        self.begin(item, "creating", seconds, lambda: setattr(item, "status", outcome))
        if token:
            self.first_responses[token] = item.shown()
        return item.shown()

    def delete(self, item: Item) -> None:
        require(set(item.jobs) <= {"creating"}, 423, f"{item.id} is locked")
        require(not item.servers or self.options.deletes_attached, 409, "the volume is attached")

        def finish() -> None:
            while item.servers:
                self.disks.detach(item.id, item.servers.pop())
            (self.disks.files / item.id).unlink()
            item.status, item.deleted = "deleting", time.time()

        self.begin(item, "deleting", self.options.change_seconds, finish)

    def modify(self, volume: Item, data: Json) -> None:
        require(data.get("iops", 0) <= MAX_IOPS, 400, f"a volume can have at most {MAX_IOPS} IOPS")
        volume.iops = data.get("iops", volume.iops)
        volume.labels |= data.get("labels", {})

    def attach(self, volume: Item, server: str, cache: str | None) -> None:
        self.check_free(volume, server)
        require(server not in volume.servers, 409, "the volume is already attached to this server")
        require(volume.zone == self.zones[server], 400, f"the volume is in zone {volume.zone}, and the server is not")
        attached = sum(server in item.servers for item in self.items.values())
        require(attached < self.options.attach_limit, 403, "the server has too many volumes")

        def finish() -> None:
            self.disks.attach(volume.id, server)
            volume.servers.append(server)
            volume.cache = cache

        self.begin(volume, "attaching", self.options.change_seconds, finish, server)

    def detach(self, volume: Item, server: str) -> None:
        self.check_free(volume, server)
        require(server in volume.servers, 404, "no such attachment")

        def finish() -> None:
            self.disks.detach(volume.id, server)
            volume.servers.remove(server)

        self.begin(volume, "detaching", self.options.change_seconds, finish, server)

    def resize(self, volume: Item, size: int) -> None:
        require(not volume.jobs, 423, "the volume is locked")
        require(size > volume.size, 400, "the size has to be larger")

        def finish() -> None:
            self.disks.resize(volume.id, size)
            volume.size = size

        self.begin(volume, "resizing", self.options.change_seconds, finish)

    def check_free(self, volume: Item, server: str) -> None:
        """A server attaches or detaches one volume at a time. Several servers can do so with the same volume."""
        require(server in self.zones, 404, "no such server")
        require(server not in self.locked_servers, 423, "the server is locked")
        require(set(volume.jobs) <= {"attaching", "detaching"}, 423, "the volume is locked")
        require(volume.status == "available", 409, "the volume is not available")

    def begin(self, item: Item, job: str, seconds: float, finish: Callable[[], None], server: str = "") -> None:
        """Shows `job` as the status and locks the server for some time, and then calls `finish`."""

        def end() -> None:
            with self.lock:
                item.jobs.remove(job)
                self.locked_servers.discard(server)
                if not item.deleted:
                    finish()

        item.jobs.append(job)
        if server:
            self.locked_servers.add(server)
        if not seconds:
            return end()
        timer = threading.Timer(seconds, end)
        timer.daemon = True
        timer.start()


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    cloud: Cloud

    def respond(self) -> None:
        cloud, url, fault = self.cloud, urlsplit(self.path), None
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        try:
            require(self.headers["Authorization"] == f"Bearer {cloud.options.token}", 401, "wrong token")
            if url.path != "/mock":
                with cloud.lock:
                    fault = cloud.fault(f"{self.command} {self.path}")
                time.sleep(cloud.options.latency)
            if fault == "hang":
                threading.Event().wait()
            if isinstance(fault, int):
                raise Refusal(fault, "an injected fault")
            data = dict(parse_qsl(url.query)) if self.command == "GET" else json.loads(body or "{}")
            with cloud.lock:
                status, response = 200, cloud.respond(self.command, url.path, data)
        except Refusal as refusal:
            status, response = refusal.args[0], {"error": refusal.args[1]}
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            status, response = 400, {"error": f"invalid request: {error!r}"}
        except (OSError, subprocess.CalledProcessError) as error:
            status, response = 500, {"error": str(error)}
        if fault == "lost":
            self.close_connection = True
            return
        text = json.dumps(response).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = respond


def main() -> None:
    options = parse_options()
    if options.by_id:
        if os.geteuid():
            raise SystemExit("error: --by-id needs root")
        for server, _ in options.servers:
            (options.by_id / server).mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    ThreadingHTTPServer.request_queue_size = 128
    with (
        TemporaryDirectory(prefix="mock-cloud-") as files,
        ThreadingHTTPServer((options.address, options.port), Handler) as listener,
    ):
        cloud = Handler.cloud = Cloud(options, Disks(Path(files), options.by_id))
        if options.tls:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(options.tls)
            listener.socket = tls.wrap_socket(listener.socket, server_side=True, do_handshake_on_connect=False)
        scheme = "https" if options.tls else "http"
        with suppress(KeyboardInterrupt):
            print(f"listening on {scheme}://{options.address}:{listener.server_port}", flush=True)
            listener.serve_forever()
        # Never released, so that no job attaches another device.
        cloud.lock.acquire()
        for id, server in list(cloud.disks.devices):
            cloud.disks.detach(id, server)


if __name__ == "__main__":
    main()
