"""Runs of transactions.ivy. The keys are "a", "b" and "c", and "-" is the value of an absent key."""

from typing import NamedTuple

from tools.runs import Runs, World


class Attempt(NamedTuple):
    """It writes its own name as the new value."""

    name: str
    writes: str
    reads: str = "ab"
    anchor: str = "a"
    checks: str = ""
    marks: str = ""


def make_world(keys="ab"):
    types = {"key": keys, "data": ["-", "x", "T", "U"], "version": range(10), "attempt": [T]}
    constants = {
        "absent": "-",
        "anchor": lambda attempt: attempt.anchor,
        "reads": lambda attempt, key: key in attempt.reads,
        "writes": lambda attempt, key: key in attempt.writes,
        "new_value": lambda attempt, key: attempt.name,
        "checks": lambda attempt, key: key in attempt.checks,
        "marks": lambda attempt, key: key in attempt.marks,
        "in_snapshot": lambda key: True,
    }
    return World(types, constants)


T, U = Attempt("T", writes="ab"), Attempt("U", writes="ab")
WRITES_A = Attempt("T", writes="a")
ONLY_B = Attempt("U", writes="b", reads="b", anchor="b")
CHECKS_B = Attempt("T", writes="a", reads="", checks="b", marks="a")
CHECKS_C = Attempt("T", writes="ab", reads="", checks="c", marks="ab")
ANSWERED, UNANSWERED = True, False
CHECK, GET = True, False
WILL_COMMIT, WILL_ABORT = True, False
runs = Runs("transactions.ivy", make_world)


def lock(run, attempt, name, keys="ab"):
    for key in keys:
        run.acquire(attempt, key, name, ANSWERED)


def commit(run, attempt, has_receipts=False):
    run.send_commit(attempt)
    run.commit(attempt, has_receipts)


def remove(run, key, name):
    run.send_release(key, name)
    run.release(key, name)


def finish(run, attempt):
    run.release_with_value(attempt, "b")
    run.release_decision(attempt)


def fill(run):
    run.write("a", "x", 1)
    run.write("b", "x", 1)


# Locks and the Commit.


@runs.without("X1 a lock refuses writes", violates="strictly_serializable")
def test_a_write_changes_a_key_that_a_transaction_has_read(run):
    lock(run, T, 1)
    run.write("b", "x", 2)
    commit(run, T)


@runs.without("X1 a lock refuses other locks", violates="strictly_serializable")
def test_two_transactions_lock_one_key(run):
    lock(run, T, 1)
    lock(run, ONLY_B, 2, "b")
    commit(run, ONLY_B)
    commit(run, T)


@runs.without("X2 a lock's name is new", violates="strictly_serializable")
def test_a_late_acquire_revives_an_aborted_attempt(run):
    lock(run, T, 1)
    remove(run, "a", 1)
    run.write("a", "x", 2)
    run.acquire(T, "a", 1, UNANSWERED)
    commit(run, T)


@runs.without("X3 keys that are only read stay locked", violates="strictly_serializable")
def test_write_skew(run):
    lock(run, WRITES_A, 1)
    run.give_up(WRITES_A, "b")
    run.release("b", 1)
    lock(run, ONLY_B, 2, "b")
    commit(run, ONLY_B)
    commit(run, WRITES_A)


@runs.without("X4 a Commit needs the anchor's lock", violates="strictly_serializable")
def test_an_aborted_attempt_commits(run):
    lock(run, T, 1)
    remove(run, "a", 1)
    run.write("a", "x", 2)
    commit(run, T)


@runs.without("X4 a hold checks the anchor's lock", violates="consistent_hold")
def test_a_hold_answers_after_it_has_been_aborted(run):
    lock(run, T, 1, "a")
    remove(run, "a", 1)
    lock(run, U, 2)
    commit(run, U)
    finish(run, U)
    lock(run, T, 3, "b")
    run.answer_hold(T)


@runs.without("X1 a lock refuses writes", violates="write_is_current")
def test_a_write_does_not_see_a_committed_value(run):
    lock(run, T, 1)
    commit(run, T)
    run.write("b", "x", 2)


# Recovery.


@runs.without("X5 recovery starts at the anchor", violates="atomic")
def test_a_lock_is_removed_while_its_attempt_can_commit(run):
    lock(run, T, 1)
    remove(run, "b", 1)
    commit(run, T)


@runs.without("X5 a sent Commit is aborted at the anchor", violates="atomic")
def test_a_coordinator_gives_up_a_lock_while_its_commit_is_in_flight(run):
    lock(run, T, 1)
    run.send_commit(T)
    run.give_up(T, "b")
    run.release("b", 1)
    run.commit(T, False)


