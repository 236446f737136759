"""What the checker concludes and suggests when a history does not say how its keys start."""

import json

import pytest
from click.testing import CliRunner

from check.formats.jepsen_lines import call
from check.transactions.examples import parse
from paxoskv.check import check_transactions
from paxoskv.cli import main


def run(text, *arguments):
    done = CliRunner().invoke(main, ["check", "-", "--json", *arguments], input=text)
    return done.exit_code, json.loads(done.stdout)


@pytest.mark.parametrize(
    ("flags", "code"), [("", 3), ("--initial 0 --consistency serializable", 3), ("--initial 5", 1)]
)
def test_a_bank_without_accounts_does_not_pass(flags, code):
    text = call("transfer", "{:from 0, :to 1, :amount 1}") + call("read", result="{}")
    assert run(text, "--model", "bank", *flags.split())[0] == code


@pytest.mark.parametrize(
    ("text", "blamed", "count"),
    [
        ("@1 a?5 b?5 | @2 a>b2 | @3 a?3 b?5 | @4 a?3 b?5", 3, 2),
        ("@4 a?3 b?5 | @3 a?3 b?5 | @2 a>b2 | @1 a?5 b?5", 2, 2),
        ("@1 a>b2" + " | @1 a?5 b?5" * 5 + " | @2 a?3 b?5" * 50, 7, 50),
        ("@1 a>b2 | @1 a?3 b?5 | @2 a?3 b?7 | @3 a?3 b?7", 2, 1),
        ("@1 a? b? | @2 a?5 b?5", 1, 1),
    ],
    ids=["lost", "lost-in-shuffled-file", "lost-under-load", "first-read-fractured", "first-read-empty"],
)
def test_the_first_wrong_read_of_a_bank_is_blamed(text, blamed, count):
    [anomaly] = check_transactions(parse("bank", text)).anomalies
    assert (anomaly.name, anomaly.transactions[0].number, anomaly.count) == ("wrong-total", blamed, count)


def registers(x, y, later=1):
    first = call("txn", "[[:r :x nil] [:r :y nil] [:w :y 1]]", f"[[:r :x {x}] [:r :y {y}] [:w :y 1]]")
    return first + call("txn", "[[:r :y nil]]", f"[[:r :y {later}]]")


@pytest.mark.parametrize(
    ("x", "y", "initial"), [(0, 0, "0"), (0, "nil", "{:x 0}"), ('"a"', ":b", '{:x "a", :y :b}'), (1, 2, "{:x 1, :y 2}")]
)
def test_initial_registers_are_suggested(x, y, initial):
    code, found = run(registers(x, y))
    assert (code, found["suggested_initial"]) == (1, initial)
    assert run(registers(x, y), "--initial", initial)[0] == 0


@pytest.mark.parametrize("later", [0, 9])
def test_nothing_is_suggested_unless_the_history_then_passes(later):
    code, found = run(registers(0, 0, later))
    assert (code, "suggested_initial" in found) == (1, False)
