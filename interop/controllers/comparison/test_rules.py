"""Tests that the rules in rules.py accept only the differences that docs/explanation/upstream.md lists."""

from random import Random

import pytest

from controllers.comparison.deployment import Traits
from controllers.comparison.differences import Record, compare
from controllers.comparison.failures import INJECTED_MESSAGE
from controllers.comparison.rules import RULES, explain
from controllers.comparison.signs import SIGNS, cause_of, signs_of
from harness.processes import INTEROP

CLONING = "provisioner.storage.kubernetes.io/cloning-protection"


@pytest.mark.parametrize("row", [rule.row for rule in RULES])
def test_each_rule_has_its_row(row):
    assert f"\n| {row} | " in (INTEROP.parent / "docs/explanation/upstream.md").read_text()


def unexplained(upstream, ours):
    traits = Traits.choose(Random(1))
    return [
        (difference.name, ".".join(difference.path))
        for difference in compare(upstream, ours)
        if not explain(difference, traits)
    ]


def test_a_missing_secret_is_shown_on_its_request():
    requests = [{"volume_id": "a", "secrets": {"key": "1"}}, {"volume_id": "b"}]
    upstream = Record({"ControllerModifyVolume": requests}, {})
    ours = Record({"ControllerModifyVolume": [{"volume_id": "c"}, {"volume_id": "b"}, {"volume_id": "a"}]}, {})
    assert unexplained(upstream, ours) == [("a", "secrets.key"), ("c", "")]


def test_the_rule_for_clones_hides_no_other_finalizer():
    def pvc(*finalizers):
        return Record({}, {("PersistentVolumeClaim", "data"): {"metadata": {"finalizers": list(finalizers)}}})

    assert unexplained(pvc("a", CLONING), pvc("a")) == []
    assert unexplained(pvc("a", "b", CLONING), pvc("a")) == [("data", "metadata.finalizers")]
    assert unexplained(pvc("a"), pvc("a", CLONING)) == [("data", "metadata.finalizers")]


@pytest.mark.parametrize(
    ("upstream", "ours", "expected"),
    [
        ("context deadline exceeded", "DEADLINE_EXCEEDED: timed out after 10s", []),
        ("context deadline exceeded", "DEADLINE_EXCEEDED: no response within 10s", ["other cause", "timeout"]),
        (None, "UNAVAILABLE: no socket at /csi.sock", ["unreachable driver"]),
        ("error reading from server: EOF", None, []),
        ('cannot update "a": the object has been modified', None, []),
        ('volumesnapshotclass.snapshot.storage.k8s.io "a" not found', None, []),
        (None, "the object has been modified", ["outdated object"]),
        ("unknown parameter key", None, ["other cause"]),
        (INJECTED_MESSAGE, None, ["injected error"]),
        (None, INJECTED_MESSAGE, ["injected error"]),
    ],
)
def test_an_error_in_a_status_is_compared_by_its_cause(upstream, ours, expected):
    def content(message):
        signs = signs_of("VolumeSnapshotContent", {"status": {"error": {"message": message}} if message else {}})
        return Record({}, {(SIGNS, ""): {"content": dict.fromkeys(signs, True)}})

    assert [cause_of(path) for _, path in unexplained(content(upstream), content(ours))] == expected
