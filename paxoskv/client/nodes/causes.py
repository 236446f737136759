"""Why a node cannot be used. A TLS or login problem needs another remedy than an outage, so the two are kept apart."""

import os
import re
import socket
import ssl
from typing import Final, Literal

from paxoskv.core.errors import AuthenticationFailed, NotReached, PaxosKVError, ProtocolError, ShuttingDown
from paxoskv.wire.security.tls import explain_failure

Cause = Literal["tls", "login", "refused", "unreachable"]
"""The value of "cause" in the status of a node that is not up."""

_TLS_REQUIRED: Final = "this port requires TLS"
_LOGIN_REQUIRED: Final = "authentication required"


class ConnectionFailed(NotReached):
    """A connection could not be opened, or has ended."""

    def __init__(self, message: str, cause: Cause = "unreachable") -> None:
        super().__init__(message)
        self.cause: Cause = cause


class NoAnswer(ConnectionFailed):
    """An attempt to connect has timed out. Unlike a refusal, that may only mean that the path is slow."""


class Unserved(NoAnswer):
    """The node's host has accepted the connection, but the node has not answered in time. It may have a long queue."""


def cause_of(error: PaxosKVError) -> Cause:
    """Classify the failure of a connection or of a status request."""
    if isinstance(error, ConnectionFailed):
        return error.cause
    if isinstance(error, AuthenticationFailed):
        return "login"
    return "unreachable" if isinstance(error, NotReached | ShuttingDown | ProtocolError) else "refused"


def cause_of_goodbye(reason: str) -> Cause:
    """Classify a GOODBYE frame. It has no code, so this relies on the words that every release uses."""
    if reason.startswith(_TLS_REQUIRED):
        return "tls"
    return "login" if reason.startswith(_LOGIN_REQUIRED) else "refused"


def explain(error: OSError) -> str:
    """Describe why a connection, or an attempt to open one, has failed."""
    if isinstance(error, ssl.SSLError):
        return explain_failure(error)
    if isinstance(error, socket.gaierror):
        return f"the host's name cannot be resolved ({error.strerror})"
    if error.errno:
        # Look up the system's text for the error, because asyncio replaces `strerror` with its own message.
        return os.strerror(error.errno)
    # For a host with several addresses, asyncio reports the error numbers only in the message.
    numbers = dict.fromkeys(re.findall(r"\[Errno (\d+)\]", str(error)))
    return ", ".join(os.strerror(int(number)) for number in numbers) or str(error)
