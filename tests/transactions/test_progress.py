"""Rules X13 to X15 and X17 of docs/internals/transactions.md. All times are virtual, with a round trip of 1 ms."""

from math import inf
from unittest.mock import patch

import pytest
from harness.rules import Rules
from harness.transactions import ROUND_TRIP_S, World, check, get, incr, put

from paxoskv.core.guard_operations import Acquire, Commit, Evict, Release
from paxoskv.core.operations import OK

A, B, C, X, Y = b"a", b"b", b"c", b"x", b"y"
APPLY = "core.guard:apply"
BLOCKERS = "transactions.blockers:Blockers."
PROBES = "transactions.probes:LockProbes."
COORDINATOR = "transactions.coordinator:Coordinator."
DELAY_S_MAX = 0.1
rules = Rules()
catches = rules.catches


def assert_prompt(*calls, seconds=DELAY_S_MAX):
    assert [call.result for call in calls if call.status != OK] == []
    assert max([call.seconds for call in calls]) < seconds


def keep_busy(world, nodes, until, *actions):
    """Give each node two clients that repeat a transaction, so that one is always waiting. Returns their calls."""
    return [world.repeat(lambda node=node: world.begin(node, *actions), until) for node in nodes for _ in range(2)]


@catches(
    "X13",
    "no_order",
    "core.transaction:Request.keys",
    "sorted({action.key for action in self.actions})",
    "[action.key for action in self.actions]",
)
def test_transactions_that_name_their_keys_in_opposite_orders_do_not_deadlock():
    world = World()
    calls = [world.begin(1, incr(A), incr(B)), world.begin(2, incr(B), incr(A))]
    world.wait(*calls)
    assert_prompt(*calls)
    assert world.count("aborts") == 0


@catches(
    "X13",
    "waits_with_higher_locks",
    "transactions.attempt:TransactionAttempt._lock_claimed",
    "failure = yield from self._release(",
    "yield from self._await_turn(keys[refused])\n        failure = yield from self._release(",
)
def test_attempts_that_each_get_one_of_two_keys_do_not_deadlock():
    world = World()
    calls = [world.begin(1, incr(A), incr(X), incr(Y)), world.begin(2, incr(B), incr(X), incr(Y))]
    for step in [world.intercept(node, Acquire, key) for node, key in ((1, X), (2, Y), (1, Y), (2, X))]:
        world.complete(step)
    world.wait(*calls)
    assert_prompt(*calls)
    assert world.settle() == {"a": b"1", "b": b"1", "x": b"2", "y": b"2"}
    assert world.count("aborts") == 0


def test_an_acquire_with_a_lost_result_costs_one_attempt():
    world = World()
    transaction = world.begin(1, incr(A), incr(B))
    acquire = world.intercept(1, Acquire, B)
    world.execute(acquire)
    world.lose(acquire)
    assert world.settle() == {"a": b"1", "b": b"1"}
    assert_prompt(transaction)
    assert world.count("aborts") == 1


NO_QUEUE = ("core.guard:_acquire", " or guard.next_node not in (0, origin)", "")


@catches("X14", "no_queue_for_transactions", *NO_QUEUE, World.begin)
@catches("X14", "no_queue_for_writes", *NO_QUEUE, World.submit)
@pytest.mark.parametrize("start", [World.begin, World.submit], ids=["transaction", "write"])
def test_a_busy_node_does_not_keep_a_key_from_another(start):
    world = World()
    keep_busy(world, [1], 0.15, incr(A), incr(B))
    world.run(0.01)
    assert_prompt(world.wait(start(world, 2, incr(A))), seconds=0.03)


def test_neither_transactions_nor_writes_starve_on_a_hot_key():
    world = World()
    clients = [
        world.repeat(start, until=0.3)
        for node in world.nodes
        for start in (
            lambda node=node: world.begin(node, incr(b"a%d" % node), incr(X)),
            lambda node=node: world.begin(node, incr(X), incr(Y)),
            lambda node=node: world.submit(node, incr(X), world.new_id()),
        )
    ]
    final = world.settle()
    calls = [call for client in clients for call in client]
    assert_prompt(*calls)
    assert int(final["x"]) == len(calls)
    assert world.count("aborts") == world.count("evictions") == 0


