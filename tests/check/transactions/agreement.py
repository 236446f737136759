"""Compares the checker's verdicts on a history with the oracle's."""

from check.transactions.evidence import FORBIDDEN, Evidence
from check.transactions.oracle import COMMITTED, LEVELS, find_execution
from paxoskv.check import Verdict, check_transactions


def checks(model):
    """The levels and options with which a model is checked."""
    if model != "bank":
        return [(level, {}) for level in LEVELS]
    return [(level, {"overdrafts": legal}) for level in LEVELS if level != COMMITTED for legal in (True, False)]


def disagreement(history, level, options, tally):
    """Return how the checker's result differs from the oracle's, or None."""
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
    evidence = Evidence(history, level)
    for anomaly in result.anomalies:
        if error := evidence.error(anomaly):
            return f"{anomaly.name} {error}"
    # After an impossible read, the order of versions is a matter of choice, and so is the shortest cycle.
    if result.anomalies and all(anomaly.cycle for anomaly in result.anomalies):
        lengths = {anomaly.name: len(anomaly.cycle) for anomaly in result.anomalies}
        for name, length in evidence.cycles(shorter_than=max(lengths.values())):
            # The checker follows one path back in time from each transaction, so it may pass over a real-time cycle
            # for one of another name that is no longer.
            bound = lengths[name] if name in lengths and not name.endswith("-realtime") else min(lengths.values())
            if name in FORBIDDEN[level] and length < bound:
                return f"a {name} cycle of {length} transactions is shorter than {lengths}"
    return None
