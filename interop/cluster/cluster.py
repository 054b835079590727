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
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from processes import BUILT, Failure, resident_bytes_of, wait_for

# Everything that the cluster writes
WORK = BUILT / "cluster"
LOGS = WORK / "logs"
# The API server is where pods look for it: at the first address of the services. So it needs no kube-proxy.
ADDRESS = "10.96.0.1"
NODE = "node-1"
# Those that machines.py can add
MORE_NODES = ["node-2", "node-3"]
KUBELET = Path("/var/lib/kubelet")
# The environment variable in which `enter` names the PID namespace that it leaves
OUTER_NAMESPACE = "CLUSTER_OUTER_PID_NAMESPACE"

HEADERS = {"Authorization": "Bearer admin", "Content-Type": "application/json"}

KUBECONFIG = """\
apiVersion: v1
kind: Config
clusters: [{{name: c, cluster: {{server: "https://{address}", insecure-skip-tls-verify: true}}}}]
users: [{{name: u, user: {{token: {user}}}}}]
contexts: [{{name: c, context: {{cluster: c, user: u}}}}]
current-context: c
"""
TOKENS = """\
admin,admin,admin,system:masters
kubelet,system:node:{node},kubelet,system:nodes
""" + "".join(f"{node},system:node:{node},{node},system:nodes\n" for node in MORE_NODES)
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

KUBERNETES = BUILT / "kubernetes"
KUBECTL = [KUBERNETES, "kubectl", f"--kubeconfig={WORK}/admin.kubeconfig"]
PARTS = {
    "etcd": f"{KUBERNETES} etcd {WORK}/etcd",
    "containerd": f"containerd --config {WORK}/containerd.toml",
    "apiserver": f"""{KUBERNETES} apiserver --etcd-servers=http://127.0.0.1:2379 --endpoint-reconciler-type=none
        --bind-address={ADDRESS} --secure-port=443 --cert-dir={WORK} --service-cluster-ip-range=10.96.0.0/24
        --token-auth-file={WORK}/tokens --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction
        --service-account-issuer=https://local --service-account-key-file={WORK}/service-accounts.key
        --service-account-signing-key-file={WORK}/service-accounts.key
        --kubelet-preferred-address-types=InternalIP --allow-privileged""",
    "controllers": f"""{KUBERNETES} controllers --kubeconfig={WORK}/admin.kubeconfig --leader-elect=false
        --root-ca-file={WORK}/apiserver.crt --service-account-private-key-file={WORK}/service-accounts.key""",
    "scheduler": f"{KUBERNETES} scheduler --kubeconfig={WORK}/admin.kubeconfig --leader-elect=false",
    "kubelet": f"""{KUBERNETES} kubelet --config={WORK}/kubelet.yaml --kubeconfig={WORK}/kubelet.kubeconfig
        --hostname-override={NODE} --node-ip={ADDRESS}""",
}
parts = {}
# What the image of our own driver has in it
DRIVER = ["csi-driver-loop", "losetup", "mount", "fsfreeze"]
DRIVER += ["mkfs.ext4", "resize2fs", "e2fsck", "fsck.ext4", "mkfs.xfs", "xfs_growfs"]


def is_inside() -> bool:
    """Whether this is process 1 of the namespace that `enter` has made. That of a container is not."""
    return os.getpid() == 1 and os.environ.get(OUTER_NAMESPACE) not in (None, os.readlink("/proc/self/ns/pid"))


