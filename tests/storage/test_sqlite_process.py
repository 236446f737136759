"""Tests with real processes: SIGKILL, hung disks, failing fsyncs and the order of system calls."""

# ruff: noqa: ASYNC220, ASYNC221
# Waiting for a child blocks the loop, and nothing else runs on it.

import asyncio
import contextlib
import errno
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from harness.processes import compiled_shim

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import StorageError
from paxoskv.storage.database import maintenance
from paxoskv.storage.sqlite import SqliteStorage

NODE = Identity("cluster-1", 1, "paxos", (1, 2, 3))

HEAD = """
import asyncio, errno, os, sys
from pathlib import Path
import uvloop
from paxoskv.storage.database import write_queue
from paxoskv.core.cluster.membership import Identity
from paxoskv.storage.sqlite import SqliteStorage
FOLDER, NODE = Path(sys.argv[1]), Identity("cluster-1", 1, "paxos", (1, 2, 3))
def say(text):
    os.write(1, text.encode() + b"\\n")
"""

# Appends numbered rows, checkpoints and trims forever, and prints each acknowledgement.
WRITER = (
    HEAD
    + """
write_queue.CHECKPOINT_FRAMES = 300
async def main():
    storage = await SqliteStorage.open(FOLDER, NODE)
    committed = asyncio.Event()
    def on_committed(sequence):
        say(f"committed {sequence}")
        committed.set()
    storage.on_committed = on_committed
    async def write_and_trim():
        while True:
            boundary = storage.boundary()
            await storage.write_records([(b"key %d" % n, os.urandom(700)) for n in range(40)])
            say(f"trimming {boundary}")
            await storage.trim(max(0, boundary - 20))
    tidy = asyncio.ensure_future(write_and_trim())
    sequence = 0
    while True:
        for _ in range(3):
            sequence += 1
            storage.append(sequence, b"%d." % sequence + bytes(sequence * 37 % 9000))
        committed.clear()
        await committed.wait()
uvloop.run(main())
"""
)


@pytest.mark.parametrize("reports", [1, 40, 700])
async def test_every_acknowledged_row_survives_sigkill_in_order(
    tmp_path: Path, read_journal: Any, reports: int
) -> None:
    child = subprocess.Popen([sys.executable, "-c", WRITER, str(tmp_path)], stdout=subprocess.PIPE)
    assert child.stdout is not None
    callbacks: list[int] = []
    with child.stdout as lines:
        for line in lines:
            if line.startswith(b"committed"):
                callbacks.append(int(line.split()[1]))
                if len(callbacks) == reports:
                    child.send_signal(signal.SIGKILL)
    assert child.wait() == -signal.SIGKILL
    storage = await SqliteStorage.open(tmp_path, NODE)
    rows = await read_journal(storage)
    numbers = [int(row.partition(b".")[0]) for row in rows]
    assert rows == [b"%d." % n + bytes(n * 37 % 9000) for n in numbers]
    # The rows are contiguous from the trim point and include every acknowledged one.
    assert numbers == list(range(numbers[0], numbers[-1] + 1))
    assert numbers[0] <= callbacks[-1] <= numbers[-1]
    assert storage.incarnation == 2
    await storage.close()


def test_a_process_with_a_hung_disk_can_exit(tmp_path: Path) -> None:
    script = (
        HEAD
        + """
async def main():
    storage = await SqliteStorage.open(FOLDER, NODE, fault_injection=True)
    storage.stall(True)
    storage.append(1, b"row")
    loading = asyncio.ensure_future(storage.load([b"k"]))
    try:
        await asyncio.wait_for(storage.close(), 0.1)
    except TimeoutError:
        say("gave up")
uvloop.run(main())
say("end")
"""
    )
    done = subprocess.run([sys.executable, "-c", script, str(tmp_path)], capture_output=True, text=True, timeout=20)
    assert done.stdout == "gave up\nend\n", done.stderr
    assert done.returncode == 0


