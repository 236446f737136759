"""The task that reads for one watch, and what it knows about the watch's health.

The application only takes events from the backlog, so a wait can end at any moment without losing one. While the
backlog is empty, the task polls. Otherwise it only reads the keys of the next events again, so a slow application gets
recent values and costs one batch of memory. The task makes one request at a time, which keeps each key's events in
order.

A poll may be in flight beside those reads. Another watch of the same `subscription` may have sent it (W14), or the task
has set it aside to read the keys that the standby has reported as missed (W10). Its batch may be older or newer than
the reads, so the backlog is told which keys they have overtaken (W11). Polls wait in an inbox until they are applied.

`ReaderPhase` says which request is in flight, and `TRANSITIONS` lists the changes between phases. `_step` chooses the
request. The phase decides two things:

phase          a wait, when the next event is not fresh          the latest answer counts for
IDLE           wakes the task, which reads the key again         `_RECENT_S`
POLLING        gets it as it is: the poll may be held for long   as long as the node has contact (W7)
POLLING_AHEAD  goes on: the page comes soon, and then the read   as long as the node has contact (W7)
READING        goes on until the read ends                       `_RECENT_S`
ENDED          returns at once; `error` says why                 nothing

The answers leave two results, which last through later phases. `_is_served` says whether the cluster answers at all,
and `Coverage` how much of the watched state the reader has. A failed read changes the first, but must not erase what
the last poll has said about unread shards.

Invariants:

- Every request starts and ends in IDLE, so the task waits for at most one, and applies its result before the next.
  Otherwise an older value could replace a newer one.
- Only the task and its done callback change the phase. `stop` may run in any thread or finalizer, where a change of
  phase could be overwritten by the task's next one. It therefore only sets `_is_stop_requested` and cancels the task.
- In a forked child the task does not run, and the phase stays as it was. `is_running` checks the process id.
- The coverage is not CAUGHT_UP while `_needs_scan` is set.
"""

import asyncio
import contextlib
import math
import os
from collections import deque
from enum import Enum, auto
from itertools import islice
from typing import Final, NamedTuple

from paxoskv.client.nodes.routing import CLOSED
from paxoskv.client.policy import HEAD_START_S, transfer_stalls_at
from paxoskv.client.store import Event, Owner, is_transient
from paxoskv.client.watches.backlog import BATCH_BYTES, Backlog, Values
from paxoskv.client.watches.polls import Polls, Topic
from paxoskv.client.watches.rereads import Rereads
from paxoskv.client.watches.subscription import Shared, SharedPoll, Subscription
from paxoskv.core.errors import ClientClosed, PaxosKVError, Unavailable
from paxoskv.core.scan import ALL_SLOTS, Item
from paxoskv.core.watch.messages import DOUBTED_MAX, WatchBatch
from paxoskv.wire.net.machine import current_machine

# An event that was read on demand may be delivered for this long. After that, its key is read again.
_FRESH_S: Final = 0.5
# The pause before the next poll, after the application has taken the last event. A batch is fresh only if a wait is
# pending when it arrives, so polling before a busy application asks again would mean reading its keys twice.
_LINGER_S: Final = 0.05
# While events wait, a read at this interval shows whether the cluster still answers.
_CHECK_S: Final = 1.0
# How long an answer counts, unless a poll extends it while the link has contact.
_RECENT_S: Final = 2.5
_REREADS_MIN: Final = 4
_REREADS_MAX: Final = DOUBTED_MAX
# How long a scan waits for the application in all, before it runs ahead. If keys are added faster than the application
# takes events, a scan at its pace would never end, and changes to earlier keys would never arrive (W8).
_PACED_S: Final = 3.0


