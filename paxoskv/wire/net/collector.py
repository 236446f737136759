"""Control of Python's garbage collector, whose pauses block the event loop."""

import contextlib
import ctypes
import gc
import sys
from collections.abc import Iterator
from typing import Final

# A cached record uses at most one allocator block for this many bytes.
_BYTES_PER_BLOCK: Final = 48
_SPARE_BLOCKS: Final = 300_000


class Collector:
    """Replaces automatic garbage collection in a process with a large, acyclic cache.

    Automatic collection is triggered by growth in the object count. A full cache turns over without growing, so all
    records pile up in the young generation and one collection pauses for a quarter of a second.

    Full collections are therefore rare, and the count of blocks that triggers them misses buffers and native memory.
    Code that runs for each connection or request must not leave a reference cycle. The usual cause is a stored
    exception whose traceback refers to the object that stores it.
    """

    def __init__(self, cached_bytes: int) -> None:
        """Freeze the existing objects and disable automatic collection."""
        gc.collect()
        gc.freeze()
        gc.disable()
        self._blocks = _other_blocks(cached_bytes)

    def collect(self, cached_bytes: int) -> None:
        """Collect the young generations, and everything if memory outside the cache has grown. Call this often."""
        gc.collect(1)
        if _other_blocks(cached_bytes) > 2 * self._blocks + _SPARE_BLOCKS:
            gc.collect()
            self._blocks = _other_blocks(cached_bytes)


def _other_blocks(cached_bytes: int) -> int:
    return max(sys.getallocatedblocks() - cached_bytes // _BYTES_PER_BLOCK, 0)


def trim_heap() -> None:
    """Return glibc's free heap memory to the system. This can take tens of milliseconds."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(ctypes.c_size_t(0))


@contextlib.contextmanager
def suspended() -> Iterator[None]:
    """Disable collection while recording, because its pauses would be mistaken for cluster latency."""
    gc.collect()
    gc.freeze()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        gc.unfreeze()
