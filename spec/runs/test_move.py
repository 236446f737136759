"""Runs of move.ivy.

Placements and quorums are tuples of nodes. Versions are written as in test_register.py: 21 is step 1 of ballot 2.
If the write has an id, its timestamp is 1.
"""

from typing import NamedTuple

from tools.runs import Runs, World


class Attempt(NamedTuple):
    ballot: int
    sender: int = 1
    is_take_over: bool = False


def make_world(source, c=99, nodes=5, has_id=False):
    types = {"node": range(1, nodes + 1), "quorum": [source], "placement": [source], "ballot": range(6)}
    types |= {"version": [0, c], "attempt": [B1], "sync": [0], "time": [0, 1] if has_id else [0]}
    constants = {
        "member": lambda node, quorum: node in quorum,
        "lists": lambda placement, node: node in placement,
        "is_majority": lambda quorum, placement: set(quorum) <= set(placement) and 2 * len(quorum) > len(placement),
        "is_small": lambda placement: len(placement) <= 3,
        "bal": lambda version: version // 10,
        "ballot_of": lambda attempt: attempt.ballot,
        "sender": lambda attempt: attempt.sender,
        "is_take_over": lambda attempt: attempt.is_take_over,
    }
    constants |= {"origin": 1, "has_id": has_id, "stamp": 1}
    return World(types, {**constants, "c": c, "source": source, "top0_q": source})


B1, B2, B3, B4 = map(Attempt, range(1, 5))
ONE, TWO, THREE, FIVE = (1,), (2,), (1, 2, 3), (1, 2, 3, 4, 5)
KEEPS, DELETES = False, True
COMPARES, SKIPS = True, False
KEEPS_RESULT, REMOVES_RESULT = False, True
runs = Runs("move.ivy", make_world)


def own(run, attempt, quorum, new_quorum=None):
    new_quorum = new_quorum or quorum
    for node in sorted({*quorum, *new_quorum}):
        run.prepare(node, attempt)
    run.finish_phase_1(attempt, quorum, new_quorum, 10 * attempt.ballot)


def accept(run, nodes, version):
    for node in nodes:
        run.accept(node, version)


def write(run, attempt, version, nodes, deletes=KEEPS):
    run.change(attempt, version, deletes, KEEPS_RESULT)
    accept(run, nodes, version)


def first_write(run, quorum, nodes=None):
    own(run, B1, quorum)
    write(run, B1, 11, nodes or quorum)


def take_over(run, ballot, sender, peer, carries_write=False):
    attempt = Attempt(ballot, sender, is_take_over=True)
    run.reserve(sender, ballot)
    run.send_take_over(attempt, 0, 0, carries_write)
    run.grant_take_over(peer, attempt, tuple(sorted((sender, peer))), 10 * ballot)
    return attempt


def read_pages(run, sources):
    for node in sources:
        run.read_page(0, node)


def install(run, nodes, sources, compares=COMPARES):
    for node in nodes:
        run.install(node, 0, sources, compares, True)


def sync(run, nodes, sources):
    read_pages(run, sources)
    install(run, nodes, sources)


def move(run, placement, sources, synced=None):
    run.begin_joint(placement)
    sync(run, synced or placement, sources)
    run.finish_move(synced or placement)


def collect(run, nodes, tombstone):
    for node in nodes:
        run.confirm(node, tombstone)
    run.agree(tombstone)
    for node in nodes:
        run.drop(node)


def collected_key(run, is_chosen=False):
    """Node 1 is the only replica. The value 11 is deleted by 21, which is then collected."""
    first_write(run, ONE)
    own(run, B2, ONE)
    write(run, B2, 21, ONE, DELETES)
    if is_chosen:
        run.choose(ONE, ONE)
    collect(run, ONE, 21)


def lower_ballot_is_chosen_and_then_overwritten(run, quorum, later_quorum):
    """`later_quorum` has a node with an unchosen vote of ballot 3, which `quorum` knows nothing about."""
    own(run, B2, quorum)
    write(run, B2, 21, quorum)
    run.choose(quorum, quorum)
    own(run, B4, later_quorum)
    accept(run, later_quorum, 40)


# Joint quorums.


@runs.without("M4 phase 1 has a majority of the old replicas", violates="one_history", source=ONE, c=11)
def test_the_new_replicas_alone_give_ownership(run):
    first_write(run, ONE)
    run.choose(ONE, ONE)
    run.begin_joint(TWO)
    own(run, B2, TWO)
    accept(run, (1, 2), 20)


