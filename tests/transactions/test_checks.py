"""Transactions that check keys without locking them: rules X28 to X31 of docs/internals/transactions.md."""

import msgspec
import pytest
from harness.rules import Rules
from harness.transactions import ROUND_TRIP_S, TIMEOUT_S, UNAVAILABLE, Call, World, check, get, incr, put

from paxoskv.core import features, guard, guard_operations, transaction
from paxoskv.core.guard_operations import Acquire, Commit, Release
from paxoskv.core.operations import ABSENT, CONDITION_FAILED, DELETE, EXPIRE, GET, NOT_AN_INTEGER, OK, PUT
from paxoskv.core.retry import ID_REUSED, as_resend
from paxoskv.core.stamps import StampedGet, is_unchanged
from paxoskv.core.transaction import Action, decode_answer

A, B, X, Y = b"a", b"b", b"x", b"y"
CHECKS = "transactions.checks:"
COORDINATOR = "transactions.coordinator:Coordinator."
GROUP = "transactions.group:"
READS = "transactions.reads:Reads."
rules = Rules()
catches = rules.catches


def delete(key):
    return Action(DELETE, key)


def start_read(world, key, node=3, pins=False):
    operation = StampedGet(key, world.now + TIMEOUT_S, pins)
    operation.reply = Call(world.now)
    world.enqueue(node, [operation])
    return operation


def read(world, *keys):
    """Return the checks of a caller that reads these keys now."""
    gets = [start_read(world, key) for key in keys]
    world.wait(*[each.reply for each in gets])
    return {each.key: each.seen(each.reply.result) for each in gets}


def has_failed(call):
    return call.status == CONDITION_FAILED and decode_answer(call.result.value).has_failed_check


def marked_keys(world):
    return sorted([key for key in world.guarded_keys() if (lock := world.guard(key).lock) and lock.is_marked])


def set_and_delete(world, key):
    world.call(2, put(key, b"brief"))
    world.call(2, delete(key))


# One transaction.


def test_only_the_keys_that_it_writes_get_marked_locks_and_checked_keys_get_none():
    world = World(y=b"0")
    call = world.begin(1, get(A), put(X, b"1"), checks=read(world, Y, b"absent"))
    commit = world.intercept(1, Commit)
    assert (sorted(world.guarded_keys()), marked_keys(world)) == ([A, X], [X])
    world.complete(commit)
    assert world.wait(call).status == OK
    assert world.settle() == {"x": b"1", "y": b"0"}


@catches("X28", "any_version", CHECKS + "find_failure", "not is_unchanged(expected, later)", "False", {"y": b"0"}, [])
@catches(
    "X28", "any_locked_version", CHECKS + "find_failure", "expected != states[key].version", "False", {"y": b"0"}, [Y]
)
@catches(
    "X28",
    "no_stamp_if_locked",
    CHECKS + "find_failure",
    "elif not is_un",
    "elif key not in states and not is_un",
    {},
    [Y],
)
@pytest.mark.parametrize("locked", [[], [Y]], ids=["unlocked", "locked"])
@pytest.mark.parametrize("values", [{"y": b"0"}, {}], ids=["present", "absent"])
def test_a_check_passes_until_its_key_is_written(values, locked):
    world = World(**values)
    checks, actions = read(world, Y), [incr(X), *[check(key, None) for key in locked]]
    assert world.transact(1, *actions, checks=checks)[0] == 1
    world.settle()
    world.call(2, put(Y, b"0")) if values else set_and_delete(world, Y)
    assert has_failed(world.wait(world.begin(1, *actions, checks=checks)))
    assert world.settle()["x"] == b"1"


def test_a_version_of_a_locked_key_costs_neither_a_round_nor_a_mark():
    world = World(y=b"0")
    call = world.begin(1, put(X, b"1"), put(Y, b"1"), checks={X: 0, **read(world, Y)})
    world.intercept(1, Commit).is_intercepted = False
    assert marked_keys(world) == []
    assert world.wait(call).status == OK
    assert call.seconds == pytest.approx(3 * ROUND_TRIP_S)


def test_256_keys_are_checked_in_one_round_and_the_last_of_more_counts_too():
    world = World()
    checks = read(world, *[b"%03d" % number for number in range(600)])
    call = world.wait(world.begin(1, incr(X), checks=dict(list(checks.items())[:256])))
    assert (call.status, call.seconds) == (OK, pytest.approx(3 * ROUND_TRIP_S))
    world.call(2, put(b"599", b""))
    assert has_failed(world.wait(world.begin(1, incr(X), checks=checks)))


