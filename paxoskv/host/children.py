"""The node processes of a supervisor.

A node's standard input is one end of a socket pair, which needs no file system. The node reports on it with the lines
of sd_notify(3). It stops when the socket ends, so that no node outlives a supervisor that was killed.

Every method may raise OSError, and can then be called again.
"""

import contextlib
import os
import signal
import socket
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from paxoskv.runtime import systemd

_READ_BYTES: Final = 1 << 16


class Children:
    """Starts processes, and knows each by its process id until `reap` has reported its end."""

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._sockets: dict[int, socket.socket] = {}
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If it were ignored, the kernel would discard the exit codes.

    def start(self, options: Sequence[str], variables: Mapping[str, str]) -> int:
        """Run the command with further options, and return the process id."""
        ours, theirs = socket.socketpair()
        try:
            ours.setblocking(False)
            theirs.setblocking(False)  # A supervisor that does not read must not block the node.
            # In a process group of its own, so that Ctrl-C reaches the node once, through the supervisor. Portable
            # builds of Python lack `setsid` here. With SIGTTOU blocked, no terminal stops the node for logging.
            pid = os.posix_spawn(
                self._command[0],
                [*self._command, *options],
                {**variables, "NOTIFY_SOCKET": systemd.STANDARD_INPUT},
                file_actions=[(os.POSIX_SPAWN_DUP2, theirs.fileno(), 0)],
                setpgroup=0,
                setsigmask=[signal.SIGTTOU],
            )
        except BaseException:
            _close(ours)
            raise
        finally:
            _close(theirs)
        self._sockets[pid] = ours
        return pid

    def read(self, pid: int) -> dict[str, str]:
        """Return the fields that a node has reported since the last call."""
        try:
            text = self._sockets[pid].recv(_READ_BYTES).decode(errors="replace")
        except BlockingIOError:
            return {}
        return dict([line.partition("=")[::2] for line in text.splitlines()])

    def send_signal(self, pid: int, number: int) -> None:
        """Signal a node. Its process id cannot have been reused, because it has not been reaped."""
        os.kill(pid, number)

    def reap(self) -> Iterator[tuple[int, int]]:
        """Yield the process id and return code of each node that has ended. As process 1, also collect orphans."""
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if (channel := self._sockets.pop(ended[0], None)) is not None:
                    _close(channel)
                    yield ended[0], os.waitstatus_to_exitcode(ended[1])


def _close(channel: socket.socket) -> None:
    # The descriptor is released even after an error, which must not make the caller lose track of a process.
    with contextlib.suppress(OSError):
        channel.close()
