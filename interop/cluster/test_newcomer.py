"""The cluster as newcomers see it: they follow the tutorial, the Node service's page and csi-driver-loop's README."""

import re
from pathlib import Path

import pytest

from harness import cluster, loop
from harness.build import DRIVER_PAGE, NEWCOMER
from harness.cluster import kubectl, until
from harness.leftovers import nothing_is_left
from harness.objects import is_registered
from harness.pages import ROOT, blocks
from harness.processes import BUILT, Failure
from harness.workloads import execute, wait_until_ready

pytestmark = pytest.mark.usefixtures("loop_driver")

LOOP_PAGE = ROOT / "crates/csi-driver-loop/README.md"
# Where the driver of the page keeps its volumes
DATA = Path("/var/lib/images")


def test_driver_made_with_the_docs():
    """Goes from the page's image to a pod with a volume, and back."""
    [driver, pod] = blocks(DRIVER_PAGE, "yaml")
    [image] = re.findall("image: (.*)", driver)
    cluster.import_image(image, ["images", *(NEWCOMER / "programs").read_text().split()])
    cluster.import_images(pod)
    (cluster.WORK / "images.yaml").write_text(driver)
    (cluster.WORK / "pod.yaml").write_text(pod)
    steps = re.findall(r"^\$ kubectl (.*)\n((?:[^$].*\n)*)", "".join(blocks(DRIVER_PAGE, "console")), re.MULTILINE)
    for command, expected in steps:
        if command == "delete -f images.yaml":
            until("the volume is deleted", lambda: not kubectl("get pv --output name"), 60)
        follow(command, expected)
    nothing_is_left()
    assert not [file for file in DATA.rglob("*") if file.is_file()]


def test_inline_volume_of_the_example():
    [manifest] = blocks(ROOT / "docs/reference/node-service.md", "yaml")
    socket = cluster.KUBELET / "plugins/files.sock"
    register = ["--register", f"--plugin-registration-path={cluster.KUBELET}/plugins_registry"]
    flags = [f"--endpoint=unix://{socket}", f"--node-id={cluster.NODE}", *register]
    driver = cluster.run(BUILT / "inline-driver", *flags, log="inline")
    until("the driver is registered", lambda: is_registered("files.acme.io"), 30)
    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    wait_until_ready("hello")
    assert execute("hello", "touch /files/new 2>/dev/null || cat /files/*").strip() == "hello, hello"
    [volume] = cluster.KUBELET.glob("pods/*/volumes/kubernetes.io~csi/files")
    assert [path for path in cluster.mounts() if path.startswith(str(volume))] == [f"{volume}/mount"]

    kubectl("delete pod hello --timeout=60s")
    until("the kubelet removes the volume", lambda: not volume.exists(), 30)
    nothing_is_left()
    kubectl("delete csidriver files.acme.io")
    driver.terminate()
    assert driver.wait() == 0


def test_the_chart_runs_the_image_that_the_readme_builds_and_that_no_node_can_pull():
    [commands] = blocks(LOOP_PAGE, "console", "Install it")
    [built] = re.findall(r"docker build .* -t (\S+)", commands)
    images = re.findall(r"\bimage: (\S+)", cluster.helm("template", "loop", loop.CHART))
    assert set(images) == {built} and built.startswith("local.invalid/") and "--set" not in commands


@pytest.mark.parametrize("storage_class", ["loop", "loop-xfs"])
def test_manifests_in_the_readme_of_csi_driver_loop(storage_class):
    examples = blocks(LOOP_PAGE, "yaml")
    for values in (it for it in examples if "apiVersion:" not in it):
        (cluster.WORK / "values.yaml").write_text(values)
        cluster.helm("template", "loop", loop.CHART, f"--values={cluster.WORK}/values.yaml")
    manifest = "---\n".join(it for it in examples if "apiVersion:" in it)
    manifest = manifest.replace("storageClassName: loop", f"storageClassName: {storage_class}")
    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    kubectl("wait --for=condition=Ready pod --all --timeout=120s")
    kubectl("delete -f -", input=manifest)


def test_the_readme_of_csi_driver_loop_leads_to_a_running_pod_on_an_overlay():
    loop.uninstall()
    layers = ",".join(f"{layer}dir={layer}" for layer in ("lower", "upper", "work"))
    cluster.shell(f"""mount --mkdir -t tmpfs tmpfs /run/layers; cd /run/layers; mkdir lower upper work
        mount -t overlay -o {layers} top {cluster.DATA}; rm -rf {cluster.KUBELET}/plugins/{loop.NAME}""")
    manifest = blocks(LOOP_PAGE, "yaml", "Use it")[0]
    cluster.import_images(cluster.helm("template", "loop", loop.CHART) + manifest)
    cluster.helm("install", "loop", loop.CHART, "--namespace=kube-system")
    kubectl("apply -f -", input=manifest)
    until("an event has advice", lambda: "helm upgrade" in kubectl("describe pvc data"), 120)
    description = kubectl("describe pvc data")
    print(description)
    [advice] = set(re.findall("`helm (.*?)`", description))
    names = {"RELEASE": "loop", "CHART": loop.CHART, "NAMESPACE": "kube-system"}
    cluster.helm(*(names.get(word, word) for word in advice.split()))
    kubectl("wait --for=condition=Ready pod/data --timeout=120s")
    assert kubectl("exec data -- cat /data/starts")
    kubectl("delete -f -", input=manifest)
    cluster.stop()


def follow(command: str, expected: str) -> None:
    """Runs a command of kubectl that prints what is expected. It may fail only if the page shows that."""
    try:
        output = kubectl(command, cwd=cluster.WORK)
    except Failure as failure:
        output = str(failure)
        if not expected:
            raise
    assert expected in output, f"kubectl {command}"
