"""Writes the order that a check found, so that it can be verified independently."""

import json
from typing import TextIO

from paxoskv.check.formats.jsonl import line_of_operation
from paxoskv.check.history import Columns, History
from paxoskv.check.model.counterexample import Step
from paxoskv.check.model.model import ModelHistory
from paxoskv.check.verdict import KeyVerdict


def write_order(target: TextIO, history: History | ModelHistory, verdict: KeyVerdict) -> None:
    """Write the order found for one key, if there is one, as JSON Lines."""
    if verdict.order is None:
        return
    if isinstance(history, History):
        write_key(target, verdict.key, history.columns(verdict.key), verdict.order)
        return
    key = verdict.key.decode(errors="backslashreplace")
    operations = {operation.number: operation for operation in history.operations(verdict.key)}
    for number in verdict.order:
        step = Step.describe(history.model, operations[number], history.time_unit)
        target.write(json.dumps({"key": key} | step.to_json()) + "\n")


def write_key(target: TextIO, key: bytes, columns: Columns, order: list[int]) -> None:
    """Write one key's operations in `order`, in the history format with an added `number`.

    The file implies no order between different keys.
    """
    rows = {number: row for row, number in enumerate(columns.numbers)}
    for number in order:
        target.write(line_of_operation(columns.operation(key, rows[number]), number=number) + "\n")
