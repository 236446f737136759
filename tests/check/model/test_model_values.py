"""How models compare and print the values of a history."""

import io
import pickle

import pytest
from harness.mutants import Mutant, planted

from check.formats.jepsen_lines import call, crashed, load, verdict
from check.model.histories import Anything, history_of, json_call, passes, sequence
from paxoskv.check import ModelHistory, Unreadable, check, write_html
from paxoskv.check.formats import edn, read_for_model
from paxoskv.check.model.notation import Notation, abbreviate, printing_in
from paxoskv.check.model.search import ModelTask
from paxoskv.check.model.tagging import is_same
from paxoskv.check.models import MultiRegister, Mutex, Queue, Set

LOOK_ALIKES = [(":a", '"a"'), (":a", "a"), ("a", '"a"'), ("1", "1.0"), ("1", "true"), ("0.0", "false")]
LOOK_ALIKES += [("{1 2}", "#{[1 2]}"), ("{}", "#{}")]
NESTINGS = ["?", "[[?]]", "#{?}", "{? 0}", "{0 [?]}"]


class Nothing(Anything):
    def step(self, state, operation):
        return []


class Locks(Mutex):
    def partition(self, operation):
        return operation.argument


def operation_with(value):
    [operation] = history_of(Anything(), call("f", value))
    return operation


def assert_kept_apart(first, second):
    for seen in (first, second):
        same = seen == first
        assert passes(Queue(), call("enqueue", first) + call("dequeue", result=seen)) == same
        assert passes(Queue(), call("dequeue", result=seen), initial=f"[{first}]") == same
        assert passes(Set(), call("add", first) + call("read", result=f"#{{{seen}}}")) == same
        read = call("txn", "[[:r 0 nil]]", f"[[:r 0 {seen}]]")
        assert passes(MultiRegister(), call("txn", f"[[:w 0 {first}]]") + read) == same
        read = call("txn", f"[[:r {seen} nil]]", f"[[:r {seen} 5]]")
        assert passes(MultiRegister(), call("txn", f"[[:w {first} 5]]") + read) == same
        assert passes(Locks(), call("acquire", first, "nil") + call("acquire", seen, "nil")) != same
        assert passes(Queue(), crashed("enqueue", first) + crashed("enqueue", second, 8) + call("dequeue", result=seen))
    assert passes(Set(), call("add", first) + call("add", second) + call("read", result=f"#{{{first} {second}}}"))
    assert not passes(Set(), call("add", second) + call("read", result=f"#{{{first} {second}}}"))


@pytest.mark.parametrize(("first", "second"), LOOK_ALIKES)
def test_built_in_models_keep_types_apart_at_any_depth(first, second):
    for nesting in NESTINGS:
        assert_kept_apart(nesting.replace("?", first), nesting.replace("?", second))


@pytest.mark.parametrize(
    ("where", "old", "new", "pair"),
    [
        ("_Tagged.__eq__", "return (", "return str.__eq__(self, other) is True or False and (", (":a", '"a"')),
        ("_Float.__eq__", "not isinstance(other, int) and ", "", ("1", "1.0")),
        ("Boolean.__eq__", "other is self._value_", "other == self._value_", ("1", "true")),
    ],
)
def test_a_lenient_comparison_is_caught(where, old, new, pair):
    with (
        planted(Mutant(where, "types", f"paxoskv.check.model.tagging:{where}", old, new)),
        pytest.raises(AssertionError),
    ):
        assert_kept_apart(*pair)


@pytest.mark.parametrize(("first", "second"), LOOK_ALIKES)
def test_the_key_value_reader_keeps_types_apart(first, second):
    for both, one in (("#{A B}", "#{A}"), ("{A 7, B 7}", "{A 7}"), ("#{[A]}", "#{[B]}")):
        both, one = (each.replace("A", first).replace("B", second) for each in (both, one))
        assert verdict(call("write", both) + call("read", result=both)) == "ok"
        assert verdict(call("write", both) + call("read", result=one)) == "illegal"
    for function, value in (("read", "[? nil]"), ("txn", "[[:r ? nil]]")):
        with pytest.raises(Unreadable, match="line 2"):
            load(call(function, value.replace("?", first), value.replace("?", second)))


@pytest.mark.parametrize("text", ["1", ":a", "true"])
def test_an_appended_string_is_not_the_value_that_prints_the_same(text):
    assert verdict(call("append", f'"{text}"') + call("read", result=text)) == "illegal"
    assert verdict(call("append", '"x"') + call("write", text) + call("read", result=text)) == "ok"