@catches("X14", "no_rejoin", BLOCKERS + "await_turn", "not guard.ticket_of(self._node)", "_is_empty(guard)")
def test_a_skipped_waiter_queues_again():
    world = World()
    keep_busy(world, [1, 3], 0.3, incr(A), incr(B))
    world.run(0.01)
    waiter = world.begin(2, incr(A))
    world.run_until(lambda: world.guard(A).ticket_of(2))
    world.pause(2)
    world.note_delay_s = inf  # Otherwise the announcement of its turn would make it try again.
    world.run_until(lambda: not world.guard(A).ticket_of(2))
    world.note_delay_s = ROUND_TRIP_S / 2
    world.resume(2)
    world.run(DELAY_S_MAX)
    assert waiter.status == OK


@catches("X14", "place_kept", APPLY, "if request.is_last:", "if False:")
@catches("X14", "writes_wait_for_the_queue", APPLY, "guard.ticket_of(origin)", "guard.queue")
def test_a_queue_drains_under_steady_writes():
    world = World()
    world.begin(1, incr(A), incr(B))
    commit = world.intercept(1, Commit)
    calls = []
    for number in range(300):
        calls.append(world.submit(1 + number % 3, incr(B)))
        world.run(ROUND_TRIP_S / 5)
        if number == 30:
            world.complete(commit)
        assert number < 200 or not world.guarded_keys()
    assert world.settle()["b"] == b"301"
    assert_prompt(*calls)


def stop_coordinator(fault, half_round_trips):
    """Stop node 1 at this point of a transaction. Returns None once that is past its end."""
    world = World()
    transaction = world.begin(1, incr(A), incr(B), incr(C))
    world.run((half_round_trips + 0.5) * ROUND_TRIP_S / 2)
    if not world.steps:
        return None
    if fault == "killed after one operation" and world.steps[-1].result is None:
        world.execute(world.steps[-1])
    world.pause(1) if fault == "paused" else world.crash(1)
    return world, transaction


@catches("X15", "no_recovery", BLOCKERS + "_wait", "if blocker != suspect:", "if True:", "killed")
@pytest.mark.parametrize("fault", ["paused", "killed", "killed after one operation"])
def test_a_coordinator_that_stops_at_any_point_delays_others_briefly(fault):
    others = [
        lambda world: world.submit(2, incr(A, 0)),
        lambda world: world.submit(2, incr(C, 0)),
        lambda world: world.begin(2, incr(B, 0), incr(C, 0)),
        lambda world: world.begin(2, get(A), get(B), get(C)),
    ]
    for start in others:
        point = 0
        while stopped := stop_coordinator(fault, point):
            world, transaction = stopped
            assert_prompt(world.wait(start(world)))
            if fault == "paused":
                world.resume(1)
                assert world.wait(transaction).status == OK
            else:
                world.sweep()
            final = world.settle()
            written = {int(final.get(key, 0)) for key in "abc"}
            assert written == {1} or (written == {0} and not transaction.is_done)
            point += 1
        assert point == 10


@catches("X15", "no_eviction", APPLY, "place.ticket != request.ticket", "True")
def test_a_killed_waiter_is_removed_from_the_queue():
    world = World()
    world.begin(1, incr(A), incr(B))
    commit = world.intercept(1, Commit)
    world.begin(2, incr(A))
    world.run_until(lambda: world.guard(A).ticket_of(2))
    world.crash(2)
    world.complete(commit)
    assert_prompt(world.wait(world.begin(3, incr(A))))
    assert world.settle() == {"a": b"2", "b": b"1"}


def test_a_killed_node_that_holds_many_keys_is_waited_for_once():
    world = World()
    keys = [b"%02d" % number for number in range(20)]
    for key in keys:
        world.begin(1, incr(key))
    world.intercept(1, Commit)
    world.crash(1)
    assert_prompt(world.wait(world.begin(2, *map(incr, keys))), seconds=0.35)