CHECK_FIRST = (
    "        if transaction.checks:\n"
    "            found = yield from checks.read_checked(services, [transaction], {}, transaction.operation.deadline)\n"
    "            if checks.find_failure(transaction, found, {}) is None:\n"
    "                transaction = replace(transaction, checks={}, expects_checks=True)\n"
)
ATTEMPT = "        attempt = TransactionAttempt("


@catches("X28", "checks_before_locks", COORDINATOR + "_run_alone", ATTEMPT, CHECK_FIRST + ATTEMPT)
def test_a_write_before_the_last_lock_fails_a_check():
    world = World(y=b"old")
    call = world.begin(1, put(A, b"new"), put(X, b"new"), checks=read(world, Y))
    acquire = world.intercept(1, Acquire, X)
    world.call(2, put(Y, b"new"))
    assert world.call(2, get(X)).value is None
    world.complete(acquire)
    assert has_failed(world.wait(call))


def test_a_check_that_cannot_be_read_is_a_definite_error():
    world = World(y=b"0")
    checks = read(world, Y)
    world.unreachable.add((1, Y))
    assert world.wait(world.begin(1, put(X, b"1"), checks=checks)).result == UNAVAILABLE
    assert world.settle() == {"y": b"0"}


def test_all_copies_get_the_first_outcome_whatever_their_own_checks_find():
    world = World(y=b"0")
    checks, passed, failed = read(world, Y), world.new_id(), world.new_id()
    assert world.transact(1, incr(X), checks=checks, retry=passed) == [1]
    world.call(2, put(Y, b"1"))
    assert world.transact(2, incr(X), checks=checks, retry=as_resend(passed)) == [1]
    assert has_failed(world.wait(world.begin(1, incr(X), checks=checks, retry=failed)))
    assert has_failed(world.wait(world.begin(2, incr(X), checks=read(world, Y), retry=as_resend(failed))))
    assert world.wait(world.begin(2, incr(X), checks=read(world, A), retry=as_resend(failed))).result == ID_REUSED
    assert world.settle()["x"] == b"1"


# Readers.


def start_scan(world, key):
    page = world.begin_scan(2)
    return page.reply, lambda call: {item.key: item.value for item in page.items}[key]


def start_get(world, key):
    return world.submit(2, get(key)), lambda call: call.result.value


def start_snapshot(world, key):
    return world.begin(2, get(key)), lambda call: call.values[0]


@catches("X29", "read_does_not_wait", READS + "read", " or lock.is_marked", "", start_get, X)
@catches("X29", "no_mark", "core.guard:_acquire", "request.is_marked", "False", start_scan, A)
@pytest.mark.parametrize("key", [A, X], ids=["anchor", "other key"])
@pytest.mark.parametrize("start", [start_get, start_scan, start_snapshot])
def test_a_read_after_a_write_of_the_checked_key_shows_the_transaction(start, key):
    world = World(a=b"old", x=b"old", y=b"old")
    world.begin(1, put(A, b"new"), put(X, b"new"), checks=read(world, Y))
    commit = world.intercept(1, Commit)
    world.call(2, put(Y, b"new"))
    call, value_of = start(world, key)
    world.run(0.05)
    world.complete(commit)
    assert value_of(world.wait(call)) == b"new"
    world.settle()


@pytest.mark.parametrize("key", [A, X], ids=["anchor", "other key"])
def test_a_read_ends_within_two_round_trips_of_the_decision_without_waiting_for_the_release(key):
    world = World(y=b"0")
    world.begin(1, put(A, b"new"), put(X, b"new"), checks=read(world, Y))
    commit = world.intercept(1, Commit)
    call = world.submit(2, get(key))
    world.run(2 * ROUND_TRIP_S)
    world.execute(commit)
    world.run(2 * ROUND_TRIP_S)
    assert call.result.value == b"new"


