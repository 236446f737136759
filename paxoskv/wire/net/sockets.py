"""TCP options that asyncio does not set, and TCP state that it does not report."""

import asyncio
import contextlib
import math
import select
import socket
import struct
import sys
from typing import Final

# Keepalive idle time, probe count and probe interval.
_IDLE_S: Final = 60
_PROBES: Final = 6
_PROBE_S: Final = 10
_UNACKNOWLEDGED_S: Final = 5
_UNSENT_BYTES: Final = 128 * 1024
# A Python that was built with old headers, such as conda-forge's, lacks the name of this option. Linux calls it 25.
TCP_NOTSENT_LOWAT: Final[int] = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else 0)
# Of Linux's `struct tcp_info`: the state, and the milliseconds since data last arrived.
_TCP_INFO: Final = struct.Struct("=B51xI")
_ESTABLISHED: Final = 1


def has_hung_up(transport: asyncio.BaseTransport) -> bool:
    """Whether the other side has closed or half-closed the connection, even if unread input precedes that.

    Only Linux shows a half-close. Elsewhere, this detects a reset.
    """
    if transport.is_closing() or transport.get_extra_info("close_notify"):
        return True
    info = _read_tcp_info(transport)
    return _is_ready(transport, 0) if info is None else info[0] > _ESTABLISHED


def is_unix(transport: asyncio.BaseTransport) -> bool:
    """Whether an accepted connection is on a Unix socket, whose name is a path."""
    return isinstance(transport.get_extra_info("sockname"), str)


def last_read_age_s(transport: asyncio.BaseTransport) -> float:
    """Return how long ago the last byte that was read had arrived, or infinity if the kernel cannot tell."""
    info = _read_tcp_info(transport)
    return math.inf if info is None or _is_ready(transport, select.POLLIN) else info[1] / 1000


def newest_input_age_s(transport: asyncio.BaseTransport) -> float:
    """Return how long ago input last arrived, to within a tick of the kernel, or 0 if the kernel cannot tell."""
    info = _read_tcp_info(transport)
    return 0.0 if info is None else info[1] / 1000


def socket_input_age_s(connection: socket.socket) -> float:
    """The same for an open socket on Linux. An OSError without a number is a signal handler's, and propagates."""
    try:
        age_ms: int = _TCP_INFO.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))[1]
    except struct.error:
        return 0.0
    except OSError as error:
        if error.errno is None:
            raise
        return 0.0
    return age_ms / 1000


def _read_tcp_info(transport: asyncio.BaseTransport) -> tuple[int, ...] | None:
    if sys.platform == "linux":
        with contextlib.suppress(OSError, struct.error):
            connection = transport.get_extra_info("socket")
            return _TCP_INFO.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    return None


def _is_ready(transport: asyncio.BaseTransport, events: int) -> bool:
    poll = select.poll()
    if (descriptor := transport.get_extra_info("socket").fileno()) >= 0:
        poll.register(descriptor, events)
    return bool(poll.poll(0))


def keep_alive(transport: asyncio.BaseTransport) -> None:
    """Enable TCP keepalive, so that a machine that lost power does not hold a connection for ever."""
    connection = transport.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (("TCP_KEEPIDLE", _IDLE_S), ("TCP_KEEPCNT", _PROBES), ("TCP_KEEPINTVL", _PROBE_S)):
        # Not all platforms have these options.
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def limit_unsent(transport: asyncio.BaseTransport) -> None:
    """Limit the kernel's unsent data. Megabytes of it would hide seconds of delay on a slow link."""
    if TCP_NOTSENT_LOWAT:
        connection = transport.get_extra_info("socket")
        connection.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, _UNSENT_BYTES)


def discard_unsent(transport: asyncio.BaseTransport) -> None:
    """Discard unsent data on close. The kernel would otherwise keep sending it for minutes, even after exit."""
    with contextlib.suppress(OSError):  # The socket is already closed.
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def set_user_timeout(transport: asyncio.BaseTransport) -> None:
    """Break the connection after a few seconds without acknowledgements. TCP's backoff would prolong an outage."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):  # Linux only.
        connection = transport.get_extra_info("socket")
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _UNACKNOWLEDGED_S * 1000)
