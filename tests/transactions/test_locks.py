"""Locking, committing and recovery: rules X1 to X7 of docs/internals/transactions.md."""

import pytest
from harness.rules import Rules
from harness.transactions import ROUND_TRIP_S, UNKNOWN, World, check, get, incr, put

from paxoskv.core import guard
from paxoskv.core.errors import Overloaded, Unavailable
from paxoskv.core.guard_operations import Acquire, Change, Commit, Release, Write
from paxoskv.core.limits import VALUE_BYTES_CEILING, Capacity
from paxoskv.core.operations import ABORTED, CONDITION_FAILED, OK, PUT
from paxoskv.core.transaction import Action

A, B, C = b"a", b"b", b"c"
ACQUIRE = "core.guard:_acquire"
ATTEMPT = "transactions.attempt:TransactionAttempt."
RECOVERY = "transactions.recovery:Recovery."
rules = Rules()
catches = rules.catches


@catches("X1", "write_through", "core.guard:apply", "guard.lock is not None or guard.ticket_of", "guard.ticket_of")
def test_a_write_waits_for_the_lock():
    world = World()
    transaction = world.begin(1, incr(A), incr(B))
    commit = world.intercept(1, Commit)
    write = world.submit(2, incr(B, 10))
    world.run(0.02)
    world.complete(commit)
    assert world.settle() == {"a": b"1", "b": b"11"}
    assert (transaction.values, write.result.value) == ([1, 1], 11)


@catches("X1", "lock_through", ACQUIRE, "guard.lock is not None or ", "")
def test_another_transaction_waits_for_the_lock():
    world = World()
    world.begin(1, incr(A), incr(C))
    commit = world.intercept(1, Commit)
    world.begin(2, incr(B), incr(C))
    world.run(0.02)
    world.complete(commit)
    assert world.settle() == {"a": b"1", "b": b"1", "c": b"2"}


@catches("X1", "expire_locked", "core.guard:is_locked", "return bool(encoded)", "return False")
@catches("X16", "read_expired", "transactions.reads:Reads.read", "is_error(value) or", "True or")
def test_a_locked_value_does_not_expire_and_a_read_waits_for_it():
    world = World()
    world.call(1, Action(PUT, B, b"lease", expiry=world.wall_ms + 10))
    transaction = world.begin(1, check(B, b"lease"), put(A, b"written under the lease"))
    commit = world.intercept(1, Commit)
    world.run(0.02)
    read = world.submit(2, get(B))
    world.run(0.02)
    assert not read.is_done
    world.complete(commit)
    assert world.settle() == {"a": b"written under the lease"}
    assert (transaction.status, read.status, read.result.value) == (OK, OK, None)


@catches("X2", "own_names", ACQUIRE, "cell.guard = ", "version = 1000 + origin\n    cell.guard = ")
@catches("X2", "reuse_names", ACQUIRE, "cell.guard = ", "version = cell.modified + 1\n    cell.guard = ")
@catches("X4", "commit_any_lock", "core.guard:_commit", "lock.name != request.name or ", "")
def test_a_late_acquire_does_not_revive_an_aborted_attempt():
    world = World()
    world.begin(1, incr(A), incr(B))
    late = world.intercept(1, Acquire, A)
    world.lose(late)
    commit = world.intercept(1, Commit)
    world.pause(1)
    world.call(2, incr(B, 10))
    world.execute(late)
    world.complete(commit)
    world.resume(1)
    assert world.settle() == {"a": b"1", "b": b"11"}


@catches("X2", "version_kept", "core.guard:_install", "lock.name", "cell.modified")
def test_a_transaction_reports_the_new_versions_and_keeps_those_of_keys_that_it_only_reads():
    world = World(a=b"0", b=b"0", c=b"0")
    before = [world.call(2, get(key)).version for key in (A, B, C)]
    reported = [result.version for result in world.wait(world.begin(1, incr(A), incr(B), get(C))).results]
    world.settle()
    assert [world.call(2, get(key)).version for key in (A, B, C)] == reported
    assert [new > old for old, new in zip(before, reported, strict=True)] == [True, True, False]


@catches(
    "X3",
    "unlocked_reads",
    ACQUIRE,
    "if guard.lock is not None",
    "if request.returns_value:\n"
    "        return Result(OK, version.to_bytes(8) + cell.value, cell.version)\n"
    "    if guard.lock is not None",
)
def test_there_is_no_write_skew():
    world = World(x=b"on", y=b"on")
    first = world.begin(1, put(A, b"1"), check(b"y", b"on"), put(b"x", b"off"))
    commit = world.intercept(1, Commit)
    second = world.begin(2, put(B, b"2"), check(b"x", b"on"), put(b"y", b"off"))
    world.run(0.02)
    world.complete(commit)
    assert world.settle() == {"a": b"1", "x": b"off", "y": b"on"}
    assert (first.status, second.status) == (OK, CONDITION_FAILED)


