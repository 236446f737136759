"""Decides when a node's transactions start, and which of them commit together (X23).

A transaction waits here while a running group uses one of its keys. When that group ends, the transactions that have
waited for it and share keys form the next one. Transactions that arrive together on free keys form a group too. A
transaction that cannot share a commit is a group of one.

The queue affects only speed. Groups that it starts on the same key still take turns, through `claims`.
"""

import heapq
from collections.abc import Callable, Hashable
from itertools import count
from operator import attrgetter
from typing import Final

from paxoskv.core.cluster.placement import Placement
from paxoskv.core.results import Result
from paxoskv.core.retry import ID_BYTES
from paxoskv.transactions.probes import stall_s
from paxoskv.transactions.results import KEY_BUSY
from paxoskv.transactions.scheduler import NEVER, Routine, Scheduler, Task
from paxoskv.transactions.transaction import Grouping, Transaction

MEMBERS_MAX: Final = 128
REQUEST_BYTES_MAX: Final = 64 * 1024
"""Limit on the requests of one group together. Larger transactions gain little from sharing their rounds."""
_GROUP_ATTEMPTS_MAX: Final = 3
# After so many later transactions have taken one of its keys, a transaction starts although its keys are in use.
_OVERTAKEN_MAX: Final = 8
_STALL_CHECK_S: Final = 0.05


class Member:
    """A transaction, from its admission until its answer."""

    __slots__ = (
        "attempts",
        "awaited_key",
        "is_answered",
        "is_contended",
        "may_share",
        "number",
        "overtaken",
        "timer",
        "transaction",
    )

    def __init__(self, transaction: Transaction) -> None:
        retry = transaction.operation.retry
        self.transaction = transaction
        self.number = 0
        """Orders the members by their first arrival in the queue."""
        self.is_answered = False
        self.attempts = 0
        """How many groups have failed to commit it, for any reason but a key that was in use."""
        self.is_contended = False
        """Whether it has found a key in use. Its group then waits for locks, so it must not delay unrelated ones."""
        self.may_share = transaction.grouping is not Grouping.NEVER and not (retry and retry[ID_BYTES])
        """A resend commits alone, so that at most one copy of a transaction is ever in a group (X24)."""
        self.overtaken = 0
        self.awaited_key = b""
        self.timer: Task | None = None
        """While it waits in the queue, the task that answers it at its deadline."""


class Group:
    """Transactions that start together, in order of evaluation."""

    __slots__ = ("first_number", "keys", "kind", "members", "size", "task", "waits")

    def __init__(self, kind: Hashable, first: Member) -> None:
        self.kind = kind
        """Equal for all members, or None if no other may join."""
        self.waits = first.is_contended
        """Whether it waits for keys that are locked. Otherwise it goes on without the members that need them."""
        self.first_number = first.number
        self.members: list[Member] = []
        self.keys: set[bytes] = set()
        self.size = 0
        self.task: Task | None = None
        """Set once it has started."""


