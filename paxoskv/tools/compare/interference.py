"""Measures the CPU time that other programs take from a benchmark. The load average would lag by a minute."""

import os
import time
from pathlib import Path
from typing import Final

BUSY_SHARE: Final = 0.1
"""A machine is busy if other programs use more than this share of its cores."""
_PROBE_S: Final = 0.3
_KERNEL_THREAD: Final = 0x00200000
_PROC: Final = Path("/proc")


def share_before_run() -> float | None:
    """Sleep, and return the share of all cores in use meanwhile, other containers included. None without /proc."""
    try:
        before = _core_ticks()
        time.sleep(_PROBE_S)
        ticks = [end - start for start, end in zip(before, _core_ticks(), strict=True)]
    except OSError:
        return None
    idle, io_wait = ticks[3:5]
    return round(1 - (idle + io_wait) / sum(ticks), 3) if sum(ticks) else None


def _core_ticks() -> list[int]:
    return [int(each) for each in (_PROC / "stat").read_text().split()[1:9]]


def other_cpu_s() -> float | None:
    """Return the CPU time so far of all processes but this one and its descendants, or None without /proc.

    A process counts with the children that it has reaped, so short-lived ones are included. Kernel threads are left
    out, because they do the benchmark's disk and network work. Time that a hypervisor has stolen for other guests
    counts too. It delays the wake-ups that latency depends on, and yet can leave the fixed work of `drift` unaffected.
    """
    parents, ticks = {}, {}
    for path in _PROC.glob("[0-9]*"):
        try:
            fields = (path / "stat").read_bytes().rpartition(b")")[2].split()
        except OSError:  # It has exited.
            continue
        if fields and not int(fields[6]) & _KERNEL_THREAD:
            parents[int(path.name)], ticks[int(path.name)] = int(fields[1]), sum(map(int, fields[11:15]))
    if not ticks:
        return None
    own = {os.getpid()}
    while children := {pid for pid, parent in parents.items() if parent in own} - own:
        own |= children
    stolen = _core_ticks()[7]
    return (stolen + sum(each for pid, each in ticks.items() if pid not in own)) / os.sysconf("SC_CLK_TCK")


def share_since(before_s: float | None, elapsed_s: float) -> float | None:
    """Return the share of all cores that other processes have used since `other_cpu_s` returned `before_s`."""
    if before_s is None or (now_s := other_cpu_s()) is None:
        return None
    return round(max(0.0, now_s - before_s) / elapsed_s / (os.cpu_count() or 1), 3)


def is_busy(share: float | None) -> bool:
    """Whether other programs used enough CPU to distort a measurement."""
    return share is not None and share > BUSY_SHARE
