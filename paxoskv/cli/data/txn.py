"""The command that runs one transaction, given as JSON."""

import base64
import json
import os
import sys
from typing import Any, BinaryIO, Final, NamedTuple

import click

from paxoskv import sync
from paxoskv.cli import value_fields
from paxoskv.cli.data.keys import DURATION, connection_options, escaped
from paxoskv.cli.streams import printing_result
from paxoskv.client.arguments import bytes_of
from paxoskv.client.results import ActionResult
from paxoskv.client.transactions.atomic import Actions
from paxoskv.core.errors import BadRequest, OutOfLimits
from paxoskv.core.limits import VALUE_BYTES_CEILING

_INPUT_BYTES_MAX: Final = 4 * VALUE_BYTES_CEILING
# By op, which is also the builder's method: its required and optional fields besides the key.
_FIELDS: Final[dict[str, tuple[tuple[str, ...], tuple[str, ...]]]] = {
    "check": ((), ("version", "value", "exists")),
    "get": ((), ()),
    "put": (("value",), ("ttl", "keep_ttl", "if_version")),
    "delete": ((), ("if_version",)),
    "cas": (("expected", "value"), ("ttl", "keep_ttl")),
    "incr": ((), ("by", "ttl")),
    "append": (("suffix",), ()),
    "swap": (("value",), ("ttl", "keep_ttl")),
    "expire": (("ttl",), ("if_version",)),
    "persist": ((), ("if_version",)),
}
_BYTES_FIELDS: Final = ("key", "value", "expected", "suffix")
# Elsewhere, a null is more likely a script's unset variable, and must not drop a condition.
_NULLABLE: Final = (("check", "value"), ("cas", "expected"))
_BASE64: Final = "_base64"


class _Action(NamedTuple):
    op: str
    arguments: dict[str, Any]

    def add_to(self, builder: Actions) -> None:
        getattr(builder, self.op)(**self.arguments)


@click.command(short_help="Run a transaction over several keys.")
@click.argument("text", metavar="[JSON]", required=False)
@click.option("--file", type=click.File("rb"), metavar="FILE", help="Read the transaction from this file.")
@connection_options
def txn(text: str | None, file: BinaryIO | None, **options: Any) -> None:
    """Apply a JSON list of actions, all or none. It is read from standard input if JSON is - or is left out.

    Each action is an object with "op", "key" and these fields:

    \b
        check    one of version, value (null: absent) and exists
        get
        put      value [ttl] [keep_ttl] [if_version]
        delete   [if_version]
        cas      expected (null: absent) value [ttl] [keep_ttl]
        incr     [by] [ttl]
        append   suffix
        swap     value [ttl] [keep_ttl]
        expire   ttl [if_version]
        persist  [if_version]

    A ttl is seconds, or text such as "30m". For binary data, use key_base64, value_base64, expected_base64 or
    suffix_base64. Checks see the state before the transaction, and other actions see the effects of earlier ones.

    Prints a line for each action: its op, key, version and any value, separated by tabs and escaped as by scan. If a
    condition fails, nothing changes and the exit code is 1. Reading or deleting an absent key is not a failure.

    \b
    Examples:
        paxoskv txn '[{"op": "incr", "key": "ada", "by": -5},
                      {"op": "incr", "key": "bob", "by": 5}]'
        paxoskv txn --file rename.json --json
        jq -c .actions plan.json | paxoskv txn
    """
    steps = _parse(_read(text, file))
    with sync.connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"]) as kv:
        builder = kv.atomic()
        for step in steps:
            step.add_to(builder)
        results = builder.commit()
    with printing_result():
        if options["as_json"]:
            click.echo(json.dumps({"results": list(map(_fields_of, steps, results))}))
        else:
            for line in map(_line_of, steps, results):
                click.echo(line)


