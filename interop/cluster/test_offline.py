"""The steps of docs/guides/install.md, from the archives of deploy/dist to a registered driver, without internet."""

import json
import os
import re
import shlex
import shutil

import pytest

from harness import cluster
from harness.cluster import WORK, kubectl, until
from harness.objects import is_registered
from harness.pages import ROOT, blocks
from harness.registry import CTR, REGISTRY, start_registry

NAME = "trial.example.org"
PAGE = ROOT / "docs/guides/install.md"
[START, REMOVE] = [block for block in blocks(PAGE, "console") if "trial" in block]
SITE = WORK / "site"
SIDECARS = ["csi-node-driver-registrar", "livenessprobe", "csi-provisioner", "csi-attacher", "csi-resizer"]
SIDECARS += ["csi-snapshotter"]


@pytest.fixture(autouse=True)
def site(afterwards):
    """A directory with the archives, unpacked."""
    shutil.copytree(ROOT / "dist", SITE)
    afterwards.callback(shutil.rmtree, SITE)
    (SITE / "bin").mkdir()
    skopeo = [shutil.which("skopeo"), f"--registries-conf={SITE}/registries.conf"]
    for name, command in {"kubectl": cluster.KUBECTL, "skopeo": skopeo}.items():
        (SITE / "bin" / name).write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
        (SITE / "bin" / name).chmod(0o755)
    (SITE / "registries.conf").write_text(f'[[registry]]\nlocation = "{REGISTRY}"\ninsecure = true\n')
    follow("Unpack the binary")
    assert not our_images()


@pytest.mark.parametrize(("suffix", "names"), [("image", ["csi-identity"]), ("sidecars", SIDECARS)])
def test_an_archive_has_only_names_that_no_node_can_pull(suffix, names):
    [archive] = SITE.glob(f"*-{os.uname().machine}-linux-{suffix}.tar")
    for file in ("index.json", "manifest.json"):
        text = cluster.output(["tar", "--extract", "--to-stdout", f"--file={archive}", file])
        assert set(re.findall(r'"([^":]+/[^":]+):', text)) == {f"local.invalid/{name}" for name in names}


def test_image_from_the_archive(afterwards):
    afterwards.callback(remove_example)
    follow("Load the image with containerd")
    assert re.search(rf"{cluster.NODE} +{NAME}", run(START))
    daemon_set = json.loads(kubectl("get daemonset/trial-example-org-node --namespace=trial-example-org --output=json"))
    containers = daemon_set["spec"]["template"]["spec"]["containers"]
    assert {container["image"].split("/")[0] for container in containers} == {"local.invalid"}
    [archive] = SITE.glob(f"*-{os.uname().machine}-linux-sidecars.tar")
    cluster.output([*CTR, "images", "import", archive])
    images = our_images()
    for name in SIDECARS:
        [image] = [image for image in images if f"/{name}:" in image]
        assert version_in_a_pod(image).startswith(name)


def test_images_from_a_private_registry(afterwards):
    afterwards.callback(remove_example)
    start_registry(afterwards)
    follow("Or push the image to a private registry")
    run(START.replace("local.invalid", REGISTRY))
    assert is_registered(NAME)
    [image] = [image for image in our_images() if "@" not in image]
    assert image.startswith(f"{REGISTRY}/")
    for name in SIDECARS:
        assert version_in_a_pod(image.replace("csi-identity", name)).startswith(name)


def follow(heading):
    """Runs the commands of a section of the page, and returns their output."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return run("".join(re.findall("^```console\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)))


def run(script):
    """Runs the commands of a console block, and returns their output."""
    script = re.sub(r"(?m)^\$ ", "", script).replace("registry.example.org", REGISTRY)
    environment = os.environ | {
        "PATH": f"{SITE}/bin:{os.environ['PATH']}",
        "CONTAINERD_ADDRESS": f"{WORK}/containerd.sock",
        "TMPDIR": str(SITE),
    }
    script = script.replace("x86_64", os.uname().machine)
    return cluster.output(["bash", "-eo", "pipefail", "-c", script], cwd=SITE, env=environment)


def version_in_a_pod(image):
    """Starts the entry point of an image as a user other than root."""
    user = '{"spec": {"securityContext": {"runAsUser": 65534}}}'
    kubectl(f"run version --image={image} --restart=Never --overrides='{user}' -- --version")
    kubectl("wait pod/version --for=jsonpath={.status.phase}=Succeeded --timeout=60s")
    output = kubectl("logs version")
    kubectl("delete pod version")
    return output


def our_images():
    images = cluster.output([*CTR, "images", "list", "--quiet"]).split()
    ours = f"{REGISTRY}/|local.invalid/({'|'.join(['csi-identity', *SIDECARS])})"
    return [image for image in images if re.match(ours, image)]


def remove_example():
    run(REMOVE)
    until("the driver is gone", lambda: not is_registered(NAME), 60)
    cluster.output([*CTR, "images", "remove", *our_images()])
