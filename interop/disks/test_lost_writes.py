"""Repeats `loop-disk replace` after the new disk has lost writes. No driver runs, so the image has random bytes."""

import filecmp
import mmap
import re
from pathlib import Path

import pytest

from disks import linux
from disks.disk import FILE_SYSTEMS, ThinDisk
from disks.linux import GIB, MIB
from disks.manual import ALLOW_UNSAFE, NEW, POOL, SCRIPT, attempt, loop_disk, path_with, refuses, run_release
from disks.node import overwrite

# One of the new disks has Btrfs.
REPLACE = ("replace", POOL, NEW, ALLOW_UNSAFE)
IMAGE, METADATA = "volumes/pvc-1.img", "volumes/pvc-1.json"
# Small enough for one extent. ext4 turns read-only if it loses a block that lists further extents.
SIZE = 8 * MIB
LOST = f"{NEW} may have lost writes"
COMPARES = "comparing each file"
NO_OVERLAY = ("mount", 'case "$*" in *volatile*) exit 32; esac; exec $REAL "$@"')
# As in uutils 0.0.17
SILENT_SYNC = ("sync", '$REAL "$@" 2>/dev/null; exit 0')


@pytest.fixture
def old(node):
    disk = node.add_disk("var/lib/loop")
    (POOL / "lost+found").rmdir()
    (POOL / "volumes").mkdir()
    overwrite(POOL / IMAGE, SIZE)
    # A smaller file could fit in a gap between the file system's own blocks, which never fail.
    (POOL / METADATA).write_text("{}" + " " * MIB)
    return disk


@pytest.fixture(params=FILE_SYSTEMS)
def new(node, request):
    disk = ThinDisk(request.param, 320 * MIB)
    node.disks.append(disk)
    disk.mount(NEW)
    return disk


def cp_with(before=":", after=":"):
    """Returns a PATH in which these commands run around the copy."""
    return path_with("cp", f'[ "$1" = --archive ] || exec $REAL "$@"; {before}; $REAL "$@" || exit; {after}')


def also(program, path="/usr/sbin:/usr/bin"):
    """Adds a program and its script, as `path_with` takes them, to a PATH."""
    return f"{path_with(*program).split(':')[0]}:{path}"


def fill(new, free=MIB):
    """Returns a command that fills the storage, once the directory for the copies is safe on the disk."""
    return f"mkdir -p {NEW}/volumes; fsfreeze --freeze {NEW}; fsfreeze --unfreeze {NEW}; {new.limit_command(free)}"


def assert_swapped_with_the_right_data(node, old, new):
    """Repairs the storage, repeats the command, and compares what the disks have after a reboot."""
    node.shell(new.limit_command(GIB))
    runs = [attempt(*REPLACE) for _ in range(2)]
    node.reboot()
    for name in (IMAGE, METADATA):
        assert filecmp.cmp(old.path / name, new.path / name, shallow=False), (name, runs)
    assert all("swapped" in run.stdout for run in runs), runs


def test_a_copy_with_lost_writes_is_set_aside_and_made_again(node, old, new):
    error = refuses("error syncing", *REPLACE, PATH=cp_with(before=fill(new)))
    assert_swapped_with_the_right_data(node, old, new)
    assert LOST in error and list(new.path.glob(f"*.rescued/{IMAGE}"))


def test_writes_that_a_continued_copy_loses_are_made_again(node, old, new):
    refuses("cannot copy", *REPLACE, PATH=cp_with(before="ulimit -f 4096"))
    node.shell(fill(new))
    refuses("No space left|Input/output error", *REPLACE)
    assert_swapped_with_the_right_data(node, old, new)
    assert list(new.path.glob(f"*.rescued/{IMAGE}"))


@pytest.mark.parametrize(
    "flush",
    [f"filefrag -s {NEW}/volumes/*", f"sync --file-system {NEW}; sync {NEW}/volumes/*"],
    ids=["nobody has seen the error", "others have seen each error"],
)
def test_writes_that_a_killed_run_has_lost_are_made_again(node, old, new, flush):
    assert attempt(*REPLACE, PATH=cp_with(fill(new), f"{flush}; kill -KILL 0")).returncode
    assert_swapped_with_the_right_data(node, old, new)
    assert list(new.path.glob(f"*.rescued/{IMAGE}"))


