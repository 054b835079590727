"""The repairs of docs/guides/troubleshooting.md for a PVC that is being deleted or Lost."""

import json
import subprocess

import pytest

from harness import cluster
from harness.cluster import WORK, api, kubectl, until
from harness.objects import VOLUMES, get, volume_of
from harness.pages import ROOT, blocks
from harness.workloads import create, execute, start_pod, wait_until_ready

RETAIN, RESERVE = "Troubleshooting", "Recreate a PVC that is being deleted"
RECREATE = "Recreate the PV of a Lost PVC"


@pytest.fixture
def pv(loop_driver, afterwards):
    """The name of a PV with the policy Delete, whose pod has written a file."""
    create("data", "loop", "16Mi")
    wait_until_ready("data")
    execute("data", "echo monday >/data/file")
    name = get("data")["spec"]["volumeName"]
    afterwards.callback(kubectl, f"patch pv {name} --patch 'spec: {{persistentVolumeReclaimPolicy: Delete}}'")
    return name


@pytest.mark.parametrize("deletes_pv", [False, True])
def test_a_terminating_pvc_is_recreated_with_its_disk(pv, deletes_pv):
    kubectl("delete --wait=false pvc/data" + f" pv/{pv}" * deletes_pv)
    assert "not found" in follow(RETAIN, "NAMESPACE=other", succeeds=False)
    for _ in range(2):
        assert f"retained: {pv} of default/data" in follow(RETAIN)
    assert "got Bound" in follow(RESERVE, f"PV={pv}", succeeds=False)
    kubectl("delete pod data --timeout=60s")
    if deletes_pv:
        until("the PV is gone", lambda: not api(VOLUMES)["items"], 60)
        kubectl(f"create -f {WORK}/{pv}.retained.yaml")
    until("the PV is released", lambda: api(f"{VOLUMES}/{pv}")["status"]["phase"] == "Released", 60)
    follow(RESERVE, f"PV={pv}")
    create("data", "loop", "16Mi")
    wait_until_ready("data")
    assert "got Bound" in follow(RESERVE, f"PV={pv}", succeeds=False)
    assert execute("data", "cat /data/file") == "monday\n"


def test_a_lost_pvc_gets_its_disk_from_an_outdated_manifest(pv):
    saved, file = volume_of("data"), WORK / "pv.yaml"
    saved["spec"]["claimRef"]["uid"] = "00000000-0000-0000-0000-000000000000"
    kubectl("delete pod data --timeout=60s")
    kubectl(f"delete pv {pv} --wait=false")
    kubectl(f"patch pv {pv} --type merge --patch 'metadata: {{finalizers: null}}'")
    until("the PVC is Lost", lambda: get("data")["status"]["phase"] == "Lost", 60)

    file.write_text(json.dumps(saved | {"metadata": {"name": "other"}}))
    assert "expected Lost other" in follow(RECREATE, succeeds=False)
    file.write_text(json.dumps(saved | {"spec": saved["spec"] | {"accessModes": []}}))
    assert "is invalid" in follow(RECREATE, succeeds=False)
    file.write_text(json.dumps(saved))
    follow(RECREATE)
    until("the PVC is Bound", lambda: get("data")["status"]["phase"] == "Bound", 60)
    assert "got Bound" in follow(RECREATE, succeeds=False)
    start_pod("data")
    wait_until_ready("data")
    assert execute("data", "cat /data/file") == "monday\n"


def follow(heading, variables="", succeeds=True):
    """Runs the blocks below a heading, which the Chinese page has too. Returns all that they print."""
    steps = blocks(ROOT / "docs/guides/troubleshooting.md", "bash", heading)
    assert steps and set(steps) <= set(blocks(ROOT / "docs/zh-CN/troubleshooting.md", "bash"))
    tool = f'kubectl() {{ {" ".join(map(str, cluster.KUBECTL))} "$@"; }}'
    script = "\n".join(["exec 2>&1", tool, "NAMESPACE=default PVC=data", variables, *steps])
    ended = subprocess.run(["bash", "-c", script], cwd=WORK, stdout=subprocess.PIPE, text=True, check=False)
    assert (ended.returncode == 0) == succeeds, ended.stdout
    return ended.stdout
