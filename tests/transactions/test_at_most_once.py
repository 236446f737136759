"""Resends, hedges and lost results: rules X10 to X12 of docs/internals/transactions.md."""

import pytest
from harness.rules import Rules
from harness.transactions import UNKNOWN, World, check, get, incr, put

from paxoskv.core import errors
from paxoskv.core.guard_operations import Commit
from paxoskv.core.limits import Retention
from paxoskv.core.operations import CONDITION_FAILED, OK
from paxoskv.core.result_table import OUTCOME_BYTES_MAX, ResultTable
from paxoskv.core.retry import VALUE_UNAVAILABLE, as_resend, timestamp_of
from paxoskv.core.transaction import decode_answer

A, B = b"a", b"b"
BOTH = (incr(A), incr(B))
ONCE = {"a": b"1", "b": b"1"}
COMMITTER = "transactions.committer:Committer."
DROP = "core.result_table:ResultTable._drop_outcomes"
SHORTENS = "self.results[operation_id] = without_value(self.results[operation_id])"
rules = Rules()
catches = rules.catches


@catches("X10", "no_client_id", COMMITTER + "__init__", "bool(transaction.operation.retry)", "False")
@catches("X10", "foreign_result", COMMITTER + "commit", "if result.version != request.name:", "if False:")
@catches(
    "X10",
    "own_anchor",
    "transactions.program:build",
    "request.keys()",
    "request.keys()[:: -1 if operation.retry[-1] else 1]",
)
def test_a_resend_returns_the_first_outcome_and_changes_nothing():
    world = World()
    first = world.new_id()
    assert world.transact(1, *BOTH, retry=first) == [1, 1]
    assert world.transact(2, *BOTH, retry=as_resend(first)) == [1, 1]
    assert world.settle() == ONCE


def test_concurrent_copies_commit_once():
    world = World()
    first = world.new_id()
    copies = [world.begin(node, *BOTH, retry=first if node == 2 else as_resend(first)) for node in (1, 1, 2, 3)]
    assert world.settle() == ONCE
    assert [copy.values for copy in copies] == [[1, 1]] * 4


@catches("X10", "failure_not_stored", COMMITTER + "commit", "if not self._is_clients:", "if not outcome.writes:")
def test_a_late_copy_does_not_succeed_after_the_condition_has_failed():
    world = World(a=b"closed")
    first, actions = world.new_id(), (check(A, b"open"), incr(B))
    assert world.wait(world.begin(1, *actions, retry=as_resend(first))).status == CONDITION_FAILED
    world.call(1, put(A, b"open"))
    assert world.wait(world.begin(2, *actions, retry=first)).status == CONDITION_FAILED
    assert world.settle() == {"a": b"open"}


@catches("X10", "no_digest", "transactions.committer:result_of_other_copy", " or not stored.startswith(digest)", "")
def test_a_stored_outcome_goes_only_to_an_equal_request():
    world = World(secret=b"value")
    first = world.new_id()
    world.transact(1, incr(A), get(b"secret"), retry=first)
    assert world.wait(world.begin(2, incr(A), retry=as_resend(first))).status == errors.BadRequest.status
    assert world.wait(world.submit(2, incr(A), retry=as_resend(first))).status == errors.BadRequest.status
    assert world.settle()["a"] == b"1"


def test_a_resend_learns_of_the_commit_if_the_outcome_was_too_large_to_store():
    large = bytes(OUTCOME_BYTES_MAX)
    world = World(b=large)
    first = world.new_id()
    assert world.transact(1, incr(A), get(B), retry=first) == [1, large]
    resend = world.wait(world.begin(2, incr(A), get(B), retry=as_resend(first)))
    assert (resend.status, resend.result.value) == (VALUE_UNAVAILABLE, bytes((OK,)))
    assert world.settle()["a"] == b"1"


@catches("R19", "failure_called_success", DROP, "(self.results[operation_id])", "(Result(COMMITTED, None, 0))", 1)
@pytest.mark.parametrize("count", [1, 100], ids=["alone", "grouped"])
def test_a_failed_check_whose_outcome_is_dropped_still_keeps_a_late_copy_from_succeeding(count):
    world = World(a=bytes(1000))
    ids, actions = [world.new_id() for _ in range(count)], (check(A, b"open"), incr(B))
    calls = [world.begin(1, *actions, retry=as_resend(each)) for each in ids]
    world.settle()
    assert {decode_answer(call.result.value).results[0].value for call in calls} == {bytes(1000)}
    assert world.registers[A].table._drop_outcomes(count * OUTCOME_BYTES_MAX, kept_bytes=0)
    world.call(1, put(A, b"open"))
    late = [world.begin(2, *actions, retry=each) for each in ids]
    assert world.settle() == {"a": b"open"}
    assert {(call.status, call.result.value) for call in late} == {(VALUE_UNAVAILABLE, bytes((CONDITION_FAILED,)))}


