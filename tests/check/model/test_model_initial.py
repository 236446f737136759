"""`--initial` for every model, and multi-register histories that do not say how they start."""

import json
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner

from check.formats.jepsen_lines import call, crashed
from check.model.histories import Anything, history_of, json_call, passes
from paxoskv.check import Model, ModelError, Unreadable
from paxoskv.check.models import MultiRegister, Mutex, Queue, Semaphore, Set
from paxoskv.cli import main

CASES = Path(__file__).parents[1] / "model_cases"


class Register(Model):
    def __init__(self, state):
        self._state = state

    def initial(self):
        return self._state

    def step(self, state, operation):
        if operation.may_return(state):
            yield state


def run(text, *arguments, model="multi-register"):
    return CliRunner().invoke(main, ["check", "-", "--model", model, *arguments], input=text)


def txn(accesses, **options):
    return call("txn", f"[{accesses}]", **options)


@pytest.mark.parametrize(
    ("name", "kind", "text", "value", "history"),
    [
        ("mutex", Mutex, "locked", "locked", call("release")),
        ("mutex", Mutex, "true", True, call("release")),
        ("semaphore", Semaphore, "[[0 7]]", [[0, 7]], call("release", "[0 7]") + call("acquire", 1, "[0 8]")),
        ("set", Set, "#{:a true}", {"a", True}, call("read", result="#{true :a}")),
        ("queue", Queue, "[{:a 1} 2]", [{"a": 1}, 2], call("dequeue", result="{:a 1}")),
        ("multi-register", MultiRegister, "0", 0, txn("[:r :x 0] [:w :y nil] [:r :y nil] [:r :z 0]")),
        ("multi-register", MultiRegister, "{:x [1]}", {"x": [1]}, txn("[:r :x [1]] [:r :y nil]")),
    ],
)
def test_each_built_in_model_takes_an_initial_value(name, kind, text, value, history):
    assert run(history, "--initial", text, model=name).exit_code == 0
    assert run(history, "--initial", "nil", model=name).exit_code == 1
    assert passes(kind(initial=value), history)
    assert not passes(kind(), history)


def test_an_initial_value_from_python_keeps_numbers_and_booleans_apart():
    assert not passes(Set(initial=[True]), call("read", result="#{1}"))
    assert not passes(MultiRegister(initial=0.0), txn("[:r :x 0]"))


@pytest.mark.parametrize("initial", ['{"x":1}', "{:x 1}"])
def test_a_json_history_takes_json_or_edn(initial):
    assert passes(MultiRegister(), json_call("txn", [["r", "x", None]], [["r", "x", 1]]), initial=initial)


def test_a_register_named_with_the_wrong_type_is_pointed_out():
    done = run(txn("[:r :x 1]"), "--initial", '{"x": 1, "unused": 2}')
    assert done.stderr == 'warning: the initial value sets register "x", but the history uses :x\n'


@pytest.mark.parametrize(
    ("model", "initial", "message"),
    [
        (Semaphore(), "2", r"slots .*\[\[0 7\]\]"),
        (Semaphore(), "[[0 1] [0 2]]", "held only once"),
        (Set(), "{1 2}", "collection of elements"),
        (Queue(), "#{1 2}", "front first"),
        (Queue(), "[nil]", "nil cannot be an element"),
        *[(MultiRegister(), text, "expected one value") for text in ("", "1 2", "[1", "{:x}", "[" * 5000, b'"\xff"')],
        (Register((1, 2)), "{0 1}", r"vector.*Register.parse_initial"),
        (Register(object()), "1", "define Register.parse_initial"),
    ],
    ids=lambda each: each[:10] if isinstance(each, str) else None,
)
def test_an_unsuitable_initial_value_is_explained(model, initial, message):
    with pytest.raises(Unreadable, match=message):
        history_of(model, "0 :info :start nil\n", initial=initial)


