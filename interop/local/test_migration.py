"""Gives generated in-tree volumes and classes to our translation and to Kubernetes' library, and compares.

Many of the objects are invalid. We reject a class with both `zone` and `zones`, because the library picks one at random.
"""

import json
import re
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any

import pytest

from harness.processes import cargo, go, pinned

TEXT = """\
## In-tree volumes

This test generates in-tree PVs and StorageClasses for AWS EBS, Azure Disk, Azure File, Cinder, GCE PD, Portworx and vSphere. It translates them with our controllers and with
{version}. Both return the same result for {same:,} inputs, including at least {fewest:,} objects of each driver, and both reject {both:,} inputs.

Only our controllers reject the remaining {ours:,} inputs. Each has one of these problems:

- The volume ID, disk name or vSphere volume path is empty.
- The partition number does not fit in 32 bits.
- An `aws://` volume ID has invalid characters.
- A StorageClass sets both `zone` and `zones` for AWS EBS, Azure Disk or GCE PD.

Kubernetes itself translates a pod's inline volumes. The [comparison with the upstream sidecars](../../interop/README.md#the-comparison-with-upstream) also provisions, attaches, expands and deletes in-tree volumes. **No real storage takes part in either test.**
"""
SAME, BOTH_REFUSE, WE_REFUSE = OUTCOMES = ["same result", "both refuse", "only we refuse"]

AWS, GCE, AZURE = "ebs.csi.aws.com", "pd.csi.storage.gke.io", "disk.csi.azure.com"
AZURE_FILE, CINDER = "file.csi.azure.com", "cinder.csi.openstack.org"
PORTWORX, VSPHERE = "pxd.portworx.com", "csi.vsphere.vmware.com"
SOURCES = {
    AWS: "awsElasticBlockStore",
    GCE: "gcePersistentDisk",
    AZURE: "azureDisk",
    AZURE_FILE: "azureFile",
    CINDER: "cinder",
    PORTWORX: "portworxVolume",
    VSPHERE: "vsphereVolume",
    "nfs.csi.k8s.io": "nfs",
    "disk.example.org": "csi",
}
LABELS = [f"{age}.kubernetes.io/{name}" for age in ("topology", "failure-domain.beta") for name in ("zone", "region")]
TOPOLOGY_KEYS = {driver: [f"topology.{driver}/zone"] for driver in SOURCES} | {
    GCE: ["topology.gke.io/zone"],
    VSPHERE: ["topology.csi.vmware.com/zone", "topology.csi.vmware.com/region"],
}
ZONES = {
    AWS: ["eu-west-2a", "eu-west-2b", "eu-west-2-man-1a", "eu-west-2-wl1-lon-wlz-1"] * 3 + ["us-gov-west-1a"],
    GCE: ["us-east1-b", "us-east1-c", "us-east1-d"] * 3 + ["europe-west4-a"],
    AZURE: ["eastus-1", "eastus-2", "0", "12"],
    AZURE_FILE: ["eastus-1", "0"],
    CINDER: ["nova", "az-1", "az-2"],
    PORTWORX: ["zone-a", "zone-b"],
    VSPHERE: ["zone-a", "zone-b", "region-1"],
}
HANDLES = {
    AWS: ["vol-0a1b2c3d", "aws:///vol-0a1b2c3d", "aws://eu-west-2a/vol-0123456789abcdef0"],
    GCE: [
        f"projects/{project}/{location}/disks/data"
        for project in ("shop", "UNSPECIFIED")
        for location in ("zones/us-east1-c", "zones/UNSPECIFIED", "regions/us-west1", "regions/UNSPECIFIED")
    ],
    AZURE: [
        "/subscriptions/1234/resourceGroups/shop/providers/Microsoft.Compute/disks/data",
        "https://blob.example/vhds/data.vhd",
    ],
    AZURE_FILE: ["shop#account#share-1", "#account#share#data#default", "shop#account#share#disk.vhd", "shop##", "a#b"],
    CINDER: ["8f2c1e0a-5b7d-4c39-a1f6-0d9e3b7c2a41"],
    PORTWORX: ["723518940216", "pvc-data"],
    VSPHERE: ["[datastore-1] kubevols/data.vmdk", "3c5e7a90-1b2d-4f68-9ace-02468ace1357"],
}
PORTWORX_SECRET = ["openstorage.io/auth-secret-name", "openstorage.io/auth-secret-namespace"]
PARAMETERS = [*PORTWORX_SECRET, "availability", "storagePolicyName", "datastore", "diskFormat", "diskStripes"]
PARAMETERS += ["hostFailuresToTolerate", "forceProvisioning", "cacheReservation", "objectSpaceReservation", "iopsLimit"]
PARAMETERS += ["csiMigration", "datastore-migrationparam", "csi.storage.k8s.io/controller-modify-secret-name"]
ANNOTATIONS = [*PORTWORX_SECRET, "kubernetes.io/azure-file-resource-group", "note"]
HUGE_PARTITION = str(2**32 + 1)