class Queue:
    """The transactions of one node that need locks."""

    def __init__(
        self,
        scheduler: Scheduler,
        keys_max: int,
        run: Callable[[Group], Routine[None]],
        answer: Callable[[Member, Result], None],
    ) -> None:
        """`run` commits a group, and must call `release`. A group of several has at most `keys_max` keys."""
        self.allows_groups = False
        self.placement: Placement | None = None
        """None means that all keys have the same replicas."""
        self._scheduler = scheduler
        self._keys_max = keys_max
        self._run = run
        self._answer = answer
        self._numbers = count(1)
        self._users: dict[bytes, Group] = {}
        """The latest group on each key."""
        self._lines: dict[bytes, list[tuple[int, Member]]] = {}
        """For each key in use, a heap of the members that wait for it. Some may have timed out."""
        self._by_anchor: dict[bytes, dict[Member, None]] = {}
        """All waiting members."""
        self._arrived: list[Member] = []
        self._freed: dict[bytes, None] = {}
        """Keys that have a line, and no group."""
        self._dispatcher: Task | None = None
        self._forming: dict[Group, None] = {}
        self._open: dict[Hashable, Group] = {}
        """By kind: the forming group that takes members whose keys are all free."""

    def add(self, member: Member) -> None:
        """Queue a transaction. One that returns from a group keeps its seniority."""
        member.number = member.number or next(self._numbers)
        self._arrived.append(member)
        self._wake()

    def release(self, group: Group) -> None:
        """Let other transactions start on a group's keys. This may be repeated."""
        for key in sorted(group.keys):
            if self._users.get(key) is group:
                del self._users[key]
                if key in self._lines:
                    self._freed[key] = None
        if self._freed:
            self._wake()

    def is_in_use(self, keys: tuple[bytes, ...]) -> bool:
        """Whether a group uses any of the keys."""
        return not self._users.keys().isdisjoint(keys)

    def task_ahead_of(self, anchor: bytes) -> Task | None:
        """Return the task that runs, or that holds up, the transactions with this smallest key."""
        if anchor not in self._users and anchor in self._by_anchor:
            anchor = next(iter(self._by_anchor[anchor])).awaited_key
        return self._users[anchor].task if anchor in self._users else None

    # The dispatcher.

    def _wake(self) -> None:
        if self._dispatcher is None:
            self._dispatcher = self._scheduler.spawn(self._dispatch())
        else:
            self._scheduler.wake(self._dispatcher)

    def _dispatch(self) -> Routine[None]:
        scheduler = self._scheduler
        check_at = scheduler.now + _STALL_CHECK_S
        while True:
            if scheduler.now >= check_at:
                check_at = scheduler.now + _STALL_CHECK_S
                self._release_stalled()
            while self._arrived or self._freed:
                self._form_groups()
            for group in self._forming:
                group.task = scheduler.spawn(self._run(group))
            self._forming, self._open = {}, {}
            if not self._by_anchor:
                break
            yield check_at
        self._lines.clear()
        self._dispatcher = None

    def _release_stalled(self) -> None:
        """A group may hang on a shard that those behind it do not need."""
        since = self._scheduler.now - stall_s(self._scheduler)
        for key in self._lines:
            group = self._users.get(key)
            if group is not None and (NEVER if group.task is None else group.task.stalled_since) < since:
                self.release(group)

    def _form_groups(self) -> None:
        """Place the new members, and the oldest of those whose key has been freed."""
        members, freed = self._arrived, list(self._freed)
        self._arrived, self._freed = [], {}
        for key in freed:
            line = self._lines.get(key, [])
            members += [heapq.heappop(line)[1] for _ in range(min(len(line), MEMBERS_MAX))]
            if not line:
                self._lines.pop(key, None)
        members.sort(key=attrgetter("number"))
        for member in members:
            if not member.is_answered:
                self._place(member)
        self._freed = {key: None for key in freed if key in self._lines and key not in self._users}

    def _place(self, member: Member) -> None:
        users, keys, kind = self._users, member.transaction.keys, self._kind_of(member)
        met = {users[key]: key for key in keys if key in users}
        if not met and not member.is_contended and kind in self._open:
            if self._can_unite([self._open[kind]], member, kind):
                self._unite([self._open[kind]], member)
                return
        elif met and self._can_unite(list(met), member, kind):
            self._unite(list(met), member)
            return
        elif met and member.overtaken < _OVERTAKEN_MAX:
            ahead = max(met, key=lambda group: (group.task is not None, group.first_number))
            member.overtaken += any([group.first_number > member.number for group in met])
            self._wait(member, met[ahead])
            return
        group = Group(kind, member)
        self._forming[group] = None
        if kind is not None and not group.waits:
            self._open[kind] = group
        self._unite([group], member)

    def _kind_of(self, member: Member) -> Hashable:
        """Members must need the same shards, so that a failed shard delays only the transactions that use it."""
        if not (self.allows_groups and member.may_share and member.attempts < _GROUP_ATTEMPTS_MAX):
            return None
        transaction, placement = member.transaction, self.placement
        if placement is None or len(placement.groups) == 1:
            return transaction.grouping
        shards = [placement.replicas(key) for key in transaction.keys]
        return transaction.grouping, shards[0], frozenset(shards)

    def _can_unite(self, groups: list[Group], member: Member, kind: Hashable) -> bool:
        transaction, waits = member.transaction, groups[0].waits or member.is_contended
        members, size, keys = 1, transaction.size, 0
        for group in groups:
            if kind is None or group.task is not None or group.kind != kind or group.waits != waits:
                return False
            members, size, keys = members + len(group.members), size + group.size, keys + len(group.keys)
        keys += sum([key not in self._users for key in transaction.keys])
        return members <= MEMBERS_MAX and size <= REQUEST_BYTES_MAX and keys <= self._keys_max

    def _unite(self, groups: list[Group], member: Member) -> None:
        """Move a member, and those of the other groups, into the first group."""
        group, joining = groups[0], [member]
        for other in groups[1:]:
            del self._forming[other]
            if self._open.get(other.kind) is other:
                del self._open[other.kind]
            joining = other.members + joining
            group.first_number = min(group.first_number, other.first_number)
        self._stop_waiting(member)
        group.members += joining
        for each in joining:
            group.size += each.transaction.size
            for key in each.transaction.keys:
                group.keys.add(key)
                self._users[key] = group

    # Waiting.

    def _wait(self, member: Member, key: bytes) -> None:
        member.is_contended, member.awaited_key = True, key
        heapq.heappush(self._lines.setdefault(key, []), (member.number, member))
        if member.timer is None:
            self._by_anchor.setdefault(member.transaction.keys[0], {})[member] = None
            member.timer = self._scheduler.spawn(self._time_out(member))

    def _time_out(self, member: Member) -> Routine[None]:
        task, deadline = self._scheduler.current, member.transaction.operation.deadline
        if not (yield from self._scheduler.wait(lambda: member.timer is not task, deadline)):
            self._stop_waiting(member)
            self._answer(member, KEY_BUSY)

    def _stop_waiting(self, member: Member) -> None:
        if member.timer is not None:
            self._scheduler.wake(member.timer)
            member.timer, anchor = None, member.transaction.keys[0]
            del self._by_anchor[anchor][member]
            if not self._by_anchor[anchor]:
                del self._by_anchor[anchor]
