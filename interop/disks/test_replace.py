"""Replaces disks with deploy/loop-disk, while the driver runs."""

import os
import re
import subprocess

import pytest

from disks import linux, manual
from disks.host import ROOT
from disks.linux import MIB
from disks.manual import ALLOW_UNSAFE, NEW, POOL, image_of, loop_disk, path_with, record_of, refuses
from disks.node import overwrite

REPLACE, UNDO, FINISH = ("replace", POOL, NEW), ("undo", POOL), ("finish", POOL)
OLD = record_of(POOL) / "old"
HOST_MOUNTS = pytest.mark.parametrize("value", ["followHostMounts=true", "followHostMounts=false"])
KINDS = pytest.mark.parametrize("kind", ["disk", "directory"])


def start(node, kind="disk"):
    """Returns the pool's disk, a new disk at its temporary place, and a volume."""
    old = node.root_disk if kind == "directory" else node.add_disk()
    if kind != "directory":
        old.mount(POOL, "k8s" if kind == "bind mount" else "")
    node.start()
    return old, node.add_disk("mnt/new"), node.write(node.create(), "monday")


def reboot_with(node, pool=None, new=None):
    node.reboot()
    for disk, place in ((pool, POOL), (new, NEW)):
        if disk and disk is not node.root_disk:
            disk.mount(place)
    node.start()


def failing_bind():
    return path_with("mount", '[ "$1" = --bind ] && exit 1; exec $REAL "$@"')


def unreadable(*files):
    """Returns a PATH in which cp gets an I/O error when it reads one of these files."""
    paths = " ".join(f"-P {file}" for file in files)
    return path_with("cp", f'exec strace -qq -o /dev/null {paths} --inject=read:error=EIO $REAL "$@"')


@HOST_MOUNTS
def test_pods_write_to_the_disk_that_replaces_a_whole_disk(node, value):
    node.values.append(value)
    _, new, volume = start(node)
    for _ in range(2):
        assert "restart the driver's pod" in loop_disk(*REPLACE)
    node.restart()
    node.run_pod(volume, "tuesday")
    refuses("a pod uses", *UNDO)
    node.client.unmount(volume)
    refuses("only the new disk has the latest data", *UNDO)
    reboot_with(node, new)
    file = node.client.mount(volume)
    refuses("your last undo has failed", *FINISH)
    assert "you can discard" in loop_disk(*FINISH)
    assert file.read_text() == "tuesday"
    assert not record_of(POOL).exists() and not list(POOL.glob("loop-disk-*"))


def test_finish_notices_pods_that_still_write_to_the_old_disk(node):
    node.values.append("followHostMounts=false")
    _, _, volume = start(node, "bind mount")
    loop_disk(*REPLACE)
    node.run_pod(volume, "tuesday")
    refuses("no pod runs", *FINISH)


@HOST_MOUNTS
@pytest.mark.parametrize("nested", ["disk", "bind mount", "directory"])
def test_a_plain_directory_moves_and_its_nested_pool_keeps_its_data(node, value, nested):
    node.values.append(value)
    node.pools["fast"] = "var/lib/loop/fast"
    disk = node.add_disk() if nested == "disk" else node.root_disk
    if nested == "directory":
        (POOL / "fast/volumes").mkdir(parents=True)
    else:
        disk.mount(POOL / "fast", "fast")
    _, _, volume = start(node, "directory")
    volumes, snapshot = [node.write(node.create("fast"), "monday"), volume], node.take_snapshot(volume)
    if nested != "directory":
        refuses("first unmount", *REPLACE)
        linux.unmount(POOL / "fast")
    loop_disk("replace", f"{POOL}/", f"{NEW}/")
    if nested != "directory":
        disk.mount(POOL / "fast", "fast")
    node.restart()
    for volume in volumes:
        if nested != "directory":
            refuses("no pod runs", *FINISH)
        assert node.read(volume) == "monday"
        node.run_pod(volume, "tuesday")
    assert re.search(f"keeping the new disk.*\ndeleting the old images in {OLD}", loop_disk(*FINISH))
    refuses("nothing to finish", *FINISH)
    assert not record_of(POOL).exists()
    node.restart()
    assert [node.read(volume) for volume in volumes] == ["tuesday"] * 2
    assert node.read(node.create(source=snapshot)) == "monday"


