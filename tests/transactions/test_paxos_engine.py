"""Guards in Paxos mode: duplicates, forwarded results, moves and bootstrap (docs/internals/transactions.md)."""

import pytest
from harness.guards import PaxosCluster, commit, evict, release
from harness.moves import KEY
from harness.rules import Rules
from paxos.move.joining import join

from paxoskv.core import guard
from paxoskv.core.operations import COMMITTED, GET, LOCKED, OK, PUT, SWAP, Operation
from paxoskv.paxos.messages import Accepted, ForwardReplies

EVALUATE = "paxos.propose.evaluate:"
rules = Rules()
catches = rules.catches


@catches("X21", "refused_put_inferred", EVALUATE + "_duplicate_result", "if tail.had_guard:", "if False:")
@catches("X21", "only_present_guard_counts", EVALUATE + "_duplicate_result", "tail.had_guard", "tail.guard")
@catches("X21", "fast_path_forgets_guard", "paxos.register:successor", "flags & _HAD_GUARD | ", "")
def test_a_refused_put_that_was_in_doubt_is_not_acknowledged():
    cluster = PaxosCluster()
    name = cluster.lock(2)
    put = Operation(PUT, KEY, b"refused")
    cluster.submit(2, put)
    cluster.run_among((1, 2), drop=Accepted, until=lambda: not cluster.packets and not cluster.nodes[1].disk.queued)
    ticket = guard.split(cluster.execute(1, Operation(GET, KEY), (1, 3)))[0].ticket_of(2)
    for operation in (release(name), evict(ticket), Operation(PUT, KEY, b"later")):
        assert cluster.execute(1, operation, (1, 3)).status == OK
    cluster.run_among(until=lambda: put.done)
    assert cluster.result(put).status == LOCKED


def forwarding_from_2_to_1(**capacity):
    """Node 2 believes that it owns KEY. It will learn that node 1 does, and forward its next writes."""
    cluster = PaxosCluster(**capacity)
    cluster.execute(2, Operation(PUT, KEY, b"old"))
    cluster.execute(1, Operation(PUT, KEY, b"0" * 80), (1, 3))
    return cluster


@catches(
    "X21",
    "refusal_not_cached",
    "paxos.forward.result_cache:evaluated",
    " and not had_guard",
    "",
    also=("paxos.propose.rounds",),
)
def test_the_refusal_of_a_forwarded_put_survives_its_owner():
    cluster = forwarding_from_2_to_1()
    cluster.lock(1, among=(1, 3))
    put = Operation(PUT, KEY, b"refused")
    cluster.submit(2, put)
    cluster.run_among(until=lambda: cluster.of(1, 2, ForwardReplies))
    assert cluster.of(1, 2, ForwardReplies)
    cluster.crash(1)
    cluster.run_among((2, 3), until=lambda: put.done)
    assert cluster.result(put).status == LOCKED


@catches(
    "X20", "later_part_answered_first", "paxos.forward.sender:ForwardSender._answered", "operation.done for", "True for"
)
def test_results_keep_their_order_when_the_first_part_of_a_reply_is_lost():
    cluster = forwarding_from_2_to_1(message_bytes=100)
    swaps = [Operation(SWAP, KEY, digit * 80) for digit in (b"1", b"2")]
    cluster.submit(2, *swaps)
    cluster.run_among(until=lambda: cluster.of(1, 2, ForwardReplies))
    first, _ = cluster.of(1, 2, ForwardReplies)
    cluster.packets.remove(first)
    cluster.run_among(until=lambda: all([swap.done for swap in swaps]))
    answers = [(operation, result.value) for operation, result in cluster.answers if operation in swaps]
    assert answers == [(swaps[0], b"0" * 80), (swaps[1], b"1" * 80)]


def assert_lock_is_held(cluster, name, among):
    assert cluster.execute(among[0], Operation(PUT, KEY, b"refused"), among).status == LOCKED
    assert cluster.execute(among[0], commit(name, b"new"), among).status == COMMITTED
    assert cluster.inspect(among[0], among=among)[1].value == b"new"


@catches(
    "M5",
    "locked_key_stays_disputed",
    "paxos.move.sync:Sync._on_result",
    "< operations.ERROR_STATUS_MIN",
    "== 0",
    (1, 2),
)
@pytest.mark.parametrize("holders", [(1, 2, 3), (1, 2)], ids=["agreed", "disputed"])
def test_a_move_copies_the_lock_of_an_absent_key(holders):
    cluster = PaxosCluster()
    name = cluster.lock(1, among=holders)
    cluster.crash(1)
    cluster.begin_move((2, 3), (3, 4, 5))
    cluster.finish_move((2, 3, 4, 5))
    assert_lock_is_held(cluster, name, (4, 5))


@catches(
    "N4",
    "locked_key_stays_disputed",
    "paxos.maintain.bootstrap:Bootstrap._on_result",
    ">= operations.ERROR_STATUS_MIN",
    "!= 0",
    (2, 3),
)
@pytest.mark.parametrize("holders", [(1, 2, 3), (2, 3)], ids=["agreed", "disputed"])
def test_a_joining_node_copies_the_lock_of_an_absent_key(holders):
    cluster = PaxosCluster()
    name = cluster.lock(2, among=holders)
    cluster.replace(3, 4)
    join(cluster, 4, (1, 2))
    assert_lock_is_held(cluster, name, (4, 1))


test_each_mutant_is_caught = rules.mutant_test()