@runs.without("M4 phase 1 has a majority of the new replicas", violates="one_history", source=ONE, c=21)
def test_the_old_replicas_alone_give_ownership(run):
    run.begin_joint((2, 3, 4))
    sync(run, (2, 3), ONE)
    own(run, B3, ONE)
    run.accept(4, 30)
    run.finish_move((2, 3))
    lower_ballot_is_chosen_and_then_overwritten(run, (2, 3), (3, 4))


@runs.without("P1 a moving key is not taken over", violates="one_history", source=(1, 2), c=21)
def test_a_take_over_bypasses_the_new_replicas(run):
    run.begin_joint((3, 4, 5))
    sync(run, (3, 4), (1, 2))
    take_over(run, 3, sender=1, peer=2)
    run.accept(5, 30)
    run.finish_move((3, 4))
    lower_ballot_is_chosen_and_then_overwritten(run, (3, 4), (4, 5))


@runs.without("M4 phase 2 has a majority of the old replicas", violates="one_history", source=ONE, c=11)
def test_an_abort_loses_a_write_that_only_the_new_replicas_have(run):
    run.begin_joint(TWO)
    own(run, B1, ONE, TWO)
    write(run, B1, 11, TWO)
    run.choose(TWO, TWO)
    run.abort_move()


@runs.without("M4 phase 2 has a majority of the new replicas", violates="one_history", source=ONE, c=11)
def test_a_move_loses_a_write_that_follows_the_sync(run):
    run.begin_joint(TWO)
    sync(run, TWO, ONE)
    own(run, B1, ONE, TWO)
    write(run, B1, 11, ONE)
    run.choose(ONE, ONE)
    run.finish_move(TWO)


# Maps.


@runs.without("M6 a majority of the new replicas has synced", violates="one_history", source=ONE, c=11)
def test_a_move_finishes_when_one_of_three_has_synced(run):
    first_write(run, ONE)
    run.choose(ONE, ONE)
    move(run, (2, 3, 4), ONE, synced=TWO)
    own(run, B2, (3, 4))
    accept(run, (3, 4), 20)


@runs.without("M16 the final map never follows a staged one", violates="one_history", source=ONE, c=11)
def test_a_staged_move_finishes_without_a_sync(run):
    first_write(run, ONE)
    run.choose(ONE, ONE)
    run.stage_move(TWO)
    run.finish_move(TWO)


@runs.without("M2 a request of an earlier epoch is ignored", violates="one_history", source=ONE, c=12)
def test_a_late_accept_gives_a_new_replica_a_deleted_value(run):
    first_write(run, ONE)
    write(run, B1, 12, ONE, DELETES)
    run.choose(ONE, ONE)
    collect(run, ONE, 12)
    run.begin_joint(TWO)
    run.accept(2, 11)
    own(run, B2, ONE, TWO)
    accept(run, (1, 2), 20)


@runs.without("M3 promises of an earlier epoch do not count", violates="one_history", source=THREE, c=11)
def test_a_promise_counts_although_it_has_been_purged(run):
    run.prepare(1, B2)
    move(run, (4,), sources=(2, 3))
    first_write(run, (4,))
    run.choose((4,), (4,))
    move(run, THREE, sources=(4,), synced=(1, 2))
    run.prepare(3, B2)
    run.finish_phase_1(B2, (1, 3), (1, 3), 20)
    accept(run, (1, 3), 20)


@runs.without("M3 pages of an earlier epoch do not count", violates="one_history", source=ONE, c=11)
def test_a_page_of_an_aborted_move_is_used_in_the_next(run):
    run.begin_joint(TWO)
    read_pages(run, ONE)
    run.abort_move()
    first_write(run, ONE)
    run.choose(ONE, ONE)
    run.begin_joint(TWO)
    install(run, TWO, ONE)
    run.finish_move(TWO)


@runs.without("M3 only an idle owner that is a replica goes on", violates="one_history", source=ONE, c=21)
def test_an_old_owner_continues_from_a_deleted_value(run):
    """The Prepare gives node 2 a record, so the floor that it copies afterwards does not refuse the step."""
    collected_key(run, is_chosen=True)
    run.begin_joint(TWO)
    run.prepare(2, B1)
    sync(run, TWO, ONE)
    run.finish_move(TWO)
    write(run, B1, 12, TWO)
    own(run, B3, TWO)
    run.accept(2, 30)