async def test_the_lock_error_names_the_holders_pid(tmp_path: Path) -> None:
    script = HEAD + (
        "async def main():\n    await SqliteStorage.open(FOLDER, NODE)\n"
        "    say('open')\n    sys.stdin.read()\n    os._exit(0)\nasyncio.run(main())\n"
    )
    child = subprocess.Popen(
        [sys.executable, "-c", script, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert child.stdin is not None
    assert child.stdout is not None
    try:
        assert child.stdout.readline() == b"open\n"
        with pytest.raises(StorageError, match=f"pid {child.pid}") as refused:
            await SqliteStorage.open(tmp_path, NODE)
        assert str(tmp_path) in str(refused.value)
    finally:
        child.communicate()
    # The process's exit released the lock, although the lock file remains.
    storage = await SqliteStorage.open(tmp_path, NODE)
    await storage.close()


@pytest.fixture
def hanging_disk(tmp_path: Path) -> Iterator[tuple[Path, Callable[[bool], None]]]:
    """A file system on a loop device, and a switch that hangs it by freezing the file system beneath."""
    if os.geteuid() or shutil.which("fsfreeze") is None:
        pytest.skip("needs root and fsfreeze")

    def run(*command: str | Path) -> None:
        subprocess.run(command, check=True, capture_output=True)

    def mounted(image: Path, size: int, at: Path) -> Path:
        with image.open("wb") as file:
            file.truncate(size)
        at.mkdir()
        run("mkfs.ext4", "-q", image)
        run("mount", "-o", "loop", image, at)
        ends.callback(run, "umount", "-l", at)  # Lazy, because a killed process's io_uring outlives it.
        return at

    with contextlib.ExitStack() as ends:
        try:
            below = mounted(tmp_path / "image", 160 << 20, tmp_path / "below")
            above = mounted(below / "image", 96 << 20, tmp_path / "above")
        except subprocess.CalledProcessError as error:
            pytest.skip(f"may not mount here: {error}")
        yield above, lambda hang: run("fsfreeze", "--freeze" if hang else "--unfreeze", below)


def test_a_killed_process_holds_the_lock_until_its_last_write_completes(
    hanging_disk: tuple[Path, Callable[[bool], None]],
) -> None:
    """Otherwise the old write could overwrite one by the next process."""
    folder, hang = hanging_disk
    device = folder.stat().st_dev
    in_flight = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/inflight")
    script = HEAD + textwrap.dedent("""
        async def main():
            storage = await SqliteStorage.open(FOLDER, NODE)
            say(storage.writer._file.backend)
            sys.stdin.readline()
            storage.append(1, b"row")
            while not storage.writer.writing_s:
                await asyncio.sleep(0)
            say("writing")
            await asyncio.Event().wait()
        uvloop.run(main())
    """)
    child = subprocess.Popen(
        [sys.executable, "-c", script, str(folder / "data")], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert child.stdin is not None
    assert child.stdout is not None
    child.stdout.readline()
    lock = os.open(folder / "data" / "lock", os.O_RDWR)
    hang(True)
    try:
        child.stdin.write(b"\n")
        child.stdin.flush()
        assert child.stdout.readline() == b"writing\n"
        # A write that has not reached the device is cancelled with the process.
        while in_flight.read_text().split()[1] == "0":
            time.sleep(0.001)
        child.kill()
        # Check for much longer than a process takes to exit and a node to start.
        for _ in range(50):
            time.sleep(0.02)
            with pytest.raises(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        hang(False)
    fcntl.flock(lock, fcntl.LOCK_EX)
    os.close(lock)
    child.communicate()


# The start of a program that prints commits and failures.
REPORTING = (
    HEAD
    + """
async def main():
    storage = await SqliteStorage.open(FOLDER, NODE)
    notified = asyncio.Event()
    def on_committed(sequence):
        say(f"committed {sequence}")
        notified.set()
    def on_failed(error):
        cause = error.__cause__
        named = "paxoskv.journal" if isinstance(cause, OSError) else "paxoskv.db"
        assert str(error).startswith(f"{FOLDER / named}: writing failed ("), error
        say(f"failed {getattr(cause, 'sqlite_errorname', '') or errno.errorcode[cause.errno]}")
        notified.set()
    storage.on_committed, storage.on_failed = on_committed, on_failed
"""
)

# Journal writes fail while a file called `broken` exists.
DIRECT_SHIM = """
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>
#include "uring.h"
static int broken(void) { return access(getenv("BROKEN"), F_OK) == 0; }
static void submitting(void) {}
static void submitted(void) {
    if (!broken()) return;
    direct(SYS_io_uring_enter, ring, 0, 1, IORING_ENTER_GETEVENTS, NULL, 0);
    struct io_uring_cqe *completions = (struct io_uring_cqe *)(rings + parameters.cq_off.cqes);
    completions[(completed() - 1) % parameters.cq_entries].res = -FAILURE;
}
"""

# A disk whose fsync fails from the moment that a file called `broken` appears.
SHIM = (
    DIRECT_SHIM.replace("FAILURE", "EIO")
    + """
int fdatasync(int fd) { if (broken()) { errno = EIO; return -1; } return syscall(SYS_fdatasync, fd); }
int fsync(int fd) { if (broken()) { errno = EIO; return -1; } return syscall(SYS_fsync, fd); }
"""
)

FSYNC = (
    REPORTING
    + """
    await storage.remember_peer(3, "uuid")
    storage.append(1, b"good")
    await notified.wait()
    open(os.environ["BROKEN"], "x").close()
    notified.clear()
    CHANGE
    await notified.wait()
    os.unlink(os.environ["BROKEN"])  # the next fsync would claim success, as Linux does
    storage.append(4, b"late")
    try:
        await storage.write_records([(b"k", b"v")])
    except Exception as error:
        say(type(error).__name__)
    await asyncio.sleep(0)
    say(f"commits {storage.status()['commits']}")
    os._exit(0)
uvloop.run(main())
"""
)


# Selects the thread backend, as on systems without io_uring.
THREADED = "from paxoskv.storage.journal import durable; durable.IO_URING = False\n"


@pytest.mark.parametrize(
    ("before", "change", "expected"),
    [
        ("", "storage.append(2, b'bad'); storage.append(3, b'queued')", "EIO"),
        (THREADED, "storage.append(2, b'bad'); storage.append(3, b'queued')", "EIO"),
        ("", "asyncio.ensure_future(storage.remember_peer(2, 'uuid'))", "SQLITE_IOERR_FSYNC"),
        ("", "storage.queue._request_checkpoint()", "SQLITE_IOERR_FSYNC"),
    ],
    ids=["of a commit", "of a commit by a thread", "of a change", "of a checkpoint"],
)
async def test_a_failed_fsync_ends_all_writing(
    tmp_path: Path, before: str, change: str, expected: str, read_journal: Any
) -> None:
    """The disk's contents are unknown after a failed fsync."""
    done = subprocess.run(
        [sys.executable, "-c", before + FSYNC.replace("CHANGE", change), str(tmp_path / "data")],
        env={**os.environ, "LD_PRELOAD": str(compiled_shim(SHIM, tmp_path)), "BROKEN": str(tmp_path / "broken")},
        capture_output=True,
        text=True,
        timeout=20,
    )
    assert done.stdout.splitlines() == [
        "committed 1",
        f"failed {expected}",
        "StorageError",
        "commits 1",
    ], done.stderr
    storage = await SqliteStorage.open(tmp_path / "data", NODE)
    rows = await read_journal(storage)
    # The row in flight at the failure may be durable. Earlier rows must be, and later ones must not.
    assert rows in ([b"good"], [b"good", b"bad"])
    await storage.close()


# A disk whose writes fail with $ERRNO while there is a file called `broken`.
WRITE_SHIM = (
    DIRECT_SHIM.replace("FAILURE", 'atoi(getenv("ERRNO"))')
    + """
static int fails(int fd) {
    struct stat file;
    if (!broken() || fstat(fd, &file) || !S_ISREG(file.st_mode)) return 0;
    errno = atoi(getenv("ERRNO"));
    return 1;
}
ssize_t write(int fd, const void *data, size_t size) { return fails(fd) ? -1 : syscall(SYS_write, fd, data, size); }
ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    return fails(fd) ? -1 : syscall(SYS_pwrite64, fd, data, size, offset);
}
"""
)

WRITE = (
    REPORTING
    + """
    open(os.environ["BROKEN"], "x").close()
    CHANGE
    while not storage.disk_full and not notified.is_set():
        await asyncio.sleep(0.001)
    say(f"full {storage.disk_full}")
    os.unlink(os.environ["BROKEN"])
    await notified.wait()
    os._exit(0)
uvloop.run(main())
"""
)


COMMIT = "storage.append(1, b'row')"
CHANGE = """asyncio.ensure_future(storage.remember_peer(2, 'uuid')).add_done_callback(
        lambda change: change.exception() or on_committed(0))"""


@pytest.mark.parametrize(
    ("change", "number", "expected"),
    [
        (COMMIT, errno.EDQUOT, ["full True", "committed 1"]),
        (COMMIT, errno.EIO, ["failed EIO", "full False"]),
        (CHANGE, errno.EDQUOT, ["full True", "committed 0"]),
        (CHANGE, errno.EIO, ["failed SQLITE_IOERR_WRITE", "full False"]),
    ],
    ids=["quota for a commit", "broken for a commit", "quota for a change", "broken for a change"],
)
def test_an_exceeded_quota_is_waited_out_and_a_broken_disk_is_not(
    tmp_path: Path, change: str, number: int, expected: list[str]
) -> None:
    """SQLite reports both as SQLITE_IOERR_WRITE."""
    shim = compiled_shim(WRITE_SHIM, tmp_path)
    done = subprocess.run(
        [sys.executable, "-c", WRITE.replace("CHANGE", change), str(tmp_path / "data")],
        env={**os.environ, "LD_PRELOAD": str(shim), "BROKEN": str(tmp_path / "broken"), "ERRNO": str(number)},
        capture_output=True,
        text=True,
        timeout=20,
    )
    assert done.stdout.splitlines() == expected, done.stderr


def test_every_acknowledgement_follows_a_write_and_an_fsync(tmp_path: Path) -> None:
    """strace must show write, sync, acknowledgement in that order. The power-cut tests cover io_uring."""
    if shutil.which("strace") is None:
        pytest.skip("needs strace")
    script = (
        THREADED
        + HEAD
        + textwrap.dedent("""
            async def main():
                storage = await SqliteStorage.open(FOLDER, NODE)
                notified = asyncio.Event()
                def on_committed(sequence):
                    say(f"report {sequence}")
                    notified.set()
                storage.on_committed = on_committed
                for sequence in range(1, 21):
                    notified.clear()
                    say(f"append {sequence}")
                    storage.append(sequence, b"marker-%03d" % sequence)
                    await notified.wait()
                await storage.close()
            uvloop.run(main())
        """)
    )
    trace = tmp_path / "trace"
    done = subprocess.run(
        [
            *(
                "strace",
                "-f",
                "-y",
                "-s",
                "64",
                "-o",
                str(trace),
                "-e",
                "trace=fdatasync,fsync,pwrite64,write",
            ),
            *(sys.executable, "-c", script, str(tmp_path / "data")),
        ],
        capture_output=True,
        text=True,
        timeout=60,
    )
    if done.returncode and "ptrace" in done.stderr:
        pytest.skip("may not trace here")
    assert done.returncode == 0, done.stderr
    state, reports = "", 0
    for line in trace.read_text().splitlines():
        if '"append ' in line:
            state = "appended"
        elif "pwrite64(" in line and "paxoskv.journal" in line and state:
            state = "written"
        elif ("fdatasync(" in line or "fsync(" in line) and "paxoskv.journal" in line and state == "written":
            # strace may split a call over two lines, with the result in the second.
            state = "syncing" if "unfinished" in line else "synced"
        elif "sync resumed>" in line and state == "syncing":
            assert line.rstrip().endswith("= 0")
            state = "synced"
        elif '"report ' in line:
            assert state == "synced", f"reported when only {state}: {line}"
            reports += 1
            state = ""
    assert reports == 20


WATCHED = [("paxoskv.db", False), ("paxoskv.db", True), ("paxoskv.db-wal", False), ("paxoskv.journal", True)]


async def test_a_file_removed_or_replaced_under_the_running_node_is_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite would go on writing to the removed file, and every promise from then on would be lost."""
    monkeypatch.setattr(maintenance, "INTERVAL_S", 0.02)
    for number, (name, replace) in enumerate(WATCHED):
        folder = tmp_path / str(number)
        storage = await SqliteStorage.open(folder, NODE)
        failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        storage.on_failed = failed.set_result
        storage.append(1, b"row")
        (folder / name).rename(folder / "away")
        if replace:
            shutil.copyfile(folder / "away", folder / name)
        async with asyncio.timeout(20):
            error = await failed
        assert str(folder / name) in str(error)
        assert ("replaced" if replace else "vanished") in str(error)
        with pytest.raises(StorageError):
            await storage.write_records([(b"k", b"v")])
        # Closing touches nothing, since the paths may now belong to another process.
        files = sorted(os.listdir(folder))
        await storage.close()
        assert sorted(os.listdir(folder)) == files
