"""The example for remote storage with its mock cloud, over real HTTP. The tests of csi-volumes cover the rules."""

import json
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from harness.cloud import TOKEN, ZONE, mock
from harness.processes import accepts, cargo, go, running, wait_for
from local import leftovers
from local.controller import Controller
from local.sanity import PACKAGE, sanity

MIB = 1 << 20
SIZE = 320 * MIB
QUICK = ["--port=0", "--create-seconds=0", "--snapshot-seconds=0"]
# Everything takes a moment and happens in the background.
SLOW = ["--port=0", "--create-seconds=0.2", "--snapshot-seconds=0.2", "--change-seconds=0.1", "--list-lag=0.2"]
ROOT_WITH_XFS = ("test $(id -u) = 0", "mkfs.xfs -V")


class Cloud(Controller):
    """The driver's Controller service, and its backend."""

    def __init__(self, socket, backend):
        super().__init__(socket)
        self.backend = backend

    def create(self, name="pvc-1", size=SIZE, zone="a", **fields):
        fields["accessibility_requirements"] = {"requisite": [{"segments": {ZONE: zone}}]}
        fields["capacity_range"] = {"required_bytes": size}
        return self.call("CreateVolume", name=name, volume_capabilities=[capability()], **fields)

    def attach(self, id, node="node-1", mode="SINGLE_NODE_WRITER", **fields):
        fields["volume_capability"] = capability(mode)
        return self.call("ControllerPublishVolume", volume_id=id, node_id=node, **fields)[0]

    def detach(self, id, node="node-1", **fields):
        return self.call("ControllerUnpublishVolume", volume_id=id, node_id=node, **fields)[0]

    def expand(self, id, size):
        return self.call("ControllerExpandVolume", volume_id=id, capacity_range={"required_bytes": size})[0]

    def delete(self, id, **fields):
        return self.call("DeleteVolume", volume_id=id, **fields)[0]

    def snapshot(self, id):
        return self.call("CreateSnapshot", name="snapshot-1", source_volume_id=id)

    def existing(self, name="old"):
        """The ID of a volume that was created without the driver."""
        return self.backend.send("POST", "volumes", name=name, size=SIZE, zone="a")["id"]

    def each(self, field):
        return [item[field] for item in self.backend.items()]


def capability(mode="SINGLE_NODE_WRITER"):
    return {"access_mode": {"mode": mode}, "mount": {"fs_type": "xfs"}}


def retry(call):
    """Repeats a call that returns a gRPC code until it succeeds, and returns all codes."""
    codes = [call()]
    while codes[-1] != "OK":
        assert len(codes) < 10, codes
        # The last call may still hold its lock after its deadline.
        time.sleep(0.05 * len(codes))
        codes.append(call())
    return codes


@pytest.fixture(scope="module")
def driver():
    return cargo("csi-volumes", "examples/cloud")


@pytest.fixture(scope="module")
def csi_sanity():
    return go(PACKAGE)


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    monkeypatch.setenv("CLOUD_TOKEN", TOKEN)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")


@pytest.fixture
def start(driver, folder):
    """Starts the mock with these options, and the driver with `flags`."""
    with ExitStack() as stack:

        def start(*options, flags=("--lag=0s",)):
            backend, socket = stack.enter_context(mock(*QUICK, *options)), folder / "csi.sock"
            stack.enter_context(running(driver, f"--api={backend.url}", f"--endpoint={socket}", *flags))
            wait_for("the driver starts", lambda: accepts(socket))
            return stack.enter_context(closing(Cloud(socket, backend)))

        yield start


def test_creation_that_outlasts_its_calls_makes_one_volume(start):
    cloud = start("--create-seconds=1.5", "--list-lag=60", "--ignores-tokens")
    codes = retry(lambda: cloud.create(timeout=0.5)[0])
    assert len(codes) > 1 and cloud.each("status") == ["available"], codes


@pytest.mark.parametrize(
    ("options", "lag"),
    [(["--list-lag=0.5", "--ignores-tokens"], "1s"), (["--list-lag=60"], "0s")],
    ids=["by-name", "by-token"],
)
def test_volume_is_found_after_a_lost_response(start, options, lag):
    cloud = start(*options, flags=[f"--lag={lag}"])
    cloud.backend.fault("POST /volumes", "lost")
    assert retry(lambda: cloud.create()[0]) == ["UNAVAILABLE", "OK"]
    assert cloud.each("name") == ["pvc-1"]


