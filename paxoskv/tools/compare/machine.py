"""Describes the machine that a run is measured on."""

import contextlib
import math
import os
import platform
import re
import statistics
import tempfile
import time
import timeit
from pathlib import Path
from typing import Any, Final

from paxoskv.runtime.resources import cpu_limit
from paxoskv.tools.compare import interference

_SYNC_SAMPLES: Final = 60
_LOOP_STEPS: Final = 100_000
_LOOP_SAMPLES: Final = 11
_WORK_WINDOWS: Final = 3


def describe(folder: Path) -> dict[str, Any]:
    """Return the hardware, the software, and the speeds of Python and of the disk under `folder`."""
    return {
        "processors": _processors(),
        "model": _processor_model(),
        "memory_gib": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30, 1),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "python_step_ns": round(_step_ns(), 1),
        "load_before": round(os.getloadavg()[0], 2),
        "other_cpu_share": interference.share_before_run(),
        "fdatasync_ms": round(sync_ms(folder), 3),
    }


def usable_cores() -> float:
    """Return the cores that this process and its children may use, given their affinity and any CPU quota."""
    return min(_processors(), cpu_limit() or math.inf)


def _processors() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def _processor_model() -> str:
    with contextlib.suppress(OSError):
        if match := re.search(r"model name\s*: *(.+)", Path("/proc/cpuinfo").read_text()):
            return match[1]
    return platform.machine()


def _step_ns() -> float:
    """Time one step of a small loop. Builds of the same Python version differ by up to a third."""
    return min(_time_loop()) * 1e9 / _LOOP_STEPS


def fixed_work_ms() -> float:
    """Time a fixed piece of work. It takes longer while the machine is slower, as when a neighbour shares its cores."""
    # The kernel cleans up after a trial for a moment, which the best of several windows leaves out.
    return round(min(statistics.median(_time_loop()) for _ in range(_WORK_WINDOWS)) * 1000, 2)


def _time_loop() -> list[float]:
    loop = f"for number in range({_LOOP_STEPS}): total += table[number & 15]"
    return timeit.repeat(loop, "total, table = 0, dict(enumerate(range(16)))", number=1, repeat=_LOOP_SAMPLES)


def sync_ms(folder: Path) -> float:
    """Return the median time of a small write and fdatasync."""
    times = []
    with tempfile.TemporaryFile(dir=folder) as file:
        for _ in range(_SYNC_SAMPLES):
            began = time.perf_counter()
            os.pwrite(file.fileno(), b"probe", 0)
            getattr(os, "fdatasync", os.fsync)(file.fileno())
            times.append(time.perf_counter() - began)
    return statistics.median(times) * 1000
