"""Interrupts and repeats the steps of scripts/release/run, in a small workspace, and checks the pins of the workflows.

Cargo is real and talks to a registry on loopback.
docker, helm, gh and cosign are one script that notes its arguments.
"""

import hashlib
import json
import os
import re
import shutil
import struct
import subprocess
import tempfile
import threading
import time
import tomllib
import unittest
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text()
# Not in the order of their names
CRATES = {"top-crate": "mid-crate", "mid-crate": "zero-crate", "zero-crate": None}
IMAGES = re.findall(r"^FROM .* AS (csi-.*|livenessprobe)$", DOCKERFILE, re.MULTILINE)
PAGES_WITH_THE_VERSION = (
    "docs/guides/install.md",
    "docs/guides/switch.md",
    "docs/reference/switch.md",
    "docs/zh-CN/install.md",
    "docs/zh-CN/switch.md",
)
DOWNLOADS = "/Acme/csi/releases/download/v1.2.3"
PROGRAM = r"""#!/bin/sh
call="${0##*/} $*"
echo "$call" >>"$STATE/calls"
case $call in
*"$FAIL"*) exit 1 ;;
"docker pull"* | "helm template"*)
    test -d "$DOCKER_CONFIG" && test ! -e "$DOCKER_CONFIG/config.json" &&
        echo "image: ghcr.io/acme/csi-driver-loop:1.2.3" ;;
"docker image inspect"*) git rev-parse HEAD ;;
"docker run"*--version) echo "$6" | sed 's|.*/||; s/:/ /; s/-[^-]*64$//' ;;
"docker run"*debian_version) echo 12.5 ;;
"docker run"*dpkg-query*) echo "mount 2.38.1-5+b1 amd64 util-linux 2.38.1-5" ;;
"docker push"*) printf 'tag: digest: sha256:%064d size: 1\n' 1 ;;
"docker buildx imagetools inspect"*)
    printf '{"digest": "sha256:%064d", "manifests": [{"digest": "sha256:%064d"}, {"digest": "sha256:%064d"}]}' \
        3 1 "${SECOND_IMAGE-2}" ;;
"helm push"*) printf 'Digest: sha256:%064d\n' 4 >&2 ;;
"cosign sign-blob"*) cp "$4" "${3#*=}" ;;
"cosign attest-blob"*) cp "${4#*=}" "${5#*=}" ;;
"helm package"*) cat "$2/values.yaml" "$2"/templates/* >"${3#*=}/csi-driver-loop-1.2.3.tgz" ;;
"gh api --paginate"*) cat "$STATE/releases" ;;
"gh release create"*)
    echo "{\"tag_name\": \"$3\", \"draft\": false, \"body\": \"$(tee "$STATE/notes" | tail -1)\"}" >"$STATE/releases" ;;
esac
"""


def digest(number: int) -> str:
    return f"sha256:{number:064}"


