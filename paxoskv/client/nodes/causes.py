"""Why a node cannot be used. A TLS or login problem needs another remedy than an outage, so the two are kept apart."""

from typing import Final, Literal

from paxoskv.core.errors import AuthenticationFailed, NotReached, PaxosKVError, ProtocolError, ShuttingDown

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
