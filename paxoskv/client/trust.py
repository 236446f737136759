"""A CA file that can be replaced while a client runs."""

import logging
import os
import re
import ssl
from pathlib import Path
from typing import Final

from paxoskv.core.errors import ConfigurationError
from paxoskv.wire.security.tls import client_context

_log: Final = logging.getLogger("paxoskv")
# OpenSSL refuses a file that ends inside a certificate, but not one that ends inside the line that begins one.
_CUT_OFF: Final = re.compile(rb"^(-{1,5}|-----B[\w ]*-{0,5})\s*\Z", re.MULTILINE)


class CaFile(os.PathLike[str]):
    """Trusts the CAs of the file's last valid content. It has no lock or task, so a forked child can keep using it."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Raises ConfigurationError."""
        # Symbolic links are not resolved, because Kubernetes updates a secret by replacing one.
        self._path = Path(path).absolute()
        self._loaded = (self._read(), client_context(path))
        self._warning = ""

    def __fspath__(self) -> str:
        return str(self._path)

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection. The file is parsed only if it has changed."""
        if (found := self._read()) != self._loaded[0]:
            try:
                self._reload(found)
            except ConfigurationError as error:
                if str(error) != self._warning:
                    self._warning = str(error)
                    _log.warning("%s; still trusting the previous CAs", error)
        return self._loaded[1]

    def _reload(self, found: tuple[int, bytes] | None) -> None:
        if found is None:
            raise ConfigurationError(f"cannot read the CA certificate {self._path}")
        context = client_context(self._path)
        if _CUT_OFF.search(found[1]) or self._read() != found:
            raise ConfigurationError(f"the CA certificate {self._path} is only partly written")
        self._loaded, self._warning = (found, context), ""
        _log.info("reloaded the CA certificate %s", self._path)

    def _read(self) -> tuple[int, bytes] | None:
        """Return the modification time and content. A pipe is left alone: it can be read once, and may block."""
        try:
            return (self._path.stat().st_mtime_ns, self._path.read_bytes()) if self._path.is_file() else None
        except OSError:
            return None
