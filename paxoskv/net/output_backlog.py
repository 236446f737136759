"""How long a client is put up with that asks and does not read what it is told; whatever it speaks."""

import asyncio
import fcntl
import sys
import termios
from collections.abc import Callable, Collection
from typing import Final

# Where room is short, it is taken from who has read nothing for so many looks.
_IDLE_LOOKS_MAX: Final = 4
# A client's kernel takes a little after the client has stopped. So patience begins anew with whatever was taken last,
# which is found out so often within it.
_CHECKS: Final = 30


class OutputBacklog:
    """Looks after what one connection has written, while its transport says that too much of it lies here."""

    def __init__(
        self,
        transport: asyncio.WriteTransport,
        patience_s: float,
        give_up: Callable[[], None],
        watched: "set[OutputBacklog]",
    ) -> None:
        """`give_up` is called when the client has taken nothing for so long. `watched` is all of these that are watched
        at the moment; it adds and removes itself."""
        self.written_bytes = 0
        """To be counted before each write, which may be what begins the watch."""
        self._transport = transport
        self._patience_s = patience_s
        self._give_up = give_up
        self._watched = watched
        self._timer: asyncio.TimerHandle | None = None
        self._seen_taken_bytes = 0
        self._idle_looks = 0

    @property
    def waiting_bytes(self) -> int:
        """What lies here now."""
        return self._transport.get_write_buffer_size()

    def watch(self) -> None:
        """From now on the client has to take something every so often."""
        self._watched.add(self)
        self._check_later(self._taken_bytes(), _CHECKS)

    def rest(self) -> None:
        """It has caught up, or is gone."""
        self._watched.discard(self)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def look(self) -> bool:
        """Whether the client has taken nothing since some calls of this."""
        taken_bytes = self._taken_bytes()
        self._idle_looks = self._idle_looks + 1 if taken_bytes == self._seen_taken_bytes else 0
        self._seen_taken_bytes = taken_bytes
        return self._idle_looks >= _IDLE_LOOKS_MAX

    def give_up(self) -> None:
        """Wait for the client no longer."""
        self.rest()
        self._give_up()

    def _check_later(self, taken_bytes: int, checks_left: int) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._patience_s / _CHECKS, self._check, taken_bytes, checks_left)

    def _check(self, former_bytes: int, checks_left: int) -> None:
        # A slow client goes on for ever: what counts is that it takes something.
        if (taken_bytes := self._taken_bytes()) != former_bytes:
            self._check_later(taken_bytes, _CHECKS)
        elif checks_left > 1:
            self._check_later(taken_bytes, checks_left - 1)
        else:
            self.give_up()

    def _taken_bytes(self) -> int:
        # The kernel holds megabytes, and asks for more only when a third of them is gone: seconds, for a slow reader.
        return self.written_bytes - self.waiting_bytes - _unacknowledged_bytes(self._transport)


def _unacknowledged_bytes(transport: asyncio.BaseTransport) -> int:
    """What the kernel has taken, and the other end has not; 0 where it does not say, or the connection is closed."""
    descriptor = transport.get_extra_info("socket").fileno()
    if descriptor < 0:
        return 0
    try:
        # On a socket Linux calls it SIOCOUTQ.
        return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError:
        return 0


def make_room(watched: Collection[OutputBacklog], bytes_max: int, has_refused: bool) -> int:
    """To be called regularly; `has_refused` says that a value was refused for lack of room since the last call. If so,
    or if `bytes_max` are owed, give up those who do not read, the one that is owed most first, for as long as that
    helps: until half of it is free, or the rest of them hold no more than an eighth. Answers how many it were."""
    output_backlog_bytes = sum([unread.waiting_bytes for unread in watched])
    idle = sorted([unread for unread in watched if unread.look()], key=lambda unread: unread.waiting_bytes)
    if output_backlog_bytes < bytes_max and not has_refused:
        return 0
    idle_bytes = sum([unread.waiting_bytes for unread in idle])
    wanted_bytes = min(output_backlog_bytes - bytes_max // 2, idle_bytes - bytes_max // 8)
    count = 0
    while idle and wanted_bytes > 0:
        unread = idle.pop()
        wanted_bytes -= unread.waiting_bytes
        unread.give_up()
        count += 1
    return count
