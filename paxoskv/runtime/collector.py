"""Control of Python's garbage collector, whose pauses block the event loop."""

import contextlib
import ctypes
import gc
import sys
import sysconfig
from collections.abc import Iterator
from typing import Final

# A cached record uses at most one allocator block for this many bytes.
_BYTES_PER_BLOCK: Final = 48
_SPARE_BLOCKS: Final = 300_000
_BYTES_PER_COUNT: Final = 64 << 20


class Collector:
    """Replaces automatic garbage collection in a process with a large, acyclic cache.

    Automatic collection is triggered by growth in the object count. A full cache turns over without growing, so all
    records pile up in the young generation and one collection pauses for a quarter of a second.

    Full collections are therefore rare, and the count of blocks that triggers them misses buffers and native memory.
    Code that runs for each connection or request must not leave a reference cycle. The usual cause is a stored
    exception whose traceback refers to the object that stores it.

    A full collection would still take a quarter of a second per million records, so records are taken out of the
    collector's sight. Reference counting frees them as before. The collector treats whatever they refer to as alive,
    which is right for as long as they are in the cache, and an evicted record refers only to bytes and numbers.
    """

    def __init__(self, cached_bytes: int, record_type: type | None = None) -> None:
        """Freeze the existing objects and disable automatic collection."""
        self._record_type = None if is_free_threaded() else record_type
        self._untrack = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))
        self._calls = 0
        self.freeze()
        gc.disable()
        self._blocks = _other_blocks(cached_bytes)

    def freeze(self) -> None:
        """Exempt all existing objects from collection, so that a large container among them is never traversed."""
        gc.collect()
        gc.freeze()

    def collect(self, cached_bytes: int) -> None:
        """Collect the young generations, and everything if memory outside the cache has grown. Call this often."""
        if (record_type := self._record_type) is not None:
            for record in [each for each in gc.get_objects(0) if type(each) is record_type]:
                self._untrack(record)
        gc.collect(1)
        self._calls += 1
        # Counting the blocks visits the whole heap, so a large cache is counted less often.
        if self._calls % (1 + cached_bytes // _BYTES_PER_COUNT):
            return
        if _other_blocks(cached_bytes) > 2 * self._blocks + _SPARE_BLOCKS:
            gc.collect()
            self._blocks = _other_blocks(cached_bytes)


def is_free_threaded() -> bool:
    """Whether this is a Python without the global interpreter lock, whose collector has no young generation."""
    return bool(sysconfig.get_config_var("Py_GIL_DISABLED"))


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
