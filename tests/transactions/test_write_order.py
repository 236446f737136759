"""One node's writes on a key keep their order: rule X20 of docs/internals/transactions.md."""

import pytest
from harness.rules import Rules
from harness.transactions import ROUND_TRIP_S, World, append, incr

from paxoskv.core import errors
from paxoskv.core.guard_operations import Commit, Retry
from paxoskv.core.operations import APPEND, OK

A, B = b"a", b"b"
APPLY = "core.guard:apply"
WRITES = "transactions.writes:Writes."
rules = Rules()
catches = rules.catches


def locked_by_node_1():
    world = World()
    world.begin(1, incr(A), append(B, b"t"))
    return world, world.intercept(1, Commit)


def pipeline(world, *suffixes, stream="connection"):
    return [world.submit(2, append(B, suffix), stream=stream) for suffix in suffixes]


@catches("X20", "place_ignored", APPLY, " or guard.ticket_of(origin)", "")
def test_a_write_in_flight_does_not_overtake_a_refused_one():
    world, commit = locked_by_node_1()
    pipeline(world, b"1", b"2")
    first, second = world.intercept(2, APPEND), world.intercept(2, APPEND)
    world.complete(first)
    world.complete(commit)
    world.run_until(lambda: world.guard(B).lock is None)
    world.complete(second)
    assert world.settle()["b"] == b"t12"


@catches("X20", "any_ticket", APPLY, "Place(origin, request.ticket) not in guard.queue", "not guard.ticket_of(origin)")
def test_a_retry_does_not_overtake_a_write_whose_refusal_is_in_flight():
    world, commit = locked_by_node_1()
    pipeline(world, b"1", b"2")
    first, second = world.intercept(2, APPEND), world.intercept(2, APPEND)
    world.complete(first)
    world.execute(second)
    world.run(ROUND_TRIP_S)
    pipeline(world, b"3")
    world.complete(commit)
    world.run_until(lambda: world.pending(2, Retry))
    world.complete(second)
    assert world.settle()["b"] == b"t123"


@catches("X20", "held_first", WRITES + "_send", "waiting.refused + waiting.held", "waiting.held + waiting.refused")
def test_a_new_write_waits_behind_a_refused_one():
    world, commit = locked_by_node_1()
    pipeline(world, b"1")
    world.run(0.01)
    pipeline(world, b"2")
    world.complete(commit)
    assert world.settle()["b"] == b"t12"


@catches("X20", "overtaken_write_executes", WRITES + "on_answered", "is_overtaken |=", "is_overtaken &=", "connection")
@pytest.mark.parametrize("stream", ["connection", "other connection"])
def test_a_write_fails_if_a_later_one_of_its_connection_has_executed(stream):
    world, commit = locked_by_node_1()
    [earlier], [later] = pipeline(world, b"1"), pipeline(world, b"2", stream=stream)
    first, second = world.intercept(2, APPEND), world.intercept(2, APPEND)
    world.complete(first)
    world.pause(2)
    world.complete(commit)
    world.transact(3, append(B, b"u"))  # It removes node 2 from the queue.
    world.complete(second)
    world.resume(2)
    expected = (b"tu2", errors.Overloaded.status) if stream == "connection" else (b"tu21", OK)
    assert (world.settle()["b"], earlier.status) == expected
    assert later.status == OK


@pytest.mark.parametrize("gap_s", [0.0003, 0.0011, 0.004])
def test_a_pipeline_keeps_its_order_among_the_transactions_of_all_nodes(gap_s):
    world = World()
    for node in world.nodes:
        world.repeat(lambda node=node: world.begin(node, incr(A), append(B, b"")), until=40 * gap_s)
    for number in range(40):
        pipeline(world, bytes((number,)))
        world.run(gap_s)
    assert world.settle()["b"] == bytes(range(40))


test_each_mutant_is_caught = rules.mutant_test()
