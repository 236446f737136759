"""Mutation tests: the comparison with the oracle catches each deliberate bug in the transaction checker."""

import collections
import contextlib

import pytest
from harness.mutants import Mutant, planted

from check.transactions.agreement import checks, disagreement
from check.transactions.generator import generate

_SEEDS = 20_000
_IMPORTERS = {
    "open_orders:decide_open_orders": ("paxoskv.check.transactions.checker",),
    "sessions:add_session_edges": ("paxoskv.check.transactions.checker",),
}


def _mutants(where, rule, *changes):
    """Each change is a name, a function in `where`, a part of its source and the replacement."""
    return [
        Mutant(name, rule, f"paxoskv.check.transactions.{where}{function}", old, new, also=_IMPORTERS.get(function, ()))
        for name, function, old, new in changes
    ]


MUTANTS = [
    *_mutants(
        "history:Transaction.",
        "real time",
        ("an unanswered transaction ends when its client gives up", "deadline", 'self.outcome == "ok" and ', ""),
    ),
    *_mutants(
        "inference:Inference.",
        "reads",
        ("aborted writes may be read", "trace", '.outcome == "failed"', '.outcome == ""'),
        ("a read does not prove that its writer committed", "trace", "self.committed.add(write.writer)", "pass"),
        ("one updater is a lost update", "check_lost_update", "list(dict.fromkeys(updaters))", "list(updaters) * 2"),
    ),
    *_mutants(
        "list_append:ListAppend.",
        "lists",
        (
            "a list may lack its reader's appends",
            "_collect_reads",
            "if own and list(elements[-len(own) :]) != own:",
            "if False:",
        ),
        ("read committed must repeat its reads of a list", "_collect_reads", "self.has_snapshots and ", ""),
        ("a list may lose its initial elements", "_find_order", "if elements[: len(initial)] != initial:", "if False:"),
        (
            "reads need not be prefixes of one order",
            "_find_order",
            "elif elements != longest.elements[: len(elements)]:",
            "elif False:",
        ),
        ("elements may repeat", "_check_elements", "if element in seen:", "if False:"),
        ("a transaction's appends may be reordered", "_check_elements", "write.previous not in seen", "False"),
        ("an intermediate list may be read", "_add_read_dependency", "if not write.is_final:", "if False:"),
        ("unread appends are ignored", "_add_dependencies", "element not in shown and", "False and"),
        (
            "an unread append need not follow the others",
            "_add_dependencies",
            "graph.add(last.writer, write.writer, Dependency(WW, _UNREAD, key, order[-1], element))",
            "pass",
        ),
        (
            "a list may show its reader's later appends",
            "_add_reads",
            "self.report_future_read(reader, key, elements, order[position])",
            "pass",
        ),
        ("writers of unread appends may overlap", "open_orders", "self.level.isolation is Isolation.SNAPSHOT", "False"),
    ),
    *_mutants(
        "rw_register:RwRegister.",
        "registers",
        ("a register may lack its reader's write", "_collect_reads", "if value != written[key]:", "if False:"),
        ("read committed must repeat its reads of a register", "_collect_reads", "if self.has_snapshots:", "if True:"),
        ("an intermediate value may be read", "_add_read", "if not write.is_final:", "if False:"),
        ("a register may show its reader's later write", "_add_read", "if write.writer == reader:", "if False:"),
        ("every value precedes all writes", "_add_anti_dependencies", "if value == initial:", "if True:"),
        ("equal timestamps order two values", "_add_real_time_anti_dependencies", "bisect_right", "bisect_left"),
        ("real time orders values at every level", "run", "self.level.ordering is Ordering.REAL_TIME", "True"),
        ("a register's history needs no search", "open_orders", "self._open_orders", "[]"),
    ),
    *_mutants(
        "graph:Graph.",
        "graph",
        ("an rw edge hides a parallel ww or wr edge", "add", "dependency.kind < edges", "dependency.kind > edges"),
        ("a hub leads back to its reader", "add_anti_dependencies", "if reader not in writers]", "]"),
        ("snapshot isolation ignores rw edges", "event_successors", "if each.kind == RW", "if False"),
    ),
    *_mutants(
        "cycles:_CycleSearch.",
        "cycles",
        (
            "snapshot isolation forbids write skew",
            "find_dependency_cycles",
            "isolation is Isolation.SERIAL",
            "True",
        ),
        ("serializability allows write skew", "find_dependency_cycles", "isolation is Isolation.SERIAL", "False"),
        (
            "snapshot isolation allows a long fork",
            "find_dependency_cycles",
            "self._search_regions(_G_NONADJACENT, nonadjacent, nonadjacent)",
            "pass",
        ),
        ("cycles ignore real time", "find_real_time_cycles", "if not self._late_starters(earliest):", "if True:"),
        ("equal timestamps close a cycle", "_search_before", ".deadline < start", ".deadline <= start"),
        ("the first cycle is taken for the shortest", "_should_stop", " and len(best.cycle) == 2", ""),
    ),
    *_mutants(
        "",
        "names",
        ("the last and first edge are not adjacent", "links:name_cycle", "range(len(kinds))", "range(1, len(kinds))"),
        (
            "a closed path is taken for a simple cycle",
            "cycles:_first_loop",
            "path[positions[link.target] : position + 1]",
            "path",
        ),
    ),
    *_mutants(
        "order_search:OrderSearch.",
        "search",
        ("writers of a key may overlap", "_waits_of", "if previous is not None and events", "if False and events"),
        ("a write need not wait for readers", "_waits_of", "if event == events.commit(waiter):", "if False:"),
        ("the first dead end is final", "run", "elif not conflict.choices:", "elif True:"),
    ),
    *_mutants(
        "",
        "open orders",
        ("equal timestamps order the search", "events:Events._add_real_time", "bisect_left", "bisect_right"),
        (
            "a missed write follows the reader's commit",
            "forcing:WriteOrder.edges",
            "events.snapshot(reader)",
            "events.commit(reader)",
        ),
        ("a case may rest on itself", "proof:_Proof._successors", "< known", "< len(self._forcing.forced)"),
        ("the strict search ignores real time", "open_orders:decide_open_orders", "is Ordering.REAL_TIME", "is None"),
        ("every search respects real time", "open_orders:decide_open_orders", "is Ordering.REAL_TIME", "is not None"),
    ),
    *_mutants(
        "",
        "levels",
        ("sessions are ignored", "sessions:add_session_edges", "if after in inference.committed:", "if False:"),
        (
            "read uncommitted forbids aborted reads",
            "inference:Inference.trace",
            "elif self.allows_dirty_reads:",
            "elif False:",
        ),
        ("uncommitted elements order a list", "list_append:ListAppend.run", "if self.allows_dirty_reads:", "if False:"),
        ("a weaker level need not be confirmed", "checker:_find_weaker_level", "if result.confirmed:", "if True:"),
        (
            "a stale balance violates every level",
            "checker:_Check._search_bank",
            "respects_real_time=False",
            "respects_real_time=True",
        ),
    ),
    *_mutants(
        "bank:",
        "bank",
        ("the initial total is ignored", "Bank.check_reads", "if found != total:", "if found != max(reads.values()):"),
        ("unanswered transfers never commit", "Bank.search", 'each.outcome == "unknown"', "False"),
        ("an order may pass through an overdraft", "_Accounts.step", "self._overdrafts", "True"),
    ),
]
# Seeds known to catch a mutant, to save time. The other seeds are tried afterwards.
FIRST_SEEDS = {
    "a list may lack its reader's appends": 872,
    "a list may lose its initial elements": 2725,
    "an unread append need not follow the others": 117,
    "a read does not prove that its writer committed": 253,
    "elements may repeat": 730,
    "a transaction's appends may be reordered": 5680,
    "an intermediate list may be read": 2577,
    "an intermediate value may be read": 3216,
    "snapshot isolation allows a long fork": 290,
    "the first cycle is taken for the shortest": 1573,
    "a closed path is taken for a simple cycle": 7013,
    "the strict search ignores real time": 603,
    "equal timestamps order the search": 1196,
    "uncommitted elements order a list": 362,
    "the first dead end is final": 303,
    "unanswered transfers never commit": 669,
}


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_the_oracle_catches_a_broken_checker(mutant):
    first = FIRST_SEEDS.get(mutant.name, 0)
    with planted(mutant):
        for seed in (*range(first, _SEEDS), *range(first)):
            history = generate(seed)
            # A crash does not count: the oracle must catch a wrong result.
            with contextlib.suppress(LookupError):
                if any(disagreement(history, *check, collections.Counter()) for check in checks(history.model)):
                    return
    pytest.fail(f"{_SEEDS:,} histories did not catch the mutant")