class ReaderPhase(Enum):
    """What a watch's task is waiting for."""

    IDLE = auto()
    """No request is in flight. The task is between two, or sleeps until the application needs it."""
    POLLING = auto()
    """A poll, whose batch the application needs next. The node may hold it until something changes."""
    POLLING_AHEAD = auto()
    """A poll for the next page of an overdue scan, although events wait. Only the names of new keys are kept (W8)."""
    READING = auto()
    """Reads of single keys: those of the next events, postponed ones or missed ones."""
    ENDED = auto()
    """The task is done."""


TRANSITIONS: Final = {
    (ReaderPhase.IDLE, ReaderPhase.POLLING),  # Nothing is left to deliver, or a wait needs the whole first state.
    (ReaderPhase.IDLE, ReaderPhase.POLLING_AHEAD),  # A scan has waited `_PACED_S` for the application.
    (ReaderPhase.IDLE, ReaderPhase.READING),  # Events, postponed keys or missed keys are left.
    (ReaderPhase.POLLING, ReaderPhase.IDLE),  # These three: the request is answered, fails or is set aside.
    (ReaderPhase.POLLING_AHEAD, ReaderPhase.IDLE),
    (ReaderPhase.READING, ReaderPhase.IDLE),
    (ReaderPhase.IDLE, ReaderPhase.ENDED),  # `stop`, the client's close, or a lasting error has ended the task.
}


class Coverage(Enum):
    """How much of the watched state has been read. Any value may follow any other."""

    BEHIND = auto()
    """There may be changes that have not been read."""
    PARTIAL = auto()
    """The latest poll could read some shards, but not all (W6). Only a prefix can span shards."""
    CAUGHT_UP = auto()
    """At `_batch_at`, nothing was left to read."""


class _Unapplied(NamedTuple):
    """A poll whose batch has not been applied."""

    poll: SharedPoll
    overtaken: set[bytes]
    """The keys that have been read since it was sent."""
    has_joined_late: bool
    """The watch was in another subscription when it was sent, and so may know a later state of any key."""


