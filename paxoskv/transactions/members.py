"""A transaction that needs locks, and the group in which it takes them."""

from collections.abc import Hashable

from paxoskv.transactions.scheduler import Task
from paxoskv.transactions.transaction import Grouping, Transaction


class Member:
    """A transaction, from its admission until its answer."""

    __slots__ = (
        "attempts",
        "awaited_key",
        "ignores_other_shards",
        "is_answered",
        "is_contended",
        "may_share",
        "number",
        "overtaken",
        "shards",
        "timer",
        "transaction",
    )

    def __init__(self, transaction: Transaction, number: int = 0) -> None:
        self.transaction = transaction
        self.number = number
        """Orders the members by their first arrival in the queue."""
        self.is_answered = False
        self.attempts = 0
        """How many groups have failed to commit it, for any reason but a key that was in use."""
        self.is_contended = False
        """Whether it has found a key in use. Its group then waits for locks, so it must not delay unrelated ones."""
        self.may_share = transaction.grouping is not Grouping.NEVER
        self.shards: Hashable = None
        """Equal for transactions that need the same shards."""
        self.ignores_other_shards = False
        """Set once it has waited for a group that was stuck. Many more may be queued for that group's failed shard."""
        self.overtaken = 0
        self.awaited_key = b""
        self.timer: Task | None = None
        """While it waits in the queue, the task that answers it at its deadline."""


class Group:
    """Transactions that start together, in order of evaluation."""

    __slots__ = (
        "first_number",
        "formed_at",
        "keys",
        "kind",
        "members",
        "reserved_keys",
        "shards",
        "size",
        "task",
        "waits",
    )

    def __init__(self, kind: Grouping, first: Member, now: float) -> None:
        self.formed_at = now
        self.kind = kind
        """That of all members, or NEVER if no other may join."""
        self.shards = first.shards
        self.waits = first.is_contended
        """Whether it waits for keys that are locked. Otherwise it goes on without the members that need them."""
        self.first_number = first.number
        self.members: list[Member] = []
        self.keys: dict[bytes, None] = {}
        self.reserved_keys: list[bytes] = []
        """Keys that it does not use, but keeps free for the transactions that wait for it."""
        self.size = 0
        self.task: Task | None = None
        """Set once it has started."""
