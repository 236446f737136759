"""The scrub finds damage on the disk that the page cache hides."""

import contextlib
import errno
import fcntl
import os
import shutil
import struct
import subprocess

import pytest
from storage.test_scrub import KEY, PAGE, filled, finds_damage, no_pause, page_with

from paxoskv.storage import errors
from paxoskv.storage.database import disk_reader
from paxoskv.storage.directory import datafile

FIBMAP = 1


@pytest.fixture
def device(tmp_path):
    """The image of an ext4 file system that is mounted at `tmp_path / "mounted"`. Writes to it bypass that cache."""
    if os.geteuid() or not shutil.which("mkfs.ext4"):
        pytest.skip("needs root and mkfs.ext4")
    image, mounted = tmp_path / "image", tmp_path / "mounted"
    mounted.mkdir()
    with image.open("wb") as file:
        file.truncate(64 << 20)
    subprocess.run(["mkfs.ext4", "-q", "-b", str(PAGE), image], check=True)
    if subprocess.run(["mount", "-o", "loop", image, mounted], capture_output=True).returncode:
        pytest.skip("needs a loop device")
    yield image
    subprocess.run(["umount", "--lazy", mounted], check=True)


def zero_on_device(image, descriptor, offset):
    [block] = struct.unpack("i", fcntl.ioctl(descriptor, FIBMAP, struct.pack("i", offset // PAGE)))
    assert block
    with image.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(PAGE), block * PAGE)


@pytest.mark.parametrize(("name", "has_direct_reads"), [("", True), ("", False), ("-wal", True)])
async def test_a_block_that_is_zeroed_beneath_the_cache_is_found(
    device, sqlite_kit, monkeypatch, name, has_direct_reads
):
    if not has_direct_reads:
        monkeypatch.setattr(disk_reader, "_O_DIRECT", 0)
    sqlite_kit.folder = device.with_name("mounted") / "data"
    storage = await filled(sqlite_kit)
    await storage.scrub(no_pause, reads_disk=True)
    with (sqlite_kit.folder / (datafile.FILE + name)).open("rb") as file:
        zero_on_device(device, file, 2 * PAGE if name else page_with(sqlite_kit, KEY))
    assert not await finds_damage(storage.scrub(no_pause))
    assert await finds_damage(storage.scrub(no_pause, reads_disk=True))


@pytest.mark.parametrize(
    ("number", "outcome"),
    [
        (errno.EINVAL, contextlib.nullcontext()),
        (errno.EIO, pytest.raises(errors.Damaged, match="cannot be read")),
        (errno.ETIMEDOUT, pytest.raises(errors.ReadFailed)),
    ],
    ids=["no direct reads", "a bad sector", "a timeout"],
)
async def test_only_a_block_that_stays_unreadable_counts_as_damage(sqlite_kit, monkeypatch, number, outcome):
    def fail(*_):
        raise OSError(number, "injected")

    storage = await filled(sqlite_kit)
    monkeypatch.setattr(os, "preadv", fail)
    with outcome:
        await storage.scrub(no_pause, reads_disk=True)