@runs.without("X5 a decided lock refuses an abort", violates="atomic")
def test_a_committed_transaction_is_aborted(run):
    lock(run, T, 1)
    commit(run, T)
    remove(run, "a", 1)
    remove(run, "b", 1)


@runs.without("X6 a Release removes only its own lock", violates="atomic")
def test_a_late_release_removes_the_next_lock(run):
    lock(run, U, 1)
    remove(run, "a", 1)
    remove(run, "b", 1)
    lock(run, T, 2)
    run.release("b", 1)
    commit(run, T)


@runs.without("X6 a Release writes only under its own lock", violates="atomic")
def test_a_late_release_overwrites_a_later_value(run):
    lock(run, T, 1)
    commit(run, T)
    run.release_with_value(T, "b")
    run.write("b", "x", 2)
    run.release_with_value(T, "b")


@runs.without("X7 a decided anchor is released last", violates="atomic")
def test_the_decision_is_gone_before_a_key_has_its_value(run):
    lock(run, T, 1)
    commit(run, T)
    run.release_decision(T)
    remove(run, "b", 1)


# Reads.


def read_of_a_committed_write(run):
    lock(run, T, 1)
    commit(run, T)
    run.begin_read("b", GET)
    run.get_key()


@runs.without("X8 a locked key's read asks the anchor", violates="linearizable_read")
def test_a_read_returns_the_value_under_a_lock(run):
    read_of_a_committed_write(run)


@runs.without("X8 a read takes the decision's value", violates="linearizable_read")
def test_a_read_ignores_the_decision(run):
    read_of_a_committed_write(run)
    run.get_anchor()


@runs.without("X8 a read repeats if the anchor's lock is gone", violates="linearizable_read")
def test_a_read_takes_a_finished_transaction_for_an_aborted_one(run):
    read_of_a_committed_write(run)
    finish(run, T)
    run.get_anchor()


@runs.without("X8 a read takes only its own lock's decision", violates="linearizable_read")
def test_a_stray_lock_of_a_committed_attempt_hides_a_later_write(run):
    lock(run, T, 1)
    commit(run, T)
    run.release_with_value(T, "b")
    run.write("b", "x", 2)
    run.acquire(T, "b", 3, UNANSWERED)
    run.begin_read("b", GET)
    run.get_key()
    run.get_anchor()


# Checks.


def check(run, attempt):
    run.begin_checks(attempt, WILL_COMMIT)
    run.pass_check(attempt, attempt.checks)


def read_and_lock(run, attempt, name=1):
    run.read_for_check(attempt, attempt.checks)
    lock(run, attempt, name, attempt.writes)


def read_after_a_write_of_the_checked_key(run, attempt, key, kind):
    """The attempt precedes the write, which precedes the read. So the read must not return the old value."""
    read_and_lock(run, attempt)
    check(run, attempt)
    run.write(attempt.checks, "x", 1)
    run.begin_read(key, kind)
    run.get_key()


@runs.without("X28 a check finds the same version or stamp", violates="strictly_serializable")
def test_a_checked_key_has_changed(run):
    run.read_for_check(CHECKS_B, "b")
    run.write("b", "x", 1)
    lock(run, CHECKS_B, 1, "a")
    check(run, CHECKS_B)
    commit(run, CHECKS_B)


@runs.without("X28 checks begin once all locks are held", violates="linearizable_read", keys="abc")
def test_a_read_passes_before_the_last_lock_of_an_attempt_that_has_checked(run):
    run.read_for_check(CHECKS_C, "c")
    lock(run, CHECKS_C, 1, "a")
    check(run, CHECKS_C)
    run.write("c", "x", 1)
    run.begin_read("b", GET)
    run.get_key()
    lock(run, CHECKS_C, 1, "b")
    commit(run, CHECKS_C)


@runs.without("X29 the locks on written keys are marked", violates="linearizable_read")
def test_a_read_passes_an_unmarked_lock_of_an_attempt_with_checks(run):
    read_after_a_write_of_the_checked_key(run, CHECKS_B._replace(marks=""), "a", GET)


@runs.without("X29 a read waits for a marked anchor", violates="linearizable_read")
def test_a_read_passes_a_marked_anchor(run):
    read_after_a_write_of_the_checked_key(run, CHECKS_B, "a", GET)


@runs.without("X29 a read waits for a marked lock's decision", violates="linearizable_read", keys="abc")
def test_a_read_passes_a_marked_lock(run):
    read_after_a_write_of_the_checked_key(run, CHECKS_C, "b", GET)
    run.get_anchor()


@runs.without("X30 a check fails at a marked anchor", violates="linearizable_read")
def test_a_check_passes_a_marked_anchor(run):
    read_after_a_write_of_the_checked_key(run, CHECKS_B, "a", CHECK)


