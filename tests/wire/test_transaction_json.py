"""The JSON reader makes the actions that the client's builder does, and refuses oversized input early."""

import base64
import json
import math

import pytest

from paxoskv.client.transactions.atomic import Actions
from paxoskv.core import units
from paxoskv.core.errors import BadRequest, OutOfLimits
from paxoskv.core.transaction import ACTIONS_MAX
from paxoskv.wire.transaction_json import op_of, read_actions


@pytest.mark.parametrize(
    ("op", "fields"),
    [
        *[("check", each) for each in ({"version": 7}, {"value": "v"}, {"value": ""}, {"value": None})],
        *[("check", {"exists": each}) for each in (True, False)],
        ("get", {}),
        ("put", {"value": "v", "ttl": 1.5, "keep_ttl": False, "if_version": 2**64 - 1}),
        ("put", {"value": -5, "keep_ttl": True}),
        ("put", {"value": "", "ttl": math.inf}),
        ("delete", {"if_version": 0}),
        *[("cas", {"expected": each, "value": "v", "ttl": 1e-9}) for each in (None, "", "old")],
        ("incr", {}),
        ("incr", {"by": -(2**63), "ttl": units.TTL_S_MAX}),
        ("append", {"suffix": "é"}),
        ("swap", {"value": "v", "keep_ttl": True}),
        ("expire", {"ttl": 5, "if_version": 3}),
        ("persist", {"if_version": 3}),
    ],
)
def test_an_action_is_the_same_as_the_builders(op, fields):
    [action] = read_actions(json.dumps([{"op": op, "key": "k", **fields}]).encode())
    assert [action] == getattr(Actions(), op)("k", **fields)._actions
    assert op_of(action) == op


@pytest.mark.parametrize("number", [b"5", b"1.50", b"1e400", pytest.param(b"9" * 100_000, id="huge")])
def test_a_number_is_stored_as_it_is_written(number):
    assert read_actions(b'[{"op": "put", "key": 1, "value": %s}]' % number)[0].argument == number


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_lines_quoted_numbers_and_wrapped_base64_are_accepted(encoding):
    put = {"op": "put", "key": "a", "value_base64": base64.encodebytes(bytes(100)).decode(), "if_version": "7"}
    text = json.dumps(put) + '\r\n\n{"op": "incr", "key": "b", "by": "-2", "ttl": "1m"}\n'
    expected = Actions().put("a", bytes(100), if_version=7).incr("b", -2, ttl=60)
    assert read_actions(text.encode(encoding)) == expected._actions


@pytest.mark.parametrize(
    ("data", "error", "reason"),
    [
        (b" ", BadRequest, "list of actions"),
        (b"1 " * 300_000, BadRequest, "list of actions"),
        (b'{"a":' * 50_000, BadRequest, "not valid JSON"),
        (b"[" + b"[]," * 300_000, OutOfLimits, "more parts"),
        (b'"' + b'\\"' * 300_000, BadRequest, "Unterminated"),
        (b'{"op": "incr", "key": "a", "by": %s}' % (b"9" * 300_000), BadRequest, "64-bit"),
        (b'{"op": "incr", "key": "a", "ttl": %s}' % (b"9" * 300_000), BadRequest, "time to live"),
        (b'{"op": "incr", "key": "a", "ttl": "%sx"}' % (b"9" * 300_000), BadRequest, "not a duration"),
        (b'{"op": "get", "key": "a", "%s": 1}' % (b"x" * 300_000), BadRequest, "no field"),
        (b'{"op": "get", "key": "a"}' * (ACTIONS_MAX + 1), OutOfLimits, "10,000 actions"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_oversized_input_gets_a_short_error(data, error, reason):
    with pytest.raises(BadRequest, match=reason) as caught:
        read_actions(data)
    assert (caught.type, len(str(caught.value)) < 200) == (error, True)


def test_the_largest_transaction_is_accepted():
    action = {"op": "put", "key": "a", "value": "[{,", "ttl": "1s", "keep_ttl": False, "if_version": "0"}
    assert len(read_actions(json.dumps([action] * ACTIONS_MAX).encode())) == ACTIONS_MAX
