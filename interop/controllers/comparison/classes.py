"""Generates StorageClasses and snapshot classes, and says which Secrets their parameters name."""

import re
from collections.abc import Iterator, Mapping
from random import Random
from typing import Any

from controllers.comparison.deployment import RACK, REGION, ZONE, Traits

RESERVED = "csi.storage.k8s.io/"
# An annotation that each PVC has, for the templates
TEAM = "example.com/team"
# The keys of a StorageClass that name a Secret, each with its deprecated form
SECRET_KEYS = {
    "secret": None,
    "provisioner-secret": "csiProvisionerSecret",
    "controller-publish-secret": "csiControllerPublishSecret",
    "controller-expand-secret": None,
    "controller-modify-secret": None,
    "node-stage-secret": "csiNodeStageSecret",
    "node-publish-secret": "csiNodePublishSecret",
    "node-expand-secret": None,
}
PARAMETERS = {"type": "ssd", "iops": "3000", "example.com/tags": "a=1, b=二", "empty": "", "Encrypted": "true"}
MOUNT_OPTIONS = ["noatime", "discard", "uid=1000", 'context="system_u:object_r:container_file_t:s0:c1,c2"']


def storage_class(random: Random, traits: Traits, vault: str, nodes: list[dict[str, str]]) -> dict[str, Any]:
    """The fields of a StorageClass. `vault` is a namespace for Secrets, and `nodes` are topology segments."""
    waits = random.random() < 0.5
    parameters = plain_parameters(random)
    if key := random.choice([None, f"{RESERVED}fstype", f"{RESERVED}fstype", "fstype", "fsType"]):
        parameters[key] = random.choice(["ext4", "xfs", "btrfs", ""])
    share = random.choice([0, 0.3, 0.5, 0.9])
    for purpose, deprecated in SECRET_KEYS.items():
        if random.random() >= (share / 2 if purpose == "secret" else share):
            continue
        suffixes = ["", "-${pvc.name}", "-${pvc.namespace}.${pvc.name}", f"-${{pvc.annotations['{TEAM}']}}"]
        # With immediate binding, CreateVolume comes before anyone knows the name of the PV.
        if waits or purpose not in ("secret", "provisioner-secret"):
            suffixes.append("-${pv.name}")
        keys = [f"{RESERVED}{purpose}-name", f"{RESERVED}{purpose}-namespace"]
        if deprecated and random.random() < 0.3:
            keys = [f"{deprecated}Name", f"{deprecated}Namespace"]
        parameters[keys[0]] = purpose + random.choice(suffixes)
        parameters[keys[1]] = random.choice([vault, "${pvc.namespace}"])
    fields: dict[str, Any] = {
        "parameters": parameters,
        "mountOptions": random.sample(MOUNT_OPTIONS, random.choice([0, 0, 1, 3])),
        "reclaimPolicy": random.choice(["Delete", "Delete", "Delete", "Retain"]),
        "volumeBindingMode": "WaitForFirstConsumer" if waits else "Immediate",
        "allowVolumeExpansion": True,
    }
    if traits.has_topology and random.random() < 0.5:
        terms = [topology_term(random, node) for node in random.sample(nodes, 2)]
        # The API server rejects a term that repeats another.
        first, second = ({it["key"]: set(it["values"]) for it in term["matchLabelExpressions"]} for term in terms)
        fields["allowedTopologies"] = terms[:1] if first == second else terms
    return fields


def topology_term(random: Random, node: dict[str, str]) -> dict[str, Any]:
    """A term that allows this node, and maybe other places."""
    others = {REGION: ["north", "south"], ZONE: ["a", "b", "c", "d"], RACK: ["r1", "r2", "r10"]}
    expressions: list[dict[str, Any]] = []
    for key in random.sample(sorted(node), random.randint(1, len(node))):
        values = dict.fromkeys([*random.sample(others[key], random.randint(0, 2)), node[key]])
        expressions.append({"key": key, "values": list(values)})
    return {"matchLabelExpressions": expressions}


def allows(storage_class: Mapping[str, Any], node: dict[str, str]) -> bool:
    terms = [term["matchLabelExpressions"] for term in storage_class.get("allowedTopologies", [])]
    return not terms or any(all(node.get(it["key"]) in it["values"] for it in term) for term in terms)


def snapshot_class(random: Random, vault: str, is_group: bool) -> dict[str, Any]:
    """The fields of a VolumeSnapshotClass or a VolumeGroupSnapshotClass."""
    kind = "volumegroupsnapshot" if is_group else "volumesnapshot"
    creation, lookup = (
        ("group-snapshotter", "group-snapshotter-get") if is_group else ("snapshotter", "snapshotter-list")
    )
    parameters = plain_parameters(random)
    # For the members of a group, the snapshot-controller cannot resolve the name of the group.
    suffixes = {creation: "" if is_group else "-${volumesnapshot.name}", lookup: f"-${{{kind}content.name}}"}
    for purpose, suffix in suffixes.items():
        if random.random() < 0.6:
            parameters[f"{RESERVED}{purpose}-secret-name"] = purpose + random.choice(["", suffix])
            parameters[f"{RESERVED}{purpose}-secret-namespace"] = vault
    return {"parameters": parameters, "deletionPolicy": random.choice(["Delete", "Delete", "Retain"])}


def plain_parameters(random: Random, at_least: int = 0) -> dict[str, str]:
    return dict(random.sample(sorted(PARAMETERS.items()), random.randint(at_least, 3)))


def secrets_of(parameters: Mapping[str, str], values: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """The namespace and name of each Secret for a controller, unless its template needs a value that is missing."""
    for key, name in parameters.items():
        if re.search("secret-?name$", key, re.IGNORECASE) and "node" not in key.lower():
            reference = f"{parameters[key + 'space']}/{name}"
            for placeholder, value in values.items():
                reference = reference.replace(f"${{{placeholder}}}", value)
            if "$" not in reference:
                namespace, _, name = reference.partition("/")
                yield namespace, name
