"""Small random histories, each determined by its seed."""

import random
from dataclasses import replace

from check.transactions import databases
from check.transactions.oracle import apply
from check.transactions.workload import Workload, run
from paxoskv.check import Transaction, TransactionHistory

MODELS = ("list-append", "rw-register", "list-append", "rw-register", "bank")
_CORRECT = (
    databases.StrictSerializable,
    databases.Serializable,
    databases.SnapshotIsolation,
    databases.ReadCommitted,
    databases.StaleReadCommitted,
)
_FAULTY = (
    databases.ReadUncommitted,
    databases.NoIsolation,
    databases.NoWriteConflictCheck,
    databases.AbortedWritesStay,
    databases.IntermediateReads,
    databases.WriteAppliedTwice,
    databases.LostCommit,
    databases.PartialCommit,
    databases.LongFork,
    databases.OwnWritesMissing,
    databases.OwnWritesEarly,
    databases.DivergingReplicas,
)


def generate(seed):
    rng = random.Random(seed)
    model = MODELS[seed % len(MODELS)]
    workload = Workload(
        model,
        transactions=rng.randint(2, 6),
        clients=rng.randint(1, 4),
        keys=rng.randint(2 if model == "bank" else 1, 3),
        steps_max=rng.randint(2, 5),
        abort_rate=rng.choice((0, 0, 0.2)),
        timeout_rate=rng.choice((0, 0, 0.3)),
        clock_step=rng.choice((1, 1, 4, 10)),
    )
    if model == "bank" or rng.random() < 0.3:
        history = run(rng.choice(rng.choice((_CORRECT, _FAULTY))), workload, rng, bug_rate=0.4)
    else:
        history = run(databases.StrictSerializable, replace(workload, clients=1), rng)
        rng.choice((_plant_cycle, _redraw_reads, _hide_write_order))(history, rng)
    for _ in range(rng.choice((0, 0, 0, 1, 1, 2))):
        at = rng.randrange(len(history))
        corrupt = rng.choice((_change_read, _change_read, _change_outcome, _move_in_time, _swap_steps))
        history.transactions[at] = corrupt(history.transactions[at], history, rng)
    if rng.random() < 0.1:
        history.transactions.append(replace(rng.choice(history.transactions), number=99, outcome="failed"))
    rng.shuffle(history.transactions)
    return history


def generate_dirty(seed):
    """Appends to one list, of which most may be rolled back. `generate` seldom has several reads of such appends."""
    rng = random.Random(seed)
    initial, rows = rng.choice(((), (), (0,))), []
    for first in (1, 3, 5):
        steps = tuple(("append", "x", first + at) for at in range(rng.randint(1, 2)))
        rows += [(rng.choice(("ok", "failed", "unknown")), steps)] + [("failed", steps)] * (rng.random() < 0.1)
    applied = [(outcome, value) for outcome, steps in rows for *_, value in steps]
    for _ in range(rng.randint(1, 3)):
        prefix = applied[: rng.randint(1, len(applied))]
        seen = [*initial, *(value for outcome, value in prefix if outcome == "ok" or rng.random() < 0.6)]
        if rng.random() < 0.4:
            seen.insert(rng.randint(0, len(seen)), rng.choice(applied)[1])
        rows.append(("ok", (("r", "x", tuple(seen) or None),)))
    transactions = [Transaction(at, at, at, at + 1, *row) for at, row in enumerate(rows, 1)]
    return TransactionHistory("list-append", transactions, initial={"x": initial or None})


def _redraw_reads(history, rng):
    """Give each key its own order of writers, and let each read return any version. Most anomalies are then cycles."""
    transactions = history.transactions
    shared = rng.sample(transactions, len(transactions))
    versions, before = {}, {}
    for key in sorted({key for each in transactions for _, key, _ in each.steps}):
        versions[key] = [history.initial]
        for each in shared if rng.random() < 0.8 else rng.sample(shared, len(shared)):
            state = before[each.number, key] = versions[key][-1]
            for step in each.steps:
                state = apply(state, step)
            if each.outcome != "failed":
                versions[key].append(state)
    for at, each in enumerate(transactions):
        snapshot = rng.randint(0, shared.index(each))
        steps = []
        for kind, key, value in each.steps:
            if kind == "r":
                own = [step for step in steps if step[0] != "r" and step[1] == key]
                state = rng.choice(versions[key]) if rng.random() < 0.2 else versions[key][: snapshot + 1][-1]
                state = before[each.number, key] if own else state
                for step in own:
                    state = apply(state, step)
                value = state.get(key)
            steps.append((kind, key, value))
        start = shared.index(each) + rng.randint(-2, 0)
        transactions[at] = replace(each, steps=tuple(steps), start=start, finish=start + rng.choice((0, 1, 2, 9)))