def test_finish_keeps_old_images_that_the_new_disk_cannot_replace(node):
    _, new, volume = start(node, "directory")
    other = node.create()
    loop_disk(*REPLACE)
    node.restart()
    node.client.mount(volume)
    old_image, size = image_of(other, OLD), image_of(other).stat().st_size
    with old_image.open("rb") as file:
        _, device = linux.attach(file.fileno())
    refuses("a pod uses", *FINISH)
    os.close(device)
    (OLD / "volumes/notes").write_text("the only copy")
    refuses("have changed since the copy.*volumes/notes", *FINISH)
    (OLD / "volumes/notes").unlink()
    os.truncate(image_of(other), size - 1)
    refuses("no complete copy", *FINISH)
    image_of(other).unlink()
    refuses("no complete copy", *FINISH)
    old_image.rename(ROOT / "elsewhere")
    loop_disk(*FINISH)
    assert image_of(volume, new.path).exists() and not OLD.exists()


def test_finish_refuses_another_disk_than_the_new_one(node):
    _, _, volume = start(node, "directory")
    other = node.add_disk()
    node.stop()
    manual.copy_by_hand(POOL, other.path)
    loop_disk(*REPLACE)
    reboot_with(node, other)
    node.client.mount(volume)
    refuses("the new disk is not mounted", *FINISH)
    assert image_of(volume, OLD).exists()


@KINDS
def test_an_empty_pool_is_replaced_without_a_pod(node, kind):
    _, new, volume = start(node, kind)
    node.client.delete(volume)
    loop_disk(*REPLACE)
    node.restart()
    loop_disk(*FINISH)
    assert image_of(node.create(), new.path).exists()


@KINDS
@pytest.mark.parametrize("old_disk", ["unchanged", "changed"])
def test_the_command_keeps_the_newer_images_after_a_reboot_without_the_new_disk(node, kind, old_disk):
    old, new, volume = start(node, kind)
    loop_disk(*REPLACE)
    node.restart()
    node.write(volume, "tuesday")
    reboot_with(node, old)
    assert node.refusal(volume)
    refuses("the new disk is not mounted", *FINISH)
    refuses("mounted neither at", *REPLACE)
    new.mount(NEW)
    if old_disk == "changed":
        (POOL / "notes").write_text("newer")
        refuses("both disks have changed.*notes", *REPLACE)
        new.mount(POOL)
    else:
        with (POOL / "generation").open("a"):
            refuses("a program writes", *REPLACE)
    assert "copying" not in loop_disk(*REPLACE)
    node.restart()
    assert node.read(volume) == "tuesday"


def test_a_disk_with_files_is_never_overwritten(node):
    old, new, volume = start(node)
    loop_disk(*REPLACE)
    node.write(volume, "tuesday")
    reboot_with(node, old, new)
    loop_disk(*UNDO)
    refuses("may have newer data", *REPLACE)
    reboot_with(node, new)
    assert node.read(volume) == "tuesday"


def test_new_has_to_be_a_mount_point(node):
    _, new, volume = start(node, "directory")
    linux.unmount(NEW)
    refuses("no disk is mounted", *REPLACE)
    assert not list(NEW.iterdir())
    new.mount(NEW)
    refuses("has failed", *REPLACE, PATH=failing_bind())
    linux.unmount(NEW)
    manual.copy_by_hand(new.path, NEW)
    refuses("mounted neither at", *REPLACE)
    node.add_disk().mount(NEW)
    refuses("mounted neither at", *REPLACE)
    loop_disk(*UNDO)
    assert node.read(volume) == "monday"


