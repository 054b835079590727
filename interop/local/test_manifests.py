"""`verify --manifests` on the manifests of this repository."""

import json
import re
import shutil
import subprocess
import textwrap
import xml.etree.ElementTree as xml

import pytest

from harness import conda
from harness.pages import ROOT, blocks
from harness.processes import cargo

HELM = "4.2.0"
CHART = ROOT / "deploy/charts/csi-driver-loop"
CLOUD = ROOT / "crates/csi-volumes/examples/cloud/kubernetes.yaml"


@pytest.fixture(scope="module")
def render():
    helm = shutil.which("helm") or conda.install("kubernetes-helm", HELM) / "helm"
    command = [helm, "template", "loop", CHART, "--kube-version=1.34.0", "--api-versions=snapshot.storage.k8s.io/v1"]
    return lambda values: subprocess.check_output([*command, f"--set={values}"], text=True)


def verify(ours, *arguments, text=""):
    command = [ours, "verify", "-o", "json", "--manifests", *arguments]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=False)


def results(ended):
    """The IDs of the rules that passed, and what each failed rule has seen."""
    assert ended.returncode in (0, 1), ended.stderr
    rules = json.loads(ended.stdout)["rules"]
    passed = {rule["id"] for rule in rules if rule["result"] == "passed"}
    return passed, {rule["id"]: rule["seen"] for rule in rules if rule["result"] == "failed"}


@pytest.mark.needs("command -v helm || command -v micromamba")
@pytest.mark.parametrize(
    "values",
    [
        "keepFree=20",
        "sidecars=true",
        "kubeletDir=/data/kubelet,dataDir=/data,driverName=loop.acme.io",
        "startupTaint=acme.io/not-ready,publishIdentity=false,hostPID=false,seLinux=true",
        "pools.fast=/mnt/fast,followHostMounts=false,monitoring.podMonitor.enabled=true",
    ],
)
def test_the_chart_has_no_finding(ours, render, values):
    passed, failed = results(verify(ours, "-", text=render(values)))
    assert not failed
    assert passed >= {"CSI-ID-300", "CSI-ID-301", "CSI-ID-311", "CSI-ID-315", "CSI-ID-333"}


@pytest.mark.needs("command -v helm || command -v micromamba")
@pytest.mark.parametrize(
    ("level", "flags"), [("null", []), ("info", []), ("error", ["--quiet"]), ("debug", ["--verbose"])]
)
def test_the_chart_adds_a_flag_only_for_a_log_level_other_than_info(render, level, flags):
    assert [word for word in render(f"logLevel={level}").split() if word in ("--quiet", "--verbose")] == flags


@pytest.mark.needs("command -v helm || command -v micromamba")
@pytest.mark.parametrize("values", ["sidecars=false", "sidecars=true"])
def test_a_permission_that_the_chart_loses_is_found(ours, render, values):
    ended = verify(ours, "-", text=render(values).replace("[persistentvolumeclaims/status]", "[configmaps]"))
    assert ended.returncode == 1
    [(rule, seen)] = results(ended)[1].items()
    assert (rule, seen.split(":")[0]) == ("CSI-ID-301", "DaemonSet/loop/persistentvolumeclaims/status")


def test_the_examples_pass(ours):
    tutorial = "---\n".join(blocks(ROOT / "docs/tutorials/driver.md", "yaml"))
    for ended in verify(ours, "-", text=tutorial), verify(ours, CLOUD):
        passed, failed = results(ended)
        assert not failed
        assert passed >= {"CSI-ID-300", "CSI-ID-302", "CSI-ID-311", "CSI-ID-315"}
    assert verify(ours, ROOT / "deploy").returncode == 0


def guide_manifests(*edits):
    """The files of the agent's guide, with the guide's mounts and with pairs of an old and a new text."""
    files = [(ROOT / f"deploy/{name}.yaml").read_text() for name in ("daemonset", "controller", "node-rbac")]
    [mounts, volume] = blocks(ROOT / "docs/guides/agent.md", "yaml")
    text = "---\n".join([*files, volume.replace("disk.acme.io", "disk.example.org")])
    placeholder = text[text.index("          resources:") : text.index("        - name: agent")]
    for old, new in [(placeholder, mounts), *edits]:
        assert old in text
        text = text.replace(old, new)
    return text


@pytest.mark.parametrize(
    "edits",
    [
        [],
        [("attachRequired: false", "attachRequired: true")],
        [("# hostNetwork", "hostNetwork"), ("# dnsPolicy", "dnsPolicy")],
        [("# - ", "- "), ("Token: false", "Token: true")],
        [("# - --publish", "- --publish"), ("Token: false", "Token: true")],
        [("21808", "21809")],
        [("port: 21808", "port: 8080"), ("- serve", "- serve\n            - --http-endpoint=:8080")],
        [("# - --publish-identity", "- --publish-identity=false")],
        [("# - --publish-identity", "- --publish-identity\n            - --kubeconfig=/kubeconfig")],
    ],
    ids=["plain", "attach", "host network", "token", "version", "port", "own flag", "flag off", "kubeconfig"],
)
def test_the_guides_manifests_get_no_finding_and_no_advice(ours, edits):
    passed, failed = results(verify(ours, "-", text=guide_manifests(*edits)))
    assert not failed and "CSI-ID-335" in passed


