"""What csi-driver-loop costs with many volumes, while its metrics are scraped. Meant for an optimised build."""

import os
import time
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import grpc
import pytest
from google.protobuf.wrappers_pb2 import StringValue

from harness import cluster, leftovers, loop
from harness.cluster import DATA, api, until
from harness.measure import resident_bytes
from harness.workloads import create, wait_until_ready

pytestmark = pytest.mark.usefixtures("loop_driver")

POOL = Path("/var/lib/disks/second")
SCRAPES, INTERVAL = 8, 15


def test_cpu_and_memory_with_1000_volumes():
    """All that the driver does counts: its look at the disks, health checks and scrapes."""
    for number in range(1000):
        image = DATA / f"volumes/pvc-{number:036}.img"
        image.with_suffix(".json").write_text(f'{{"fs": "ext4", "thin": true, "claim": "default/data-{number}"}}')
        with image.open("w") as file:
            file.truncate(1 << 30)
    until("the driver has counted them", lambda: 'csi_loop_pool_volumes{pool="default"} 1000\n' in scrape(), 30)
    before, start = cpu_seconds(), time.monotonic()
    for _ in range(SCRAPES):
        assert scrape().count("\ncsi_loop_volume_") == 2000
        time.sleep(INTERVAL)
    share = (cpu_seconds() - before) / (time.monotonic() - start)
    megabytes = resident_bytes("csi-driver-loop") / 1e6
    delete_volumes([f"{cluster.NODE}/{image.stem}" for image in DATA.glob("volumes/*.img")])
    print(f"{share:.2%} of a core, {megabytes:.1f} MB")
    assert share <= 0.01 and megabytes <= 16


@pytest.mark.timeout(900)
def test_memory_with_100_volumes(afterwards):
    (POOL / "volumes").mkdir(parents=True)
    loop.upgrade(f"--set=pools.second={POOL},storageClasses.second.pool=second,storageClasses.second.thin=true")
    afterwards.callback(loop.upgrade)
    afterwards.callback(leftovers.nothing_is_left)
    afterwards.callback(cluster.kubectl, "delete pod,pvc --all --timeout=300s")
    names = [f"many-{number}" for number in range(100)]
    for name, storage_class in zip(names, ["loop", "second"] * 50):
        create(name, storage_class, "16Mi")
    wait_until_ready(*names, seconds=400)
    for _ in range(SCRAPES // 2):
        time.sleep(INTERVAL)
        assert scrape().count("\ncsi_loop_volume_") == 200
    megabytes = resident_bytes("csi-driver-loop") / 1e6
    print(f"{megabytes:.1f} MB")
    assert round(megabytes) <= 16


def delete_volumes(ids):
    """The driver would remember removed files as missing volumes, which would count in the next test's memory."""
    socket = cluster.KUBELET / "plugins" / loop.NAME / "csi.sock"
    with grpc.insecure_channel(f"unix:{socket}", options=[("grpc.default_authority", "localhost")]) as channel:
        delete = channel.unary_unary("/csi.v1.Controller/DeleteVolume")
        for volume_id in ids:
            # Like StringValue, the request has its string in field 1.
            delete(StringValue(value=volume_id).SerializeToString(), timeout=30)
    leftovers.nothing_is_left()


def scrape():
    [pod] = api("/api/v1/namespaces/kube-system/pods?labelSelector=app=loop")["items"]
    with build_opener(ProxyHandler({})).open(f"http://{pod['status']['podIP']}:9808/metrics", timeout=5) as answer:
        return answer.read().decode()


def cpu_seconds():
    [pid] = cluster.processes("csi-driver-loop")
    user, system = Path(f"/proc/{pid}/stat").read_text().split()[13:15]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
