"""Nameless files in memory, for contents that must not reach a disk."""

import ctypes
import os
from typing import IO, Final

_MFD_CLOEXEC: Final = 1


def open_memory_file() -> IO[bytes] | None:
    """Return a new, empty file, or None if the system has no such files."""
    # A Python that was built for an old C library, such as conda-forge's, lacks `os.memfd_create`.
    create = getattr(ctypes.CDLL(None), "memfd_create", None)
    if create is None or (descriptor := create(b"paxoskv", _MFD_CLOEXEC)) < 0:
        return None
    return os.fdopen(descriptor, "r+b")