@pytest.mark.parametrize("key", [A, X], ids=["anchor", "other key"])
def test_a_read_aborts_the_attempt_of_a_dead_coordinator(key):
    world = World(a=b"old", x=b"old", y=b"0")
    world.begin(1, put(A, b"new"), put(X, b"new"), checks=read(world, Y))
    late = world.intercept(1, Commit)
    world.crash(1)
    call = world.wait(world.submit(2, get(key)))
    world.execute(late)
    assert (call.result.value, call.seconds < 0.05) == (b"old", True)
    world.sweep()
    assert world.settle() == {"a": b"old", "x": b"old", "y": b"0"}


def test_reads_of_a_key_that_is_nearly_always_marked_wait_only_once():
    world = World(y=b"0")
    checks = read(world, Y)
    writes = [world.repeat(lambda node=node: world.begin(node, incr(X), checks=checks), 0.2) for node in (1, 3)]
    reads = world.repeat(lambda: world.submit(2, get(X)), 0.2)
    world.settle()
    assert {call.status for calls in (*writes, reads) for call in calls} == {OK}
    assert max([call.seconds for call in reads]) < 5.5 * ROUND_TRIP_S


# The locks of others on a checked key.


@catches("X30", "check_ignores_mark", READS + "read_for_checks", "if lock.is_marked", "if False", [])
@pytest.mark.parametrize("anchors", [[], [A, B]], ids=["anchors", "other keys"])
def test_two_transactions_that_check_each_others_key_neither_both_commit_nor_wait(anchors):
    world = World(x=b"0", y=b"0")
    checks = read(world, X)
    first = world.begin(1, *map(incr, [*anchors[:1], X]), checks=read(world, Y))
    commit = world.intercept(1, Commit)
    second = world.wait(world.begin(2, *map(incr, [*anchors[1:], Y]), checks=checks))
    assert has_failed(second)
    assert second.seconds < 6 * ROUND_TRIP_S
    world.complete(commit)
    assert world.wait(first).status == OK


def test_an_unmarked_lock_fails_a_check_only_once_its_transaction_has_committed_a_write():
    world = World(y=b"0")
    checks = read(world, Y)
    world.begin(2, put(A, b"1"), put(Y, b"1"))
    commit = world.intercept(2, Commit)
    assert world.transact(1, incr(X), checks=checks) == [1]
    world.execute(commit)
    assert has_failed(world.wait(world.begin(1, incr(X), checks=checks)))


@pytest.mark.parametrize("write", [put(Y, b"1"), delete(Y)], ids=["put", "delete"])
def test_a_decided_marked_lock_does_not_fail_the_check_of_a_later_read(write):
    world = World(b=b"0", y=b"0")
    world.begin(2, put(A, b"1"), write, checks=read(world, B))
    world.intercept(2, Release, Y)
    assert world.transact(1, incr(X), checks=read(world, Y)) == [1]


def test_a_check_fails_on_a_locked_value_that_has_expired():
    world = World()
    world.call(2, Action(PUT, Y, b"lease", expiry=world.wall_ms + 10))
    checks = read(world, Y)
    world.begin(2, put(A, b"1"), get(Y))
    world.intercept(2, Commit)
    world.run(0.02)
    assert has_failed(world.wait(world.begin(1, incr(X), checks=checks)))


# Stamps of locked keys.


@catches("X8", "inexact_stamp", READS + "_read_through", "version, version, True", "version, version")
def test_a_key_that_one_transaction_sets_and_deletes_has_changed_from_its_commit_on():
    world = World()
    world.begin(1, put(A, b"1"), put(Y, b"brief"), delete(Y))
    commit = world.intercept(1, Commit)
    before = read(world, Y)[Y]
    assert is_unchanged(before, read(world, Y)[Y])
    world.execute(commit)
    assert not is_unchanged(before, read(world, Y)[Y])
    world.complete(commit)
    world.settle()
    assert not is_unchanged(before, read(world, Y)[Y])


@pytest.mark.parametrize("key", [A, Y], ids=["anchor", "other key"])
def test_a_pinning_get_of_a_key_that_is_being_deleted_returns_the_stamp_of_the_key_itself(key):
    world = World(a=b"0", b=b"0", y=b"0")
    world.begin(1, delete(A), delete(Y), checks=read(world, B))
    commit = world.intercept(1, Commit)
    operation = start_read(world, key, pins=True)
    world.run(ROUND_TRIP_S)
    world.complete(commit)
    pins = []
    while step := world.intercept(3, GET, key, unless=operation.reply):
        pins.append(getattr(step.operation, "pins", False))
        world.run(ROUND_TRIP_S)
        world.complete(step)
    assert (operation.reply.result.value, pins[-1]) == (None, True)
    assert not operation.stamp.is_exact
    assert is_unchanged(operation.stamp, read(world, key)[key])


