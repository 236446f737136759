"""SCAN cursors that every node accepts.

A cursor is too small to hold a key, so it only names a position. The node that issues it sends the position to all its
peers, which keep it in memory. The cursor therefore outlives that node. A node that lacks a position, because it has
restarted, a link is down or the client was faster, asks its peers. If none knows it, the SCAN fails: starting over
instead could repeat without end.

    bits    8      8             37
            node   incarnation   serial, from a random start

The first two fields keep the cursors of different processes apart. The total is 53 bits, because some JavaScript
clients convert a cursor to a double. A cursor grants no rights: each page is filtered for the client that reads it.
"""

import asyncio
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Final, Protocol

from paxoskv.core import errors
from paxoskv.core.cluster.map import NODE_ID_MAX
from paxoskv.core.operations import GET, OK, Operation
from paxoskv.core.results import Result

Position = tuple[bytes, int]
"""The start key and the size of a scan's next page."""

CURSORS_MAX: Final = 10_000
"""A node keeps this many of its own cursors, and as many of its peers'."""
_SERIAL_BITS: Final = 37
_NODE_SHIFT: Final = _SERIAL_BITS + 8
_QUERY_S_MAX: Final = 1.0
_FOUND: Final = Result(OK, None, 0)
_UNKNOWN: Final = Result(errors.BadRequest.status, b"invalid cursor: unknown or expired; scan again from 0", 0)
_UNREACHABLE: Final = Result(
    errors.Unavailable.status, b"no reachable node knows this cursor; try again, or scan again from 0", 0
)


class CursorPeers(Protocol):
    """The links to the peers that share cursors. Messages may be lost."""

    def is_member(self, node: int) -> bool:
        """Whether the node belongs to the cluster."""

    def announce(self, cursor: int, position: Position) -> None:
        """Make the peers call `record`."""

    def query(self, cursor: int) -> list[int]:
        """Ask the peers for a position, and return their ids. Their answers go to `record`."""


class CursorLookup(Operation):
    """A request for a cursor's position, which is in `position` after a successful result."""

    __slots__ = ("cursor", "position")

    def __init__(self, cursor: int) -> None:
        super().__init__(GET, b"")
        self.cursor = cursor
        self.position: Position | None = None


@dataclass(slots=True)
class _Query:
    silent: list[int]
    """The peers that were asked and have not answered."""
    failure: Result
    """The result if no peer knows the cursor. Only the issuer can tell that it has expired."""
    timer: asyncio.TimerHandle
    lookups: list[CursorLookup] = field(default_factory=list)


class Cursors:
    """The positions that one node knows."""

    def __init__(self, node: int, incarnation: int, first_serial: int, peers: CursorPeers) -> None:
        self._node = node
        self._prefix = (node << _NODE_SHIFT) | ((incarnation % 256) << _SERIAL_BITS)
        self._serial = first_serial
        self._peers = peers
        self._own: OrderedDict[int, Position] = OrderedDict()
        self._copies: OrderedDict[int, Position] = OrderedDict()
        self._queries: dict[int, _Query] = {}

    def issue(self, position: Position) -> int:
        """Return a new cursor."""
        self._serial = (self._serial + 1) % (1 << _SERIAL_BITS)
        cursor = self._prefix | self._serial
        _remember(self._own, cursor, position)
        self._peers.announce(cursor, position)
        return cursor

    def find(self, cursor: int) -> Position | None:
        """Return a cursor's position if this node knows it."""
        return self._own.get(cursor) or self._copies.get(cursor)

    def look_up(self, lookup: CursorLookup) -> None:
        """Ask the peers for a position that `find` lacks. The result is delivered as for `Host.submit`."""
        cursor = lookup.cursor
        if cursor not in self._queries:
            issuer = cursor >> _NODE_SHIFT
            asked = self._peers.query(cursor) if 0 < issuer <= NODE_ID_MAX else []
            failure = _UNREACHABLE if issuer != self._node and self._peers.is_member(issuer) else _UNKNOWN
            timer = asyncio.get_running_loop().call_later(_QUERY_S_MAX if asked else 0, self._finish, cursor)
            self._queries[cursor] = _Query(asked, failure, timer)
        self._queries[cursor].lookups.append(lookup)

    def record(self, sender: int, cursor: int, position: Position | None) -> None:
        """Take a peer's announcement or answer."""
        if position is not None:
            _remember(self._copies, cursor, position)
        query = self._queries.get(cursor)
        if query is None:
            return
        query.silent = [node for node in query.silent if node != sender]
        if sender == cursor >> _NODE_SHIFT:
            query.failure = _UNKNOWN
        if position is not None or not query.silent:
            self._finish(cursor)

    def _finish(self, cursor: int) -> None:
        query, position = self._queries.pop(cursor), self.find(cursor)
        query.timer.cancel()
        for lookup in query.lookups:
            lookup.position = position
            connection, waiter = lookup.target, lookup.reply
            assert connection is not None
            lookup.target = lookup.reply = None
            if connection.completed(waiter, query.failure if position is None else _FOUND):
                asyncio.get_running_loop().call_soon(connection.flush)


def _remember(positions: OrderedDict[int, Position], cursor: int, position: Position) -> None:
    positions[cursor] = position
    if len(positions) > CURSORS_MAX:
        positions.popitem(last=False)