def mount_unsafe(node, fs, place):
    place.mkdir(parents=True, exist_ok=True)
    if fs == "btrfs":
        node.add_disk(fs=fs).mount(place)
    elif fs == "overlay":
        disk = node.add_disk().path
        options = f"lowerdir={disk}/lower,upperdir={disk}/upper,workdir={disk}/work"
        node.shell(f"mkdir {disk}/lower {disk}/upper {disk}/work; mount -t overlay -o {options} overlay {place}")
    else:
        linux.mount(fs, place, fs)


@pytest.mark.parametrize("fs", ["btrfs", "tmpfs", "ramfs", "overlay"])
def test_a_new_disk_with_an_unsafe_filesystem_is_refused_before_any_change(node, fs):
    old, _, volume = start(node)
    linux.unmount(NEW)
    mount_unsafe(node, fs, NEW)
    refuses(f"{NEW} has {fs}.*XFS or ext4.*{ALLOW_UNSAFE}", *REPLACE)
    assert not record_of(POOL).exists() and not list(NEW.iterdir())
    assert POOL.samefile(old.path) and node.read(node.write(volume, "tuesday")) == "tuesday"


@pytest.mark.parametrize("fs", ["btrfs", "tmpfs", "overlay"])
def test_a_pool_moves_to_an_unsafe_filesystem_with_the_flag_and_off_it_without(node, fs):
    _, new, volume = start(node)
    linux.unmount(NEW)
    mount_unsafe(node, fs, NEW)
    for arguments in ([ALLOW_UNSAFE], []):
        assert "swapped" in loop_disk(*REPLACE, *arguments)
        node.restart()
        assert node.client.mount(volume).read_text() == "monday"
        refuses("only to replace", *FINISH, ALLOW_UNSAFE, code=2)
        loop_disk(*FINISH)
        node.client.unmount(volume)
        new.mount(NEW)
    assert POOL.samefile(new.path)


@pytest.mark.parametrize("way_on", ["the flag", "another disk", "undo"])
def test_an_interrupted_copy_to_an_unsafe_filesystem_continues_only_with_the_flag(node, way_on):
    old, new, volume = start(node)
    linux.unmount(NEW)
    mount_unsafe(node, "btrfs", NEW)
    assert manual.run_release("7a94edef", *REPLACE, PATH=path_with("chown", "kill -KILL 0"))
    refuses(ALLOW_UNSAFE, *REPLACE)
    if way_on == "another disk":
        linux.unmount(NEW)
        new.mount(NEW)
    loop_disk(*{"the flag": (*REPLACE, ALLOW_UNSAFE), "another disk": REPLACE, "undo": UNDO}[way_on])
    node.restart()
    assert POOL.samefile(old.path) == (way_on == "undo") and node.read(volume) == "monday"


def test_a_complete_copy_on_an_unsafe_filesystem_is_mounted_again_without_the_flag(node):
    old, _, volume = start(node)
    linux.unmount(NEW)
    new = node.add_disk("mnt/new", "btrfs")
    loop_disk(*REPLACE, ALLOW_UNSAFE)
    node.restart()
    node.write(volume, "tuesday")
    reboot_with(node, old, new)
    loop_disk(*REPLACE)
    node.restart()
    assert node.read(volume) == "tuesday"


