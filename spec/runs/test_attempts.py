"""Runs of attempts.ivy.

An attempt is a letter, and a Commit is named after its attempt: "a0" and "a1" are two Commits of attempt "a".
"""

from tools.runs import Runs, World

FIRST, RESEND, SECOND_RESEND = 1, 2, 3
AS_RESEND, UNMARKED = True, False


def make_world():
    return World({"copy": [FIRST, RESEND], "attempt": "a", "request": ["a0"], "id": range(4)}, {"first": FIRST})


runs = Runs("attempts.ivy", make_world)


def send(run, copy, attempt):
    run.send_copy(copy)
    run.acquire(attempt)
    run.send_commit(f"{attempt}0", copy, attempt)


def commit(run, copy, attempt):
    send(run, copy, attempt)
    run.execute_commit(f"{attempt}0")
    run.release()


def abort(run, copy, attempt, next_id=1):
    """Another node removes the lock before the Commit arrives."""
    send(run, copy, attempt)
    run.release()
    run.execute_commit(f"{attempt}0")
    run.take_next_id(copy, next_id)


def join_group(run, copy, attempt, checked_id=0):
    run.send_copy(copy)
    run.acquire_for_group(attempt, checked_id)
    run.join(attempt, copy)


def commit_in_group(run, copy, attempt, checked_id=0):
    join_group(run, copy, attempt, checked_id)
    run.commit_group(attempt, copy)


# Copies that run alone.


@runs.without("X10 a Commit with a stored result is skipped", violates="commits_once")
def test_a_resend_ignores_the_stored_outcome(run):
    commit(run, FIRST, "a")
    commit(run, RESEND, "b")


@runs.without("X10 a Commit stores the outcome", violates="commits_once")
def test_a_resend_finds_no_outcome(run):
    commit(run, FIRST, "a")
    commit(run, RESEND, "b")


@runs.without("X11 an abort is stored", violates="commits_once")
def test_a_resend_commits_under_the_id_that_the_first_copy_has_left(run):
    abort(run, FIRST, "a")
    commit(run, FIRST, "b")
    commit(run, RESEND, "c")


@runs.without("X11 only an abort leads to the next id", violates="commits_once")
def test_a_copy_takes_the_next_id_after_a_lost_answer(run):
    commit(run, FIRST, "a")
    run.take_next_id(FIRST, 1)
    commit(run, FIRST, "b")


@runs.without("X11 every copy derives the same next id", violates="commits_once")
def test_two_copies_go_on_with_different_ids(run):
    abort(run, FIRST, "a")
    commit(run, FIRST, "b")
    send(run, RESEND, "c")
    run.find_abort("c0")
    run.take_next_id(RESEND, 2)
    run.send_commit("c1", RESEND, "c")
    run.execute_commit("c1")


@runs.without("X12 a Commit is repeated as a resend", violates="commits_once")
def test_a_repeated_commit_is_taken_for_an_abort(run):
    commit(run, FIRST, "a")
    run.evict(0)
    run.repeat_commit("a1", FIRST, UNMARKED)
    run.execute_commit("a1")
    run.take_next_id(FIRST, 1)
    commit(run, FIRST, "b")


@runs.without("X12 no error is definite after a repeated Commit", violates="definite_error")
def test_the_refusal_of_a_repeated_commit_is_reported_as_definite(run):
    commit(run, FIRST, "a")
    run.evict(0)
    run.repeat_commit("a1", FIRST, AS_RESEND)
    run.fail(FIRST)


# Evictions.


@runs.without("R4 a resend is above its watermark", violates="commits_once")
def test_a_resend_ignores_the_watermark(run):
    commit(run, FIRST, "a")
    run.evict(0)
    commit(run, RESEND, "b")


@runs.without("R7 an eviction raises the watermark", violates="commits_once")
def test_a_resend_follows_an_eviction_that_left_no_trace(run):
    commit(run, FIRST, "a")
    run.evict(0)
    commit(run, RESEND, "b")


@runs.without("R4 a first copy is above its watermark", violates="commits_once")
def test_an_overtaken_first_copy_ignores_the_watermark(run):
    commit(run, RESEND, "a")
    run.evict(0)
    commit(run, FIRST, "b")


@runs.without("R7 a resend's eviction raises both", violates="commits_once")
def test_an_overtaken_first_copy_follows_an_eviction_that_left_no_trace(run):
    commit(run, RESEND, "a")
    run.evict(0)
    commit(run, FIRST, "b")


@runs.without("R8 only a transaction with one copy is acknowledged", violates="commits_once")
def test_a_resend_arrives_after_the_acknowledgement(run):
    run.send_copy(RESEND)
    commit(run, FIRST, "a")
    run.acknowledge()
    run.acquire("b")
    run.send_commit("b0", RESEND, "b")
    run.execute_commit("b0")


# A group's check.


@runs.without("X24 a member with a stored outcome is left out", violates="commits_once")
def test_a_group_ignores_the_stored_outcome(run):
    commit(run, FIRST, "a")
    commit_in_group(run, RESEND, "g")


@runs.without("X24 the check passes only aborts", violates="commits_once")
def test_a_group_takes_the_outcome_for_an_abort(run):
    commit(run, FIRST, "a")
    commit_in_group(run, RESEND, "g", checked_id=1)


