"""Messages of a peer whose disk has lost a vote, entries or sessions are dropped and counted (L20)."""

import pytest
from harness.raft import Cluster
from harness.rules import Rules

from paxoskv.core.operations import GET, OK, PUT, Operation
from paxoskv.raft.entry import Entry, OperationBatch
from paxoskv.raft.machine import Base
from paxoskv.raft.messages import Append, Appended, Chunk, Install, Rejected

rules = Rules()


def put(value):
    return Operation(PUT, b"k", value, deadline=1e9)


def entry(term, *batches):
    """Each batch is an origin, an incarnation and a number."""
    return Entry(term, 100, 0, [OperationBatch(*each, bytes([PUT]), [b"k"], [b"wrong"], (), ()) for each in batches])


# Sender, receiver and message. Node 1 leads term 1, and the committed entries 2 and 3 have its batches 1 and 2.
SESSIONS = ((1, 1, 2),)
CONFLICTS = {
    "second leader": (3, 2, Append(1, 3, 1, 3, 0, [])),
    "second leader meets the first": (3, 1, Append(1, 3, 1, 3, 0, [])),
    "chunk of a second leader": (3, 2, Chunk(1, 1, 1, 9, (), ())),
    "committed entry replaced": (3, 2, Append(2, 2, 1, 2, 0, [entry(2)])),
    "heartbeat after a replaced entry": (3, 2, Append(2, 2, 2, 2, 0, [])),
    "other contents": (1, 2, Append(1, 2, 1, 2, 0, [entry(1)])),
    "batch repeated": (3, 2, Append(2, 3, 1, 4, 0, [entry(2, (1, 1, 2))])),
    "batch skipped": (3, 2, Append(2, 3, 1, 5, 0, [entry(2, (1, 1, 3)), entry(2, (1, 1, 5))])),
    "batch never made": (3, 2, Append(2, 3, 1, 4, 0, [entry(2, (2, 1, 1))])),
    "batch of a later incarnation": (3, 2, Append(2, 3, 1, 4, 0, [entry(2, (2, 2, 1))])),
    "snapshot of another log": (3, 2, Install(2, 1, 1, 0, Base(3, 2, SESSIONS))),
    "snapshot of an earlier term": (3, 2, Install(2, 1, 1, 0, Base(9, 0, SESSIONS))),
    "snapshot of a later term": (3, 2, Install(2, 1, 1, 0, Base(9, 3, SESSIONS))),
    "stale sessions": (3, 2, Install(2, 1, 1, 0, Base(9, 2, ((1, 1, 1),)))),
    "session never reached": (3, 2, Install(2, 1, 1, 0, Base(9, 2, (*SESSIONS, (2, 1, 1))))),
    "unknown entry acknowledged": (3, 1, Appended(1, 9, 0)),
    "unknown entry applied": (3, 1, Rejected(1, 3, 3, 1, 9, 0)),
}


def catches(case, method, old):
    return rules.catches("L20", case, f"raft.conflicts:Conflicts.{method}", old, "False", case)


@catches("second leader", "is_conflicting", "leader and leader != sender")
@catches("committed entry replaced", "_term_conflicts", "term != log.term_at(index)")
@catches("other contents", "_append_conflicts", "log.at(index).encoded != entry.encoded")
@catches("batch repeated", "_batches_conflict", "batch.number != expected(sessions, origin, batch.incarnation)")
@catches("stale sessions", "_base_conflicts", "sessions[origin] < session")
@pytest.mark.parametrize("case", CONFLICTS)
def test_a_conflicting_message_is_counted_and_changes_nothing(case):
    check_conflict(case, log_bytes=1 << 20)


def check_conflict(case, log_bytes):
    sender, receiver, message = CONFLICTS[case]
    cluster = Cluster(log_bytes=log_bytes)
    cluster.allows_conflicts = True
    cluster.elect(1)
    cluster.run(1, put(b"1"))
    cluster.run(1, put(b"2"))
    cluster.settle(0.2)
    cluster.exchange(1, 2, 3)
    expected = cluster.engine(receiver).status()
    expected["engine"]["conflicting_messages"] = 1
    assert cluster.inject(sender, receiver, message) == []
    assert cluster.engine(receiver).status() == expected
    assert not cluster.nodes[receiver].disk.queued
    assert cluster.run(receiver, put(b"3")).status == OK


@rules.catches("L20", "compacted", "raft.conflicts:Conflicts._term_conflicts", "term > log.base_term", "False")
def test_a_conflict_with_a_compacted_entry_is_not_acknowledged():
    check_conflict("heartbeat after a replaced entry", log_bytes=0)


@pytest.mark.parametrize("is_hidden", [False, True])
def test_a_snapshot_spreads_the_leaders_stale_row(is_hidden):
    """This is a documented limit: replicas trust their own rows, and those of a snapshot."""
    cluster = Cluster(log_bytes=0, cache_bytes=1)
    cluster.elect(1)
    cluster.crash(3)
    rows, written = cluster.nodes[1].disk.records, []
    for value in (b"old", b"new"):
        cluster.run(1, put(value))
        cluster.checkpoint(1)
        written.append(rows[b"k"])
    cluster.settle(0.2)
    rows[b"k"] = written[0]
    if is_hidden:
        del rows[b"k"]
    cluster.restart(3)
    cluster.settle(1.0)
    stale = None if is_hidden else b"old"
    assert [cluster.run(node, Operation(GET, b"k", deadline=1e9)).value for node in (1, 2, 3)] == [stale, b"new", stale]


test_mutant = rules.mutant_test()
