"""Detects the format of a history and reads it."""

import codecs
import itertools
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, BinaryIO, Final, NamedTuple

from paxoskv.check.formats import edn, jsonl, jsonl_transactions
from paxoskv.check.formats.jepsen import bank, clocks, drains, elle, entries, generic, key_value, knossos, workloads
from paxoskv.check.formats.jepsen.bank import to_account
from paxoskv.check.formats.jepsen.calls import Recording, pair_entries
from paxoskv.check.formats.jepsen.elle import to_atom, to_state
from paxoskv.check.formats.jepsen.model_values import parse_initial
from paxoskv.check.formats.jepsen.workloads import KINDS_BY_MODEL
from paxoskv.check.formats.keys import convert_with_keys
from paxoskv.check.formats.missing_keys import settle_missing_keys
from paxoskv.check.formats.options import ReadOptions, check_choice
from paxoskv.check.formats.source import Progress, read_blocks
from paxoskv.check.formats.spelling import Spelling
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import KINDS, ROWS_MAX, History, Value
from paxoskv.check.model.model import Model, ModelHistory
from paxoskv.check.models import MultiRegister, TotalQueue
from paxoskv.check.transactions.history import BANK, TRANSACTION_MODELS, TransactionHistory
from paxoskv.check.transactions.text import show
from paxoskv.check.transactions.validation import InvalidTransaction, check_history, index_writes

FORMATS: Final = ("auto", "jsonl", "jepsen-edn", "jepsen-json", "jepsen-log")
MODELS: Final = ("auto", *KINDS_BY_MODEL)
NIL_READS_UNSUPPORTED: Final = "--nil-reads any applies only to key-value histories and the multi-register model"

_DETECTION_BYTES: Final = 64 * 1024
_BOM: Final = b"\xef\xbb\xbf"
_JSON: Final = re.compile(rb'\s*+(\[\s*+)?\{\s*+(?=["}])')
_JSON_TOKEN: Final = re.compile(rb'"((?:[^"\\]++|\\.)*+)"?(\s*+:)?|[{}]')
_EDN_BLANK: Final = rb"(?:[\s,]++|;[^\n]*+)*+"
_EDN: Final = re.compile(rb"%b[\[(]?%b(?:(?:#[A-Za-z][\w./-]*+)?\s*+\{%b:|#_|[\])])" % ((_EDN_BLANK,) * 3))
# How much of a log must be valid UTF-8. Later bytes need not be, since a log quotes the output of other programs.
_TEXT_BYTES: Final = 16
_EMPTY: Final = "the history is empty: it has no client operations"
"""An error, because a broken recorder must not look like a correct store."""


def read(
    source: BinaryIO,
    *,
    format: str = "auto",
    model: str = "auto",
    initial: Value = None,
    rows_max: int = ROWS_MAX,
    progress: Progress | None = None,
    keys: str = "auto",
    order: str = "time",
    nil_reads: str = "absent",
    ignore_fields: Collection[str] = (),
) -> History:
    """Read a key-value history from JSON Lines, or from a Jepsen history or log.

    The keyword arguments, other than `rows_max` and `progress`, match the options of `paxoskv check`.

    Args:
        source: A file or other stream, opened in binary mode.
        format: "jsonl", "jepsen-edn", "jepsen-json" or "jepsen-log". "auto" detects it from the start of the input.
        model: "register", "counter" or "append" refuses operations that this kind of object does not have.
        initial: The initial value of every key for which the history gives none. It is EDN for a Jepsen history, and
            otherwise the value itself.
        rows_max: The number of operations to keep in memory, as in `History`.
        progress: Called from time to time with the number of bytes read since its last call.
        keys: Where keys come from: "field" for the key field, "pairs" for Jepsen values of the form `[key value]`, or
            "none" if the history is about one object. "auto" decides from the input.
        order: What orders the entries of a Jepsen history: "time" for their `:time`, or "file" for their position.
        nil_reads: What a Jepsen read of nil means: "absent" if the key was absent, or "any" if it fits any state, as in
            Knossos.
        ignore_fields: Names of unknown fields that are not misspellings of known ones.

    Returns:
        The history. Look at its `warnings`, which tell of input that may have been misunderstood.

    Raises:
        Unreadable: The input is malformed, has no operations, or can be read in two ways.
        ValueError: `format`, `model`, `keys`, `order` or `nil_reads` is none of its choices.
        TypeError: `ignore_fields` is one string instead of a collection.
    """
    check_choice("model", model, MODELS)
    options = ReadOptions(keys, order, nil_reads, ignore_fields)
    format, blocks = _open(source, format, progress)
    parsed = blocks if format == "jsonl" else _read_jepsen(format, blocks, options)
    return _to_key_values(parsed, model, initial, options, rows_max, progress)