@pytest.mark.parametrize("image", ["csi-identity:dev", "example.org/driver:1"])
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("=:21808", "=:21809", "livenessProbe uses port 21808, but the agent listens on port 21809"),
        ("=:22808", "=:9809", "livenessProbe uses port 22808, but the agent listens on port 9809"),
        ("21808}\n            period", "9808}\n            period", "startupProbe uses port 9808"),
    ],
)
def test_a_probe_that_misses_the_agents_port_is_reported(ours, image, old, new, message):
    driver = "name: driver\n          image: "
    edits = (old, new), (f"{driver}csi-identity:dev", driver + image)
    _, failed = results(verify(ours, "-", text=guide_manifests(*edits)))
    assert list(failed) == ["CSI-ID-323"] and message in failed["CSI-ID-323"]


@pytest.mark.parametrize(
    "edit",
    [
        ("/livez", "/healthz"),
        ("port: 21808", "port: 8080"),
        ("- name: driver", "- name: driver\n          envFrom: [{secretRef: {name: settings}}]"),
    ],
)
def test_a_probe_that_the_driver_may_serve_itself_gets_only_advice(ours, edit):
    image = "driver\n          image: csi-identity:dev", "driver\n          image: example.org/driver:1"
    _, failed = results(verify(ours, "-", text=guide_manifests(("=:21808", "=:21809"), image, edit)))
    assert list(failed) == ["CSI-ID-324"]


@pytest.mark.parametrize("probe", ["livenessProbe", "startupProbe"])
@pytest.mark.parametrize(("port", "rule"), [(9808, 323), (21808, 323), (22808, 323), (7001, 323), (8080, 324)])
def test_only_a_known_port_fails_a_probe_and_declaring_the_port_ends_the_finding(ours, probe, port, rule):
    request = f"{probe}:\n            httpGet: {{path: /livez, port: "
    image = "driver\n          image: csi-identity:dev", "driver\n          image: example.org/driver:1"
    edits = [image, ("21808", "7000"), ("22808", "7001"), (f"{request}7000", f"{request}{port}")]
    _, failed = results(verify(ours, "-", text=guide_manifests(*edits)))
    assert list(failed) == [f"CSI-ID-{rule}"] and f"declaring port {port}" in failed[f"CSI-ID-{rule}"]
    declare = "- name: driver", f"- name: driver\n          ports: [{{containerPort: {port}}}]"
    _, failed = results(verify(ours, "-", text=guide_manifests(*edits, declare)))
    assert not failed


@pytest.mark.parametrize(("ports", "rules"), [("[]", ["CSI-ID-323"]), ("[{containerPort: 9808}]", [])])
def test_a_probe_may_use_a_port_that_another_container_of_its_pod_declares(ours, ports, rules):
    image = "driver\n          image: csi-identity:dev", "driver\n          image: example.org/driver:1"
    sibling = "- name: agent", f"- {{name: health, image: health, ports: {ports}}}\n        - name: agent"
    text = guide_manifests(image, sibling, ("port: 21808", "port: 9808"))
    assert list(results(verify(ours, "-", text=text))[1]) == rules


def test_a_copied_upstream_probe_gets_advice_although_its_port_is_declared(ours):
    image = "driver\n          image: csi-identity:dev", "driver\n          image: example.org/driver:1"
    declare = "- name: driver", "- name: driver\n          ports: [{containerPort: 9808}]"
    text = guide_manifests(image, declare, ("/livez, port: 21808", "/healthz, port: 9808"))
    assert list(results(verify(ours, "-", text=text))[1]) == ["CSI-ID-324"]


def test_the_metrics_port_of_another_pod_fails_no_probe(ours):
    attacher = "{name: attacher, image: 'csi-attacher:v4.8.0', args: ['--http-endpoint=:8080']}"
    other = "---\napiVersion: apps/v1\nkind: Deployment\nmetadata: {name: other}\n"
    other += f"spec:\n  template:\n    spec:\n      containers: [{attacher}]\n"
    _, failed = results(verify(ours, "-", text=guide_manifests(("port: 21808", "port: 8080")) + other))
    assert "CSI-ID-323" not in failed and "uses port 8080" in failed["CSI-ID-324"]


