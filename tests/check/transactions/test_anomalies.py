"""The verdicts on small histories."""

import random

import pytest
from harness.rules import Rules

from check.transactions.evidence import Evidence
from check.transactions.examples import EXAMPLES, LISTS, NEEDS_SEARCH, forbids, parse
from check.transactions.oracle import (
    ALL_LEVELS,
    COMMITTED,
    SERIALIZABLE,
    SESSION,
    SNAPSHOT,
    STRICT,
    STRONG_SNAPSHOT,
    UNCOMMITTED,
)
from paxoskv.check import Transaction, TransactionHistory, Verdict, check_transactions
from paxoskv.check.transactions import checker, cycles, forcing, open_orders
from paxoskv.check.transactions.levels import find_level
from paxoskv.check.transactions.order_search import OrderSearch
from paxoskv.check.transactions.progress import Progress, TimedOut
from paxoskv.check.transactions.rw_register import RwRegister

rules = Rules()


def names(history, consistency=STRICT, **options):
    return [anomaly.name for anomaly in check_transactions(history, consistency=consistency, **options).anomalies]


@pytest.mark.parametrize(("model", "name", "weakest", "text"), EXAMPLES)
def test_an_anomaly_fails_its_level_and_the_stronger_ones_only(model, name, weakest, text):
    history = parse(model, text)
    assert name in names(history, weakest)
    for level in ALL_LEVELS:
        result = check_transactions(history, consistency=level)
        is_forbidden = forbids(level, weakest)
        assert (result.verdict, result.confirmed) == ((Verdict.ILLEGAL, False) if is_forbidden else (Verdict.OK, True))
        assert [Evidence(history, level).error(each) for each in result.anomalies] == [None] * len(result.anomalies)
        holding = (each for each in ALL_LEVELS if forbids(level, each) and not forbids(each, weakest))
        holding = (each for each in holding if "#" in text or not each.startswith(SESSION))
        assert result.weaker_level == (next(holding, None) if is_forbidden else None)


@pytest.mark.parametrize(
    ("name", "level"),
    [
        (":serializable", SERIALIZABLE),
        ("strong-serializable", STRICT),
        ("PL-SI", SNAPSHOT),
        ("repeatable-read", SERIALIZABLE),
        ("strong-session-PL-2", SESSION + COMMITTED),
    ],
)
def test_a_level_may_be_given_by_elles_name(name, level):
    assert check_transactions(parse("list-append", "x+1 | x?1"), consistency=name).consistency == level


def test_overlapping_transactions_of_a_client_form_no_session():
    history = parse("list-append", "#1 x+1 | #1 x? | @1 y+1 | @2 y?")
    with pytest.raises(ValueError, match="transaction 2: it overlaps T1 of the same client"):
        check_transactions(history, consistency=SESSION + SERIALIZABLE)
    assert check_transactions(history).weaker_level == SERIALIZABLE


def test_nothing_in_a_session_has_to_follow_an_unanswered_transaction():
    assert not names(parse("list-append", "#1 @1 x+1 !unknown | #1 @2 x? | #1 @3 x?1"), SESSION + SERIALIZABLE)


def test_an_unanswered_transaction_keeps_its_place_in_a_session_at_equal_times():
    assert not names(parse("rw-register", "#1 @5 x=1 !unknown | #1 @5 x?1"), SESSION + SERIALIZABLE)


@pytest.mark.parametrize("level", [SESSION + COMMITTED, SESSION + UNCOMMITTED])
def test_a_session_may_miss_its_earlier_write_below_snapshot_isolation(level):
    assert not names(parse("list-append", "#1 @1 x+1 | #1 @2 x?"), level)


def test_a_session_level_warns_if_there_is_no_session():
    [warning] = check_transactions(parse("list-append", "x+1 | x?1"), consistency=SESSION + SERIALIZABLE).warnings
    assert "no session was checked" in warning


def test_the_work_for_a_wide_transaction_is_linear():
    keys, steps = range(300), []
    writers = [Transaction(at, at, at, at + 0.5, "ok", tuple(("w", key, at) for key in keys)) for at in (1, 2)]
    readers = [Transaction(3 + key, 3 + key, 2, 3, "ok", (("r", key, 1),)) for key in keys]
    assert check_transactions(TransactionHistory("rw-register", writers + readers), tick=steps.append).confirmed
    assert sum(steps) < 100 * len(keys)


