"""Whether `csi-identity doctor` names each cause of a driver that is not found, and nothing on a healthy node."""

import ctypes
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness import cluster, deployment, host, loop
from harness.cluster import kubectl, until
from harness.objects import is_registered, registered
from harness.processes import BUILT, INTEROP, Failure, accepts

pytestmark = pytest.mark.usefixtures("add_ons")

OURS = BUILT / "csi-identity"
NAME = "disk.example.org"
SOCKET = cluster.KUBELET / "plugins" / NAME / "csi.sock"
REGISTRY = cluster.KUBELET / "plugins_registry"
REGISTRATION = REGISTRY / f"{NAME}-reg.sock"
OTHER_ROOT = Path("/var/lib/k0s/kubelet")
INOTIFY_LIMIT = Path("/proc/sys/fs/inotify/max_user_instances")
# How long an answer may take
SECONDS = 5
# Drivers on a full node
MANY = 20


def doctor(*arguments: str) -> tuple[int, str]:
    """The exit code and the first line."""
    began = time.monotonic()
    environment = os.environ | {"KUBECONFIG": f"{cluster.WORK}/admin.kubeconfig"}
    ended = subprocess.run([OURS, "doctor", *arguments], capture_output=True, text=True, check=False, env=environment)
    assert time.monotonic() - began <= SECONDS
    return ended.returncode, (ended.stdout or ended.stderr).split("\n")[0]


def find(expected: str) -> str:
    """Waits until a cause is named, because a kubelet and a container need a moment for it."""
    line = ""

    def is_found() -> bool:
        nonlocal line
        code, line = doctor(NAME)
        return code == 1 and expected in line

    try:
        until(expected, is_found, 30)
    except Failure:
        raise Failure(f"expected {expected!r}, got {line!r}") from None
    return line


def alarm() -> str:
    """Returns the problem that `doctor` names, if any. Before Kubernetes 1.24, the cluster starts without a driver."""
    code, line = doctor()
    is_rightly_empty = line == "No CSI driver runs on this node." and not registered()
    return "" if code == 0 or is_rightly_empty else line


def expect_health() -> None:
    line = alarm()
    assert not line, f"false alarm: {line}"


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
    until("the driver starts", lambda: accepts(SOCKET))
    return driver


def start_registrar(stack: ExitStack) -> subprocess.Popen[str]:
    """Starts the upstream node-driver-registrar, and waits until the kubelet has accepted the driver."""
    paths = [f"--kubelet-registration-path={SOCKET}", f"--plugin-registration-path={REGISTRY}"]
    registrar = start(stack, BUILT / "csi-node-driver-registrar", f"--csi-address={SOCKET}", *paths)
    until("the driver is registered", lambda: is_registered(NAME), 30)
    return registrar


def use_other_root(stack: ExitStack) -> None:
    """Installs a driver whose manifest has another root directory of the kubelet."""
    manifest = deployment.NODES
    manifest = manifest.replace(str(cluster.KUBELET), str(OTHER_ROOT))
    manifest = manifest.replace("type: Directory}", "type: DirectoryOrCreate}")
    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    stack.callback(kubectl, "delete --wait -f -", input=manifest)


def answer_wrong_node_id(stack: ExitStack) -> None:
    node = ["n" * 257, "example.org/zone", "a"]
    others = set(REGISTRY.iterdir())
    plugin = cluster.run(BUILT / "registering-driver", SOCKET, REGISTRY, NAME, *node, stdout=subprocess.PIPE)
    stack.callback(plugin.wait)
    stack.callback(plugin.kill)
    answer = plugin.stdout.readline() if plugin.stdout else ""
    assert answer.startswith("refused")
    # This plugin chooses a new name for its registration socket each time.
    [registration] = set(REGISTRY.iterdir()) - others
    stack.callback(registration.unlink)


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
    until("the driver is registered", lambda: is_registered(name), 30)


def send_kubelet_into_container(stack: ExitStack) -> None:
    paths = ["--kubelet-registration-path=/csi/csi.sock", f"--plugin-registration-path={REGISTRY}"]
    start(stack, *serve(SOCKET), *paths)


def refuse_authority(stack: ExitStack) -> None:
    start_driver(stack)
    start(stack, BUILT / "tonic-registrar", REGISTRATION, NAME, SOCKET)


def instances_of(pid: int) -> int:
    return sum(map(is_inotify, Path(f"/proc/{pid}/fd").iterdir()))


