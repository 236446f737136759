"""Runs random transactions on a simulated database, with interleaved clients, and records what the clients saw."""

import itertools
from dataclasses import dataclass

from check.transactions.databases import Conflict
from paxoskv.check.transactions.history import Transaction, TransactionHistory


@dataclass(frozen=True)
class Workload:
    model: str
    transactions: int
    clients: int = 5
    keys: int = 4
    """Keys in use at one time, or accounts."""
    steps_max: int = 4
    writes_per_key: int = 24
    """A key is replaced after this many writes, which keeps lists short."""
    abort_rate: float = 0.05
    timeout_rate: float = 0.05
    initial_rate: float = 0.3
    """The share of the first keys that exist before the history."""
    clock_step: int = 1
    """Events per tick of the clock. A coarse clock gives equal timestamps."""

    def initial(self, rng):
        if self.model == "bank":
            return {account: rng.randint(0, 9) for account in range(self.keys)}
        values = [(1001,), (1001, 1002)] if self.model == "list-append" else [0, 1001]
        return {key: rng.choice(values) for key in range(self.keys) if rng.random() < self.initial_rate}

    def plans(self, rng):
        """Yield the steps of each transaction, with None for the results of reads."""
        keys = list(range(self.keys))
        writes = dict.fromkeys(keys, 0)
        while True:
            yield self._bank_plan(rng) if self.model == "bank" else list(self._plan(rng, keys, writes))

    def _bank_plan(self, rng):
        accounts = range(self.keys)
        if rng.random() < 0.5:
            return [("r", account, None) for account in accounts]
        return [("transfer", tuple(rng.sample(accounts, 2)), rng.randint(1, 5))]

    def _plan(self, rng, keys, writes):
        for _ in range(rng.randint(1, self.steps_max)):
            slot = rng.randrange(len(keys))
            key = keys[slot]
            if rng.random() < 0.5:
                yield "r", key, None
                continue
            writes[key] = writes.get(key, 0) + 1
            yield "append" if self.model == "list-append" else "w", key, writes[key]
            if writes[key] == self.writes_per_key:
                keys[slot] += len(keys)


def run(database_type, workload, rng, **options):
    """Return the history of a workload. `options` go to the database."""
    history = TransactionHistory(workload.model, initial=workload.initial(rng))
    database = database_type(rng, history.initial, **options)
    plans = enumerate(itertools.islice(workload.plans(rng), workload.transactions), 1)
    events = 0

    def now():
        return float(events // workload.clock_step)

    def finish(session):
        """Commit or abort, and return the outcome."""
        try:
            if rng.random() < workload.abort_rate:
                raise Conflict
            database.commit(session)
        except Conflict:
            database.abort(session)
            return "failed"
        return "ok"

    def finish_late(session):
        for _ in range(rng.randrange(20)):
            yield
        finish(session)

    def execute(session, steps):
        """Run the steps, and return whether the transaction is still open."""
        for at, (kind, key, _) in enumerate(session.plan):
            yield
            try:
                if kind == "r":
                    steps[at] = (kind, key, database.read(session, key))
                else:
                    database.write(session, steps[at])
            except Conflict:
                database.abort(session)
                return False
        yield
        return True

    def client(name):
        for number, plan in plans:
            start, steps = now(), list(plan)
            session = database.begin(name, plan)
            if not (yield from execute(session, steps)):
                outcome = "failed"
            elif rng.random() < workload.timeout_rate:
                outcome, steps = "unknown", rng.choice((steps, plan))
                running.append(finish_late(session))
            else:
                outcome = finish(session)
            end = None if outcome == "unknown" and rng.random() < 0.5 else now()
            history.transactions.append(Transaction(number, name, start, end, outcome, tuple(steps)))
            yield

    running = [client(name) for name in range(workload.clients)]
    while running:
        events += 1
        process = rng.choice(running)
        if next(process, "done") == "done":
            running.remove(process)
    return history
