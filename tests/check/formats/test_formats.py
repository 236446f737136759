"""Linearizable, non-linearizable and malformed histories in every input format."""

import io
import json
import re

import pytest
from click.testing import CliRunner

from paxoskv.check.checker import check
from paxoskv.check.formats import jsonl
from paxoskv.check.formats.reading import read
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import History
from paxoskv.check.verdict import Verdict
from paxoskv.cli import main

GOOD = {
    "EDN, a map on each line": """
        {:process 0, :type :invoke, :f :write, :value 1}
        {:process 0, :type :ok, :f :write, :value 1}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value 1}""",
    "EDN, a list with a comment in it": """
        ({:type :invoke, :f :write, :value 0, :process 0}
         {:type :ok, :f :write, :value 0, :process 0}
         ; now it is 0
         {:type :invoke, :f :read, :value nil, :process 1}
         {:type :ok, :f :read, :value 0, :process 1})""",
    "EDN, a vector with indices, times and a nemesis": """
        [{:type :invoke, :f :read, :value nil, :process 0, :time 10, :index 0}
         {:type :info, :f :start, :process :nemesis, :value "cutting", :time 12, :index 1}
         {:type :ok, :f :read, :value nil, :process 0, :time 14, :index 2}]""",
    "EDN, keys of jepsen.independent": """
        {:process 0, :type :invoke, :f :write, :value [7 1]}
        {:process 1, :type :invoke, :f :cas, :value [8 [1 2]]}
        {:process 0, :type :ok, :f :write, :value [7 1]}
        {:process 1, :type :fail, :f :cas, :value [8 [1 2]]}
        {:process 1, :type :invoke, :f :read, :value [8 nil]}
        {:process 1, :type :ok, :f :read, :value [8 nil]}""",
    "EDN, keys and versions, as in the etcd tests": """
        {:process 0, :type :invoke, :f :write, :value [0 [nil 3]]}
        {:process 0, :type :ok, :f :write, :value [0 [1 3]]}
        {:process 1, :type :invoke, :f :read, :value [0 [nil nil]]}
        {:process 1, :type :ok, :f :read, :value [0 [1 3]]}
        {:process 0, :type :invoke, :f :cas, :value [0 [nil [3 4]]]}
        {:process 0, :type :ok, :f :cas, :value [0 [2 [3 4]]]}
        {:process 0, :type :invoke, :f :cas, :value [0 [nil [3 5]]]}
        {:process 0, :type :fail, :f :cas, :value [0 [nil [3 5]]]}
        {:process 1, :type :invoke, :f :read, :value [1 [nil nil]]}
        {:process 1, :type :ok, :f :read, :value [1 [nil nil]]}""",
    "EDN, versions without keys, as in per-key files": """
        {:process 0, :type :invoke, :f :write, :value [nil 3]}
        {:process 0, :type :ok, :f :write, :value [1 3]}
        {:process 1, :type :invoke, :f :read, :value [nil nil]}
        {:process 1, :type :ok, :f :read, :value [1 3]}""",
    "EDN, vectors that begin with nil": """
        {:process 0, :type :invoke, :f :write, :value [nil 3]}
        {:process 0, :type :ok, :f :write, :value [nil 3]}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value [nil 3]}""",
    "EDN, an unknown outcome that is observed much later": """
        {:process 0, :type :invoke, :f :write, :value 1}
        {:process 0, :type :info, :f :write, :value :timed-out}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value nil}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value 1}""",
    "EDN, a list that is appended to": """
        {:process 0, :type :invoke, :f :append, :key "k", :value 1}
        {:process 0, :type :ok, :f :append, :key "k", :value 1}
        {:process 0, :type :invoke, :f :read, :key "k", :value nil}
        {:process 0, :type :ok, :f :read, :key "k", :value [1]}""",
    "EDN, a register that holds vectors": """
        {:process 0, :type :invoke, :f :write, :value [1 2]}
        {:process 0, :type :ok, :f :write, :value [1 2]}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value [1 2]}
        {:process 1, :type :invoke, :f :cas, :value [[1 2] []]}
        {:process 1, :type :ok, :f :cas, :value [[1 2] []]}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value []}""",
    "EDN, a list that is written and appended to": """
        {:process 0, :type :invoke, :f :write, :value [1 2]}
        {:process 0, :type :ok, :f :write, :value [1 2]}
        {:process 0, :type :invoke, :f :append, :value 3}
        {:process 0, :type :ok, :f :append, :value 3}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value [1 2 3]}
        {:process 0, :type :invoke, :f :write, :value []}
        {:process 0, :type :ok, :f :write, :value []}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value []}""",
    "EDN, maps in another order": """
        {:process 0, :type :invoke, :f :write, :value {:a 1, :b #{{:c 1, :d 2}}}}
        {:process 0, :type :ok, :f :write, :value {:a 1, :b #{{:c 1, :d 2}}}}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value {:b #{{:d 2, :c 1}}, :a 1}}""",
    "EDN, transactions of which one has an error and no value": """
        {:process 0, :type :invoke, :f :txn, :value [[:append 1 2]]}
        {:process 0, :type :info, :f :txn, :value nil, :error :timed-out}
        {:process 1, :type :invoke, :f :txn, :value [[:r 1 nil]]}
        {:process 1, :type :fail, :f :txn, :value :conflict}
        {:process 1, :type :invoke, :f :txn, :value [[:r 1 nil]]}
        {:process 1, :type :ok, :f :txn, :value [[:r 1 [2]]]}""",
    "EDN, a surrogate pair": """
        {:process 0, :type :invoke, :f :write, :value "\\ud83d\\ude00"}
        {:process 0, :type :ok, :f :write, :value "\\ud83d\\ude00"}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value "\U0001f600"}""",
    "a log": """
        INFO  jepsen.util - 0\t:invoke\t:read\tnil
        something else
        INFO  jepsen.util - 2\t:invoke\t:write\t4
        INFO  jepsen.util - 0\t:ok\t:read\t4
        INFO  jepsen.util - 2\t:info\t:write\t:timed-out
        INFO  jepsen.util - 1\t:invoke\t:cas\t[4 3]
        INFO  jepsen.util - 1\t:ok\t:cas\t[4 3]""",
    "JSON Lines": """
        {"client": 1, "kind": "put", "key": "x", "value": "a", "start": 0, "finish": 1}

        {"client": 2, "kind": "get", "key": "x", "start": 2, "finish": 3, "result": "a"}""",
    "JSON Lines, unused fields with empty values": """
        {"key": "x", "initial": "b", "version": null}
        {"key": "x", "initial": "b", "version": null}
        {"client": 1, "kind": "put", "key": "x", "value": "a", "expected": null, "by": 0, "start": 0, "finish": 1}
        {"client": 2, "kind": "get", "key": "x", "value": "", "expected": "", "start": 2, "finish": 3, "result": "a"}
        {"client": 2, "kind": "delete", "key": "x", "value": null, "start": 4, "finish": 5, "result": true}""",
}
BAD = {
    "EDN, a map on each line": """
        {:process 0, :type :invoke, :f :write, :value 1}
        {:process 0, :type :ok, :f :write, :value 1}
        {:process 1, :type :invoke, :f :read, :value nil}
        {:process 1, :type :ok, :f :read, :value nil}""",
    "EDN, a read of a failed write's value": """
        [{:type :invoke, :process 1, :f :read, :value nil}
        {:type :invoke, :process 101, :f :write, :value 3}
        {:type :fail, :process 101, :f :write, :value 3, :error [:temporarily-unavailable nil]}
        {:type :ok, :process 1, :f :read, :value 3}]""",
    "EDN, two successful cas operations on one value": """
        {:process 0, :type :invoke, :f :cas, :value [nil 1]}
        {:process 1, :type :invoke, :f :cas, :value [nil 2]}
        {:process 0, :type :ok, :f :cas, :value [nil 1]}
        {:process 1, :type :ok, :f :cas, :value [nil 2]}""",
    "EDN, a read of an older version": """
        {:process 0, :type :invoke, :f :write, :value [0 [nil 3]]}
        {:process 0, :type :ok, :f :write, :value [0 [1 3]]}
        {:process 0, :type :invoke, :f :write, :value [0 [nil 3]]}
        {:process 0, :type :ok, :f :write, :value [0 [2 3]]}
        {:process 1, :type :invoke, :f :read, :value [0 [nil nil]]}
        {:process 1, :type :ok, :f :read, :value [0 [1 3]]}""",
    "EDN, a counter": """
        {:process 0, :type :invoke, :f :add, :value 2}
        {:process 0, :type :ok, :f :add, :value 2}
        {:process 0, :type :invoke, :f :read, :value nil}
        {:process 0, :type :ok, :f :read, :value 4}""",
    "a log": """
        INFO  jepsen.util - 2\t:invoke\t:write\t4
        INFO  jepsen.util - 2\t:ok\t:write\t4
        INFO  jepsen.util - 0\t:invoke\t:read\tnil
        INFO  jepsen.util - 0\t:ok\t:read\t3""",
    "JSON Lines": """
        {"client": 1, "kind": "put", "key": "x", "value": "a", "start": 0, "finish": 1}
        {"client": 2, "kind": "get", "key": "x", "start": 2, "finish": 3, "result": null}""",
}
WRITE = "{:process 0, :type :invoke, :f :write, :value 1}"
CALL = '{"client": 1, "kind": "put", "key": "x", "value": "a", "start": 0, "finish": 1}'
UNREADABLE = {
    "": "the history is empty",
    "hello": "line 1: expected JSON Lines, a Jepsen history in EDN or JSON, or a Jepsen log",
    '{"client": 1, "kind": "get", "start": 0, "finish": 1, "result": null}\n{"': "line 2: expected one JSON object",
    '{"client": 1, "kind": "putt", "start": 0, "finish": 1}': 'line 1: kind is "putt"',
    '{"kind": "get", "start": 0, "finish": 1}': 'line 1: "client" is missing',
    '{"client": 1, "kind": "get", "start": 2, "finish": 1, "result": null}': "line 1: it finishes at 1",
    CALL.replace('"start"', '"expected": "b", "start"'): 'line 1: "expected" belongs to cas, not to put',
    CALL.replace('"start"', '"by": 2, "start"'): 'line 1: "by" belongs to incr, not to put',
    CALL.replace("put", "incr"): 'line 1: "value" does not belong to incr, use "by" for the amount',
    CALL.replace("put", "get"): 'line 1: "value" does not belong to get, use "result" for the value read',
    CALL.replace("put", "get").replace('"value": "a"', '"if_version": 1'): 'line 1: "if_version" belongs to put and',
    CALL.replace('"start"', '"value_base64": "Yg==", "start"'): 'line 1: "value" is given both as text and as "value_b',
    CALL.replace('"start"', '"key_base64": "Yg==", "start"'): 'line 1: "key" is given both as text and as "key_base64"',
    CALL + '\n{"key": "x", "key_base64": "eA==", "initial": "a"}': 'line 2: "key" is given both as text and as',
    CALL + "\n" + '{"key": "x", "initial": "a"}\n{"key": "x", "initial": "b"}': "line 3: another line gives",
    CALL + "\n" + '{"key": "x", "initial": "a", "version": 0}': 'line 2: "version" must not be 0 for an existing key',
    CALL + "\n" + '{"key": "x", "initial": null, "version": -1}': 'line 2: "version" must not be -1',
    # The error depends on this Python's recursion limit.
    CALL + "\n" + 5000 * '{"x":' + "1" + 5000 * "}": "line 2: expected ",
    WRITE + "\n{:process 0, :type :ok, :f :read, :value 1}": "line 2: process 0 completes :read",
    WRITE + "\n{:process 0, :type :maybe, :f :write}": "line 2: :type is :maybe",
    WRITE.replace(":write", ":fly"): "line 1: :f is :fly",
    WRITE[:-1]: "line 1: ",
    WRITE.replace(":invoke", ":ok"): "line 1: process 0 completes :write without an invocation",
    WRITE + "\n" + WRITE: "line 2: process 0 invokes :write while its :write of line 1 is still open",
    WRITE.replace("}", ", :time 1e999}"): "line 1: :time is inf",
    WRITE.replace(":value 1", ":value " + 5000 * "9"): "line 1: a number of more than",
    "[" + WRITE + "\n;\n{:type :ok}]": "line 3: the entry has no :process",
    WRITE.replace(":invoke", "{:a 1}"): 'line 1: :type is "{:a 1}"',
    WRITE.replace(":write", "[1]"): "line 1: :f is :[1]",
    WRITE.replace("1}", r'"\ud800"}'): "line 1: the operation's key or value is not valid UTF-8",
    WRITE.replace("1}", r"\udc00}"): "line 1: the operation's key or value is not valid UTF-8",
    WRITE.replace("1}", 5000 * "#a " + "1}"): "line 1: nesting is deeper than the limit of 100",
    WRITE.replace("1}", 5000 * "#_ " + "1}"): "line 1: nesting is deeper than the limit of 100",
    WRITE.replace("1}", "[7 1]}") + "\n{:process 0, :type :ok, :f :write, :value [8 1]}": (
        "line 2: process 0 completes an operation on key 8, but line 1 invoked it on key 7"
    ),
    WRITE.replace("1}", "[nil 1]}") + "\n{:process 1, :type :invoke, :f :read, :value [nil nil]}"
    "\n{:process 1, :type :ok, :f :read, :value 1}": "line 3: the :value is 1, expected [version value]",
    WRITE.replace(":write", ":add") + "\n{:process 1, :type :invoke, :f :read, :value nil}"
    "\n{:process 1, :type :ok, :f :read, :value #{0 1}}": "line 3: :read returns #{0 1}, as in a set workload",
    "[]": "the history is empty: it has no client operations",
    '{"fault": "kill", "start": 0}': "the history is empty: it has no client operations",
    '[{"client": 1}]': "line 1: a JSON array, expected JSON Lines",
    "\x1f\x8b\b": "line 1: not valid UTF-8 (invalid start byte); unpack",
    "\xff\xfe{\0\n\0": "save it as UTF-8",
    "INFO  jepsen.util - 0\t:invoke\t:write\t4\nINFO  jepsen.util - 0\t:o": "line 2: ",
    "0\t:invoke\t:write\t4\n0\tok\t:write\t4": "line 2: ",
    "1\t:invoke\t:read\tnil\n1\t:ok\t:read": "line 2: the operation has no value",
    "1\t:invoke\t:read\tnil\n1\t:ok\t:read\t4": "line 2: no line break at the end",
}