def instances_in_use() -> int:
    """Of the whole machine, whose processes the cluster does not see. It changes the limit."""
    for limit in range(1, int(INOTIFY_LIMIT.read_text()) + 1):
        INOTIFY_LIMIT.write_text(str(limit))
        if (instance := ctypes.CDLL(None).inotify_init()) >= 0:
            os.close(instance)
            return limit - 1
    raise Failure("the machine has no free inotify instance")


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
    "driver killed": (kill_driver, f"{NAME} does not respond on {SOCKET}: no process listens"),
    "driver hangs": (stop_driver, f"{NAME} does not respond on {SOCKET}: no answer within"),
    "no pod on the node": (start_nothing, f"{NAME} does not run on this node"),
    "registration socket deleted": (delete_socket, f"The registration socket of {NAME} was deleted"),
    "registrar killed": (kill_registrar, f"The registration socket of {NAME} was left behind"),
    "other name": (rename_driver, f"This node has no driver {NAME}, but it has disk2.example.org"),
    "endpoint of the container": (send_kubelet_into_container, 'gives the kubelet the path "/csi/csi.sock"'),
    "authority refused": (refuse_authority, f"The registration socket of {NAME} rejects the :authority"),
}


@pytest.fixture
def driver_folder(afterwards):
    SOCKET.parent.mkdir(parents=True, exist_ok=True)
    afterwards.callback(shutil.rmtree, SOCKET.parent)


def test_no_false_alarm_with_one_driver_or_many(afterwards):
    expect_health()
    for number in range(len(registered()), MANY):
        name = f"disk-{number}.example.org"
        socket = cluster.KUBELET / "plugins" / name / "csi.sock"
        socket.parent.mkdir()
        afterwards.callback(shutil.rmtree, socket.parent)
        # If many drivers stop at once, the updates of the CSINode conflict, and the kubelet can give up.
        afterwards.callback(until, f"the kubelet forgets {name}", lambda name=name: not is_registered(name))
        start(afterwards, *serve(socket, name), "--register", f"--plugin-registration-path={REGISTRY}")
    until("all drivers are registered", lambda: len(registered()) == MANY, 60)
    expect_health()


@pytest.mark.parametrize("cause", CAUSES, ids=lambda cause: cause.replace(" ", "_"))
def test_doctor_names_the_cause(cause, driver_folder, afterwards):
    produce, expected = CAUSES[cause]
    afterwards.callback(recover)
    produce(afterwards)
    print(find(expected))


@pytest.mark.timeout(600)
def test_doctor_names_used_up_inotify(driver_folder):
    """Starts the kubelet with one inotify instance too few. For these seconds, the machine has no more of them."""
    if not host.alone(180):
        pytest.skip("it needs the whole machine, and another cluster is in a long test")
    needed, limit = instances_of(cluster.parts["kubelet"].pid), INOTIFY_LIMIT.read_text()
    cluster.stop_part("kubelet")
    try:
        # Without a kubelet no container starts, which would need one, too.
        INOTIFY_LIMIT.write_text(str(instances_in_use() + needed - 1))
        cluster.start_part("kubelet")
        print(find(f"The kubelet does not watch {REGISTRY}, because all inotify instances are in use"))
    finally:
        INOTIFY_LIMIT.write_text(limit)
    restart_kubelet()
    recover()


def test_doctor_in_a_debug_pod(driver_folder):
    """Runs the command of docs/guides/troubleshooting.md."""
    page = (INTEROP.parent / "docs/guides/troubleshooting.md").read_text()
    command = next(line for line in page.splitlines() if line.startswith("$ kubectl debug node/"))
    command = command.removeprefix("$ kubectl ").replace("NODE", cluster.NODE).replace(" -it ", " ")
    if cluster.version.is_before("1.30"):
        # The kubectl of these versions lacks the profile.
        command = command.replace(" --profile=sysadmin", "")
    cluster.import_image(re.findall(r"--image=(\S+)", command)[0])
    pod = next(word for word in kubectl(command).split() if word.startswith("node-debugger-"))
    until("the pod has ended", lambda: "terminated" in kubectl(f"get pod {pod} -o jsonpath={{.status}}"), 30)
    line = kubectl(f"logs {pod}").split("\n")[0]
    kubectl(f"delete pod {pod} --wait=false")
    assert "does not run on this node" in line


def recover():
    SOCKET.unlink(missing_ok=True)
    REGISTRATION.unlink(missing_ok=True)
    # A kubelet that is restarted before would never do it.
    until("the kubelet knows only csi-driver-loop", lambda: set(registered()) <= {loop.NAME}, 60)
    until("the node is healthy again", lambda: not alarm(), 60)