def test_a_map_is_not_the_contents_of_a_set():
    with pytest.raises(Unreadable, match=r"collection .*\{1 2\}"):
        history_of(Set(), call("add", "[1 2]") + call("read", result="{1 2}"))


def test_an_unquoted_word_in_a_log_is_a_string():
    assert passes(Set(), '0 :invoke :add a\n0 :ok :add a\n0 :invoke :read nil\n0 :ok :read #{"a"}\n')


def test_recorded_numbers_keep_their_types():
    assert check(ModelHistory(Queue(), sequence(("enqueue", 1, None), ("dequeue", None, 1.0)))).violations


def test_a_subclass_can_write_plain_python_values():
    class Preset(MultiRegister):
        def initial(self):
            return frozenset({("x", 0), ("y", True), ("z", 0.5)})

    class AddOnce(Set):
        def step(self, state, operation):
            return [] if operation.argument in state else super().step(state, operation)

    assert passes(Preset(), call("txn", "[[:r :x 0] [:r :y true] [:r :z 0.5]]"))
    assert not passes(AddOnce(), call("add", ":a") * 2)


def test_a_users_model_gets_values_that_equal_strings_tuples_and_frozensets():
    plain = ("a", "b", 1, frozenset({("k", (frozenset({"c"}),))}), frozenset({frozenset({(1, 2)})}))
    argument = operation_with("[:a b true {:k [#{:c}]} #{{1 2}}]").argument
    for value in (argument, pickle.loads(pickle.dumps(argument))):
        assert (value, hash(value)) == (plain, hash(plain))
        assert value[2] is True
        assert dict(value[3]) == dict(plain[3])
        assert list(value[3]) == list(plain[3])
        assert [type(each) for each in (*value[:2], *value[3].keys(), *value[3]["k"][0])] == [str] * 4


def test_a_map_can_be_read_like_a_dict():
    found = operation_with("{:to 1, :from 0}").argument
    assert (found["from"], found.get("to"), found.get("amount", 9)) == (0, 1, 9)
    assert (list(found.keys()), list(found.values())) == (["to", "from"], [1, 0])
    assert ["to" in found, ("to", 1) in found, ("to", 2) in found, 1 in found] == [True, True, False, False]
    assert [found == {"from": 0, "to": 1}, found != {"from": 0, "to": 1}, found == {"to": 1}] == [True, False, False]


@pytest.mark.parametrize(
    ("text", "right", "wrong"),
    [
        ("{0 55, 1 45}", {1: 45, 0: 55}, {0: 55}),
        ("{0 55}", frozenset({(0, 55)}), [(0, 55)]),
        ("{:a {:b [1 #{2}]}}", {"a": {"b": [1, {2}]}}, {"a": {"b": [1, {3}]}}),
        ("[[1] {:a []}]", ([1], {"a": []}), [[1], {"b": []}]),
        ("[1 2]", [1, 2], [1, 2, 3]),
        ("#{1}", {1}, [1]),
        ("#{}", set(), {}),
    ],
)
def test_may_return_matches_python_collections(text, right, wrong):
    operation = operation_with(text)
    assert (operation.may_return(right), operation.may_return(wrong)) == (True, False)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            call("f", '{:to "a", :from [nil true 1.0 b]}', "#{2 1}"),
            'f({:to "a", :from [nil true 1.0 b]}) -> #{1 2} by client 0 (lines 1 to 2)',
        ),
        (call("f", 1, extra=", :time 1000000"), "f(1) -> 1 by client 0 (lines 1 to 2, 0.001 to 0.001 s)"),
        ("\n0 :invoke :f a b\n0 :ok :f {:a 1}\n", "f(a b) -> {:a 1} by client 0 (lines 2 to 3)"),
        (json_call("f", {"a": [None, True]}, "é"), 'f({"a": [null, true]}) -> "é" by client 0 (lines 1 to 2)'),
        ("\n\n" + call("f").replace("\n", " "), "f() -> nil by client 0 (line 3, entry 1)"),
    ],
    ids=["edn", "timed", "log", "json", "one line"],
)
def test_an_operation_is_printed_as_the_input_wrote_it(text, expected):
    [found] = check(history_of(Nothing(), text)).violations
    assert found.sentence.startswith(expected)