@catches(
    "X4",
    "commit_unchecked",
    "core.guard:_commit",
    "lock = guard.lock",
    "lock = guard.lock or Lock(request.name, 1, 0, b'', 0)",
)
@catches(
    "X5",
    "skip_abort",
    RECOVERY + "remove_lock",
    "(yield from self._await",
    "None if lock.anchor else (yield from self._await",
)
def test_an_attempt_that_has_lost_a_lock_cannot_commit():
    world = World()
    transaction = world.begin(1, incr(A), incr(B))
    commit = world.intercept(1, Commit)
    world.pause(1)
    world.call(2, incr(B, 10))
    world.complete(commit)
    world.resume(1)
    assert world.settle() == {"a": b"1", "b": b"11"}
    assert (commit.result.status, transaction.values) == (ABORTED, [1, 11])


ANSWER_EARLY = ("while True:", "if not outcome.writes:\n        return Verdict(own.result)\n    while True:")


@catches("X4", "answer_early", "transactions.committer:Committer.commit", *ANSWER_EARLY)
def test_a_locked_read_is_answered_only_if_it_kept_all_its_locks():
    world = World(a=b"5", b=b"5")
    snapshot = world.begin(1, get(A), get(B), get(b"z"))
    world.run(0.0007)
    world.call(2, incr(A, 0))  # A write between its passes makes it take locks.
    acquire = world.intercept(1, Acquire, B)
    world.pause(1)
    world.transact(2, incr(A, -1), incr(B, 1))
    world.run(0.01)
    world.complete(acquire)
    world.resume(1)
    assert world.wait(snapshot).values == [b"4", b"6", None]


@catches("X4", "fail_early", "transactions.committer:Committer.commit", *ANSWER_EARLY)
def test_a_condition_fails_only_on_a_state_that_has_existed():
    world = World(a=b"5", b=b"5")
    transaction = world.begin(1, incr(A, 0), incr(B, 0), check(B, b"5"))
    acquire = world.intercept(1, Acquire, B)
    world.pause(1)
    world.transact(2, incr(A), incr(B))
    world.run(0.01)
    world.execute(acquire)
    world.transact(2, incr(A, -1), incr(B, -1))
    world.complete(acquire)
    world.resume(1)
    assert world.wait(transaction).values == [5, 5, None]


@catches("X5", "abort_decided", "core.guard:_release", "lock.decision and not request.is_finished", "False", A)
@catches("X5", "finish_without_values", "transactions.recovery:release_of", "change.write", "None", B)
@pytest.mark.parametrize("key", [A, B, C])
def test_recovery_finishes_a_committed_transaction(key):
    world = World()
    world.begin(1, incr(A), incr(B), incr(C))
    world.execute(world.intercept(1, Commit))
    world.crash(1)
    assert world.call(2, incr(key, 10)).value == 11
    world.sweep()
    assert world.settle() == {"a": b"1", "b": b"1", "c": b"1", key.decode(): b"11"}


@catches("X5", "coordinator_skips_anchor", ATTEMPT + "abort", "self.has_sent_commit and", "False and")
def test_a_coordinator_that_gives_up_on_its_commit_releases_the_anchor_first():
    world = World()
    transaction = world.begin(1, incr(A), incr(B))
    late = world.intercept(1, Commit)
    world.lose(late)
    while resend := world.intercept(1, Commit, unless=transaction):
        world.lose(resend)
    release = world.intercept(1, Release, A)
    world.run(0.01)
    world.execute(late)
    world.complete(release)
    assert transaction.status == UNKNOWN.status
    assert world.settle() == {"a": b"1", "b": b"1"}


@catches("X6", "release_any", "core.guard:_release", " or lock.name != request.name", "")
def test_a_late_release_leaves_a_later_lock_alone():
    world = World()
    world.begin(1, incr(A), incr(C))
    late = world.intercept(1, Release, C)
    world.crash(1)
    world.begin(2, incr(B), incr(C))
    commit = world.intercept(2, Commit)
    world.execute(late)
    world.complete(commit)
    assert world.settle() == {"a": b"1", "b": b"1", "c": b"2"}