def test_failed_volume_is_replaced(start):
    cloud = start("--failing-creations=1", "--create-seconds=0.1")
    retry(lambda: cloud.create()[0])
    assert cloud.each("status") == ["available"] and cloud.backend.requests().count("POST /volumes") == 2


def test_life_of_a_volume_under_a_rate_limit(start):
    cloud = start("--change-seconds=0.1")
    cloud.backend.fault(".", 429, times=1000, every=4)
    codes = retry(lambda: cloud.create()[0])
    [id] = cloud.each("id")
    codes += retry(lambda: cloud.attach(id)) + retry(lambda: cloud.expand(id, 2 * SIZE))
    assert (cloud.each("servers"), cloud.each("size")) == ([["node-1"]], [2 * SIZE])
    codes += retry(lambda: cloud.detach(id)) + retry(lambda: cloud.delete(id))
    assert set(codes) <= {"OK", "UNAVAILABLE"} and not cloud.backend.items(), codes


def test_attached_volume_survives_a_failed_lookup(start):
    cloud = start("--deletes-attached")
    cloud.attach(id := cloud.existing())
    cloud.backend.fault("GET /volumes/", 429)
    assert [cloud.delete(id), cloud.delete(id)] == ["UNAVAILABLE", "FAILED_PRECONDITION"]
    assert cloud.each("servers") == [["node-1"]]


def test_lookup_that_hangs_does_not_keep_its_volume_locked(start):
    cloud = start()
    cloud.attach(id := cloud.existing())
    cloud.backend.fault("GET /volumes/", "hang")
    assert cloud.detach(id, timeout=0.5) != "OK"
    assert cloud.detach(id) == "OK" and cloud.each("servers") == [[]]


@pytest.mark.slow
def test_change_that_hangs_is_cancelled(start):
    cloud = start()
    cloud.attach(id := cloud.existing())
    cloud.backend.fault("POST .*/detach", "hang")
    assert cloud.detach(id, timeout=0.5) != "OK"
    assert cloud.detach(id, timeout=100) == "OK" and cloud.each("servers") == [[]]


def test_attach_is_not_sent_again_after_a_lost_response(start):
    cloud = start()
    id = cloud.existing()
    cloud.backend.fault("attach", "lost")
    assert retry(lambda: cloud.attach(id, volume_context={"cache": "writeback"}))[-1] == "OK"
    assert cloud.backend.requests().count(f"POST /volumes/{id}/attach") == 1
    assert (cloud.each("servers"), cloud.each("cache")) == ([["node-1"]], ["writeback"])


def test_refusals_of_the_cloud_have_their_grpc_codes(start):
    cloud = start("--attach-limit=1", "--servers", "node-1=a", "far=b")
    first, second = cloud.existing("first"), cloud.existing("second")
    assert cloud.attach(first, "unknown") == "NOT_FOUND"
    assert cloud.attach(first, "far") == "INVALID_ARGUMENT"
    assert cloud.attach(first, secrets={"token": "wrong"}) == "UNAUTHENTICATED"
    assert [cloud.attach(first), cloud.attach(second)] == ["OK", "RESOURCE_EXHAUSTED"]
    assert [cloud.detach(first), cloud.attach(second)] == ["OK", "OK"]


def test_refused_attributes_delete_only_a_volume_that_cannot_have_data(start):
    cloud = start()
    id = cloud.existing()
    code, message = cloud.create("old", mutable_parameters={"iops": "99999"})
    assert code == "INVALID_ARGUMENT" and f"{id} is not deleted" in message
    cloud.backend.set(create_seconds=1.5)
    assert cloud.create(mutable_parameters={"iops": "99999"})[0] == "INVALID_ARGUMENT"
    assert cloud.each("id") == [id]


