"""Socket reads into a reused buffer.

For a plain protocol, asyncio allocates 256 KiB for every read, which costs more than parsing a small reply.
"""

import asyncio
import threading
from typing import Final

_BUFFER_BYTES: Final = 256 * 1024


class _ThreadBuffer(threading.local):
    def __init__(self) -> None:
        self.view = memoryview(bytearray(_BUFFER_BYTES))


_BUFFER: Final = _ThreadBuffer()


class ReceivingProtocol(asyncio.BufferedProtocol):
    """A protocol that reads into one buffer per thread.

    Connections can share the buffer, because an event loop reports each read before it starts the next.
    """

    def get_buffer(self, sizehint: int) -> memoryview:
        return _BUFFER.view

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(_BUFFER.view[:nbytes].tobytes())

    def data_received(self, data: bytes) -> None:
        """Handle the next bytes of the stream."""
        raise NotImplementedError
