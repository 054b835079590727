"""A Kubernetes cluster with one node, in separate namespaces for its network, mounts and processes.

It ends with the process that started it.
"""

import hashlib
import http.client
import json
import os
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from harness import host, versions
from harness.control_plane import Launcher
from harness.host import LOGS
from harness.processes import ADD_ONS, BUILT, INTEROP, Argument, Failure, resident_bytes_of, wait_for
from harness.versions import Versions

Json = dict[str, Any]
Process = subprocess.Popen[str]

# Everything that the cluster writes. Each has its own folder mounted here, where the paths of sockets are short.
WORK = Path("/var/lib/cluster")
# The API server is where pods look for it: at the first address of the services. So it needs no kube-proxy.
ADDRESS = "10.96.0.1"
NODE = "node-1"
# Those that machines.py can add
MORE_NODES = ["node-2", "node-3"]
KUBELET = Path("/var/lib/kubelet")
# Where csi-driver-loop and local-path-provisioner have their volumes
DATA, LOCAL_PATH = Path("/var/lib/csi-driver-loop"), Path("/var/lib/local-path-provisioner")

HEADERS = {"Authorization": "Bearer admin", "Content-Type": "application/json"}

KUBECONFIG = """\
apiVersion: v1
kind: Config
clusters: [{{name: c, cluster: {{server: "https://{address}", insecure-skip-tls-verify: true}}}}]
users: [{{name: u, user: {{token: {user}}}}}]
contexts: [{{name: c, context: {{cluster: c, user: u}}}}]
current-context: c
"""
TOKENS = [f"kubelet,system:node:{NODE},kubelet,system:nodes"]
TOKENS += [f"{node},system:node:{node},{node},system:nodes" for node in MORE_NODES]
KUBELET_CONFIG = """\
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {{anonymous: {{enabled: true}}, webhook: {{enabled: false}}}}
authorization: {{mode: AlwaysAllow}}
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failCgroupV1: false
failSwapOn: false
containerRuntimeEndpoint: unix://{work}/containerd.sock
evictionHard: {{memory.available: 1Mi}}
crashLoopBackOff: {{maxContainerRestartPeriod: 1s}}
imageGCHighThresholdPercent: 100
imageGCLowThresholdPercent: 99
resolvConf: ""
"""
CONTAINERD_CONFIG = """\
version = 2
root = "{work}/containerd"
state = "{work}/containerd-state"
[grpc]
  address = "{work}/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "docker.io/library/pause:1"
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "{work}/cni"
"""
AUDIT_POLICY = """\
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
omitManagedFields: true
rules: [{level: RequestResponse, verbs: [create], resources: [{resources: [persistentvolumeclaims]}]}]
"""
AUDIT = f"--audit-policy-file={WORK}/audit.yaml --audit-log-path={WORK}/{host.CLAIM_LOG}"
# Pods are on a bridge, whose own address is that of the API server.
NETWORK = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "bridge": "pods",
            "isGateway": True,
            "ipam": {
                "type": "host-local",
                "dataDir": str(WORK / "addresses"),
                "ranges": [[{"subnet": "10.96.0.0/16", "rangeStart": "10.96.1.1", "gateway": ADDRESS}]],
                "routes": [{"dst": "0.0.0.0/0"}],
            },
        }
    ],
}

API_SERVER_FLAGS = f"""--authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction --allow-privileged
    --kubelet-preferred-address-types=InternalIP {AUDIT}"""
