"""The garbage collector, which stops a loop and everybody on it."""

import contextlib
import ctypes
import gc
import sys
from collections.abc import Iterator
from typing import Final

# A cached record takes fewer blocks of the interpreter's memory than one for so many of its bytes.
_BYTES_OF_A_BLOCK: Final = 48
_SPARE_BLOCKS: Final = 300_000


class Collector:
    """Collections of a process with a large cache, which is in no cycle, in place of the interpreter's own.

    Those come when objects have become more. In a full cache they do not, while all of it becomes new: then one
    collection looked at every record, for a quarter of a second.
    """

    def __init__(self, cached_bytes: int) -> None:
        """What lives now lives on."""
        gc.collect()
        gc.freeze()
        gc.disable()
        self._blocks = _other_blocks(cached_bytes)

    def collect(self, cached_bytes: int) -> None:
        """Look at what was made since the last call, which should be a moment ago; and at everything, if memory has
        grown by more than the cache accounts for."""
        gc.collect(1)
        if _other_blocks(cached_bytes) > 2 * self._blocks + _SPARE_BLOCKS:
            gc.collect()
            self._blocks = _other_blocks(cached_bytes)


def _other_blocks(cached_bytes: int) -> int:
    return max(sys.getallocatedblocks() - cached_bytes // _BYTES_OF_A_BLOCK, 0)


def give_back_memory() -> None:
    """What large values have taken once, glibc keeps for as long as anything lies behind it. Can take tens of ms."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(ctypes.c_size_t(0))


@contextlib.contextmanager
def suspended() -> Iterator[None]:
    """No collections meanwhile: each stops all clients at once, for 40 ms after some 10,000 recorded calls, and that
    would be taken for the cluster's doing. What is in no cycle is freed all the same."""
    gc.collect()
    gc.freeze()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        gc.unfreeze()