# Groups.


def test_transactions_with_checks_share_a_commit_and_fail_one_by_one():
    world = World(a=b"0", b=b"0", y=b"0")
    fresh, stale, unreadable = read(world, A), read(world, B), read(world, Y)
    world.call(2, put(B, b"1"))
    world.unreachable.add((1, Y))
    ids = [world.new_id() for _ in range(5)]
    all_checks = (fresh, stale, {}, unreadable, fresh)
    calls = [world.begin(1, incr(X), checks=each, retry=retry) for each, retry in zip(all_checks, ids, strict=True)]
    world.settle()
    assert [calls[index].values for index in (0, 2, 4)] == [[1], [2], [3]]
    assert (has_failed(calls[1]), calls[3].result, world.count("groups")) == (True, UNAVAILABLE, 1)
    assert has_failed(world.wait(world.begin(2, incr(X), checks=read(world, B), retry=as_resend(ids[1]))))


@catches("X31", "earlier_write_missed", GROUP + "_Draft.has_written_any", "bool(keys)", "False", 0.0)
@catches(
    "X31", "write_during_evaluation", GROUP + "GroupCommit._include", "if draft.has_", "if False and draft.has_", 0.001
)
@pytest.mark.parametrize("evaluation_s", [0.0, 0.001])
def test_of_two_members_that_check_each_others_key_one_fails(evaluation_s):
    world = World(x=b"0", y=b"0")
    x, y = read(world, X), read(world, Y)
    calls = [world.begin(1, incr(X), checks=y, evaluation_s=evaluation_s), world.begin(1, incr(Y), checks=x)]
    world.settle()
    assert sorted(map(has_failed, calls)) == [False, True]
    assert world.count("groups") == 1


@catches("X29", "group_has_no_marks", GROUP + "GroupCommit._collect_needs", "if is_early", "if False")
def test_a_group_marks_the_writes_of_all_members_even_if_it_hopes_to_lock_the_checked_key():
    world = World(y=b"0")
    checks = read(world, Y)
    world.begin(2, get(Y), put(b"z", b"1"))
    world.intercept(2, Commit)
    world.begin(1, put(A, b"1"))
    world.begin(1, put(X, b"1"), checks=checks)
    world.begin(1, put(Y, b"1"))
    world.intercept(1, Commit)
    assert marked_keys(world) == [A, X]


# Read-only transactions and holds.


@catches(
    "X28",
    "snapshot_skips_checks",
    "transactions.snapshots:read_without_locks",
    "if transaction.checks:",
    "if False:",
    [A],
    also=("transactions.coordinator",),
)
@pytest.mark.parametrize("keys", [[A], [A, B], [Y], [A, Y]], ids=str)
def test_a_read_only_transaction_checks_without_any_lock(keys):
    world = World(a=b"0")
    checks = read(world, Y)
    passing = world.begin(1, *map(get, keys), checks=checks)
    assert world.intercept(1, Acquire, unless=passing) is None
    set_and_delete(world, Y)
    failing = world.begin(1, *map(get, keys), checks=checks)
    assert world.intercept(1, Acquire, unless=failing) is None
    assert (passing.status, has_failed(failing)) == (OK, True)


@catches("X29", "unmarked_hold_is_used", COORDINATOR + "begin", "held.expects_checks or", "True or", False, 0.0)
@pytest.mark.parametrize(("expects_checks", "wait_s"), [(True, 0.0), (False, 0.0), (True, 0.2)])
def test_the_commit_after_a_hold_has_marked_locks_and_keeps_those_of_the_hold_if_it_can(expects_checks, wait_s):
    world = World(x=b"0", y=b"0")
    checks = read(world, Y)
    world.transact(1, get(X), hold=7, begins_hold=True, expects_checks=expects_checks)
    held = world.guard(X).lock
    assert held.is_marked == expects_checks
    world.run(wait_s)
    call = world.begin(1, incr(X), hold=7, checks=checks)
    commit = world.intercept(1, Commit)
    assert marked_keys(world) == [X]
    assert (world.guard(X).lock == held) == (expects_checks and not wait_s)
    world.complete(commit)
    assert world.wait(call).values == [1]


# Backups.