@runs.without("M3 only an idle owner that is a replica goes on", violates="stays_collected", source=ONE)
def test_an_owner_sends_a_step_and_crashes_back_to_an_epoch_that_collects_the_key(run):
    """Release 0.5.0 had this fault. The run is sorted by epoch, so the step comes after the collection."""
    collected_key(run)
    run.begin_joint(TWO)
    write(run, B1, 12, TWO)


@runs.without("F5 a new ballot is above its horizon", violates="one_register_per_version", source=ONE)
def test_a_version_repeats_because_a_record_hides_the_floor(run):
    collected_key(run)
    run.begin_joint(TWO)
    run.prepare(2, B1)
    sync(run, TWO, ONE)
    run.finish_move(TWO)
    own(run, Attempt(2, sender=2), TWO)


@runs.without("M8 a node purges the slots that it has left", violates="one_history", source=ONE, c=21)
def test_a_slot_returns_to_a_node_that_has_kept_a_deleted_value(run):
    first_write(run, ONE)
    move(run, TWO, sources=ONE)
    own(run, B2, TWO)
    write(run, B2, 21, TWO, DELETES)
    run.choose(TWO, TWO)
    collect(run, TWO, 21)
    run.begin_joint(ONE)
    own(run, B3, TWO, ONE)
    accept(run, (1, 2), 30)


@runs.without("M7 a moving key is not collected", violates="one_history", source=ONE, c=12)
def test_a_page_in_flight_restores_a_deleted_value(run):
    first_write(run, ONE)
    run.begin_joint(TWO)
    read_pages(run, ONE)
    write(run, B1, 12, (1, 2), DELETES)
    run.choose(ONE, TWO)
    collect(run, (1, 2), 12)
    install(run, TWO, ONE)
    run.finish_move(TWO)


# The sync.


@runs.without("M5 the sources are a majority", violates="one_history", source=THREE, c=11)
def test_the_only_source_has_missed_a_write(run):
    first_write(run, (1, 2))
    run.choose((1, 2), (1, 2))
    move(run, (4,), sources=(3,))


@runs.without("M5 sources that disagree are a dispute", violates="one_history", source=THREE, c=11)
def test_a_write_that_only_one_source_has_is_left_behind(run):
    first_write(run, (1, 2))
    run.choose((1, 2), (1, 2))
    move(run, (4,), sources=(2, 3))


@runs.without("M5 a dispute needs a new write, not a read", violates="one_history", source=THREE, c=12)
def test_a_dispute_is_settled_by_an_earlier_step(run):
    first_write(run, (1, 2), THREE)
    write(run, B1, 12, (1, 2))
    run.choose((1, 2), (1, 2))
    run.begin_joint((4,))
    sync(run, (4,), (2, 3))
    run.write_back(3)
    run.accept(4, 11)
    run.settle(11, (2, 3), (4,))
    run.finish_move((4,))


@runs.without("M5 the promise is copied", violates="one_history", source=THREE, c=21)
def test_new_replicas_break_a_promise_of_the_old(run):
    own(run, B3, (2, 3))
    run.accept(3, 30)
    move(run, (3, 4, 5), sources=(1, 2), synced=(4, 5))
    lower_ballot_is_chosen_and_then_overwritten(run, (4, 5), (3, 4))


@runs.without("M5 the floor is copied", violates="one_register_per_version", source=ONE)
def test_a_version_repeats_on_the_new_replicas(run):
    collected_key(run)
    move(run, TWO, sources=ONE)
    own(run, Attempt(2, sender=2), TWO)


def move_with_a_lost_promise(run):
    take_over(run, 3, sender=1, peer=3)
    run.restart(1)
    move(run, (3, 4, 5), sources=(1, 2), synced=(4, 5))


@runs.without("M5 the promise floor is copied", violates="one_history", source=THREE, c=21)
def test_new_replicas_break_a_promise_that_a_crash_has_lost(run):
    move_with_a_lost_promise(run)
    lower_ballot_is_chosen_and_then_overwritten(run, (4, 5), (3, 4))


@runs.without("M5 the copied promise floor survives a restart", violates="one_history", source=THREE, c=21)
def test_new_replicas_forget_the_promise_floor(run):
    move_with_a_lost_promise(run)
    run.restart(4)
    run.restart(5)
    lower_ballot_is_chosen_and_then_overwritten(run, (4, 5), (3, 4))


def superseded_step_is_read_and_then_overwritten(run, holders, later_quorum):
    run.finish_move(holders)
    run.choose(holders, holders)
    own(run, B4, later_quorum)
    accept(run, later_quorum, 40)


