"""What the system allows this process: files, threads, memory. Better said at the start than found out under load."""

import contextlib
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

from paxoskv.core.errors import ConfigurationError

_CLIENTS_MAX: Final = 100_000
_OWN_FILES: Final = 128
# The log's, SQLite's, libuv's four and the kernel's for the journal come to ten; the others look up names.
_THREADS: Final = 16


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


def check_threads(root: Path = Path("/")) -> None:
    """Raises ConfigurationError where a control group allows too few: libuv would abort, and say nothing.

    Not by trying, since each thread leaves 64 MiB of address space behind.
    """
    for group in _control_groups(root, "pids"):
        limit, used = _number(group / "pids.max"), _number(group / "pids.current")
        if limit is not None and used is not None and limit - used < _THREADS:
            raise ConfigurationError(
                f"this process can start {max(limit - used, 0)} threads, and a node wants {_THREADS}; raise the limit "
                "(TasksMax of its service, --pids-limit of its container)"
            )


@contextlib.contextmanager
def threads_explained() -> Iterator[None]:
    """Raises ConfigurationError in place of Python's error, where another limit keeps a thread from starting."""
    try:
        yield
    except RuntimeError as error:
        if str(error) != "can't start new thread":
            raise
        raise ConfigurationError(
            f"this process can start no more threads, and a node wants {_THREADS}; raise the limit (ulimit -u or -v)"
        ) from None


def memory_limit(root: Path = Path("/")) -> int | None:
    """The lowest limit in bytes of this process's control group and those around it, if one can be seen."""
    names = ("memory.max", "memory.limit_in_bytes")
    limits = [_number(group / name) for group in _control_groups(root, "memory") for name in names]
    return min([limit for limit in limits if limit is not None], default=None)


def _control_groups(root: Path, controller: str) -> Iterator[Path]:
    """Where this process's and those around it may be, of both versions."""
    with contextlib.suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text(errors="replace").splitlines():
            controllers, _, group = line.partition(":")[2].partition(":")
            if not controllers or controller in controllers.split(","):
                # A container may be told its whole path, and see only the end of it, as the top.
                path = PurePosixPath(group.lstrip("/"))
                yield from [root / "sys/fs/cgroup" / controllers / folder for folder in (path, *path.parents)]


def _number(path: Path) -> int | None:
    try:
        return int(path.read_text())
    except (OSError, ValueError):  # Or "max".
        return None
