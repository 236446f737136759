"""The outcome of checking one file, as text and JSON. It holds no history, so a worker can return it cheaply."""

import json
import shlex
from dataclasses import asdict, dataclass, field
from typing import Any, Final, Self

import click

from paxoskv.check import History, KeyVerdict, Result, Verdict, Way
from paxoskv.check.elements.accounting import describe_counts, names_by_fate
from paxoskv.check.elements.calls import NAMED_MAX
from paxoskv.check.formats import line_of_operation
from paxoskv.check.model.model import ModelHistory
from paxoskv.check.models import property_of
from paxoskv.check.sentences import count_of, list_witness, printable, quote
from paxoskv.cli import make_console

LINEARIZABLE: Final = 0
ILLEGAL: Final = 1
ERROR: Final = 2
UNDECIDED: Final = 3

EXIT_CODES: Final = {Verdict.ILLEGAL: ILLEGAL, Verdict.UNKNOWN: UNDECIDED, Verdict.OK: LINEARIZABLE}
_RANKS: Final = {Verdict.ILLEGAL: 0, Verdict.UNKNOWN: 1, Verdict.OK: 2}
_KEYS_SHOWN_MAX: Final = 20


@dataclass(slots=True)
class Outcome:
    """Everything that the command prints about one file."""

    exit_code: int
    headline: str
    fields: dict[str, Any]
    """The --json object."""
    findings: list[str] = field(default_factory=list)
    table: list[tuple[str, ...]] = field(default_factory=list)
    statistics: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    diagnostics: list[str] = field(default_factory=list)
    """Lines for standard error."""

    @classmethod
    def error(cls, file: str, code: str, reason: str) -> Self:
        """The file could not be checked."""
        message = f"{'standard input' if file == '-' else file}: {reason}"
        fields = {"file": file, "error": code, "definite": True, "message": message}
        return cls(ERROR, printable(f"{code}: {reason}"), fields, diagnostics=[printable(f"{code}: {message}")])

    @classmethod
    def undecided(cls, file: str, reason: str, *, timed_out: bool = False) -> Self:
        """The check ended before there was a result for any key."""
        fields = {"file": file, "verdict": "unknown", "timed_out": timed_out, "message": reason, "keys": []}
        return cls(UNDECIDED, f"undecided: {reason}", fields)

    @classmethod
    def from_result(cls, file: str, history: History | ModelHistory, result: Result, read_s: float) -> Self:
        """The check ran to its end or its time limit."""
        warnings = [*history.warnings, *result.warnings]
        keying = history.keying
        fields = {
            "file": file,
            "verdict": result.verdict.value,
            "timed_out": result.timed_out,
            "operations": result.operations,
            "clients": result.clients,
            "outcomes": result.outcomes,
            "ways": result.ways,
            "read_s": round(read_s, 3),
            "check_s": round(result.seconds, 3),
            "keying": None if keying is None else keying.to_json(),
            "warnings": warnings,
            "ignored": dict(history.ignored),
            "keys": [_key_fields(key) for key in result.keys],
        }
        ranked = sorted(result.keys, key=lambda key: _RANKS[key.verdict])
        return cls(
            EXIT_CODES[result.verdict],
            _headline(result, property_of(history)),
            fields,
            findings=_findings([key for key in ranked if key.sentence], history),
            table=[_table_row(key) for key in ranked[:_KEYS_SHOWN_MAX]],
            statistics=_statistics(result, read_s),
            notes=[
                *_element_notes(result),
                *([] if keying is None else [f"keys: {keying}"]),
                *(f"ignored {reason}: {count:,}" for reason, count in history.ignored.items()),
            ],
            diagnostics=[f"warning: {warning}" for warning in warnings],
        )

    def add_suggestion(self, initial: str) -> None:
        """Mention an --initial value with which the history passes."""
        self.fields["suggested_initial"] = initial
        self.notes.append(
            f"If the keys did not start empty: the history passes with --initial {printable(shlex.quote(initial))}"
        )

    def suggest_nil_reads(self) -> None:
        """Mention that the history passes with Knossos' reading of nil."""
        self.fields["suggested_nil_reads"] = "any"
        self.notes.append(
            "The history fails only on reads of nil, which Knossos accepts in any state. "
            "If nil means that a read has no result, use --nil-reads any"
        )

    def print_details(self) -> None:
        """Print the full text form, which ends with the verdict."""
        from rich.table import Column, Table

        for line in self.findings:
            click.echo(line)
        if self.table:
            names = Column("key", overflow="fold")
            table = Table(names, "operations", "verdict", box=None, padding=(0, 2, 0, 0))
            for row in self.table:
                table.add_row(*row)
            make_console().print(table, markup=False)
        for line in (*self.statistics, *self.notes):
            click.echo(line)
        if "report" in self.fields:
            click.echo(f"report: {self.fields['report']}")
        elif self.exit_code == ILLEGAL:
            click.echo("For a timeline, add --html report.html")
        click.echo(self.headline)