@pytest.mark.parametrize(("own", "initial"), [(None, "[1 :a]"), (0, "nil"), ((), "[1]"), (frozenset(), "{:a [1]}")])
def test_by_default_the_value_is_the_state_of_a_users_model(own, initial):
    assert passes(Register(own), call("read", result=initial), initial=initial)
    assert not passes(Register(own), call("read", result=initial))


def test_a_users_model_can_convert_the_value():
    class Total(Register):
        def parse_initial(self, value):
            return sum(value.values())

    assert passes(Total(0), call("read", result=3), initial="{:a 1, :b 2}")
    with pytest.raises(ModelError, match=r"Total\.parse_initial failed: AttributeError"):
        history_of(Total(0), call("read"), initial="1")
    with pytest.raises(ModelError, match="must be hashable"):
        history_of(type("Own", (Anything,), {"parse_initial": lambda *_: []})(), call("read"), initial="1")


def test_the_given_value_replaces_the_initial_state_of_a_subclass():
    zero = type("Zero", (MultiRegister,), {"initial": lambda _: frozenset({("x", 0)})})()
    assert passes(zero, txn("[:r :x 1]"), initial="1")


@pytest.mark.parametrize(
    ("text", "initial"),
    [
        ((CASES / "multi-register-starts-at-ten.good.edn").read_text(), "10"),
        ((CASES / "multi-register-starts-at-zero.good.edn").read_text(), "0"),
        (txn('[:r :x 1] [:r "x" "it\'s\\n"]'), '{:x 1, "x" "it\'s\\n"}'),
        (txn("[:r :x 1] [:r :y nil]"), "{:x 1}"),
        (txn("[:r :x {:a 1}]"), "{:x {:a 1}}"),
        (txn("[:r :x 0] [:r :y 0]") + txn("[:w :y 0]"), "0"),
        (txn("[:r :x 0] [:r :y 0] [:w :y 0]"), "0"),
        (txn("[:r :x 0]", extra=", :key 1") + txn("[:w :x 0]", extra=", :key 2"), "0"),
        (json_call("txn", [["r", 1, None], ["r", "a", None]], [["r", 1, "b"], ["r", "a", True]]), '{1 "b", "a" true}'),
        (txn(" ".join(f"[:r {n} {n}]" for n in range(99))), "{" + ", ".join(f"{n} {n}" for n in range(99)) + "}"),
    ],
    ids=range(10),
)
def test_registers_that_did_not_start_empty_are_refused_with_the_value_that_passes(text, initial):
    done = run(text, "--json")
    assert (done.exit_code, json.loads(done.stdout)["suggested_initial"]) == (2, initial)
    assert "line 2: register" in done.stderr
    assert (
        f"passes with --initial {shlex.quote(initial)}. If the registers start empty, pass --initial nil" in done.stderr
    )
    assert run(text, "--initial", initial).exit_code == 0
    assert run(text, "--initial", "nil").exit_code == 1


@pytest.mark.parametrize(
    ("text", "is_suggested"),
    [
        (txn("[:r :x 1]") + txn("[:r :x 2]"), False),
        (txn("[:r :x nil]") + txn("[:r :x 2]"), False),
        (txn("[:r :x 0]") + txn("[:w :x 1]") + txn("[:r :x 0]"), False),
        (txn("[:r :x 1]") + txn("[:w :x 1]"), True),
        (txn("[:w :x 1]").replace(":ok", ":fail") + txn("[:r :x 1]"), True),
    ],
    ids=["changes", "appears", "stale", "written later", "failed write"],
)
def test_other_failures_stay_violations(text, is_suggested):
    done = run(text)
    assert (done.exit_code, "--initial 1" in done.stdout) == (1, is_suggested)


def test_an_undecided_second_check_does_not_leave_a_violation():
    writes = "".join(crashed("txn", f"[[:w {n} 1]]", n) for n in range(1, 12))
    done = run(txn("[:r :x 0]") + writes + txn(" ".join(f"[:r {n} 1]" for n in range(1, 12))), "--budget", "5")
    assert done.exit_code == 2
    assert "was undecided" in done.stderr
