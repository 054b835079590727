"""csi-driver-loop on one Nomad node, and what Nomad does with a plugin that is not ready."""

import http.client
import json
import os
import shutil
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from harness import cluster
from harness.cluster import WORK, output, until
from harness.host import LOGS, try_rmdir
from harness.processes import accepts
from platforms.launch import require_isolation

NOMAD, OURS = os.environ["NOMAD"], os.environ["OURS"]
ENVIRONMENT = ["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
DATA, VOLUMES = WORK / "nomad", WORK / "csi-driver-loop"
# Nomad would ask the metadata services of clouds, and look for Consul and Vault.
FINGERPRINTERS_OFF = ["env_aws", "env_gce", "env_azure", "env_digitalocean", "consul", "vault"]
# Nomad removes the cgroups that it does not know from its parent, so it must not use that of another Nomad.
CGROUP = "csi-identity-test.slice"
IS_CGROUP_V2 = Path("/sys/fs/cgroup/cgroup.controllers").exists()
AGENT = f"""
data_dir  = "{DATA}"
bind_addr = "127.0.0.1"
log_level = "debug"
disable_update_check        = true
disable_anonymous_signature = true
advertise {{
  http = "127.0.0.1"
  rpc  = "127.0.0.1"
  serf = "127.0.0.1"
}}
consul {{
  auto_advertise   = false
  server_auto_join = false
  client_auto_join = false
}}
vault {{ enabled = false }}
server {{
  enabled          = true
  bootstrap_expect = 1
}}
client {{
  enabled           = true
  network_interface = "lo"
  cpu_total_compute = 4000
  cgroup_parent     = "{CGROUP if IS_CGROUP_V2 else "/" + CGROUP}"
  # On a full disk, Nomad would delete a task's log as soon as the task ends.
  gc_disk_usage_threshold = 100
  chroot_env {{
    "{os.environ["BUSYBOX"]}" = "/bin/busybox"
    "/etc/passwd" = "/etc/passwd"
  }}
  options {{
    "fingerprint.denylist" = "{",".join(FINGERPRINTERS_OFF)}"
    "driver.allowlist"     = "raw_exec,exec"
  }}
}}
plugin "raw_exec" {{
  config {{
    enabled    = true
    no_cgroups = true
  }}
}}
"""
PLUGIN = """
job "{name}" {{
  type = "system"
  group "plugin" {{
    task "plugin" {{
      driver = "raw_exec"
      config {{
        command = "{command}"
        args    = {arguments}
      }}
      csi_plugin {{
        id   = "{name}"
        type = "{kind}"
        # raw_exec has no mounts, so the plugin needs the path that Nomad uses on the host.
        stage_publish_base_dir = "{data}/client/csi/{kind}/{name}"
      }}
    }}
  }}
}}
"""
VOLUME = """
type         = "csi"
id           = "{name}"
name         = "{name}"
plugin_id    = "loop"
snapshot_id  = "{snapshot}"
capacity_min = "32MiB"
capacity_max = "32MiB"
capability {{
  access_mode     = "single-node-writer"
  attachment_mode = "file-system"
}}
mount_options {{ fs_type = "ext4" }}
"""
USER = """
job "{name}" {{
  type = "batch"
  group "main" {{
    restart {{ attempts = 0 }}
    reschedule {{ attempts = 0 }}
    volume "data" {{
      type            = "csi"
      source          = "{volume}"
      access_mode     = "single-node-writer"
      attachment_mode = "file-system"
    }}
    task "main" {{
      driver = "exec"
      user   = "nobody"
      config {{
        command = "/bin/busybox"
        args    = ["sh", "-ec", {script}]
      }}
      volume_mount {{
        volume      = "data"
        destination = "/data"
      }}
    }}
  }}
}}
"""


@pytest.fixture(scope="module", autouse=True)
def agent():
    require_isolation()
    config = WORK / "agent.hcl"
    config.write_text(AGENT)
    nomad("config", "validate", config)
    before = cgroups()
    process = cluster.run(*ENVIRONMENT, NOMAD, "agent", f"-config={config}", log="nomad")
    try:
        until("the node is ready", lambda: [node["Status"] for node in api("nodes") or []] == ["ready"], 60)
        assert api("agent/self")["config"]["DisableUpdateCheck"]
        log = (LOGS / "nomad").read_text().splitlines()
        [skipped] = [line for line in log if "skipped_fingerprinters" in line]
        assert all(name in skipped for name in FINGERPRINTERS_OFF), skipped
        yield
    finally:
        for job in api("jobs") or []:
            nomad("job", "stop", "-detach", job["ID"])
        try:
            until("all tasks end", lambda: not any(map(is_running, api("allocations") or [])), 30)
        finally:
            process.kill()
            process.wait()
            for log in DATA.glob("alloc/*/alloc/logs/*.0"):
                shutil.copy(log, LOGS / f"{log.parents[2].name[:8]}-{log.name}")
            for group in sorted(cgroups() - before, reverse=True):
                try_rmdir(group)


def cgroups():
    """Those that Nomad may have created. The kernel keeps them after the end of their processes."""
    root = Path("/sys/fs/cgroup")
    parents = [parent for pattern in (CGROUP, f"*/{CGROUP}", "*/nomad") for parent in root.glob(pattern)]
    return {group for parent in parents for group in parent.glob("**/")}


def nomad(*arguments, text=""):
    return output([*ENVIRONMENT, NOMAD, *arguments], input=text)


def api(path: str) -> Any:
    """Returns None if Nomad has nothing at the path, or does not answer yet."""
    with closing(http.client.HTTPConnection("127.0.0.1:4646", timeout=30)) as connection, suppress(OSError):
        connection.request("GET", f"/v1/{path}")
        response = connection.getresponse()
        return json.load(response) if response.status == 200 else None
    return None


def is_running(allocation):
    return allocation["ClientStatus"] in ("pending", "running")


def run_job(name, text):
    """Returns the ID of the job's allocation."""
    nomad("job", "run", "-detach", "-", text=text)
    return until(f"an allocation of {name}", lambda: api(f"job/{name}/allocations"), 30)[0]["ID"]


def run_plugin(name, kind, command, *arguments):
    """Nomad gives the plugin its socket in CSI_ENDPOINT."""
    arguments = json.dumps([*arguments, "--node-id=${node.unique.name}"])
    return run_job(name, PLUGIN.format(name=name, kind=kind, command=command, arguments=arguments, data=DATA))


def run_with_check(name):
    """Runs a plugin that is ready while the directory WORK/NAME exists."""
    config = WORK / f"{name}.yaml"
    config.write_text(f"checks: [{{name: pool, path: {WORK / name}, interval: 100ms}}]")
    return run_plugin(
        name, "node", OURS, "serve", f"--name={name}.example.org", "--vendor-version=1", f"--config={config}"
    )


def healthy(plugin, part="Nodes"):
    return (api(f"plugin/csi/{plugin}") or {}).get(f"{part}Healthy", 0)


def task(allocation):
    return next(iter((api(f"allocation/{allocation}")["TaskStates"] or {}).values()), {"Events": []})


def use(volume, job, script):
    """Runs a script in a task with the volume at /data, and returns its output after the volume is released."""
    allocation = run_job(job, USER.format(name=job, volume=volume, script=json.dumps(script)))
    until(f"the job {job} ends", lambda: not is_running(api(f"allocation/{allocation}")), 60)
    logs = DATA / "alloc" / allocation / "alloc/logs"
    events = [event["DisplayMessage"] for event in task(allocation)["Events"]]
    assert api(f"allocation/{allocation}")["ClientStatus"] == "complete", (events, errors(logs))
    until(f"the volume {volume} is released", lambda: not api(f"volume/csi/{volume}")["WriteAllocs"], 60)
    return (logs / "main.stdout.0").read_text()


def errors(logs):
    return [log.read_text() for log in logs.glob("*.stderr.0")]


def volume_mounts():
    return [path for path in cluster.mounts() if path.startswith(f"{DATA}/client/csi/")]


def test_volumes_and_snapshots():
    VOLUMES.mkdir()
    flags = [f"--data-dir={VOLUMES}", "--keep-free=0", "--allow-unsafe-filesystem"]
    run_plugin("loop", "monolith", os.environ["LOOP_DRIVER"], *flags)
    until("the plugin is healthy", lambda: healthy("loop") and healthy("loop", "Controllers"), 60)
    assert api("plugin/csi/loop")["Provider"] == "loop.csi.internal"

    nomad("volume", "create", "-", text=VOLUME.format(name="data", snapshot=""))
    [image] = VOLUMES.rglob("*.img")
    assert image.stat().st_size == 32 << 20
    mount = use("data", "write", "echo monday >/data/day; busybox grep ' /data ' /proc/mounts").split()
    assert mount[0].startswith("/dev/loop") and mount[2] == "ext4"
    assert use("data", "read", "busybox cat /data/day") == "monday\n"

    snapshot = nomad("volume", "snapshot", "create", "-verbose", "data", "monday").splitlines()[1].split()[0]
    assert snapshot in nomad("volume", "snapshot", "list", "-verbose", "-plugin=loop")
    assert use("data", "change", "echo tuesday >/data/day; busybox cat /data/day") == "tuesday\n"
    nomad("volume", "create", "-", text=VOLUME.format(name="restored", snapshot=snapshot))
    assert use("restored", "read-restored", "busybox cat /data/day") == "monday\n"
    assert not volume_mounts()
    until("the loop devices are detached", lambda: not cluster.loop_devices())

    nomad("volume", "snapshot", "delete", "loop", snapshot)
    for volume in ("data", "restored"):
        nomad("volume", "delete", volume)
    assert api("volumes?type=csi") == []
    assert not list(VOLUMES.rglob("*.img"))


def test_a_plugin_that_is_never_ready_is_killed_after_30_seconds():
    allocation = run_with_check("never")
    socket = DATA / "client/csi/plugins" / allocation / "csi.sock"
    until("the plugin's socket", lambda: accepts(socket), 30)
    explanation = output([OURS, "explain", "--one-socket", "-e", socket], check=False)
    [line] = [line for line in explanation.splitlines() if "Nomad" in line]
    assert "ready=false for 30 seconds" in line

    until("the plugin is killed", lambda: not accepts(socket), 60)
    until("the event", lambda: any(event["Type"] == "Killing" for event in task(allocation)["Events"]))
    times = {event["Type"]: event["Time"] / 1e9 for event in reversed(task(allocation)["Events"])}
    assert 29 < times["Killing"] - times["Started"] < 40
    assert not healthy("never")


def test_an_outage_makes_a_plugin_unhealthy_without_a_restart():
    pool = WORK / "outage"
    pool.mkdir()
    allocation = run_with_check("outage")
    until("the plugin is healthy", lambda: healthy("outage"), 60)
    pool.rmdir()
    start = time.monotonic()
    # Nomad calls Probe every 30 seconds.
    until("the plugin is unhealthy", lambda: not healthy("outage"), 60)
    # The outage has to be longer than the time after which a new plugin is killed.
    until("35 seconds of outage", lambda: time.monotonic() > start + 35, 60)
    pool.mkdir()
    until("the plugin is healthy again", lambda: healthy("outage"), 60)
    assert (task(allocation)["State"], task(allocation)["Restarts"]) == ("running", 0)