def test_a_bad_copy_that_another_program_has_mapped_is_made_again(node, old, new):
    refuses(LOST, *REPLACE, PATH=cp_with(before=fill(new)))
    node.shell(new.limit_command(GIB))
    with (NEW / IMAGE).open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as pages:
        pages.read()
        assert "swapped" in attempt(*REPLACE).stdout
    assert_swapped_with_the_right_data(node, old, new)


def test_without_direct_io_a_bad_copy_is_made_again_and_a_good_copy_is_kept(node, old, new):
    copy_metadata = f"$REAL --archive --parents {METADATA} {NEW}"
    refuses(LOST, *REPLACE, PATH=cp_with(before=f"{copy_metadata}; {fill(new)}"))
    node.shell(new.limit_command(GIB))
    refusal = "echo 'dd: IO error: Invalid input' >&2; exit 1"
    refuses_direct_io = path_with("dd", f'case "$*" in *iflag=direct*) {refusal}; esac; exec $REAL "$@"')
    assert "swapped" in attempt(*REPLACE, PATH=refuses_direct_io).stdout
    assert_swapped_with_the_right_data(node, old, new)
    assert [file.name for file in new.path.glob("*.rescued/volumes/*")] == [Path(IMAGE).name]


def test_a_lost_metadata_file_is_made_again(node, old, new):
    copy_image = f"$REAL --archive --parents {IMAGE} {NEW}"
    refuses("error syncing", *REPLACE, PATH=cp_with(before=f"{copy_image}; {fill(new, 0)}"))
    assert_swapped_with_the_right_data(node, old, new)
    assert [file.name for file in new.path.glob("*.rescued/volumes/*")] == [Path(METADATA).name]


def hide_the_error(new, then=f"sync {NEW}/volumes/*"):
    """Returns a command with which another program gets the write error, after which the storage recovers."""
    return f"! sync --file-system {NEW} && {{ {then}; {new.limit_command(GIB)}; }}"


@pytest.mark.parametrize("then", [":", f"sync {NEW}/volumes/*"], ids=["for the disk", "also for each file"])
def test_a_write_error_that_another_program_has_seen_stops_the_first_run(node, old, new, then):
    ended = attempt(*REPLACE, PATH=cp_with(fill(new), hide_the_error(new, then)))
    assert_swapped_with_the_right_data(node, old, new)
    assert LOST in ended.stderr


def test_a_write_error_that_another_program_has_seen_stops_a_continued_copy(node, old, new):
    refuses("cannot copy", *REPLACE, PATH=cp_with(before="ulimit -f 4096"))
    appends = f'case "$*" in *{IMAGE}*seek=*) {fill(new)}; $REAL "$@"; {hide_the_error(new)};; *) $REAL "$@";; esac'
    ended = attempt(*REPLACE, PATH=path_with("dd", appends))
    assert_swapped_with_the_right_data(node, old, new)
    assert LOST in ended.stderr


@pytest.mark.parametrize("then", [":", f"sync {NEW}/volumes/*"], ids=["for the disk", "also for each file"])
def test_without_overlay_mounts_a_write_error_that_another_program_has_seen_stops_the_run(node, old, new, then):
    ended = attempt(*REPLACE, PATH=also(NO_OVERLAY, cp_with(fill(new), hide_the_error(new, then))))
    assert_swapped_with_the_right_data(node, old, new)
    assert LOST in ended.stderr and list(new.path.glob(f"*.rescued/{IMAGE}"))


def test_a_sync_that_hides_write_errors_gets_no_bad_copy_swapped_in(node, old, new):
    hides = hide_the_error(new, ":").replace("sync", "/usr/bin/sync")
    ended = attempt(*REPLACE, PATH=also(SILENT_SYNC, cp_with(fill(new), hides)))
    assert_swapped_with_the_right_data(node, old, new)
    assert LOST in ended.stderr


@pytest.mark.parametrize("release", [None, "dc1174ef", "3aa99bf5", "7a94edef"])
def test_a_run_with_the_overlay_compares_what_a_run_without_it_has_recorded(node, old, new, release):
    path = also(NO_OVERLAY, cp_with(fill(new), f"{hide_the_error(new)}; exit 1"))
    assert run_release(release, "replace", POOL, NEW, PATH=path) if release else attempt(*REPLACE, PATH=path).returncode
    ended = attempt(*REPLACE)
    assert_swapped_with_the_right_data(node, old, new)
    assert LOST in ended.stderr


