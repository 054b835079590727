"""Interrupts and repeats the steps of deploy/release, in a small workspace.

Cargo is real and talks to a registry on loopback. docker, helm and gh are one script that notes its arguments.
"""

import hashlib
import json
import os
import shutil
import struct
import subprocess
import tempfile
import threading
import time
import unittest
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

HERE = Path(__file__).resolve().parent
# Not in the order of their names
CRATES = {"top-crate": "mid-crate", "mid-crate": "zero-crate", "zero-crate": None}
PROGRAM = r"""#!/bin/sh
call="${0##*/} $*"
echo "$call" >>"$STATE/calls"
case $call in
*"$FAIL"*) exit 1 ;;
"docker pull"* | "helm template"*)
    test -d "$DOCKER_CONFIG" && test -z "$(ls "$DOCKER_CONFIG")" && echo "image: ghcr.io/acme/csi-driver-loop:1.2.3" ;;
"docker image inspect"*) git rev-parse HEAD ;;
"docker run"*--version) echo "$5" | sed 's|.*/||; s/csi-controllers/csi-identity/; s/:/ /; s/-[^-]*64$//' ;;
"helm package"*) cp "$2/values.yaml" "${3#*=}/csi-driver-loop-1.2.3.tgz" ;;
"gh api --paginate"*) cat "$STATE/releases" ;;
"gh release create"*) echo "{\"tag_name\": \"$3\", \"draft\": false, \"body\": \"$(tail -1)\"}" >"$STATE/releases" ;;
esac
"""


