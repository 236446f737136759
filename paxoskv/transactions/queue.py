"""Decides when a node's transactions start, and which of them commit together (X23).

A transaction waits here while a running group uses one of its keys. When that group ends, the transactions that have
waited for it and share keys form the next one. Transactions that arrive together on free keys form a group too. A
transaction that cannot share a commit is a group of one.

The members of a group need the same shards, so a failed shard delays other transactions by only a head start or two.
The queue affects only speed: groups that it starts on the same key still take turns, through `claims`.
"""

import heapq
from collections.abc import Callable, Hashable
from itertools import count
from typing import Final

from paxoskv.core.cluster.placement import Placement
from paxoskv.core.results import Result
from paxoskv.core.retry import ID_BYTES
from paxoskv.transactions.claims import Claims
from paxoskv.transactions.members import Group, Member
from paxoskv.transactions.results import KEY_BUSY
from paxoskv.transactions.scheduler import Routine, Scheduler, Task
from paxoskv.transactions.transaction import Grouping

MEMBERS_MAX: Final = 128
REQUEST_BYTES_MAX: Final = 64 * 1024
"""Limit on the requests of one group together. Larger transactions gain little from sharing their rounds."""
_GROUP_ATTEMPTS_MAX: Final = 3
# After so many later transactions have taken one of its keys, a transaction starts although its keys are in use.
_OVERTAKEN_MAX: Final = 8
# For its head start, a group keeps others from the keys that it has not claimed yet. That must cover the rounds of the
# few groups ahead of it.
_HEAD_START_ROUNDS: Final = 16
_HEAD_START_S: Final = 0.025
# It also ends once one result has taken this long, because operations that time out raise the average round.
_STALL_S: Final = 0.25
# Each further member adds another head start, up to this much.
_EXTRA_HEAD_START_S_MAX: Final = 1.0