WATCH_GRACE_PERIOD = "--shutdown-watch-termination-grace-period=2s"
LAUNCHER = Launcher(WORK, host=ADDRESS, port=443, tokens=TOKENS)
KUBERNETES = versions.KUBERNETES
# The kubectl command without a kubeconfig, and with the administrator's kubeconfig
PLAIN_KUBECTL = versions.command("kubectl", Versions.of_run().kubectl)
KUBECTL = [*PLAIN_KUBECTL, f"--kubeconfig={WORK}/admin.kubeconfig"]
# What the image of our own driver has in it
DRIVER = ["csi-driver-loop", "losetup", "mount", "fsfreeze"]
DRIVER += ["mkfs.ext4", "debugfs", "resize2fs", "e2fsck", "fsck.ext4", "mkfs.xfs", "xfs_growfs"]
# Users copy these scripts of deploy/ from that image, with `cat`.
DRIVER += ["loop-disk", "loop-volume", "cat"]
# The upstream sidecars under whose names csi-identity can run
SIDECARS = ["csi-provisioner", "csi-attacher", "csi-resizer", "csi-snapshotter"]
SIDECARS += ["csi-node-driver-registrar", "livenessprobe"]

# The versions with which this cluster has started
version = Versions.of_run()
# The commands of this cluster's parts, to which a test may add. There are none while it is stopped.
commands: dict[str, str] = {}
parts: dict[str, Process] = {}
# All that `run` has started
started: list[Process] = []
# What each image was made of
images: dict[str, object] = {}


def start(wanted: Versions | None = None) -> None:
    """Starts the cluster, as when a machine is switched on for the first time. By default, it has the run's versions."""
    global version
    require_namespaces()
    version = wanted or Versions.of_run()
    commands.update(part_commands(version))
    folder = Path(os.environ[host.WORK_FOLDER])
    folder.mkdir()
    shell("mount --make-rprivate /; mount -t tmpfs tmpfs /var/lib; mount -t tmpfs tmpfs /run")
    WORK.mkdir()
    shell(f"mount --bind {shlex.quote(str(folder))} {WORK}; mount --make-rshared /")
    # On the machine's own disk, but out of its way
    for folder in (KUBELET, DATA, LOCAL_PATH):
        folder.mkdir()
        (WORK / folder.name).mkdir()
        shell(f"mount --bind {WORK / folder.name} {folder}")
    # Otherwise each mount also appears in WORK, and old kubelets do not unstage a volume that is mounted twice.
    shell(f"mount --make-private {KUBELET}; mount --make-shared {KUBELET}")
    shell(f"mount --bind {LOGS} /var/log")
    # All clusters have the same address, so kubectl and helm would mix up what they remember of them.
    os.environ["KUBECACHEDIR"] = str(WORK / "cache")
    # As on the nodes of kind, no new loop devices appear.
    # A driver outside this cluster may remove a loop device during the copy.
    shell(f"cp --archive --one-file-system /dev {WORK} || test -c {WORK}/dev/null")
    shell(f"rm -f {WORK}/dev/loop[0-9]*; mount --bind {WORK}/dev /dev")
    shell("ip link set lo up; ip link add name pods type bridge; ip link set pods up")
    # Otherwise the bridge takes the MAC address of a port, which changes as pods come and go.
    shell("ip link set pods address 02:00:00:00:00:01")
    shell(f"ip address add {ADDRESS}/16 dev pods")
    LAUNCHER.write_credentials()
    for name, text in {
        "audit.yaml": AUDIT_POLICY,
        "admin.kubeconfig": KUBECONFIG.format(address=ADDRESS, user="admin"),
        "kubelet.kubeconfig": KUBECONFIG.format(address=ADDRESS, user="kubelet"),
        "kubelet.yaml": KUBELET_CONFIG.format(work=WORK),
        "containerd.toml": CONTAINERD_CONFIG.format(work=WORK),
        "cni/pods.conflist": json.dumps(NETWORK),
    }.items():
        (WORK / name).parent.mkdir(exist_ok=True)
        (WORK / name).write_text(text)
    switch_on()
    import_image("docker.io/library/pause:1", ["busybox"], ["sleep", "infinity"])
    import_image("docker.io/library/busybox:latest")


