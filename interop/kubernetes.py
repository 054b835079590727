"""Sidecars, the kubelet, plugins of other libraries, and csi-sanity. Each check returns a section of the page."""

import json
import os
import re
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from harness.processes import Failure, accepts, agent, cargo, go, pinned, running, serve, wait_for

SIDECARS = """\
## Sidecars

Every Kubernetes sidecar first waits for the plugin with `ProbeForever` of csi-lib-utils
({}). The gRPC clients above see the same answer.
"""
KUBELET = """\
## Kubelet

An older kubelet's code for plugins ({}) with `csi-identity agent`. It leaves a
refused plugin alone until there is a new socket. `interop/cluster/run` does the same with a whole kubelet of today.
"""
PLUGINS = """\
## Plugins

`csi-identity info` and `csi-identity verify` on plugins that were made with other libraries.
"""
SANITY = """\
## csi-sanity

The community's test suite ({}) on `csi-identity serve`, which has no volumes.
"""
DRIVER = """\
## csi-sanity with csi-driver-loop

All tests, with volumes on loop devices.
"""
# What csi-sanity says of tests that it skips, and why that is right for volumes that stay on their node.
SKIPPED = {
    "publish": ("ControllerPublishVolume", "the volume is on its node already"),
    "expand": ("ControllerExpandVolume", "NodeExpandVolume does everything"),
    "modify": ("ControllerModifyVolume", "there is nothing to change"),
    "group": ("group snapshots", "the volumes of a node have no common state"),
    "health": ("health of volumes", "alpha; pods see errors of the disk"),
    "accessibility": ("topology of snapshots", "alpha; the ID of a snapshot names its node"),
}


def start_sidecars(clients, ours):
    """Compares what callers see of a plugin in each state, and what a sidecar does then."""
    check = {"checks": [{"name": "device", "path": "/dev/csi-identity-interop"}]}
    # What the plugin is, its settings, what Probe answers (gRPC code, then bytes or message), and what a sidecar does.
    states = [
        ("ready", {}, 0, "0a020801", "starts"),
        ("starting", check, 0, "0a00", "waits"),
        ("starting, with `while_starting: error`", check | {"while_starting": "error"}, 9, "NOT_READY: ", "exits"),
    ]
    shown = {"0a020801": "ready=true", "0a00": "ready=false", "NOT_READY: ": "FAILED_PRECONDITION, NOT_READY: ..."}
    program = go("./sidecars")
    rows = []
    for state, settings, code, answer, reaction in states:
        with tempfile.TemporaryDirectory() as folder:
            socket, config = f"{folder}/csi.sock", Path(folder, "config.json")
            config.write_text(json.dumps(settings))
            with serve(ours, socket, "--config", config):
                wait_for("the plugin starts", lambda: accepts(socket))
                for client in clients:
                    _, _, seen_code, seen = client.call(client.ways[0], socket, "/csi.v1.Identity/Probe")
                    if seen_code != code or not seen.startswith(answer):
                        raise Failure(f"{client.name} sees {seen_code} {seen} while the plugin is {state}")
                seen = sidecar_reaction(program, socket)
                if seen != reaction:
                    raise Failure(f"a sidecar {seen} while the plugin is {state}")
        rows.append([state, f"`{shown[answer]}`", reaction])
    text = SIDECARS.format(pinned("github.com/kubernetes-csi/csi-lib-utils/rpc"))
    return text, ["plugin", "answer to Probe", "sidecar"], rows


def sidecar_reaction(program, socket):
    try:
        ended = subprocess.run([program, "wait", socket], capture_output=True, timeout=2)
    except subprocess.TimeoutExpired:
        return "waits"
    return "exits" if ended.returncode else "starts"


def register(_, ours):
    """Has the kubelet find, refuse and forget a plugin."""
    program = go("csi-identity/interop/programs/kubelet", "kubelet")
    rows = []
    with tempfile.TemporaryDirectory() as folder, open(f"{folder}/events", "a") as events, ExitStack() as stack:
        plugin, registry, refuse, state = (Path(folder, name) for name in ("csi.sock", "registry", "refuse", "state"))
        registration = registry / "disk.example.org-reg.sock"

        def start_kubelet():
            return stack.enter_context(running(program, registry, refuse, stdout=events))

        def expect(cause, event, agent_state):
            """Waits for the last thing that the kubelet does about the cause, and then for the agent's state."""
            begin = time.monotonic()
            wait_for(f"{cause}: {event}", lambda: Path(events.name).read_text().endswith(f"{event} disk.example.org\n"))
            took = f"{time.monotonic() - begin:.1f} s"
            if agent_state:
                wait_for(f"{cause}: {agent_state}", lambda: json.loads(state.read_text())["state"] == agent_state)
            events.truncate(0)
            rows.append([cause, event, took, agent_state])

        registry.mkdir()
        stack.enter_context(serve(ours, plugin))
        kubelet = start_kubelet()
        registrar = stack.enter_context(agent(ours, plugin, registry, "--state-file", state))
        expect("everything starts", "registered", "registered")
        registration.unlink()
        expect("the registration socket is deleted", "registered", "registered")
        kubelet.terminate()
        kubelet.wait()
        start_kubelet()
        expect("the kubelet restarts", "registered", "registered")
        refuse.touch()
        registration.unlink()
        expect("the kubelet refuses the plugin", "refused", "refused")
        refuse.unlink()
        expect("the kubelet accepts it again", "registered", "registered")
        registrar.terminate()
        expect("the agent stops", "deregistered", "")
    text = KUBELET.format(pinned("k8s.io/kubernetes/pkg/kubelet/pluginmanager/reconciler", "kubelet"))
    return text, ["what happens", "kubelet", "after", "agent"], rows


