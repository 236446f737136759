"""Output accounting and flow control, shared by native and Redis connections."""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from paxoskv.runtime.output_backlog import OutputBacklog, OutputBudget

_WRITE_BUFFER_BYTES: Final = 1024 * 1024


class ClientSocket:
    """A client's transport. Before `attach` and after `detach`, writes are dropped."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.is_writable = True
        """False while the client lags in reading its replies."""
        self.wants_input = True
        self._is_held = False
        self._is_reading = True
        self._backlog: OutputBacklog | None = None

    def attach(
        self,
        transport: asyncio.BaseTransport,
        budget: OutputBudget,
        timeout_s: float,
        evict: Callable[[], None],
    ) -> None:
        """Start using a transport. `evict` is called if the client reads none of its backlog for `timeout_s`."""
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)
        self._backlog = OutputBacklog(self.transport, timeout_s, evict, budget)

    def detach(self) -> None:
        """Release the transport, and the reference cycle through `evict`."""
        if self._backlog is not None:
            self._backlog.reset()
        self.transport = None
        self._backlog = None

    def is_closed(self) -> bool:
        """Whether nothing more can be written."""
        return self.transport is None or self.transport.is_closing()

    def write(self, data: bytes) -> None:
        """Send data, unless the connection is closed."""
        if self.transport is not None and self._backlog is not None and not self.transport.is_closing():
            self._backlog.write(data)

    def backlog_bytes(self) -> int:
        """Return the size of the write buffer."""
        return 0 if self._backlog is None else self._backlog.waiting_bytes

    def set_writable(self, is_writable: bool) -> None:
        """Record a call of the protocol's `pause_writing` or `resume_writing`."""
        assert self._backlog is not None
        self.is_writable = is_writable
        if is_writable:
            self._backlog.unwatch()
        else:
            self._backlog.watch()

    def want_input(self, wanted: bool) -> None:
        """Pause or resume reading for flow control."""
        self.wants_input = wanted
        reading = wanted and not self._is_held
        if reading != self._is_reading and self.transport is not None and not self.transport.is_closing():
            self._is_reading = reading
            if reading:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    def hold_input(self, is_held: bool) -> None:
        """Pause reading regardless of flow control, or end that pause."""
        self._is_held = is_held
        self.want_input(self.wants_input)

    def close(self) -> None:
        """Send the buffered output, then close."""
        if self.transport is not None:
            self.transport.close()

    def abort(self) -> None:
        """Close at once."""
        if self.transport is not None:
            self.transport.abort()
