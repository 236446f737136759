"""The load generator's clients. Each handles its replies in a callback, with no task or future per operation."""

import asyncio
from collections.abc import Iterator
from typing import Final

from paxoskv.client.nodes.link import Link
from paxoskv.core import errors
from paxoskv.core.errors import NotReached, PaxosKVError
from paxoskv.core.operations import Argument
from paxoskv.tools.load.sender import RequestSlot, Sender, error_class

_RETRY_S: Final = 0.05
# Delay after a refusal, which prevents a busy loop against a failing node.
_REFUSED_S: Final = 0.005


class Lane(RequestSlot):
    """A closed-loop client. With route=any it stays on one node until that node refuses a request."""

    __slots__ = ("_last_success", "_longest_gap_s")

    def __init__(self, sender: Sender, target: int) -> None:
        super().__init__(sender, None if sender.plan.route == "key" else target)
        self.begin(sender.clock())

    def begin(self, now: float) -> None:
        """Start measuring gaps."""
        self._last_success = now
        self._longest_gap_s = 0.0

    def gap_s(self, now: float) -> float:
        """Return the longest time without a success so far."""
        return max(self._longest_gap_s, now - self._last_success)

    def send(self) -> None:
        """Send the next operation."""
        self.sent = self.sender.clock()
        if not self.sender.send(self):
            asyncio.get_running_loop().call_later(_RETRY_S, self._again)

    def _again(self) -> None:
        if not self.sender.stopping:
            self.send()

    def answered(self, status: int, value: Argument, version: int, *expiry: int) -> None:
        """Record the result and send the next operation."""
        sender = self.sender
        if self.modifies is not None:
            step = sender.modify(self, status, version)
            if step is None:
                return
            status = step
        now = sender.clock()
        if sender.count(self, status, self.sent, now):
            gap = now - self._last_success
            if gap > self._longest_gap_s:
                self._longest_gap_s = gap
            self._last_success = now
            if not sender.stopping:
                self.send()
        elif not sender.stopping:
            refusal = errors.BY_STATUS.get(status)
            if self.home is not None and refusal is not None and refusal.retryable:
                self.home = (self.home + 1) % sender.nodes
            asyncio.get_running_loop().call_later(_REFUSED_S, self._again)


class Shot(RequestSlot):
    """One open-loop operation. Its latency counts from its scheduled time."""

    __slots__ = ("_due",)

    def __init__(self, sender: Sender, home: int | None, due: float) -> None:
        super().__init__(sender, home)
        self._due = due

    def answered(self, status: int, value: Argument, version: int, *expiry: int) -> None:
        """Record the result."""
        if self.modifies is not None:
            step = self.sender.modify(self, status, version)
            if step is None:
                return
            status = step
        now = self.sender.clock()
        if self.sender.count(self, status, self._due, now):
            self.sender.note_success(now)


class Loading(RequestSlot):
    """A preload client, which writes keys from a shared iterator."""

    __slots__ = ("_key", "_keys", "_tried", "finished")

    def __init__(self, sender: Sender, keys: Iterator[bytes]) -> None:
        super().__init__(sender, None)
        self.finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._keys = keys
        self._key = b""
        self._tried: tuple[Link, ...] = ()

    def send(self) -> None:
        """Write the next key."""
        key = next(self._keys, None)
        if key is None:
            self._finish(None)
            return
        self._key, self._tried = key, ()
        if not self._write():
            self._finish(NotReached("every connection broke while the keys were written"))

    def _write(self) -> bool:
        self.sent = self.sender.clock()
        return self.sender.preload(self, self._key, self._tried)

    def answered(self, status: int, value: Argument, version: int, *expiry: int) -> None:
        """Continue, retry on another node, or fail the whole preload."""
        if self.sender.count(self, status, self.sent, self.sent):
            self.send()
            return
        self._tried += (self.link,)
        error = error_class(self.kind, status)
        if not (error.retryable and self._write()):
            why = value.decode(errors="replace") if isinstance(value, bytes) else f"status {status}"
            self._finish(error(f"the keys could not be written before the measurement: {why}"))

    def _finish(self, error: PaxosKVError | None) -> None:
        if self.finished.cancelled():
            return
        if error is None:
            self.finished.set_result(None)
        else:
            self.finished.set_exception(error)