def _read(text: str | None, file: BinaryIO | None) -> bytes:
    if text is not None and file is not None:
        raise click.UsageError("give the transaction as an argument or with --file, not both")
    if text is not None and text != "-":
        return os.fsencode(text)
    if text is None and file is None and sys.stdin.isatty():
        raise click.UsageError("give the transaction as an argument, with --file, or on standard input")
    data = (file or sys.stdin.buffer).read(_INPUT_BYTES_MAX + 1)
    if len(data) > _INPUT_BYTES_MAX:
        raise OutOfLimits(f"the transaction's JSON has more than {_INPUT_BYTES_MAX} bytes; split it into smaller ones")
    return data


def _parse(data: bytes) -> list[_Action]:
    """Decode and validate a transaction, so that bad input needs no connection."""
    if not data.strip():
        raise click.UsageError(
            "the transaction is empty; give its JSON as an argument, with --file or on standard input"
        )
    try:
        actions = json.loads(data, object_pairs_hook=_without_duplicates)
    except (ValueError, RecursionError) as error:
        hint = "; to read a file, use --file" if len(data) < 256 and b"\0" not in data and os.path.isfile(data) else ""
        raise click.UsageError(f"the transaction is not valid JSON: {error}{hint}") from None
    if type(actions) is not list:
        raise click.UsageError('a transaction is a JSON list of actions, such as [{"op": "get", "key": "a"}]')
    steps, builder = [], Actions()
    for position, action in enumerate(actions):
        try:
            steps.append(_parse_action(action))
            steps[-1].add_to(builder)
        except OutOfLimits:
            raise
        except (BadRequest, click.BadParameter) as error:
            raise click.UsageError(f"action {position}: {error}") from None
    return steps


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise ValueError(f"an object has the field {name!r} twice")
        fields[name] = value
    return fields


def _parse_action(action: object) -> _Action:
    if not isinstance(action, dict) or type(op := action.get("op")) is not str or op not in _FIELDS:
        raise BadRequest(f'an action is an object whose "op" is one of {", ".join(_FIELDS)}')
    required, optional = ("key", *_FIELDS[op][0]), _FIELDS[op][1]
    arguments: dict[str, Any] = {}
    for field, value in action.items():
        if field == "op":
            continue
        name = field.removesuffix(_BASE64)
        if name not in required + optional or (name != field and name not in _BYTES_FIELDS):
            raise BadRequest(f"{op} has no field {field!r}; it takes {', '.join(required + optional)}")
        if name in arguments:
            raise BadRequest(f"give {name} or {name}{_BASE64}, not both")
        arguments[name] = None if value is None and (op, name) in _NULLABLE else _parse_value(field, value)
    if missing := [name for name in required if name not in arguments]:
        raise BadRequest(f"{op} needs the field {missing[0]}")
    return _Action(op, arguments)


def _parse_value(field: str, value: object) -> object:
    """Convert what JSON cannot express. The builder validates the rest."""
    if value is None:
        raise BadRequest(f"{field} cannot be null")
    if field.removesuffix(_BASE64) in _BYTES_FIELDS:
        if not isinstance(value, str):
            raise BadRequest(f"{field} must be a string; put it in quotes")
        try:
            return base64.b64decode(value, validate=True) if field.endswith(_BASE64) else bytes_of(value, field)
        except ValueError:
            raise BadRequest(f"{field} is not valid base64") from None
    if field in ("keep_ttl", "exists") and type(value) is not bool:
        raise BadRequest(f"{field} must be true or false")
    return DURATION.convert(value, None, None) if field == "ttl" and isinstance(value, str) else value


def _fields_of(step: _Action, result: ActionResult) -> dict[str, object]:
    """Describe a result with the JSON keys of the command of the same name."""
    fields = {"op": step.op} | value_fields(step.arguments["key"], "key") | {"version": result.version}
    if step.op in ("get", "swap"):
        return fields | value_fields(result.value) | {"found": result.value is not None}
    if result.value is None:
        return fields
    return fields | {{"incr": "value", "append": "length"}.get(step.op, "found"): result.value}


def _line_of(step: _Action, result: ActionResult) -> str:
    columns = [step.op, escaped(step.arguments["key"]), str(result.version)]
    if type(result.value) is bytes:
        columns.append(escaped(result.value))
    elif type(result.value) is int:
        columns.append(str(result.value))
    return "\t".join(columns)
