"""Named requests other than key operations. Components register handlers, and the dispatcher runs them."""

import contextlib
import enum
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import msgspec

from paxoskv.frontends.access import Session
from paxoskv.wire import framing


class Access(enum.Enum):
    """Who may make a call once the cluster has users."""

    ANYONE = "any client, even before login"
    STATUS = "any user who has logged in, even if the node has no quorum to confirm that the user still exists"
    USER = "any user who has logged in"
    ADMIN = "a user with the admin right"
    RECOVERY = "a user with the admin right, even if the node has no quorum to confirm that the user still has it"


@dataclass(frozen=True, slots=True)
class CallHandler:
    """A registered handler."""

    request_type: type[Any]
    handler: Callable[[Session, Any], Awaitable[object]]
    access: Access
    is_recovery: Callable[[Any], bool] | None = None
    """Selects the requests of an admin call that restore a quorum, and so must work without one."""

    def access_for(self, payload: bytes) -> Access:
        """Return who may send this encoded request."""
        if self.is_recovery is not None:
            with contextlib.suppress(*framing.MALFORMED):
                if self.is_recovery(msgspec.msgpack.decode(payload, type=self.request_type)):
                    return Access.RECOVERY
        return self.access


class CallTable:
    """The calls that a node serves."""

    def __init__(self) -> None:
        self.by_name: dict[str, CallHandler] = {}

    def register[RequestT](
        self,
        name: str,
        request_type: type[RequestT],
        handler: Callable[[Session, RequestT], Awaitable[object]],
        access: Access,
        is_recovery: Callable[[RequestT], bool] | None = None,
    ) -> None:
        """Add a call. msgspec validates its request and encodes the handler's result.

        A PaxosKVError raised by the handler reaches the client. The handler is cancelled if the client disconnects.
        """
        assert name not in self.by_name
        self.by_name[name] = CallHandler(request_type, handler, access, is_recovery)