def read_transactions(
    source: BinaryIO,
    *,
    format: str = "auto",
    model: str = "auto",
    initial: str | bytes | None = None,
    progress: Progress | None = None,
    keys: str = "auto",
    order: str = "time",
    ignore_fields: Collection[str] = (),
    real_time: bool = True,
) -> TransactionHistory:
    """Read a history of transactions from JSON Lines, or from a Jepsen history or log.

    Args:
        source: A file or other stream, opened in binary mode.
        format: The input's format, as in `read()`.
        model: The workload: "list-append", "rw-register" or "bank". "auto" detects the first two from their steps.
        initial: EDN or JSON text with the initial state of every key, or with a map from keys to states. States that
            the history itself gives take precedence.
        progress: Called from time to time with the number of bytes read since its last call.
        keys: Whether the transactions are grouped under keys of their own, as with `jepsen.independent`. The choices
            are those of `read()`.
        order: What orders the entries of a Jepsen history, as in `read()`.
        ignore_fields: Names of unknown fields that are not misspellings of known ones.
        real_time: Whether the history will be checked at a level with real time. If not, a Jepsen history whose
            `:time` steps back is read in the order of the file instead of being refused.

    Returns:
        The history. Look at its `warnings`, which tell of input that may have been misunderstood.

    Raises:
        Unreadable: The input is malformed, has no transactions, or does not fit the model, for example because two
            transactions write the same value to a key.
        ValueError: `format`, `model`, `keys` or `order` is none of its choices.
        TypeError: `ignore_fields` is one string instead of a collection.
    """
    check_choice("model", model, ("auto", *TRANSACTION_MODELS))
    options = ReadOptions(keys, order, ignore_fields=ignore_fields)
    format, blocks = _open(source, format, progress)
    parsed = blocks if format == "jsonl" else _read_jepsen_or_completions(format, blocks, options, real_time)
    return _to_transactions(parsed, model, initial, options, real_time)


def read_detected(
    source: BinaryIO, format: str, initial: Value, options: ReadOptions, progress: Progress | None
) -> History | TransactionHistory:
    """Read transactions if the history has any with several steps, and otherwise key-value operations."""
    format, blocks = _open(source, format, progress)
    if format == "jsonl":
        head = next(blocks)
        blocks = itertools.chain([head], blocks)
        if jsonl_transactions.is_transactional(head):
            return _to_transactions(blocks, "auto", initial, options)
        return _to_key_values(blocks, "auto", initial, options, ROWS_MAX, progress)
    parsed = _read_jepsen_or_completions(format, blocks, options)
    if isinstance(parsed, Recording) and not elle.needs_transactions(parsed, initial):
        return _to_key_values(parsed, "auto", initial, options, ROWS_MAX, progress)
    return _to_transactions(parsed, "auto", initial, options)


def _to_key_values(
    parsed: Iterator[bytes] | Recording,
    model: str,
    initial: Value,
    options: ReadOptions,
    rows_max: int,
    progress: Progress | None,
) -> History:
    def convert(recording: Recording) -> History:
        history = History(faults=recording.faults, rows_max=rows_max)
        key_value.add_calls(recording, history, model, initial, options.nil_reads)
        history.time_unit, history.ignored = recording.time_unit, recording.ignored
        history.number_unit = "line" if recording.numbers is recording.lines else "entry"
        history.warnings += recording.warnings
        return history

    if isinstance(parsed, Recording):
        workloads.unwrap_steps(parsed)
        history = _convert_calls(parsed, options, None, convert, progress)
    else:
        history = History(rows_max=rows_max)
        history.number_unit = "line"
        missing = jsonl.read(parsed, history, options)
        if model != "auto":
            _check_kinds(history, model)
        if missing is not None:
            settle_missing_keys(history, missing, progress, initial)
        if initial is not None:
            for key in history.keys:
                history.initial.setdefault(key, (initial, None))
    if not len(history):
        raise Unreadable(0, _EMPTY)
    return history