def dedent(text: str) -> str:
    return re.sub(r"^\n? +", "", text, flags=re.MULTILINE) + "\n"


def parse_history(text: str) -> History:
    return read(io.BytesIO(dedent(text).encode()))


@pytest.mark.parametrize("name", GOOD)
def test_linearizable_histories_pass(name: str) -> None:
    history = parse_history(GOOD[name])
    assert len(history) > 0
    assert check(history).verdict is Verdict.OK


@pytest.mark.parametrize("name", BAD)
def test_violations_are_detected(name: str) -> None:
    result = check(parse_history(BAD[name]))
    assert result.verdict is Verdict.ILLEGAL
    assert all(1 <= len(key.witness) <= 6 and key.sentence for key in result.violations)


@pytest.mark.parametrize("text", UNREADABLE)
def test_parse_errors_name_the_line(text: str) -> None:
    with pytest.raises(Unreadable) as caught:
        read(io.BytesIO(text.encode("latin1")))
    assert UNREADABLE[text] in str(caught.value)


@pytest.mark.parametrize("name", GOOD)
def test_byte_order_marks_and_carriage_returns_are_ignored(name: str) -> None:
    text = dedent(GOOD[name])
    plain = list(read(io.BytesIO(text.encode())))
    assert list(read(io.BytesIO(b"\xef\xbb\xbf" + text.replace("\n", "\r\n").encode()))) == plain


