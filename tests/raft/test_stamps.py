"""The rules for the stamps of absent keys (L21, L22). tests/core/test_stamps.py has the ordinary cases."""

import pytest
from harness.guards import release
from harness.moves import KEY
from harness.rules import Rules
from harness.stamps import RaftCluster

from paxoskv.core.guard_operations import Write
from paxoskv.core.stamps import is_unchanged

MACHINE = "raft.machine:StateMachine."
rules = Rules()


@rules.catches(
    "L21", "a purge is not remembered", "raft.purge:Purge._purge", "self._machine.past_of(key, record)", "0", False
)
@rules.catches("L21", "a start forgets purges", MACHINE + "rebase", "self.version_before(base.index + 1)", "0", True)
@rules.catches("L21", "the future skips entries", MACHINE + "stamp", "self.applied + 1", "self.applied + 3", False)
@pytest.mark.parametrize("restarts", [False, True])
def test_a_purged_deletion_is_noticed(restarts):
    cluster = RaftCluster()
    earlier = cluster.stamp(2)
    cluster.set_and_delete(1)
    cluster.collect_tombstone()
    if restarts:
        cluster.restart_from_checkpoints()
    assert not is_unchanged(earlier, cluster.stamp(2))


def test_the_purge_of_another_key_does_not_look_like_a_change():
    cluster = RaftCluster()
    earlier = cluster.stamp(2)
    cluster.set_and_delete(1, b"other")
    cluster.collect_tombstone()
    assert cluster.engine(3).status()["engine"]["forgotten_tombstones"] == 1
    assert is_unchanged(earlier, cluster.stamp(3))


@rules.catches("L22", "a write keeps the past", MACHINE + "_evaluate", "record.past = UNKNOWN_PAST", "pass", "write")
@rules.catches(
    "L22", "a commit keeps the past", MACHINE + "_apply_guarded", " and cell.modified == modified\n", "\n", "commit"
)
@rules.catches(
    "L22", "a snapshot keeps the past", "raft.records:Records.update", "record.past = UNKNOWN_PAST", "pass", "snapshot"
)
@pytest.mark.parametrize("change", ["write", "commit", "snapshot"])
def test_a_change_ends_the_past_that_a_lock_has_kept(change):
    cluster = RaftCluster()
    cluster.execute(1, release(cluster.lock(1)))
    earlier = cluster.stamp(3)
    if change == "write":
        cluster.set_and_delete(1)
    elif change == "commit":
        cluster.execute(1, release(cluster.lock(1), write=Write(None)))
    else:
        node = cluster.nodes[3]
        engine, node.engine = node.engine, None  # It keeps its memory, but gets no messages.
        cluster.engine(1).peer_lost(3, cluster.now)
        cluster.set_and_delete(1)
        cluster.checkpoint(1)
        node.engine = engine
        cluster.engine(1).peer_up(3, node.disk.incarnation, cluster.now)
        cluster.idle(1)
        assert engine.machine.rebased_at
    assert not is_unchanged(earlier, cluster.stamp(3, KEY))


test_mutant = rules.mutant_test()
