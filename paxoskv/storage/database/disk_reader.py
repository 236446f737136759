"""Compares a file on the disk with the same file in the page cache.

SQLite reads through the page cache. If the store fits in memory, neither requests nor the scrub's queries reach the
disk, and damage there stays hidden until the machine restarts. A power cut would then expose it on all nodes at once.
"""

import errno
import fcntl
import mmap
import os
from pathlib import Path
from typing import Final

from paxoskv.storage import errors

CHUNK_BYTES = 4 << 20
_O_DIRECT: Final[int] = getattr(os, "O_DIRECT", 0)
# A direct read also passes on the block layer's own codes for a medium error and a failed integrity check.
_BAD_BLOCK: Final = (errno.EIO, errno.ENODATA, errno.EILSEQ)


class DiskReader:
    """Reads one of SQLite's files. Its methods block, and the file must not be written while they run."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # Closing any descriptor of the database drops SQLite's locks on it, so this one outlasts the connections.
        self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def size(self) -> int:
        """Return the length of the file."""
        return os.fstat(self._descriptor).st_size

    def compare(self, offset: int) -> None:
        """Raise Damaged unless the disk holds the same chunk as the page cache. Raises StorageError."""
        try:
            stored = self._read_direct(offset)
            if stored is None:
                self._drop_cached(offset)
            elif stored != os.pread(self._descriptor, CHUNK_BYTES, offset):
                raise errors.damaged(self._path, errors.DISK_DIFFERS)
        except OSError as error:
            if error.errno in _BAD_BLOCK:
                # As for SQLite's reads, `rereading.confirm` tells a bad sector from a device that has failed.
                raise errors.damaged(self._path, f"a block after byte {offset} cannot be read") from error
            raise errors.refusal_of_error(self._path, error) from error

    def _read_direct(self, offset: int) -> bytes | None:
        """Read a chunk past the page cache. Return None if the system or the file system cannot."""
        if not _O_DIRECT:
            return None
        try:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, _O_DIRECT)
            with mmap.mmap(-1, CHUNK_BYTES) as aligned:
                count = os.preadv(self._descriptor, [aligned], offset)
                if count < min(CHUNK_BYTES, self.size() - offset):
                    raise OSError(errno.EIO, "the read has ended early")
                return aligned[:count]
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return None
        finally:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, 0)

    def _drop_cached(self, offset: int) -> None:
        """Make the queries that follow read a chunk from the disk. macOS has no way to ask for that."""
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(self._descriptor, offset, CHUNK_BYTES, os.POSIX_FADV_DONTNEED)

    def close(self) -> None:
        """Close the file. SQLite must have closed it already."""
        os.close(self._descriptor)
