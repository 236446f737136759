"""What the system allows this process: files, threads, memory. Better said at the start than found out under load."""

import contextlib
import resource
import threading
from pathlib import Path, PurePosixPath
from typing import Final

from paxoskv.core.errors import ConfigurationError

_CLIENTS_MAX: Final = 100_000
_OWN_FILES: Final = 128
# The log's, SQLite's, libuv's four and the kernel's for the journal come to ten; the others look up names.
_THREADS: Final = 16
# Of a node with small values, besides its records.
_OWN_BYTES: Final = 96 * 1024 * 1024


def clients_max() -> int:
    """As many connections as there are file descriptors, but for those that the node needs itself.

    Raises ConfigurationError where none would be left.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _CLIENTS_MAX + _OWN_FILES if hard == resource.RLIM_INFINITY else min(hard, _CLIENTS_MAX + _OWN_FILES)
    if wanted <= _OWN_FILES:
        raise ConfigurationError(
            f"this process may have {hard} files open, of which a node needs {_OWN_FILES} for itself; raise the limit "
            "(ulimit -n, or LimitNOFILE of its service) by one for each client"
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return wanted - _OWN_FILES


def check_threads() -> None:
    """Raises ConfigurationError unless there can be enough of them.

    By trying, since many limits have a say. Without, libuv aborts and says nothing, and an io_uring fails a write.
    """
    enough = threading.Event()
    started: list[threading.Thread] = []
    try:
        for _ in range(_THREADS):
            thread = threading.Thread(target=enough.wait)
            thread.start()
            started.append(thread)
    except RuntimeError:
        raise ConfigurationError(
            f"this process can start {len(started)} threads, and a node wants {_THREADS}; raise the limit (ulimit -u "
            "or -v, TasksMax of its service, --pids-limit of its container)"
        ) from None
    finally:
        enough.set()
        for thread in started:
            thread.join()


def memory_needed(cache_bytes: int) -> int:
    """Bytes that a node comes to whose cache is full, if values are small."""
    return cache_bytes + cache_bytes // 8 + _OWN_BYTES


def memory_limit(root: Path = Path("/")) -> int | None:
    """The lowest limit in bytes of this process's control group and those around it, if one can be seen."""
    limits = []
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return None
    for line in lines:
        controllers, _, group = line.partition(":")[2].partition(":")
        if not controllers:
            mount, name = root / "sys/fs/cgroup", "memory.max"
        elif "memory" in controllers.split(","):
            mount, name = root / "sys/fs/cgroup/memory", "memory.limit_in_bytes"
        else:
            continue
        # A container may be told its whole path, and see only the end of it, as the top.
        path = PurePosixPath(group.lstrip("/"))
        for folder in (path, *path.parents):
            with contextlib.suppress(OSError, ValueError):  # "max" is none.
                limits.append(int((mount / folder / name).read_text()))
    return min(limits, default=None)
