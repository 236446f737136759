"""Reads and writes transactions as JSON Lines. See docs/reference/history-format.md."""

import contextlib
import io
import json
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec
from msgspec import UNSET

from paxoskv.check.formats.options import ReadOptions
from paxoskv.check.formats.source import TIME_MAX
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import Fault
from paxoskv.check.transactions.history import (
    TRANSACTION_MODELS,
    WRITE_BY_MODEL,
    Literal,
    Transaction,
    TransactionHistory,
)

_PLAIN_TYPES: Final = frozenset((int, str))


class _Edn(msgspec.Struct, forbid_unknown_fields=True):
    edn: str


_Atom = int | str | _Edn
_Value = _Atom | tuple[_Atom, ...] | None


class _Line(msgspec.Struct, gc=False):
    """The fields of all line types. A transaction must state its outcome, so no misspelt field can change it."""

    kind: str | None = None
    client: int | str | None = None
    start: int | float | None = None
    finish: int | float | None = None
    outcome: str | None = None
    steps: tuple[tuple[str, _Value, _Value], ...] | None = None
    model: str | None = None
    key: _Atom | None = None
    initial: _Value | msgspec.UnsetType = UNSET
    fault: str | None = None
    node: int | str | None = None
    text: str = ""


class _Header(msgspec.Struct):
    kind: Any = None
    model: Any = None


def is_transactional(head: bytes) -> bool:
    """Whether the first operation in these lines is a transaction, or there is none and a line names a model."""
    names_model = False
    for text in io.BytesIO(head):
        with contextlib.suppress(ValueError, msgspec.DecodeError, RecursionError):
            line = msgspec.json.decode(text, type=_Header)
            if line.kind is not None:
                return bool(line.kind == "txn")
            names_model = names_model or line.model in TRANSACTION_MODELS
    return names_model


def read(blocks: Iterable[bytes], model: str, options: ReadOptions) -> TransactionHistory:
    """Read blocks of whole lines. `model` may be "auto". Raises Unreadable."""
    if options.order != "time" or options.keys not in ("auto", "none"):
        raise Unreadable(0, "--order and --keys do not apply to transactions in JSON Lines")
    transactions: list[Transaction] = []
    faults: list[Fault] = []
    initial: dict[Any, Any] = {}
    for number, line in _decode(blocks):
        if abs(line.start or 0) > TIME_MAX or abs(line.finish or 0) > TIME_MAX:
            raise Unreadable(number, '"start" or "finish" is out of range')
        if line.kind is not None or line.steps is not None:
            if line.key is not None and options.keys == "auto":
                raise Unreadable(number, 'a transaction has no "key"; put it into the steps, or pass --keys none')
            transactions.append(_to_transaction(number, line))
        elif line.fault is not None and line.start is not None:
            faults.append(Fault(line.fault, line.start, line.finish, line.node, line.text))
        elif line.initial is not UNSET and line.key is not None:
            if initial.setdefault(_from_json(line.key), _from_json(line.initial)) != _from_json(line.initial):
                raise Unreadable(number, "another line gives this key a different initial state")
        elif line.model is None:
            raise Unreadable(number, 'expected "kind", "fault" with "start", "initial" with "key", or "model"')
        elif line.model not in TRANSACTION_MODELS or model not in ("auto", line.model):
            expected = ", ".join(TRANSACTION_MODELS) if model == "auto" else model
            raise Unreadable(number, f'"model" is "{line.model}", expected {expected}')
        else:
            model = line.model
    return TransactionHistory(
        _detect_model(transactions) if model == "auto" else model, transactions, faults, initial=initial
    )


def _decode(blocks: Iterable[bytes]) -> Iterator[tuple[int, _Line]]:
    decoder = msgspec.json.Decoder(_Line)
    lines = (line for block in blocks if block for line in block.removesuffix(b"\n").split(b"\n"))
    for number, text in enumerate(lines, 1):
        try:
            if text.strip():
                yield number, decoder.decode(text)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise Unreadable(number, f"expected one JSON object, such as a transaction: {error}") from None


def _to_transaction(number: int, line: _Line) -> Transaction:
    if line.kind != "txn":
        raise Unreadable(number, f'"kind" is {json.dumps(line.kind)}; in a history of transactions it must be "txn"')
    if line.client is None or line.start is None or line.outcome is None or line.steps is None:
        missing = next(name for name in ("client", "start", "outcome", "steps") if getattr(line, name) is None)
        raise Unreadable(number, f'"{missing}" is missing')
    steps = tuple([(action, _from_json(key), _from_json(value)) for action, key, value in line.steps])
    try:
        finish = None if line.outcome == "unknown" else line.finish
        return Transaction(number, line.client, line.start, finish, line.outcome, steps)
    except ValueError as error:
        raise Unreadable(number, str(error)) from None


def _from_json(value: Any) -> Any:
    if type(value) is tuple and not _PLAIN_TYPES.issuperset(map(type, value)):
        return tuple(map(_from_json, value))
    return Literal(value.edn) if type(value) is _Edn else value


def _detect_model(transactions: list[Transaction]) -> str:
    actions = {step[0] for transaction in transactions for step in transaction.steps}
    for model, action in WRITE_BY_MODEL.items():
        if action in actions:
            return model
    raise Unreadable(0, "no transaction writes, so the workload is unknown; name it with --model")


def to_lines(history: TransactionHistory) -> Iterator[str]:
    """Everything but the faults. Transactions come first, so that a recorder's numbers are their line numbers."""
    for transaction in history:
        yield json.dumps(to_json(transaction))
    yield json.dumps({"model": history.model})
    for key, value in history.initial.items():
        yield json.dumps({"key": _to_json(key), "initial": _to_json(value)})


def to_json(transaction: Transaction) -> dict[str, Any]:
    """A transaction as JSON data."""
    times = {"start": transaction.start, "finish": transaction.finish, "outcome": transaction.outcome}
    return {"client": transaction.client, "kind": "txn", "steps": _to_json(transaction.steps), **times}


def _to_json(value: Any) -> Any:
    if type(value) is tuple:
        return list(map(_to_json, value))
    return {"edn": value.text} if type(value) is Literal else value
