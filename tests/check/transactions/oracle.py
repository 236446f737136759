"""Decides small histories by trying every execution. It builds no dependency graph and shares no code with the checker.

An execution commits the "ok" transactions, and any of the unanswered ones, one at a time. Each commit applies the
transaction's writes to the latest state. The levels differ in what a transaction may read:

    strict-serializable   the latest state, and the commit order respects real time
    serializable          the latest state
    snapshot-isolation    one state, after which nobody else wrote a key that it writes
    read-committed        any state, chosen anew for each read; the latest one for a key that it has written
"""

STRICT, SERIALIZABLE, SNAPSHOT, COMMITTED = LEVELS = (
    "strict-serializable",
    "serializable",
    "snapshot-isolation",
    "read-committed",
)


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


def _can_commit(transaction, level, order, states):
    """`states[i]` is the state after the first `i` transactions of `order`."""
    steps = transaction.steps
    if transaction.outcome != "ok":
        return True
    if level == COMMITTED:
        return _reads_are_committed(steps, states)
    if level != SNAPSHOT:
        return _reads_match(steps, states[-1])
    return any(
        _reads_match(steps, state) and not any(written_keys(steps) & written_keys(other.steps) for other in order[at:])
        for at, state in enumerate(states)
    )


def find_execution(history, level, overdrafts=True):
    """Return the numbers of the committed transactions in an order that explains the history, or None."""

    def extend(order, states, remaining):
        required = [each for each in remaining if each.outcome == "ok"]
        if not required:
            return [each.number for each in order]
        for transaction in remaining:
            if level == STRICT and any(other.finish < transaction.start for other in required):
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

    candidates = [
        each for each in history if each.outcome == "ok" or (each.outcome == "unknown" and written_keys(each.steps))
    ]
    return extend([], [history.initial], candidates)
