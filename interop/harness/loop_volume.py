"""The machine of an operator who runs deploy/loop-volume, as docs/guides/loop-backup.md describes it."""

import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import mkdtemp

from harness import cluster, loop
from harness.cluster import WORK, api, expect, kubectl
from harness.objects import VOLUMES
from harness.pages import ROOT, blocks, released_script
from harness.workloads import create, execute, start_pod, wait_until_ready

PAGE = ROOT / "docs/guides/loop-backup.md"
# What the script needs in its pod
TOOLS = ["sleep", "bash", "sh", "tar", "gzip", "sync"]
# The cluster has its own /run.
SSH_CONFIG = Path("/run/backup-server/client")

FILL = """cd /data; mkdir -p files/empty 'files/a b/lost+found'; cd files
head -c 20000000 /dev/urandom >large; echo secret >'a b/.private'; truncate -s 2G sparse
ln large hard; ln -s missing link; mkfifo pipe; chown -R 1234:5678 'a b'; chmod 600 'a b/.private'; chmod 2750 'a b'"""
DESCRIBE = """cd /data/files; find . | sort | while read -r name; do stat -c '%N %F %u:%g %a %Y' "$name"; done
stat -c '%n %s %h' large sparse; md5sum large 'a b/.private'"""

# Stands for kubectl or ssh. It runs the file `hook` first, in which `real` is the real program.
WRAPPER = """#!/bin/sh
PATH={path} tool={tool}
real() {{ {command} "$@"; }}
. ./hook
real "$@"
"""
# Loses the connection after a request that has changed something, unless that request has done so in an earlier run.
LOSE_CONNECTION = r"""
[ ! -e lost ] || { echo "connection lost" >&2; exit 1; }
case "$tool $*" in
*--local* | *--dry-run* | ssh*) ;;
*" create "* | *" patch "* | *" delete "* | *--extract*)
    real "$@" >answer || exit
    ! grep -q '^No resources' answer || exit 0
    { echo "$*" | tr -d '\n'; head -n 1 answer; } | sed 's/pvc-[-0-9a-f]*//g' | md5sum >>changes
    request="$(tail -n 1 changes) $(grep -cxF "$(tail -n 1 changes)" changes)"
    grep -sqxF "$request" interrupted || echo "$request" | tee lost >>interrupted
    exec cat answer
esac
"""
NUMBER = 'read -r number <"$tool.count"; number=$((number + 1)); echo $number >"$tool.count"'
RECORD = """
printf %s "$*" >"tape/$tool-$number"
{ real "$@"; echo $? >"tape/$tool-$number.code"; } | tee "tape/$tool-$number.answer"
exit "$(cat "tape/$tool-$number.code")"
"""
# Answers as in the recorded run, except that one request fails.
REPLAY = """
[ "$tool-$number" != "$failing" ] && [ "$*" = "$(cat "tape/$tool-$number")" ] || exit 1
[ ! -p /dev/stdin ] || cat >/dev/null
exec cat "tape/$tool-$number.answer"
"""