class WatchReader:
    """Starts at once. It holds no reference to its `Watch`, so that a dropped watch is finalized."""

    def __init__(self, owner: Owner, shared: Shared, topic: Topic) -> None:
        self.phase = ReaderPhase.IDLE
        self.backlog = Backlog(*topic)
        self.error: BaseException | None = None
        """What has ended the watch, or else what keeps it from reading all its keys."""
        self._owner, self._shared, self._topic = owner, shared, topic
        self._rereads = Rereads(owner, shared.reads)
        self._loop, self._process, self._machine = owner._start(), os.getpid(), current_machine()
        self._is_stop_requested = False
        self._failure: BaseException | None = None
        """A bug in the subscription's task."""
        self._inbox: deque[_Unapplied] = deque()
        """Oldest first. All but the last have their outcome."""
        self._oldest: SharedPoll | None = None
        """The first poll in the inbox, for other threads."""
        self._news: asyncio.Future[None] | None = None
        """Resolved when the poll ends, or the standby reports missed keys."""

        # What the answers have shown.
        self._needs_scan = False
        """Whether the polls may never bring some change, such as that of a postponed key that was given up."""
        self._is_served = False
        """Whether the latest request succeeded."""
        self._served_at = -math.inf
        self._coverage = Coverage.BEHIND
        self._batch_at = -math.inf

        # The application's pace.
        self._paced_until = -math.inf
        """When the scan in progress becomes overdue. The time that its polls take is not counted."""
        self._reread_at = self._postponed_read_at = -math.inf
        self._waiters: dict[asyncio.Future[None], bool] = {}
        """The application's waits, and whether each is for the whole first state."""
        self._was_impatient = False
        """Whether a wait was cancelled while its event was being read again."""
        self._woken_at = math.inf
        self._lag_s = 0.0
        """How long the event loop took to resume the last wait. Events stay fresh for that much longer: on a saturated
        loop, those that are read again would come just as late, and the reads would keep it saturated."""
        self._taken = 0
        """Events taken since their keys were last read again on demand."""
        self._alarm: asyncio.Future[None] | None = None
        self._subscription = Subscription(owner, shared, topic, self)
        self.task = owner._background.start(self._run())  # Last, because an eager task runs at once.
        self.task.add_done_callback(self._on_done)

    @property
    def _polls(self) -> Polls:
        return self._subscription.polls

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
        if not self.is_connected or self._coverage is not Coverage.CAUGHT_UP:
            return False
        return self._still_holds(self._batch_at) and self._is_drained

    @property
    def _is_stopped(self) -> bool:
        return self._is_stop_requested or self.phase is ReaderPhase.ENDED

    @property
    def _is_drained(self) -> bool:
        return not self.backlog and not self.backlog.has_postponed

    def _still_holds(self, answered_at: float) -> bool:
        """Whether an answer is recent, or its node would have reported a change since (W7)."""
        link = self._polls.link
        poll, is_awaited = self._oldest, self.phase in (ReaderPhase.POLLING, ReaderPhase.POLLING_AHEAD)
        is_polling = is_awaited or (poll is not None and poll.outcome is None)
        is_followed = is_polling and link is not None and link.health.has_contact
        return is_followed or self._machine.monotonic() < answered_at + _RECENT_S

    def stop(self) -> None:
        """End the task and all waits, without blocking."""
        if not self.is_running:
            return
        self._is_stop_requested = True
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
        self._waiters[waiter], self._woken_at = for_first_state, math.inf
        timer = None if seconds == math.inf else self._loop.call_later(seconds, _resolve, waiter)
        _resolve(self._alarm)
        try:
            await waiter
            self._lag_s = max(self._machine.monotonic() - self._woken_at, 0.0)
        except asyncio.CancelledError:
            # Let the next wait take the event as it is. If each wait were cancelled before the event had been read
            # again, and the next came when it was no longer fresh, the application would never get one.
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

    def take_if_fresh(self) -> Event | None:
        """Like `take`, if that needs no wait. Most events of a large first state come this way."""
        if self._is_stopped or not self._is_fresh or not self.is_in_own_loop():
            return None
        return self.take()

    def take_first_state(self) -> list[Event]:
        """Remove and return the remaining events of the first state."""
        events = self.backlog.take_first_state()
        if events and not self.backlog:
            _resolve(self._alarm)
        return events

    @property
    def _is_fresh(self) -> bool:
        return self.backlog.is_fresh(self._machine.monotonic() - self._lag_s)

    def _is_ready(self, for_first_state: bool) -> bool:
        backlog = self.backlog
        if self._is_stopped:
            return True
        if for_first_state:
            return backlog.has_first_state
        if not backlog:
            return False
        may_take_long = self.phase is ReaderPhase.POLLING
        return self._is_fresh or may_take_long or self._was_impatient

    def _wake_waiters(self) -> None:
        for waiter, for_first_state in self._waiters.items():
            if not waiter.done() and self._is_ready(for_first_state):
                self._woken_at = self._machine.monotonic()
                waiter.set_result(None)

    # The subscription's side. See `Member`.

    @property
    def is_in_step(self) -> bool:
        """Whether the watch is current, and holds exactly what its polls have brought so far."""
        return all([each.poll.outcome is None and not each.overtaken for each in self._inbox]) and self.is_current

    def expect(self, poll: SharedPoll, has_joined_late: bool = False) -> None:
        """Put a poll into the inbox. If an older one is still there, another watch has moved on without this one."""
        self._inbox.append(_Unapplied(poll, set(), has_joined_late))
        if self._oldest is None:
            self._look_at_inbox()
        else:
            _resolve(self._alarm)

    def announce(self) -> None:
        """Wake the task if it waits for a poll."""
        _resolve(self._news)

    def ask_for_scan(self) -> None:
        """Start over, because the polls may never bring some change."""
        self._needs_scan = True
        self._fall_behind()
        self.announce()

    def fail(self, error: BaseException) -> None:
        """End the watch with this error."""
        self._failure = error
        self.task.cancel()

    # The task.

    def _enter(self, phase: ReaderPhase) -> None:
        assert (self.phase, phase) in TRANSITIONS, (self.phase, phase)
        self.phase = phase

    def _fall_behind(self) -> None:
        if self._coverage is Coverage.CAUGHT_UP:
            self._coverage = Coverage.BEHIND

    def _on_done(self, task: asyncio.Task[None]) -> None:
        error = (self._failure or ClientClosed(CLOSED)) if task.cancelled() else task.exception()
        self.error = None if self._is_stop_requested else error
        self.phase = ReaderPhase.IDLE  # A KeyboardInterrupt can end the task before its request has restored this.
        self._enter(ReaderPhase.ENDED)
        self._subscription.leave(self)
        self._rereads.close()
        self._wake_waiters()

    @property
    def _is_asked(self) -> bool:
        return any(not waiter.done() for waiter in self._waiters)

    @property
    def _wants_first_state(self) -> bool:
        return not self.backlog.has_first_state and any(self._waiters.values())

    @property
    def _is_scan_overdue(self) -> bool:
        return self._polls.is_scanning and self._machine.monotonic() > self._paced_until

    @property
    def _is_left_behind(self) -> bool:
        return len(self._inbox) > 1

    @property
    def _is_starving(self) -> bool:
        """Whether postponed keys wait for a slow application. They are read only once no event is left (W8).

        A watch that keeps up with them goes on taking values from its polls, or it would never stop reading keys.
        """
        return self.backlog.has_postponed and self._machine.monotonic() > self._postponed_read_at + _FRESH_S

    async def _run(self) -> None:
        while True:
            may_rest = await self._step()
            self._wake_waiters()
            if self._is_left_behind:
                continue
            if may_rest and self.backlog and not self._is_asked and not self._is_scan_overdue:
                await self._sleep(_CHECK_S)
            if self._taken and self._is_drained and not self._is_asked and not self._is_left_behind:
                await self._sleep(_LINGER_S)
                self._taken = 0

    async def _step(self) -> bool:
        """Make the most urgent request. Returns False if it has left open whether the cluster answers."""
        backlog, wants_all = self.backlog, self._wants_first_state
        is_applications_turn = self._is_asked and self._machine.monotonic() > self._reread_at + _FRESH_S
        if self._is_left_behind:
            self._apply(Values.REPLACING if backlog.is_full or self._is_starving else Values.KEPT, has_waited=True)
        elif self._is_scan_overdue and not (wants_all or self._is_drained or is_applications_turn):
            await self._poll(is_ahead=True)
        elif backlog and not wants_all:
            return await self._reread()
        elif backlog.has_postponed:
            await self._read_postponed()
        elif self._missed_due_in_s() <= 0:
            await self._read_missed()
        else:
            await self._poll(is_ahead=False)
        return True

    async def _sleep(self, seconds: float) -> None:
        """Sleep until the application asks for an event or takes the last one."""
        self._alarm = self._loop.create_future()
        timer = self._loop.call_later(seconds, _resolve, self._alarm)
        try:
            await self._alarm
        finally:
            timer.cancel()

    def _missed_due_in_s(self) -> float:
        """Return how long the polls have left to deliver the missed keys, before the reader reads them itself."""
        poll, link = self._oldest, self._polls.link
        if not self.backlog.has_missed or poll is None or poll.outcome is not None:
            return math.inf  # Polls come first, or a steady flow of missed keys would starve them.
        if self._polls.is_scanning and self.backlog.has_first_state:
            return 0.0  # However fast its pages come, the scan may be far from these keys.
        due_in_s = poll.sent_at + HEAD_START_S - self._machine.monotonic()
        if link is not None and link.connection is not None:
            due_in_s = max(due_in_s, transfer_stalls_at(link.connection) - self._loop.time())
        return due_in_s

    def _follows_gap(self, sent_at: float) -> bool:
        """Whether the latest answer was no longer recent at this time. A poll must not bring it back to life (W7)."""
        return sent_at >= self._batch_at + _RECENT_S

    def _look_at_inbox(self) -> None:
        if self._inbox and self._follows_gap(self._inbox[0].poll.sent_at):
            self._fall_behind()
        self._oldest = self._inbox[0].poll if self._inbox else None

    @property
    def _must_start_over(self) -> bool:
        """Whether the watch needs a scan, or an answer that the others in its subscription will not ask for."""
        if self._polls.is_scanning:
            return False  # The next page comes soon, and a scan always runs to its end (W5).
        if self._needs_scan:
            return True
        poll = self._oldest
        if poll is None or poll.outcome is not None or not self._subscription.has_been_shared:
            return False
        return poll.waits and self._follows_gap(poll.sent_at)

    def _move_to(self, subscription: Subscription) -> None:
        subscription.members[self] = None
        self._subscription.leave(self)
        self._subscription, self._oldest = subscription, None
        self._inbox.clear()
        if subscription.in_flight is not None:
            self.expect(subscription.in_flight, has_joined_late=True)

    def _choose_subscription(self) -> None:
        if self._must_start_over:
            self._needs_scan = False
            self._fall_behind()
            self._move_to(Subscription(self._owner, self._shared, self._topic, self))
        elif (found := self._subscription.find_another(self)) is not None:
            # That subscription's node sends what its members lack. Whatever else this watch lacks, it reads itself.
            self.backlog.postpone_differences(found[1].backlog)
            found[0].has_been_shared = True
            self._move_to(found[0])

    async def _wait_for_poll(self, poll: SharedPoll, is_ahead: bool) -> None:
        """Wait until the poll has ended, or missed keys are due. With `is_ahead`, there is no room for those."""
        while poll.outcome is None and not (self._needs_scan and not self._polls.is_scanning):
            if (seconds := math.inf if is_ahead else self._missed_due_in_s()) <= 0:
                return
            news = self._news = self._loop.create_future()
            await (news if seconds == math.inf else asyncio.wait([news], timeout=seconds))

    async def _poll(self, is_ahead: bool) -> None:
        self._choose_subscription()
        if not self._inbox:
            self._subscription.send(waits=not self._follows_gap(self._machine.monotonic()))
        if not is_ahead:
            if self.backlog.has_postponed:
                return
            self._taken = 0
        poll = self._inbox[0].poll
        has_waited = poll.outcome is not None
        self._enter(ReaderPhase.POLLING_AHEAD if is_ahead else ReaderPhase.POLLING)
        try:
            await self._wait_for_poll(poll, is_ahead)
        finally:
            self._enter(ReaderPhase.IDLE)
        if poll.outcome is not None:
            self._apply(Values.REPLACING if is_ahead else Values.KEPT, has_waited)

    def _apply(self, values: Values, has_waited: bool) -> None:
        """Apply the outcome of the oldest poll."""
        self._apply_outcome(self._inbox.popleft(), values, has_waited)
        self._look_at_inbox()

    def _apply_outcome(self, unapplied: _Unapplied, values: Values, has_waited: bool) -> None:
        poll, overtaken, has_joined_late = unapplied
        batch = poll.outcome
        assert batch is not None
        if isinstance(batch, PaxosKVError):
            if not is_transient(batch):
                raise batch.with_traceback(None)
            # A watch that lacks a shard tries other nodes (W6). One failure there does not disconnect it, because the
            # node that it has left can still serve the other shards.
            self._is_served &= self._coverage is Coverage.PARTIAL
            self._coverage, self.error = Coverage.BEHIND, batch
            return
        now = self._machine.monotonic()
        self._paced_until = now + _PACED_S if batch.begins_scan else self._paced_until + now - poll.sent_at
        if self._is_asked and not has_waited:
            fresh_until = now + _FRESH_S
        else:
            # Shared polls do not wait until this application asks, so a busy one would read most keys again.
            fresh_until = poll.answered_at + _FRESH_S if len(self._subscription.members) > 1 else -math.inf
        self.backlog.add(
            batch, fresh_until, overtaken, Values.MISSING if poll.lacks_values else values, has_joined_late
        )
        self._served_at = self._batch_at = poll.answered_at
        self._is_served = int.from_bytes(batch.unread, "little") != ALL_SLOTS
        if batch.is_current and not self._needs_scan:  # A node never calls a batch with unread slots current.
            self._coverage = Coverage.CAUGHT_UP
        else:
            self._coverage = Coverage.PARTIAL if self._is_served and batch.unread else Coverage.BEHIND
        self.error = Unavailable("a shard has no quorum, so its keys are not watched") if batch.unread else None

    async def _reread(self) -> bool:
        """Read the keys of the next events again. If that fails, the events are delivered as they are."""
        sent_at, is_asked, count = self._machine.monotonic(), self._is_asked, 1
        if is_asked:
            count, self._taken = min(max(_REREADS_MIN, 2 * self._taken), _REREADS_MAX), 0
        keys = self.backlog.oldest_keys(count)
        items = await self._read(list(self._rereads.readable(keys)) or self._key_to_check())
        self.backlog.add(WatchBatch(items), -math.inf)
        if is_asked:
            self.backlog.keep_fresh(keys, self._machine.monotonic() + _FRESH_S)
        if items and not self._topic.is_prefix and not self._needs_scan:
            self._coverage, self._batch_at = Coverage.CAUGHT_UP, sent_at
        return self._record_reads(bool(items), sent_at)

    async def _read_postponed(self) -> None:
        sent_at, keys = self._machine.monotonic(), self.backlog.next_postponed(_REREADS_MAX, BATCH_BYTES)
        items = await self._read(keys)
        self.backlog.add_postponed(keys, items, self._machine.monotonic() + _FRESH_S if self._is_asked else -math.inf)
        self._postponed_read_at = self._machine.monotonic()
        if len(items) < len(keys):
            self.ask_for_scan()
        self._record_reads(bool(items), sent_at)

    async def _read_missed(self) -> None:
        """Read missed keys. A failure changes nothing, since the polls still owe these changes."""
        sent_at = self._machine.monotonic()
        if items := await self._read(self.backlog.take_missed(_REREADS_MAX, BATCH_BYTES)):
            self.backlog.add(WatchBatch(items), self._machine.monotonic() + _FRESH_S if self._is_asked else -math.inf)
            self._is_served, self._served_at = True, sent_at

    async def _read(self, keys: list[bytes]) -> list[Item]:
        self._enter(ReaderPhase.READING)
        self.backlog.being_read = set(keys)
        try:
            items = await self._rereads.read(keys)
        finally:
            self.backlog.being_read = ()
            self._enter(ReaderPhase.IDLE)
        for unapplied in self._inbox:
            # A failed read has shown nothing, so the poll's batch still counts for its key.
            unapplied.overtaken.update([item.key for item in items])
        if self._topic.skips_renewals and (doubted := self.backlog.new_values(items)):
            self._subscription.doubt(doubted)
        return items

    def _key_to_check(self) -> list[bytes]:
        """Return a watched key whose shard may answer, if there is one."""
        return list(islice(self._rereads.readable(islice(self.backlog.known_keys(), _REREADS_MAX)), 1))

    def _record_reads(self, has_answer: bool, sent_at: float) -> bool:
        """Update the status. Returns False if none of the reads has succeeded, but another shard may answer."""
        self._reread_at = self._machine.monotonic()
        if (error := self._rereads.error) is not None:
            self.error, self._batch_at = error, -math.inf
            self._fall_behind()
        elif self._coverage is not Coverage.PARTIAL:
            self.error = None
        if not has_answer and self._key_to_check():
            return False
        self._is_served, self._served_at = has_answer, sent_at
        return True


def _resolve(future: asyncio.Future[None] | None) -> None:
    if future is not None and not future.done():
        future.set_result(None)