@pytest.mark.parametrize("option", [{"format": "json"}, {"model": "set"}])
def test_unknown_formats_and_models_are_named(option: dict[str, str]) -> None:
    with pytest.raises(ValueError, match=rf"{next(iter(option))} is .* one of auto"):
        read(io.BytesIO(CALL.encode()), **option)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("initial", "call", "read_"),
    [
        ("[1]", ":append, :value 2", "[1 2]"),
        ("[1 2]", ":write, :value [3]", "[3]"),
        ('"a b!"', ':cas, :value ["a b!" "c"]', '"c"'),
        ('"a b!"', ':append, :value "c"', '"a b!c"'),
        ("a", ':cas, :value ["a" "c"]', '"c"'),
        ("nil", ':cas, :value [nil "c"]', '"c"'),
        ("5", ":add, :value 2", "7"),
    ],
)
def test_a_jepsen_initial_value_is_parsed_as_edn(initial: str, call: str, read_: str) -> None:
    lines = [f"{{:process 0, :type {kind}, :f {call}}}" for kind in (":invoke", ":ok")]
    lines += [f"{{:process 1, :type {kind}, :f :read, :value {read_}}}" for kind in (":invoke", ":ok")]
    history = read(io.BytesIO("\n".join(lines).encode()), initial=initial.encode())
    assert check(history).verdict is Verdict.OK