def ask_plugins(_, ours):
    """Asks plugins that are known to be good."""
    # The folder in plugins/ pins the versions. Programs without arguments read CSI_ENDPOINT.
    plugins = [
        ("gocsi", "github.com/dell/gocsi/mock", []),
        ("csi-test", "github.com/kubernetes-csi/csi-test/v4/cmd/mock-driver", []),
        ("host-path", "github.com/kubernetes-csi/drivers/app/hostpathplugin", ["--nodeid", "node-1", "--endpoint"]),
    ]
    rows = []
    for name, package, arguments in plugins:
        program = go(package, f"plugins/{name}")
        with tempfile.TemporaryDirectory() as folder:
            socket = f"{folder}/csi.sock"
            command = [program, *arguments, f"unix://{socket}"] if arguments else [program]
            with running(*command, env=os.environ | {"CSI_ENDPOINT": socket}):
                wait_for(f"{name} starts", lambda: accepts(socket))
                answers = {}
                for question, codes in (("info", [0]), ("explain", [0, 1]), ("verify", [0, 1])):
                    ask = [ours, question, "--endpoint", socket, "-o", "json"]
                    answers[question] = subprocess.run(ask, capture_output=True, text=True, timeout=60)
                    if answers[question].returncode not in codes:
                        raise Failure(f"{question} on {name}: {answers[question]}")
        info = json.loads(answers["info"].stdout)
        rules = json.loads(answers["verify"].stdout)["rules"]
        failed = [rule["id"] for rule in rules if rule["result"] == "failed" and rule["severity"] != "ADVICE"]
        # It has a Controller service without ValidateVolumeCapabilities.
        if failed != (["CSI-ID-057"] if name == "host-path" else []):
            raise Failure(f"verify on {name}: {failed}")
        result = f"fails {', '.join(failed)}" if failed else "passes"
        rows.append([pinned(package, f"plugins/{name}"), f"{info['name']} {info['vendor_version']}", result])
    return PLUGINS, ["plugin", "`info`", "`verify`"], rows


def run_sanity(_, ours):
    """Runs the tests of Identity, and those of Node that a plugin without volumes can pass."""
    package = "github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity"
    program = go(package)
    with tempfile.TemporaryDirectory() as folder:
        socket = f"{folder}/csi.sock"
        with serve(ours, socket):
            folders = [f"--csi.mountdir={folder}/mount", f"--csi.stagingdir={folder}/stage"]
            focus = ["--ginkgo.no-color", "--ginkgo.focus=Identity Service|NodeGetInfo|NodeGetCapabilities"]
            command = [program, f"--csi.endpoint={socket}", *folders, *focus]
            output = subprocess.run(command, capture_output=True, text=True, timeout=100).stdout
    if not (passed := re.search(r"(\d+) Passed.* 0 Failed", output)):
        raise Failure(f"csi-sanity: {output}")
    text = SANITY.format(pinned(package))
    return text, ["tests", "passed"], [["Identity, NodeGetInfo, NodeGetCapabilities", passed[1]]]


def run_driver(_, ours):
    """Runs all tests with csi-driver-loop. Needs root for its loop devices."""
    driver = cargo("csi-driver-loop", "csi-driver-loop")
    program = go("github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity")
    with tempfile.TemporaryDirectory() as folder:
        socket, report = f"{folder}/csi.sock", Path(folder, "report.json")
        # Growing a mounted ext4 needs a capability that root does not always have.
        options = ["--endpoint", socket, "--data-dir", f"{folder}/data", "--node-id", "node-1", "--fs-type", "xfs"]
        # The machine's disk may be nearly full.
        options += ["--keep-free", "0"]
        with running(driver, *options):
            wait_for("csi-driver-loop starts", lambda: accepts(socket))
            folders = [f"--csi.mountdir={folder}/mount", f"--csi.stagingdir={folder}/stage"]
            sizes = [f"--csi.testvolumesize={400 << 20}", f"--csi.testvolumeexpandsize={500 << 20}"]
            options = [*folders, *sizes, "--ginkgo.no-color", f"--ginkgo.json-report={report}"]
            command = [program, f"--csi.endpoint={socket}", *options]
            sanity = subprocess.run(command, capture_output=True, text=True, timeout=300)
        if sanity.returncode:
            raise Failure(f"csi-sanity: {sanity.stdout}")
        tests = json.loads(report.read_text())[0]["SpecReports"]
    counts = {("all others", ""): 0}
    for test in tests:
        message = test.get("Failure", {}).get("Message", "").lower()
        if test["State"] == "passed" and test["LeafNodeType"] == "It":
            counts["all others", ""] += 1
        elif test["State"] == "skipped":
            known = [skipped for word, skipped in SKIPPED.items() if word in message]
            if not known:
                raise Failure(f"csi-sanity skips {test['LeafNodeText']}: {message}")
            counts[known[0]] = counts.get(known[0], 0) + 1
    rows = [[what, str(count), f"skipped: {why}" if why else "pass"] for (what, why), count in counts.items()]
    return DRIVER, ["tests", "number", "result"], rows


CHECKS = [start_sidecars, register, ask_plugins, run_sanity]
