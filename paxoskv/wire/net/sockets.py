"""TCP options that asyncio does not set."""

import asyncio
import contextlib
import socket
import struct
from typing import Final

# Keepalive idle time, probe count and probe interval.
_IDLE_S: Final = 60
_PROBES: Final = 6
_PROBE_S: Final = 10
_UNACKNOWLEDGED_S: Final = 5
_UNSENT_BYTES: Final = 128 * 1024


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
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        connection = transport.get_extra_info("socket")
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _UNSENT_BYTES)


def discard_unsent(transport: asyncio.BaseTransport) -> None:
    """Discard unsent data on close. The kernel would otherwise keep sending it for minutes, even after exit."""
    with contextlib.suppress(OSError):  # The socket is already closed.
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def set_user_timeout(transport: asyncio.BaseTransport) -> None:
    """Break the connection after a few seconds without acknowledgements. TCP's backoff would prolong an outage."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):  # Linux only.
        connection = transport.get_extra_info("socket")
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _UNACKNOWLEDGED_S * 1000)
