"""Tests that volumes and snapshots survive a rollback to a release, and the upgrade back to this version.

A release is skipped until its binary exists. `interop/disks/run --release 0057967d` builds it.
"""

import pytest

from disks.container import Version
from harness import build

RELEASES = {commit: Version.released(commit) for commit in build.RELEASES}


def if_built(release):
    is_missing = not RELEASES[release].binary.exists()
    return pytest.param(release, marks=pytest.mark.skipif(is_missing, reason="needs the binaries of `--release`"))


@pytest.mark.parametrize("release", [if_built(release) for release in RELEASES])
@pytest.mark.parametrize("fs", ["ext4", "xfs"])
def test_rollback_and_upgrade_keep_all_volumes(node, fs, release):
    node.pools = {"default": "mnt/ssd", "slow": "mnt/slow"}
    for at in node.pools.values():
        node.add_disk(at, fs)
    volumes, snapshots, to_delete, running = {}, {}, [], []
    for turn, version in enumerate([node.version, RELEASES[release], node.version]):
        node.stop()
        node.version = version
        node.start()
        node.wait_until_all_are_ready()
        for volume in running:
            node.client.data_path(volume).write_text(volumes[volume])
            node.client.unmount(volume)
        for volume in to_delete:
            node.client.delete(volume)
        assert node.client.volume_ids() == {volume.id for volume in volumes}
        assert node.client.snapshot_ids() == {snapshot.id for snapshot in snapshots}
        volumes |= {node.create(source=snapshot): text for snapshot, text in snapshots.items()}
        assert {volume: node.read(volume) for volume in volumes} == volumes

        to_delete, running = [node.create(pool) for pool in node.pools], []
        for pool in node.pools:
            volume = node.write(node.create(pool), f"{pool} {turn}")
            snapshots[node.take_snapshot(volume)] = f"{pool} {turn}"
            # Keep this volume mounted while the driver's version changes. The next iteration writes to the volume.
            node.client.mount(volume)
            volumes[volume] = f"{pool} {turn}, later"
            running.append(volume)
