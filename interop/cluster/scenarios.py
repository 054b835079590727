"""The same claims with the sidecars of Kubernetes and with our controllers, which have to leave the same objects."""

import json
import re
import time

import cluster
import go_driver
import network
import policy
import scripted
from cluster import api, kubectl
from objects import (
    CLAIMS,
    CONTENTS,
    SNAPSHOTS,
    VOLUMES,
    Objects,
    capacities,
    events,
    flatten,
    get,
    look,
    revisions,
    volume_of,
)
from processes import Failure, wait_for
from volumes import CHART, OPTIONS, SNAPSHOT, create, nothing_is_left, wait_until_ready

# Where ours differ on purpose, and why
WANTED = {
    r"volume metadata labels csi|(kept|released) metadata labels csi": "volumes have labels, by which each node finds its own",
    r"original afterwards metadata finalizers.*cloning-protection": "a claim is free again when its clone is complete",
    r"small events": "no event says that a volume is being created when the claim is smaller than its source",
    r"capacities.*DaemonSet.*\| .*Pod": "capacities go with the pod, and so with a removed node",
    r"expand impossible .*OUT_OF_RANGE: the largest": "an error is its gRPC code and message, without the words of Go",
    r"slow_and_restarted left: 1 \| 0": "a restart while a volume is created leaves nothing behind",
}


def compare() -> str:
    """Runs all scenarios with both, and fails if a field differs for an unknown reason."""
    versions = "--api-versions=snapshot.storage.k8s.io/v1"
    cluster.import_images(cluster.helm("template", "loop", CHART, "--set=sidecars=true", versions))
    seen = []
    for ours in (False, True):
        sidecars = f"--set=sidecars={str(not ours).lower()}"
        cluster.helm("upgrade", "loop", CHART, "--namespace=kube-system", sidecars, *OPTIONS)
        objects = {scenario.__name__: scenario() for scenario in SCENARIOS}
        if not ours:
            policy.check_sidecars()
        for kind, scenarios in DRIVERS.items():
            driver = kind(ours)
            driver.start()
            objects |= {scenario.__name__: scenario(driver) for scenario in scenarios}
            driver.stop()
        seen.append(flatten(objects))
    theirs, ours = seen
    reasons: dict[str, list[str]] = {}
    for field in sorted(theirs.keys() | ours.keys()):
        if theirs.get(field) != ours.get(field):
            both = f"{field}: {theirs.get(field)} | {ours.get(field)}"
            reasons[both] = [why for words, why in WANTED.items() if re.search(words, both)]
    if unknown := [both for both, why in reasons.items() if not why]:
        raise Failure("\n".join(["theirs | ours", *unknown]))
    wanted = sorted({why for found in reasons.values() for why in found})
    return "\n  ".join([f"{len(theirs)} fields were compared. Ours differ on purpose:", *wanted]) + "\n "


def provision_and_grow() -> Objects:
    """Also with the free space for the scheduler."""
    create("growing", "loop-xfs", "300Mi")
    wait_until_ready("growing")
    objects: dict[str, object] = {"new": look("growing")}
    wait_for("the capacity of each class", lambda: len(capacities()) == 2)
    objects["capacities"] = capacities()
    kubectl("""patch pvc growing --patch '{"spec": {"resources": {"requests": {"storage": "400Mi"}}}}'""")
    wait_for("the kubelet's turn", lambda: "FileSystemResizePending" in json.dumps(get("growing")), 30)
    objects["between"] = look("growing")

    def has_grown() -> bool:
        # The kubelet looks once a minute, or when the pod changes.
        kubectl(f"annotate pod growing --overwrite time={time.time()}")
        status = get("growing")["status"]
        return status["capacity"]["storage"] == "400Mi" and "Resiz" not in json.dumps(status)

    wait_for("the volume has grown", has_grown, 60)
    wait_for("its old size is forgotten", lambda: "pre-resize" not in json.dumps(volume_of("growing")))
    return objects | {"grown": look("growing")}


def retain() -> Objects:
    """Keeps the volume of the last scenario for a while."""
    name = volume_of("growing")["metadata"]["name"]

    def volume() -> dict:
        return api(f"{VOLUMES}/{name}")

    def reclaim(policy: str) -> None:
        kubectl(f"""patch pv {name} --patch '{{"spec": {{"persistentVolumeReclaimPolicy": "{policy}"}}}}'""")

    reclaim("Retain")
    wait_for("it loses a finalizer", lambda: len(volume()["metadata"]["finalizers"]) == 1)
    kept = volume()
    kubectl("delete pod,pvc growing --timeout=60s")
    wait_for("it is released", lambda: volume()["status"]["phase"] == "Released")
    time.sleep(2)
    released = volume()
    reclaim("Delete")
    kubectl(f"wait --for=delete pv {name} --timeout=60s")
    nothing_is_left()
    return {"kept": kept, "released": released}


def copy() -> Objects:
    """Snapshot, restore and clone, and what protects their sources meanwhile."""
    create("original", "loop", "50Mi")
    wait_until_ready("original")
    kubectl("apply -f -", input=SNAPSHOT)
    kubectl("wait --for=jsonpath={.status.readyToUse}=true volumesnapshot/monday --timeout=30s")
    wait_for("the snapshot is complete", lambda: "being-created" not in json.dumps(api(CONTENTS)))
    objects: dict[str, object] = {"content": api(CONTENTS)["items"], "snapshot": api(f"{SNAPSHOTS}/monday")}
    snapshot = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"}
    with revisions(SNAPSHOTS, "monday") as snapshots, revisions(CLAIMS, "original") as originals:
        create("restored", "loop", "50Mi", source=snapshot)
        create("clone", "loop", "50Mi", source={"kind": "PersistentVolumeClaim", "name": "original"})
        wait_until_ready("restored", "clone")
        # The last change may come later.
        time.sleep(2)
    for name, states in {"snapshot": snapshots(), "original": originals()}.items():
        finalizers = {finalizer for state in states for finalizer in state["metadata"].get("finalizers", [])}
        objects[f"{name} meanwhile"], objects[f"{name} afterwards"] = sorted(finalizers), states[-1]
    create("small", "loop", "16Mi", source=snapshot)
    wait_for("a claim smaller than its source fails", lambda: "Warning ProvisioningFailed" in events("small"))
    objects |= {"restored": look("restored"), "clone": look("clone"), "small": look("small")}
    kubectl("delete pod,pvc,volumesnapshot --all --timeout=60s")
    wait_for("the snapshot is deleted", lambda: not api(CONTENTS)["items"])
    nothing_is_left()
    return objects


def delete_class() -> Objects:
    """The scheduler must not see the space of a class that is gone."""
    storage_class = json.loads(kubectl("get storageclass loop-xfs --output=json"))
    storage_class["metadata"] = {"name": "short-lived"}
    kubectl("apply -f -", input=json.dumps(storage_class))
    wait_for("it has a capacity", lambda: len(capacities()) == 3)
    kubectl("delete storageclass short-lived")
    wait_for("the capacity goes with it", lambda: len(capacities()) == 2)
    return {"left": [capacity["storageClassName"] for capacity in capacities()]}


SCENARIOS = [provision_and_grow, retain, copy, delete_class]
DRIVERS = {
    scripted.Driver: scripted.SCENARIOS,
    network.NetworkDriver: network.SCENARIOS,
    go_driver.GoDriver: go_driver.SCENARIOS,
}