@catches(
    "X18", "checked_keys_not_reported", CHECKS + "read_checked", "services.reports.record(locked, 0, wanted)", "pass"
)
def test_a_backup_is_told_of_all_keys_before_the_checks_begin():
    world = World(y=b"0")
    checks, reports = read(world, Y), world.nodes[1].layer.reports
    reports.open(1, world.now)
    world.begin(1, put(X, b"1"), checks=checks)
    world.intercept(1, GET, Y)
    assert reports.take(1, 1, world.now, False).keys == [X, Y]


# Brief answers and encodings.


def test_a_brief_answer_has_a_number_or_a_status_for_each_action_and_a_failure_as_usual():
    world = World(a=b"text")
    answer = decode_answer(world.wait(world.begin(1, incr(X, 7), delete(Y), put(B, b""), is_brief=True)).result.value)
    assert (answer.numbers, answer.results) == ([7, ABSENT, OK], [])
    failed = world.wait(world.begin(1, incr(X), incr(A), is_brief=True))
    assert (failed.status, decode_answer(failed.result.value).failed) == (NOT_AN_INTEGER, 1)


@pytest.mark.parametrize(
    "actions",
    [
        [delete(b"%03d" % number) for number in range(1000)],
        [
            each
            for key in range(128)
            for each in (incr(b"%d" % key, 2**62), Action(EXPIRE, b"%d" % key, lifetime_ms=9000))
        ],
    ],
    ids=["deletes", "increments"],
)
def test_a_resend_gets_the_brief_answer_of_many_actions(actions):
    world = World()
    retry = world.new_id()
    first = world.wait(world.begin(1, *actions, is_brief=True, retry=retry))
    resend = world.wait(world.begin(2, *actions, is_brief=True, retry=as_resend(retry)))
    assert (first.status, first.result) == (OK, resend.result)


def test_without_a_mark_or_checks_the_encodings_are_those_of_earlier_releases():
    pack = msgspec.msgpack.encode
    assert guard.encode(guard.Lock(7, 1, 0, A, 5), ()) == pack([[7, 1, 0, A, 5, b""], []])
    assert guard_operations.encode(Acquire(A, 5, 0, True, False)) == pack([0, A, 5, 0, True, False, [], False])
    assert transaction.encode_request(transaction.Request([])) == pack([[], True, 0, False, False])
    guard.check(pack([[7, 1, 0, A, 5, b"", True], []]))
    with pytest.raises(ValueError, match="not a guard"):
        guard.check(pack([[7, 1, 0, A, 5, b"", False], []]))


def hang(world, key):
    """Have each further operation on a key time out, as when its shard has no quorum."""
    enqueue = world.enqueue

    def fail(step):
        world.unreachable.add((step.node, key))
        world.complete(step)

    def enqueue_and_hold(node, operations):
        enqueue(node, operations)
        for step in world.steps:
            if step.operation.key == key and not step.is_intercepted:
                step.is_intercepted = True
                world.after(max(step.operation.deadline - world.now, 0), lambda step=step: fail(step))

    world.enqueue = enqueue_and_hold


@catches("X30", "check_waits_for_anchor", READS + "read_for_checks", "scheduler.now + patience_s", "NEVER")
def test_a_check_whose_key_has_a_lock_with_a_lost_anchor_does_not_hold_up_its_group():
    world = World(y=b"0")
    for node in world.nodes.values():
        node.layer.use_features(features.ALL)
    checks = read(world, Y)
    world.begin(2, put(A, b"1"), put(Y, b"1"))
    world.intercept(2, Commit)
    hang(world, A)
    began = world.now
    checking, other = world.begin(1, put(X, b"1"), checks=checks), world.begin(1, put(b"p", b"1"), put(b"q", b"1"))
    world.wait(checking, other)
    assert (has_failed(checking), other.status) == (True, OK)
    assert world.now - began < 0.1


def test_checks_keep_no_values_while_they_wait_for_the_slowest_key():
    world = World(a=bytes(1000), y=b"0")
    checks = read(world, A, Y)
    hang(world, Y)
    world.begin(1, put(X, b"1"), checks=checks)
    world.run(0.05)
    [pending] = [step.operation.reply for step in world.steps if step.operation.key == Y]
    assert [result.value for result in pending.results.values()] == [b""]


test_each_mutant_is_caught = rules.mutant_test()