def test_a_restarted_node_denies_its_former_locks():
    world = World()
    world.begin(1, incr(A), incr(B))
    world.intercept(1, Commit)
    world.restart(1)
    assert_prompt(world.wait(world.submit(2, incr(B))), seconds=0.015)


@catches("X15", "always_suspected", PROBES + "ask", "return bool(probe.reply)", "return False")
def test_a_coordinator_that_confirms_its_progress_is_not_aborted():
    world = World()
    world.begin(1, incr(A), incr(B))
    commit = world.intercept(1, Commit)
    world.submit(2, incr(B))
    world.run(0.09)
    world.complete(commit)
    assert world.settle() == {"a": b"1", "b": b"2"}
    assert world.count("aborts") == 0


@catches("X15", "stall_confirmed", PROBES + "is_progressing", "return self._scheduler.now <", "return 0 <")
def test_a_coordinator_whose_engine_hangs_is_aborted():
    world = World()
    world.begin(1, incr(A), incr(B))
    world.intercept(1, Commit)
    assert_prompt(world.wait(world.submit(2, incr(B))), seconds=0.15)


@catches("X15", "claim_hides_stall", "transactions.claims:Claims.claim", "wait_behind(self.by_key[key], ", "wait(")
@patch("paxoskv.transactions.queue._OVERTAKEN_MAX", 0)  # Otherwise it would wait in the queue, without a lock.
def test_a_coordinator_that_waits_behind_a_hanging_one_is_aborted():
    world = World()
    world.begin(1, incr(B))
    world.intercept(1, Acquire, B)
    world.begin(1, incr(A), incr(B))
    world.run_until(lambda: world.guard(A).lock)
    assert_prompt(world.wait(world.submit(2, incr(A))), seconds=0.15)


@catches(
    "X15", "recovery_hides_stall", "transactions.recovery:Recovery._await_resolution", "(resolution.resolver,)", "()"
)
def test_a_coordinator_whose_recovery_of_another_hangs_is_aborted():
    world = World()
    world.begin(3, incr(B), incr(C))
    world.intercept(3, Commit)
    world.crash(3)
    world.begin(1, incr(A), incr(C))
    world.intercept(1, Release, B)
    assert_prompt(world.wait(world.submit(2, incr(A))), seconds=0.15)


@pytest.mark.parametrize("has_executed", [True, False])
@pytest.mark.parametrize(("kind", "key"), [(Release, A), (Release, B), (Evict, B)])
def test_a_lost_result_during_recovery_does_not_fail_the_waiter(kind, key, has_executed):
    world = World()
    world.begin(1, incr(A), incr(B))
    world.intercept(1, Commit)
    world.submit(3, incr(B))
    world.run_until(lambda: world.guard(B).queue)
    world.crash(1)
    world.crash(3)
    waiter = world.begin(2, incr(B))
    step = world.intercept(2, kind, key)
    if has_executed:
        world.execute(step)
    world.lose(step)
    assert_prompt(world.wait(waiter))


def test_repeated_pauses_do_not_lengthen_the_wait():
    world, waits = World(), []
    for _ in range(8):
        transaction = world.begin(1, incr(A), incr(B))
        commit = world.intercept(1, Commit, A)
        world.pause(1)
        waits.append(world.wait(world.submit(2, incr(B, 0))).seconds)
        world.run(1)
        world.resume(1)
        world.complete(commit)
        world.wait(transaction)
        world.run(1)
    assert max(waits) < 1.5 * waits[0] < DELAY_S_MAX


@catches("X15", "no_doubling", "transactions.probes:_factor", "1 << min(attempt, _DOUBLINGS_MAX)", "1", 0.3, 0.0005)
@pytest.mark.parametrize(("evaluation_s", "note_delay_s"), [(0.3, 0.0005), (0.08, 0.04), (0.08, inf)])
def test_a_slow_attempt_eventually_commits(evaluation_s, note_delay_s):
    world = World()
    world.note_delay_s = note_delay_s
    transaction = world.begin(1, incr(A), incr(B), evaluation_s=evaluation_s)
    while not transaction.is_done:
        world.call(2, incr(B, 0))
        world.run(0.01)
    assert transaction.values == [1, 1]
    assert world.count("aborts") > 0


