"""The outcome of checking one file of transactions."""

import dataclasses
from typing import Any

from paxoskv.check import Anomaly, TransactionHistory, TransactionResult, Verdict
from paxoskv.check.formats.jsonl_transactions import to_json
from paxoskv.check.transactions.text import describe_weaker_level, explain
from paxoskv.cli.check.outcome import EXIT_CODES, UNDECIDED, Outcome

_OUTCOME_NAMES = {"ok": "committed", "failed": "failed", "unknown": "unanswered"}


def to_outcome(
    file: str, history: TransactionHistory, result: TransactionResult, read_s: float, require_confirmed: bool
) -> Outcome:
    """The --json object has the keys of a linearizability check where they apply."""
    warnings = [*history.warnings, *result.warnings]
    fields = {
        "file": file,
        "verdict": result.verdict.value,
        "confirmed": result.confirmed,
        "model": result.model,
        "consistency": result.consistency,
        "weaker_level": result.weaker_level,
        "timed_out": result.timed_out,
        "operations": len(history),
        "clients": result.clients,
        "outcomes": {"txn": result.outcomes},
        "read_s": round(read_s, 3),
        "check_s": round(result.seconds, 3),
        "keying": None if history.keying is None else history.keying.to_json(),
        "warnings": warnings,
        "ignored": dict(history.ignored),
        "keys": [],
        "anomalies": list(map(_anomaly_fields, result.anomalies)),
    }
    if result.reason:
        fields["message"] = result.reason
    counts = ", ".join(f"{result.outcomes.get(outcome, 0):,} {name}" for outcome, name in _OUTCOME_NAMES.items())
    notes = [] if history.keying is None else [f"keys: {history.keying}"]
    notes += [f"ignored {reason}: {count:,}" for reason, count in history.ignored.items()]
    notes += describe_weaker_level(result)
    findings = [line for anomaly in result.anomalies for line in (*explain(anomaly, history.time_unit), "")]
    is_unconfirmed = result.verdict is Verdict.OK and not result.confirmed
    if is_unconfirmed:
        findings = [f"This pass is unconfirmed, and the history may still violate the level: {result.reason}."]
    return Outcome(
        UNDECIDED if is_unconfirmed and require_confirmed else EXIT_CODES[result.verdict],
        result.headline,
        fields,
        findings=findings,
        statistics=[
            f"model {result.model}, consistency {result.consistency}",
            f"{len(history):,} transactions of {result.clients:,} clients ({counts}), "
            f"read in {read_s:.2f} s, checked in {result.seconds:.2f} s",
        ],
        notes=notes,
        diagnostics=[f"warning: {warning}" for warning in warnings],
    )


def _anomaly_fields(anomaly: Anomaly) -> dict[str, Any]:
    return {
        "name": anomaly.name,
        "sentence": anomaly.sentence,
        "count": anomaly.count,
        "transactions": [{"number": each.number} | to_json(each) for each in anomaly.transactions],
        "cycle": [dataclasses.asdict(edge) for edge in anomaly.cycle],
        "cases": list(map(_anomaly_fields, anomaly.cases)),
    }
