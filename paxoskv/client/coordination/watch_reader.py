"""The task that reads for one watch, and what it knows about the watch's health.

The application only takes events from the backlog, so a wait can end at any moment without losing one. While the
backlog is empty, the task polls. Otherwise it only reads the keys of the next events again, so a slow application gets
recent values and costs one batch of memory. The task makes one request at a time, which keeps each key's events in
order.
"""

import asyncio
import contextlib
import math
import os
from typing import Final, cast

from paxoskv.client import bulk
from paxoskv.client.coordination.store import Event, Owner, is_transient
from paxoskv.client.coordination.watch_backlog import Backlog
from paxoskv.client.coordination.watch_polls import Polls
from paxoskv.client.routing import CLOSED
from paxoskv.core.errors import ClientClosed, PaxosKVError, Unavailable
from paxoskv.core.operations import GET
from paxoskv.core.scan import Item
from paxoskv.core.watch.messages import Batch
from paxoskv.wire.net.machine import current_machine

# An event that was read on demand may be delivered for this long. After that, its key is read again.
_FRESH_S: Final = 0.5
# A busy application will soon ask again, and a read that it has not asked for would have to be repeated then.
_LINGER_S: Final = 0.05
# While events wait, a read at this interval shows whether the cluster still answers. It is also that read's timeout.
_CHECK_S: Final = 1.0
# How long an answer counts, unless a poll on a steady link extends it.
_RECENT_S: Final = 2.5
_REREADS_MIN: Final = 4
_REREADS_MAX: Final = 256


