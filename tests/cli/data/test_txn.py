"""`paxoskv txn` against a real cluster: input, output and exit codes."""

import json

import pytest
from click.testing import CliRunner
from client.fake_node import threaded_nodes
from harness.ttl import TTL_EXCESS_S

from paxoskv.cli import main
from paxoskv.core import features


def txn(paxoskv, *actions, flags=("--json",)):
    return paxoskv("txn", json.dumps(actions), *flags)


def offline(*arguments, stdin=None):
    return CliRunner().invoke(main, ["txn", *arguments, "--endpoints", "127.0.0.1:1"], input=stdin)


def test_each_action_has_the_json_keys_of_its_command(paxoskv):
    steps = [
        ({"op": "check", "value": None}, {}),
        ({"op": "get"}, {"value": None, "found": False}),
        ({"op": "cas", "expected": None, "value": "4"}, {}),
        ({"op": "incr", "by": -1}, {"value": 3}),
        ({"op": "append", "suffix": "0"}, {"length": 2}),
        ({"op": "swap", "value": "x", "ttl": "30m"}, {"value": "30", "found": True}),
        ({"op": "persist"}, {"found": True}),
        ({"op": "delete"}, {"found": True}),
        ({"op": "expire", "ttl": 5}, {"found": False}),
        ({"op": "put", "value": "y", "ttl": 3600, "if_version": 0}, {}),
    ]
    done = txn(paxoskv, *[action | {"key": "each"} for action, _ in steps])
    assert (done.exit_code, done.stderr) == (0, "")
    results = json.loads(done.stdout)["results"]
    versions = [result.pop("version") for result in results]
    assert results == [{"op": action["op"], "key": "each"} | fields for action, fields in steps]
    stored = json.loads(paxoskv("get", "each", "--json").stdout)
    assert stored == {"value": "y", "version": versions[-1], "found": True}
    assert 0 < float(paxoskv("ttl", "each").stdout) <= 3600 + TTL_EXCESS_S


def test_binary_data_is_base64_in_json_and_escaped_in_text(paxoskv):
    get = {"op": "get", "key_base64": "/gk="}
    done = txn(paxoskv, get | {"op": "put", "value_base64": "/wo="}, get)
    result = json.loads(done.stdout)["results"][1]
    assert (result["key_base64"], result["value_base64"]) == ("/gk=", "/wo=")
    text = txn(paxoskv, get, {"op": "get", "key": "none"}, flags=()).stdout
    assert text == f"get\t\\xfe\\x09\t{result['version']}\t\\xff\\x0a\nget\tnone\t0\n"


def test_the_transaction_may_come_from_a_file_or_standard_input(paxoskv, tmp_path):
    text = b'[{"op": "incr", "key": "sources"}]'
    (path := tmp_path / "t.json").write_bytes(text)
    runs = [paxoskv("txn", "--file", str(path)), paxoskv("txn", "-", stdin=text), paxoskv("txn", stdin=text)]
    assert [run.stdout.split("\t")[-1] for run in runs] == ["1\n", "2\n", "3\n"]
    assert "use --file" in offline(str(path)).stderr
    assert "use --file" in offline(f"@{path}").stderr
    assert paxoskv("txn", "--file=~/t.json", HOME=str(tmp_path)).stdout.endswith("\t4\n")
    assert "not both" in offline("[]", "--file", str(path)).stderr
    assert txn(paxoskv).stdout == '{"results": []}\n'


@pytest.mark.parametrize(
    ("action", "code", "error"),
    [({"op": "check", "exists": False}, 1, "condition-failed"), ({"op": "incr"}, 3, "not-an-integer")],
)
def test_a_failed_action_is_named_and_nothing_changes(paxoskv, action, code, error):
    version = int(paxoskv("put", "taken", "text").stdout)
    done = txn(paxoskv, {"op": "put", "key": "other", "value": "1"}, action | {"key": "taken"})
    printed = json.loads(done.stdout)
    assert f"action 1 ({action['op']} of 'taken')" in printed.pop("message")
    expected = {"error": error, "definite": True, "action": 1, "key": "taken", "value": "text", "version": version}
    assert (done.exit_code, printed) == (code, expected)
    assert paxoskv("get", "other").exit_code == 1


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (b"", "is empty"),
        (b'[{"op": "get",]', "line 1 column"),
        (b'["\xff"]', "not valid JSON"),
        pytest.param(b"[" * 100_000, "not valid JSON", id="nested"),
        (b'[{"op": "get", "key": "a"}]\n[]', "a JSON list of actions"),
        (b'{"op": "get", "key": "a"}\n{"op": "get"', "line 2 column"),
        (b'[{"op": "get", "key": "a"}, 7]', "action 1: an action"),
        (b'[{"op": ["get"], "key": "a"}]', "is one of check, get"),
        (b'[{"op": "get", "key": "a", "key": "b"}]', "'key' twice"),
        (b'[{"op": "get", "key": "a", "key_base64": "YQ=="}]', "not both"),
        (b'[{"op": "get", "key_base64": "\xc3\xa9!"}]', "not valid base64"),
        (b'[{"op": "get", "key": "\\ud800"}]', "UTF-8"),
        (b'[{"op": "put", "key": "a"}]', "needs the field value"),
        (b'[{"op": "put", "key": "a", "value": {}}]', "must be a string"),
        (b'[{"op": "delete", "key": "a", "if_version": ""}]', "plain digits"),
        (b'[{"op": "delete", "key": "a", "if_version": 1e17}]', "plain digits"),
        (b'[{"op": "put", "key": "a", "value": "", "version": 1}]', "no field 'version'"),
        (b'[{"op": "put", "key": "a", "value": "", "if_version": null}]', "cannot be null"),
        (b'[{"op": "put", "key": "a", "value": "", "keep_ttl": "no"}]', "true or false"),
        (b'[{"op": "put", "key": "a", "value": "", "ttl": "soon"}]', "not a duration"),
        (b'[{"op": "expire", "key": "a", "ttl": NaN}]', "a time to live is"),
        (b'[{"op": "incr", "key": "a", "by": 1.5}]', "64-bit integer"),
        (b'[{"op": "check", "key": "a"}]', "exactly one of"),
    ],
)
def test_bad_input_is_refused_before_connecting(text, reason):
    done = offline("--json", stdin=text)
    printed = json.loads(done.stdout)
    assert (done.exit_code, printed["error"]) == (2, "bad-usage")
    assert reason in printed["message"]


def test_too_many_keys_are_refused_before_connecting():
    done = offline(json.dumps([{"op": "get", "key": str(number)} for number in range(1001)]))
    assert done.exit_code == 3
    assert "1,000 keys" in done.stderr


def test_a_lost_answer_exits_with_4():
    with threaded_nodes(1) as nodes:
        (node,) = nodes.nodes
        node.capabilities, node.cut_before_execute = (features.TRANSACTIONS,), True
        arguments = ["txn", '[{"op": "delete", "key": "a"}]', "--endpoints", node.address]
        done = CliRunner().invoke(main, arguments)
    assert done.exit_code == 4
    assert "after the transaction was sent" in done.stderr