@pytest.mark.parametrize("initial", [b"a b!", b"", b"[1", b"\xff"])
def test_a_malformed_initial_value_is_refused(initial: bytes) -> None:
    with pytest.raises(Unreadable, match=r"initial value .* EDN"):
        read(io.BytesIO(WRITE.encode()), initial=initial)


def test_a_misspelled_field_gives_one_warning() -> None:
    """A put without `finish` counts as unanswered, so a stale read would pass."""
    misspelled = CALL.replace("finish", "finished")
    stale = CALL.replace('"put"', '"get"').replace('"value": "a"', '"result": null, "note": 3, "started": 2')
    history = read(io.BytesIO("\n\n".join([CALL, misspelled, misspelled, stale]).encode()))
    assert len(history) == 4
    assert history.warnings == ['ignored the unknown field "finished"; did you mean "finish"?']
    other_key = json.dumps(json.loads(CALL) | {"key": "other", "client": "other"})
    result = CliRunner().invoke(main, ["check", "--json", "-"], input=f"{other_key}\n{misspelled}\n{stale}")
    assert result.stderr == f"warning: {history.warnings[0]}\n"
    assert json.loads(result.stdout)["warnings"] == history.warnings


def test_any_number_of_unknown_fields_is_allowed() -> None:
    lines = [CALL.replace("{", f'{{"{number} `\u00e9": {{"x": [1]}}, ') for number in range(300)]
    history = read(io.BytesIO("\n".join(lines).encode()))
    assert len(history) == 300
    assert history.warnings == []