class Reader:
    """Starts at once. It holds no reference to its `Watch`, so that a dropped watch is finalized."""

    def __init__(self, owner: Owner, key: bytes, is_prefix: bool, skips_renewals: bool) -> None:
        self.backlog = Backlog(key, is_prefix, skips_renewals)
        self.error: BaseException | None = None
        """What has ended the watch, or else what keeps it from reading all its keys."""
        self._owner = owner
        self._is_prefix = is_prefix
        self._polls = Polls(owner._router, key, is_prefix)
        self._loop, self._process, self._machine = owner._start(), os.getpid(), current_machine()
        self._is_stopped = False
        self._is_polling = False
        self._is_served = False
        """Whether the latest request succeeded."""
        self._served_at = -math.inf
        self._is_partial = False
        """Whether the latest request was a poll that could not read all shards."""
        self._is_caught_up = False
        """Whether the latest batch left nothing to read."""
        self._batch_at = -math.inf
        self._waiters: dict[asyncio.Future[None], bool] = {}
        """The application's waits, and whether each is for the whole first state."""
        self._was_impatient = False
        """Whether a wait was cancelled while its event was being read again."""
        self._taken = 0
        """Events taken since their keys were last read again on demand."""
        self._alarm: asyncio.Future[None] | None = None
        self.task = owner._background.start(self._run())
        self.task.add_done_callback(self._on_done)

    # Any thread may use these.

    @property
    def is_running(self) -> bool:
        """Whether more events can come."""
        return not self._is_stopped and self._process == os.getpid()

    @property
    def is_connected(self) -> bool:
        """See `Watch.is_connected`."""
        return self.is_running and self._is_served and self._still_holds(self._served_at)

    @property
    def is_current(self) -> bool:
        """See `Watch.is_current`."""
        return self.is_connected and self._is_caught_up and self._still_holds(self._batch_at) and not self.backlog

    def _still_holds(self, answered_at: float) -> bool:
        """Whether an answer is recent, or its node would have reported a change since (W7)."""
        link = self._polls.link
        is_followed = self._is_polling and link is not None and link.is_steady
        return is_followed or self._machine.monotonic() < answered_at + _RECENT_S

    def stop(self) -> None:
        """End the task and all waits, without blocking."""
        if not self.is_running:
            return
        self._is_stopped = True
        if self.is_in_own_loop() and asyncio.current_task() is not None:
            self.task.cancel()
        elif not self._loop.is_closed():
            with contextlib.suppress(RuntimeError):  # Another thread may have closed the loop.
                self._loop.call_soon_threadsafe(self.task.cancel)

    def is_in_own_loop(self) -> bool:
        """Whether the caller runs in the task's process and event loop."""
        return asyncio._get_running_loop() is self._loop and self._process == os.getpid()

    # The application's side.

    async def wait(self, seconds: float, for_first_state: bool) -> None:
        """Wait until an event or the whole first state can be taken, the task has ended, or `seconds` have passed."""
        if self._is_ready(for_first_state):
            return
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._waiters[waiter] = for_first_state
        timer = None if seconds == math.inf else self._loop.call_later(seconds, _resolve, waiter)
        _resolve(self._alarm)
        try:
            await waiter
        except asyncio.CancelledError:
            # Otherwise waits that are shorter than a read would never get an event.
            self._was_impatient = bool(self.backlog)
            raise
        finally:
            del self._waiters[waiter]
            if timer is not None:
                timer.cancel()

    def take(self) -> Event:
        """Remove and return the next event."""
        self._taken += 1
        self._was_impatient = False
        event = self.backlog.take()
        if not self.backlog:
            _resolve(self._alarm)
        return event

    def _is_ready(self, for_first_state: bool) -> bool:
        backlog = self.backlog
        if self._is_stopped:
            return True
        if for_first_state:
            return backlog.has_first_state
        if not backlog:
            return False
        return backlog.is_fresh(self._machine.monotonic()) or self._is_polling or self._was_impatient

    def _wake_waiters(self) -> None:
        for waiter, for_first_state in self._waiters.items():
            if self._is_ready(for_first_state):
                _resolve(waiter)

    # The task.

    def _on_done(self, task: asyncio.Task[None]) -> None:
        error = ClientClosed(CLOSED) if task.cancelled() else task.exception()
        self.error = None if self._is_stopped else error
        self._is_stopped = True
        self._polls.close()
        self._wake_waiters()

    @property
    def _is_asked(self) -> bool:
        return any(not waiter.done() for waiter in self._waiters)

    @property
    def _needs_batch(self) -> bool:
        return not self.backlog or (not self.backlog.has_first_state and any(self._waiters.values()))

    async def _run(self) -> None:
        while True:
            await (self._poll() if self._needs_batch else self._reread())
            self._wake_waiters()
            if self.backlog and not self._is_asked:
                await self._sleep(_CHECK_S)
            if self._taken and not self.backlog and not self._is_asked:
                await self._sleep(_LINGER_S)
                self._taken = 0

    async def _sleep(self, seconds: float) -> None:
        """Sleep until the application asks for an event or takes the last one."""
        self._alarm = self._loop.create_future()
        timer = self._loop.call_later(seconds, _resolve, self._alarm)
        try:
            await self._alarm
        finally:
            timer.cancel()

    async def _poll(self) -> None:
        sent_at = self._machine.monotonic()
        waits = sent_at < self._batch_at + _RECENT_S or not self._polls.can_confirm
        self._is_caught_up &= waits
        self._taken, self._is_polling = 0, True
        try:
            batch = await self._polls.next_batch(waits)
        except PaxosKVError as error:
            # A node that cannot read all shards soon sends the watch on to the next, which is no loss of service.
            self._is_served, self._is_partial, self._is_caught_up = self._is_partial, False, False
            self._record_failure(error)
            return
        finally:
            self._is_polling = False
        link, now = self._polls.link, self._machine.monotonic()
        self.backlog.add(batch, now + _FRESH_S if self._is_asked else -math.inf)
        # The reply may have waited in a socket while this process was paused or the network was down.
        self._served_at = self._batch_at = now if link is not None and link.is_steady else sent_at
        self._is_served, self._is_partial, self._is_caught_up = True, bool(batch.unread), batch.is_current
        self.error = Unavailable("a shard has no quorum, so its keys are not watched") if batch.unread else None

    async def _reread(self) -> None:
        """Read the keys of the next events again. If that fails, the events are delivered as they are."""
        sent_at, is_asked, count = self._machine.monotonic(), self._is_asked, 1
        if is_asked:
            count, self._taken = min(max(_REREADS_MIN, 2 * self._taken), _REREADS_MAX), 0
        keys = self.backlog.oldest_keys(count)
        results = await bulk.run_each(iter(keys), self._get)
        items = [result for result in results if isinstance(result, Item)]
        for result in results:
            if isinstance(result, PaxosKVError):
                self._record_failure(result)
        self.backlog.add(Batch(items), -math.inf)
        if is_asked:
            self.backlog.keep_fresh(keys, self._machine.monotonic() + _FRESH_S)
        if len(items) < len(keys):
            self._is_caught_up, self._batch_at = False, -math.inf
        elif not self._is_partial:
            self.error = None
        self._is_served, self._served_at = bool(items), sent_at
        if items and not self._is_prefix:
            self._is_caught_up, self._batch_at = True, sent_at

    async def _get(self, key: bytes) -> Item:
        answer = await self._owner._call((GET, key, None, None, None, None), _CHECK_S)
        return Item(key, cast(bytes | None, answer[1]), answer[2], answer[3] if len(answer) == 5 else 0)

    def _record_failure(self, error: PaxosKVError) -> None:
        if not is_transient(error):
            raise error
        self.error = error


def _resolve(future: asyncio.Future[None] | None) -> None:
    if future is not None and not future.done():
        future.set_result(None)
