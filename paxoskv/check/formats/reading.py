"""Detects the format of a history and reads it."""

import itertools
import re
from collections import Counter
from collections.abc import Collection, Iterator
from typing import Any, BinaryIO, Final

from paxoskv.check.formats import jsonl
from paxoskv.check.formats.jepsen import entries, generic, key_value, knossos, workloads
from paxoskv.check.formats.jepsen.calls import Recording, pair_entries
from paxoskv.check.formats.jepsen.model_values import apply_initial, notation_of
from paxoskv.check.formats.jepsen.workloads import KINDS_BY_MODEL
from paxoskv.check.formats.keys import convert_with_keys
from paxoskv.check.formats.options import ReadOptions, check_choice
from paxoskv.check.formats.source import Progress, read_blocks
from paxoskv.check.formats.spelling import Spelling
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import KINDS, ROWS_MAX, History, Value
from paxoskv.check.model import Model, ModelHistory
from paxoskv.check.models import MultiRegister
from paxoskv.check.notation import printing_in

FORMATS: Final = ("auto", "jsonl", "jepsen-edn", "jepsen-json", "jepsen-log")
MODELS: Final = ("auto", *KINDS_BY_MODEL)

_DETECTION_BYTES: Final = 64 * 1024
_BOM: Final = b"\xef\xbb\xbf"
_JSON: Final = re.compile(rb'\s*+(\[\s*+)?\{\s*+(?=["}])')
_JSON_TOKEN: Final = re.compile(rb'"((?:[^"\\]++|\\.)*+)"?(\s*+:)?|[{}]')
_EDN_BLANK: Final = rb"(?:[\s,]++|;[^\n]*+)*+"
_EDN: Final = re.compile(rb"%b[\[(]?%b(?:(?:#[A-Za-z][\w./-]*+)?\s*+\{%b:|#_|[\])])" % ((_EDN_BLANK,) * 3))
_COMPRESSED: Final = (b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh")
_UTF_16: Final = (b"\xff\xfe", b"\xfe\xff")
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
    """Read a key-value history from a binary stream. Raises Unreadable.

    `format` is one of FORMATS and `model` one of MODELS. `initial` is the initial value of every key for which the
    history gives none: EDN for a Jepsen history, otherwise the value itself. `progress` is called with byte counts.
    `ReadOptions` describes the remaining arguments.
    """
    check_choice("model", model, MODELS)
    options = ReadOptions(keys, order, nil_reads, ignore_fields)
    format, blocks = _open(source, format, progress)

    def convert(recording: Recording) -> History:
        history = History(faults=recording.faults, rows_max=rows_max)
        key_value.add_calls(recording, history, model, initial, nil_reads)
        history.time_unit, history.ignored = recording.time_unit, recording.ignored
        history.warnings += recording.warnings
        return history

    if format == "jsonl":
        history = History(rows_max=rows_max)
        jsonl.read(blocks, history, options)
        if model != "auto":
            _check_kinds(history, model)
        if initial is not None:
            for key in history.keys:
                history.initial.setdefault(key, (initial, None))
    else:
        recording = _read_jepsen(format, blocks, options)
        workloads.unwrap_steps(recording)
        history = convert_with_keys(recording, keys, None, convert, progress)
    if not len(history):
        raise Unreadable(0, _EMPTY)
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
        raise Unreadable(0, "--nil-reads any applies only to key-value histories and the multi-register model")
    format, blocks = _open(source, format, progress)
    if format == "jsonl":
        raise Unreadable(
            1, 'this model needs Jepsen entries ("process", "type", "f", "value"), not key-value JSON Lines'
        )

    def convert(recording: Recording) -> ModelHistory:
        if nil_reads == "any":
            knossos.ignore_nil_reads(recording)
        with printing_in(notation_of(format)):
            history = generic.to_history(recording, model, format)
        if initial is not None:
            apply_initial(history, initial, format)
        history.warnings += recording.warnings
        return history

    history = convert_with_keys(_read_jepsen(format, blocks, options), keys, model, convert, progress)
    if not len(history):
        raise Unreadable(0, _EMPTY)
    return history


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
        if {b"type", b"f"} <= fields and not {b"kind", b"start"} <= fields:
            return "jepsen-json"
        if found[1]:
            raise Unreadable(1, "a JSON array, expected JSON Lines; convert it with: jq -c '.[]'")
        return "jsonl"
    if _EDN.match(head):
        return "jepsen-edn"
    if head.startswith(_COMPRESSED):
        raise Unreadable(1, "compressed; unpack it first, as in: zcat FILE | paxoskv check -")
    if head.startswith(_UTF_16):
        raise Unreadable(1, "UTF-16, expected UTF-8; convert it first, as in: iconv -f UTF-16 -t UTF-8 FILE")
    # A log can start with anything, and its first operation can be arbitrarily far in.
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


def _read_jepsen(format: str, blocks: Iterator[bytes], options: ReadOptions) -> Recording:
    # Invalid UTF-8 is an error only if it reaches a key or a value.
    text = (block.decode(errors="surrogateescape") for block in blocks)
    ignored: Counter[str] = Counter()
    warnings: list[str] = []
    if format == "jepsen-log":
        stream = entries.read_log(text, ignored)
    else:
        spelling = Spelling(entries.SYNONYMS, (*entries.FIELDS, *options.ignore_fields), warnings)
        stream = (entries.read_edn if format == "jepsen-edn" else entries.read_json)(text, spelling.check_entry)
    recording = pair_entries(stream, ignored, options.order)
    recording.warnings += warnings
    return recording


def _check_kinds(history: History, model: str) -> None:
    for key in history.keys:
        columns = history.columns(key)
        for number, kind in zip(columns.numbers, columns.kinds, strict=True):
            if kind not in KINDS_BY_MODEL[model]:
                raise Unreadable(number, f"the {model} model has no {KINDS[kind]} operation")