class Registry(ThreadingHTTPServer):
    """The sparse index and the upload API of crates.io, and the downloads of a GitHub release."""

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
        shutil.copytree(HERE, self.root / "scripts/release")
        shutil.copytree(ROOT / "deploy", self.root / "deploy")
        package = 'version = "1.2.3"\nrepository = "https://github.com/acme/csi"'
        self.write("checkout/Cargo.toml", f"[workspace]\nmembers = {list(CRATES)}\n[workspace.package]\n{package}")
        for name, below in CRATES.items():
            dependency = f'{below} = {{ path = "../{below}", version = "1" }}' if below else ""
            manifest = f'[package]\nname = "{name}"\nversion.workspace = true\n[dependencies]\n{dependency}'
            self.write(f"checkout/{name}/Cargo.toml", manifest)
            self.write(f"checkout/{name}/src/lib.rs")
        self.write("checkout/CHANGELOG.md", "## 1.2.3 - 2026-01-01\n\n- News\n")
        for number, architecture in enumerate(("x86_64", "aarch64"), 1):
            for ending in (".tar.gz", "-image.tar", "-sidecars.tar"):
                self.write(f"checkout/dist/csi-identity-1.2.3-{architecture}-linux{ending}", architecture + ending)
            self.write(f"checkout/dist/digests-{architecture}.json", json.dumps(dict.fromkeys(IMAGES, digest(number))))
            for binary in ("csi-identity", "csi-driver-loop"):
                self.write(f"checkout/dist/{binary}-1.2.3-{architecture}-linux.cdx.json")
        for name in ("docker", "helm", "gh", "cosign"):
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
            "GITHUB_SERVER_URL": self.registry.url,
            "GITHUB_EVENT_NAME": "push",
            "GITHUB_REPOSITORY_ID": "10",
            "GITHUB_REPOSITORY_OWNER_ID": "20",
            "GITHUB_RUN_ID": "30",
            "GITHUB_RUN_ATTEMPT": "2",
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

    def test_links_in_the_release_notes_lead_to_the_files_of_the_tag(self) -> None:
        files = "https://github.com/Acme/csi/blob/v1.2.3"
        links = {
            "docs/guide.md": f"{files}/docs/guide.md",
            "./SECURITY.md#risks": f"{files}/SECURITY.md#risks",
            "/deploy/dist": f"{files}/deploy/dist",
            "#fixed": f"{files}/CHANGELOG.md#fixed",
            "https://example.org/a#b": "https://example.org/a#b",
            "mailto:a@example.org": "mailto:a@example.org",
        }
        entry = " ".join(f"[`text`]({link})" for link in links)
        self.write("checkout/CHANGELOG.md", f"## 1.2.3 - 2026-01-01\n\n{entry}\n")
        self.release("publish")
        expected = " ".join(f"[`text`]({link})" for link in links.values())
        self.assertEqual((self.state / "notes").read_text().splitlines()[0], expected)

    def test_publish_is_repeated_until_the_release_is_public(self) -> None:
        signing = ("cosign sign ", "cosign attest ", "sign-blob", "attest-blob", "verify-blob ", "verify-attestation")
        for call in ("--paginate", "csi-resizer", "helm push", *signing, "gh release create"):
            self.release("publish", FAIL=call, error=call)
        ours = '{"tag_name": "v1.2.3", "draft": true, "id": 7, "body": "Built from commit 0."}'
        self.write("releases", ours + '\n{"tag_name": "v1.2.3", "draft": true, "id": 8, "body": "Notes"}')
        calls = self.release("publish")
        self.assertEqual(calls.count("imagetools create --tag=ghcr.io/acme/"), 8)
        self.assertIn("--method=DELETE repos/Acme/csi/releases/7", calls)
        self.assertNotIn("releases/8", calls)
        values = (self.root / "dist/csi-driver-loop-1.2.3.tgz").read_text()
        self.assertIn("driver: ghcr.io/acme/csi-driver-loop:1.2.3", values)
        for step in ("push-images", "publish"):
            self.assertNotRegex(self.release(step), "push|create|DELETE|cosign")
        self.commit()
        self.release("publish", error="use a new version")

    def test_only_the_published_chart_names_the_registry(self) -> None:
        for file in (ROOT / "deploy").rglob("*"):
            self.assertFalse(file.is_file() and "ghcr.io" in file.read_text(), file)
        self.release("publish")
        chart = (self.root / "dist/csi-driver-loop-1.2.3.tgz").read_text()
        self.assertIn('"ghcr.io/acme/csi-driver-loop:%s"', chart)
        self.assertNotIn("local.invalid", chart)

    def test_what_was_pushed_is_signed_by_digest(self) -> None:
        calls = self.release("publish")
        references = [f"ghcr.io/acme/{name}@{digest(3)}" for name in IMAGES]
        references.append(f"ghcr.io/acme/charts/csi-driver-loop@{digest(4)}")
        self.assertCountEqual(re.findall(r"cosign sign .* (.*)", calls), references)
        self.assertCountEqual(re.findall(r"cosign attest .*slsaprovenance1 .* (.*)", calls), references)
        self.assertCountEqual((self.root / "dist/images.txt").read_text().split(), references)
        self.assertIn(f"ghcr.io/acme/livenessprobe@{digest(1)} ghcr.io/acme/livenessprobe@{digest(2)}", calls)
        for name, binary in (("csi-driver-loop", "csi-driver-loop"), ("csi-resizer", "csi-identity")):
            sboms = re.findall(rf"cyclonedx --predicate=dist/(.*) ghcr.io/acme/{name}@", calls)
            self.assertEqual(sboms, [f"{binary}-1.2.3-{arch}-linux.cdx.json" for arch in ("x86_64", "aarch64")])

    def test_a_tag_that_was_moved_is_not_signed(self) -> None:
        self.assertNotIn("cosign", self.release("publish", SECOND_IMAGE="9", error="to consist of"))

    def test_each_file_has_a_signed_checksum_and_provenance(self) -> None:
        files = self.publish_downloads()
        statement = json.loads(files.pop("provenance.sigstore.json"))
        signed = files.pop("SHA256SUMS.sigstore.json")
        self.assertEqual(files.pop("SHA256SUMS"), signed)
        checksums = {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
        self.assertEqual(len(checksums), 12)
        self.assertCountEqual(signed.decode().splitlines(), [f"{value}  {name}" for name, value in checksums.items()])
        self.assertEqual({subject["name"]: subject["digest"]["sha256"] for subject in statement["subject"]}, checksums)
        [source] = statement["predicate"]["buildDefinition"]["resolvedDependencies"]
        self.assertEqual(source["uri"], "git+https://github.com/Acme/csi@refs/tags/v1.2.3")
        self.assertEqual(source["digest"], {"gitCommit": self.shell("git rev-parse HEAD")})

    def test_pushed_digests_are_kept_for_publish(self) -> None:
        file = self.root / f"dist/digests-{os.uname().machine}.json"
        file.unlink()
        self.release("publish", error=f"missing: dist/{file.name}")
        self.release("push-images")
        self.assertEqual(json.loads(file.read_text()), dict.fromkeys(IMAGES, digest(1)))

    def test_an_image_that_does_not_start_fails_the_build(self) -> None:
        self.release("build-images", FAIL=" demo", error="demo` exited with 1")

    def test_sboms_list_what_is_in_each_image(self) -> None:
        self.add_binaries()
        self.release("build-images")
        expected = {
            "csi-identity": [
                "pkg:cargo/csi-identity-cli@1.2.3",
                "pkg:cargo/mid-crate@1.2.3",
                "pkg:cargo/zero-crate@1.2.3",
            ],
            "csi-driver-loop": [
                "pkg:cargo/csi-driver-loop@1.2.3",
                "pkg:deb/debian/mount@2.38.1-5%2Bb1?arch=amd64&distro=debian-12.5&upstream=util-linux%402.38.1-5",
            ],
        }
        for binary, urls in expected.items():
            sbom = json.loads((self.root / f"dist/{binary}-1.2.3-{os.uname().machine}-linux.cdx.json").read_text())
            self.assertEqual([component["purl"] for component in sbom["components"] if "purl" in component], urls)
            self.assertEqual(sbom["components"][0]["licenses"], [{"expression": "MIT OR Apache-2.0"}])

    def test_verify_has_no_login_and_names_each_failure(self) -> None:
        self.publish_downloads()
        self.write("config.json")
        self.release("verify", DOCKER_CONFIG=str(self.state))
        calls = self.release("verify", FAIL="--quiet ghcr.io/acme/liveness", error="livenessprobe:1.2.3` exited")
        self.assertEqual(calls.count("--version\n"), 7)

    def test_verify_accepts_only_this_workflow_tag_and_commit(self) -> None:
        self.publish_downloads()
        identity = (
            "--certificate-identity=https://github.com/Acme/csi/.github/workflows/release.yml@refs/tags/v1.2.3 "
            "--certificate-oidc-issuer=https://token.actions.githubusercontent.com "
            f"--certificate-github-workflow-sha={self.shell('git rev-parse HEAD')} "
        )
        calls = self.release("verify")
        expected = {"verify": 9, "verify-attestation": 17, "verify-blob": 1, "verify-blob-attestation": 12}
        self.assertEqual({command: calls.count(f"cosign {command} {identity}") for command in expected}, expected)
        calls = self.release("verify", FAIL="cyclonedx ghcr.io/acme/liveness", error="livenessprobe:1.2.3` exited")
        self.assertNotRegex(calls, "docker run.*livenessprobe")

    def test_verify_refuses_a_changed_archive(self) -> None:
        self.publish_downloads()
        self.registry.files[f"{DOWNLOADS}/csi-identity-1.2.3-aarch64-linux.tar.gz"] = b"changed"
        self.release("verify", error="csi-identity-1.2.3-aarch64-linux.tar.gz` in SHA256SUMS")

    def test_a_wrong_tag_is_refused(self) -> None:
        self.release("check", GITHUB_REF_TYPE="tag", GITHUB_REF_NAME="v1.2.4", error="expected the tag v1.2.3")

    def test_set_version_changes_only_our_current_version(self) -> None:
        files = {
            "docs/guides/install.md": """
                Measured with 1.2.3. Run `helm install --version NOW`, or get [it](csi-identity-NOW-x86_64.tar.gz).
                ```console
                $ skopeo copy oci-archive:a.tar:local.invalid/$name:NOW docker://example.org/$name:NOW
                $ cargo install --git https://github.com/csi-identity/csi-identity --tag vNOW
                registrar: {image: {repository: example.org/csi-node-driver-registrar, tag: NOW}}
                csi-node = "NOW"
                other: {image: {repository: example.org/other, tag: 1.2.3}}
                other = "1.2.3"
                example.org/other:1.2.3 registry.k8s.io/csi-resizer:v1.2.3 11.2.3 1.2.30 1.2.3.4
                $ docker run csi-identity:NOW --new  # since 1.2.3
                ```
                Images before `1.2.3` print `expected version 1.2.3 or later`.""",
            "deploy/templates/old.yaml": """
                {{- if semverCompare ">=1.2.3" .tag }}{{ fail "images before 1.2.3 lack this" }}{{ end }}
                image: csi-identity:NOW # new in 1.2.3""",
            "deploy/example.yaml": "# Since 1.2.3\nimage: csi-identity:NOW\ntag: NOW\nappVersion: NOW\n",
            "CHANGELOG.md": "`csi-identity:1.2.3`",
        }
        for name, text in files.items():
            self.write(f"checkout/{name}", text.replace("NOW", "1.2.3"))
        self.shell("git add . && sed -i 's/, version = .1.//' */Cargo.toml")
        for version in ("1.2.3-rc.1", "1.2.3-rc.2", "1.2.3-rc.20", "1.3.0"):
            printed = self.shell(f"scripts/release/run set-version {version}")
            for name, text in files.items():
                self.assertEqual((self.root / name).read_text(), text.replace("NOW", version))
            self.assertEqual((self.root / "Cargo.lock").read_text().count(f'"{version}"'), len(CRATES))
            self.assertEqual("kept docs/guides/install.md:2: Measured with" in printed, version == "1.2.3-rc.1")

    def test_set_version_updates_the_exact_requirements_between_our_crates(self) -> None:
        manifest = (self.root / "Cargo.toml").read_text() + "\n[workspace.dependencies]\n"
        manifest += "".join(f'{name} = {{ path = "{name}", version = "=1.2.3" }}\n' for name in CRATES)
        self.write("checkout/Cargo.toml", manifest + 'other = "=1.2.3"\n')
        self.shell("git add . && sed -i 's/{ path = .*/{ workspace = true }/' */Cargo.toml")
        for version in ("1.3.0-rc.1", "1.3.0"):
            self.shell(f"scripts/release/run set-version {version}")
            expected = manifest.replace("1.2.3", version) + 'other = "=1.2.3"\n'
            self.assertEqual((self.root / "Cargo.toml").read_text(), expected)
            self.assertEqual((self.root / "Cargo.lock").read_text().count(f'"{version}"'), len(CRATES))

    def test_set_version_leaves_no_old_version_in_our_pages(self) -> None:
        current = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
        pages = {name: (ROOT / name).read_text() for name in PAGES_WITH_THE_VERSION}
        for name, text in pages.items():
            self.assertIn(current, text, name)
            self.write(f"checkout/{name}", text)
        self.shell(f"git add . && sed -i 's/, version = .1.//; s/1.2.3/{current}/' Cargo.toml */Cargo.toml")
        for version in ("7.0.0-rc.1", "7.0.0-rc.2", "7.0.0"):
            self.shell(f"scripts/release/run set-version {version}")
            for name, text in pages.items():
                expected = re.sub(rf"(?<![\d.]){re.escape(current)}(?!\d)", version, text)
                self.assertEqual((self.root / name).read_text(), expected, name)

    def test_set_version_changes_only_the_two_versions_of_our_chart(self) -> None:
        current = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
        shutil.copytree(ROOT / "deploy/charts", self.root / "deploy/charts", dirs_exist_ok=True)
        self.shell(f"git add . && sed -i 's/, version = .1.//; s/1.2.3/{current}/' Cargo.toml */Cargo.toml")
        self.shell("scripts/release/run set-version 7.0.0-rc.1")
        added = re.findall(r"(?m)^\+(?!\+)(.*)", self.shell("git diff --no-color deploy/charts"))
        self.assertEqual(added, ["version: 7.0.0-rc.1", "appVersion: 7.0.0-rc.1"])

    def release(self, step: str, error: str = "", **variables: str) -> str:
        """Runs a step, which has to fail if there is an `error`. Returns its calls of the stand-ins."""
        calls = self.write("calls")
        command, environment = [self.root / "scripts/release/run", step], self.environment | variables
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
        self.assertEqual(result.returncode, 1 if error else 0, result.stdout + result.stderr)
        self.assertIn(error, result.stderr)
        return calls.read_text()

    def publish_downloads(self) -> dict[str, bytes]:
        """Publishes, and serves the files of the GitHub release. Returns them by name."""
        [create] = re.findall("gh release create .*", self.release("publish"))
        files = {name: (self.root / "dist" / name).read_bytes() for name in re.findall(r" dist/(\S+)", create)}
        self.registry.files |= {f"{DOWNLOADS}/{name}": content for name, content in files.items()}
        return files

    def add_binaries(self) -> None:
        """Adds the packages of the images. Only the first one links another crate."""
        dependencies = {
            "csi-identity-cli": """
                [dependencies]
                mid-crate = { path = "../mid-crate" }""",
            "csi-driver-loop": """
                [dev-dependencies]
                top-crate = { path = "../top-crate" }
                [build-dependencies]
                mid-crate = { path = "../mid-crate" }
                [target.'cfg(windows)'.dependencies]
                zero-crate = { path = "../zero-crate" }""",
        }
        for name, tables in dependencies.items():
            package = f'[package]\nname = "{name}"\nversion.workspace = true\nlicense = "MIT/Apache-2.0"'
            self.write(f"checkout/{name}/Cargo.toml", package + tables)
            self.write(f"checkout/{name}/src/main.rs")
        manifest = self.root / "Cargo.toml"
        manifest.write_text(manifest.read_text().replace(str(list(CRATES)), str([*CRATES, *dependencies])))
        self.shell("cargo generate-lockfile")

    def commit(self) -> None:
        self.shell("git -c user.name=Test -c user.email=test@example.org commit --allow-empty --message=Test")

    def shell(self, command: str) -> str:
        result = subprocess.run(
            command, shell=True, cwd=self.root, env=self.environment, capture_output=True, check=True
        )
        return result.stdout.decode().strip()

    def write(self, name: str, text: str = "") -> Path:
        path = self.state / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path


class Pins(unittest.TestCase):
    def test_actions_are_pinned_by_commit(self) -> None:
        text = "".join(file.read_text() for file in (ROOT / ".github").rglob("*.y*ml"))
        actions = [action for action in re.findall(r"\buses: *(.*)", text) if not action.startswith("./")]
        self.assertTrue(actions)
        for action in actions:
            self.assertRegex(action, r"^[\w./-]+@[0-9a-f]{40} # v\d+\.\d+\.\d+$", "see RELEASING.md")

    def test_base_images_are_pinned_by_digest(self) -> None:
        stages = re.findall(r"^FROM (\S+)(?: AS (\S+))?", DOCKERFILE, re.MULTILINE)
        images = {base for base, _ in stages} - {name for _, name in stages} - {"scratch"}
        self.assertTrue(images)
        for image in images:
            self.assertRegex(image, r":.+@sha256:[0-9a-f]{64}$", "see RELEASING.md")


if __name__ == "__main__":
    unittest.main()