def test_without_overlay_mounts_a_good_copy_is_swapped_in(node, old, new):
    node.shell(f"cd {POOL}; touch empty 'a b'; truncate -s 3M sparse; ln sparse hard; ln -s missing link; mkfifo pipe")
    (POOL / "left-out").write_text("unreadable")
    output = loop_disk(*REPLACE, "--leave-out=left-out", PATH=also(NO_OVERLAY))
    assert COMPARES in output and "swapped" in output and "earlier copies" not in output
    node.reboot()
    assert filecmp.cmp(old.path / IMAGE, new.path / IMAGE, shallow=False)


@pytest.mark.parametrize(("fault", "error"), [("exit 2", "cannot compare"), ("kill -INT 0", "interrupted at")])
def test_a_copy_that_cannot_be_compared_is_not_swapped_in_but_kept(node, old, fault, error):
    new = node.add_disk("mnt/new")
    path = also(NO_OVERLAY, path_with("cmp", f'case "$*" in *.img*) {fault}; esac; exec $REAL "$@"'))
    for _ in range(2):
        refuses(f"{error}.*\n{IMAGE}\n.*--leave-out", *REPLACE, PATH=path)
    assert "swapped" in loop_disk(*REPLACE, f"--leave-out={IMAGE}", PATH=path)
    [rescued] = new.path.glob(f"*.rescued/{IMAGE}")
    assert filecmp.cmp(old.path / IMAGE, rescued, shallow=False)


def test_a_dd_that_cannot_read_past_the_cache_is_not_taken_for_lost_writes(node, old):
    node.add_disk("mnt/new")
    path = also(NO_OVERLAY, path_with("dd", 'case "$*" in *nocache*) exit 1; esac; exec $REAL "$@"'))
    refuses("install GNU dd", *REPLACE, code=2, PATH=path)
    assert "earlier copies" not in loop_disk(*REPLACE)


def test_a_restore_fails_if_its_copy_has_lost_writes_that_sync_hides(node, new):
    image, backup = NEW / IMAGE, Path("/run/pvc-1.img")
    overwrite(backup, SIZE)
    image.parent.mkdir()
    image.write_text("original")
    loses_writes = path_with("cp", f'[ "$1" = --version ] || {{ {fill(new)}; }}; exec $REAL "$@"')
    refuses("run the same command again", "restore", image, backup, PATH=also(SILENT_SYNC, loses_writes))
    assert image.read_text() == "original"
    node.shell(new.limit_command(GIB))
    loop_disk("restore", image, backup, PATH=also(SILENT_SYNC))
    node.reboot()
    assert filecmp.cmp(backup, new.path / IMAGE, shallow=False)


def test_a_run_that_is_killed_while_it_mounts_the_overlay_leaves_nothing_behind(node, old, new):
    mounts = linux.mounts_below(NEW)
    kills = path_with("mount", '$REAL "$@" || exit; case "$*" in *volatile*) kill -KILL 0; esac')
    assert attempt(*REPLACE, PATH=kills).returncode and linux.mounts_below(NEW) == mounts
    assert COMPARES not in loop_disk(*REPLACE)
    assert [entry.name for entry in POOL.iterdir() if entry.is_dir() and entry.name != "lost+found"] == ["volumes"]


def test_a_complete_copy_is_swapped_in_although_the_overlay_has_no_space(node, old):
    new = node.add_disk("mnt/new")
    # The copy of this file counts as free space for the run.
    overwrite(POOL / "archive", 32 * MIB)
    refuses("the copy has failed", *REPLACE, PATH=cp_with(after="exit 1"))
    node.shell(f"cd {NEW}; ! cat /dev/zero >filler; sync; while mktemp --directory XXXXXX; do :; done")
    output = loop_disk(*REPLACE)
    assert COMPARES in output and "swapped" in output
    assert filecmp.cmp(old.path / IMAGE, new.path / IMAGE, shallow=False)


def test_a_write_error_from_before_the_first_run_advises_repairing_the_new_disk(node, old, new):
    node.shell(f"{fill(new, 0)}; head -c 1M /dev/urandom >{NEW}/lost; filefrag -s {NEW}/lost || :")
    node.shell(f"rm -r {NEW}/lost {NEW}/volumes; {new.limit_command(GIB)}")
    ended = attempt(*REPLACE)
    assert_swapped_with_the_right_data(node, old, new)
    assert LOST in ended.stderr and COMPARES not in ended.stdout


