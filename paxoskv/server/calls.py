"""Named requests other than key operations. Components register handlers, and the dispatcher runs them."""

import enum
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeAlias, TypeVar

from paxoskv.security.session import Session

RequestT = TypeVar("RequestT")
Caller: TypeAlias = Session


class Access(enum.Enum):
    """Who may make a call once the cluster has users."""

    ANYONE = "any client, even before login"
    STATUS = "any user who has logged in, even if the node has no quorum to confirm that the user still exists"
    USER = "any user who has logged in"
    ADMIN = "a user with the admin right"


@dataclass(frozen=True, slots=True)
class Call:
    """A registered handler."""

    request_type: type[Any]
    handler: Callable[[Caller, Any], Awaitable[object]]
    access: Access


class CallTable:
    """The calls that a node serves."""

    def __init__(self) -> None:
        self.by_name: dict[str, Call] = {}

    def register(
        self,
        name: str,
        request_type: type[RequestT],
        handler: Callable[[Caller, RequestT], Awaitable[object]],
        access: Access,
    ) -> None:
        """Add a call. msgspec validates its request and encodes the handler's result.

        A PaxosKVError raised by the handler reaches the client. The handler is cancelled if the client disconnects.
        """
        assert name not in self.by_name
        self.by_name[name] = Call(request_type, handler, access)