def repair_precedes_the_promise(run):
    first_write(run, THREE, ONE)
    own(run, B3, (3, 4, 5))
    run.accept(5, 30)
    run.begin_joint((5, 6, 7))
    run.write_back(1)
    accept(run, (6, 7), 11)


@runs.without("M5 a later own vote is a dispute", violates="one_history", source=FIVE, c=11, nodes=7)
def test_a_repair_reaches_the_new_replicas_before_the_promise_that_forbids_it(run):
    repair_precedes_the_promise(run)
    sync(run, (6, 7), sources=(2, 3, 4))
    superseded_step_is_read_and_then_overwritten(run, (6, 7), (5, 6))


@runs.without("M5 a skipped key had the promise", violates="one_history", source=FIVE, c=12)
def test_staying_replicas_vote_between_their_own_page_and_the_promise(run):
    first_write(run, THREE, FIVE)
    own(run, B3, (3, 4, 5))
    run.accept(5, 30)
    run.begin_joint((1, 2, 5))
    read_pages(run, THREE)
    write(run, B1, 12, (1, 2))
    install(run, (1, 2), THREE, SKIPS)
    superseded_step_is_read_and_then_overwritten(run, (1, 2), (2, 5))


@runs.without("M5 a skipped key had the promise floor", violates="one_history", source=THREE, c=12, nodes=7)
def test_staying_replicas_vote_between_their_own_page_and_the_promise_floor(run):
    """Release 0.5.0 had this fault. It needs two replicas that lack both the take-over and its promise floor.

    Three replicas have only one such, so the key first moves to seven, of which three do not sync.
    """
    first_write(run, (1, 2), THREE)
    take_over(run, 3, sender=2, peer=3)
    run.restart(2)
    move(run, (1, 2, 3, 4, 5, 6, 7), sources=(1, 2), synced=(2, 5, 6, 7))
    run.write_back(1)
    run.accept(4, 11)
    run.begin_joint((1, 3, 4))
    read_pages(run, (1, 2, 4, 5))
    write(run, B1, 12, (1, 4))
    install(run, (1, 4), (1, 2, 4, 5), SKIPS)
    superseded_step_is_read_and_then_overwritten(run, (1, 4), (3, 4))


# Reads.


def read(run, nodes):
    run.begin_read()
    for node in nodes:
        run.answer_read(node)


@runs.without("M4 a read has a majority of the old replicas", violates="fresh_absent", source=ONE, c=11)
def test_a_read_asks_only_a_new_replica_that_has_not_synced(run):
    first_write(run, ONE)
    run.choose(ONE, ONE)
    run.begin_joint(TWO)
    read(run, TWO)
    run.return_absent(TWO, TWO)


@runs.without("M3 a read's answers of an earlier epoch do not count", violates="fresh_absent", source=ONE, c=11)
def test_an_answer_from_before_the_sync_completes_a_read_after_the_move(run):
    first_write(run, ONE)
    run.choose(ONE, ONE)
    run.begin_joint(TWO)
    read(run, TWO)
    sync(run, TWO, ONE)
    run.finish_move(TWO)
    run.return_absent(TWO, TWO)


@runs.without("Q1 a read takes the highest version", violates="fresh_read", source=ONE, c=12)
def test_a_read_prefers_the_new_replicas_version(run):
    first_write(run, ONE)
    write(run, B1, 12, ONE)
    run.choose(ONE, ONE)
    run.begin_joint(TWO)
    sync(run, TWO, ONE)
    read(run, (1, 2))
    run.return_register(ONE, TWO, 11, ONE, TWO)


@runs.without("Q2 a majority of the old replicas has the version", violates="one_history", source=ONE, c=11)
def test_an_abort_loses_what_a_read_has_found_on_the_new_replicas(run):
    run.begin_joint(TWO)
    own(run, B1, ONE, TWO)
    write(run, B1, 11, TWO)
    read(run, (1, 2))
    run.return_register(ONE, TWO, 11, TWO, TWO)
    run.abort_move()


@runs.without("Q2 a majority of the new replicas has the version", violates="one_history", source=ONE, c=11)
def test_a_move_loses_what_a_read_has_found_on_the_old_replicas(run):
    run.begin_joint(TWO)
    sync(run, TWO, ONE)
    own(run, B1, ONE, TWO)
    write(run, B1, 11, ONE)
    read(run, (1, 2))
    run.return_register(ONE, TWO, 11, ONE, ONE)
    run.finish_move(TWO)


