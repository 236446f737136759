"""Startup checks of the limits on files, threads and memory."""

import contextlib
import os
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

from paxoskv.core.errors import ConfigurationError

_CLIENTS_MAX: Final = 100_000
# For storage and the event loop, 32 client connections over the limit, and the links of a small cluster.
_OWN_FILES: Final = 128
_SMALL_CLUSTER_MEMBERS: Final = 16
# Logging, SQLite, libuv and io_uring need 14. The rest are for name resolution.
_THREADS: Final = 20


def clients_max() -> int:
    """Raise the file descriptor limit and return how many clients it allows. Raise ConfigurationError if none."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _CLIENTS_MAX + _OWN_FILES if hard == resource.RLIM_INFINITY else min(hard, _CLIENTS_MAX + _OWN_FILES)
    if wanted <= _OWN_FILES:
        raise ConfigurationError(
            f"this process may have {hard} files open, of which a node needs {_OWN_FILES} for itself; raise the limit "
            "(ulimit -n, or LimitNOFILE of its service) by one for each client"
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return wanted - _OWN_FILES


def extra_peer_files(members: int) -> int:
    """Return the file descriptors that a node's links need beyond those that `clients_max` has set aside."""
    return 2 * max(members - _SMALL_CLUSTER_MEMBERS, 0)


def check_threads(root: Path = Path("/")) -> None:
    """Raise ConfigurationError if a control group allows too few threads, on which libuv would abort silently.

    It does not probe by starting threads, because each would leave 64 MiB of address space reserved.
    """
    for group in _control_groups(root, "pids"):
        limit, used = _number(group / "pids.max"), _number(group / "pids.current")
        if limit is not None and used is not None and limit - used < _THREADS:
            raise ConfigurationError(
                f"this process can start {max(limit - used, 0)} threads, and a node needs {_THREADS}; raise the limit "
                "(TasksMax of its service, --pids-limit of its container)"
            )


@contextlib.contextmanager
def explain_thread_errors() -> Iterator[None]:
    """Turn a failure to start a thread into a ConfigurationError with a remedy."""
    try:
        yield
    except RuntimeError as error:
        if str(error) != "can't start new thread":
            raise
        raise ConfigurationError(
            f"this process can start no more threads, and a node needs {_THREADS}; raise the limit (ulimit -u or -v)"
        ) from None


def memory_limit(root: Path = Path("/")) -> int | None:
    """Return the lowest memory limit of this process's control group and its ancestors, if any.

    Above `memory.high` the kernel throttles a process instead of killing it, which for a node is worse.
    """
    names = ("memory.max", "memory.high", "memory.limit_in_bytes")
    limits = [_number(group / name) for group in _control_groups(root, "memory") for name in names]
    return min([limit for limit in limits if limit is not None], default=None)


def usable_memory() -> int:
    """Return the machine's memory, or the limit of this process's control group if that is lower."""
    installed = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(memory_limit() or installed, installed)


def cpu_limit(root: Path = Path("/")) -> float | None:
    """Return the lowest CPU quota of this process's control group and its ancestors, in cores, if any."""
    limits = []
    for group in _control_groups(root, "cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with contextlib.suppress(OSError, ValueError):  # No limit is "max" in cgroup v2, and -1 in v1.
                quota, period = map(int, " ".join([(group / name).read_text() for name in names]).split())
                limits.append(quota / period)
    return min([limit for limit in limits if limit > 0], default=None)


def idle_cpu_s(root: Path = Path("/")) -> float | None:
    """Return how long the cores on which this process may run have been idle in all, or None if that is unknown."""
    with contextlib.suppress(OSError, AttributeError, ValueError, IndexError):
        cores = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        rows = [line.split() for line in (root / "proc/stat").read_text().splitlines()]
        return sum([int(row[4]) for row in rows if row[0] in cores]) / os.sysconf("SC_CLK_TCK")
    return None


def _control_groups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the possible directories of this process's control group and its ancestors, for cgroup v1 and v2."""
    with contextlib.suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text(errors="replace").splitlines():
            controllers, _, group = line.partition(":")[2].partition(":")
            if not controllers or controller in controllers.split(","):
                # A container may see its own group mounted as the root.
                path = PurePosixPath(group.lstrip("/"))
                yield from [root / "sys/fs/cgroup" / controllers / folder for folder in (path, *path.parents)]


def _number(path: Path) -> int | None:
    try:
        return int(path.read_text())
    except OSError, ValueError:  # The file says "max" if there is no limit.
        return None
