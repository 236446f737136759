"""The socket of a lent connection, as its borrower uses it (see `loan`).

During a call the borrower waits for the socket. Between calls the event loop must notice any input, but it must not
wake for each reply. So it watches the socket through an epoll instance of its own, in which the borrower switches the
socket off for the length of a call. That takes two system calls, and no other thread.
"""

import os
import select
import socket
import sys
from collections.abc import Callable
from functools import partial
from types import BuiltinFunctionType

from paxoskv.client.green import native_thread_starter
from paxoskv.client.nodes.connection import Connection
from paxoskv.wire.net.sockets import socket_input_age_s


def has_channels() -> bool:
    """Whether this process can use a `SocketChannel`, which needs Linux and real threads."""
    # A greenlet must not block its thread, and a monkey-patched `poll` works only on the thread that created it.
    has_native_poll = isinstance(getattr(select, "poll", None), BuiltinFunctionType)
    return has_native_poll and hasattr(select, "epoll") and native_thread_starter() is None


class SocketChannel:
    """The `Channel` of a real connection. It is created on the loop's thread, which may raise OSError."""

    def __init__(self, connection: Connection, on_idle_input: Callable[[], None]) -> None:
        self._loop = connection.loop
        self._socket = own = socket.socket(fileno=os.dup(connection.transport.get_extra_info("socket").fileno()))
        own.setblocking(False)
        self.recv, self.shutdown = own.recv, own.shutdown
        self.unread_s = partial(socket_input_age_s, own)
        self._bell = os.eventfd(0)
        """Becomes readable at the end of the loan. It stays open for as long as the borrower may wait for it."""
        self._poll = select.poll()
        self._poll.register(self._bell, select.POLLIN)
        self._poll.register(own, select.POLLIN)
        self._idle_input = select.epoll()
        self._idle_input.register(own, select.EPOLLIN)
        self.begin_call = partial(self._idle_input.modify, own.fileno(), 0)
        self.end_call = partial(self._idle_input.modify, own.fileno(), select.EPOLLIN)
        self._loop.add_reader(self._idle_input.fileno(), on_idle_input)

    def send(self, data: bytes) -> int:
        """Write without raising SIGPIPE, since the loop may have shut the socket down."""
        return self._socket.send(data, socket.MSG_NOSIGNAL)

    def wait(self, seconds: float) -> object:
        """Return a true value when there is input or the loan has ended, and a false one after `seconds`."""
        return self._poll.poll(1000 * seconds)

    def record_end(self) -> None:
        """Stop watching for input between calls, and end the borrower's wait."""
        self._loop.remove_reader(self._idle_input.fileno())
        os.eventfd_write(self._bell, 1)

    def close(self) -> None:
        """Close what the borrower uses only under the loan's lock."""
        self._idle_input.close()
        self._socket.close()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:  # `sys` may be gone at exit.
        if is_finalizing():
            return
        # These are missing if __init__ raised.
        if hasattr(self, "_socket"):
            self._socket.close()
        if hasattr(self, "_bell"):
            os.close(self._bell)