Object = dict[str, Any]
# The call, the driver and the input.
Request = tuple[str, str, Any]


@pytest.fixture(scope="module")
def translation() -> Path:
    return cargo("translation", "translation")


@pytest.fixture(scope="module")
def judge() -> Path:
    return go("./judge", "translation")


@pytest.mark.needs("go version")
def test_translate_in_tree_volumes(translation, judge, page):
    """Fails at the first difference that is not intended."""
    requests: list[Request] = [("plugin", driver, {source: {}}) for driver, source in SOURCES.items()]
    for driver in ZONES:
        requests += Generator(driver, seed=1).requests(rounds=600)
    answers = ask(translation, requests)
    pairs = ask(judge, [(*request, ours) for request, ours in zip(requests, answers)])

    counts: Counter[str] = Counter()
    equal_objects: Counter[str] = Counter()
    for (call, driver, given), (ours, theirs) in zip(requests, pairs, strict=True):
        if (call, driver) == ("class_to_csi", PORTWORX):
            # The library renames only this provisioner. external-provisioner reads the new name only to accept a
            # data source, which we accept with every in-tree StorageClass.
            theirs["Ok"]["provisioner"] = given["provisioner"]
        if "Err" in theirs:
            outcome = BOTH_REFUSE
        else:
            outcome = WE_REFUSE if we_refuse(call, driver, given, theirs["Ok"]) else SAME
        as_expected = ours == theirs if outcome == SAME else "Err" in ours
        assert as_expected, f"{call} of {driver}: expected: {outcome}\ninput: {given}\nours: {ours}\ntheirs: {theirs}"
        counts[outcome] += 1
        equal_objects[driver] += outcome == SAME and call.endswith("_csi")
    fewest = min(equal_objects[driver] for driver in ZONES)
    assert fewest >= 1000, equal_objects
    same, both, ours = (counts[outcome] for outcome in OUTCOMES)
    version = pinned("k8s.io/csi-translation-lib", "translation")
    page.add(TEXT.format(version=version, same=same, both=both, ours=ours, fewest=fewest), [])


def ask(program: Path, requests: Sequence[object]) -> list[Any]:
    lines = "".join(json.dumps(request) + "\n" for request in requests)
    output = subprocess.run([program], input=lines, stdout=subprocess.PIPE, encoding="utf-8", check=True, timeout=300)
    return [json.loads(line) for line in output.stdout.splitlines()]


def we_refuse(call: str, driver: str, given: Any, result: Any) -> bool:
    """Whether we have to refuse an input that the library accepts."""
    if call == "class_to_csi":
        return driver in (AWS, GCE, AZURE) and {"zone", "zones"} <= {key.lower() for key in given["parameters"]}
    if call in ("volume_to_csi", "volume_from_csi"):
        sources = given["spec"] | result["spec"]
        csi, disk = sources["csi"], sources[SOURCES[driver]]
        empty = "" in (csi["volumeHandle"], disk.get("pdName"), disk.get("volumePath"))
        huge = driver in (AWS, GCE) and csi["volumeAttributes"].get("partition") == HUGE_PARTITION
        odd_url = call == "volume_to_csi" and re.match(r"aws://.*[^\w./-]", disk.get("volumeID", ""), re.ASCII)
        return empty or huge or bool(odd_url)
    return result == ""


