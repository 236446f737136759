"""Runs of journal.ivy. Versions are written as in test_register.py: 21 is step 1 of ballot 2."""

from tools.runs import Runs, World


def make_world(tombstones=()):
    types = {"ballot": range(6), "version": [0], "position": range(14), "map_epoch": range(4)}
    return World(types, {"bal": lambda version: version // 10, "is_tombstone": lambda version: version in tombstones})


WHOLE, SHORT = False, True
AS_IT_IS, AS_BEFORE_ITS_DELETION = False, True
INTACT, DAMAGED = False, True
runs = Runs("journal.ivy", make_world)


def save_record(run, which=AS_IT_IS):
    run.begin_checkpoint()
    run.save_record(which)


def checkpoint(run, covered):
    save_record(run)
    run.save_floor(covered)
    run.trim()


def restart(run, entries):
    """The restart's mark takes a position in the journal."""
    run.crash()
    for _ in range(entries):
        run.replay_entry()
    run.finish_replay()


def leave(run, epoch):
    run.install_map(epoch, False, True)


def come_back(run, epoch):
    run.install_map(epoch, True, False)


# The faults of release 0.5.0. That release also stored the promise of a skipped short vote. This changes neither run,
# because the only vote that they skip is the one that is lost.


@runs.without("D3 a refused Accept is not journaled", violates="keeps_vote")
def test_a_replay_grants_what_the_floor_has_refused_and_skips_an_acknowledged_vote(run):
    run.raise_floor(12)
    run.accept(12, WHOLE)
    run.copy(1, 11)
    run.commit(3)
    save_record(run)
    run.accept(13, SHORT)
    run.commit(4)
    restart(run, 4)


@runs.without("C2 a purged record is kept", violates="keeps_vote")
def test_a_lost_purge_lets_a_second_replay_revive_an_unchosen_vote(run):
    run.accept(11, WHOLE)
    run.raise_floor(12)
    run.commit(2)
    checkpoint(run, 2)
    run.accept(12, WHOLE)
    leave(run, 1)
    run.commit(4)
    run.purge()
    save_record(run)
    restart(run, 2)  # The floor refuses 12, so the purge finds no record, and is not journaled again.
    run.finish_purge()
    come_back(run, 2)
    run.commit(7)
    run.copy(1, 11)
    save_record(run)
    run.accept(13, SHORT)
    run.commit(9)
    restart(run, 7)


# The other rules.


@runs.without("D3 a refused Prepare is not journaled", violates="keeps_vote")
def test_a_replay_makes_a_promise_that_refuses_an_acknowledged_vote(run):
    run.raise_floor(21)
    run.prepare(2)
    run.copy(1, 11)
    save_record(run)
    run.accept(12, WHOLE)
    run.commit(4)
    restart(run, 4)


@runs.without("D3 a refused Accept is not journaled", violates="invents_nothing")
def test_a_replay_casts_a_vote_that_the_node_has_refused(run):
    run.raise_floor(12)
    run.accept(12, WHOLE)
    run.copy(1, 11)
    run.commit(3)
    save_record(run)
    restart(run, 3)


def vote_in_the_database(run):
    run.accept(11, WHOLE)
    run.commit(1)
    checkpoint(run, 1)


@runs.without("C2 a dropped record is kept", violates="keeps_vote", tombstones=[11])
def test_a_crash_leaves_neither_a_tombstone_nor_its_floor(run):
    vote_in_the_database(run)
    run.drop()
    save_record(run)
    restart(run, 0)


@runs.without("C2 a deletion that the checkpoint covers is saved", violates="keeps_vote", tombstones=[11])
def test_a_checkpoint_saves_a_tombstone_and_trims_the_vote_that_follows_its_drop(run):
    vote_in_the_database(run)
    run.drop()
    run.accept(21, WHOLE)
    run.commit(3)
    save_record(run, AS_BEFORE_ITS_DELETION)
    run.save_floor(3)
    run.trim()
    restart(run, 0)


@runs.without("M8 a purge waits for a durable map", violates="keeps_vote", tombstones=[11])
def test_the_record_that_is_kept_for_a_purge_is_not_the_durable_one(run):
    vote_in_the_database(run)
    run.drop()
    run.prepare(2)
    leave(run, 1)
    run.purge()
    save_record(run, AS_BEFORE_ITS_DELETION)
    restart(run, 0)


def vote_and_then_a_higher_floor(run):
    run.accept(11, WHOLE)
    run.raise_floor(21)
    run.commit(2)


@runs.without("B12 the floor is that of the covered entries", violates="keeps_vote")
def test_a_later_floor_refuses_a_vote_that_the_checkpoint_lacks(run):
    save_record(run)
    vote_and_then_a_higher_floor(run)
    run.save_floor(2)
    restart(run, 2)


@runs.without("C1 the floor is saved after the records", violates="keeps_vote")
def test_a_crash_comes_between_the_floor_and_the_record(run):
    vote_and_then_a_higher_floor(run)
    run.begin_checkpoint()
    run.save_floor(2)
    restart(run, 2)


@runs.without("C1 the trim comes last", violates="keeps_floor")
def test_a_crash_comes_between_the_trim_and_the_floor(run):
    vote_and_then_a_higher_floor(run)
    save_record(run)
    run.trim()
    restart(run, 0)


@runs.without("C1 the trim comes last", violates="keeps_map")
def test_the_trim_removes_the_only_copy_of_the_map(run):
    leave(run, 1)
    run.commit(1)
    save_record(run)
    run.trim()
    restart(run, 0)


@runs.without("C1 the floor is saved after the records", violates="keeps_promise")
def test_the_saved_floor_refuses_a_promise(run):
    run.prepare(1)
    run.raise_floor(21)
    run.commit(2)
    run.begin_checkpoint()
    run.save_floor(2)
    restart(run, 2)


def purge_and_return(run, has_skipped_an_epoch=False):
    """Returns the length of the journal, all of which is committed."""
    run.accept(11, WHOLE)
    run.install_map(1, has_skipped_an_epoch, True)
    run.commit(2)
    run.purge()
    run.finish_purge()
    if not has_skipped_an_epoch:
        come_back(run, 2)
    length = 4 if has_skipped_an_epoch else 5
    run.commit(length)
    return length


@runs.without("C3 an uncommitted vote stays in memory", violates="keeps_vote")
def test_a_replayed_purge_erases_a_vote_that_only_the_database_has(run):
    length = purge_and_return(run)
    run.accept(21, WHOLE)
    save_record(run)
    run.evict_and_reload()
    restart(run, length)


def crash_before_the_trim(run, length):
    run.accept(21, WHOLE)
    run.raise_floor(31)
    run.commit(length + 2)
    save_record(run)
    run.save_floor(length + 2)
    restart(run, length + 2)


@runs.without("M8 a replay skips earlier epochs", violates="keeps_vote")
def test_an_old_purge_erases_a_vote_that_the_saved_floor_then_refuses(run):
    crash_before_the_trim(run, purge_and_return(run))


@runs.without("M8 a replay skips a finished purge", violates="keeps_vote")
def test_a_purge_of_the_saved_epoch_does_the_same(run):
    crash_before_the_trim(run, purge_and_return(run, has_skipped_an_epoch=True))


# Blanks.


def restart_with_a_damaged_row(run, entries):
    run.crash()
    run.load_blank(DAMAGED)
    for _ in range(entries):
        run.replay_entry()
    run.finish_replay()


@runs.without("H1 the ceiling covers a record", violates="bound_covers_replies")
def test_a_restart_reveals_a_vote_that_only_the_damaged_row_has(run):
    run.accept(11, WHOLE)
    save_record(run)
    restart(run, 0)
    restart_with_a_damaged_row(run, 1)


@runs.without("H1 the ceiling covers a blank", violates="bound_covers_replies")
def test_a_stored_blank_is_damaged_and_forgets_a_copied_promise(run):
    vote_in_the_database(run)
    run.load_blank(DAMAGED)
    run.copy(3, 0)
    run.commit(2)
    checkpoint(run, 2)
    run.load_blank(DAMAGED)
    checkpoint(run, 2)
    restart(run, 0)


@runs.without("H2 the bound is above the ceiling", violates="bound_covers_replies")
def test_the_bound_is_not_above_a_trimmed_vote(run):
    vote_in_the_database(run)
    restart_with_a_damaged_row(run, 0)


@runs.without("H2 a record in memory never becomes a blank", violates="blank_covers_record")
def test_the_ceiling_lacks_a_vote_that_no_checkpoint_has_saved(run):
    vote_in_the_database(run)
    run.accept(21, WHOLE)
    run.commit(2)
    run.load_blank(DAMAGED)


@runs.without("H2 the bound is above the floor", violates="bound_covers_floor")
def test_the_bound_is_not_above_the_saved_floor(run):
    vote_and_then_a_higher_floor(run)
    checkpoint(run, 2)
    restart_with_a_damaged_row(run, 0)


@runs.without("H8 a replay raises the bound above the floor", violates="bound_covers_floor")
def test_the_bound_is_not_above_a_replayed_floor(run):
    vote_in_the_database(run)
    run.raise_floor(21)
    run.commit(2)
    restart_with_a_damaged_row(run, 1)


@runs.without("H8 a replay raises the bound above a promise", violates="bound_covers_replies")
def test_a_blank_ignores_a_journaled_promise(run):
    vote_in_the_database(run)
    run.prepare(3)
    run.commit(2)
    restart_with_a_damaged_row(run, 1)


def blank_has_skipped_a_short_vote(run):
    vote_in_the_database(run)
    run.accept(21, SHORT)
    run.commit(2)
    restart_with_a_damaged_row(run, 1)


@runs.without("H8 a replay raises the bound above a version", violates="bound_covers_replies")
def test_a_skipped_short_vote_exceeds_the_bound(run):
    blank_has_skipped_a_short_vote(run)


@runs.without("H8 a blank is dirty", violates="bound_covers_replies")
def test_the_trim_removes_a_vote_that_only_the_bound_in_memory_covers(run):
    blank_has_skipped_a_short_vote(run)
    checkpoint(run, 3)
    restart_with_a_damaged_row(run, 0)


@runs.without("H4 a vote that replaces a blank is above the floor", violates="keeps_vote", tombstones=[11])
def test_a_row_is_readable_again_and_the_floor_refuses_the_vote_that_has_replaced_its_blank(run):
    vote_in_the_database(run)
    run.drop()
    run.commit(2)
    restart_with_a_damaged_row(run, 1)
    run.raise_floor(32)
    run.accept(31, WHOLE)
    run.commit(5)
    restart(run, 4)


# With all rules in place.


@runs.reaches()
def test_a_blank_is_stored_loaded_again_and_replaced_by_a_vote(run):
    blank_has_skipped_a_short_vote(run)
    checkpoint(run, 3)
    run.load_blank(INTACT)
    restart(run, 0)
    run.accept(41, WHOLE)
    run.commit(5)
    restart(run, 2)


@runs.reaches()
def test_a_blank_takes_a_copied_promise_and_then_a_copied_vote(run):
    vote_in_the_database(run)
    run.load_blank(DAMAGED)
    run.copy(3, 12)
    run.copy(2, 21)
    run.commit(3)
    restart(run, 2)


@runs.reaches()
def test_a_checkpoint_keeps_a_purged_blank_and_the_replay_purges_it(run):
    vote_in_the_database(run)
    run.load_blank(DAMAGED)
    leave(run, 1)
    run.commit(2)
    run.purge()
    save_record(run, AS_BEFORE_ITS_DELETION)
    run.commit(3)
    restart(run, 2)
    run.finish_purge()


@runs.reaches()
def test_a_replay_applies_one_short_vote_and_skips_one_that_the_database_has(run):
    run.prepare(1)
    run.accept(11, WHOLE)
    run.accept(12, SHORT)
    save_record(run)
    run.accept(13, SHORT)
    run.commit(4)
    restart(run, 4)


@runs.reaches()
def test_a_vote_that_only_the_database_has_survives_two_crashes(run):
    run.accept(11, WHOLE)
    save_record(run)
    restart(run, 0)
    run.evict_and_reload()
    run.accept(12, SHORT)
    run.commit(2)
    run.crash()
    run.replay_entry()
    restart(run, 2)


@runs.reaches(tombstones=[12])
def test_a_replay_recreates_a_dropped_record_and_drops_it_again(run):
    run.accept(11, WHOLE)
    run.accept(12, WHOLE)
    run.commit(2)
    run.drop()
    save_record(run, AS_BEFORE_ITS_DELETION)
    run.commit(3)
    run.end_deletion()
    save_record(run)
    restart(run, 3)
    checkpoint(run, 4)


@runs.reaches(tombstones=[11])
def test_a_replayed_drop_removes_a_tombstone_that_came_back_before_a_higher_promise(run):
    vote_in_the_database(run)
    run.drop()
    run.copy(1, 0)
    run.accept(11, WHOLE)
    run.prepare(2)
    run.commit(5)
    save_record(run)
    restart(run, 4)


@runs.reaches()
def test_a_replayed_purge_erases_a_saved_record_that_later_entries_restore(run):
    length = purge_and_return(run)
    run.copy(2, 11)
    run.commit(length + 1)
    save_record(run)
    restart(run, length + 1)


@runs.reaches()
def test_a_replay_skips_a_purge_of_an_earlier_epoch(run):
    crash_before_the_trim(run, purge_and_return(run))


@runs.reaches()
def test_a_replay_skips_a_finished_purge_of_the_saved_epoch(run):
    crash_before_the_trim(run, purge_and_return(run, has_skipped_an_epoch=True))


@runs.reaches(tombstones=[11])
def test_a_purge_lists_a_key_that_has_been_dropped(run):
    vote_in_the_database(run)
    run.drop()
    leave(run, 1)
    run.commit(3)
    run.purge()
    save_record(run)
    restart(run, 2)


def test_every_property_is_violated_and_every_rule_has_a_counterexample_or_a_reason():
    runs.check_labels()


def test_the_runs_execute_every_line():
    runs.check_coverage()