def enter():
    """Starts this script again, as the first process of new namespaces."""
    if is_inside():
        return
    namespaces = ["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    shutil.rmtree(WORK, ignore_errors=True)
    environment = os.environ | {OUTER_NAMESPACE: os.readlink("/proc/self/ns/pid")}
    ended = subprocess.run(["unshare", *namespaces, sys.executable, *sys.argv], env=environment)
    # The kernel keeps what containers have used until somebody removes it.
    for group in sorted(Path("/sys/fs/cgroup").glob("**/k8s.io/**/"), reverse=True):
        group.rmdir()
    sys.exit(ended.returncode)


def start():
    """Starts the cluster, as when a machine is switched on for the first time."""
    LOGS.mkdir(parents=True)
    # From a run that was killed
    detach(loop_devices())
    shell("mount --make-rshared /")
    # On the machine's own disk, but out of its way
    for folder in (KUBELET, Path("/var/lib/csi-driver-loop"), Path("/opt/local-path-provisioner")):
        if not os.path.ismount(folder.parent):
            shell(f"mount -t tmpfs tmpfs {folder.parent}")
        folder.mkdir()
        (WORK / folder.name).mkdir()
        shell(f"mount --bind {WORK / folder.name} {folder}")
    shell(f"mount --bind {LOGS} /var/log")
    # As on the nodes of kind, no new loop devices appear.
    shell(f"cp --archive --one-file-system /dev {WORK}; rm -f {WORK}/dev/loop[0-9]*; mount --bind {WORK}/dev /dev")
    shell("ip link set lo up; ip link add name pods type bridge; ip link set pods up")
    # Otherwise the bridge takes the MAC address of a port, which changes as pods come and go.
    shell("ip link set pods address 02:00:00:00:00:01")
    shell(f"ip address add {ADDRESS}/16 dev pods")
    shell(f"openssl genrsa -out {WORK}/service-accounts.key 2048")
    for name, text in {
        "tokens": TOKENS.format(node=NODE),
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
    return "ready"


def switch_on():
    for part in PARTS:
        start_part(part)
    wait_for("the first service account", lambda: kubectl("get serviceaccount default", check=False), 60)
    wait_for("the node is ready", lambda: " Ready " in kubectl("get nodes", check=False), 60)


def cut_power():
    """Ends all processes except this one, and what a machine without power forgets."""
    if not is_inside():
        raise Failure("refusing to kill all processes: this is not process 1 of the cluster's namespace")
    # There are none if the cluster did not start.
    with suppress(ProcessLookupError):
        os.kill(-1, signal.SIGKILL)
    for part in parts.values():
        part.wait()
    parts.clear()
    devices = loop_devices()
    for mount_point in reversed(mounts()):
        if mount_point.startswith((f"{KUBELET}/", f"{WORK}/containerd-state/", "/run/netns/")):
            shell(f"umount --lazy {mount_point}")
    detach(devices)
    shutil.rmtree(WORK / "containerd-state", ignore_errors=True)


def start_part(part):
    parts[part] = run(*PARTS[part].split(), log=part)
    if part == "apiserver":
        wait_for("the API server", lambda: kubectl("get --raw=/readyz", check=False) == "ok", 60)


def run(*command, log="programs", stdout=None):
    """Starts a program that runs until it is stopped, or until the cluster ends."""
    with (LOGS / log).open("a") as file:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=stdout or file, stderr=file, text=True)


def stop_part(part):
    parts[part].terminate()
    parts.pop(part).wait()


def processes(program: str) -> list[int]:
    """The IDs of all running processes of a program, in containers too. A power cut leaves zombies."""
    found = []
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(FileNotFoundError, ProcessLookupError):
            if Path(f"/proc/{pid}/comm").read_text().strip() == program[:15] and resident_bytes_of(pid):
                found.append(pid)
    return found


def import_images(manifest):
    """Makes all images that a manifest names."""
    for name in sorted(set(re.findall(r'\bimage: "?([^\s"]+)', manifest))):
        import_image(name)


def import_image(name, programs=None, command=None, built=BUILT):
    """Makes an image of programs and the libraries that they need. By default it has the one that it is named after."""
    main, _, tag = name.split("/")[-1].partition(":")
    programs = programs or (DRIVER if main == DRIVER[0] else [main])
    with tempfile.TemporaryDirectory(dir=WORK) as folder:
        root = Path(folder, "root")
        binaries = root / "usr/bin"
        binaries.mkdir(parents=True)
        (root / "bin").symlink_to("usr/bin")
        (root / "tmp").mkdir()
        for program in programs:
            path = shutil.which(program, path=f"{built}:{os.environ['PATH']}:/usr/sbin:/sbin")
            shutil.copy(path, binaries)
            for library in re.findall(r"/\S+", output(["ldd", path], check=False)):
                shell(f"cp --parents --dereference {library} {root}")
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
        shell(f"tar --directory {folder} --create --file {folder}/image.tar config.json layer.tar manifest.json")
        shell(f"ctr --address {WORK}/containerd.sock --namespace k8s.io images import {folder}/image.tar")


def mounts():
    """Mount points, in the order in which they were mounted."""
    return [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]


def loop_devices() -> list[str]:
    """Loop devices of our volumes. The machine may have others."""
    ours = set()
    # The kubelet attaches a second device to the device of a raw block volume.
    patterns = ["csi-driver-loop/**/*.img", "nodes/*/disk/*/*.img", "scripted/volumes/*", "dev/loop*"]
    for path in (path for pattern in patterns for path in WORK.glob(pattern)):
        with suppress(FileNotFoundError):
            file = path.stat()
            ours.add((f"{os.major(file.st_dev)}:{os.minor(file.st_dev)}", str(file.st_ino)))
    devices = []
    for line in shell("losetup --noheadings --output name,back-maj:min,back-ino,back-file").splitlines():
        name, *file = line.split(maxsplit=3)
        # A container's path, without the folder of its mount after the container has ended
        is_deleted = re.search(r" (/var/lib/csi-driver-loop)?/volumes/\S+ \(deleted\)$", line)
        if tuple(file[:2]) in ours or is_deleted:
            devices.append(name)
    return devices


def detach(devices: list[str]) -> None:
    for device in devices:
        # Most have gone with their mounts.
        subprocess.run(["losetup", "--detach", device], capture_output=True)


def api(path, body=None, method=None):
    """Asks the API server, which is faster than starting kubectl."""
    return connect()(path, body, method)


def watch(path: str, seconds: int) -> Iterator[dict[str, Any]]:
    """All objects of a list, and then each of their changes for some time."""
    connection = open_connection(seconds + 30)
    connection.request("GET", f"{path}?watch=true&timeoutSeconds={seconds}", headers=HEADERS)
    with connection.getresponse() as response:
        yield from (json.loads(line)["object"] for line in response)


def open_connection(timeout: float) -> http.client.HTTPSConnection:
    return http.client.HTTPSConnection(ADDRESS, context=ssl._create_unverified_context(), timeout=timeout)


def connect():
    """Returns a function like `api` that keeps its connection."""
    connection = open_connection(30)

    def ask(path, body=None, method=None):
        connection.request(method or ("POST" if body else "GET"), path, body and json.dumps(body), HEADERS)
        response = connection.getresponse()
        answer = json.load(response)
        if response.status >= 300:
            raise Failure(f"{path}: {answer['message']}")
        return answer

    return ask


def module(name):
    """The folder of a Go module that the cluster is built with."""
    return Path(shell(f"cd {Path(__file__).parent}; go list -m -f '{{{{.Dir}}}}' {name}").strip())


def helm(*arguments):
    """What a command of helm prints."""
    return output([BUILT / "helm", f"--kubeconfig={WORK}/admin.kubeconfig", *arguments])


def shell(command):
    """What a shell command prints. It has to succeed."""
    return output(["sh", "-euc", command])


def kubectl(command, check=True, **options):
    """What a command of kubectl prints. `options` are those of subprocess.run."""
    return output([*KUBECTL, *shlex.split(command)], check, **options)


def output(command, check=True, **options):
    ended = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **options)
    if check and ended.returncode:
        raise Failure(f"{' '.join(map(str, command))}: {ended.stderr or ended.stdout}")
    return ended.stdout