def test_operations_on_one_line_get_distinct_numbers() -> None:
    text = re.sub(r"\s+", " ", GOOD["EDN, a list with a comment in it"].replace("; now it is 0", ""))
    [found] = check(read(io.BytesIO(text.encode())), orders=True).keys
    assert found.order is not None
    assert len(set(found.order)) == 2


def test_operations_in_a_list_are_numbered_by_line() -> None:
    history = parse_history(GOOD["EDN, a list with a comment in it"].strip())
    assert [each.number for each in history] == [1, 4]


def test_a_kill_and_a_start_form_one_fault() -> None:
    lines = (":kill :value nil", ":kill :value :killed", ":start :value nil", ":start :value :started")
    entries = [f"{{:process :nemesis, :type :info, :f {line}}}" for line in lines]
    [fault] = read(io.BytesIO("\n".join([WRITE, *entries]).encode())).faults
    assert (fault.kind, fault.start, fault.finish, fault.text) == ("kill", 2.0, 5.0, ":killed")


def test_histories_round_trip() -> None:
    history = parse_history(GOOD["JSON Lines"])
    target = io.StringIO()
    jsonl.write(history, target)
    again = read(io.BytesIO(target.getvalue().encode()))
    assert [(each.kind, each.key, each.argument, each.result, each.outcome) for each in again] == [
        (each.kind, each.key, each.argument, each.result, each.outcome) for each in history
    ]
