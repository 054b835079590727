"""The CLI where it cannot reach the API server: in a pod without a token, and behind a name server that hangs."""

import json
import os
import subprocess
import sys

import pytest

UNSHARE = ["unshare", "--map-root-user", "--mount", "--net"]
pytestmark = pytest.mark.needs(f"{' '.join(UNSHARE)} ip link set lo up")

# Runs its arguments as a command, which inherits the socket of a name server that never responds.
SILENT_NAME_SERVER = """
import os, socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
server.set_inheritable(True)
os.execv(sys.argv[1], sys.argv[1:])
"""


def run_isolated(setup, *command, **options):
    command = [*UNSHARE, "sh", "-ec", f'{setup}; exec "$@"', "sh", *command]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=40, **options)
    return ended.stdout + ended.stderr


def test_in_a_pod_without_a_token_the_agent_names_the_token(ours, folder):
    pod = os.environ | {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "1"}
    agent = [ours, "agent", f"--endpoint={folder}/csi.sock", "--controllers=attacher", "--leader-election"]
    output = run_isolated("mount -t tmpfs run /var/run", *agent, env=pod)
    assert "no service account token: set automountServiceAccountToken: true" in output
    assert "--kubeconfig" not in output


def test_in_a_terminal_doctor_does_not_wait_for_a_hanging_dns_lookup(ours, folder):
    (folder / "resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:30 attempts:5\n")
    kubeconfig = {
        "clusters": [{"name": "c", "cluster": {"server": "http://api.example.org"}}],
        "contexts": [{"name": "c", "context": {"cluster": "c"}}],
        "current-context": "c",
    }
    (folder / "kubeconfig").write_text(json.dumps(kubeconfig))
    (folder / "proc/1").mkdir(parents=True)
    (folder / "proc/1/comm").write_text("kubelet\n")
    (folder / "proc/1/cmdline").write_text("kubelet\0")
    (folder / "proc/1/root").symlink_to(folder)
    (folder / "var/lib/kubelet/plugins_registry").mkdir(parents=True)
    variables = {"PATH": os.environ["PATH"], "KUBECONFIG": f"{folder}/kubeconfig", "NODE_NAME": "node-1"}
    setup = f"ip link set lo up; mount --bind {folder}/resolv.conf /etc/resolv.conf"
    doctor = [sys.executable, "-c", SILENT_NAME_SERVER, ours, "doctor", f"--root={folder}"]
    keyboard, terminal = os.openpty()
    with open(keyboard), open(terminal):
        assert "no answer within 4s" in run_isolated(setup, *doctor, env=variables, stdin=terminal)