@rules.catches(
    "levels", "a retry keeps its place", "check.transactions.dirty_appends:DirtyAppends._find_cycle", "> 1}", "> 9}"
)
def test_a_dirty_read_of_a_failed_attempt_does_not_order_its_retry():
    assert not names(parse("list-append", "x+1 !failed | x?1 | x+2 | x+1 | x?2,1"), UNCOMMITTED)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("x+1 !unknown | x+2 | x?1 | x?2 | x?1,2", []),
        ("x+1 !failed | x+1 | x?1,1", []),
        ("x+1 !failed | x+1 | x?1,1,1", ["duplicate-elements"]),
        ("x+1 !failed | x+2 | x?1 | x?2,1", ["incompatible-order"]),
        ("x+1 !failed | x+2 !failed | x+3 !failed | x?1,2 | x?2,3 | x?3,1", ["incompatible-order"]),
    ],
)
@rules.catches(
    "levels",
    "dirty elements may repeat",
    "check.transactions.dirty_appends:DirtyAppends.check",
    "count > self._attempts[element]",
    "False",
    "x+1 !unknown | x?1,1",
    ["duplicate-elements"],
)
@rules.catches(
    "levels",
    "dirty elements may move",
    "check.transactions.dirty_appends:DirtyAppends._sequences",
    "committed + 1",
    "committed",
    "x+1 !failed | x+2 | x?1 | x?2,1",
    ["incompatible-order"],
)
def test_an_uncommitted_append_may_vanish_but_not_repeat_or_move(text, found):
    assert names(parse("list-append", text), UNCOMMITTED) == found


@pytest.mark.parametrize("level", ALL_LEVELS)
def test_a_pass_of_registers_has_a_warning_only_at_read_uncommitted(level):
    result = check_transactions(parse("rw-register", "#1 @1 x=1 | #1 @2 x?1"), consistency=level)
    assert ["nobody wrote" in each for each in result.warnings] == [True] * level.endswith(UNCOMMITTED)
    assert not check_transactions(parse("list-append", "#1 @1 x+1 | #1 @2 x?1"), consistency=level).warnings


@rules.catches(
    "levels",
    "write skew hides a stale read",
    "check.transactions.cycles:_CycleSearch._needs_real_time",
    "closing.kind == RW",
    "False",
)
@rules.catches(
    "levels",
    "real time forbids write skew",
    "check.transactions.cycles:_CycleSearch.find_real_time_cycles",
    "self._isolation is Isolation.SERIAL",
    "True",
)
def test_write_skew_violates_strong_snapshot_isolation_only_if_it_is_not_concurrent():
    assert names(parse("list-append", "@1 x? y+1 | @1 y? x+1"), STRONG_SNAPSHOT) == []
    assert names(parse("list-append", "@1 y+1 | @2 x? | x+1 y?"), STRONG_SNAPSHOT) == []
    assert names(parse("list-append", "@1 x? y+1 | @2 y? x+1"), STRONG_SNAPSHOT) == ["G-single-realtime"]


@pytest.mark.parametrize("level", [SNAPSHOT, SERIALIZABLE])
def test_a_history_that_is_confirmed_with_sessions_is_confirmed_without(level):
    """A serial run is saved client by client and without times, so only its sessions hint at the order."""
    rng, state, rows = random.Random(3), {}, []
    for value in range(40):
        keys = rng.sample(range(40), 6)
        state |= dict.fromkeys(keys[:3], value)
        rows.append((rng.randrange(2), tuple(zip("wwwrrr", keys, map(state.get, keys), strict=True))))
    rows.sort(key=lambda row: row[0])
    transactions = [Transaction(at, client, 0, at, "ok", steps) for at, (client, steps) in enumerate(rows)]
    history = TransactionHistory("rw-register", transactions)
    assert not check_transactions(history, consistency=level, budget=1).confirmed, "they overlap, so form no session"
    history.has_real_time = False
    assert check_transactions(history, consistency=level, budget=1).confirmed


@rules.catches(
    "levels",
    "real time implies sessions",
    "check.transactions.checker:_Check._holds_at_stronger_level",
    " and is_useful[level.ordering]",
    "",
)
def test_real_time_does_not_confirm_sessions_at_equal_times():
    history = parse("rw-register", "#1 @1 x=1 | #1 @1 x=2 | #1 @1 x?1")
    assert check_transactions(history).confirmed
    assert names(history, SESSION + SERIALIZABLE) == ["no-valid-order"]
    check = checker._Check(history, find_level(SESSION + SERIALIZABLE), 100, Progress())
    assert not check._holds_at_stronger_level(100)


