"""Delays requests on a key while a script that keeps conflicting with them commits.

A reservation only improves fairness. The script's write is still conditional, so a lost or expired reservation can
cause another conflict but no wrong result.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from paxoskv.core.operations import Operation

Submit = Callable[[Sequence[Operation]], None]

DELAY_S_MAX: Final = 0.2
"""Limits the delay if the reserving node fails or its script is slow."""
_DELAYED_MAX: Final = 4096
"""Requests per key. More than this end the reservation."""
_KEYS_MAX: Final = 16
"""Reservations per node, which its heartbeats list."""


@dataclass(slots=True)
class _Reservation:
    node: int
    timer: asyncio.TimerHandle
    delayed: list[tuple[Operation, Submit]] = field(default_factory=list)


class Reservations:
    """The keys that this node and its peers have reserved."""

    def __init__(self, node: int, announce: Callable[[], None]) -> None:
        """`announce` sends `announced_keys` to the peers."""
        self.active: dict[bytes, _Reservation] = {}
        self._own_keys: list[bytes] = []
        self._node = node
        self._announce = announce

    @contextlib.contextmanager
    def reserve(self, key: bytes) -> Iterator[None]:
        """Reserve a key on all nodes for the duration of the block."""
        self._own_keys.append(key)
        self._publish()
        try:
            yield
        finally:
            self._own_keys.remove(key)
            self._publish()

    def announced_keys(self) -> tuple[bytes, ...]:
        """Return this node's oldest reservations. The others wait for these to end."""
        return tuple(self._own_keys[:_KEYS_MAX])

    def _publish(self) -> None:
        self.update(self._node, self.announced_keys())
        self._announce()

    def update(self, node: int, keys: Sequence[bytes]) -> None:
        """Replace a node's reservations."""
        for key in [key for key, each in self.active.items() if each.node == node and key not in keys]:
            self._release(key)
        for key in keys:
            if key not in self.active:
                timer = asyncio.get_running_loop().call_later(DELAY_S_MAX, self._release, key)
                self.active[key] = _Reservation(node, timer)

    def delay(self, operations: Iterable[Operation], submit: Submit) -> list[Operation]:
        """Keep the operations on reserved keys to submit later, in order, and return the others."""
        others: list[Operation] = []
        for operation in operations:
            reservation = self.active.get(operation.key)
            if reservation is None:
                others.append(operation)
                continue
            reservation.delayed.append((operation, submit))
            if len(reservation.delayed) >= _DELAYED_MAX:
                self._release(operation.key)
        return others

    def _release(self, key: bytes) -> None:
        reservation = self.active.pop(key)
        reservation.timer.cancel()
        for operation, submit in reservation.delayed:
            submit([operation])
