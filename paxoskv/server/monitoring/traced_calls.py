"""The `call` and `return` events of a live trace.

A client's call ends with the answer that the client gets. The operations that the transaction layer submits in the
meantime are calls of their own, marked `internal`.
"""

import itertools
import weakref
from typing import Any

from paxoskv.core import describe, errors, guard
from paxoskv.core.operations import ERROR_STATUS_MIN, GET, LOCKED, OK, Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.core.text import shown, text
from paxoskv.server.clients.connection import PageReply, StampReply
from paxoskv.transactions.scheduler import PendingResults
from paxoskv.transactions.transaction import Transaction
from paxoskv.wire.trace.events import Events


def is_internal(operation: Operation) -> bool:
    """Whether the transaction layer has submitted the operation."""
    return type(operation.reply) is PendingResults


class TracedCalls:
    """Numbers one node's calls and clients."""

    def __init__(self, events: Events, node: int) -> None:
        self._events = events
        self._node = node
        self._pending: dict[Operation, tuple[int, str]] = {}
        """The number and kind of each call that has not returned."""
        self._numbers = itertools.count(1)
        self._clients: weakref.WeakKeyDictionary[object, int] = weakref.WeakKeyDictionary()
        self._clients_seen = itertools.count(1)

    def record_call(self, operation: Operation) -> None:
        """Record a single-key operation or a scan."""
        kind, argument = describe.operation(operation.kind, operation.argument)
        self._record(operation, "scan" if isinstance(operation, ScanOperation) else kind, operation.key, argument)

    def record_transaction(self, transaction: Transaction) -> None:
        """Record a transaction. What it reads and writes appears in the internal calls."""
        keys = [text(key) for key in transaction.keys]
        self._record(transaction.operation, "transaction", transaction.keys[0], " ".join(keys), keys=keys)

    def _record(self, operation: Operation, kind: str, key: bytes, argument: str | int | None, **more: Any) -> None:
        number = next(self._numbers)
        self._pending[operation] = (number, kind)
        self._events.event(
            "call",
            call=number,
            client=self._client_of(operation),
            node=self._node,
            kind=kind,
            key=text(key),
            argument=argument,
            condition=shown(operation.condition),
            **({"internal": True} if is_internal(operation) else more),
        )

    def _client_of(self, operation: Operation) -> int:
        """Return a unique number for the operation's connection. The transaction layer has 0."""
        if is_internal(operation):
            return 0
        connection: object = operation.target
        if isinstance(connection, PageReply | StampReply):
            connection = connection.connection
        number = self._clients.get(connection)
        if number is None:
            number = self._clients[connection] = next(self._clients_seen)
        return number

    def record_return(self, operation: Operation, result: Result) -> None:
        """Record the result of a call. Other operations are ignored."""
        if operation not in self._pending:
            return
        number, kind = self._pending.pop(operation)
        is_done = result.status < ERROR_STATUS_MIN
        self._events.event(
            "return",
            node=self._node,
            call=number,
            outcome="ok" if is_done else "failed" if errors.BY_STATUS[result.status].definite else "unknown",
            status=result.status,
            value=shown(_returned_value(operation, kind, result) if is_done else result.value),
            version=result.version,
        )


def _returned_value(operation: Operation, kind: str, result: Result) -> bytes | int | None:
    """Return the part of a result that is a user's data. The rest is a binary encoding."""
    if isinstance(operation, ScanOperation):
        return b" ".join([item.key for item in operation.items])
    if operation.kind == GET and kind != "transaction":
        return guard.split(result)[1].value
    if kind == "acquire" and result.status == OK:
        return guard.granted(result)[1]
    return None if kind == "transaction" or result.status >= LOCKED else result.value