@runs.without("Q3 a read is above the floor", violates="fresh_read", source=THREE, c=12)
def test_a_read_returns_the_deleted_value_of_a_replica_that_has_not_synced(run):
    first_write(run, (1, 2), THREE)
    write(run, B1, 12, (1, 2), DELETES)
    move(run, THREE, sources=(1, 2), synced=(1, 2))
    run.choose((1, 2), (1, 2))
    read(run, (3,))
    run.write_back(1)
    run.accept(3, 12)
    collect(run, THREE, 12)
    run.answer_read(1)
    run.return_register((1, 3), (1, 3), 11, (1, 3), (1, 3))


# Nodes that are behind.


def write_after_a_move_that_node_3_has_missed(run):
    run.pick_old_epoch()
    move(run, (4,), sources=(1, 2))
    first_write(run, (4,))
    run.choose((4,), (4,))


@runs.without("M2 a node serves no epoch that it has left", violates="no_stale_quorum", source=THREE, c=11)
def test_a_former_replica_helps_one_that_has_missed_the_move(run):
    write_after_a_move_that_node_3_has_missed(run)
    run.begin_in_old_epoch((2, 3), (2, 3))


@runs.without("M4 a node that is behind needs its old replicas", violates="no_stale_quorum", source=ONE, c=11)
def test_a_new_replica_that_has_missed_the_abort_answers_alone(run):
    run.begin_joint(TWO)
    run.pick_old_epoch()
    run.abort_move()
    first_write(run, ONE)
    run.choose(ONE, ONE)
    run.begin_in_old_epoch(TWO, TWO)


@runs.without("M4 a node that is behind needs its new replicas", violates="no_stale_quorum", source=ONE, c=11)
def test_an_old_replica_that_has_missed_the_final_map_answers_alone(run):
    run.begin_joint(TWO)
    run.pick_old_epoch()
    sync(run, TWO, ONE)
    run.finish_move(TWO)
    first_write(run, TWO)
    run.choose(TWO, TWO)
    run.begin_in_old_epoch(ONE, ONE)


# At-most-once execution. The write's origin is node 1.


def first_copy(run, attempt, quorum, deletes=KEEPS):
    own(run, attempt, quorum)
    run.forward(attempt.ballot)
    run.execute_first_copy(attempt, 10 * attempt.ballot + 1, deletes)
    accept(run, quorum, 10 * attempt.ballot + 1)


def resend(run, attempt, quorum, deletes=KEEPS):
    own(run, attempt, quorum)
    run.resend()
    run.execute_resend(attempt, 10 * attempt.ballot + 1, deletes)
    accept(run, quorum, 10 * attempt.ballot + 1)


def remove_result(run, deletes=KEEPS):
    run.change(B1, 12, deletes, REMOVES_RESULT)
    run.accept(1, 12)


def executes_twice(label, before, after, between=None, has_id=True):
    """Return a test in which node 1 executes one copy, which deletes the key, and node 2 another after a move."""

    @runs.without(label, violates="at_most_once", source=ONE, has_id=has_id)
    def test(run):
        before(run, B1, ONE, DELETES)
        if between is not None:
            between(run)
        move(run, TWO, sources=ONE)
        after(run, Attempt(2, sender=2), TWO)

    return test


def collect_tombstone(run):
    collect(run, ONE, 11)


def evict_and_collect(run):
    remove_result(run, DELETES)
    collect(run, ONE, 12)