@catches("R19", "id_dropped", DROP, SHORTENS, "del self.results[operation_id]", 1)
@catches("R19", "status_lost", DROP, "(self.results[operation_id])", "(Result(UNCHANGED, None, 0))", 1)
@catches("R19", "ids_go_first", "core.result_table:ResultTable.trim_and_encode", "excess > 0", "False", 1)
@pytest.mark.parametrize("together", [1, 4], ids=["alone", "grouped"])
def test_a_full_table_gives_up_outcomes_before_ids(together):
    def send(node, copies):
        calls = []
        for copy in copies:
            calls.append(world.begin(node, incr(A), get(B), retry=copy))
            if len(calls) % together == 0:
                world.wait(*calls)
        assert world.settle()["a"] == b"8"
        return calls

    world = World(b=bytes(1000))
    lost, *ids = [world.new_id() for _ in range(9)]
    send(1, ids)
    register = world.registers[A]
    register.table = ResultTable(register.table.trim_and_encode(timestamp_of(lost), Retention(table_bytes=4000)))
    resends = send(2, map(as_resend, ids))
    assert {(call.status, call.result.value) for call in resends[:5]} == {(VALUE_UNAVAILABLE, bytes((OK,)))}
    assert [call.values for call in resends[5:]] == [[number, bytes(1000)] for number in (6, 7, 8)]
    assert world.transact(2, incr(A), retry=as_resend(lost)) == [9]


@catches(
    "X11",
    "private_ids_of_commits",
    COMMITTER + "commit",
    "next_id(self._retry)",
    "services.ids.issue(services.scheduler.wall_ms)",
)
@catches("X11", "aborted_id_reused", COMMITTER + "commit", "next_id(self._retry)", "self._retry")
def test_copies_of_a_transaction_continue_with_the_same_id_after_an_abort():
    world = World()
    first = world.new_id()
    transaction = world.begin(1, *BOTH, retry=first)
    commit = world.intercept(1, Commit)
    world.pause(1)
    world.call(2, incr(A, 0))
    world.complete(commit)
    world.resume(1)
    assert world.wait(transaction).values == [1, 1]
    assert world.transact(3, *BOTH, retry=as_resend(first)) == [1, 1]
    assert world.settle() == ONCE


@catches(
    "X11",
    "private_ids_of_writes",
    "transactions.writes:Writes.on_refused",
    "next_id(operation.retry)",
    "operation.retry[:8] + bytes((self._node,)) + operation.retry[9:]",
)
def test_copies_of_a_refused_write_continue_with_the_same_id():
    world = World()
    world.begin(1, *BOTH)
    commit = world.intercept(1, Commit)
    first = world.new_id()
    copies = [world.submit(2, incr(B, 10), first), world.submit(3, incr(B, 10), as_resend(first))]
    world.run(0.02)
    world.complete(commit)
    world.wait(*copies)
    copies.append(world.wait(world.submit(1, incr(B, 10), as_resend(first))))
    assert [copy.result.value for copy in copies] == [11] * 3
    assert world.settle() == {"a": b"1", "b": b"11"}


@catches("X12", "no_node_id", COMMITTER + "commit", "if outcome.writes or decision else", "if False else", True, False)
@pytest.mark.parametrize("has_id", [True, False])
@pytest.mark.parametrize("has_executed", [True, False])
def test_a_commit_with_a_lost_result_is_repeated(has_executed, has_id):
    world = World()
    transaction = world.begin(1, *BOTH, retry=world.new_id() if has_id else b"")
    commit = world.intercept(1, Commit)
    if has_executed:
        world.execute(commit)
    world.lose(commit)
    assert world.wait(transaction).values == [1, 1]
    if not has_executed:
        world.execute(commit)
    assert world.settle() == ONCE


@catches("X12", "unmarked_repeat", COMMITTER + "commit", "as_resend(self._retry)", "self._retry", False)
@catches("X12", "doubt_definite", COMMITTER + "commit", "elif resends or ", "elif ", True)
@pytest.mark.parametrize("has_id", [True, False])
def test_the_outcome_is_unknown_if_the_result_of_a_commit_is_lost_and_evicted(has_id):
    world = World()
    transaction = world.begin(1, *BOTH, retry=world.new_id() if has_id else b"")
    commit = world.intercept(1, Commit)
    world.execute(commit)
    world.evict_results(A)
    world.lose(commit)
    assert world.settle() == ONCE
    assert transaction.status == UNKNOWN.status


@pytest.mark.parametrize("offset_ms", [-60_000, 60_000])
def test_a_node_with_a_wrong_clock_commits_under_its_own_ids(offset_ms):
    world = World()
    world.transact(2, incr(A, 0), retry=as_resend(world.new_id()))
    world.evict_results(A)
    world.nodes[1].clock_offset_ms = offset_ms
    assert world.transact(1, *BOTH) == [1, 1]
    assert world.settle() == ONCE


test_each_mutant_is_caught = rules.mutant_test()
