"""A reader follows the agent's guide, and deploys a driver with the two manifests of deploy/."""

import re

import yaml

from harness import cluster, deployment, scripted, status
from harness.cluster import NODE, WORK, kubectl, until
from harness.leftovers import nothing_is_left
from harness.objects import is_registered
from harness.pages import ROOT, blocks
from harness.processes import BUILT

PAGE = ROOT / "docs/guides/agent.md"
NAME = "disk.example.org"
LOGS = f"logs --namespace={deployment.NAMESPACE} --selector=app={deployment.NAME} --container=agent --tail=-1"


def test_volume_is_created_attached_expanded_and_deleted_through_the_deployment(viewer):
    [mounts, volume] = blocks(PAGE, "yaml")
    nodes = (ROOT / "deploy/daemonset.yaml").read_text().replace("attachRequired: false", "attachRequired: true")
    save("daemonset.yaml", with_driver(nodes, [f"--node-id={NODE}"], resources={}, **yaml.safe_load(mounts)))
    save("controller.yaml", with_driver(deployment.MANIFEST, []))
    save("volume.yaml", volume)
    [verify, run_nodes, run_controllers, create, expand, delete] = blocks(PAGE, "console")

    cluster.output([BUILT / "csi-identity", *verify.removeprefix("$ csi-identity").split()], cwd=WORK)
    follow(run_nodes)
    follow(run_controllers)
    status.wait_for_report(NAME, "four leaders", lambda report: len(report["leaders"]) == 4 and not report["problems"])
    follow(create)
    [disk] = scripted.DIR.glob("volumes/*")
    assert (scripted.DIR / "attached" / disk.name).read_text() == NODE
    follow(expand)
    assert disk.stat().st_size == 2 << 30
    # The scripted driver mounts nothing, and unpublishes only an empty directory.
    kubectl("exec example -- rm /data/file")
    follow(delete)
    nothing_is_left()
    assert not [*scripted.DIR.glob("volumes/*"), *scripted.DIR.glob("attached/*")]
    assert "forbidden" not in kubectl(LOGS)

    kubectl("delete -f controller.yaml -f daemonset.yaml --cascade=foreground --timeout=90s", cwd=WORK)
    until("the kubelet forgets the driver", lambda: not is_registered(NAME), 30)


def with_driver(manifest, flags, **fields):
    """Puts the scripted driver into the container `driver`. A directory of the node acts as its storage array."""
    objects = list(yaml.safe_load_all(manifest))
    pod = objects[-1]["spec"]["template"]["spec"]
    [driver] = [container for container in pod["containers"] if container["name"] == "driver"]
    arguments = ["--endpoint=unix:///csi/csi.sock", "--network", "--dir=/array", f"--name={NAME}", *flags]
    driver.update(fields, image="example.org/scripted-driver:1", args=arguments)
    driver["volumeMounts"].append({"name": "array", "mountPath": "/array"})
    pod["volumes"].append({"name": "array", "hostPath": {"path": str(scripted.DIR), "type": "DirectoryOrCreate"}})
    return yaml.safe_dump_all(objects)


def save(name, manifest):
    cluster.import_images(manifest)
    (WORK / name).write_text(manifest)


def follow(block):
    """Runs the kubectl commands of a block, and expects the output that the page shows."""
    for command, expected in re.findall(r"^\$ kubectl (.*)\n((?:[^$].*\n)*)", block, re.MULTILINE):
        assert expected in kubectl(command, cwd=WORK), command
