"""Reads and snapshots of locked keys: rules X8, X9 and X16 of docs/internals/transactions.md."""

import pytest
from harness.rules import Rules
from harness.transactions import World, get, incr, put

from paxoskv.core.guard_operations import Acquire, Commit, Release
from paxoskv.core.operations import DELETE, GET
from paxoskv.core.transaction import Action

A, B, C = b"a", b"b", b"c"
READS = "transactions.reads:Reads."
SNAPSHOTS = "transactions.snapshots:"
rules = Rules()
catches = rules.catches


def delete(key):
    return Action(DELETE, key)


def values_of(world, node):
    return [world.call(node, get(key)).value for key in (A, B, C)]


def scanned_values_of(world, node):
    return [world.scan(node).get(key) for key in (A, B, C)]


@catches("X8", "read_stored", READS + "_read_through", "if write is None", "if True", values_of)
@catches("X8", "scan_omits_locked", READS + "complete_page", "in operation.guarded", "in ()", scanned_values_of)
@pytest.mark.parametrize("read", [values_of, scanned_values_of])
def test_locked_keys_show_their_new_values_from_the_commit_on(read):
    world = World(a=b"old", b=b"old")
    world.begin(1, put(A, b"new"), delete(B), put(C, b"new"))
    commit = world.intercept(1, Commit)
    assert read(world, 2) == [b"old", b"old", None]
    world.execute(commit)
    assert read(world, 2) == [b"new", None, b"new"]
    assert world.guarded_keys() == [A, B, C], "reads wait for nobody"


def test_a_value_from_the_decision_has_the_version_that_it_keeps():
    world = World(b=b"0")
    world.begin(1, incr(A), incr(B))
    commit = world.intercept(1, Commit)
    world.execute(commit)
    early = world.call(2, get(B))
    world.complete(commit)
    world.settle()
    assert world.call(2, get(B)) == early


@catches("X8", "no_reread", READS + "_read_through", "return self._split(key,", "return stored or self._split(key,")
def test_a_read_repeats_if_the_anchor_has_been_released():
    world = World(b=b"old")
    transaction = world.begin(1, put(A, b"new"), put(B, b"new"))
    release = world.intercept(1, Release, B)
    assert transaction.is_done
    read = world.submit(2, get(B))
    read_of_anchor = world.intercept(2, GET, A)
    world.complete(release)
    world.run(0.01)
    world.complete(read_of_anchor)
    assert world.wait(read).result.value == b"new"


@catches("X8", "any_anchor_lock", READS + "_read_through", " or guard.lock.name != anchor_name", "")
def test_a_read_does_not_take_a_later_lock_on_the_anchor_for_its_own():
    world = World(b=b"old")
    world.begin(1, put(A, b"new"), put(B, b"new"))
    release = world.intercept(1, Release, B)
    read = world.submit(2, get(B))
    read_of_anchor = world.intercept(2, GET, A)
    world.complete(release)
    world.begin(3, put(A, b"uncommitted"), put(B, b"uncommitted"))
    world.intercept(3, Commit)
    world.complete(read_of_anchor)
    assert world.wait(read).result.value == b"new"


def test_reads_of_many_locked_keys_share_one_read_of_the_decision():
    world = World()
    keys = [b"k%02d" % number for number in range(50)]
    world.begin(1, *[put(key, key) for key in keys])
    world.execute(world.intercept(1, Commit))
    reads = [world.submit(2, get(key)) for key in keys[1:]]
    world.run_until(lambda: world.pending(2, GET, keys[0]))
    assert len(world.pending(2, GET, keys[0])) == 1
    world.wait(*reads)
    assert [read.result.value for read in reads] == keys[1:]