test_a_retry_ignores_the_copied_lineage = executes_twice(
    "B2 a write in the lineage is skipped", first_copy, first_copy, has_id=False
)
test_a_retry_ignores_the_horizon_of_a_copied_floor = executes_twice(
    "B6 a write is above the horizon, or P7 applies", first_copy, first_copy, collect_tombstone, has_id=False
)
test_a_copied_floor_gives_no_horizon = executes_twice(
    "F5 an absent key gets a horizon", first_copy, first_copy, collect_tombstone, has_id=False
)
test_a_resend_finds_no_result = executes_twice("R5 the result is stored in the same step", first_copy, resend)
test_a_resend_ignores_the_copied_result = executes_twice(
    "R3 a resend with a stored result is skipped", first_copy, resend
)
test_a_first_copy_ignores_the_copied_result = executes_twice(
    "R3 a first copy with a stored result is skipped", resend, first_copy
)
test_a_resend_ignores_the_copied_watermark = executes_twice(
    "R4 a resend is above its watermark", first_copy, resend, remove_result
)
test_a_first_copy_ignores_the_copied_watermark = executes_twice(
    "R4 a first copy is above its watermark", resend, first_copy, remove_result
)
test_an_eviction_leaves_no_trace = executes_twice(
    "R7 an eviction raises the watermark", first_copy, resend, remove_result
)
test_a_resends_eviction_leaves_no_trace = executes_twice(
    "R7 a resend's eviction raises both", resend, first_copy, remove_result
)
test_a_drop_forgets_a_result = executes_twice(
    "R10 the time floor covers the results", first_copy, resend, collect_tombstone
)
test_a_drop_forgets_a_watermark = executes_twice(
    "R10 the time floor covers the watermark", first_copy, resend, evict_and_collect
)
test_a_sync_forgets_the_time_floor = executes_twice(
    "R11 the time floor is copied", first_copy, resend, collect_tombstone
)
test_phase_1_ignores_the_copied_time_floor = executes_twice(
    "R10 phase 1 reports the time floors", first_copy, resend, collect_tombstone
)
test_a_copied_time_floor_refuses_no_resend = executes_twice(
    "R10 an absent key gets the watermark for resends", first_copy, resend, collect_tombstone
)
test_a_copied_time_floor_refuses_no_first_copy = executes_twice(
    "R10 an absent key gets the watermark for first copies", resend, first_copy, collect_tombstone
)


@runs.without("R8 only a write with one copy is acknowledged", violates="at_most_once", source=ONE, has_id=True)
def test_a_resend_reaches_the_new_replica_after_the_acknowledgement(run):
    first_copy(run, B1, ONE)
    run.resend()
    run.acknowledge()
    remove_result(run)
    move(run, TWO, sources=ONE)
    own(run, B2, TWO)
    run.execute_resend(B2, 21, KEEPS)


@runs.without("B6 a write never goes to a ballot below its first", violates="at_most_once", source=ONE)
def test_a_write_is_retried_below_the_ballot_that_the_horizon_is_compared_with(run):
    run.forward(2)
    first_copy(run, B1, ONE, DELETES)
    collect_tombstone(run)
    move(run, TWO, sources=ONE)
    first_copy(run, B2, TWO)


def take_over_deletes_the_key(run):
    attempt = take_over(run, 1, sender=1, peer=2, carries_write=True)
    run.execute_first_copy(attempt, 11, DELETES)
    accept(run, (1, 2), 11)


@runs.without("P7 a change of map ends the exemption", violates="at_most_once", source=(1, 2))
def test_the_new_replica_collects_a_write_that_its_origin_still_works_on(run):
    take_over_deletes_the_key(run)
    move(run, (3,), sources=(1, 2))
    collect(run, (3,), 11)
    first_copy(run, B2, (3,))


@runs.without("P7 a busy record confirms nothing", violates="at_most_once", source=ONE)
def test_a_new_replica_confirms_the_tombstone_of_its_own_unanswered_take_over(run):
    move(run, (1, 2), sources=ONE)
    take_over_deletes_the_key(run)
    collect(run, (1, 2), 11)
    first_copy(run, B2, (1, 2))


def resend_in_a_take_over_after_node_3_has_missed_the_sync(run, sender, peer):
    first_copy(run, B1, ONE, DELETES)
    collect_tombstone(run)
    move(run, (2, 3, 4), sources=ONE, synced=(2, 4))
    attempt = Attempt(2, sender, is_take_over=True)
    run.reserve(sender, 2)
    run.send_take_over(attempt, 11, 0, False)
    run.grant_take_over(peer, attempt, (2, 3), 20)
    run.resend()
    run.execute_resend(attempt, 21, KEEPS)


@runs.without("P6 the request covers the sender's time floor", violates="at_most_once", source=ONE, has_id=True)
def test_a_take_over_omits_the_time_floor_that_its_sender_has_copied(run):
    resend_in_a_take_over_after_node_3_has_missed_the_sync(run, sender=2, peer=3)


@runs.without("P6 the time floor is not above the request's", violates="at_most_once", source=ONE, has_id=True)
def test_a_replica_that_has_not_synced_takes_the_key_over_without_the_time_floor(run):
    resend_in_a_take_over_after_node_3_has_missed_the_sync(run, sender=3, peer=2)


# Blanks.


def chosen_vote_is_damaged(run):
    first_write(run, (1, 2))
    run.choose((1, 2), (1, 2))
    run.make_blank(1, 20)


