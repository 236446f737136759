"""The messages of lock queues (docs/internals/locks.md), between a client and its node and between nodes."""

from typing import Annotated, Final

from msgspec import Meta

from paxoskv.core.message import Key, Number
from paxoskv.wire.handshake import Extensible

QUEUE_CALL: Final = "lock-queue"
LOCK_QUEUES: Final = "lock-queues"
"""A capability in the client's handshake. Queues store nothing, so it is not a feature that a cluster enables."""

FIRST_ASKS_S: Final = 0.2
"""How often the first waiter of a queue shows that it is alive, while the lock may be free."""
POLL_S: Final = 4.0
"""How long a node holds the request of a waiter that has nothing to do."""
RELAY_S: Final = 0.15
"""How long a node waits for the queue node before it asks the next replica."""
DEPARTED_MAX: Final = 16
"""How many of a lock's latest departures a standby queue remembers."""

_Waiter = Annotated[bytes, Meta(min_length=16, max_length=16)]
_Departed = Annotated[tuple[_Waiter, ...], Meta(max_length=DEPARTED_MAX)]


class Ask(Extensible, frozen=True, tag=20):
    """Takes, keeps or leaves a place in the queue of a lock."""

    name: Key
    waiter: _Waiter
    serial: Number
    """Counts the waiter's requests, so that a late one changes nothing."""
    ticket: Annotated[int, Meta(ge=0, lt=2**62)]
    """From the waiter's last `Place`, or 0."""
    is_first: bool = False
    """From the waiter's last `Place`."""
    waits: bool = False
    """Hold the reply for up to `POLL_S`, until `is_first` changes or there is a roll call."""
    leaves: bool = False
    is_standby: bool = False
    """The request is for the standby queue on the node that gets it, and is not relayed."""
    departed: _Departed = ()
    """From a standby queue's `Place`. The queue drops these waiters, whose own notices may be delayed."""


class Place(Extensible, frozen=True, tag=21):
    """The reply to an `Ask`. A queue's node sends it again when the waiter should ask anew."""

    waiter: _Waiter
    serial: Number
    ticket: Number
    """The time of arrival, in microseconds of cluster time. It orders the waiters, also on another node."""
    is_first: bool
    is_roll_call: bool = False
    departed: _Departed = ()
    """For the first waiter of a standby queue: the latest waiters to have left."""