@runs.without("X30 a check fails at an undecided marked lock", violates="linearizable_read", keys="abc")
def test_a_check_passes_a_marked_lock(run):
    read_after_a_write_of_the_checked_key(run, CHECKS_C, "b", CHECK)
    run.get_anchor()


# Snapshots.


def snapshot_pass(run):
    run.get_for_snapshot("a")
    run.get_for_snapshot("b")


def snapshot(run):
    run.begin_snapshot()
    snapshot_pass(run)
    run.begin_second_pass()
    snapshot_pass(run)
    run.answer_snapshot()


@runs.without("X9 a snapshot's keys are unlocked", violates="consistent_snapshot")
def test_a_snapshot_has_half_a_transaction(run):
    fill(run)
    lock(run, T, 2)
    commit(run, T)
    snapshot(run)


@runs.without("X9 both passes find the same versions", violates="consistent_snapshot")
def test_a_transaction_commits_in_the_middle_of_a_pass(run):
    fill(run)
    run.begin_snapshot()
    snapshot_pass(run)
    run.begin_second_pass()
    run.get_for_snapshot("a")
    lock(run, T, 2)
    commit(run, T)
    finish(run, T)
    run.get_for_snapshot("b")
    run.answer_snapshot()


@runs.without("X9 an absent key's stamps show no change", violates="consistent_snapshot")
def test_a_snapshot_finds_two_keys_absent_although_one_of_them_always_exists(run):
    def hand_over(source, target, version):
        run.write(target, "x", version)
        run.write(source, "-", version + 1)

    def find_both_absent(version):
        run.get_for_snapshot("a")
        hand_over("b", "a", version)
        run.get_for_snapshot("b")
        hand_over("a", "b", version + 2)

    run.write("b", "x", 1)
    run.begin_snapshot()
    find_both_absent(2)
    run.begin_second_pass()
    find_both_absent(6)
    run.answer_snapshot()


# With all rules in place.


@runs.reaches()
def test_a_transaction_is_read_at_each_stage_and_finished_despite_an_abort(run):
    fill(run)
    lock(run, T, 2)
    run.begin_read("b", GET)
    run.get_key()
    run.get_anchor()
    run.send_release("a", 2)
    commit(run, T)
    run.begin_read("b", GET)
    run.get_key()
    run.get_anchor()
    run.begin_read("b", GET)
    run.get_key()
    finish(run, T)
    run.release("a", 2)
    run.get_anchor()
    run.get_key_again()
    snapshot(run)


@runs.reaches()
def test_an_attempt_gives_up_a_lock_takes_it_again_and_writes_only_its_anchor(run):
    lock(run, WRITES_A, 1)
    run.give_up(WRITES_A, "b")
    run.release("b", 1)
    run.write("b", "x", 2)
    lock(run, WRITES_A, 3, "b")
    commit(run, WRITES_A)
    run.free_read_key(WRITES_A, "b")
    run.release("b", 3)
    run.begin_read("a", GET)
    run.get_key()


@runs.reaches()
def test_another_node_aborts_an_attempt_whose_commit_is_in_flight(run):
    lock(run, U, 1)
    run.send_commit(U)
    remove(run, "a", 1)
    remove(run, "b", 1)
    lock(run, T, 2)
    commit(run, T)
    finish(run, T)


@runs.reaches()
def test_a_group_stores_a_reserved_version_and_keeps_its_anchor_for_a_receipt(run):
    lock(run, WRITES_A, 1)
    run.answer_hold(WRITES_A)
    run.reserve_version(WRITES_A, "a", 2, True)
    commit(run, WRITES_A, has_receipts=True)
    run.release_decision(WRITES_A)


@runs.reaches()
def test_a_read_waits_for_an_attempt_with_checks_and_a_client_takes_a_snapshot_of_an_absent_key(run):
    read_and_lock(run, CHECKS_B)
    check(run, CHECKS_B)
    run.begin_read("a", GET)
    run.get_key()
    commit(run, CHECKS_B)
    run.end_wait()
    run.get_key_again()
    run.begin_snapshot()
    for key in "ab":
        run.get_for_clients_snapshot(key)
    run.begin_second_pass()
    for key in "ab":
        run.get_for_clients_snapshot(key)
    run.answer_snapshot()


@runs.reaches()
def test_a_waiting_read_aborts_an_attempt_whose_checks_have_passed(run):
    read_and_lock(run, CHECKS_B)
    run.begin_checks(CHECKS_B, WILL_ABORT)
    run.pass_check(CHECKS_B, "b")
    run.send_commit(CHECKS_B)
    run.begin_read("a", GET)
    run.get_key()
    remove(run, "a", 1)
    run.end_wait()
    run.get_key_again()


def test_every_property_is_violated_and_every_rule_has_a_counterexample_or_a_reason():
    runs.check_labels()


def test_the_runs_execute_every_line():
    runs.check_coverage()
