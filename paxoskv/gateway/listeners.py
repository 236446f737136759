"""Where a gateway may listen, and its Unix sockets.

A gateway asks its callers for no login, so whoever can connect has the rights of the gateway's own. The listener is
therefore the only access control. Without an explicit option, it admits:

    The gateway has    Listener                       Callers
    no login           loopback, or a Unix socket     the users of this machine, who could reach the cluster anyway
    a login            a Unix socket with mode 600    the user who runs the gateway
"""

import asyncio
import contextlib
import errno
import os
import select
import socket
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.runtime.pauses import Pauses

Place = Address | Path
"""A TCP address, or the path of a Unix socket."""

OWNER_ONLY: Final = 0o600
_BACKLOG: Final = 1024
_DEFAULT_PORTS: Final = (Address("127.0.0.1", 6379), Address("127.0.0.1", 8080))
_DEFAULT_SOCKETS: Final = (Path("paxoskv-redis.sock"), Path("paxoskv-api.sock"))


def parse_place(text: str) -> Place:
    """Parse `host:port`, `unix:PATH`, or a path with a slash. Raises ValueError."""
    if text.startswith("unix:") and not text[5:].isdecimal():
        if not (path := text.removeprefix("unix:").removeprefix("//")):
            raise ValueError("unix: must be followed by the socket's path")
        return Path(path).expanduser()
    if "/" in text and "://" not in text:
        return Path(text).expanduser()
    try:
        return Address.parse(text)
    except ValueError:
        raise ValueError("it must be host:port, such as 127.0.0.1:7000, or a socket, such as unix:kv.sock") from None


def default_places(has_login: bool) -> tuple[Place, Place]:
    """Return the Redis and HTTP listeners of a gateway that was given none."""
    return _DEFAULT_SOCKETS if has_login else _DEFAULT_PORTS


def check_exposure(option: str, place: Place, user: str, trusts_local_users: bool, trusts_network: bool) -> None:
    """Raise ConfigurationError if a listener admits more callers than the operator has allowed."""
    if isinstance(place, Path) or trusts_network:
        return
    rights = f"the rights of the user {user}" if user else "access to the cluster"
    if not place.is_loopback:
        raise ConfigurationError(
            f"{option} {place} would give {rights} to everyone who can reach that address, without a password or TLS; "
            "listen on 127.0.0.1 or a Unix socket, or add --trust-network"
        )
    if user and not trusts_local_users:
        raise ConfigurationError(
            f"{option} {place} would give {rights} to every process on this machine; listen on a Unix socket, as in "
            f"{option} unix:PATH, or add --trust-local-users"
        )


class UnixListener:
    """A listening Unix socket, and its file.

    libuv accepts one connection per pass of the event loop, so the connections that queue up during a pause of the
    process can take a thousand passes to come out. The listener tells `Pauses` about them, or their old writes would
    count as new.
    """

    def __init__(
        self, path: Path, factory: Callable[[], asyncio.Protocol], what: str, mode: int, pauses: Pauses
    ) -> None:
        """`what` names the listener in errors."""
        self._path, self._factory, self._what, self._mode = path, factory, what, mode
        self._server: asyncio.Server | None = None
        self._file: os.stat_result | None = None
        """The socket file that this listener has created."""
        self._pauses = pauses
        self._paused_s = pauses.total_s
        """The pause clock at the latest accept."""
        self._old_connections_max = 0
        """How many connections from the latest pause may still be queued. Under load the queue may never be empty, and
        without this bound the writes of new connections would then be refused for ever."""
        self._queue = select.poll()

    async def open(self) -> None:
        """Start listening. Raises ConfigurationError."""
        listener = socket.socket(socket.AF_UNIX)
        try:
            self._remove_stale_file()
            listener.bind(str(self._path))
            self._file = os.lstat(self._path)
            # Nobody can connect before `listen`, so the umask's mode is never in force.
            os.chmod(self._path, self._mode)
            loop = asyncio.get_running_loop()
            self._queue.register(listener, select.POLLIN)
            self._server = await loop.create_unix_server(self._accept, sock=listener, backlog=_BACKLOG)
        except OSError as error:
            listener.close()
            self.close()
            reason = error.strerror or str(error)
            raise ConfigurationError(f"the {self._what} socket {self._path} cannot be listened on: {reason}") from None

    def _accept(self) -> asyncio.Protocol:
        """Return the protocol for a connection that the event loop has accepted."""
        if (paused_s := self._pauses.check()) > self._paused_s:
            self._paused_s, self._old_connections_max = paused_s, _BACKLOG + 1  # Linux queues one more than asked.
        if self._old_connections_max and self._queue.poll(0):
            self._old_connections_max -= 1
            self._pauses.record_queued_connection()
        else:
            self._old_connections_max = 0
        return self._factory()

    def _remove_stale_file(self) -> None:
        """Remove the socket of a gateway that was killed. Raises OSError if anything else has the path."""
        with contextlib.suppress(FileNotFoundError), socket.socket(socket.AF_UNIX) as probe:
            if not stat.S_ISSOCK(os.lstat(self._path).st_mode):
                raise OSError(errno.EEXIST, "a file that is not a socket has this path; give another path")
            probe.setblocking(False)
            if (code := probe.connect_ex(str(self._path))) != errno.ECONNREFUSED:
                in_use = "another process listens there; stop it, or give another path"
                raise OSError(code, in_use if code in (0, errno.EAGAIN) else os.strerror(code))
            self._path.unlink()

    def close(self) -> None:
        """Stop accepting connections, and remove the file unless another gateway has replaced it."""
        with contextlib.suppress(OSError):
            if self._file is not None and os.path.samestat(self._file, os.lstat(self._path)):
                self._path.unlink()
        if self._server is not None:
            self._server.close()
        self._server = self._file = None
