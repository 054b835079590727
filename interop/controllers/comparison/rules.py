"""Rules that recognize the intended differences between our controllers and the upstream sidecars.

Each rule names the table row in docs/explanation/upstream.md that documents the difference.
"""

from collections.abc import Callable
from dataclasses import dataclass

from controllers.comparison.deployment import Traits
from controllers.comparison.differences import Difference
from controllers.comparison.signs import OUTDATED, SECRET, SIGNS, UNREACHABLE, cause_of


@dataclass(frozen=True)
class Rule:
    # The first cell of the table row in docs/explanation/upstream.md that documents the difference
    row: str
    matches: Callable[[Difference, Traits], bool]


def is_clone_finalizer(difference: Difference, _: Traits) -> bool:
    finalizer = "provisioner.storage.kubernetes.io/cloning-protection"
    if (difference.kind, difference.path) != ("PersistentVolumeClaim", ("metadata", "finalizers")):
        return False
    return [name for name in difference.upstream or [] if name != finalizer] == difference.ours


def is_start_of_rejected_provisioning(difference: Difference, _: Traits) -> bool:
    is_missing = (difference.kind, difference.path[1:], difference.ours) == ("Event", ("Normal Provisioning",), None)
    return is_missing and "Normal ProvisioningSucceeded" not in difference.whole[difference.path[0]]


def is_warning_about_conflict(difference: Difference, _: Traits) -> bool:
    return (difference.kind, difference.upstream, difference.ours) == ("Event", "conflict", None)


def is_empty_topology(difference: Difference, traits: Traits) -> bool:
    is_empty = (difference.kind, difference.path, difference.upstream, difference.ours) == (
        "GetCapacity",
        ("accessible_topology",),
        {},
        None,
    )
    return is_empty and not traits.has_topology


def is_capacity_without_topology(difference: Difference, traits: Traits) -> bool:
    return (difference.kind, difference.path, difference.upstream) == (
        "CSIStorageCapacity",
        (),
        None,
    ) and not traits.has_topology


def is_saved_volume_handle(difference: Difference, _: Traits) -> bool:
    is_annotation = (difference.kind, difference.path[:2], difference.upstream) == (
        "VolumeAttachment",
        ("metadata", "annotations"),
        None,
    )
    if is_annotation and difference.path[-1] in ("csi-identity/publish-secret", "csi-identity/attachment-uid"):
        return True
    # Our attacher saves the volume handle in an annotation, and the upstream attacher does not. Accept the annotation
    # only if it has the right handle. The right handle is in `difference.name`, because the test shows the name of each
    # VolumeAttachment as `csi-<HANDLE on NODE>`.
    return (
        is_annotation
        and difference.path[-1].endswith("/volume-handle")
        and f"<{difference.ours} on " in difference.name
    )


def is_process_of_lease(difference: Difference, _: Traits) -> bool:
    paths = [("metadata", "annotations", f"csi-identity/{name}") for name in ("renewed-by", "restart-proof")]
    return difference.kind == "Lease" and difference.path in paths


def is_restart_counted_as_transition(difference: Difference, _: Traits) -> bool:
    is_counter = (difference.kind, difference.path) == ("Lease", ("spec", "leaseTransitions"))
    return is_counter and (difference.upstream, difference.ours) == (0, 1)


def is_event_about_new_leader(difference: Difference, _: Traits) -> bool:
    return (difference.kind, difference.path[1:], difference.ours) == ("Event", ("Normal LeaderElection",), None)


def is_restore_finalizer(difference: Difference, _: Traits) -> bool:
    finalizer = "provisioner.storage.kubernetes.io/volumesnapshot-as-source-protection"
    if (difference.kind, difference.path) != ("VolumeSnapshot", ("metadata", "finalizers")):
        return False
    return [name for name in difference.upstream or [] if name != finalizer] == difference.ours


def is_error_of_cancelled_modification(difference: Difference, _: Traits) -> bool:
    if (difference.kind, difference.path) != ("PersistentVolumeClaim", ("status", "conditions")):
        return False
    others = [condition for condition in difference.upstream or [] if condition["type"] != "ModifyVolumeError"]
    return "volumeAttributesClassName" not in difference.whole["spec"] and others == (difference.ours or [])


def is_error_of_attached_volume(difference: Difference, _: Traits) -> bool:
    is_error = (difference.kind, difference.path[:2]) == ("VolumeAttachment", ("status", "attachError"))
    return is_error and difference.ours is None and difference.whole["status"]["attached"]


def is_request_withdrawn_before_first_call(difference: Difference, _: Traits) -> bool:
    return difference.incident.startswith(("Expand, request_less, no Secret", "Modify, name_no_class, no Secret"))


def sign_only_of_upstream(difference: Difference) -> str:
    """Returns the sign that only the upstream sidecars have shown, or an empty string for any other difference."""
    return difference.path[-1] if difference.kind == SIGNS and difference.upstream else ""


def is_error_of_interrupted_call(difference: Difference, _: Traits) -> bool:
    return cause_of(sign_only_of_upstream(difference)) == UNREACHABLE


def is_error_of_outdated_cache(difference: Difference, _: Traits) -> bool:
    return cause_of(sign_only_of_upstream(difference)) == OUTDATED


def is_progress_without_secret(difference: Difference, _: Traits) -> bool:
    sign = sign_only_of_upstream(difference)
    if not difference.incident.startswith(("Expand", "Modify")) or "no Secret" not in difference.incident:
        return False
    is_start = sign in ("Resizing", "ControllerResizeInProgress", "ModifyingVolume", "ModifyInProgress")
    return is_start or cause_of(sign) == SECRET


def is_lease_released_without_driver(difference: Difference, _: Traits) -> bool:
    is_counter = (difference.kind, difference.path) == ("Lease", ("spec", "leaseTransitions"))
    return is_counter and difference.incident == "driver restart" and (difference.upstream, difference.ours) == (0, 1)


RULES = [
    Rule("The driver restarts", is_lease_released_without_driver),
    Rule("The driver stops during a call", is_error_of_interrupted_call),
    Rule("An attempt fails because a cached object is outdated", is_error_of_outdated_cache),
    Rule("The Secret for an expansion or modification is missing", is_progress_without_secret),
    Rule("You lower the size or remove the class while the Secret is missing", is_request_withdrawn_before_first_call),
    Rule("An attach succeeds right after a failure", is_error_of_attached_volume),
    Rule("A PVC is deleted before its restore succeeds", is_restore_finalizer),
    Rule(
        "You remove a VolumeAttributesClass that the driver has refused from the PVC",
        is_error_of_cancelled_modification,
    ),
    Rule("Two replicas have the same hostname", is_process_of_lease),
    Rule("The leader's container restarts", is_restart_counted_as_transition),
    Rule("A replica becomes the leader", is_event_about_new_leader),
    Rule("A clone is complete", is_clone_finalizer),
    Rule("A write conflicts with another controller's write", is_warning_about_conflict),
    Rule("A PVC is rejected before CreateVolume", is_start_of_rejected_provisioning),
    Rule("GetCapacity is called on a driver without topology", is_empty_topology),
    Rule("A driver without topology reports its capacity", is_capacity_without_topology),
    Rule("A PV is replaced while its disk is attached", is_saved_volume_handle),
]


def explain(difference: Difference, traits: Traits) -> str | None:
    """Looks up a difference among the intended differences, which docs/explanation/upstream.md lists in tables.

    Returns the first cell of the matching table row, or None if the difference is not intended.
    """
    return next((rule.row for rule in RULES if rule.matches(difference, traits)), None)