@runs.without("H3 a blank gives no promise", violates="one_history", source=THREE, c=11)
def test_a_new_round_counts_a_blank_as_empty(run):
    chosen_vote_is_damaged(run)
    own(run, B3, (1, 3))


@runs.without("H5 a blank reports its bound", violates="fresh_absent", source=THREE, c=11)
def test_a_read_counts_a_blank_as_empty(run):
    chosen_vote_is_damaged(run)
    read(run, (1, 3))
    run.return_absent((1, 3), (1, 3))


@runs.without("H6 a blank confirms nothing", violates="one_history", source=THREE, c=12)
def test_a_deleted_value_is_readable_again_after_the_collection(run):
    first_write(run, (1, 2), THREE)
    write(run, B1, 12, (1, 2), DELETES)
    run.choose((1, 2), (1, 2))
    run.make_blank(3, 20)
    for node in THREE:
        run.confirm(node, 12)
    run.agree(12)
    run.drop(1)
    run.read_row_again(3)
    own(run, B3, (1, 3))


@runs.without("H7 a blank on a page is a dispute", violates="one_history", source=THREE, c=11)
def test_two_equal_bounds_pass_for_a_chosen_version(run):
    chosen_vote_is_damaged(run)
    run.make_blank(2, 20)
    move(run, (4,), sources=(1, 2))
    own(run, B3, (4,))


@runs.without("H7 an own blank is a dispute", violates="one_history", source=FIVE, c=11, nodes=7)
def test_blanks_hide_a_repair_that_came_before_the_promise_that_forbids_it(run):
    repair_precedes_the_promise(run)
    run.make_blank(6, 20)
    run.make_blank(7, 20)
    sync(run, (6, 7), sources=(2, 3, 4))
    run.read_row_again(6)
    run.read_row_again(7)
    superseded_step_is_read_and_then_overwritten(run, (6, 7), (5, 6))


@runs.without("H4 only a copy above the bound replaces a blank", violates="one_history", source=ONE, c=12)
def test_a_page_in_flight_replaces_a_blank_that_hides_a_later_vote(run):
    first_write(run, ONE)
    run.begin_joint(TWO)
    read_pages(run, ONE)
    write(run, B1, 12, (1, 2))
    run.choose(ONE, TWO)
    run.make_blank(2, 20)
    install(run, TWO, ONE)
    run.finish_move(TWO)


runs.has_no_counterexample(
    "H7 the bound is copied as a promise",
    "The key is disputed, and a majority of the new replicas votes for the write that settles the dispute. "
    "The proof uses the rule, because it treats all copied promises alike.",
)


# With all rules in place.


@runs.reaches(source=THREE, c=11)
def test_a_blank_is_disputed_read_around_and_repaired_during_a_move(run):
    chosen_vote_is_damaged(run)
    run.begin_joint((1, 2, 4))
    sync(run, (1, 4), sources=(1, 2))
    read(run, (1, 2))
    own(run, B3, (2, 3), (2, 4))
    accept(run, (1, 2, 4), 30)
    run.return_register((1, 2), (1, 2), 30, (1, 2), (1, 2))
    run.settle(30, (1, 2), (1, 4))
    run.finish_move((1, 4))


@runs.reaches(source=THREE, c=31)
def test_a_copy_replaces_a_blank_and_another_row_is_readable_again(run):
    first_write(run, (1, 2))
    run.make_blank(1, 20)
    own(run, B3, (2, 3))
    write(run, B3, 31, (2, 3))
    run.make_blank(2, 40)
    run.read_row_again(2)
    move(run, ONE, sources=(2, 3))
    own(run, B4, ONE)


@runs.reaches(source=THREE, c=11)
def test_a_staged_move_is_aborted_and_another_settles_a_dispute(run):
    first_write(run, (1, 2))
    run.choose((1, 2), (1, 2))
    run.stage_move((3, 4, 5))
    run.abort_move()
    run.stage_move((3, 4, 5))
    run.begin_joint((3, 4, 5))
    sync(run, (4, 5), sources=(2, 3))
    own(run, B2, (2, 3), (4, 5))
    accept(run, (2, 3, 4, 5), 20)
    run.settle(20, (2, 3), (4, 5))
    run.finish_move((4, 5))
    own(run, B3, (3, 4))


