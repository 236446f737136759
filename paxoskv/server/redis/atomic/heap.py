"""Returns the memory of a finished script or request to the operating system."""

import ctypes
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_CPU_S_MIN: Final = 0.005
"""Shorter work cannot have allocated enough small blocks to matter."""
_MALLOC_TRIM: Final = getattr(ctypes.CDLL(None), "malloc_trim", None)


@contextmanager
def trimmed() -> Iterator[None]:
    """Release the free part of the heap after long work. By itself, glibc keeps small blocks for reuse."""
    started = time.process_time()
    try:
        yield
    finally:
        if _MALLOC_TRIM is not None and time.process_time() - started > _CPU_S_MIN:
            _MALLOC_TRIM(ctypes.c_size_t(0))
