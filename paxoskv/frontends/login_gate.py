"""Limits what a client can do before it has logged in."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from paxoskv.frontends.access import Session
from paxoskv.runtime.client_socket import ClientSocket

LOGIN_S_MAX: Final = 30.0
INPUT_BYTES_MAX: Final = 64 * 1024
_RECHECK_S: Final = 0.05


class LoginGate:
    """Bounds the time and input of a connection that is not logged in."""

    def __init__(self, session: Session, socket: ClientSocket) -> None:
        self._session = session
        self._socket = socket
        self._input_bytes = 0
        self._deadline = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def record_input(self, size: int, refuse: Callable[[str], None]) -> None:
        """Count received bytes. `refuse` is called with a reason if the connection must be closed."""
        if self._session.is_authenticated:
            self._input_bytes = 0
            return
        if not self._input_bytes:
            self._deadline = time.monotonic() + LOGIN_S_MAX
        self._input_bytes += size
        self._schedule(refuse)

    def cancel(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(self, refuse: Callable[[str], None]) -> None:
        # The input may be a pipeline that starts with a login, so reading only pauses until that is decided.
        is_full = self._input_bytes > INPUT_BYTES_MAX
        self._socket.hold_input(is_full)
        self.cancel()
        delay = _RECHECK_S if is_full else self._deadline - time.monotonic()
        self._timer = asyncio.get_running_loop().call_later(delay, self._check, refuse)

    def _check(self, refuse: Callable[[str], None]) -> None:
        if self._session.is_authenticated:
            self._input_bytes = 0
            self._socket.hold_input(False)
        elif self._input_bytes <= INPUT_BYTES_MAX:
            refuse(f"authentication required: no login within {LOGIN_S_MAX:g} s")
        elif self._session.is_logging_in:
            self._schedule(refuse)
        else:
            refuse(f"authentication required: over {INPUT_BYTES_MAX >> 10} KiB of input without a login")
