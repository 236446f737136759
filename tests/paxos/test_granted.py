"""Rule D3: the journal has only the steps that were granted, so a replay repeats what the node did."""

import pytest
from harness.moves import KEY, MovingCluster
from harness.mutants import JOURNALS_REFUSED_ACCEPTS, JOURNALS_REFUSED_PREPARES
from harness.rules import Rules

from paxoskv.core.limits import Capacity
from paxoskv.core.operations import DELETE, OK
from paxoskv.paxos import register as registers
from paxoskv.paxos.ballot import STEP_BITS, make_ballot
from paxoskv.paxos.messages import Proposals
from paxoskv.wire import paxos

ABC = (1, 2, 3)
OTHER = b"other"
LOW, HIGH = make_ballot(1, 1), make_ballot(50, 1)
rules = Rules()


def prepares(*steps):
    keys, ballots = zip(*steps, strict=True)
    return Proposals(0, keys, ballots, (0,) * len(keys), (), (), ())


def accepts(*steps):
    keys, ballots = zip(*steps, strict=True)
    versions = tuple([ballot << STEP_BITS | 1 for ballot in ballots])
    return Proposals(0, (), (), (), keys, versions, (registers.beginning(0),) * len(keys))


def with_floor():
    """Return a cluster whose floor is between the two ballots, and whose node 3 has an empty journal."""
    cluster = MovingCluster(capacity=Capacity(tombstones=1))
    cluster.put((2, 1, 3), b"", b"deleted")
    assert cluster.call((2, 1, 3), DELETE, None, b"deleted").status == OK
    cluster.collect(ABC, b"deleted")
    cluster.checkpoint(3)
    assert LOW < cluster.engine(3).acceptor.floor >> STEP_BITS < HIGH
    assert not cluster.nodes[3].disk.rows
    return cluster


def journal_after(cluster, request):
    cluster.engine(3).receive(1, [request], cluster.now)
    cluster.end_iteration(3)
    cluster.commit(3)
    return cluster.nodes[3].disk.rows[-1]


@rules.catches_mutant(JOURNALS_REFUSED_PREPARES, prepares)
@rules.catches_mutant(JOURNALS_REFUSED_ACCEPTS, accepts)
@pytest.mark.parametrize("build", [prepares, accepts])
def test_a_step_that_the_floor_refuses_stays_out_of_the_journal(build):
    row = journal_after(with_floor(), build((KEY, LOW), (OTHER, HIGH)))
    assert row == [paxos.CODEC.encode(build((OTHER, HIGH)))]


@pytest.mark.parametrize("build", [prepares, accepts])
@pytest.mark.parametrize("ballots", [(LOW, HIGH), (HIGH, LOW)], ids=["refused first", "granted first"])
def test_a_key_that_a_batch_names_twice_keeps_its_granted_step(build, ballots):
    row = journal_after(with_floor(), build(*[(KEY, ballot) for ballot in ballots]))
    assert row == [paxos.CODEC.encode(build((KEY, HIGH)))]


@rules.catches("D3", "a replay ignores the floor", "paxos.acceptor:Acceptor.accept", "<= floor", "< 0", accepts)
@pytest.mark.parametrize("build", [prepares, accepts])
def test_a_replay_still_refuses_the_refused_steps_that_earlier_releases_have_journaled(build):
    cluster = with_floor()
    cluster.crash(3)
    steps = (KEY, LOW), (OTHER, HIGH), (OTHER, make_ballot(49, 2))
    cluster.nodes[3].disk.rows.append([paxos.CODEC.encode(build(*steps))])
    cluster.restart(3)
    assert cluster.record(3, KEY).is_void
    assert cluster.record(3, OTHER).promised == HIGH


test_mutant = rules.mutant_test()
