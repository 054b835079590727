"""Drivers that fail or attach their volumes. Kubernetes' sidecars and our controllers have to leave the same objects."""

import json
import time
from collections.abc import Callable
from itertools import pairwise

import pytest

from harness import cluster
from harness.cluster import NODE, api, kubectl, until
from harness.objects import (
    CLAIMS,
    CONTENTS,
    LEASES,
    VOLUMES,
    Objects,
    attachments,
    compare,
    events,
    get,
    is_registered,
    look,
    revisions,
    volume_of,
)
from harness.processes import Failure
from harness.scripted import (
    CLASS,
    DEADLINE_EXCEEDED,
    DIR,
    INTERNAL,
    INVALID_ARGUMENT,
    NAME,
    RESOURCE_EXHAUSTED,
    Driver,
    GoDriver,
    NetworkDriver,
)
from harness.workloads import create, wait_for_snapshot, wait_until_ready

pytestmark = pytest.mark.usefixtures("add_ons")

NEEDS_CLASSES = pytest.mark.needs_kubernetes("1.34", reason="VolumeAttributesClasses")
CHANGES = """\
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: silver}
driverName: scripted.example.org
parameters: {speed: "1"}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: gold}
driverName: scripted.example.org
parameters: {speed: "2"}
"""
SNAPSHOT = """\
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: mock}
driver: scripted.example.org
deletionPolicy: Delete
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: mock}
spec: {volumeSnapshotClassName: mock, source: {persistentVolumeClaimName: mock}}
"""


def full(driver: Driver) -> Objects:
    """A full node gives the claim back to the scheduler."""
    driver.fail(RESOURCE_EXHAUSTED)
    with revisions(CLAIMS, "full") as claims:
        create("full", "scripted", "1Gi")
        until("an event", lambda: "Warning ProvisioningFailed" in events("full"), 30)
        driver.work()
        wait_until_ready("full")
    nodes = [claim["metadata"].get("annotations", {}).get("volume.kubernetes.io/selected-node") for claim in claims()]
    objects = {**look("full"), "given back": (cluster.NODE, None) in pairwise(nodes)}
    driver.forget("full")
    return objects


def slow(driver: Driver) -> Objects:
    """A claim is deleted before it is known whether there is a volume for it."""
    return {"left": delete_early(driver, "slow", lambda: None)}


def slow_and_restarted(driver: Driver) -> Objects:
    """The same, and the provisioner restarts meanwhile."""

    def restart() -> None:
        driver.kill()
        driver.start()

    return {"left": delete_early(driver, "restarted", restart)}


def delete_early(driver: Driver, claim: str, meanwhile: Callable[[], None]) -> int:
    """Returns how many volumes are left."""
    driver.fail(DEADLINE_EXCEEDED)
    create(claim, "scripted", "1Gi")
    until("there is a volume", driver.volumes, 30)
    kubectl(f"delete pod,pvc {claim} --timeout=60s")
    meanwhile()
    driver.work()
    try:
        until("the volume is deleted", lambda: not driver.volumes(), 20)
    except Failure:
        pass
    left = driver.volumes()
    for volume in left:
        (DIR / "volumes" / volume).unlink()
    return len(left)


def wrong(driver: Driver) -> Objects:
    """Parameters that cannot work are tried again when the StorageClass is another one."""
    driver.fail(INVALID_ARGUMENT)
    before = driver.calls().count("CreateVolume")
    create("wrong", "scripted", "1Gi")
    until("an event", lambda: "Warning ProvisioningFailed" in events("wrong"), 30)
    time.sleep(5)
    calls = driver.calls().count("CreateVolume") - before
    driver.work()
    kubectl("delete storageclass scripted")
    kubectl("apply -f -", input=CLASS)
    wait_until_ready("wrong")
    driver.forget("wrong")
    return {"calls in five seconds": calls}


def attach(driver: Driver) -> Objects:
    """The driver refuses at first."""
    driver.fail(INTERNAL, "ControllerPublishVolume")
    create("attached", "scripted", "1Gi")
    # Before that, the driver may not be registered yet.
    until("the error of the driver", lambda: "as the test wants it" in json.dumps(attachments()), 60)
    error = attachments()[0]["status"]["attachError"]
    # Older API servers drop the field.
    assert "errorCode" in error or cluster.version.is_before("1.35")
    driver.work("ControllerPublishVolume")
    wait_until_ready("attached")
    objects = {**look("attached"), "attachment": attachments()[0], "code": error.get("errorCode")}
    name = volume_of("attached")["metadata"]["name"]
    kubectl("delete pod attached --timeout=60s")
    until("the volume is detached", lambda: not attachments(), 60)
    calls = driver.calls().count("ControllerUnpublishVolume")
    objects |= {"detached": api(f"{VOLUMES}/{name}"), "calls to detach": calls}
    driver.forget("attached")
    return objects


def expand(driver: Driver) -> Objects:
    """A size that the driver cannot have, and one that it can."""
    create("expanded", "scripted", "1Gi")
    wait_until_ready("expanded")

    def ask(size: str) -> None:
        kubectl(
            f"""patch pvc expanded --patch '{{"spec": {{"resources": {{"requests": {{"storage": "{size}"}}}}}}}}'"""
        )

    def ask_too_much(error: str) -> Objects:
        ask("10Ti")
        until("an error", lambda: error in json.dumps(get("expanded")), 30)
        until("an event", lambda: "Warning VolumeResizeFailed" in events("expanded"), 30)
        return look("expanded")

    def grow() -> Objects:
        ask("5Gi")
        until("the volume has grown", lambda: get("expanded")["status"]["capacity"]["storage"] == "5Gi", 60)
        until("the expansion is over", lambda: "Resiz" not in json.dumps(get("expanded")["status"]), 30)
        until("an event", lambda: "Normal VolumeResizeSuccessful" in events("expanded"), 30)
        return look("expanded")

    if cluster.version.is_before("1.32"):
        # The request cannot be lowered, and only a condition has the error.
        objects = {"expanded": grow(), "impossible": ask_too_much("ControllerResizeError")}
    else:
        objects = {"impossible": ask_too_much("ControllerResizeInfeasible"), "expanded": grow()}
    driver.forget("expanded")
    return objects