class Queue:
    """The transactions of one node that need locks."""

    def __init__(
        self,
        scheduler: Scheduler,
        claims: Claims,
        keys_max: int,
        run: Callable[[Group, Callable[[], None]], Routine[None]],
        answer: Callable[[Member, Result], None],
    ) -> None:
        """`run` commits a group, and may call its second argument to let the next one start early."""
        self.allows_groups = False
        self.groups_resends = False
        """Whether resends may join groups. A node of release 0.3.0 would check them like first copies (X24)."""
        self.placement: Placement | None = None
        """None means that all keys have the same replicas."""
        self._scheduler = scheduler
        self._claims = claims
        self._keys_max = keys_max
        """Limit on the keys of a group of several."""
        self._answer = answer
        self._run = run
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
        self._open: dict[tuple[Grouping, Hashable], Group] = {}
        """By kind and shards: the forming group that takes members whose keys are all free."""

    def add(self, member: Member) -> None:
        """Queue a transaction. One that returns from a group keeps its seniority."""
        member.number = member.number or next(self._numbers)
        member.may_share &= self.allows_groups and member.attempts < _GROUP_ATTEMPTS_MAX
        if (retry := member.transaction.operation.retry) and retry[ID_BYTES]:
            member.may_share &= self.groups_resends
        if self.placement is not None and len(self.placement.groups) > 1:
            shards = [self.placement.replicas(key) for key in (*member.transaction.keys, *member.transaction.checks)]
            # The anchor's shard counts separately, because its failure also keeps the other keys locked (X7).
            member.shards = shards[0], frozenset(shards)
        self._arrived.append(member)
        self._wake()

    def _release(self, group: Group) -> None:
        """Let other transactions start on the keys of a group. This may be repeated."""
        self._free([*group.keys, *group.reserved_keys], group)

    def _free(self, keys: list[bytes], group: Group) -> None:
        for key in keys:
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
        check_at = scheduler.now + _HEAD_START_S
        while True:
            if scheduler.now >= check_at:
                check_at = scheduler.now + _HEAD_START_S
                self._release_unclaimed()
            while self._arrived or self._freed:
                self._form_groups()
            for group in self._forming:
                group.task = scheduler.spawn(self._run_group(group))
            self._forming, self._open = {}, {}
            if not self._by_anchor:
                break
            yield check_at
        self._lines.clear()
        self._dispatcher = None

    def _run_group(self, group: Group) -> Routine[None]:
        yield from self._run(group, lambda: self._release(group))
        self._release(group)

    def _release_unclaimed(self) -> None:
        """A group may wait for a lock that those behind it do not need."""
        for key, line in list(self._lines.items()):
            group = self._users.get(key)
            if group is None or group.task is None or group.task in self._claims.by_key.get(key, ()):
                continue
            if any(self._is_stuck(group, member) for _, member in line):
                del self._users[key]
                for _, member in self._lines.pop(key):
                    member.ignores_other_shards = True
                    if member.shards != group.shards:
                        member.overtaken = _OVERTAKEN_MAX  # Each further stuck group would displace it again.
                    self._arrived.append(member)
                self._free(group.reserved_keys, group)
                group.reserved_keys.clear()

    def _is_stuck(self, group: Group, waiter: Member) -> bool:
        """Whether a running group has used up its head start on a waiting member."""
        assert group.task is not None
        now = self._scheduler.now
        head_start_s, extra_s = max(_HEAD_START_S, _HEAD_START_ROUNDS * self._scheduler.latency_s), 0.0
        if waiter.awaited_key in group.keys:
            # Giving way splits the waiters into small groups, each of which needs its own turn among the nodes.
            extra_s = min((len(group.members) - 1) * head_start_s, _EXTRA_HEAD_START_S_MAX)
        # A stall may mean that a shard has failed, which must not hold up the waiters of other shards.
        stall_s = _STALL_S + extra_s if waiter.shards == group.shards else min(_STALL_S, head_start_s)
        return group.formed_at <= now - head_start_s - extra_s or group.task.stalled_since <= now - stall_s

    def _form_groups(self) -> None:
        """Place the new members, and the oldest of those whose key has been freed."""
        members, freed = self._arrived, list(self._freed)
        self._arrived, self._freed = [], {}
        for key in freed:
            line = self._lines.get(key, [])
            wanted = MEMBERS_MAX if line and line[0][1].may_share else 1
            members += [heapq.heappop(line)[1] for _ in range(min(len(line), wanted))]
            if not line:
                self._lines.pop(key, None)
        members.sort(key=lambda member: member.number)
        for member in members:
            if not member.is_answered:
                self._place(member)
        self._freed = {key: None for key in freed if key in self._lines and key not in self._users}

    def _place(self, member: Member) -> None:
        users, keys = self._users, member.transaction.keys
        kind = member.transaction.grouping if member.may_share else Grouping.NEVER
        met = {users[key]: key for key in keys if key in users}
        if member.ignores_other_shards:
            met = {group: key for group, key in met.items() if group.shards == member.shards}
        if member.overtaken >= _OVERTAKEN_MAX:
            met = {group: key for group, key in met.items() if group.task is None}
        if not met and not member.is_contended and (unrelated := self._open.get((kind, member.shards))):
            if self._can_unite([unrelated], member, kind):
                self._unite([unrelated], member)
                return
        elif met and self._can_unite(list(met), member, kind):
            self._unite(list(met), member)
            return
        elif met and member.overtaken < _OVERTAKEN_MAX:
            ahead = max(met, key=lambda group: (group.task is not None, group.first_number))
            member.overtaken += any([group.first_number > member.number for group in met])
            self._wait(member, met[ahead])
            self._reserve_free_keys(member, ahead)
            return
        group = Group(kind, member, self._scheduler.now)
        self._forming[group] = None
        if kind is not Grouping.NEVER and not group.waits:
            self._open[kind, group.shards] = group
        self._unite([group], member)

    def _reserve_free_keys(self, member: Member, ahead: Group) -> None:
        """Keep later transactions off a waiter's other keys until the group ahead of it ends, or is stuck.

        Otherwise small groups on different hot keys would keep overlapping in time, and never merge.
        """
        is_alike = member.may_share and (ahead.kind, ahead.shards) == (member.transaction.grouping, member.shards)
        is_next = ahead.task is not None and member.awaited_key in ahead.keys
        if is_alike and is_next and len(ahead.reserved_keys) < self._keys_max and not self._is_stuck(ahead, member):
            for key in member.transaction.keys:
                if key not in self._users:
                    self._users[key] = ahead
                    ahead.reserved_keys.append(key)

    def _can_unite(self, groups: list[Group], member: Member, kind: Grouping) -> bool:
        transaction, waits = member.transaction, groups[0].waits or member.is_contended
        members, size, keys = 1, transaction.size, 0
        for group in groups:
            is_alike = (group.kind, group.shards, group.waits) == (kind, member.shards, waits)
            if kind is Grouping.NEVER or group.task is not None or not is_alike:
                return False
            members, size, keys = members + len(group.members), size + group.size, keys + len(group.keys)
        keys += sum([self._users.get(key) not in groups for key in transaction.keys])
        return members <= MEMBERS_MAX and size <= REQUEST_BYTES_MAX and keys <= self._keys_max

    def _unite(self, groups: list[Group], member: Member) -> None:
        """Move a member, and those of the other groups, into the first group."""
        group, joining = groups[0], [member]
        for other in groups[1:]:
            del self._forming[other]
            if self._open.get((other.kind, other.shards)) is other:
                del self._open[other.kind, other.shards]
            joining = other.members + joining
            group.first_number = min(group.first_number, other.first_number)
        self._stop_waiting(member)
        group.members += joining
        for each in joining:
            group.size += each.transaction.size
            for key in each.transaction.keys:
                group.keys[key] = None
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
