"""A CA file that can be replaced while a client runs."""

import _thread
import asyncio
import logging
import os
import ssl
from pathlib import Path
from typing import Final

from paxoskv.client import green
from paxoskv.core.errors import ConfigurationError
from paxoskv.wire.net.machine import current_machine
from paxoskv.wire.security.tls import client_context

_log: Final = logging.getLogger("paxoskv")
_CHECK_INTERVAL_S: Final = 1.0
# Maximum time that a new connection waits for a check of the CA file, which may hang. It then uses the previous CAs.
_WAIT_S: Final = 0.5
_POLL_S: Final = 0.005
# The time for which a changed CA file must stay the same before use, because a half-written bundle can be valid too.
_SETTLE_S: Final = 0.1


class CaFile(os.PathLike[str]):
    """Trusts the CAs of the file's last valid content.

    The file may be on a mount that hangs, so a daemon thread checks it. Callers poll that thread and share no lock or
    future with it, so a forked child can keep using this object.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Load the CA file. Raises ConfigurationError if it is unreadable or invalid."""
        # Symbolic links are not resolved, because Kubernetes updates a secret by replacing one.
        self._path = Path(path).absolute()
        self._content = self._read()
        """The modification time and bytes of the loaded file. None for a pipe, which is never checked again."""
        self._context = client_context(path)
        self._warning = ""
        self._checking_in = 0
        """The id of the process in which a check is running, or 0. A forked child does not inherit the thread."""
        self._checked_at = current_machine().monotonic()

    def __fspath__(self) -> str:
        return str(self._path)

    async def context(self) -> ssl.SSLContext:
        """Return the context for a new connection, after a check of the file if one is due."""
        now, process = current_machine().monotonic, os.getpid()
        if self._content is not None and self._checking_in != process and now() >= self._checked_at + _CHECK_INTERVAL_S:
            self._checked_at, self._checking_in = now(), process
            try:
                # Under gevent or eventlet, a patched thread would be a greenlet, and block this event loop.
                (green.native_thread_starter() or _thread.start_new_thread)(self._check, ())
            except RuntimeError:  # The process is out of threads, or is exiting.
                self._checking_in = 0
        while self._checking_in == process and now() < self._checked_at + _WAIT_S:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        return self._context

    def _check(self) -> None:
        try:
            if (found := self._read()) != self._content:
                self._reload(found)
        except ConfigurationError as error:
            if str(error) != self._warning:
                self._warning = str(error)
                _log.warning("%s; still trusting the previous CAs", error)
        finally:
            self._checking_in = 0

    def _reload(self, found: tuple[int, bytes] | None) -> None:
        if found is None:
            raise ConfigurationError(f"cannot read the CA certificate {self._path}")
        context = client_context(self._path)
        green.block_thread(_SETTLE_S)
        if self._read() != found:
            raise ConfigurationError(f"the CA certificate {self._path} is still being written")
        # Set `_context` before `_content`, or a child that is forked in between would never reload its old context.
        self._context, self._content, self._warning = context, found, ""
        _log.info("reloaded the CA certificate %s", self._path)

    def _read(self) -> tuple[int, bytes] | None:
        """Return the file's modification time and content, or None if it is unreadable or not a regular file.

        A pipe is left alone, because it can be read only once, and may block.
        """
        try:
            return (self._path.stat().st_mtime_ns, self._path.read_bytes()) if self._path.is_file() else None
        except OSError:
            return None