@pytest.mark.parametrize("fs", ["ext4", "btrfs"])
def test_the_old_images_stay_if_the_user_overlooks_a_failed_copy(node, fs):
    node.start()
    volume, new = node.filled_volume("monday"), node.add_disk(fs=fs)
    new.mount(NEW, "pool")
    replace = (*REPLACE, ALLOW_UNSAFE)
    ballast = new.path / "ballast"
    fill = f"fallocate -l $(($(df --output=avail -B1 {NEW} | tail -1) - {16 * MIB})) {ballast}"
    fills_the_disk = path_with("cp", f'[ "$1" = --version ] || {fill}; exec $REAL "$@"')
    refuses("No space left.*cannot copy these files", *replace, PATH=fills_the_disk)
    node.run_pod(volume, "tuesday")
    refuses("is incomplete", *FINISH)
    node.client.unmount(volume)
    new.mount(POOL, "pool")
    refuses("an incomplete copy is mounted", *replace)
    linux.unmount(POOL)
    ballast.unlink()
    linux.sync(new.path)
    (NEW / "download").write_text("precious")
    loop_disk(*replace)
    node.restart()
    assert (node.read(volume), (POOL / "download").read_text()) == ("tuesday", "precious")


def test_a_whole_disk_stays_if_another_file_was_not_copied_completely(node):
    old, _, _ = start(node)
    overwrite(POOL / "archive", 2 * MIB)
    cuts_off = path_with("cp", f'$REAL "$@"; [ "$1" = --version ] || truncate -s 1M {NEW}/archive')
    refuses("cannot copy these files:\narchive\n", *REPLACE, PATH=cuts_off)
    assert POOL.samefile(old.path)
    loop_disk(*REPLACE)
    assert (POOL / "archive").read_bytes() == (old.path / "archive").read_bytes()


def test_a_failed_copy_continues_only_with_the_same_disks(node):
    old, new, volume = start(node)
    other, fails_late = node.add_disk(), path_with("cp", '$REAL "$@"; [ "$1" = --version ]')
    refuses("the copy has failed", *REPLACE, PATH=fails_late)
    reboot_with(node, new=new)
    refuses("the old disk .* is not mounted", *REPLACE)
    manual.copy_by_hand(old.path, other.path)
    reboot_with(node, old, other)
    refuses("may have newer data", *REPLACE)
    assert image_of(volume, new.path).exists() and image_of(volume, other.path).exists()


def test_a_disk_that_is_mounted_during_the_copy_stops_the_swap(node):
    start(node, "directory")
    (POOL / "fast").mkdir()
    mounts = path_with("cp", f'$REAL "$@"; [ "$1" = --version ] || mount -t tmpfs tmpfs {POOL}/fast')
    refuses("first unmount", *REPLACE, PATH=mounts)
    assert not OLD.exists()


def test_a_write_during_the_copy_stops_the_swap(node):
    start(node, "directory")
    writes = path_with("cp", f'$REAL "$@"; [ "$1" = --version ] || echo late >{POOL}/volumes/notes')
    refuses("changed during the copy.*volumes/notes", *REPLACE, PATH=writes)
    loop_disk(*REPLACE)
    assert (POOL / "volumes/notes").read_text() == "late\n"


@KINDS
def test_what_a_pod_has_written_after_the_copy_is_copied_again(node, kind):
    old, new, volume = start(node, kind)
    stops_before_the_swap = path_with("ln", 'case "$*" in */new) exit 1; esac; exec $REAL "$@"')
    refuses("has failed", *REPLACE, PATH=stops_before_the_swap)
    reboot_with(node, old, new)
    node.run_pod(volume, "tuesday")
    refuses("is incomplete", *FINISH)
    refuses("a pod uses", *REPLACE)
    node.client.unmount(volume)
    loop_disk(*REPLACE)
    node.restart()
    assert POOL.samefile(new.path) and node.read(volume) == "tuesday"


@HOST_MOUNTS
@KINDS
def test_a_failed_swap_can_be_undone(node, value, kind):
    node.values.append(value)
    old, _, volume = start(node, kind)
    refuses("has failed", *REPLACE, PATH=failing_bind())
    refuses("is incomplete", *FINISH)
    if kind == "disk":
        refuses("the old disk .* is not mounted.*-o ro", *UNDO)
        linux.run("mount", "-o", "ro", old.device, POOL)
    else:
        assert node.refusal(volume), "a pod runs from the old images"
    loop_disk(*UNDO)
    node.restart()
    assert node.read(volume) == "monday"
    refuses("not empty", *REPLACE)
    refuses("your last replace", *FINISH)
    loop_disk(*FINISH)
    assert node.read(node.write(volume, "tuesday")) == "tuesday"


