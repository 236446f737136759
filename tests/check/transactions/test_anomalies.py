"""The smallest example of each anomaly, with the weakest level that forbids it."""

import pytest

from check.transactions.oracle import COMMITTED, SERIALIZABLE, SNAPSHOT, STRICT
from paxoskv.check import Transaction, TransactionHistory, Verdict, check_transactions
from paxoskv.check.transactions import cycles
from paxoskv.check.transactions.order_search import OrderSearch
from paxoskv.check.transactions.progress import Progress, TimedOut
from paxoskv.check.transactions.rw_register import RwRegister


def parse(model, text, initial=None):
    """One transaction per `|`: `x+1` appends, `x=1` writes, `x?1,2` reads, `@3` is the time, `!failed` the outcome."""
    transactions = []
    for number, words in enumerate(text.split("|"), 1):
        steps, start, finish, outcome = [], 0, 100, "ok"
        for word in words.split():
            key, operator, operand = word[0], word[1:2], word[2:]
            if key == "@":
                start = finish = int(word[1:])
            elif key == "!":
                outcome = word[1:]
            elif operator == "?":
                values = tuple(map(int, filter(None, operand.split(","))))
                steps.append(("r", key, values if model == "list-append" else next(iter(values), None)))
            elif operator == ">":
                steps.append(("transfer", (key, operand[0]), int(operand[1:])))
            else:
                steps.append(("append" if operator == "+" else "w", key, int(operand)))
        transactions.append(Transaction(number, number, start, finish, outcome, tuple(steps)))
    return TransactionHistory(model, transactions, initial=initial)


def names(history, consistency=STRICT, **options):
    return [anomaly.name for anomaly in check_transactions(history, consistency=consistency, **options).anomalies]


LISTS = [
    ("G0", COMMITTED, "x+1 y+1 | x+2 y+2 | x?1,2 y?2,1"),
    ("G1a", COMMITTED, "x+1 !failed | x?1"),
    ("G1b", COMMITTED, "x+1 x+2 | x?1"),
    ("G1c", COMMITTED, "x+1 y?1 | y+1 x?1"),
    ("internal", COMMITTED, "x+1 x?"),
    ("future-read", COMMITTED, "x?1 x+1"),
    ("garbage-read", COMMITTED, "x?9"),
    ("duplicate-elements", COMMITTED, "x+1 | x?1,1"),
    ("incompatible-order", COMMITTED, "x+1 | x+2 | x?1,2 | x?2,1"),
    ("incompatible-order", COMMITTED, "x+1 x+2 | x?2"),
    ("internal", SNAPSHOT, "x+1 | x? x?1"),
    ("G-single", SNAPSHOT, "x+1 y+1 | x?1 y?"),
    ("G-single", SNAPSHOT, "x+1 y+1 !unknown | x?1 y?"),
    ("lost-update", SNAPSHOT, "x? x+1 | x? x+2"),
    ("G-nonadjacent", SNAPSHOT, "x+1 | y+1 | x?1 y? | x? y?1"),
    ("G2-item", SERIALIZABLE, "x? y+1 | y? x+1"),
    ("G0-realtime", STRICT, "@1 x+1 | @2 x+2 | x?2,1"),
    ("G1c-realtime", STRICT, "@1 x?1 | @2 x+1"),
    ("G-single-realtime", STRICT, "@1 x+1 | @2 x?"),
    ("G-nonadjacent-realtime", STRICT, "@1 y+1 | @2 x? | x+1 | x?1 y?"),
    ("G2-item-realtime", STRICT, "@1 y+1 | @2 x? | x+1 y?"),
]
REGISTERS = [
    ("G1a", COMMITTED, "x=1 !failed | x?1"),
    ("G1b", COMMITTED, "x=1 x=2 | x?1"),
    ("G1c", COMMITTED, "x=1 y?1 | y=1 x?1"),
    ("internal", COMMITTED, "x=1 | x=2 x?1"),
    ("future-read", COMMITTED, "x?1 x=1"),
    ("garbage-read", COMMITTED, "x?9"),
    ("internal", SNAPSHOT, "x=1 | x? x?1"),
    ("G-single", SNAPSHOT, "x=1 | x?1 x=2 y=2 | x?1 y?2"),
    ("lost-update", SNAPSHOT, "x=1 | x?1 x=2 | x?1 x=3"),
    ("no-valid-order", SNAPSHOT, "x=1 y=1 | x=2 y=2 | x?1 y?2"),
    ("G2-item", SERIALIZABLE, "x? y=1 | y? x=1"),
    ("G-single-realtime", STRICT, "@1 x=1 | @2 x=2 | @3 x?1"),
    ("G-single-realtime", STRICT, "x=1 | x=2 | @1 x?1 | @2 x?2 | @3 x?1"),
]