@pytest.mark.parametrize("port", [20808, 21808, 22808])
def test_the_guide_gives_the_node_pods_and_the_controller_pods_different_ports(folder, port):
    shutil.copytree(ROOT / "deploy", folder, dirs_exist_ok=True)
    lines = blocks(ROOT / "docs/guides/agent.md", "console")[0].replace("PORT=21808", f"PORT={port}").splitlines()
    script = "\n".join(line.removeprefix("$ ") for line in lines if "kubectl" not in line)
    subprocess.run(["bash", "-ec", script], cwd=folder, check=True)
    for name, expected in ("daemonset", port), ("controller", port + 1000):
        assert set(re.findall(r"\d+808", (folder / f"disk-acme-io/{name}.yaml").read_text())) == {str(expected)}


def test_the_probe_of_an_unrelated_container_need_not_reach_the_agent(ours):
    proxy = "- {name: proxy, image: proxy, livenessProbe: {httpGet: {path: /livez, port: 4191}}}"
    _, failed = results(verify(ours, "-", text=guide_manifests(("- name: agent", f"{proxy}\n        - name: agent"))))
    assert not failed


def test_a_startup_taint_without_its_rule_is_reported(ours):
    _, failed = results(verify(ours, "-", text=guide_manifests(("# - --", "- --"), ("Token: false", "Token: true"))))
    assert list(failed) == ["CSI-ID-301"] and "nodes" in failed["CSI-ID-301"]


@pytest.mark.parametrize("flag", ["--publish-identity", "--startup-taint"])
def test_a_flag_that_needs_the_api_server_is_reported_in_a_pod_without_a_token(ours, flag):
    _, failed = results(verify(ours, "-", text=guide_manifests((f"# - {flag}", f"- {flag}"), ("# - {", "- {"))))
    assert list(failed) == ["CSI-ID-300"]
    assert f"automountServiceAccountToken is false, so {flag} cannot work" in failed["CSI-ID-300"]


@pytest.mark.parametrize(
    ("controllers", "flag", "exits"),
    [
        ("provisioner", "-v", True),
        ("provisioner", "--leader-election=false", True),
        ("attacher", "--state-dir=/state", True),
        ("provisioner,attacher", "--single-replica", False),
        ("provisioner", "--state-dir=/state", False),
        ("provisioner", "--node-deployment", False),
        ("resizer", "-v", False),
    ],
)
def test_an_agent_that_exits_without_leader_election_is_reported(ours, controllers, flag, exits):
    edits = ("provisioner,attacher,resizer,snapshotter", controllers), ("- --leader-election", f"- {flag}")
    _, failed = results(verify(ours, "-", text=guide_manifests(*edits)))
    assert ("--leader-election" in failed.get("CSI-ID-320", "")) == exits


def test_a_directory_with_utf16_is_read(ours, folder):
    (folder / "driver.yml").write_text(CLOUD.read_text(), encoding="utf-16")
    (folder / "README.md").write_text("a: b: c")
    assert results(verify(ours, folder)) == results(verify(ours, CLOUD))


@pytest.mark.parametrize(
    ("path", "message"),
    [
        (CHART, "got a Helm chart"),
        (CHART / "templates/driver.yaml", "got a Helm template"),
        (CHART / "values.yaml", "expected the pods"),
        (ROOT / "docs", "the directory has no .yaml"),
        ("-", "expected a CSIDriver"),
    ],
    ids=["chart", "template", "values", "directory", "empty"],
)
def test_other_input_is_an_error(ours, path, message):
    ended = verify(ours, path)
    assert (ended.returncode, ended.stdout) == (2, "")
    assert message in ended.stderr


@pytest.fixture(scope="module")
def driver():
    return cargo("csi-driver-loop", "csi-driver-loop")


@pytest.mark.slow
@pytest.mark.needs("command -v helm || command -v micromamba", "test $(id -u) = 0", "setpriv --version")
def test_the_ci_job_of_the_guide_writes_a_report(ours, driver, render, folder):
    [job] = blocks(ROOT / "docs/guides/verify.md", "yaml")
    step = textwrap.dedent(job.split("run: |\n")[1].split("    - uses")[0])
    (folder / "tools/bin").mkdir(parents=True)
    (folder / "tools/bin/csi-identity").symlink_to(ours)
    flags = f"--data-dir={folder}/data --keep-free=0 --allow-unsafe-filesystem"
    (folder / "my-driver").write_text(f'#!/bin/sh\nexec {driver} {flags} "$@"\n')
    (folder / "my-driver").chmod(0o755)
    (folder / "manifests.yaml").write_text(render("keepFree=20"))
    subprocess.run(["bash", "-ec", 'sudo() { "$@"; }\n' + step], cwd=folder, check=True)
    names = [case.attrib["name"].split()[0] for case in xml.parse(folder / "report.xml").iter("testcase")]
    assert {"CSI-ID-001", "CSI-ID-243", "CSI-ID-350"} <= set(names) and "CSI-ID-204" not in names
    assert ".log" not in job
