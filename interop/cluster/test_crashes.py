"""Claims, snapshots and expansions come and go while the driver and the API server are killed."""

import json
import os
import random
import signal
import time
from contextlib import suppress

import pytest

from harness import cluster
from harness.cluster import api, kubectl, until
from harness.leftovers import nothing_is_left
from harness.objects import CLAIMS, CONTENTS, PODS, SNAPSHOTS
from harness.processes import Failure
from harness.workloads import create, execute, wait_until_ready

pytestmark = pytest.mark.usefixtures("loop_driver")

KILLS, BETWEEN_CHECKS = 200, 40
MAX_CLAIMS = 12
# Ext4 stays as it is: in a container, growing it can be forbidden.
EXT4, XFS, GROWN_XFS = 20, 300, 360
# A copy keeps the name that is in it already.
COMMAND = "[ -s /data/name ] || echo {name} >/data/name; sync; touch /tmp/written; sleep infinity"


class Storage:
    """All claims and snapshots, with the name that is in them."""

    def __init__(self, chance: random.Random) -> None:
        self.chance = chance
        self.claims: dict[str, str] = {}
        self.snapshots: dict[str, str] = {}
        # What everything could be copied from at the last check
        self.complete: list[str] = []
        self.sizes: dict[str, int] = {}
        self.number = 0

    def change(self) -> None:
        """Starts something, and does not wait for it."""
        actions = [self.delete, self.grow, self.take_snapshot]
        if len(self.claims) < MAX_CLAIMS:
            actions += [self.create, lambda: self.create(size=XFS), self.clone, self.restore]
        self.chance.choice(actions)()

    def create(self, content: str | None = None, source: dict[str, str] | None = None, size: int = EXT4) -> None:
        self.number += 1
        name = f"claim-{self.number}"
        create(name, "loop" if size == EXT4 else "loop-xfs", f"{size}Mi", COMMAND.format(name=name), source)
        self.claims[name], self.sizes[name] = content or name, size

    def clone(self) -> None:
        if names := [name for name in self.complete if name in self.claims]:
            name = self.chance.choice(names)
            source = {"kind": "PersistentVolumeClaim", "name": name}
            self.create(self.claims[name], source, self.size_of_copy(name))

    def restore(self) -> None:
        if names := [name for name in self.complete if name in self.snapshots]:
            name = self.chance.choice(names)
            source = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name}
            self.create(self.snapshots[name], source, self.sizes[name])

    def take_snapshot(self) -> None:
        if names := [name for name in self.complete if name in self.claims]:
            claim = self.chance.choice(names)
            self.number += 1
            name = f"snapshot-{self.number}"
            spec = {"volumeSnapshotClassName": "loop", "source": {"persistentVolumeClaimName": claim}}
            snapshot = {"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot"}
            api(SNAPSHOTS, snapshot | {"metadata": {"name": name}, "spec": spec})
            self.snapshots[name], self.sizes[name] = self.claims[claim], self.size_of_copy(claim)

    def size_of_copy(self, name: str) -> int:
        """The source may grow before it is copied."""
        return EXT4 if self.sizes[name] == EXT4 else GROWN_XFS

    def grow(self) -> None:
        if names := [name for name in self.claims if XFS <= self.sizes[name] < GROWN_XFS]:
            name = self.chance.choice(names)
            if api(f"{CLAIMS}/{name}")["status"]["phase"] == "Bound":
                self.sizes[name] += 10
                patch = {"spec": {"resources": {"requests": {"storage": f"{self.sizes[name]}Mi"}}}}
                kubectl(f"patch pvc {name} --patch '{json.dumps(patch)}'")

    def delete(self) -> None:
        """Deletes something that nothing is being copied from, finished or not."""
        names = [name for name in self.claims | self.snapshots if name not in self.complete]
        if names:
            self.remove(self.chance.choice(names))

    def remove(self, name: str) -> None:
        if name in self.claims:
            del self.claims[name]
            kubectl(f"delete pod,pvc {name} --wait=false")
        else:
            del self.snapshots[name]
            kubectl(f"delete volumesnapshot {name} --wait=false")

    def check(self) -> None:
        """Waits until all is done, and looks for what has been lost. Then it deletes half of everything."""
        if self.claims:
            wait_until_ready(*self.claims, seconds=180)
        for name, content in self.claims.items():
            execute(name, "while ! [ -e /tmp/written ]; do sleep 0.1; done")
            found = execute(name, "cat /data/name").strip()
            assert found == content, f"{name} has {found!r} and not {content!r}"
        for name in self.snapshots:
            # After a few conflicts, the snapshot-controller pauses for one or two minutes.
            kubectl(f"wait --for=jsonpath={{.status.readyToUse}}=true volumesnapshot/{name} --timeout=200s")
        until("all claims have their size", lambda: not self.small(), 120)
        everything = [*self.claims, *self.snapshots]
        for name in self.chance.sample(everything, len(everything) // 2):
            self.remove(name)
        self.complete = [*self.claims, *self.snapshots]

    def small(self) -> list[str]:
        """Claims that have not grown yet, whose pods are changed so that the kubelet looks."""
        claims = {claim["metadata"]["name"]: claim for claim in api(CLAIMS)["items"]}
        small = [
            name for name in self.claims if claims[name]["status"]["capacity"]["storage"] != f"{self.sizes[name]}Mi"
        ]
        for name in small:
            kubectl(f"annotate pod {name} --overwrite time={time.time()}")
        return small


@pytest.mark.timeout(3600)
def test_driver_and_api_server_are_killed():
    seed = random.randrange(1_000_000)
    storage = Storage(random.Random(seed))
    began, killed = time.monotonic(), {"driver": 0, "API server": 0}
    try:
        for number in range(KILLS):
            if number and number % BETWEEN_CHECKS == 0:
                storage.check()
            storage.change()
            storage.change()
            time.sleep(storage.chance.uniform(0, 1))
            victim = storage.chance.choice(list(killed))
            killed[victim] += 1
            if victim == "driver":
                kill_driver()
            else:
                cluster.parts["apiserver"].kill()
                cluster.parts.pop("apiserver").wait()
                cluster.start_part("apiserver")
        storage.check()
        kubectl("delete pod,pvc,volumesnapshot --all --wait=false")
        helped = help_kubernetes()
        until("all claims and snapshots are deleted", is_everything_gone, 180)
        nothing_is_left()
    except (Failure, AssertionError) as failure:
        raise Failure(f"{failure} (seed {seed}, after {killed})\n{what_is_left()}") from failure
    kills = " and ".join(f"{count} of the {victim}" for victim, count in killed.items())
    result = (
        f"{kills} in {time.monotonic() - began:.0f} s, {storage.number} claims and snapshots, nothing is lost or left"
    )
    print(f"{result}; restarted for what they had missed: {', '.join(helped)}" if helped else result)


def help_kubernetes() -> list[str]:
    """Restarts parts of Kubernetes that have missed something, which they notice only then."""
    until("all pods are deleted", lambda: not api(PODS)["items"], 120)
    # What needs no help is done after this.
    time.sleep(15)
    mark_deleted_contents()
    time.sleep(15)
    missed = {
        # It takes a driver that dies before NodeGetCapabilities for one that has not mounted the volume.
        "kubelet": any(cluster.KUBELET.glob("pods/*/volumes/kubernetes.io~csi/*/mount")),
        # It waits for a content that is gone already.
        "snapshot-controller": bool(api(SNAPSHOTS)["items"]) and not api(CONTENTS)["items"],
    }
    parts = [part for part, has_missed in missed.items() if has_missed]
    for part in parts:
        cluster.stop_part(part)
        cluster.start_part(part)
    if parts:
        # The driver would wait up to five minutes before it tries to delete such a volume again.
        kubectl("rollout restart daemonset/loop --namespace=kube-system")
        kubectl("rollout status daemonset/loop --namespace=kube-system --timeout=60s")
    return parts


def mark_deleted_contents() -> None:
    """If its patch fails once, the snapshot-controller has this annotation only in its cache. No snapshotter deletes
    a snapshot without it."""
    key = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted"
    for metadata in (content["metadata"] for content in api(CONTENTS)["items"]):
        if "deletionTimestamp" in metadata and key not in metadata.get("annotations", {}):
            print(f"the snapshot-controller has not marked {metadata['name']}")
            kubectl(f"annotate volumesnapshotcontent {metadata['name']} {key}=yes")


def what_is_left() -> str:
    objects = "pods,pvc,pv,volumesnapshots,volumesnapshotcontents"
    columns = {
        "KIND": "kind",
        "NAME": "metadata.name",
        "DELETED": "metadata.deletionTimestamp",
        "KEPT BY": "metadata.finalizers",
    }
    return kubectl(f"get {objects} -o custom-columns={','.join(f'{name!r}:.{path}' for name, path in columns.items())}")


def is_everything_gone() -> bool:
    if api(SNAPSHOTS)["items"] or api(CONTENTS)["items"]:
        return False
    claims = api(CLAIMS)["items"]
    for claim in claims:
        # The snapshot-controller forgets to remove it if the API server is killed at that moment.
        if claim["metadata"]["finalizers"] == ["snapshot.storage.kubernetes.io/pvc-as-source-protection"]:
            patch = json.dumps({"metadata": {"finalizers": None}})
            kubectl(f"patch pvc {claim['metadata']['name']} --type=merge --patch '{patch}'")
    return not claims


def kill_driver() -> None:
    """Also when it is just starting, or not there."""
    for pid in cluster.processes("csi-driver-loop"):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
