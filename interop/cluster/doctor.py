"""Whether `csi-identity doctor` names each cause of a driver that is not found, and nothing on a healthy node."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from glob import glob
from pathlib import Path

import cluster
from cluster import kubectl
from processes import BUILT, INTEROP, Failure, accepts, wait_for
from registration import RealKubelet, is_registered, table

OURS = BUILT / "csi-identity"
NAME = "disk.example.org"
SOCKET = cluster.KUBELET / "plugins" / NAME / "csi.sock"
REGISTRY = cluster.KUBELET / "plugins_registry"
REGISTRATION = REGISTRY / f"{NAME}-reg.sock"
OTHER_ROOT = Path("/var/lib/k0s/kubelet")
# How long an answer may take
SECONDS = 5
# Drivers on a full node
MANY = 20


def run() -> str:
    rows = [healthy()]
    for cause, (produce, expected) in CAUSES.items():
        SOCKET.parent.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            produce(stack)
            rows.append([cause, find(expected)])
        SOCKET.unlink(missing_ok=True)
        REGISTRATION.unlink(missing_ok=True)
        # A kubelet that is restarted before would never do it.
        wait_for("the kubelet knows only csi-driver-loop", lambda: len(RealKubelet().drivers()) == 1, 60)
    wait_for("the node is healthy again", lambda: doctor()[0] == 0, 60)
    rows.append(in_debug_pod())
    shutil.rmtree(SOCKET.parent)
    return table([["", "first line"], *rows])


def doctor(*arguments: str) -> tuple[int, str]:
    """The exit code and the first line."""
    began = time.monotonic()
    environment = os.environ | {"KUBECONFIG": f"{cluster.WORK}/admin.kubeconfig"}
    ended = subprocess.run([OURS, "doctor", *arguments], capture_output=True, text=True, check=False, env=environment)
    if (took := time.monotonic() - began) > SECONDS:
        raise Failure(f"doctor took {took:.1f} s")
    return ended.returncode, (ended.stdout or ended.stderr).split("\n")[0]


def find(expected: str) -> str:
    """Waits until a cause is named, because a kubelet and a container need a moment for it."""
    line = ""

    def is_found() -> bool:
        nonlocal line
        code, line = doctor(NAME)
        return code == 1 and expected in line

    try:
        wait_for(expected, is_found, 30)
    except Failure:
        raise Failure(f"expected {expected!r}, got {line!r}") from None
    return line


def healthy() -> list[str]:
    """The driver of the cluster alone, and with many others."""
    expect_health()
    with ExitStack() as stack:
        for number in range(1, MANY):
            name = f"disk-{number}.example.org"
            socket = cluster.KUBELET / "plugins" / name / "csi.sock"
            socket.parent.mkdir()
            stack.callback(shutil.rmtree, socket.parent)
            register = ["--register", f"--plugin-registration-path={REGISTRY}"]
            start(stack, *serve(socket, name), *register)
        wait_for("all drivers are registered", lambda: len(RealKubelet().drivers()) == MANY, 60)
        expect_health()
    return [f"1 driver and {MANY} drivers", "no problem"]


def expect_health() -> None:
    code, line = doctor()
    if code:
        raise Failure(f"false alarm: {line}")


def serve(socket: Path, name: str = NAME) -> list[str | Path]:
    return [OURS, "serve", "--endpoint", socket, "--name", name, "--vendor-version", "1", "--node-id", cluster.NODE]


def start(stack: ExitStack, *command: str | Path) -> subprocess.Popen[str]:
    """Starts a program, which is stopped in the end."""
    process = cluster.run(*command, log="doctor")
    stack.callback(process.wait)
    stack.callback(process.terminate)
    return process


def start_driver(stack: ExitStack) -> subprocess.Popen[str]:
    driver = start(stack, *serve(SOCKET))
    wait_for("the driver starts", lambda: accepts(SOCKET))
    return driver


def start_registrar(stack: ExitStack) -> subprocess.Popen[str]:
    """Starts one with the library of Kubernetes, and waits until the kubelet has accepted the driver."""
    registrar = start(stack, BUILT / "sidecars", "registrar", SOCKET, REGISTRY)
    wait_for("the driver is registered", lambda: is_registered(NAME), 30)
    return registrar


def use_other_root(stack: ExitStack) -> None:
    """Installs a driver whose manifest has another root directory of the kubelet."""
    manifest = (INTEROP.parent / "deploy/daemonset.yaml").read_text()
    manifest = manifest.replace(str(cluster.KUBELET), str(OTHER_ROOT))
    manifest = manifest.replace("type: Directory}", "type: DirectoryOrCreate}")
    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    stack.callback(kubectl, "delete --wait -f -", input=manifest)


def answer_wrong_node_id(stack: ExitStack) -> None:
    node = ["n" * 257, "example.org/zone", "a"]
    plugin = cluster.run(BUILT / "sidecars", "plugin", SOCKET, REGISTRY, NAME, *node, stdout=subprocess.PIPE)
    stack.callback(plugin.wait)
    stack.callback(plugin.kill)
    answer = plugin.stdout.readline() if plugin.stdout else ""
    if not answer.startswith("refused"):
        raise Failure(f"the kubelet does not refuse the driver: {answer}")


def kill_driver(stack: ExitStack) -> None:
    driver = start_driver(stack)
    start_registrar(stack)
    driver.kill()


def stop_driver(stack: ExitStack) -> None:
    """Lets a driver hang."""
    driver = start_driver(stack)
    start_registrar(stack)
    driver.send_signal(signal.SIGSTOP)
    stack.callback(driver.send_signal, signal.SIGCONT)


def start_nothing(_: ExitStack) -> None:
    pass


def delete_socket(stack: ExitStack) -> None:
    start_driver(stack)
    start_registrar(stack)
    REGISTRATION.unlink()


def kill_registrar(stack: ExitStack) -> None:
    start_driver(stack)
    start_registrar(stack).kill()


def rename_driver(stack: ExitStack) -> None:
    name = "disk2.example.org"
    start(stack, *serve(SOCKET, name), "--register", f"--plugin-registration-path={REGISTRY}")
    wait_for("the driver is registered", lambda: is_registered(name), 30)


def send_kubelet_into_container(stack: ExitStack) -> None:
    paths = ["--kubelet-registration-path=/csi/csi.sock", f"--plugin-registration-path={REGISTRY}"]
    start(stack, *serve(SOCKET), *paths)


def refuse_authority(stack: ExitStack) -> None:
    start_driver(stack)
    start(stack, BUILT / "tonic-registrar", REGISTRATION, NAME, SOCKET)


def use_up_inotify(stack: ExitStack) -> None:
    """Starts the kubelet with one inotify instance too few. For these seconds, the machine has no more of them."""
    limit = Path("/proc/sys/fs/inotify/max_user_instances")
    needed = count_inotify(str(cluster.parts["kubelet"].pid))
    stack.callback(restart_kubelet)
    stack.callback(limit.write_text, limit.read_text())
    cluster.stop_part("kubelet")
    # Without a kubelet no container starts, which would need one, too.
    limit.write_text(str(count_inotify("[0-9]*") + needed - 1))
    cluster.start_part("kubelet")


def count_inotify(processes: str) -> int:
    # Unlike Path.glob, this skips a process that ends meanwhile.
    return sum(is_inotify(file) for file in map(Path, glob(f"/proc/{processes}/fd/*")))


def is_inotify(file: Path) -> bool:
    try:
        return str(file.readlink()) == "anon_inode:inotify"
    except (FileNotFoundError, ProcessLookupError):
        return False


def restart_kubelet() -> None:
    cluster.stop_part("kubelet")
    cluster.start_part("kubelet")


# Each cause of `driver name ... not found in the list of registered CSI drivers`, and what is said about it
CAUSES: dict[str, tuple[Callable[[ExitStack], None], str]] = {
    "other root directory": (use_other_root, f"registers in {OTHER_ROOT}, but the kubelet's root directory is"),
    "refused by the kubelet": (answer_wrong_node_id, f"The kubelet cannot register {NAME}: invalid node ID"),
    "driver killed": (kill_driver, f"{NAME} does not answer on {SOCKET}: no process listens"),
    "driver hangs": (stop_driver, f"{NAME} does not answer on {SOCKET}: no answer within"),
    "no pod on the node": (start_nothing, f"{NAME} does not run on this node"),
    "registration socket deleted": (delete_socket, f"The registration socket of {NAME} was deleted"),
    "registrar killed": (kill_registrar, f"The registration socket of {NAME} was left behind"),
    "other name": (rename_driver, f"This node has no driver {NAME}, but disk2.example.org"),
    "endpoint of the container": (send_kubelet_into_container, 'The kubelet is sent to "/csi/csi.sock"'),
    "`:authority` refused": (refuse_authority, f"The registration socket of {NAME} rejects the :authority"),
    "inotify used up": (use_up_inotify, f"The kubelet does not watch {REGISTRY}, because all inotify instances are in use"),
}


def in_debug_pod() -> list[str]:
    """Runs the command of docs/troubleshooting.md."""
    page = (INTEROP.parent / "docs/troubleshooting.md").read_text()
    command = next(line for line in page.splitlines() if line.startswith("$ kubectl debug node/"))
    command = command.removeprefix("$ kubectl ").replace("NODE", cluster.NODE).replace(" -it ", " ")
    cluster.import_image("csi-identity:0.1.2")
    pod = next(word for word in kubectl(command).split() if word.startswith("node-debugger-"))
    wait_for("the pod has ended", lambda: "terminated" in kubectl(f"get pod {pod} -o jsonpath={{.status}}"), 30)
    line = kubectl(f"logs {pod}").split("\n")[0]
    kubectl(f"delete pod {pod} --wait=false")
    if "does not run on this node" not in line:
        raise Failure(f"in a debug pod: {line}")
    return ["in a debug pod", line]