@catches("X15", "turn_not_announced", PROBES + "announce_turn", "elif node:", "elif False:")
def test_the_next_node_is_told_of_its_turn():
    world = World()
    world.begin(1, incr(A))
    commit = world.intercept(1, Commit)
    waiter = world.begin(2, incr(A))
    world.run(2.25 * ROUND_TRIP_S)  # It has been refused and has read the key, and would probe after 5 ms.
    world.complete(commit)
    world.run(3 * ROUND_TRIP_S)
    assert waiter.status == OK


@catches("X17", "hold_not_taken_over", COORDINATOR + "begin", "pop(transaction.hold, None)", "get(None)")
def test_a_held_transaction_commits_on_a_hot_key():
    world = World(a=b"0", b=b"0")
    for node in world.nodes:
        world.repeat(lambda node=node: world.submit(node, incr(B)), until=0.1)
    world.run(0.01)
    a, b = world.wait(world.begin(1, get(A), get(B), hold=7, begins_hold=True)).results
    world.run(0.03)
    world.transact(1, check(A, a.version), check(B, b.version), put(A, b.value), hold=7)
    assert world.settle()["a"] == b.value


@catches("X17", "endless_hold", COORDINATOR + "_hold", "HOLD_MS_MIN / 1000", "1.0")
def test_a_hold_ends_if_its_client_does_not_return():
    world = World(a=b"0", b=b"0")
    _, b = world.wait(world.begin(1, get(A), get(B), hold=7, begins_hold=True)).results
    assert_prompt(world.wait(world.submit(2, incr(B))))
    assert world.wait(world.begin(1, check(B, b.version), put(A, b"stale"), hold=7)).status != OK
    assert world.settle() == {"a": b"0", "b": b"1"}


@catches("X17", "hold_not_extended", COORDINATOR + "_hold", "transaction.hold_s", "0", 200, 0.2)
@catches("X17", "hold_unbounded", COORDINATOR + "_hold", "HOLD_MS_MAX / 1000", "9", 2000, 0.5)
@pytest.mark.parametrize(("hold_ms", "seconds"), [(1, 0.05), (200, 0.2), (2000, 0.5)])
def test_a_hold_lasts_as_long_as_its_client_asks_within_bounds(hold_ms, seconds):
    world = World(a=b"0", b=b"0")
    with patch("paxoskv.transactions.caller.Caller.record_hold"):  # As for a client that keeps sending requests.
        world.transact(1, get(A), get(B), hold=7, begins_hold=True, hold_ms=hold_ms)
    assert world.wait(world.submit(2, incr(B))).seconds == pytest.approx(seconds, abs=0.015)


@pytest.mark.parametrize("node", [1, 2])
def test_a_write_waits_for_one_hold_however_many_a_failed_client_has_queued(node):
    world = World(a=b"0")
    for number in range(1, 6):
        world.begin(1, get(A), get(b"%d" % number), hold=number, begins_hold=True, hold_ms=500)
    world.run(0.01)
    assert_prompt(world.wait(world.submit(node, incr(A))), seconds=0.52)


@catches("X17", "hold_unchecked", COORDINATOR + "_read_held", "if is_intact else", "if True else")
def test_a_hold_returns_one_snapshot():
    world = World(a=b"5", b=b"5")
    hold = world.begin(1, get(A), get(B), hold=7, begins_hold=True)
    acquire = world.intercept(1, Acquire, B)
    world.pause(1)
    world.transact(2, incr(A, -1), incr(B, 1))
    world.run(0.01)
    world.complete(acquire)
    world.resume(1)
    assert world.wait(hold).values == [b"4", b"6"]
    world.settle()


def test_a_transaction_whose_hold_was_aborted_starts_again():
    world = World(a=b"0", b=b"0")
    world.transact(1, get(A), get(B), hold=7, begins_hold=True)
    transaction = world.begin(1, incr(A), incr(B), hold=7)
    world.pause(1)
    world.call(2, incr(B, 10))
    world.resume(1)
    assert world.wait(transaction).values == [1, 11]
    assert world.settle() == {"a": b"1", "b": b"11"}


test_each_mutant_is_caught = rules.mutant_test()
