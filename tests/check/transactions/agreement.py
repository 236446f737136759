"""Compares the checker's verdicts on a history with the oracle's."""

from dataclasses import replace

from check.transactions.evidence import FORBIDDEN, Evidence
from check.transactions.oracle import ALL_LEVELS, LEVELS, SESSION, STRONG_SNAPSHOT, find_execution
from paxoskv.check import TransactionHistory, Verdict, check_transactions


def checks(model):
    """The levels and options with which a model is checked."""
    if model != "bank":
        return [(level, {}) for level in ALL_LEVELS]
    return [(level, {"overdrafts": legal}) for level in (*LEVELS[:-1], STRONG_SNAPSHOT) for legal in (True, False)]


def _with_sessions(history):
    """The history with as few clients as can run its transactions one at a time, but two if there are five."""
    free_from, transactions = [], []
    for each in sorted(
        history, key=lambda each: (each.start, each.outcome == "ok" and each.finish > each.start, each.number)
    ):
        idle = [client for client, time in enumerate(free_from) if time <= each.start]
        if not idle or (len(transactions) == 4 and len(free_from) == 1):
            idle = [len(free_from)]
            free_from.append(0)
        client = idle[each.number % len(idle)]
        free_from[client] = each.finish if each.outcome == "ok" else each.start
        transactions.append(replace(each, client=client))
    return TransactionHistory(history.model, transactions, initial=history.initial)


def disagreement(history, level, options, tally):
    """Return how the checker's result differs from the oracle's, or None."""
    if level.startswith(SESSION):
        history = _with_sessions(history)
    result = check_transactions(history, consistency=level, **options)
    if all(each.outcome != "ok" for each in history):
        return None if result.verdict is Verdict.UNKNOWN else f"nothing committed, but: {result.headline}"
    legal = find_execution(history, level, **options) is not None
    tally[history.model, level, legal] += 1
    tally.update(anomaly.name for anomaly in result.anomalies)
    tally.update((history.model, level, anomaly.name) for anomaly in result.anomalies)
    if (result.verdict, result.confirmed) != ((Verdict.OK, True) if legal else (Verdict.ILLEGAL, False)):
        return f"the oracle says {'legal' if legal else 'illegal'}, but: {result.headline}"
    if bool(result.anomalies) != (result.verdict is Verdict.ILLEGAL):
        return f"{len(result.anomalies)} anomalies, but: {result.headline}"
    if result.weaker_level and find_execution(history, result.weaker_level, **options) is None:
        return f"the weaker level {result.weaker_level} does not hold"
    tally["proof"] += any(anomaly.cases for anomaly in result.anomalies)
    evidence = Evidence(history, level)
    for anomaly in result.anomalies:
        if error := evidence.error(anomaly):
            return f"{anomaly.name} {error}"
    # After an impossible read, the order of versions is a matter of choice, and so is the shortest cycle.
    if level in (*LEVELS, STRONG_SNAPSHOT) and result.anomalies and all(anomaly.cycle for anomaly in result.anomalies):
        lengths = {anomaly.name: len(anomaly.cycle) for anomaly in result.anomalies}
        for name, length in evidence.cycles(shorter_than=max(lengths.values())):
            # The checker follows one path back in time from each transaction, so it may pass over a real-time cycle
            # for one of another name that is no longer.
            bound = lengths[name] if name in lengths and not name.endswith("-realtime") else min(lengths.values())
            if name in FORBIDDEN[level] and length < bound:
                return f"a {name} cycle of {length} transactions is shorter than {lengths}"
    return None
