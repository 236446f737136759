"""Finds the anomalies in a history that was recorded from a database."""

from check.transactions.evidence import Evidence
from check.transactions.oracle import STRICT
from paxoskv.check import Verdict, check_transactions

LIST, REGISTER, BANK = "list-append", "rw-register", "bank"


def anomalies(history, level, **options):
    """Check a history, verify each reported anomaly, and return their names."""
    result = check_transactions(history, consistency=level, **options)
    assert result.verdict is (Verdict.ILLEGAL if result.anomalies else Verdict.OK), result.headline
    if not result.anomalies and (history.model == LIST or level == STRICT):
        assert result.confirmed, result.reason
    for anomaly in result.anomalies:
        assert Evidence(history, level).error(anomaly) is None, anomaly
    return {anomaly.name for anomaly in result.anomalies}