@catches(
    "X7",
    "anchor_first",
    ATTEMPT + "finish",
    "if not decision:",
    "yield from self._services.recovery.submit_all({self._anchor: Release(self.name, None, True)})\n"
    "    if not decision:",
)
def test_the_decision_outlives_a_coordinator_that_has_not_released_every_key():
    world = World()
    transaction = world.begin(1, incr(A), incr(B))
    world.intercept(1, Release, B)
    world.run(0.01)
    world.crash(1)
    world.sweep()
    assert transaction.status == OK
    assert world.settle() == {"a": b"1", "b": b"1"}


@catches("X7", "assume_released", ATTEMPT + "finish", "decision)) is None:", "decision)) is None or True:", 1)
@catches("X7", "recovery_assumes_released", RECOVERY + "resolve", "return failure or ", "return ", 2)
@pytest.mark.parametrize("node", [1, 2], ids=["coordinator", "other node"])
def test_the_decision_stays_while_a_release_has_an_unknown_outcome(node):
    world = World()
    world.begin(1, incr(A), incr(B))
    commit = world.intercept(1, Commit)
    world.unreachable.add((node, B))
    world.complete(commit)
    if node != 1:
        world.crash(1)
        world.sweep()
    world.run(0.2)
    world.unreachable.clear()
    assert world.settle() == {"a": b"1", "b": b"1"}


def test_a_round_of_locks_is_bounded_in_bytes_however_small_the_earlier_values_were(monkeypatch):
    monkeypatch.setattr("harness.transactions.VALUE_BYTES_MAX", VALUE_BYTES_CEILING)
    world, rounds = World(), []
    transaction = world.begin(1, *[get(b"k%03d" % number) for number in range(100)], incr(A))
    while not transaction.is_done:
        rounds.append(len(world.pending(1, Acquire)))
        world.run(ROUND_TRIP_S / 4)
    assert transaction.status == OK
    assert 1 < max(rounds) <= Capacity().answer_bytes // VALUE_BYTES_CEILING


@pytest.mark.parametrize("locks", [False, True])
def test_a_node_refuses_large_reads_while_its_transactions_keep_too_many_bytes(locks, monkeypatch):
    monkeypatch.setattr("harness.transactions.Capacity", lambda: Capacity(answer_bytes=25_000))
    groups = [[b"%d-%d" % (number, part) for part in range(20)] for number in range(5)]
    world = World(**{key.decode(): bytes(500) for keys in groups for key in keys})
    world.nodes[1].layer.use_features(())  # One group would count as one transaction.

    def begin(keys):
        writes = [incr(keys[0] + b"-count")] if locks else []
        return world.begin(1, *map(get, keys), *writes, evaluation_s=0.01, wants_results=False)

    large, small = [begin(keys) for keys in groups], begin([b"absent", groups[0][0]])
    world.wait(small, *large)
    assert ({call.status for call in large}, small.status) == ({OK, Overloaded.status}, OK)
    assert world.wait(begin(groups[-1])).status == OK
    world.settle()


def test_transactions_that_grow_together_do_not_all_give_up(monkeypatch):
    monkeypatch.setattr("harness.transactions.Capacity", lambda: Capacity(answer_bytes=25_000))
    groups = [[b"%d-a" % number, b"%d-b" % number] for number in range(8)]
    world = World(**{key.decode(): bytes(10_000) for keys in groups for key in keys})
    world.nodes[1].layer.use_features(())
    calls = [world.begin(1, *map(get, keys), incr(keys[1] + b"-count"), wants_results=False) for keys in groups]
    world.wait(*calls)
    assert {call.status for call in calls} == {OK, Overloaded.status}


def test_a_transaction_that_gets_no_answers_does_not_blame_another():
    world = World()
    world.unreachable.add((1, B))
    call = world.wait(world.begin(1, incr(A), incr(B)))
    assert b"in time; nothing was changed" in call.result.value


@catches("X5", "assert_released", RECOVERY + "_conclude", "return KEY_BUSY", "raise AssertionError")
def test_a_recovery_that_meets_a_decided_lock_of_the_same_name_fails_only_its_request():
    world = World()
    world.begin(1, incr(A), incr(B))
    world.intercept(1, Commit)
    world.crash(1)
    write = world.submit(2, incr(B, 10))
    release = world.intercept(2, Release, B)
    # A disk that has lost the lock gives its name to the anchor of another transaction, which commits.
    decision = guard.encode_decision({C: Change(1, Write(b"decided", 0))})
    namesake = guard.Lock(world.guard(B).lock.name, 3, 1, b"", 0, decision)
    world.registers[B].cell.guard = guard.encode(namesake, ())
    world.complete(release)
    assert world.wait(write).status == Unavailable.status
    assert world.guard(B).lock == namesake
    assert world.call(2, incr(B, 10)).value == 10


test_each_mutant_is_caught = rules.mutant_test()