@pytest.mark.parametrize("kind", ["disk", "bind mount", "directory"])
def test_another_program_loses_no_write(node, kind):
    old, _, _ = start(node, kind)
    # A container reaches the disk through a mount of its own.
    directory = {"disk": "", "bind mount": "k8s", "directory": POOL.relative_to(ROOT)}[kind]
    with (old.path / directory / "database").open("w") as file:
        file.write("monday")
        refuses("a program writes.*database /proc", *REPLACE)
        file.write(" tuesday")
    loop_disk(*REPLACE)
    assert (POOL / "database").read_text() == "monday tuesday"
    # Only a whole disk turns read-only for everybody.
    write = subprocess.run(["touch", old.path / "late"], capture_output=True, check=False)
    assert bool(write.returncode) == (kind == "disk")


def test_the_kernel_notices_a_writer_that_has_no_open_file_in_the_pool(node):
    start(node)
    with (POOL / "temporary").open("w"):
        (POOL / "temporary").unlink()
        refuses("cannot make .* read-only", *REPLACE)
    loop_disk(*REPLACE)


def test_a_container_that_writes_to_the_same_path_on_another_disk_does_not_count(node):
    start(node)
    script = f"mount --make-rprivate /; mount -t tmpfs tmpfs {POOL}; exec 3>{POOL}/file; echo ready; cat"
    command = ["unshare", "--mount", "sh", "-ec", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        assert container.stdout and container.stdout.readline()
        loop_disk(*REPLACE)


def test_a_disk_that_is_mounted_read_only_is_replaced_and_stays_read_only(node):
    old, _, volume = start(node)
    linux.run("mount", "-o", "remount,ro", POOL)
    refuses("cannot copy", *REPLACE, PATH=unreadable(image_of(volume)))
    loop_disk(*UNDO)
    assert os.statvfs(old.path).f_flag & os.ST_RDONLY
    manual.replace_disk(POOL, node.add_disk())
    node.restart()
    assert node.read(volume) == "monday"


def test_a_disk_that_rejects_writes_after_an_error_is_replaced(node):
    _, _, volume = start(node)
    linux.run("mount", "-o", "remount,abort", POOL)
    # On some kernels, mount prints an error.
    ended = manual.attempt(*REPLACE)
    assert ended.returncode == 0, ended
    node.restart()
    assert node.read(volume) == "monday"


def test_a_second_disk_at_the_temporary_place_does_not_affect_the_first(node):
    _, first, volume = start(node)
    loop_disk(*REPLACE)
    node.shell(f"rm -rf {NEW}/*")
    second = node.add_disk("mnt/new")
    assert POOL.samefile(first.path)
    refuses("already has a new disk", *REPLACE)
    refuses("already has the disk from", "replace", POOL, ROOT / "mnt/mistyped")
    node.restart()
    file = node.client.mount(volume)
    refuses("your last replace", *FINISH)
    loop_disk(*FINISH)
    assert file.read_text() == "monday"
    node.client.unmount(volume)
    loop_disk(*REPLACE)
    assert POOL.samefile(second.path)


@pytest.mark.parametrize("thin", [False, True], ids=["thick", "thin"])
def test_a_disk_has_to_hold_the_whole_size_of_thick_volumes(node, thin):
    node.add_disk("var/lib/loop", size=1024 * MIB)
    node.start()
    volumes = [node.write(node.create(size=200 * MIB, thin=thin), "monday") for _ in range(3)]
    new = node.add_disk("mnt/new")
    if thin:
        loop_disk(*REPLACE)
    else:
        # The data alone would fit.
        for volume in volumes[1:]:
            loop_disk("compact", image_of(volume))
        refuses(rf"needs 6\d\d MiB with its thick volumes, but {new.free() // MIB} MiB are free", *REPLACE)
        assert [file.name for file in NEW.iterdir()] == ["lost+found"] and not record_of(POOL).exists()
    assert node.read(volumes[2]) == "monday"


@KINDS
def test_an_unreadable_image_is_named_and_can_be_left_out(node, kind):
    _, _, volume = start(node, kind)
    bad = node.write(node.create(), "monday")
    image, backup = image_of(bad), ROOT / image_of(bad).name
    linux.run("cp", image, backup)
    refuses(f"cannot copy these files:\nvolumes/{image.name}\n[^\n]*--leave-out", *REPLACE, PATH=unreadable(image))
    # The disk gets worse, but the other image is already safe.
    output = loop_disk(*REPLACE, f"--leave-out=volumes/{image.name}", PATH=unreadable(image, image_of(volume)))
    assert f"left out: {image}" in output and not image.exists()
    assert f"left out: {image}" in loop_disk(*REPLACE)
    refuses("other files left out", *REPLACE, f"--leave-out={image_of(volume)}", code=2)
    loop_disk(*REPLACE, f"--leave-out={image}")
    node.restart()
    assert manual.confirm_as_advised(node, node.refusal(volume))
    assert node.client.mount(volume).read_text() == "monday"
    if kind == "directory":
        refuses("no complete copy", *FINISH)
    loop_disk("restore", image, backup)
    assert node.read(bad) == "monday"
    assert f"left out: {image}" in loop_disk(*FINISH)


@pytest.mark.parametrize("fate", ["lost", "left out"])
def test_the_last_copy_of_an_image_is_kept_if_the_old_disk_cannot_supply_it_again(node, fate):
    _, _, volume = start(node, "directory")
    image, bad = image_of(volume), image_of(node.create())
    refuses("cannot copy", *REPLACE, PATH=unreadable(bad))
    flags = [f"--leave-out={file}" for file in ([bad] if fate == "lost" else [bad, image])]
    if fate == "lost":
        image.unlink()
    [directory] = re.findall(r"(\S+) has earlier copies", loop_disk(*REPLACE, *flags))
    assert os.listdir(f"{directory}/volumes") == [image.name]
    loop_disk("restore", image, f"{directory}/volumes/{image.name}")
    node.restart()
    manual.confirm_as_advised(node, node.refusal(volume))
    assert node.read(volume) == "monday"


def test_finished_files_are_not_read_again_after_ctrl_c(node):
    _, _, volume = start(node)
    bad = image_of(node.create())
    hang = f"truncate -s 1M {NEW}/volumes/{bad.name}; kill -INT 0"
    hangs = path_with("cp", f'$REAL "$@"; [ "$1" = --version ] || {{ {hang}; }}')
    refuses(f"interrupted at:\nvolumes/{bad.name}\n.*stays read-only", *REPLACE, PATH=hangs)
    loop_disk(*REPLACE, f"--leave-out={bad}", PATH=unreadable(image_of(volume)))
    node.restart()
    manual.confirm_as_advised(node, node.refusal(volume))
    assert node.read(volume) == "monday"


def test_what_pods_have_written_to_an_incomplete_copy_is_not_overwritten(node):
    old, new, volume = start(node)
    refuses("cannot copy", *REPLACE, PATH=unreadable(image_of(node.create())))
    reboot_with(node, new)
    assert manual.confirm_as_advised(node, node.refusal(volume))
    node.write(volume, "tuesday")
    reboot_with(node, old, new)
    for _ in range(2):
        refuses(f"may have newer data.*{volume.name}", *REPLACE)
    reboot_with(node, new)
    assert node.read(volume) == "tuesday"


def test_a_directory_on_a_read_only_disk_is_replaced_through_its_mount_point(node):
    node.add_disk("var/lib")
    _, _, volume = start(node, "directory")
    linux.run("mount", "-o", "remount,ro", POOL.parent)
    refuses("name its mount point", *REPLACE)
    loop_disk("replace", POOL.parent, NEW)
    node.restart()
    assert node.read(volume) == "monday"


def test_an_image_with_a_damaged_inode_can_be_left_out(node):
    old, new, volume = start(node)
    bad = node.create()
    node.reboot()
    linux.unmount(old.path)
    linux.run("debugfs", "-w", "-R", f"clri volumes/{bad.name}.img", old.device)
    assert old.reconnect()
    old.mount(POOL)
    new.mount(NEW)
    refuses(f"{bad.name}.img.*--leave-out", *REPLACE, code=2)
    loop_disk(*REPLACE, f"--leave-out={image_of(bad)}")
    node.start()
    manual.confirm_as_advised(node, node.refusal(volume))
    assert node.read(volume) == "monday"


def test_a_full_disk_is_noticed_before_the_copy(node):
    _, _, volume = start(node, "directory")
    node.shell("fallocate -l 1M spare")
    node.root_disk.occupy("ballast", 0)
    node.shell("i=0; while mkdir filler$i 2>/dev/null; do i=$((i + 1)); done")
    refuses("free some space", *REPLACE)
    node.shell("rm spare; sync -f .")
    loop_disk(*REPLACE)
    assert image_of(volume).exists()


def test_paths_can_be_symlinks_and_have_special_characters(node):
    pool, new = ROOT / "my [pool]*", ROOT / "new \\ disk"
    node.add_disk().mount(pool)
    node.add_disk().mount(new)
    (pool / "volumes").mkdir()
    for name in ("a\nb", "-c d", "[e]"):
        (pool / "volumes" / name).write_text(name)
    (ROOT / "link").symlink_to(pool)
    with (pool / "volumes/[e]").open("a"):
        refuses("a program writes", "replace", ROOT / "link", new)
    loop_disk("replace", ROOT / "link", new, "--leave-out=volumes/[e]")
    loop_disk("finish", pool)
    assert sorted(file.read_text() for file in pool.glob("volumes/*")) == ["-c d", "a\nb"]


@KINDS
@pytest.mark.parametrize("propagation", ["private", "slave"])
def test_a_shell_whose_mounts_do_not_reach_the_node_is_refused(node, kind, propagation):
    old, new, volume = start(node, kind)

    def refused_in_a_container(*arguments):
        command = ["unshare", "--mount", f"--propagation={propagation}", manual.SCRIPT, *arguments]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        assert ended.returncode == 2 and "nsenter" in ended.stderr, ended

    refused_in_a_container(*REPLACE)
    assert not record_of(POOL).exists() and not os.statvfs(old.path).f_flag & os.ST_RDONLY
    loop_disk(*REPLACE)
    refused_in_a_container(*UNDO)
    node.restart()
    assert POOL.samefile(new.path) and node.read(volume) == "monday"


@KINDS
def test_no_advice_leads_back_to_old_data_after_a_reboot_without_the_new_disk(node, kind):
    old, new, volume = start(node, kind)
    loop_disk(*REPLACE)
    node.restart()
    node.write(volume, "tuesday")
    reboot_with(node, old)
    for command in (FINISH, REPLACE):
        assert " undo " not in refuses("mount it at", *command)
    # The user goes back although the page forbids it.
    output = loop_disk(*UNDO)
    assert re.search("only if no pod has ever run from the new disk, run .*confirm-disk", output)
    assert f"only the new disk has your latest data: after finish, mount it at {POOL}" in output
    loop_disk(*FINISH)
    new.mount(POOL)
    node.restart()
    assert node.read(volume) == "tuesday"