@pytest.mark.parametrize(
    ("model", "name", "weakest", "text"),
    [*(("list-append", *case) for case in LISTS), *(("rw-register", *case) for case in REGISTERS)],
)
def test_an_anomaly_fails_its_level_and_the_stronger_ones_only(model, name, weakest, text):
    history = parse(model, text)
    assert name in names(history, weakest)
    for rank, level in enumerate(CONSISTENCY_LEVELS):
        result = check_transactions(history, consistency=level)
        is_forbidden = rank <= CONSISTENCY_LEVELS.index(weakest)
        assert (result.verdict, result.confirmed) == ((Verdict.ILLEGAL, False) if is_forbidden else (Verdict.OK, True))


@pytest.mark.parametrize(
    "text",
    [
        "@1 x+1 !unknown | @2 x? | @3 x?1",
        "x+1 y+1 !unknown | x? y?",
        "x+1 !failed | x+1 | x?1",
        "x?7 !failed | x?8 !unknown | x?",
        "@1 x+1 | @1 x?",
        "x? x+1 | x? | x? | x+2 | x+3",
    ],
)
def test_unanswered_failed_and_simultaneous_transactions_raise_no_false_alarm(text):
    assert check_transactions(parse("list-append", text)).headline == "strictly serializable"


def test_a_history_without_a_commit_is_undecided():
    result = check_transactions(parse("list-append", "x+1 !failed | x+2 !unknown"))
    assert result.headline == "undecided: none of the 2 transactions committed, so the history proves nothing"


def test_a_pass_without_reads_has_a_warning():
    assert "read anything" in check_transactions(parse("list-append", "x+1")).warnings[0]


def test_the_shortest_cycle_is_shown_with_a_sentence_per_edge():
    history = parse("list-append", "a+1 c?1 | a?1 b+1 | b?1 c+1 d+1 e?1 | d?1 e+1")
    [anomaly] = check_transactions(history).anomalies
    assert [edge.sentence for edge in anomaly.cycle] == [
        'T3 precedes T4, because T4 read "d" = [1], which includes the 1 that T3 appended.',
        'T4 precedes T3, because T3 read "e" = [1], which includes the 1 that T4 appended.',
    ]


def test_a_cycle_is_still_found_when_the_search_for_short_ones_gives_up(monkeypatch):
    monkeypatch.setattr(cycles, "_EDGES_PER_SHAPE_MAX", -1)
    for _, weakest, text in LISTS:
        assert names(parse("list-append", text), weakest), text


def test_many_readers_that_miss_many_writes_need_few_edges():
    history = parse("rw-register", "|".join(f"x={value} | x?" for value in range(300)))
    inference = RwRegister(history, SERIALIZABLE, Progress())
    inference.run()
    assert sum(map(len, inference.graph.successors)) == len(history)


def test_a_search_that_gives_up_does_not_confirm():
    history = parse("rw-register", "x=1 y=1 | x=2 y=2 | x?1 y?2")
    result = check_transactions(history, consistency=SERIALIZABLE, budget=1)
    assert (result.headline, result.confirmed) == ("no anomaly found at level serializable", False)
    assert "--budget" in result.reason


def test_a_timeout_is_no_pass():
    result = check_transactions(parse("list-append", "x+1 | x?1"), timeout=0)
    assert (result.verdict, result.timed_out) == (Verdict.UNKNOWN, True)