def _headline(result: Result, passed: str) -> str:
    if result.verdict is not Verdict.UNKNOWN:
        return passed if result.verdict is Verdict.OK else f"NOT {passed}"
    if result.timed_out:
        return "undecided: timed out; raise --timeout"
    if not result.answered:
        return f"unknown: none of the {result.operations:,} calls was answered, so the history proves nothing"
    if Way.TOTAL_QUEUE.value in result.ways:
        return "unknown: loss cannot be decided without a final drain, and a result for every drain"
    return "unknown: the search ran out of its budget or of memory"


def _key_name(key: KeyVerdict) -> str:
    return quote(key.key) if key.key else "the only key"


def _key_fields(key: KeyVerdict) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "key": key.key.decode(errors="backslashreplace"),
        "verdict": key.verdict.value,
        "way": key.way.value,
        "why": key.why,
        "operations": key.operations,
        "states": key.states,
        "seconds": round(key.seconds, 6),
    }
    if key.sentence:
        fields["sentence"] = key.sentence
    if key.witness:
        fields["witness"] = [json.loads(line_of_operation(each, number=each.number)) for each in key.witness]
    if key.counterexample is not None:
        fields["counterexample"] = key.counterexample.to_json()
    if key.elements is not None:
        fields["elements"] = asdict(key.elements)
    return fields


def _findings(keys: list[KeyVerdict], history: History | ModelHistory) -> list[str]:
    lines = []
    for key in keys[:_KEYS_SHOWN_MAX]:
        lines.append(f"{_key_name(key)}: {key.sentence}")
        if isinstance(history, History):
            witness = list_witness(key.witness, history.time_unit, history.notation, history.number_unit)
            lines += [f"    {line}" for line in witness]
        if key.counterexample is not None:
            lines += [f"    {line}" for line in key.counterexample.lines()]
        lines.append("")
    if len(keys) > _KEYS_SHOWN_MAX:
        lines += [f"and {len(keys) - _KEYS_SHOWN_MAX:,} more keys like these; --json shows all", ""]
    return lines


def _element_notes(result: Result) -> list[str]:
    counts = describe_counts(result.keys)
    is_cut_short = any(sum(len(names) for _, names in each) > NAMED_MAX for each in names_by_fate(result.keys).values())
    return [f"elements: {counts}" + "; --json lists all" * is_cut_short] if counts else []


def _table_row(key: KeyVerdict) -> tuple[str, ...]:
    return _key_name(key), f"{key.operations:,}", key.verdict.value


def _statistics(result: Result, read_s: float) -> list[str]:
    hidden = len(result.keys) - _KEYS_SHOWN_MAX
    lines = [f"and {hidden:,} more keys; --json shows all", ""] if hidden > 0 else [""]
    for kind, outcomes in result.outcomes.items():
        lines.append(f"{printable(kind):>8}  " + ", ".join(f"{count:,} {name}" for name, count in outcomes.items()))
    lines.append(
        f"{count_of(result.operations, 'operation')} of {count_of(result.clients, 'client')} "
        f"on {count_of(len(result.keys), 'key')}, read in {read_s:.2f} s, checked in {result.seconds:.2f} s"
    )
    return lines