def change(driver: Driver) -> Objects:
    """A volume gets other attributes, which the driver refuses once."""

    def ask(name: str) -> None:
        kubectl(f"""patch pvc changed --patch '{{"spec": {{"volumeAttributesClassName": "{name}"}}}}'""")

    def has(name: str) -> bool:
        status = get("changed")["status"]
        return status.get("currentVolumeAttributesClassName") == name and "modifyVolumeStatus" not in status

    kubectl("apply -f -", input=CHANGES)
    create("changed", "scripted", "1Gi")
    wait_until_ready("changed")
    ask("silver")
    until("the volume is changed", lambda: has("silver"), 30)
    objects = {"changed": look("changed")}
    driver.fail(INVALID_ARGUMENT, "ControllerModifyVolume")
    ask("gold")
    until("an error", lambda: "Infeasible" in json.dumps(get("changed")), 30)
    objects |= {"refused": look("changed")}
    driver.work("ControllerModifyVolume")
    ask("silver")
    until("the volume is as before", lambda: has("silver"), 30)
    objects |= {"restored": look("changed")}
    driver.forget("changed")
    return objects


def lose(driver: Driver) -> Objects:
    """Somebody detaches a volume in the console of the cloud."""
    create("lost", "scripted", "1Gi")
    wait_until_ready("lost")
    [file] = (DIR / "attached").iterdir()
    file.unlink()
    until("the volume is attached again", file.exists, 30)
    objects = {"attached again": attachments()[0]}
    driver.forget("lost")
    return objects


def be_drained(driver: Driver) -> Objects:
    """Deletes everything at once, as when a namespace is deleted."""
    names = [f"many-{number}" for number in range(5)]
    for name in names:
        create(name, "scripted", "1Gi")
    wait_until_ready(*names)
    nodes = {attachment["spec"]["nodeName"] for attachment in attachments()}
    kubectl("delete pod,pvc --all --timeout=90s")
    until("nothing is left", lambda: not (attachments() or driver.volumes() or api(VOLUMES)["items"]), 60)
    return {"only on this node": nodes == {NODE}}


def live(driver: GoDriver) -> Objects:
    """A volume from the claim to its deletion, with a snapshot and a copy."""
    create("mock", "scripted", "1Gi")
    wait_until_ready("mock")
    (attachment,) = attachments()
    objects: dict[str, object] = {"new": look("mock"), "attachment": attachment}
    kubectl("""patch pvc mock --patch '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'""")
    until("the volume grows", lambda: get("mock")["status"]["capacity"]["storage"] == "2Gi", 30)
    until("the expansion is over", lambda: "Resiz" not in json.dumps(get("mock")["status"]), 30)
    kubectl("apply -f -", input=SNAPSHOT)
    wait_for_snapshot("mock")
    until("the snapshot is complete", lambda: "being-created" not in json.dumps(api(CONTENTS)))
    objects |= {"grown": look("mock"), "content": api(CONTENTS)["items"]}
    snapshot = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "mock"}
    create("copy", "scripted", "2Gi", source=snapshot)
    wait_until_ready("copy")
    objects |= {"copy": look("copy")}
    name = volume_of("mock")["metadata"]["name"]
    kubectl(f"""patch pv {name} --patch '{{"spec": {{"persistentVolumeReclaimPolicy": "Retain"}}}}'""")
    kubectl("delete pod,pvc,volumesnapshot --all --timeout=90s")
    until("both are detached", lambda: not attachments(), 60)
    until("the copy is deleted", lambda: len(api(VOLUMES)["items"]) == 1, 60)
    until("the volume is released", lambda: api(f"{VOLUMES}/{name}")["status"]["phase"] == "Released", 30)
    objects |= {"kept": api(f"{VOLUMES}/{name}")}
    kubectl(f"""patch pv {name} --patch '{{"spec": {{"persistentVolumeReclaimPolicy": "Delete"}}}}'""")
    kubectl(f"wait --for=delete pv/{name} --timeout=60s")
    until("the snapshot is deleted", lambda: not api(CONTENTS)["items"])
    kubectl("delete volumesnapshotclass mock")
    return objects


@pytest.mark.parametrize("scenario", [full, slow, slow_and_restarted, wrong])
def test_same_objects_when_the_storage_fails(scenario):
    run_with_both(Driver, scenario)


@pytest.mark.parametrize("scenario", [attach, expand, pytest.param(change, marks=NEEDS_CLASSES), lose, be_drained])
def test_same_objects_with_attached_volumes(scenario):
    run_with_both(NetworkDriver, scenario)


def test_same_objects_with_a_driver_in_go():
    run_with_both(GoDriver, live)


def run_with_both(kind, scenario):
    seen = []
    for ours in (False, True):
        # Otherwise ours would wait until those of the sidecars expire.
        api(LEASES, method="DELETE")
        driver = kind(ours)
        driver.start()
        until("the kubelet knows the driver", lambda: is_registered(NAME), 30)
        seen.append({scenario.__name__: scenario(driver)})
        until("the PersistentVolumes are deleted", lambda: not api(VOLUMES)["items"], 30)
        driver.stop()
    print(compare(*seen))