@catches("X8", "earlier_anchor_read", "transactions.reads:Reads._run_anchor_read", "del self._unsent[anchor]", "pass")
def test_a_read_does_not_share_a_read_of_the_anchor_that_began_before_it():
    world = World(b=b"old")
    transaction = world.begin(1, put(A, b"new"), put(B, b"new"))
    commit = world.intercept(1, Commit)
    earlier = world.submit(2, get(B))
    anchor_read = world.intercept(2, GET, A)
    world.execute(anchor_read)
    world.complete(commit)
    world.intercept(1, Release, B)
    assert transaction.is_done
    later = world.submit(2, get(B))
    world.run(0.005)
    world.complete(anchor_read)
    world.wait(earlier, later)
    assert (earlier.result.value, later.result.value) == (b"old", b"new")


def test_a_snapshot_of_quiet_keys_writes_nothing():
    world = World(a=b"1", b=b"2")
    snapshot = world.begin(1, get(A), get(B), get(C))
    assert world.intercept(1, Acquire, unless=snapshot) is None
    assert snapshot.values == [b"1", b"2", None]


@catches("X9", "read_once", SNAPSHOTS + "_read_snapshot", "    earlier = ", "    return found\n    earlier = ")
@catches("X9", "any_version", SNAPSHOTS + "_read_snapshot", "is_unchanged(first, second)", "True")
def test_a_snapshot_notices_transfers_between_its_reads():
    world = World(a=b"5", b=b"5")
    snapshot = world.begin(1, get(A), get(B))
    while read := world.intercept(1, GET, B, unless=snapshot):
        world.transact(2, incr(A, -1), incr(B, 1))
        world.run(0.01)
        world.complete(read)
    assert sum(map(int, snapshot.values)) == 10


@catches("X9", "ignore_stamps", SNAPSHOTS + "_read_quiet", "get.seen(result)", "result.version")
def test_a_snapshot_finds_a_value_that_is_always_in_the_key_that_it_is_not_reading():
    world = World(b=b"token")
    snapshot = world.begin(1, get(A), get(B))
    while read := world.intercept(1, GET, B, unless=snapshot):
        world.run(0.01)
        world.transact(2, put(A, b"token"), delete(B))
        world.run(0.01)
        world.execute(read)
        world.transact(2, delete(A), put(B, b"token"))
        world.run(0.01)
        world.complete(read)
    assert snapshot.values == [None, b"token"]


@catches("X9", "accept_locked", SNAPSHOTS + "_read_quiet", "guarded.lock is not None", "False")
def test_a_snapshot_does_not_show_half_of_a_committed_transaction():
    world = World(a=b"5", b=b"5")
    world.begin(1, incr(A, -1), incr(B, 1))
    world.execute(world.intercept(1, Commit))
    world.crash(1)
    assert world.transact(2, get(A), get(B)) == [b"4", b"6"]


def abandoned_after_its_commit():
    world = World()
    world.begin(1, incr(A), incr(B))
    world.execute(world.intercept(1, Commit))
    world.crash(1)
    return world


@catches("X16", "read_starts_no_monitor", READS + "_split", "self._blockers.monitor(key)", "pass", A)
@pytest.mark.parametrize("key", [A, B])
def test_a_read_brings_an_abandoned_value_into_its_key(key):
    world = abandoned_after_its_commit()
    world.call(2, get(key))
    assert world.settle() == {"a": b"1", "b": b"1"}


@catches("X16", "monitor_gives_up", "transactions.blockers:Blockers._monitor", "|= failure is not None", "|= False")
def test_a_monitor_outlasts_an_outage():
    world = abandoned_after_its_commit()
    world.call(2, get(B))
    world.unreachable.add((2, A))
    world.run(10.0)
    world.unreachable.clear()
    assert world.settle() == {"a": b"1", "b": b"1"}


@catches("X16", "sweep_ignored", "transactions.layer:TransactionLayer.take_output", "in guarded:", "in ():")
def test_the_sweep_removes_a_stray_lock_and_a_stray_place():
    world = World()
    world.begin(1, incr(A), incr(B))
    late = world.intercept(1, Acquire, B)
    world.lose(late)
    world.settle()
    world.execute(late)
    world.submit(3, incr(B))
    world.run_until(lambda: world.guard(B).queue)
    world.crash(3)
    world.sweep()
    assert world.settle() == {"a": b"1", "b": b"1"}


test_each_mutant_is_caught = rules.mutant_test()