class Generator:
    """Makes requests for one driver. No map has a key in two spellings: the library would pick one at random."""

    def __init__(self, driver: str, seed: int) -> None:
        self.driver = driver
        self.random = Random(f"{driver} {seed}")

    def requests(self, rounds: int) -> Iterator[Request]:
        for _ in range(rounds):
            yield "class_to_csi", self.driver, self.storage_class()
            yield "volume_to_csi", self.driver, self.volume({SOURCES[self.driver]: self.in_tree_source()})
            yield "volume_from_csi", self.driver, self.volume({"csi": self.csi_source()})
            node = self.damage(f"projects/nodes/zones/{self.zone()}/instances/node-1", 0.2)
            yield "repair_handle", self.driver, [self.handle(), node]

    def storage_class(self) -> Object:
        parameters = self.some(type="ssd", fsType=self.pick("xfs", ""), iopsPerGB="10", cachingMode="None")
        parameters |= self.some(0.2, zone=",".join(self.zones()), zones=self.pick(",", ", ").join(self.zones()))
        parameters |= self.some(0.3, **self.words(*PARAMETERS))
        terms = [{"matchLabelExpressions": self.requirements()} for _ in self.few()]
        return {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "standard"},
            "provisioner": "kubernetes.io/any",
            "parameters": self.any_case(parameters),
            **self.some(allowedTopologies=terms, mountOptions=["noatime"], reclaimPolicy="Retain"),
        }

    def volume(self, source: Object) -> Object:
        labels = self.some(0.3, **{key: "__".join(self.zones()) for key in [*LABELS, "team"]})
        terms = [{"matchExpressions": self.requirements(operator=self.pick("In", "In", "NotIn"))} for _ in self.few()]
        affinity = self.some(0.9, required={"nodeSelectorTerms": terms})
        modes = [self.pick("ReadWriteOnce", "ReadOnlyMany", "ReadWriteMany", "ReadWriteOncePod") for _ in self.few()]
        annotations = self.some(0.7, **self.words(*ANNOTATIONS))
        source |= self.some(0.8, claimRef=self.some(0.9, **self.words("name", "namespace")))
        return {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": "data", **self.some(0.8, labels=labels, annotations=annotations)},
            "spec": source | self.some(0.8, nodeAffinity=affinity, accessModes=modes, capacity={"storage": "1Gi"}),
        }

    def in_tree_source(self) -> Object:
        source = self.mount_fields()
        if self.driver == AZURE:
            kind = self.pick("Managed", "Managed", "managed", "Shared", "")
            source |= self.some(kind=kind, cachingMode=self.pick("None", "ReadOnly", ""))
            return source | {"diskName": "other", "diskURI": self.handle()}
        if self.driver == AZURE_FILE:
            parts = ["azure-storage-account-", "-secret", "shop"]
            odd_name = "".join(self.random.choices(parts, k=self.random.randrange(6)))
            source["secretName"] = self.pick(self.damage("azure-storage-account-shop-secret", 0.3), odd_name)
            return source | self.words("shareName") | self.some(**self.words("secretNamespace"))
        if self.driver == VSPHERE:
            source |= self.some(**self.words("storagePolicyName", "storagePolicyID"))
            return source | {"volumePath": self.handle()}
        if self.driver in (CINDER, PORTWORX):
            return source | {"volumeID": self.handle()} | self.some(secretRef=self.words("name", "namespace"))
        source |= self.some(partition=self.pick(0, 1, 255, -1))
        return source | ({"volumeID": self.handle()} if self.driver == AWS else {"pdName": self.damage("data", 0.2)})

    def csi_source(self) -> Object:
        attributes = self.some(fsType=self.pick("btrfs", ""), cachingMode=self.pick("None", ""), kind="Shared")
        attributes |= self.some(partition=self.pick("0", "1", "02", "+3", "-1", "", " 1", "one", HUGE_PARTITION))
        attributes |= self.some(**self.words("shareName", "secretName", "secretNamespace", "storagePolicyName"))
        attributes = self.any_case(attributes) | self.some(0.9, initialvolumefilepath=self.handle())
        source = {"driver": self.driver, "volumeHandle": self.handle(), "volumeAttributes": attributes}
        secret = self.some(0.9, **self.words("name", "namespace"))
        return source | self.mount_fields() | self.some(nodeStageSecretRef=secret)

    def words(self, *keys: str) -> Object:
        """Gives each key a random value, which is sometimes empty."""
        return {key: self.damage(f"word-{self.random.randrange(100)}", 0.5) for key in keys}

    def mount_fields(self) -> Object:
        return self.some(fsType=self.pick("ext4", "xfs", ""), readOnly=self.pick(True, False))

    def requirements(self, **fields: str) -> list[Object]:
        keys = TOPOLOGY_KEYS[self.driver] * 3 + [*LABELS, "rack"]
        return [{"key": self.pick(*keys), "values": self.zones(), **fields} for _ in self.few()]

    def handle(self) -> str:
        return self.damage(self.pick(*HANDLES[self.driver]), 0.4)

    def zones(self) -> list[str]:
        return [self.zone() for _ in self.few()]

    def zone(self) -> str:
        return self.damage(self.pick(*ZONES[self.driver]), 0.1)

    def damage(self, text: str, chance: float) -> str:
        """Sometimes cuts a text short, or changes one of its words or separators."""
        if self.random.random() >= chance:
            return text
        parts = re.split("([/-])", text)
        index = self.random.randrange(len(parts))
        before, part, after = "".join(parts[:index]), parts[index], "".join(parts[index + 1 :])
        extra = self.pick("/", "-", "/x", "-x", " ", "?", "#", "%", "%41", ":1", "@", "_", "雪")
        return before + self.pick("", after, part.upper() + after, part + extra + after, extra + part + after)

    def any_case(self, fields: Object) -> Object:
        return {self.pick(key, key.lower(), key.upper()): value for key, value in fields.items()}

    def some(self, chance: float = 0.5, /, **fields: object) -> Object:
        return {key: value for key, value in fields.items() if self.random.random() < chance}

    def few(self) -> range:
        return range(self.pick(0, 1, 1, 1, 1, 2, 2, 3))

    def pick(self, *choices: Any) -> Any:
        return self.random.choice(choices)
