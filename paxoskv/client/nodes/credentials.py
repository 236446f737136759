"""How a client secures its connections and logs in. Arguments override environment variables."""

import os
import ssl
from dataclasses import dataclass, field
from typing import Final

from paxoskv.client.nodes.trust import CaFile
from paxoskv.core.errors import BadRequest
from paxoskv.wire.security.tls import client_context

USER_VARIABLE: Final = "PAXOSKV_USER"
PASSWORD_VARIABLE: Final = "PAXOSKV_PASSWORD"
CA_VARIABLE: Final = "PAXOSKV_TLS_CA"

Tls = bool | str | os.PathLike[str] | ssl.SSLContext | None
"""A CA file, a context, True for the system's CAs, False for plain text, or None to follow the environment."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """A client's TLS settings and login. The default is plain text without a login."""

    tls: ssl.SSLContext | CaFile | None = None
    user: str = ""
    password: str = field(default="", repr=False)
    is_status_only: bool = False
    """Whether the client only reads the status, for which even a node at its connection limit admits it."""

    @classmethod
    def resolve(cls, tls: Tls = None, user: str | None = None, password: str | None = None) -> Credentials:
        """Build credentials, and take each argument that is None from the environment.

        Raises BadRequest, or ConfigurationError for a bad CA file.
        """
        if tls is None:
            tls = os.environ.get(CA_VARIABLE) or False
        if user is None:
            user = os.environ.get(USER_VARIABLE, "")
        if password is None:
            password = os.environ.get(PASSWORD_VARIABLE, "") if user else ""
        if type(user) is not str or type(password) is not str:
            raise BadRequest("user and password must be strings")
        if bool(user) != bool(password):
            raise BadRequest(f"a login needs both a user and a password ({USER_VARIABLE} and {PASSWORD_VARIABLE})")
        if isinstance(tls, bool):
            return cls(client_context(None) if tls else None, user, password)
        return cls(tls if isinstance(tls, ssl.SSLContext | CaFile) else CaFile(tls), user, password)

    async def tls_context(self) -> ssl.SSLContext | None:
        """Return the context for a new connection, or None for plain text."""
        return await self.tls.context() if isinstance(self.tls, CaFile) else self.tls