def test_initial_states_precede_all_writes():
    assert names(parse("list-append", "x+1 | x?7,1", {"x": (7,)})) == []
    assert "incompatible-order" in names(parse("list-append", "x+1 | x?1", {"x": (7,)}))
    assert names(parse("rw-register", "@1 x?7 | @2 x=1", {"x": 7})) == []
    assert names(parse("rw-register", "@1 x=1 | @2 x?7", {"x": 7})) == ["G-single-realtime"]


@pytest.mark.parametrize(
    ("model", "text", "message"),
    [
        ("list-append", "x+1 | x+1 !unknown", "transaction 2: .*T1 does too"),
        ("rw-register", "x=1 x=1", "multi-register"),
        ("list-append", "x=1", 'not "w"'),
        ("bank", "a?1 a>b1", "either transfers or reads"),
    ],
)
def test_a_history_that_does_not_fit_its_model_is_refused(model, text, message):
    with pytest.raises(ValueError, match=message):
        check_transactions(parse(model, text))


def test_a_bank_keeps_its_total():
    assert names(parse("bank", "a?5 b?5 | a>b2 | a?3 b?7")) == []
    assert names(parse("bank", "a?5 b?5 | a>b2 | a?3 b?5"), SNAPSHOT) == ["wrong-total"]
    assert names(parse("bank", "a?5 b?4", {"a": 5, "b": 5})) == ["wrong-total"]
    with pytest.raises(ValueError, match="any total"):
        names(parse("bank", "a?5"), COMMITTED)


def test_a_stale_balance_violates_only_strict_serializability():
    history = parse("bank", "@1 a?5 b?5 | @2 a>b2 | @3 a?5 b?5")
    assert names(history) == ["no-valid-order"]
    assert check_transactions(history, consistency=SERIALIZABLE).confirmed


def test_balances_that_no_transfers_explain_are_refuted_only_in_a_short_history():
    text = "a?5 b?5 | a>b2 | a?4 b?6"
    assert names(parse("bank", text), SNAPSHOT) == ["no-valid-order"]
    long = check_transactions(parse("bank", text + " | a?5 b?5" * 200), consistency=SNAPSHOT)
    assert (long.verdict, long.confirmed, "200 transactions" in long.reason) == (Verdict.OK, False, True)


def test_a_nil_balance_is_not_taken_for_zero_silently():
    assert 'T1 read nil in account "b"' in check_transactions(parse("bank", "a?5 b?", {"a": 5})).warnings[0]


def test_many_concurrent_unread_appends_need_no_budget():
    history = parse("list-append", "|".join(f"x+{element}" for element in range(500)))
    assert check_transactions(history, consistency=SNAPSHOT, budget=2).confirmed


def test_a_timeout_during_the_search_is_no_pass(monkeypatch):
    def time_out(search, budget):
        raise TimedOut

    monkeypatch.setattr(OrderSearch, "run", time_out)
    assert check_transactions(parse("rw-register", "x=1 | x=2 | x?1")).verdict is Verdict.UNKNOWN


def test_only_the_caller_can_say_whether_a_negative_balance_is_allowed():
    history = parse("bank", "a>b7 | a?-2 b?12", {"a": 5, "b": 5})
    verdicts = [check_transactions(history, overdrafts=each).verdict for each in (None, True, False)]
    assert verdicts == [Verdict.UNKNOWN, Verdict.OK, Verdict.ILLEGAL]


def test_without_overdrafts_no_order_may_pass_through_a_negative_balance():
    hidden = parse("bank", "@1 a>b7 | @2 b>a7 | @3 a?5 b?5", {"a": 5, "b": 5})
    assert check_transactions(hidden, overdrafts=True).confirmed
    assert names(hidden, overdrafts=False) == ["no-valid-order"]
    concurrent = parse("bank", "a>b7 | b>a3 | a?1 b?9", {"a": 5, "b": 5})
    assert check_transactions(concurrent, overdrafts=False).confirmed


@pytest.mark.parametrize(("amount", "found"), [(7, []), (8, ["no-valid-order"])])
def test_an_overdraft_before_the_first_read_is_found_without_initial_balances(amount, found):
    assert names(parse("bank", f"@1 a>b{amount} | @2 a?3 b?7"), overdrafts=False) == found
    assert names(parse("bank", f"@1 a>b{amount} | @2 a?3 b?7"), overdrafts=True) == []
