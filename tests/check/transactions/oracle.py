"""Decides small histories by trying every execution. It builds no dependency graph and shares no code with the checker.

An execution commits the "ok" transactions, and any of the unanswered ones, one at a time. Each commit applies the
transaction's writes to the latest state. The levels differ in what a transaction may read:

    strict-serializable   the latest state, and the commit order respects real time
    serializable          the latest state
    snapshot-isolation    one state, after which nobody else wrote a key that it writes
    read-committed        any state, chosen anew for each read; the latest one for a key that it has written
    read-uncommitted      any value that was written; a list shows committed appends in the commit order, and
                          any of the others where they were applied

At a strong session level, a transaction also commits after its client's earlier ones, and its snapshot includes them.
Under strong snapshot isolation, the same holds for all transactions that finished before it began.
"""

import functools

STRICT, SERIALIZABLE, SNAPSHOT, COMMITTED = LEVELS = (
    "strict-serializable",
    "serializable",
    "snapshot-isolation",
    "read-committed",
)
UNCOMMITTED = "read-uncommitted"
SESSION = "strong-session-"
STRONG_SNAPSHOT = "strong-snapshot-isolation"
REAL_TIME = (STRICT, STRONG_SNAPSHOT)
ALL_LEVELS = (STRICT, SESSION + SERIALIZABLE, SERIALIZABLE, STRONG_SNAPSHOT)
ALL_LEVELS += tuple(prefix + level for level in (SNAPSHOT, COMMITTED, UNCOMMITTED) for prefix in (SESSION, ""))


def precedes_in_session(first, second):
    def rank(each):
        return each.start, each.outcome == "ok" and each.finish > each.start, each.number

    return first.outcome == "ok" and first.client == second.client and rank(first) < rank(second)


def _must_precede(first, second, level):
    if level in REAL_TIME:
        return first.outcome == "ok" and first.finish < second.start
    return level.startswith(SESSION) and precedes_in_session(first, second)


def without_dirty_elements(history, key, elements):
    """A list without what failed or unanswered transactions appended."""
    dirty = [step for each in history if each.outcome != "ok" for step in each.steps]
    kept = history.initial.get(key) or ()
    return tuple(each for each in elements or () if each in kept or ("append", key, each) not in dirty)


def dirty_anomaly(history, key):
    """None if the appends to a list can be applied one at a time, so that each read shows all up to some point, except
    for any that may have been rolled back. Otherwise the anomaly's name."""
    initial = history.initial.get(key) or ()
    appends = [[value for *step, value in each.steps if step == ["append", key]] for each in history]
    attempts = [value for own in appends for value in own]
    dirty = set(attempts) - set(without_dirty_elements(history, key, attempts))
    steps = [step for each in history if each.outcome == "ok" for step in each.steps]
    reads = [result or () for *step, result in steps if step == ["r", key]]
    if any(read.count(value) > attempts.count(value) for read in reads for value in dirty):
        return "duplicate-elements"
    shown = {value for read in reads for value in read if value not in dirty or attempts.count(value) == 1}

    def can_apply(value, applied):
        def before(lists):
            return [shown.intersection(each[: each.index(value)]) for each in lists if value in each]

        if value in dirty and not all(each <= applied for each in [shown & set(initial), *before(appends)]):
            return False
        return all(applied - dirty <= each <= applied for each in before(reads))

    @functools.cache
    def can_finish(applied):
        rest = shown - applied
        return not rest or any(can_apply(value, applied) and can_finish(applied | {value}) for value in rest)

    return None if can_finish(frozenset()) else "incompatible-order"


def written_keys(steps):
    return {key for kind, keys, _ in steps if kind != "r" for key in (keys if kind == "transfer" else [keys])}


def apply(state, step):
    """Return the state after a step."""
    kind, key, value = step
    if kind == "append":
        return {**state, key: (*(state.get(key) or ()), value)}
    if kind == "w":
        return {**state, key: value}
    if kind == "transfer":
        source, target = key
        state = {**state, source: state[source] - value}
        return {**state, target: state[target] + value}
    return state


def _reads_match(steps, state):
    for step in steps:
        kind, key, result = step
        if kind == "r" and state.get(key) != result:
            return False
        state = apply(state, step)
    return True


def _reads_are_committed(steps, states):
    latest = states[-1]
    for at, step in enumerate(steps):
        kind, key, result = step
        if kind == "r":
            visible = [latest] if key in written_keys(steps[:at]) else states
            if all(state.get(key) != result for state in visible):
                return False
        latest = apply(latest, step)
    return True


def _dirty_reads_are_possible(history, state):
    """Whether the final `state` explains all reads at read uncommitted."""
    steps = [step for each in history for step in each.steps]
    for _, key, result in (step for each in history if each.outcome == "ok" for step in each.steps if step[0] == "r"):
        if history.model == "list-append":
            seen, final = (without_dirty_elements(history, key, each) for each in (result, state.get(key)))
            if seen != final[: len(seen)] or len(seen) < len(history.initial.get(key) or ()):
                return False
        elif result != history.initial.get(key) and ("w", key, result) not in steps:
            return False
    return True


def _can_commit(transaction, level, order, states):
    """`states[i]` is the state after the first `i` transactions of `order`."""
    steps = transaction.steps
    if transaction.outcome != "ok" or level.endswith(UNCOMMITTED):
        return True
    if level.endswith(COMMITTED):
        return _reads_are_committed(steps, states)
    if not level.endswith(SNAPSHOT):
        return _reads_match(steps, states[-1])
    return any(
        _reads_match(steps, state) and not any(written_keys(steps) & written_keys(other.steps) for other in order[at:])
        for at, state in enumerate(states)
        if not any(_must_precede(other, transaction, level) for other in order[at:])
    )


def find_execution(history, level, overdrafts=True):
    """Return the numbers of the committed transactions in an order that explains the history, or None."""

    def extend(order, states, remaining):
        required = [each for each in remaining if each.outcome == "ok"]
        if not required:
            if level.endswith(UNCOMMITTED) and not _dirty_reads_are_possible(history, states[-1]):
                return None
            return [each.number for each in order]
        for transaction in remaining:
            if any(_must_precede(other, transaction, level) for other in required):
                continue
            if not _can_commit(transaction, level, order, states):
                continue
            state = states[-1]
            for step in transaction.steps:
                state = apply(state, step)
            if not overdrafts and min(state.values()) < 0:
                continue
            rest = [other for other in remaining if other is not transaction]
            if (found := extend([*order, transaction], [*states, state], rest)) is not None:
                return found
        return None

    has_dirty_lists = level.endswith(UNCOMMITTED) and history.model == "list-append"
    keys = written_keys(step for each in history if each.outcome != "ok" for step in each.steps)
    if has_dirty_lists and any(dirty_anomaly(history, key) for key in keys):
        return None
    candidates = [
        each for each in history if each.outcome == "ok" or (each.outcome == "unknown" and written_keys(each.steps))
    ]
    return extend([], [history.initial], candidates)