@pytest.mark.needs("openssl version")
@pytest.mark.parametrize("is_trusted", [True, False])
def test_https_api_needs_a_trusted_certificate(is_trusted, start, folder, monkeypatch):
    subject = "-subj /CN=cloud -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE"
    commands = f"openssl req -x509 -newkey ed25519 -nodes -keyout key -out crt {subject} && cat key crt > pem"
    subprocess.run(commands, shell=True, cwd=folder, capture_output=True, check=True)
    if is_trusted:
        monkeypatch.setenv("SSL_CERT_FILE", str(folder / "crt"))
    code, response = start(f"--tls={folder}/pem").create()
    assert code == ("OK" if is_trusted else "UNAVAILABLE"), response
    assert is_trusted or "invalid peer certificate" in response


def test_an_unusable_system_certificate_is_skipped(start, folder, monkeypatch):
    (folder / "crt").write_text("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "crt"))
    code, response = start().create()
    assert code == "OK", response


def test_ids_and_names_are_escaped_in_urls(start):
    cloud = start()
    id = cloud.existing()
    for other in (f"{id}?a", f"{id}#a", f"../volumes/{id}", ".", ".."):
        assert cloud.delete(other) == "OK", other
    assert cloud.each("id") == [id]
    assert cloud.create("a&name=old")[0] == "OK" and cloud.each("name") == ["old", "a&name=old"]


def test_volumes_for_one_server_wait_for_its_lock(start):
    cloud = start("--change-seconds=0.2")
    ids = [cloud.existing(str(number)) for number in range(4)]
    with ThreadPoolExecutor(len(ids)) as pool:
        assert set(pool.map(cloud.attach, ids)) == {"OK"}
    assert cloud.each("servers") == [["node-1"]] * len(ids)
    assert sum("attach" in request for request in cloud.backend.requests()) == len(ids)


def test_one_volume_is_attached_to_ten_servers_at_once(start):
    nodes = [f"node-{number}" for number in range(10)]
    cloud = start("--change-seconds=0.2", "--servers", *(f"{node}=a" for node in nodes))
    id = cloud.existing()
    with ThreadPoolExecutor(len(nodes)) as pool:
        assert set(pool.map(lambda node: cloud.attach(id, node, "MULTI_NODE_READER_ONLY"), nodes)) == {"OK"}
    assert sorted(cloud.each("servers")[0]) == nodes


def test_volume_is_detached_while_its_snapshot_uploads(start):
    cloud = start("--snapshot-seconds=600")
    cloud.attach(id := cloud.existing())
    code, response = cloud.snapshot(id)
    assert code == "OK" and not response.snapshot.ready_to_use, response
    assert abs(response.snapshot.creation_time.seconds - time.time()) < 60
    assert cloud.detach(id) == "OK"


def test_restore_is_resized_if_the_cloud_ignores_its_size(start):
    cloud = start("--restore-ignores-size", "--change-seconds=0.1")
    source = {"snapshot": {"snapshot_id": cloud.snapshot(cloud.existing())[1].snapshot.snapshot_id}}
    code, response = cloud.create(size=2 * SIZE, volume_content_source=source)
    assert code == "OK" and response.volume.capacity_bytes == 2 * SIZE, response
    assert cloud.each("size") == [SIZE, SIZE, 2 * SIZE]


@pytest.mark.parametrize(
    ("record", "expected"), [("blank", "blank"), ("formatting", "used"), ("used", "used"), (None, "used")]
)
def test_restore_is_blank_only_if_its_source_was_blank_at_the_snapshot(start, record, expected):
    cloud = start()
    id = cloud.existing()
    cloud.backend.send("PATCH", f"volumes/{id}", labels={"record": record} if record else {})
    source = {"snapshot": {"snapshot_id": cloud.snapshot(id)[1].snapshot.snapshot_id}}
    cloud.backend.send("PATCH", f"volumes/{id}", labels={"record": "used"})
    assert cloud.delete(id) == "OK"
    assert cloud.create(volume_content_source=source)[0] == "OK"
    assert cloud.each("labels")[-1] == {"record": expected}


def test_volume_stays_in_its_zone(start):
    cloud = start("--servers", "node-1=a", "node-2=b")
    [topology] = cloud.create(zone="b")[1].volume.accessible_topology
    assert dict(topology.segments) == {ZONE: "b"} and cloud.each("zone") == ["b"]
    assert cloud.create(zone="a")[0] == "ALREADY_EXISTS"


def test_offline_flag_refuses_to_expand_an_attached_volume(start):
    cloud = start(flags=["--lag=0s", "--offline"])
    cloud.attach(id := cloud.existing())
    assert cloud.expand(id, 2 * SIZE) == "FAILED_PRECONDITION" and cloud.each("size") == [SIZE]


@pytest.mark.parametrize("max_entries", [0, 30])
def test_list_of_200_volumes_costs_only_the_pages_of_the_backend(start, max_entries):
    cloud = start()
    ids = [cloud.existing(str(number)) for number in range(200)]
    cloud.attach(ids[-1])
    before, entries, token = len(cloud.backend.requests()), [], None
    while token != "":
        code, page = cloud.call("ListVolumes", max_entries=max_entries, starting_token=token)
        assert code == "OK" and len(page.entries) <= (max_entries or 200), page
        entries, token = [*entries, *page.entries], page.next_token
    listed = [(entry.volume.volume_id, list(entry.status.published_node_ids)) for entry in entries]
    assert sorted(listed) == sorted((id, ["node-1"] if id == ids[-1] else []) for id in ids)
    assert cloud.backend.requests()[before:] == ["GET /volumes", *(f"GET /volumes?page={it}" for it in (2, 3, 4))]


@pytest.mark.needs("test $(id -u) = 0")
def test_each_server_has_its_own_disks_until_the_mock_stops(folder):
    with mock(*QUICK, f"--by-id={folder}/by-id") as backend:
        id = backend.send("POST", "volumes", name="a", size=MIB, zone="a")["id"]
        backend.send("POST", f"volumes/{id}/attach", server="node-2")
        [link] = folder.glob("by-id/*/*")
        assert link == folder / "by-id/node-2" / id and leftovers.loop_devices(folder) == [str(link.resolve())]
    # The fixture `folder` looks for the loop device.
    assert not list(folder.glob("by-id/*/*")) and not list(folder.glob("mock-cloud-*"))


def on_first_node(driver, backend, folder):
    return [str(driver), f"--api={backend.url}", "--node-id=node-1", f"--by-id={folder}/by-id/node-1", "--lag=300ms"]


@pytest.mark.slow
@pytest.mark.needs("go version", *ROOT_WITH_XFS)
def test_sanity_of_the_example(csi_sanity, driver, folder):
    socket, attributes = folder / "csi.sock", folder / "attributes.yaml"
    attributes.write_text('iops: "500"\n')
    options = [f"--csi.testvolumesize={SIZE}", f"--csi.testvolumeexpandsize={2 * SIZE}"]
    options += [f"--csi.testvolumemutableparameters={attributes}", "--csi.testnodevolumeattachlimit"]
    with mock(*SLOW, f"--by-id={folder}/by-id") as backend:
        with running(*on_first_node(driver, backend, folder), f"--endpoint={socket}"):
            output = sanity(csi_sanity, socket, *options)
        assert not backend.items()
    passed = re.search(r"[1-9]\d Passed.* 0 Failed.*", output)
    assert passed, output
    print(passed[0])


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.needs("setpriv --version", *ROOT_WITH_XFS)
def test_verify_of_the_example(ours, driver, folder):
    # Root cannot grow a mounted ext4 on every machine.
    parameters = {"csi.storage.k8s.io/fstype": "xfs"}
    storage_class = {"kind": "StorageClass", "provisioner": "cloud.example.com", "parameters": parameters}
    (folder / "class.json").write_text(json.dumps(storage_class))
    with mock(*SLOW, f"--by-id={folder}/by-id") as backend:
        command = " ".join(on_first_node(driver, backend, folder))
        flags = ["--volumes", "--strict", "--format=json", f"--class={folder}/class.json", f"--command={command}"]
        ended = subprocess.run([ours, "verify", *flags], stdout=subprocess.PIPE, check=False)
        report = json.loads(ended.stdout)
        assert ended.returncode == 0, [rule for rule in report["rules"] if rule["result"] == "failed"]
        assert not report["left"] and not backend.items()
    results = {capability["name"]: capability["result"] for capability in report["capabilities"]}
    print(results)
    assert results["Controller PUBLISH_UNPUBLISH_VOLUME"] == "proved"
