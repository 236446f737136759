"""One sequence of polls, and its standby, for all of a client's watches of the same key or prefix (W14).

A node's work for a change then grows with its clients, and not with their watches. Each watch starts in a subscription
of its own, so that its first state is read after it has started, and delays no other watch. Once it is current, it
moves to a subscription in which another watch is current too.

Any member that has run out of events sends the next poll, and every member gets its batch. Each applies the batches at
its own pace, to its own backlog, so a slow one holds up no other.
"""

import asyncio
import math
from dataclasses import dataclass, field
from typing import Final, Protocol

from paxoskv.client.store import Owner
from paxoskv.client.watches.backlog import Backlog
from paxoskv.client.watches.polls import Polls, Topic
from paxoskv.client.watches.rereads import UnsentReads
from paxoskv.client.watches.standby import Standby
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.watch.messages import WatchBatch
from paxoskv.wire.net.machine import current_machine

# Keys that differ from a page without values are read one by one. If more than this many, and more than this share of
# the page differ, a scan with values is cheaper, since the node shares its pages among all clients.
_DIFFERING_MAX: Final = 16
_DIFFERING_SHARE_MAX: Final = 1 / 8
# Until it has received more than this in values, a subscription has too little to save by scans without them.
_SMALL_BYTES: Final = 4096


@dataclass(eq=False, slots=True)
class SharedPoll:
    """A poll, and later its outcome."""

    sent_at: float
    waits: bool
    """Whether the node may hold it until something changes."""
    outcome: WatchBatch | PaxosKVError | None = None
    lacks_values: bool = False
    """The batch is a page of keys and versions."""
    answered_at: float = -math.inf
    """The time from which the batch's age counts."""


class Member(Protocol):
    """A watch's reader."""

    backlog: Backlog

    @property
    def is_in_step(self) -> bool:
        """Whether the watch is current, and holds exactly what its polls have brought so far."""

    def expect(self, poll: SharedPoll) -> None:
        """Take note of a poll that has just been sent."""

    def announce(self) -> None:
        """Look for an outcome, or for missed keys."""

    def ask_for_scan(self) -> None:
        """Start over, because the polls may never bring some change."""

    def fail(self, error: BaseException) -> None:
        """End the watch because of a bug."""


@dataclass(eq=False, slots=True)
class Shared:
    """What the watches of one client have in common."""

    subscriptions: dict[Topic, Subscription] = field(default_factory=dict)
    """For each topic, the subscription that its watches move to."""
    reads: UnsentReads = field(default_factory=dict)


class Subscription:
    """Ends when its last member leaves."""

    def __init__(self, owner: Owner, shared: Shared, topic: Topic, member: Member) -> None:
        self.members = {member: None}
        self.polls = Polls(owner._router, topic)
        self.in_flight: SharedPoll | None = None
        self.has_been_shared = False
        """Whether a member has ever joined. The poll in flight may then be that of a member that has left."""
        self._topic, self._shared, self._background = topic, shared, owner._background
        self._machine = current_machine()
        self._task: asyncio.Task[None] | None = None
        self._wants_values = True
        """Whether the scan in progress, or the next one, needs values."""
        self._value_bytes = 0
        self._standby = Standby(owner, self.polls, self.members)

    def find_another(self, member: Member) -> tuple[Subscription, Member] | None:
        """Return the subscription that a member should move to now, if any, and a member that is in step there."""
        other = self._shared.subscriptions.get(self._topic)
        if other is self or not member.is_in_step:
            return None
        if other is not None and (peer := next((each for each in other.members if each.is_in_step), None)):
            return other, peer
        self._shared.subscriptions[self._topic] = self  # The others come here once they are current.
        return None

    def leave(self, member: Member) -> None:
        """Remove a member. After the last one, make the nodes forget the watch."""
        del self.members[member]
        if self.members:
            return
        if self._shared.subscriptions.get(self._topic) is self:
            del self._shared.subscriptions[self._topic]
        self._standby.close()
        if self._task is not None and self._task.cancel():
            # A poll may open the watch on its node until its task has ended.
            self._task.add_done_callback(lambda _: self.polls.close())
        else:
            self.polls.close()

    def send(self, waits: bool) -> None:
        """Send the next poll. Without `waits`, the node answers at once."""
        assert self.in_flight is None
        poll = self.in_flight = SharedPoll(self._machine.monotonic(), waits)
        self._task = self._background.start(self._run(poll))
        for member in self.members:
            member.expect(poll)

    def doubt(self, keys: list[bytes]) -> None:
        """Tell the node that a member has read new values of these keys itself (W13)."""

        async def tell() -> None:
            try:
                await self.polls.doubt(keys)
            except PaxosKVError:
                for member in self.members:
                    member.ask_for_scan()

        self._background.start(tell())

    async def _run(self, poll: SharedPoll) -> None:
        try:
            poll.outcome = await self._next_batch(poll.waits)
        except PaxosKVError as error:
            poll.outcome = error
        except Exception as error:
            for member in self.members:
                member.fail(error)
            return
        # Without contact, the reply may have waited in a socket during a pause or an outage. Dating it now would make
        # an old state count as current, so it gets the time of its request (W7).
        link = self.polls.link
        poll.answered_at = self._machine.monotonic() if link is not None and link.health.has_contact else poll.sent_at
        poll.lacks_values, self.in_flight = self.polls.lacks_values, None
        for member in self.members:
            member.announce()

    async def _next_batch(self, waits: bool) -> WatchBatch:
        polls = self.polls
        is_small = self._value_bytes <= _SMALL_BYTES
        polls.has_state = not (self._wants_values or is_small) and next(iter(self.members)).backlog.has_first_state
        batch = await polls.next_batch(waits)
        if is_small:
            self._value_bytes += sum([len(value or b"") for _, value, _, _ in batch.items])
        elif polls.lacks_values:
            differing = next(iter(self.members)).backlog.count_differing(batch)
            if differing > max(_DIFFERING_MAX, _DIFFERING_SHARE_MAX * len(batch.items)):
                self._wants_values = True
                polls.begin_scan_again()
                return await self._next_batch(waits)
        self._wants_values &= not batch.ends_scan
        if batch.is_current:
            self._standby.step_aside()
        return batch