def part_commands(wanted: Versions) -> dict[str, str]:
    """Returns the command of each part of a cluster with these versions, in the order in which the parts start."""
    flags = API_SERVER_FLAGS if wanted.is_before("1.27") else f"{API_SERVER_FLAGS} {WATCH_GRACE_PERIOD}"
    launcher = replace(LAUNCHER, conda_version=wanted.control_plane, flags=flags)
    client = f"--kubeconfig={WORK}/admin.kubeconfig --leader-elect=false"
    keys = f"--root-ca-file={WORK}/apiserver.crt --service-account-private-key-file={launcher.key}"
    return {
        "etcd": " ".join(launcher.etcd_command()),
        "containerd": f"containerd --config {WORK}/containerd.toml",
        "apiserver": " ".join(launcher.api_server_command()),
        "controllers": " ".join([*launcher.binary("controllers"), client, keys]),
        "scheduler": " ".join([*launcher.binary("scheduler"), client]),
        "kubelet": " ".join(kubelet_command(wanted, NODE, WORK)),
    }


def kubelet_command(wanted: Versions, node: str, folder: Path) -> list[str]:
    """Returns the command of a kubelet that has its configuration and containerd's socket in `folder`."""
    flags = [f"--config={folder}/kubelet.yaml", f"--kubeconfig={folder}/kubelet.kubeconfig"]
    flags += [f"--hostname-override={node}", f"--node-ip={ADDRESS}"]
    if wanted.has_kubelet_before("1.24"):
        flags.append("--container-runtime=remote")
    if wanted.has_kubelet_before("1.27"):
        # These kubelets ignore `containerRuntimeEndpoint` in their configuration.
        flags.append(f"--container-runtime-endpoint=unix://{folder}/containerd.sock")
    if wanted.has_kubelet_before("1.35") and not wanted.has_kubelet_before("1.32"):
        # These kubelets know `crashLoopBackOff`, but refuse it without its feature gate.
        flags.append("--feature-gates=KubeletCrashLoopBackOffMax=true")
    return [*versions.command("kubelet", wanted.kubelet), *flags]


def is_running() -> bool:
    return bool(commands)


def stop() -> None:
    """Removes the cluster with all its data, whatever its state is. `start` makes a new one."""
    if not is_running():
        return
    kill_all()
    host.detach(loop_devices())
    commands.clear()
    images.clear()
    # Not all of it exists if the start has failed.
    undo = "mount --make-rprivate /; umount --lazy /dev /var/log /run /var/lib; ip link delete pods"
    output(["sh", "-c", undo], check=False)
    shutil.rmtree(os.environ[host.WORK_FOLDER])


def switch_on() -> None:
    for part in commands:
        start_part(part)
    until("the first service account", lambda: read("/api/v1/namespaces/default/serviceaccounts/default"), 120)
    until("the node is ready", lambda: "KubeletReady" in read(f"/api/v1/nodes/{NODE}"), 120)


def cut_power() -> None:
    """Ends all processes except this one, and what a machine without power forgets."""
    kill_all()
    for mount_point in reversed(mounts()):
        if mount_point.startswith((f"{KUBELET}/", f"{WORK}/containerd-state/", "/run/netns/")):
            shell(f"umount --lazy {mount_point}")
    host.detach(loop_devices())
    shutil.rmtree(WORK / "containerd-state", ignore_errors=True)


def kill_all() -> None:
    require_namespaces()
    # There are none if the cluster did not start.
    with suppress(ProcessLookupError):
        os.kill(-1, signal.SIGKILL)
    for process in started:
        process.wait()
    started.clear()
    parts.clear()


def require_namespaces() -> None:
    if not host.is_inside():
        raise Failure("this is not process 1 of the cluster's namespaces; start it with interop/cluster/run")


def start_part(part: str) -> None:
    parts[part] = run(*commands[part].split(), log=part)
    if part == "apiserver":
        LAUNCHER.wait_until_ready(parts[part])


def stop_part(part: str) -> None:
    terminate(parts.pop(part))


def restart_part(part: str, command: str) -> None:
    """Replaces a part's command. A test that does not change it back ends with `stop`."""
    stop_part(part)
    commands[part] = command
    start_part(part)