def test_a_bank_needs_no_more_budget_at_a_weaker_level():
    history = parse("bank", "a>b1 | a>b2 | a>b4 | a>b8 | a?10 b?30", {"a": 20, "b": 20})
    budget = next(each for each in range(1, 100) if check_transactions(history, budget=each).confirmed)
    assert check_transactions(history, consistency=SNAPSHOT, budget=budget).confirmed


def test_a_contradiction_names_the_key_the_writers_and_both_cycles():
    unrelated = "".join(f" | {key}=1 | {key}=2 | {key}?1 | {key}?2" for key in "abcdefgh")
    history = parse("rw-register", "x=1 y=1 | x=2 y=2 | x?1 y?2" + unrelated)
    [anomaly] = check_transactions(history, consistency=SERIALIZABLE, budget=1).anomalies
    assert anomaly.sentence.startswith('T1 and T2 both wrote "')
    assert {each.number for case in anomaly.cases for each in case.transactions} <= {1, 2, 3}
    assert Evidence(history, SERIALIZABLE).error(anomaly) is None


def test_a_snapshot_before_a_read_of_another_value_forces_no_order(monkeypatch):
    monkeypatch.setattr(open_orders, "_finds_order", lambda search, budget: False)
    assert not names(parse("rw-register", "x=1 y? | y=1 | y?1 x?2 | x=2 z=1 | z?1 x?1"), SNAPSHOT)


def test_forcing_gives_the_same_verdicts_in_several_passes(monkeypatch):
    monkeypatch.setattr(forcing, "_WRITES_PER_PASS", 1)
    for model, name, weakest, text in EXAMPLES:
        if name == "no-valid-order" and text != NEEDS_SEARCH:
            [anomaly] = check_transactions(history := parse(model, text), consistency=weakest).anomalies
            assert anomaly.cases
            assert Evidence(history, weakest).error(anomaly) is None


@pytest.mark.parametrize("link", ["", " z=1{at}{value}"], ids=["unrelated", "related"])
def test_a_violation_that_needs_the_search_is_found_beside_other_choices(link):
    others = "".join(
        f"{key}={value}{link.format(at=at, value=value)} | {key}?{value} | "
        for at, key in enumerate("efghijklmn")
        for value in (1, 2)
    )
    history = parse("rw-register", f"{others}z=9 {NEEDS_SEARCH}")
    [anomaly] = check_transactions(history, consistency=SERIALIZABLE, budget=20_000).anomalies
    assert min(each.number for each in anomaly.transactions) > 40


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


@pytest.mark.parametrize(
    ("model", "text", "doubt"),
    [
        ("list-append", "x+1", "no committed transaction read anything"),
        ("list-append", "x+1 !failed | x+2 !unknown | x?", "no write is known to have committed"),
        ("list-append", "x+1 x?1 | x?", "no read shows another transaction's write"),
        ("rw-register", "x=1 x?1 | x?", "no read shows another transaction's write"),
        ("bank", "a>b1 | a?5 b?5", "no read shows another transaction's write"),
        ("list-append", "x+1 !unknown | x+2 x?1,2", None),
        ("bank", "a>b1 | a?4 b?6", None),
    ],
)
def test_a_pass_that_a_store_without_writes_would_get_has_a_warning(model, text, doubt):
    result = check_transactions(parse(model, text, {"a": 5, "b": 5} if model == "bank" else None))
    assert result.warnings == ([f"{doubt}, so the pass proves little"] if doubt else [])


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
    inference = RwRegister(history, find_level(SERIALIZABLE), Progress())
    inference.run()
    assert sum(map(len, inference.graph.successors)) == len(history)


def test_a_search_that_gives_up_does_not_confirm():
    result = check_transactions(parse("rw-register", NEEDS_SEARCH), consistency=SERIALIZABLE, budget=1)
    assert (result.headline, result.confirmed) == ("unconfirmed: no anomaly found at level serializable", False)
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
    with pytest.raises(ValueError, match="only at strict-serializable, serializable, strong-snapshot-isolation, snap"):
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


test_mutant = rules.mutant_test()
