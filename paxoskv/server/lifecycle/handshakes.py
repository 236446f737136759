"""Listens on the peer port before a node opens its database, in order to learn who is already running.

Members keep dialing a peer that is down, and begin each connection with their handshake. The listener reads that and
sends nothing, so they only see that the node is still down. `founding_check` decides what to do.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

from paxoskv.core.errors import ConfigurationError, ProtocolError
from paxoskv.runtime.listening import listen
from paxoskv.runtime.logs import Log
from paxoskv.server.auth.tls import NodeTls
from paxoskv.server.config import ClusterConfig
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.wire.checksums import FirstFrame

Record = Callable[[tuple[Any, ...]], None]
"""Takes the first frame of a connection. It may raise ProtocolError, which is ignored."""


async def collect_handshakes(
    config: ClusterConfig,
    node: int,
    directory: DataDirectory,
    log: Log,
    *,
    record: Record,
    seconds: float,
    ends: Sequence[asyncio.Event],
) -> None:
    """Listen as `node` for `seconds`, or until one of `ends` is set.

    Raises ConfigurationError if it cannot listen, or StorageError if that is because the node is running already.
    """
    own = config.node(node)
    tls = NodeTls(own.tls_dir, log)
    read_hello = partial(_HelloReader, record, config.limits.frame_bytes_max, seconds)
    try:
        port = await listen(own.listen_peer, lambda: tls.accept_peer(read_hello), "peer")
    except ConfigurationError:
        with directory.locked():  # If another process holds the directory, this error names it.
            raise
    waits = [asyncio.ensure_future(each.wait()) for each in ends]
    try:
        await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
    finally:
        port.close()
        for each in waits:
            each.cancel()


class _HelloReader(asyncio.Protocol):
    """Reads one frame, and closes the connection."""

    def __init__(self, record: Record, frame_bytes_max: int, timeout_s: float) -> None:
        self._record = record
        self._frame = FirstFrame(frame_bytes_max)
        self._timeout_s = timeout_s

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        asyncio.get_running_loop().call_later(self._timeout_s, transport.close)

    def data_received(self, data: bytes) -> None:
        with contextlib.suppress(ProtocolError):
            fields, _ = self._frame.feed(data)
            if not fields:
                return
            self._record(fields)
        self._transport.close()