def run(*command: Argument, log: str = "programs", stdout: int | None = None) -> Process:
    """Starts a program that runs until it is stopped, or until the cluster ends."""
    with (LOGS / log).open("a") as file:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=stdout or file, stderr=file, text=True)
    started.append(process)
    return process


def terminate(process: Process) -> None:
    process.terminate()
    process.wait()


def until[T](what: str, condition: Callable[[], T], seconds: float = 15) -> T:
    """Like `wait_for`, but leaves the processors to the cluster."""

    def ask() -> T:
        if not (value := condition()):
            time.sleep(0.1 if seconds > 15 else 0.02)
        return value

    return wait_for(what, ask, seconds)


def expect(condition: object, message: object) -> None:
    """`assert` for code that also runs without pytest."""
    if not condition:
        raise Failure(str(message))


def processes(program: str) -> list[int]:
    """The IDs of all running processes of a program, in containers too. A power cut leaves zombies."""
    found = []
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(FileNotFoundError, ProcessLookupError):
            if Path(f"/proc/{pid}/comm").read_text().strip() == program[:15] and resident_bytes_of(pid):
                found.append(pid)
    return found


def import_images(manifest: str) -> None:
    """Makes all images that a manifest names."""
    for name in sorted(set(re.findall(r'\bimage: "?([^\s"]+)', manifest))):
        import_image(name)


def ours_as(names: Sequence[str]) -> Path:
    """A folder in which csi-identity has these names. In BUILT, the originals have them."""
    folder = WORK / "ours"
    folder.mkdir(exist_ok=True)
    for name in names:
        if not (folder / name).exists():
            (folder / name).symlink_to(BUILT / "csi-identity")
    return folder