def _plant_cycle(history, rng):
    """Replace the steps by a ring of random dependencies with a few chords, each on its own key. Chance alone would
    seldom give a long cycle."""
    lists = history.model == "list-append"
    write, first = ("append", (1,)) if lists else ("w", 1)
    size = min(len(history), 5)
    steps = [[] for _ in range(size + 1)]
    times = [[0, 9] for _ in steps]
    pairs = [(at, (at + 1) % size) for at in range(size)]
    pairs += [rng.sample(range(size), 2) for _ in range(rng.choice((0, 0, 1, 3)))]
    for key, (source, target) in enumerate(pairs, 10):
        kind = rng.choice(("ww", "wr", "rw", "rw", "realtime"))
        if kind == "realtime":
            times[source][1], times[target][0] = 4, rng.choice((4, 5, 5, 5))
        elif kind == "rw":
            steps[source].append(("r", key, None))
            steps[target].append((write, key, 1))
            steps[size] += [("r", key, first)] * rng.randint(0, 1)
        else:
            steps[source].append((write, key, 1))
            steps[target] += [("r", key, first)] * (kind == "wr" or not lists) + [(write, key, 2)] * (kind == "ww")
            steps[size] += [("r", key, (1, 2) if lists else 2)] * (kind == "ww")
    template = history.transactions[0]
    history.transactions = [
        replace(template, number=at, client=at, start=min(time), finish=time[1], outcome="ok", steps=tuple(own))
        for at, (own, time) in enumerate(zip(steps, times, strict=True), 1)
    ]


def _hide_write_order(history, rng):
    """Replace the steps by ones that seldom reveal the order of a key's writes, which leaves it to the search."""
    lists = history.model == "list-append"
    size = rng.randint(4, 7)
    written = [rng.sample(range(10, 15), rng.randint(1, 2)) for _ in range(size)]
    template, history.transactions = history.transactions[0], []
    for at, keys in enumerate(written):
        steps = []
        for key in rng.sample([key for key in range(10, 15) if key not in keys], rng.randint(1, 3)):
            writers = [other for other in range(at) if key in written[other]]
            if lists or writers:
                steps.append(("r", key, None if lists else rng.choice(writers)))
        steps += [("append" if lists else "w", key, at) for key in keys]
        start, finish = at - rng.choice((0, 2, 9)), at + rng.choice((0, 2, 9))
        history.transactions.append(
            replace(template, number=at + 1, client=at, start=start, finish=finish, outcome="ok", steps=tuple(steps))
        )


def _change_read(transaction, history, rng):
    steps = list(transaction.steps)
    reads = [at for at, step in enumerate(steps) if step[0] == "r"]
    if not reads:
        return transaction
    at = rng.choice(reads)
    _, key, result = steps[at]
    written = [value for each in history for kind, other, value in each.steps if kind != "r" and other == key]
    if history.model == "bank":
        # Moving money between two balances keeps the total, so that only a search can find the error.
        amount = rng.randint(1, 3)
        result = (result or 0) + amount
        if rng.random() < 0.7:
            steps[at - 1] = ("r", steps[at - 1][1], (steps[at - 1][2] or 0) - amount)
    elif history.model == "rw-register":
        result = rng.choice([None, history.initial.get(key), 999, *written, *written])
    else:
        old = result or ()
        cut = rng.randint(0, len(old))
        extra = rng.choice([999, *written, *written])
        changes = (old[:cut], old[:cut] + old[cut + 1 :], (*old, extra), (*old[:cut], extra, *old[cut:]), old[::-1])
        result = rng.choice(changes) or None
    steps[at] = ("r", key, result)
    return replace(transaction, steps=tuple(steps))


def _change_outcome(transaction, history, rng):
    return replace(transaction, outcome=rng.choice(("failed", "unknown", "unknown")))


def _move_in_time(transaction, history, rng):
    start = rng.choice([each.start for each in history]) + rng.randint(-1, 2)
    return replace(transaction, start=start, finish=start + rng.randint(0, 3))


def _swap_steps(transaction, history, rng):
    return replace(transaction, steps=tuple(rng.sample(transaction.steps, len(transaction.steps))))
