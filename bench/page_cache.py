"""Moves a cluster's database files into and out of the page cache, without touching other files. Linux only."""

import ctypes
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

# The same on all architectures. Some builds of Python lack `os.pidfd_open`.
_SYS_PIDFD_OPEN: Final = 434
_SYS_PROCESS_MADVISE: Final = 440
_MADV_PAGEOUT: Final = 21
# One call of process_madvise handles less than 2 GiB.
_ADVISE_BYTES_MAX: Final = 1 << 30


def load(files: Iterable[Path]) -> None:
    """Read the files, so that they are cached."""
    buffer = bytearray(1 << 20)
    for path in files:
        with path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass


def evict(files: list[Path], pids: Iterable[int]) -> None:
    """Drop the files' pages. Raises OSError if these processes have mapped them, and this one lacks CAP_SYS_NICE."""
    for pid in pids:
        _unmap_pages(pid, {str(path) for path in files})
    for path in files:
        with path.open("rb") as file:
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _unmap_pages(pid: int, names: set[str]) -> None:
    """The kernel keeps a mapped page despite POSIX_FADV_DONTNEED, and etcd maps its database."""
    libc = ctypes.CDLL(None, use_errno=True)
    if (process := libc.syscall(_SYS_PIDFD_OPEN, pid, 0)) < 0:
        raise OSError(ctypes.get_errno(), f"cannot open process {pid}")
    try:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            addresses, *_, name = line.split(maxsplit=5)
            start, end = [int(each, 16) for each in addresses.split("-")]
            for at in range(start, end, _ADVISE_BYTES_MAX) if name in names else ():
                span = (ctypes.c_size_t * 2)(at, min(_ADVISE_BYTES_MAX, end - at))
                if libc.syscall(_SYS_PROCESS_MADVISE, process, span, ctypes.c_size_t(1), _MADV_PAGEOUT, 0) < 0:
                    raise OSError(ctypes.get_errno(), "cannot evict the pages that a node has mapped; run as root")
    finally:
        os.close(process)