def test_the_report_has_states_in_edn_and_line_numbers(tmp_path):
    text = call("txn", '[[:w :y {:a 1}] [:w :x "b"]]', extra=", :time 1") + call(
        "txn", "[[:r :x 2]]", extra=", :time 2"
    )
    history = history_of(MultiRegister(), text)
    result = check(history)
    write_html(tmp_path / "report.html", history, result)
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert ">{:x &quot;b&quot;, :y {:a 1}}<" in page
    assert ">txn([:r :x 2])<" in page
    assert ">lines 3 to 4<" in page
    assert result.violations[0].counterexample.to_json()["blocked"][0]["lines"] == [3, 4]


def test_recorded_values_are_printed_in_python():
    value = {"b": [None, (1,)], "a": set(), 1: (True, b"x")}
    assert abbreviate(value) == repr(value)


def test_large_and_cyclic_values_are_shortened():
    cycle = []
    cycle.append(cycle)
    with printing_in(Notation("edn")):
        assert abbreviate(frozenset(range(5000))).endswith(" 18 19 ... 4,980 more}")
        assert abbreviate(cycle) == "[[[[[[[...]]]]]]]"
        assert len(abbreviate("x" * 1000)) < 130


@pytest.mark.parametrize(
    ("text", "expected"),
    [(':a "a" a', ("a", "a", "a")), ('#{:a "a"} #{1 true 1.0}', ({"a"}, {1})), ("#{{} #{}}", ({frozenset()},))],
)
def test_a_users_model_gets_plain_values_that_still_print_as_written(text, expected):
    history = history_of(Nothing(), call("f", f"[{text}]"))
    [operation] = history
    assert operation.argument == expected
    assert {type(each) for each in operation.argument} <= {str, frozenset}
    printed = check(history).violations[0].counterexample.blocked[0].call
    assert is_same(*edn.parse(f"[{text}] {printed.partition(' -> ')[2]}"))


def test_a_state_prints_the_keywords_that_its_model_got_as_strings():
    class Last(Anything):
        def step(self, state, operation):
            return [operation.argument] if operation.kind == "write" else []

    [found] = check(history_of(Last(), call("write", '[:a "b" c]') + call("read"))).violations
    assert found.counterexample.state == '[:a "b" c]'


def test_a_subclass_finds_plain_strings_and_fractions_in_its_state():
    class Exact(Set):
        def step(self, state, operation):
            return [each for each in super().step(state, operation) if {*map(type, each)} <= {str, float}]

    assert passes(Exact(), call("add", ":a") + call("add", '"b"') + call("add", "0.5"), initial="#{:c}")
    assert check(ModelHistory(Exact(), sequence(("add", "a", None)))).verdict.value == "ok"


def test_a_python_string_matches_a_text_that_the_history_writes_in_two_ways():
    assert passes(MultiRegister(initial={"x": 0}), call("txn", '[[:w :y "x"] [:w :z "r"] [:r :x 0]]'))


def test_a_map_works_as_a_frozenset_of_pairs():
    found, pairs = operation_with("{:a 1, :b 2}").argument, frozenset({("a", 1), ("b", 2)})
    assert isinstance(found, frozenset)
    assert (sorted(found), {pairs: 1}[found], found <= pairs) == (sorted(pairs), 1, True)
    assert (found - {("a", 1)}, found | {3}, found & pairs) == ({("b", 2)}, pairs | {3}, pairs)


def test_a_built_in_model_passes_arguments_on_to_a_mixin():
    class Capacity:
        def __init__(self, capacity=1):
            self.capacity = capacity

    class Start:
        def __init__(self, initial: OnlyForTypeCheckers):  # noqa: F821
            self.start = initial

    bounded, started = type("Bounded", (Queue, Capacity), {}), type("Started", (Queue, Start), {})
    assert [bounded().capacity, bounded(2).capacity, bounded(capacity=3).capacity] == [1, 2, 3]
    assert bounded(2, initial=[7]).initial() == (7,)
    assert started(initial=5).start == 5


def test_a_worker_gets_only_the_spellings_that_its_task_needs():
    text = "".join(call("add", f"[{key} :element-{key}]") for key in range(1500))
    history = read_for_model(io.BytesIO(text.encode()), Set(), keys="pairs")
    task = ModelTask(b"7", history.model, history.operations(b"7"), "line", False, history.initial)
    [operation] = pickle.loads(pickle.dumps(task)).operations
    assert (operation.argument, list(operation.notation.spellings)) == ("element-7", ["element-7"])