def _to_transactions(
    parsed: Iterator[bytes] | Recording | elle.Completions,
    model: str,
    initial: str | bytes | None,
    options: ReadOptions,
    real_time: bool = True,
) -> TransactionHistory:
    if options.nil_reads == "any":
        raise Unreadable(0, NIL_READS_UNSUPPORTED)
    if isinstance(parsed, Recording):
        if real_time:
            clocks.require_order(parsed)
        history = bank.to_history(parsed) if model == BANK else elle.to_history(parsed, model, options.keys)
    elif isinstance(parsed, elle.Completions):
        history = elle.completions_to_history(parsed, model, options.keys)
    else:
        history = jsonl_transactions.read(parsed, model, options)
    if not len(history):
        raise Unreadable(0, _EMPTY)
    # A transaction's number is its line, unless entries share lines.
    lines = {} if isinstance(parsed, Iterator) else dict(zip(parsed.numbers, parsed.lines, strict=True))
    complete_transactions(history, initial, lines)
    return history


def read_for_model(
    source: BinaryIO,
    model: Model[Any],
    *,
    format: str = "auto",
    initial: str | bytes | None = None,
    progress: Progress | None = None,
    keys: str = "auto",
    order: str = "time",
    nil_reads: str = "absent",
    ignore_fields: Collection[str] = (),
) -> ModelHistory:
    """Read a Jepsen history, in EDN, JSON or a log, as operations of `model`. Raises Unreadable or ModelError.

    `initial` is the text of `--initial`, in EDN or JSON. Every key then starts from `model.parse_initial` of its value.
    The other keyword arguments are those of `read`.
    """
    options = ReadOptions(keys, order, nil_reads, ignore_fields)
    if nil_reads == "any" and not isinstance(model, MultiRegister):
        raise Unreadable(0, NIL_READS_UNSUPPORTED)
    format, blocks = _open(source, format, progress)
    if format == "jsonl":
        raise Unreadable(
            1, 'this model needs Jepsen entries ("process", "type", "f", "value"), not key-value JSON Lines'
        )

    def convert(recording: Recording) -> ModelHistory:
        if nil_reads == "any":
            knossos.ignore_nil_reads(recording)
        history = generic.to_history(recording, model, format, initial)
        history.warnings += recording.warnings
        return history

    found = _read_entries(format, blocks, options, is_total_queue=isinstance(model, TotalQueue))
    history = _convert_calls(found.pair(options), options, model, convert, progress)
    if not len(history):
        raise Unreadable(0, _EMPTY)
    return history


def _convert_calls[Converted: History | ModelHistory](
    recording: Recording,
    options: ReadOptions,
    model: Model[Any] | None,
    convert: Callable[[Recording], Converted],
    progress: Progress | None,
) -> Converted:
    """Settle the order and the keys of the calls, and `convert` them."""
    return clocks.convert_in_order(
        recording, lambda ordered: convert_with_keys(ordered, options.keys, model, convert, progress), progress
    )


def _open(source: BinaryIO, format: str, progress: Progress | None) -> tuple[str, Iterator[bytes]]:
    """Return the actual format and the input's blocks."""
    check_choice("format", format, FORMATS)
    blocks = read_blocks(source, progress)
    head = b""
    while len(head) < _DETECTION_BYTES and (block := next(blocks, None)):
        head += block
    head = head.removeprefix(_BOM)
    return _detect_format(head) if format == "auto" else format, itertools.chain([head], blocks)


def _detect_format(head: bytes) -> str:
    if not head or head.isspace():
        raise Unreadable(0, _EMPTY)
    if found := _JSON.match(head):
        fields = _object_fields(head, found.end())
        # Elle's transactions need no "f".
        is_entry = {b"type", b"f"} <= fields or ({b"type", b"value"} <= fields and not {b"key", b"fault"} & fields)
        if is_entry and not {b"kind", b"start"} <= fields:
            return "jepsen-json"
        if found[1]:
            raise Unreadable(1, "a JSON array, expected JSON Lines; convert it with: jq -c '.[]'")
        return "jsonl"
    if _EDN.match(head):
        return "jepsen-edn"
    try:
        codecs.utf_8_decode(head[:_TEXT_BYTES])
    except UnicodeDecodeError as error:
        advice = "unpack the file if it is compressed, or save it as UTF-8"
        raise Unreadable(1, f"not valid UTF-8 ({error.reason}); {advice}") from None
    # A log can start with any text, and its first operation can be arbitrarily far in.
    return "jepsen-log"


