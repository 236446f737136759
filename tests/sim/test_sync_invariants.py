"""The simulator's checks of a sync (M5) report a violation, but not what the protocol allows."""

import pytest
from harness.moves import KEY, MovingCluster

from paxoskv.paxos.ballot import STEP_BITS, make_ballot
from paxoskv.paxos.messages import Proposals
from paxoskv.paxos.records import Record
from paxoskv.sim.engine.damaged_rows import DamagedRows
from paxoskv.sim.engine.paxos_invariants import SyncedPromises, SyncInvariant

BALLOT = make_ballot(99, 1)
VERSION = BALLOT << STEP_BITS | 1


def synced_engine():
    """Return the engine of a replica that stays, in a joint epoch whose sync it has finished."""
    cluster = MovingCluster()
    cluster.begin_move((1, 2, 3), (1, 2, 4))
    cluster.run_among(until=lambda: cluster.engine(1).move_progress().synced)
    assert cluster.map(1).is_joint
    return cluster.engine(1)


def test_a_synced_replica_may_lack_a_promise_only_if_its_row_has_ever_been_damaged():
    engine, damaged = synced_engine(), DamagedRows()

    def check():
        promises = SyncedPromises(lambda _, key: Record(key))
        promises.record_commit([Proposals(0, (), (), (), (KEY,), (VERSION,), (b"",))])
        promises.check(engine, damaged)

    with pytest.raises(AssertionError, match="without the promise"):
        check()
    damaged.record_damage(KEY)
    check()
    damaged.record_write(KEY)
    assert not damaged.unwritten()
    check()


def test_an_unchosen_vote_needs_a_dispute_unless_its_ballot_was_prepared_during_the_move():
    engine = synced_engine()

    def check(prepared_in):
        invariant = SyncInvariant()
        invariant.record_commit(1, [Proposals(0, (KEY,), (BALLOT,), (0,), (), (), (), epoch=prepared_in)])
        invariant._check_vote(engine, KEY, VERSION)

    check(engine.context.epoch)
    with pytest.raises(AssertionError, match="without disputing its vote"):
        check(0)
