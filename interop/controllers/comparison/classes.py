"""Generates random StorageClasses and snapshot classes, and finds the Secrets that their parameters refer to."""

import re
from collections.abc import Iterator, Mapping
from random import Random
from typing import Any

from controllers.comparison.deployment import RACK, REGION, ZONE, Traits

RESERVED = "csi.storage.k8s.io/"
# The key of an annotation on the test's PVCs. Some StorageClasses use the annotation's value in the name of a Secret,
# through the placeholder `${pvc.annotations['example.com/team']}`.
TEAM = "example.com/team"
# The Secrets that a StorageClass can refer to. For example, the key "provisioner-secret" stands for the parameters
# `csi.storage.k8s.io/provisioner-secret-name` and `csi.storage.k8s.io/provisioner-secret-namespace`.
#
# Some parameters also have deprecated names, such as `csiProvisionerSecretName` and `csiProvisionerSecretNamespace`.
# The value is the prefix of the deprecated names, or None if there are no such names.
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


def storage_class(random: Random, traits: Traits, secret_namespace: str, nodes: list[dict[str, str]]) -> dict[str, Any]:
    """Returns the fields of a random StorageClass. `nodes` has the topology labels of each node."""
    waits_for_consumer = random.random() < 0.5
    parameters = plain_parameters(random)
    if key := random.choice([None, f"{RESERVED}fstype", f"{RESERVED}fstype", "fstype", "fsType"]):
        parameters[key] = random.choice(["ext4", "xfs", "btrfs", ""])
    share = random.choice([0, 0.3, 0.5, 0.9])
    for purpose, deprecated in SECRET_KEYS.items():
        if random.random() >= (share / 2 if purpose == "secret" else share):
            continue
        suffixes = ["", "-${pvc.name}", "-${pvc.namespace}.${pvc.name}", f"-${{pvc.annotations['{TEAM}']}}"]
        # Use `${pv.name}` in a Secret's name only if the test can create that Secret in time. The PV's name is derived
        # from the PVC's UID, so the test has to create the PVC before the Secret. With immediate binding, that is too
        # late for "secret" and "provisioner-secret": the provisioner reads them for CreateVolume right away.
        if waits_for_consumer or purpose not in ("secret", "provisioner-secret"):
            suffixes.append("-${pv.name}")
        keys = [f"{RESERVED}{purpose}-name", f"{RESERVED}{purpose}-namespace"]
        if deprecated and random.random() < 0.3:
            keys = [f"{deprecated}Name", f"{deprecated}Namespace"]
        parameters[keys[0]] = purpose + random.choice(suffixes)
        parameters[keys[1]] = random.choice([secret_namespace, "${pvc.namespace}"])
    fields: dict[str, Any] = {
        "parameters": parameters,
        "mountOptions": random.sample(MOUNT_OPTIONS, random.choice([0, 0, 1, 3])),
        "reclaimPolicy": random.choice(["Delete", "Delete", "Delete", "Retain"]),
        "volumeBindingMode": "WaitForFirstConsumer" if waits_for_consumer else "Immediate",
        "allowVolumeExpansion": True,
    }
    if traits.has_topology and random.random() < 0.5:
        terms = [topology_term(random, node) for node in random.sample(nodes, 2)]
        first, second = (
            {expression["key"]: set(expression["values"]) for expression in term["matchLabelExpressions"]}
            for term in terms
        )
        # Keep only one term if both are equal, because the API server rejects duplicate terms.
        fields["allowedTopologies"] = terms[:1] if first == second else terms
    return fields


def topology_term(random: Random, node: dict[str, str]) -> dict[str, Any]:
    """Returns a random term for `allowedTopologies` that matches this node, and possibly other nodes."""
    others = {REGION: ["north", "south"], ZONE: ["a", "b", "c", "d"], RACK: ["r1", "r2", "r10"]}
    expressions: list[dict[str, Any]] = []
    for key in random.sample(sorted(node), random.randint(1, len(node))):
        values = dict.fromkeys([*random.sample(others[key], random.randint(0, 2)), node[key]])
        expressions.append({"key": key, "values": list(values)})
    return {"matchLabelExpressions": expressions}


def allows(storage_class: Mapping[str, Any], node: dict[str, str]) -> bool:
    terms = [term["matchLabelExpressions"] for term in storage_class.get("allowedTopologies", [])]
    return not terms or any(
        all(node.get(expression["key"]) in expression["values"] for expression in term) for term in terms
    )


def snapshot_class(random: Random, secret_namespace: str, is_group: bool) -> dict[str, Any]:
    """Returns the fields of a random VolumeSnapshotClass or VolumeGroupSnapshotClass."""
    kind = "volumegroupsnapshot" if is_group else "volumesnapshot"
    creation, lookup = (
        ("group-snapshotter", "group-snapshotter-get") if is_group else ("snapshotter", "snapshotter-list")
    )
    parameters = plain_parameters(random)
    # A snapshot class can refer to two Secrets: one for creating snapshots, and one for looking them up. Each Secret's
    # name may end with a placeholder, such as `${volumesnapshot.name}`.
    #
    # The exception is the Secret for creating a group snapshot. The snapshot-controller also needs its name for each
    # snapshot in the group, and cannot resolve the placeholder there.
    suffixes = {creation: "" if is_group else "-${volumesnapshot.name}", lookup: f"-${{{kind}content.name}}"}
    for purpose, suffix in suffixes.items():
        if random.random() < 0.6:
            parameters[f"{RESERVED}{purpose}-secret-name"] = purpose + random.choice(["", suffix])
            parameters[f"{RESERVED}{purpose}-secret-namespace"] = secret_namespace
    return {"parameters": parameters, "deletionPolicy": random.choice(["Delete", "Delete", "Retain"])}


def plain_parameters(random: Random, at_least: int = 0) -> dict[str, str]:
    return dict(random.sample(sorted(PARAMETERS.items()), random.randint(at_least, 3)))


def secrets_of(parameters: Mapping[str, str], values: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yields the namespace and name of each Secret that `parameters` configures for CSI controller calls.

    `parameters` comes from a StorageClass, for example. `values` has the values of placeholders such as `${pvc.name}`.
    A Secret is skipped if one of its placeholders has no value.
    """
    for key, name in parameters.items():
        if re.search("secret-?name$", key, re.IGNORECASE) and "node" not in key.lower():
            reference = f"{parameters[key + 'space']}/{name}"
            for placeholder, value in values.items():
                reference = reference.replace(f"${{{placeholder}}}", value)
            if "$" not in reference:
                namespace, _, name = reference.partition("/")
                yield namespace, name