@runs.reaches(source=THREE, c=12)
def test_a_step_that_a_take_over_has_superseded_survives_a_move_and_is_disputed(run):
    first_write(run, (1, 2), THREE)
    write(run, B1, 12, ONE)
    take_over(run, 3, sender=2, peer=3)
    run.restart(2)
    run.commit_promise(2)
    run.begin_joint((1, 3, 4))
    run.write_back(1)
    run.accept(4, 12)
    sync(run, (4,), sources=(2, 3))
    run.abort_move()


@runs.reaches(source=THREE, c=11)
def test_a_sync_copies_a_version_that_nobody_has_seen_chosen_and_skips_what_it_has(run):
    first_write(run, (1, 2))
    run.restart(1)
    run.reserve(2, 1)
    run.restart(2)
    run.begin_joint((2, 4))
    read_pages(run, (1, 2))
    install(run, (2,), (1, 2), SKIPS)
    install(run, (4,), (1, 2))
    run.finish_move((2, 4))
    run.choose((2, 4), (2, 4))


@runs.reaches(source=ONE, c=21)
def test_a_key_is_collected_moved_without_a_record_and_written_again(run):
    collected_key(run, is_chosen=True)
    run.collect_other_key(1, 21, 0)
    run.begin_joint(TWO)
    own(run, B3, ONE, TWO)
    run.abort_move()
    run.begin_joint(TWO)
    read_pages(run, ONE)
    install(run, TWO, ONE)
    run.finish_move(TWO)
    own(run, B4, TWO)


@runs.reaches(source=ONE, c=11)
def test_a_new_replica_skips_a_key_that_no_source_has_and_a_later_vote_is_disputed(run):
    run.begin_joint((2, 3))
    read_pages(run, ONE)
    own(run, B1, ONE, (2, 3))
    write(run, B1, 11, (2, 3))
    install(run, (2,), ONE, SKIPS)
    install(run, (3,), ONE)
    run.accept(1, 11)
    run.settle(11, ONE, (2, 3))
    run.finish_move((2, 3))


@runs.reaches(source=ONE, c=11)
def test_a_crash_keeps_a_copied_record_without_its_floor(run):
    first_write(run, ONE)
    run.collect_other_key(1, 21, 0)
    run.begin_joint(TWO)
    read_pages(run, ONE)
    run.install(2, 0, ONE, COMPARES, False)
    run.restart(2)
    run.raise_promise_floor(2, 1)
    install(run, TWO, ONE)
    run.finish_move(TWO)


@runs.reaches(source=ONE, c=11)
def test_a_read_spans_two_epochs_and_writes_back_to_the_new_replica(run):
    first_write(run, ONE)
    read(run, ONE)
    run.begin_joint(TWO)
    run.answer_read(1)
    run.answer_read(2)
    run.write_back(1)
    run.accept(2, 11)
    run.return_register(ONE, TWO, 11, ONE, TWO)
    read(run, (1, 2))
    run.return_register(ONE, TWO, 11, ONE, TWO)


@runs.reaches(source=ONE, c=11)
def test_a_read_finds_a_collected_key_absent_while_a_node_is_behind(run):
    first_write(run, ONE)
    run.choose(ONE, ONE)
    write(run, B1, 12, ONE, DELETES)
    collect(run, ONE, 12)
    run.begin_joint(TWO)
    run.pick_old_epoch()
    run.abort_move()
    run.begin_in_old_epoch(ONE, TWO)
    read(run, ONE)
    run.return_absent(ONE, ONE)


@runs.reaches(source=ONE, has_id=True)
def test_a_resend_overtakes_the_first_copy_in_a_joint_epoch_and_its_result_is_evicted(run):
    run.pick_old_epoch()
    run.begin_joint(TWO)
    sync(run, TWO, ONE)
    own(run, B1, ONE, TWO)
    run.forward(1)
    run.resend()
    run.execute_resend(B1, 11, KEEPS)
    remove_result(run)


@runs.reaches(source=(1, 2), has_id=True)
def test_a_take_over_that_a_move_interrupts_is_forwarded_and_acknowledged(run):
    attempt = Attempt(1, is_take_over=True)
    run.reserve(1, 1)
    run.send_take_over(attempt, 0, 0, True)
    move(run, (3,), sources=(1, 2))
    first_copy(run, Attempt(2, sender=3), (3,))
    run.give_up()
    run.acknowledge()


def test_every_property_is_violated_and_every_rule_has_a_counterexample_or_a_reason():
    runs.check_labels()


def test_the_runs_execute_every_line():
    runs.check_coverage()
