"""The keys of one lease and their unreported losses.

The keys' tasks refer to this object, and not to the `Lease`. So a lease that the application has dropped is collected,
and can say so.
"""

import asyncio

from paxoskv.client.leases.key import LeaseKey
from paxoskv.client.leases.loss import LeaseLoss
from paxoskv.client.leases.store import LeaseStore


class KeySet:
    """Forgets keys that have become unused, and stops the others when the client closes."""

    def __init__(self, store: LeaseStore) -> None:
        self.keys: dict[bytes, LeaseKey] = {}
        self.unreported: dict[bytes, LeaseLoss] = {}
        """Each key's latest loss that `wait_lost` has yet to return, oldest first."""
        self.changed = asyncio.Event()
        self.waiters = 0
        self._store = store
        self._sentinel: asyncio.Task[object] | None = None
        """An idle task in the client's `Background`, whose cancellation tells the lease that the client is closing.

        The keys' tasks are not there, because closing would cancel them even in the middle of a delete. The sentinel
        exists only while the lease has keys or a waiter, so that the client does not keep an unused lease alive.
        """

    @property
    def is_running(self) -> bool:
        """Whether the client is open, and its event loop can still renew the keys."""
        sentinel = self._sentinel
        return sentinel is not None and not (self._store.background.is_closing or sentinel.get_loop().is_closed())

    def add(self, name: bytes) -> LeaseKey:
        """Return the key of this name, which is new unless it is in use. Call `forget_if_unused` after using it."""
        if (each := self.keys.get(name)) is None:
            each = self.keys[name] = LeaseKey(self._store, name, self._on_loss, self.forget_if_unused)
        self.start_sentinel()
        return each

    def forget_if_unused(self, each: LeaseKey) -> None:
        """Remove a key that has nothing to do or to report."""
        if each.is_unused and self.keys.get(each.key) is each:
            del self.keys[each.key]
            self.stop_idle_sentinel()

    def start_sentinel(self) -> None:
        """Start to watch for the client's closing."""
        if self._sentinel is None:
            self._sentinel = self._store.background.start(asyncio.Event().wait())
            self._sentinel.add_done_callback(self._on_sentinel_done)

    def stop_idle_sentinel(self) -> None:
        """Stop watching, unless there are keys or waiters."""
        if self._sentinel is not None and not (self.keys or self.waiters):
            self._sentinel.cancel()
            self._sentinel = None

    def tasks(self) -> list[asyncio.Task[None]]:
        """Return the tasks of the keys."""
        return [each.task for each in self.keys.values() if each.task is not None]

    def _on_loss(self, loss: LeaseLoss) -> None:
        self.unreported[loss.key] = loss
        self.changed.set()

    def _on_sentinel_done(self, sentinel: asyncio.Task[object]) -> None:
        if sentinel is self._sentinel:
            self._sentinel = None
            self.changed.set()
            for each in self.keys.values():
                each.on_client_closing()
            if self._store.background.is_closing:
                self._store.background.finish(self._drain()).add_done_callback(self._cancel_tasks)

    async def _drain(self) -> None:
        while tasks := self.tasks():
            await asyncio.wait(tasks)

    def _cancel_tasks(self, drain: asyncio.Task[None]) -> None:
        for task in self.tasks():
            task.cancel()