def test_a_startup_file_that_prints_does_not_disturb_the_overlay(node, old):
    node.add_disk("mnt/new")
    startup_file = Path("/run/greeting")
    startup_file.write_text("echo hello")
    assert COMPARES not in loop_disk(*REPLACE, BASH_ENV=startup_file)


def test_a_file_that_was_deleted_from_the_copy_is_checked_when_it_is_copied_again(node, old, new):
    refuses("the copy has failed", *REPLACE, PATH=cp_with(after="exit 1"))
    # The deleted file keeps its blocks, for which the storage has space.
    with (NEW / IMAGE).open("rb"):
        (NEW / IMAGE).unlink()
        node.shell(fill(new))
        refuses("error syncing", *REPLACE)
    assert_swapped_with_the_right_data(node, old, new)


def test_a_bad_copy_that_an_earlier_release_has_recorded_is_made_again(node, old, new):
    assert run_release("3aa99bf5", "replace", POOL, NEW, PATH=cp_with(fill(new), f"sync --file-system {NEW}; exit 1"))
    assert_swapped_with_the_right_data(node, old, new)


def test_an_unreadable_copy_is_set_aside_and_made_again(node, old):
    new = node.add_disk("mnt/new")
    # With many extents, ext4 needs a block to list them.
    for offset in range(0, SIZE, MIB):
        linux.run("fallocate", "--punch-hole", f"--offset={offset}", f"--length={MIB // 2}", POOL / IMAGE)
    assert attempt(*REPLACE, PATH=cp_with(after="kill -KILL 0")).returncode
    node.reboot()
    linux.unmount(new.path)
    [block] = re.findall(r"\(ETB0\):(\d+)", linux.run("debugfs", "-R", f"stat {IMAGE}", new.device))
    linux.run("debugfs", "-w", "-R", f"zap_block {block}", new.device)
    assert new.reconnect()
    old.mount(POOL)
    new.mount(NEW)
    ended = attempt(*REPLACE)
    assert "swapped" in ended.stdout and "--leave-out" not in ended.stderr, ended
    node.reboot()
    assert filecmp.cmp(old.path / IMAGE, new.path / IMAGE, shallow=False)
    assert list(new.path.glob(f"*.rescued/{IMAGE}"))


def test_a_run_that_cannot_read_an_original_leaves_no_reader_with_the_lock(node, old):
    node.add_disk("mnt/new")
    assert attempt(*REPLACE, PATH=cp_with(after="kill -KILL 0")).returncode
    # Like a slow disk, this reader takes longer than the rest of the run.
    slow = path_with("dd", 'case "$*" in *count=* | *fsync*) exec $REAL "$@"; esac; sleep 2').split(":")[0]
    # A pipe for the output would make this test wait for the reader.
    node.shell(f"! PATH={slow}:{path_with('cmp', 'exit 2')} {SCRIPT} replace {POOL} {NEW} >log 2>&1")
    assert "earlier copies are kept" in node.shell("cat log")
    assert "earlier copies" not in loop_disk(*REPLACE)


def test_a_failed_write_to_a_continued_copy_advises_repairing_the_new_disk(node, old):
    node.add_disk("mnt/new")
    refuses("cannot copy", *REPLACE, PATH=cp_with(before="ulimit -f 4096"))
    refuses(f"repair {NEW} after a write error", *REPLACE, PATH=path_with("truncate", "exit 1"))


def test_ctrl_c_while_the_earlier_copies_are_synced_is_explained(node, old):
    new = node.add_disk("mnt/new")
    refuses("the copy has failed", *REPLACE, PATH=cp_with(after="exit 1"))
    hangs = path_with("sync", '[ "$1" = --file-system ] && kill -INT 0; exec $REAL "$@"')
    refuses("the copy was interrupted", *REPLACE, PATH=hangs)
    assert "swapped" in attempt(*REPLACE).stdout
    assert filecmp.cmp(old.path / IMAGE, new.path / IMAGE, shallow=False)


def test_a_first_run_reads_each_file_of_the_old_disk_once(node, old):
    node.add_disk("mnt/new")
    trace = Path("/run/reads")
    command = ["strace", "-f", "-qq", "-o", trace, "-P", POOL / IMAGE, "--trace=read", "--signal=none"]
    linux.run(*command, "setsid", "--wait", SCRIPT, *REPLACE)
    assert sum(map(int, re.findall(r"= (\d+)$", trace.read_text(), re.MULTILINE))) == SIZE
