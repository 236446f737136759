"""Simulated databases: one for each isolation level, and variants with a planted bug."""

from dataclasses import dataclass, field

from check.transactions.oracle import apply, written_keys


class Conflict(Exception):
    """The database aborts the transaction."""


@dataclass(eq=False)
class Session:
    """The database's view of an open transaction."""

    client: int
    plan: list
    snapshot: int
    """The number of commits that it sees."""
    writes: list = field(default_factory=list)
    keys_read: set = field(default_factory=set)


class StrictSerializable:
    """Multi-version storage with optimistic concurrency control. `bug_rate` is for the subclasses with a bug."""

    def __init__(self, rng, initial, bug_rate=0.05, overdrafts=True):
        self.rng = rng
        self.bug_rate = bug_rate
        self.overdrafts = overdrafts
        self.states = [dict(initial)]
        self.open = []

    def misbehaves(self):
        return self.rng.random() < self.bug_rate

    def begin(self, client, plan):
        self.open.append(Session(client, plan, self.choose_snapshot()))
        return self.open[-1]

    def choose_snapshot(self):
        return len(self.states) - 1

    def visible_state(self, session, key):
        return self.states[session.snapshot]

    def visible_writes(self, session):
        return session.writes

    def read(self, session, key):
        session.keys_read.add(key)
        return _after(self.visible_state(session, key), self.visible_writes(session)).get(key)

    def write(self, session, step):
        session.writes.append(step)

    def keys_to_validate(self, session):
        return session.keys_read | written_keys(session.writes) if session.writes else ()

    def commit(self, session):
        later = self.states[session.snapshot :]
        if any(state.get(key) != later[0].get(key) for key in self.keys_to_validate(session) for state in later):
            raise Conflict
        if not self.overdrafts and min(_after(self.states[-1], session.writes).values()) < 0:
            raise Conflict
        if session.writes:
            self.install(session.writes)
        self.open.remove(session)

    def install(self, writes):
        self.states.append(_after(self.states[-1], writes))

    def abort(self, session):
        self.open.remove(session)


def _after(state, writes):
    for step in writes:
        state = apply(state, step)
    return state


class Serializable(StrictSerializable):
    """Snapshots may be stale."""

    def choose_snapshot(self):
        return max(0, len(self.states) - 1 - self.rng.choice((0, 0, 1, 4)))


class SnapshotIsolation(Serializable):
    """The first committer wins, and reads are not validated."""

    def keys_to_validate(self, session):
        return written_keys(session.writes)


class StrongSnapshotIsolation(SnapshotIsolation):
    choose_snapshot = StrictSerializable.choose_snapshot


class LaggingReplica(StrictSerializable):
    """Serializable: transactions that only read go to a replica that is up to 100 commits behind."""

    def begin(self, client, plan):
        session = super().begin(client, plan)
        if not written_keys(plan):
            session.snapshot = self.rng.randint(max(0, session.snapshot - 100), session.snapshot)
        return session


class _Sessions:
    """A client's snapshot includes all that its earlier transactions saw and wrote."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.seen = {}

    def begin(self, client, plan):
        session = super().begin(client, plan)
        session.snapshot = max(session.snapshot, self.seen.get(client, 0))
        return session

    def commit(self, session):
        super().commit(session)
        latest = len(self.states) - 1 if session.writes else session.snapshot
        self.seen[session.client] = max(latest, self.seen.get(session.client, 0))


class SessionSerializable(_Sessions, Serializable):
    pass


class SessionSnapshotIsolation(_Sessions, SnapshotIsolation):
    pass


class ReadCommitted(StrictSerializable):
    """Reads see the latest commit. Writes take locks, and abort instead of waiting."""

    def visible_state(self, session, key):
        return self.states[-1]

    def write(self, session, step):
        if any(written_keys([step]) & written_keys(other.writes) for other in self.open if other is not session):
            raise Conflict
        super().write(session, step)

    def keys_to_validate(self, session):
        return ()


class StaleReadCommitted(ReadCommitted):
    """Each read may go to a replica that lags, unless the transaction has locked the key."""

    def visible_state(self, session, key):
        return self.states[-1] if key in written_keys(session.writes) else self.rng.choice(self.states[-4:])


class ReadUncommitted(ReadCommitted):
    """Reads see the writes of open transactions."""

    def visible_writes(self, session):
        return [step for other in self.open for step in other.writes]


class NoIsolation(ReadCommitted):
    """Each write takes effect at once, without a lock."""

    def write(self, session, step):
        self.install([step])


class NoWriteConflictCheck(SnapshotIsolation):
    def keys_to_validate(self, session):
        return ()


class AbortedWritesStay(StrictSerializable):
    def abort(self, session):
        if self.misbehaves():
            self.install(session.writes)
        super().abort(session)


class IntermediateReads(StrictSerializable):
    """A read may return the version from a committed transaction's first write to the key, instead of its last."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.first_versions = {}

    def install(self, writes):
        self.first_versions |= {step[1]: apply(self.states[-1], step) for step in reversed(writes)}
        super().install(writes)

    def visible_state(self, session, key):
        state = super().visible_state(session, key)
        return self.first_versions.get(key, state) if self.misbehaves() else state


class WriteAppliedTwice(StrictSerializable):
    def install(self, writes):
        super().install([*writes, writes[-1]] if self.misbehaves() else writes)


class LostCommit(StrictSerializable):
    def install(self, writes):
        if not self.misbehaves():
            super().install(writes)


class PartialCommit(StrictSerializable):
    def install(self, writes):
        super().install([step for step in writes if step[1] == writes[0][1]] if self.misbehaves() else writes)


class LongFork(SnapshotIsolation):
    """Parallel snapshot isolation: two sites each own half of the keys, and see each other's commits late."""

    def choose_snapshot(self):
        return len(self.states) - 1

    def visible_state(self, session, key):
        return self.states[session.snapshot if key % 2 == session.client % 2 else max(0, session.snapshot - 6)]

    def write(self, session, step):
        if any(key % 2 != session.client % 2 for key in written_keys([step])):
            raise Conflict
        super().write(session, step)


class OwnWritesMissing(StrictSerializable):
    def visible_writes(self, session):
        return [] if self.misbehaves() else session.writes


class OwnWritesEarly(StrictSerializable):
    """Writes are executed before the reads that precede them."""

    def visible_writes(self, session):
        return [step for step in session.plan if step[0] != "r"] if self.misbehaves() else session.writes


class DivergingReplicas(StrictSerializable):
    """The replica of the odd clients applies each pair of commits in the opposite order."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.replica = list(self.states)
        self.previous = []

    def install(self, writes):
        super().install(writes)
        self.replica.append(
            _after(self.replica[-1], writes)
            if len(self.replica) % 2
            else _after(self.replica[-2], [*writes, *self.previous])
        )
        self.previous = writes

    def visible_state(self, session, key):
        return (self.replica if session.client % 2 else self.states)[session.snapshot]


class CorruptedWrites(StrictSerializable):
    def install(self, writes):
        super().install([(kind, key, -value if self.misbehaves() else value) for kind, key, value in writes])


class MoneyLost(StrictSerializable):
    """A transfer debits its source without crediting its target."""

    def install(self, writes):
        super().install(writes)
        _, (_, target), amount = writes[-1]
        if self.misbehaves():
            self.states[-1][target] -= amount
