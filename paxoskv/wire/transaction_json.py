"""A transaction and its results as JSON. `paxoskv txn --help` describes the format."""

from collections.abc import Sequence
from typing import Final

from paxoskv.core import operations
from paxoskv.core.errors import BadRequest, OutOfLimits
from paxoskv.core.numbers import INTEGER_MAX, INTEGER_MIN
from paxoskv.core.operations import APPEND, CAS, DELETE, EXPIRE, GET, INCR, PUT, SWAP, Argument, Condition, Expiry
from paxoskv.core.results import Result
from paxoskv.core.text import value_fields
from paxoskv.core.transaction import ACTIONS_MAX, CHECK, KEYS_MAX, Action
from paxoskv.wire import json_input

# By op: its kind, and its required and optional fields besides the op and the key.
OPS: Final[dict[str, tuple[int, tuple[str, ...], tuple[str, ...]]]] = {
    "check": (CHECK, (), ("version", "value", "exists")),
    "get": (GET, (), ()),
    "put": (PUT, ("value",), ("ttl", "keep_ttl", "if_version")),
    "delete": (DELETE, (), ("if_version",)),
    "cas": (CAS, ("expected", "value"), ("ttl", "keep_ttl")),
    "incr": (INCR, (), ("by", "ttl")),
    "append": (APPEND, ("suffix",), ()),
    "swap": (SWAP, ("value",), ("ttl", "keep_ttl")),
    "expire": (EXPIRE, ("ttl",), ("if_version",)),
    "persist": (EXPIRE, (), ("if_version",)),
}
_FORM: Final = 'a transaction is a JSON list of actions, such as [{"op": "get", "key": "a"}], or one action per line'


def read_actions(data: bytes) -> list[Action]:
    """Decode well-formed actions. The caller limits the size of `data`, and the node that of keys and values.

    Raises BadRequest, or its subclass OutOfLimits for too many keys or actions.
    """
    try:
        items = json_input.read_documents(data)
    except json_input.InvalidJson as error:
        raise BadRequest(f"the transaction is {error}") from None
    if len(items) == 1 and isinstance(items[0], list):
        items = items[0]
    elif not items or not all(isinstance(item, dict) for item in items):
        raise BadRequest(_FORM)
    if len(items) > ACTIONS_MAX:
        raise OutOfLimits(f"a transaction has at most {ACTIONS_MAX:,} actions; split it into smaller ones")
    actions = []
    for position, item in enumerate(items):
        try:
            actions.append(_read_action(item))
        except BadRequest as error:
            raise BadRequest(f"action {position}: {error}") from None
    if len({action.key for action in actions}) > KEYS_MAX:
        raise OutOfLimits(f"a transaction has at most {KEYS_MAX:,} keys; split it into smaller ones")
    return actions


def _read_action(fields: object) -> Action:
    if not isinstance(fields, dict) or type(op := fields.pop("op", None)) is not str or op not in OPS:
        raise BadRequest(f'an action is an object whose "op" is one of {", ".join(OPS)}')
    kind, required, optional = OPS[op]
    json_input.check_fields(fields, op, ("key", *required), optional)
    key = json_input.read_bytes(fields, "key")
    if kind == CHECK:
        return Action(CHECK, key, None, _read_check(fields))
    sets_value = kind in (PUT, CAS, SWAP)
    argument: Argument = None
    if sets_value or kind == APPEND:
        argument = json_input.read_bytes(fields, "value" if sets_value else "suffix")
    elif kind == INCR:
        argument = _read_increment(fields) if "by" in fields else 1
    condition: Condition = None
    if kind == CAS:
        condition = json_input.read_optional_bytes(fields, "expected")
    elif "if_version" in fields:
        condition = _read_version(fields, "if_version")
    expiry: Expiry = operations.NEVER if op == "persist" else None
    if json_input.read_flag(fields, "keep_ttl"):
        if "ttl" in fields:
            raise BadRequest("give ttl or keep_ttl, not both")
        expiry = operations.KEEP
    lifetime_ms = json_input.read_lifetime_ms(fields, may_be_infinite=sets_value)
    return Action(kind, key, argument, condition, expiry, lifetime_ms)


def _read_check(fields: dict[str, object]) -> Condition:
    if len(fields) != 2:  # The other one is the key.
        raise BadRequest("a check takes exactly one of version, value and exists")
    if "version" in fields:
        return _read_version(fields, "version")
    if "exists" in fields:
        return operations.EXISTS if json_input.read_flag(fields, "exists") else 0
    value = json_input.read_optional_bytes(fields, "value")
    return 0 if value is None else value


def _read_increment(fields: dict[str, object]) -> int:
    return json_input.read_integer(fields, "by", INTEGER_MIN, INTEGER_MAX, "a signed 64-bit integer")


def _read_version(fields: dict[str, object], name: str) -> int:
    return json_input.read_integer(fields, name, 0, operations.CONDITION_MAX, "a key's version, or 0 for an absent key")


def op_of(action: Action) -> str:
    """Return the action's "op"."""
    if action.kind == CHECK:
        return "check"
    return "persist" if action.expiry == operations.NEVER else operations.KIND_NAMES[action.kind]


def describe_results(actions: Sequence[Action], results: Sequence[Result]) -> dict[str, object]:
    """Describe a committed transaction. Each result has the JSON keys of the command that is named like its op."""
    return {"results": [_describe_result(action, result) for action, result in zip(actions, results, strict=True)]}


def _describe_result(action: Action, result: Result) -> dict[str, object]:
    fields = {"op": op_of(action)} | value_fields(action.key, "key") | {"version": result.version}
    if action.kind in (GET, SWAP):
        assert not isinstance(result.value, int)
        return fields | value_fields(result.value) | {"found": result.value is not None}
    if action.kind in (DELETE, EXPIRE):
        return fields | {"found": result.status == operations.OK}
    if action.kind in (INCR, APPEND):
        return fields | {"value" if action.kind == INCR else "length": result.value}
    return fields
