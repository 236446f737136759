"""A CA file that can be replaced while a client runs."""

import asyncio
import contextlib
import logging
import os
import ssl
import threading
import time
from pathlib import Path
from typing import Final

from paxoskv.core.errors import ConfigurationError
from paxoskv.wire.net.machine import current_machine
from paxoskv.wire.security.tls import client_context

_log: Final = logging.getLogger("paxoskv")
_CHECK_INTERVAL_S: Final = 1.0
# New connections wait this long for a check, and then use the previous CAs.
_WAIT_S: Final = 0.5
_POLL_S: Final = 0.005
# New content must stay the same for this long, because the beginning of a bundle is a valid file too.
_SETTLE_S: Final = 0.1


class CaFile(os.PathLike[str]):
    """Trusts the CAs of the file's last valid content.

    The file may be on a mount that hangs, so a daemon thread checks it. Callers poll that thread and share no lock or
    future with it, so a forked child can keep using this object.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Raises ConfigurationError."""
        # Symbolic links are not resolved, because Kubernetes updates a secret by replacing one.
        self._path = Path(path).absolute()
        self._content = self._read()
        """None for a pipe, which is never checked again."""
        self._context = client_context(path)
        self._warning = ""
        self._checker = threading.Thread()
        self._checked_at = current_machine().monotonic()

    def __fspath__(self) -> str:
        return str(self._path)

    async def context(self) -> ssl.SSLContext:
        """Return the context for a new connection, after a check of the file if one is due."""
        now = current_machine().monotonic
        if self._content is not None and not self._checker.is_alive() and now() >= self._checked_at + _CHECK_INTERVAL_S:
            self._checked_at = now()
            self._checker = threading.Thread(target=self._check, name=f"check of {self._path}", daemon=True)
            with contextlib.suppress(RuntimeError):  # The process is out of threads, or is exiting.
                self._checker.start()
        while self._checker.is_alive() and now() < self._checked_at + _WAIT_S:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        return self._context

    def _check(self) -> None:
        if (found := self._read()) != self._content:
            try:
                self._reload(found)
            except ConfigurationError as error:
                if str(error) != self._warning:
                    self._warning = str(error)
                    _log.warning("%s; still trusting the previous CAs", error)

    def _reload(self, found: tuple[int, bytes] | None) -> None:
        if found is None:
            raise ConfigurationError(f"cannot read the CA certificate {self._path}")
        context = client_context(self._path)
        time.sleep(_SETTLE_S)
        if self._read() != found:
            raise ConfigurationError(f"the CA certificate {self._path} is still being written")
        # The context comes first: a child that is forked in between must not take the old one for current.
        self._context, self._content, self._warning = context, found, ""
        _log.info("reloaded the CA certificate %s", self._path)

    def _read(self) -> tuple[int, bytes] | None:
        """Return the modification time and content. A pipe is left alone: it can be read once, and may block."""
        try:
            return (self._path.stat().st_mtime_ns, self._path.read_bytes()) if self._path.is_file() else None
        except OSError:
            return None
