"""`info`, `explain` and `verify` on plugins that are known to be good, and were made with other libraries."""

import json
import os
import subprocess
from typing import NamedTuple

import pytest

from harness.processes import accepts, go, pinned, running, wait_for

TEXT = """\
## Other drivers

`csi-identity info` and `csi-identity explain` work with these drivers, which are not built with csi-identity. The table shows the result of
our conformance test, `verify`. Its rule CSI-ID-057 requires a driver to implement ValidateVolumeCapabilities.
"""


class Plugin(NamedTuple):
    # The folder in programs/plugins that pins the versions
    name: str
    package: str
    # The endpoint follows them. Programs without arguments read CSI_ENDPOINT.
    arguments: tuple[str, ...] = ()
    broken_rules: tuple[str, ...] = ()


PLUGINS = [
    Plugin("gocsi", "github.com/dell/gocsi/mock"),
    Plugin("csi-test", "github.com/kubernetes-csi/csi-test/v4/cmd/mock-driver"),
    Plugin(
        "host-path",
        "github.com/kubernetes-csi/drivers/app/hostpathplugin",
        ("--nodeid", "node-1", "--endpoint"),
        # It has a Controller service without ValidateVolumeCapabilities.
        ("CSI-ID-057",),
    ),
]


@pytest.fixture(scope="module", params=PLUGINS, ids=lambda plugin: plugin.name)
def plugin(request):
    return request.param


@pytest.fixture(scope="module")
def program(plugin):
    return go(plugin.package, f"plugins/{plugin.name}", name=f"plugin-{plugin.name}")


@pytest.mark.needs("go version")
def test_ask_plugin(plugin, program, ours, folder, page):
    socket = folder / "csi.sock"

    def ask(question, *exit_codes):
        command = [ours, *question.split(), "--endpoint", socket, "-o", "json"]
        answer = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert answer.returncode in exit_codes, answer
        return answer.stdout

    arguments = [*plugin.arguments, f"unix://{socket}"] if plugin.arguments else []
    with running(program, *arguments, env=os.environ | {"CSI_ENDPOINT": str(socket)}):
        wait_for("the plugin starts", lambda: accepts(socket))
        assert {"name", "vendor_version"} <= json.loads(ask("info", 0)).keys()
        ask("explain --one-socket", 0, 1)
        rules = json.loads(ask("verify --one-socket", 0, 1))["rules"]
    failed = tuple(rule["id"] for rule in rules if rule["result"] == "failed" and rule["severity"] != "ADVICE")
    assert failed == plugin.broken_rules
    module = pinned(plugin.package, f"plugins/{plugin.name}")
    result = f"fails {', '.join(failed)}" if failed else "passes"
    page.add(TEXT, ["driver", "`csi-identity verify`"], [module, result])


@pytest.mark.needs("go version")
def test_explain_succeeds_if_only_csc_fails(ours, folder):
    socket = folder / "csi.sock"
    # Its Probe does not set `ready`.
    with running(go("./backend-driver"), "disk.acme.io", "1.0.0", "node-1", socket, folder / "outage"):
        wait_for("the plugin starts", lambda: accepts(socket))
        command = [ours, "explain", "--one-socket", "--endpoint", socket, "-o", "json"]
        output = subprocess.check_output(command, timeout=60)
    outcomes = {caller["name"]: caller["outcome"] for caller in json.loads(output)["callers"]}
    assert outcomes["csc"] == "exits"