@runs.without("X24 the check follows the chain", violates="commits_once")
def test_a_group_misses_the_outcome_behind_an_abort(run):
    abort(run, FIRST, "a")
    commit(run, FIRST, "b")
    commit_in_group(run, RESEND, "g")


@runs.without("X24 a resent member is above its watermark", violates="commits_once")
def test_a_group_takes_a_resend_after_an_eviction(run):
    commit(run, FIRST, "a")
    run.evict(0)
    commit_in_group(run, RESEND, "g")


@runs.without("X24 a first copy in a group is above its watermark", violates="commits_once")
def test_a_group_takes_an_overtaken_first_copy_after_an_eviction(run):
    commit(run, RESEND, "a")
    run.evict(0)
    commit_in_group(run, FIRST, "g")


@runs.without("X24 a group takes one copy", violates="one_copy_per_group")
def test_two_copies_meet_in_one_group(run):
    join_group(run, FIRST, "g")
    run.send_copy(RESEND)
    run.join("g", RESEND)
    run.commit_group("g", FIRST)


@runs.without("X24 the lock is held from the check to the Commit", violates="commits_once")
def test_a_resend_commits_between_a_groups_check_and_its_commit(run):
    join_group(run, FIRST, "g")
    run.release()
    commit(run, RESEND, "a")
    run.commit_group("g", FIRST)


@runs.without("X27 a member returns only without any effect", violates="commits_once")
def test_a_member_runs_again_after_its_groups_commit_got_no_answer(run):
    commit_in_group(run, FIRST, "g")
    run.leave("g", FIRST)
    run.release_with_receipt("g", FIRST, 0)
    run.evict(0)
    commit(run, FIRST, "a")


# Receipts.


@runs.without("X25 the lock stays until the receipt is stored", violates="commits_once")
def test_a_resend_commits_before_the_receipt_is_stored(run):
    commit_in_group(run, FIRST, "g")
    run.release()
    commit(run, RESEND, "a")


@runs.without("X25 the Release stores the receipt", violates="commits_once")
def test_a_resend_finds_no_receipt(run):
    commit_in_group(run, FIRST, "g")
    run.release_with_receipt("g", FIRST, 0)
    commit(run, RESEND, "a")


@runs.without("X25 a first copy's receipt follows resent aborts", violates="commits_once")
def test_a_resend_is_past_the_id_of_the_first_copys_receipt(run):
    abort(run, RESEND, "a")
    commit_in_group(run, FIRST, "g", checked_id=1)
    run.release_with_receipt("g", FIRST, 0)
    commit(run, RESEND, "b")


@runs.without("X25 a resend's receipt follows all aborts", violates="commits_once")
def test_the_first_copy_is_past_the_id_of_a_resends_receipt(run):
    abort(run, FIRST, "a")
    commit_in_group(run, RESEND, "g", checked_id=1)
    run.release_with_receipt("g", RESEND, 0)
    commit(run, FIRST, "b")


@runs.without("X25 a resend's receipt covers evicted aborts", violates="commits_once")
def test_a_receipt_takes_the_id_of_an_evicted_abort(run):
    abort(run, FIRST, "a")
    commit_in_group(run, RESEND, "g", checked_id=1)
    run.evict(0)
    run.release_with_receipt("g", RESEND, 0)
    commit(run, FIRST, "b")


# With all rules in place.


@runs.reaches()
def test_a_resend_follows_the_first_copys_abort_and_commits_by_a_repeated_commit(run):
    abort(run, FIRST, "a")
    send(run, RESEND, "b")
    run.find_abort("b0")
    run.take_next_id(RESEND, 1)
    run.send_commit("b1", RESEND, "b")
    run.repeat_commit("b2", RESEND, AS_RESEND)
    run.execute_commit("b2")
    run.release()
    run.evict(1)
    send(run, FIRST, "c")
    run.fail(FIRST)


@runs.reaches()
def test_a_first_copy_commits_in_its_second_group_and_is_acknowledged(run):
    join_group(run, FIRST, "g")
    run.release()
    run.leave("g", FIRST)
    run.raise_watermarks(False)
    commit_in_group(run, FIRST, "h")
    run.release_with_receipt("h", FIRST, 0)
    run.acknowledge()
    run.release_with_receipt("h", FIRST, 0)
    run.raise_watermarks(True)


@runs.reaches()
def test_a_resends_receipt_is_stored_twice_after_an_abort_has_been_evicted(run):
    send(run, FIRST, "a")
    run.release()
    commit_in_group(run, SECOND_RESEND, "g")
    run.execute_commit("a0")
    run.evict(0)
    run.release_with_receipt("g", SECOND_RESEND, 0)
    run.release_with_receipt("g", SECOND_RESEND, 1)


@runs.reaches()
def test_a_group_leaves_out_every_copy_once_both_watermarks_cover_the_id(run):
    run.raise_watermarks(True)
    run.acquire_for_group("g", 0)


def test_every_property_is_violated_and_every_rule_has_a_counterexample_or_a_reason():
    runs.check_labels()


def test_the_runs_execute_every_line():
    runs.check_coverage()