def _object_fields(text: bytes, start: int) -> set[bytes]:
    """The field names of the JSON object whose contents begin at `start`."""
    fields = set()
    depth = 1
    for token in _JSON_TOKEN.finditer(text, start):
        if token[2] and depth == 1:
            fields.add(token[1])
        depth += (token[0] == b"{") - (token[0] == b"}")
        if depth == 0:
            break
    return fields


class _Entries(NamedTuple):
    """The entries of a Jepsen history. The other fields fill up as they are read."""

    stream: Iterator[entries.Entry]
    ignored: Counter[str]
    warnings: list[str]

    def pair(self, options: ReadOptions, real_time: bool = True) -> Recording:
        if real_time or options.order == "file":
            recording = pair_entries(self.stream, self.ignored, options.order, options.keys)
        else:
            recording = clocks.pair_despite_clock(self.stream, self.ignored, options.keys)
        recording.warnings += self.warnings
        return recording


def _read_entries(format: str, blocks: Iterator[bytes], options: ReadOptions, is_total_queue: bool = False) -> _Entries:
    # Invalid UTF-8 is an error only if it reaches a key or a value.
    text = (block.decode(errors="surrogateescape") for block in blocks)
    ignored: Counter[str] = Counter()
    warnings: list[str] = []
    fields = entries.FIELDS_WITH_ERROR if is_total_queue else entries.FIELDS
    if format == "jepsen-log":
        stream = entries.read_log(text, ignored, fields)
    else:
        spelling = Spelling(entries.SYNONYMS, (*entries.FIELDS, *options.ignore_fields), warnings)
        stream = (entries.read_edn if format == "jepsen-edn" else entries.read_json)(text, spelling, fields)
    if is_total_queue:
        stream = drains.unnest(drains.mark_empty_dequeues(stream))
    return _Entries(elle.with_default_process(elle.with_default_function(stream)), ignored, warnings)


def _read_jepsen(format: str, blocks: Iterator[bytes], options: ReadOptions) -> Recording:
    return _read_entries(format, blocks, options).pair(options)


def _read_jepsen_or_completions(
    format: str, blocks: Iterator[bytes], options: ReadOptions, real_time: bool = True
) -> Recording | elle.Completions:
    found = _read_entries(format, blocks, options)
    has_only_completions, stream = elle.detect_completions(found.stream)
    if has_only_completions:
        return elle.Completions(list(stream), found.warnings)
    return found._replace(stream=stream).pair(options, real_time)


def _check_kinds(history: History, model: str) -> None:
    for key in history.keys:
        columns = history.columns(key)
        for number, kind in zip(columns.numbers, columns.kinds, strict=True):
            if kind not in KINDS_BY_MODEL[model]:
                raise Unreadable(number, f"the {model} model has no {KINDS[kind]} operation")


def complete_transactions(history: TransactionHistory, initial: str | bytes | None, lines: Mapping[int, int]) -> None:
    """Apply `initial` and validate. `lines` maps transaction numbers to line numbers. Raises Unreadable."""
    try:
        check_history(history, history)
        if initial is not None:
            history.initial = _parse_initial(history, initial) | history.initial
            check_history(history, ())
        if history.model != BANK:
            index_writes(history, history)
    except InvalidTransaction as error:
        raise Unreadable(lines.get(error.number, error.number), error.problem) from None


def _parse_initial(history: TransactionHistory, text: str | bytes) -> dict[Any, Any]:
    """A map gives each key its own state. Any other value is the state of every key."""
    steps = (step for transaction in history for step in transaction.steps)
    keys = dict.fromkeys(each for action, key, _ in steps for each in (key if action == "transfer" else (key,)))
    value = parse_initial(text)
    if not isinstance(value, dict):
        return dict.fromkeys(keys, _to_initial_state(history.model, value))
    initial = {}
    for name, state in value.items():
        # JSON can only have strings as names.
        key = next((each for each in (to_atom(name), to_account(name)) if each in keys), None)
        if key is None:
            raise Unreadable(0, f"--initial has the key {show(to_atom(name))}, which no transaction uses")
        initial[key] = _to_initial_state(history.model, state)
    return initial


def _to_initial_state(model: str, value: Any) -> Any:
    if type(value) is edn.Symbol:
        raise Unreadable(0, f"--initial has the symbol {value}; write text in double quotes")
    return to_state(model, value)