class Registry(ThreadingHTTPServer):
    """The sparse index and the upload API of crates.io."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.files = {"/config.json": json.dumps({"dl": f"{self.url}/crates", "api": self.url}).encode()}
        # The status for each of the next uploads. With 502, the crate is stored all the same.
        self.answers: list[int] = []
        self.limit_seconds = 3
        self.limited_until = 0
        self.uploads: list[tuple[str, int]] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def upload(self, body: bytes) -> tuple[int, str]:
        (size,) = struct.unpack_from("<I", body)
        entry, package = json.loads(body[4 : 4 + size]), body[8 + size :]
        name = entry["name"]
        status = 429 if time.time() < self.limited_until else self.answers.pop(0) if self.answers else 200
        self.uploads.append((name, status))
        if status in (200, 502):
            # Only this registry exists, whichever one a dependency names.
            dependencies = [it | {"req": it["version_req"], "registry": None} for it in entry["deps"]]
            entry |= {"deps": dependencies, "cksum": hashlib.sha256(package).hexdigest(), "yanked": False}
            self.files[f"/{name[:2]}/{name[2:4]}/{name}"] = json.dumps(entry).encode()
            self.files[f"/crates/{name}/{entry['vers']}/download"] = package
        if status == 429:
            self.limited_until = int(time.time()) + self.limit_seconds
            date = formatdate(self.limited_until, usegmt=True)
            return status, f"You have published too many new crates. Please try again after {date} or email us."
        return status, "refused"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        assert isinstance(self.server, Registry)
        self.answer(200 if self.path in self.server.files else 404, self.server.files.get(self.path, b""))

    def do_PUT(self) -> None:
        assert isinstance(self.server, Registry)
        status, detail = self.server.upload(self.rfile.read(int(self.headers["Content-Length"])))
        self.answer(status, json.dumps({} if status == 200 else {"errors": [{"detail": detail}]}).encode())

    def answer(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


class Release(unittest.TestCase):
    def setUp(self) -> None:
        self.state = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.registry = self.enterContext(Registry())
        self.addCleanup(self.registry.shutdown)
        self.root = self.state / "checkout"
        shutil.copytree(HERE, self.root / "deploy")
        package = 'version = "1.2.3"\nrepository = "https://github.com/acme/csi"'
        self.write("checkout/Cargo.toml", f"[workspace]\nmembers = {list(CRATES)}\n[workspace.package]\n{package}")
        for name, below in CRATES.items():
            dependency = f'{below} = {{ path = "../{below}", version = "1" }}' if below else ""
            manifest = f'[package]\nname = "{name}"\nversion.workspace = true\n[dependencies]\n{dependency}'
            self.write(f"checkout/{name}/Cargo.toml", manifest)
            self.write(f"checkout/{name}/src/lib.rs")
        self.write("checkout/CHANGELOG.md", "## 1.2.3 - 2026-01-01\n\n- News\n")
        for name in (
            "x86_64-linux.tar.gz",
            "x86_64-linux-image.tar",
            "aarch64-linux.tar.gz",
            "aarch64-linux-image.tar",
        ):
            self.write(f"checkout/dist/csi-identity-1.2.3-{name}")
        for name in ("docker", "helm", "gh"):
            self.write(f"bin/{name}", PROGRAM).chmod(0o755)
        self.write("releases")
        self.write("cargo/config.toml", '[source.crates-io]\nreplace-with = "test"')
        self.environment = {
            "PATH": f"{self.state}/bin:{os.environ['PATH']}",
            "HOME": str(self.state),
            "RUSTUP_HOME": os.environ.get("RUSTUP_HOME", str(Path.home() / ".rustup")),
            "CARGO_HOME": str(self.state / "cargo"),
            "CARGO_REGISTRY_DEFAULT": "test",
            "CARGO_REGISTRIES_TEST_INDEX": f"sparse+{self.registry.url}/",
            "CARGO_REGISTRIES_TEST_TOKEN": "secret",
            "GITHUB_REPOSITORY": "Acme/csi",
            "STATE": str(self.state),
            "FAIL": "nothing fails",
        }
        self.shell("git init && cargo generate-lockfile && git add .")
        self.commit()

    def test_crates_wait_for_the_rate_limit(self) -> None:
        self.registry.answers = [200, 429]
        self.release("publish-crates")
        expected = [("zero-crate", 200), ("mid-crate", 429), ("mid-crate", 200), ("top-crate", 200)]
        self.assertEqual(self.registry.uploads, expected)

    def test_crates_do_not_wait_for_a_day(self) -> None:
        self.registry.answers, self.registry.limit_seconds = [429], 24 * 3600
        self.release("publish-crates", error="only in 1440 minutes")

    def test_crates_survive_errors_of_the_server(self) -> None:
        self.registry.answers = [503, 502]
        self.release("publish-crates")
        expected = [("zero-crate", 503), ("zero-crate", 502), ("mid-crate", 200), ("top-crate", 200)]
        self.assertEqual(self.registry.uploads, expected)

    def test_a_second_run_uploads_the_missing_crates(self) -> None:
        self.registry.answers = [200, 403]
        self.release("publish-crates", error="cannot publish mid-crate")
        self.release("publish-crates")
        self.release("publish-crates")
        expected = [("zero-crate", 200), ("mid-crate", 403), ("mid-crate", 200), ("top-crate", 200)]
        self.assertEqual(self.registry.uploads, expected)

    def test_crates_of_two_commits_are_not_mixed(self) -> None:
        self.registry.answers = [200, 403]
        self.release("publish-crates", error="cannot publish mid-crate")
        self.commit()
        self.release("publish-crates", error="expected the published zero-crate 1.2.3 to be from commit")

    def test_publish_is_repeated_until_the_release_is_public(self) -> None:
        for call in ("--paginate", "csi-resizer", "helm push", "gh release create"):
            self.release("publish", FAIL=call, error=call)
        ours = '{"tag_name": "v1.2.3", "draft": true, "id": 7, "body": "Built from commit 0."}'
        self.write("releases", ours + '\n{"tag_name": "v1.2.3", "draft": true, "id": 8, "body": "Notes"}')
        calls = self.release("publish")
        self.assertEqual(calls.count("imagetools create --tag=ghcr.io/acme/"), 9)
        self.assertIn("--method=DELETE repos/Acme/csi/releases/7", calls)
        self.assertNotIn("releases/8", calls)
        values = (self.root / "dist/csi-driver-loop-1.2.3.tgz").read_text()
        self.assertIn("driver: ghcr.io/acme/csi-driver-loop:1.2.3", values)
        for step in ("push-images", "publish"):
            self.assertNotRegex(self.release(step), "push|create|DELETE")
        self.commit()
        self.release("publish", error="use a new version")

    def test_an_image_that_does_not_start_fails_the_build(self) -> None:
        self.release("build-images")
        self.release("build-images", FAIL=" demo", error="demo` exited with 1")

    def test_verify_has_no_login_and_names_each_failure(self) -> None:
        self.release("verify", DOCKER_CONFIG=str(self.state))
        calls = self.release("verify", FAIL="--quiet ghcr.io/acme/liveness", error="livenessprobe:1.2.3` exited")
        self.assertEqual(calls.count("--version\n"), 8)

    def test_a_wrong_tag_is_refused(self) -> None:
        self.release("check", GITHUB_REF_TYPE="tag", GITHUB_REF_NAME="v1.2.4", error="expected the tag v1.2.3")

    def release(self, step: str, error: str = "", **variables: str) -> str:
        """Runs a step, which has to fail if there is an `error`. Returns its calls of docker, helm and gh."""
        calls = self.write("calls")
        command, environment = [self.root / "deploy/release", step], self.environment | variables
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
        self.assertEqual(result.returncode, 1 if error else 0, result.stdout + result.stderr)
        self.assertIn(error, result.stderr)
        return calls.read_text()

    def commit(self) -> None:
        self.shell("git -c user.name=Test -c user.email=test@example.org commit --allow-empty --message=Test")

    def shell(self, command: str) -> None:
        subprocess.run(command, shell=True, cwd=self.root, env=self.environment, capture_output=True, check=True)

    def write(self, name: str, text: str = "") -> Path:
        path = self.state / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path


if __name__ == "__main__":
    unittest.main()