class Operator:
    """A directory with the script from the driver's image. Its PATH has only what the script may need."""

    def __init__(self) -> None:
        cluster.import_image("docker.io/library/debian:bookworm-slim", TOOLS)
        self.home = Path(mkdtemp(dir=WORK))
        self.bin = self.home / "bin"
        self.bin.mkdir()
        for name in ("bash", "sleep", "date", "chmod", "mv"):
            (self.bin / name).symlink_to(shutil.which("bash" if name == "bash" else "busybox") or name)
        for tool, command in {"kubectl": shlex.join(map(str, cluster.KUBECTL)), "ssh": f"ssh -F {SSH_CONFIG}"}.items():
            self.add_program(tool, WRAPPER.format(path=shlex.quote(os.environ["PATH"]), tool=tool, command=command))
        (self.home / "hook").touch()
        self.shell(printed("Before you start"))

    def add_program(self, name: str, text: str) -> None:
        (self.bin / name).unlink(missing_ok=True)
        (self.bin / name).write_text(text)
        (self.bin / name).chmod(0o755)

    @contextmanager
    def release(self, commit: str) -> Iterator[None]:
        """Replaces the script with that of a commit."""
        script = self.home / "loop-volume"
        current = script.read_text()
        script.write_text(released_script(commit, script.name))
        try:
            yield
        finally:
            script.write_text(current)

    def run(self, arguments: str, code: int = 0) -> str:
        """Returns all that the script prints."""
        return self.shell(f"./loop-volume {arguments}", code)

    def shell(self, command: str, code: int = 0) -> str:
        ended = self.attempt(command)
        print(f"$ {command}\n{ended.stdout}")
        expect(ended.returncode == code, f"expected the exit code {code}, got {ended.returncode}: {ended.stdout}")
        return ended.stdout

    def attempt(self, command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command as cron does: without a terminal, and with hardly any environment."""
        return subprocess.run(
            [self.bin / "bash", "-c", command],
            cwd=self.home,
            env={"PATH": str(self.bin), "HOME": str(self.home)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
            timeout=240,
            check=False,
        )

    @contextmanager
    def hook(self, script: str) -> Iterator[None]:
        """Runs a shell script before each call of kubectl and ssh."""
        (self.home / "hook").write_text(script)
        try:
            yield
        finally:
            (self.home / "hook").write_text("")

    @contextmanager
    def before(self, words: str, script: str) -> Iterator[None]:
        """Runs a shell script before the first call whose arguments have these words."""
        marker = self.home / "has-run"
        with self.hook(
            f'case "$*" in *{shlex.quote(words)}*) [ -e has-run ] || {{ : >has-run; {script}\n}} >&2 <&-; esac'
        ):
            yield
        expect(marker.exists(), f"no call has the words {words}")
        marker.unlink()

    def interruptions(self, arguments: str) -> Iterator[None]:
        """Repeats a command until it is not interrupted. Each run loses its connection after another change.

        Yields after each interrupted run. Such a run cannot clean up, as if it had been killed.
        """
        lost, changes, interrupted = (self.home / name for name in ("lost", "changes", "interrupted"))
        interrupted.unlink(missing_ok=True)
        while True:
            lost.unlink(missing_ok=True)
            changes.unlink(missing_ok=True)
            with self.hook(LOSE_CONNECTION):
                ended = self.attempt(f"./loop-volume {arguments}")
            print(f"$ {arguments}\n{ended.stdout}")
            if "connection lost" not in ended.stdout:
                break
            expect(ended.returncode, "the script has ignored a failure")
            yield
        expect(ended.returncode == 0 and interrupted.exists(), ended.stdout)

    def run_and_fail_each_request(self, arguments: str) -> None:
        """Runs a command. Then replays its answers once for each request, and expects that the failure of that request
        fails the command. The replays do not reach the cluster."""
        tape = self.home / "tape"
        shutil.rmtree(tape, ignore_errors=True)
        tape.mkdir()
        start = f"echo 0 >kubectl.count; echo 0 >ssh.count; ./loop-volume {arguments}"
        self.add_program("date", "#!/bin/sh\necho today")
        with self.hook(NUMBER + RECORD):
            self.shell(start)
        sleep = (self.bin / "sleep").rename(self.home / "sleep")
        self.add_program("sleep", "#!/bin/sh")
        requests = [file for file in tape.iterdir() if not file.suffix]
        print(f"failing {len(requests)} requests")
        for request in [None, *requests]:
            with self.hook(f"failing={request and request.name}\n{NUMBER}{REPLAY}"):
                # The script repeats a failed dry run of a PVC, which is no check. It reads errors only to show them.
                if request and any(word in request.read_text() for word in ("--dry-run", "message}")):
                    continue
                ended = self.attempt(start)
            expect(bool(ended.returncode) == bool(request), f"{request and request.read_text()}: {ended.stdout}")
        sleep.replace(self.bin / "sleep")


def printed(heading: str) -> str:
    """Returns the command in a section of the page."""
    [block] = blocks(PAGE, "bash", heading)
    return block


def add_class(name: str, policy: str = "Delete") -> None:
    """Adds a StorageClass like `loop`."""
    storage_class = {"provisioner": loop.NAME, "volumeBindingMode": "WaitForFirstConsumer", "reclaimPolicy": policy}
    api("/apis/storage.k8s.io/v1/storageclasses", {"metadata": {"name": name}} | storage_class)


def create_data(storage_class: str = "loop") -> str:
    """Creates the PVC `data` with the file /data/file, and without a pod. Returns the name of its PV."""
    create("data", storage_class, "16Mi")
    wait_until_ready("data", seconds=120)
    execute("data", "echo monday >/data/file; sync")
    stop_application()
    return kubectl("get pvc data -o jsonpath={.spec.volumeName}")


def start_application() -> None:
    start_pod("data")
    wait_until_ready("data")


def stop_application() -> None:
    kubectl("delete pod data --timeout=60s")


def policies() -> dict[str, str]:
    """Returns the reclaim policy of each PV."""
    return {pv["metadata"]["name"]: pv["spec"]["persistentVolumeReclaimPolicy"] for pv in api(VOLUMES)["items"]}


def set_policy(pv: str, policy: str) -> None:
    kubectl(f"patch pv {pv} --patch 'spec: {{persistentVolumeReclaimPolicy: {policy}}}'")


def objects() -> list[str]:
    """Returns the pods, PVCs and snapshots of the namespace `default`."""
    return kubectl("get pod,pvc,volumesnapshot -o name").split()