def import_image(
    name: str,
    programs: Sequence[str] = (),
    command: Sequence[str] | None = None,
    built: Path = BUILT,
    files: Mapping[str, str] | None = None,
) -> None:
    """Makes an image of programs and their libraries. By default it has the one that it is named after.

    With the tag `ours`, that program is csi-identity under the name of an upstream sidecar.
    """
    main, _, tag = name.split("/")[-1].partition(":")
    programs = programs or (DRIVER if main == DRIVER[0] else [main])
    built = ours_as([main]) if tag == "ours" else built
    if images.get(name) == (programs, command, built, files):
        return
    with tempfile.TemporaryDirectory(dir=WORK) as folder:
        root = Path(folder, "root")
        binaries = root / "usr/bin"
        binaries.mkdir(parents=True)
        (root / "bin").symlink_to("usr/bin")
        (root / "tmp").mkdir()
        for file, text in (files or {}).items():
            (root / file).parent.mkdir(parents=True, exist_ok=True)
            (root / file).write_text(text)
        for program in programs:
            path = shutil.which(program, path=f"{built}:{INTEROP.parent}/deploy:{os.environ['PATH']}:/usr/sbin:/sbin")
            if not path:
                raise Failure(f"cannot make the image {name}: {program} is not in {built}")
            shutil.copy(path, binaries)
            if libraries := re.findall(r"/\S+", output(["ldd", path], check=False)):
                # Without the cache, the loader finds only the libraries in its default directories.
                shell(f"cp --parents --dereference /etc/ld.so.cache {' '.join(libraries)} {root}")
        if main == "csi-identity":
            # As in deploy/Dockerfile
            for link in [main, *SIDECARS]:
                (root / link).symlink_to(f"usr/bin/{main}")
        if "busybox" in programs:
            # Its links point to the machine's own busybox until the image runs, so nothing may be copied over them.
            shell(f"busybox --install -s {binaries} 2>/dev/null")
        layer = Path(folder, "layer.tar")
        shell(f"tar --directory {root} --create --file {layer} .")
        digest = hashlib.sha256(layer.read_bytes()).hexdigest()
        config = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
            "os": "linux",
            "config": {"Entrypoint": command or programs[:1], "Env": ["PATH=/usr/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        Path(folder, "config.json").write_text(json.dumps(config))
        manifest = [{"Config": "config.json", "RepoTags": [name if tag else f"{name}:latest"], "Layers": ["layer.tar"]}]
        Path(folder, "manifest.json").write_text(json.dumps(manifest))
        shell(f"tar --directory {folder} --create --file {image_archive(name)} config.json layer.tar manifest.json")
    load_image(name, WORK)
    images[name] = (programs, command, built, files)


def load_image(name: str, node_directory: Path) -> None:
    """Gives a node's containerd an image that `import_image` has made."""
    shell(f"ctr --address {node_directory}/containerd.sock --namespace k8s.io images import {image_archive(name)}")


def image_archive(name: str) -> Path:
    """Returns the archive of an image. It stays for other nodes, because an export of containerd 2 can be cut short."""
    return WORK / f"image-{hashlib.sha256(name.encode()).hexdigest()}.tar"


def mounts() -> list[str]:
    """Mount points, in the order in which they were mounted."""
    return [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]


def loop_devices() -> list[str]:
    """Loop devices of our volumes. The machine may have others."""
    return host.loop_devices(WORK)


def api(path: str, body: object = None, method: str | None = None) -> Json:
    """Asks the API server, which is faster than starting kubectl."""
    return connect()(path, body, method)


def read(path: str) -> str:
    """What the API server has at a path. Empty if it has nothing, or does not answer yet."""
    with closing(open_connection(5)) as connection, suppress(OSError, http.client.HTTPException):
        connection.request("GET", path, headers=HEADERS)
        response = connection.getresponse()
        return response.read().decode() if response.status == 200 else ""
    return ""


def watch(path: str, seconds: int) -> Iterator[Json]:
    """All objects of a list, and then each of their changes for some time."""
    connection = open_connection(seconds + 30)
    connection.request("GET", f"{path}?watch=true&timeoutSeconds={seconds}", headers=HEADERS)
    with connection.getresponse() as response:
        yield from (json.loads(line)["object"] for line in response)


def open_connection(timeout: float) -> http.client.HTTPSConnection:
    return http.client.HTTPSConnection(ADDRESS, context=ssl._create_unverified_context(), timeout=timeout)


def connect() -> Callable[..., Json]:
    """Returns a function like `api` that keeps its connection."""
    connection = open_connection(30)

    def ask(path: str, body: object = None, method: str | None = None) -> Json:
        connection.request(method or ("POST" if body else "GET"), path, json.dumps(body) if body else None, HEADERS)
        response = connection.getresponse()
        answer = json.load(response)
        if response.status >= 300:
            raise Failure(f"{path}: {answer['message']}")
        return answer

    return ask


def module(name: str) -> Path:
    """The folder of a Go module that the cluster is built with."""
    return Path(module_field(name, "Dir"))


def release(name: str) -> str:
    """The version of a Go module that the cluster is built with."""
    return module_field(name, "Version")


def module_field(name: str, field: str) -> str:
    directory = INTEROP if name == "k8s.io/kubernetes" else ADD_ONS
    return output(["go", "list", "-m", "-f", f"{{{{.{field}}}}}", name], cwd=directory).strip()


def helm(*arguments: Argument) -> str:
    """What a command of helm prints."""
    return output([BUILT / "helm", f"--kubeconfig={WORK}/admin.kubeconfig", *arguments])


def shell(command: str) -> str:
    """What a shell command prints. It has to succeed."""
    return output(["sh", "-euc", command])


def kubectl(command: str, check: bool = True, **options: Any) -> str:
    """What a command of kubectl prints. `options` are those of subprocess.run."""
    return output([*KUBECTL, *shlex.split(command)], check, **options)


def output(command: Sequence[Argument], check: bool = True, **options: Any) -> str:
    ended = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    if check and ended.returncode:
        raise Failure(f"{' '.join(map(str, command))}: {ended.stderr or ended.stdout}")
    return ended.stdout
