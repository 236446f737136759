"""One replica's wrong record gives no wrong answer, and stops no other node (protocol.md section 10)."""

import pytest
from harness.moves import KEY, MovingCluster, key_where
from harness.rules import Rules

from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, DELETE, OK, PUT, Operation
from paxoskv.paxos import register
from paxoskv.paxos.maintain.differences import Difference
from paxoskv.paxos.messages import ChecksumPages, Proposals

ABC = (1, 2, 3)
RULES = Rules()
catches = RULES.catches
COMPARE = "paxos.maintain.differences:Differences.compare"


def overwrite(cluster, node, blob, key=KEY):
    cluster.evict(node, key)
    cluster.nodes[node].disk.records[key] = blob


@catches(
    "I1",
    "a loaded record is owned",
    "paxos.records:Records.decode",
    "Record.from_blob(key, blob)",
    "((each := Record.from_blob(key, blob)).release(each.accepted) or each)",
    3,
    3,
)
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("lost", [1, 3])
def test_a_write_through_a_node_with_a_stale_record_builds_on_the_latest_value(nodes, lost):
    cluster = MovingCluster(nodes, take_over=True)
    cluster.put(cluster.up, b"stale")
    earlier = cluster.record(1).to_blob()
    for _ in range(lost):
        cluster.put(cluster.up, b"latest")
    overwrite(cluster, 1, earlier)
    assert cluster.call(cluster.up, APPEND, b"!").status == OK
    assert cluster.get(cluster.up[::-1]) == cluster.get(cluster.up) == b"latest!"


@catches("I2", "a conflict is acknowledged", "paxos.acceptor:Acceptor.accept", "register != record.register", "False")
@catches("I2", "the refusal is ignored", "paxos.propose.rounds:Rounds._refused", ">= holding", "> holding")
def test_a_step_that_conflicts_with_a_damaged_copy_is_no_vote_and_ends_neither_node():
    cluster = MovingCluster()
    cluster.put(ABC, b"old")
    cluster.submit(1, operation := Operation(PUT, KEY, b"amount=100"))
    [packet] = cluster.of(1, 2, Proposals)
    intact, packet.frame = packet.frame, packet.frame.replace(b"=100", b"=900")
    cluster.deliver(packet, keep=True)
    cluster.commit(2)
    cluster.packets, packet.frame = [packet], intact
    cluster.run_among((1, 2))
    assert cluster.result(operation).status == OK
    assert cluster.get((2, 1)) == b"amount=100"
    assert cluster.engine(2).status()["engine"]["conflicting_messages"] == 1


@catches("I2", "unknown step", "paxos.propose.proposer:Proposer._propose_queued", "> draft.version", "< 0")
def test_an_owner_that_is_sent_an_unknown_step_of_its_ballot_prepares_again():
    cluster = MovingCluster()
    version = cluster.put(ABC, b"old")
    cluster.submit(1, *[Operation(PUT, KEY, b"new") for _ in range(2)])
    unknown = Proposals(1, (), (), (), (KEY,), (version + 9,), (cluster.record(1).register,))
    cluster.engine(1).receive(2, [unknown], cluster.now)
    assert cluster.put(ABC, b"newest") > version + 9


@catches("I4", "the older record stays", "paxos.acceptor:Acceptor._has_lost_tombstone", "< version", "< 0", 1, True)
@catches("I4", "only the disk has it", "paxos.records:Records.decode", "key in self._confirmed", "False", 2, False)
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("damaged", [1, 2], ids=["home", "other"])
def test_a_value_does_not_return_if_a_confirmed_tombstone_is_lost_before_its_drop(damaged, restarts):
    cluster = MovingCluster(capacity=Capacity(tombstones=1))
    key = key_where(cluster.map(1), lambda _, home: home == 1)
    cluster.put(ABC, b"deleted", key)
    earlier = cluster.evict(damaged, key)
    cluster.call(ABC, DELETE, key=key)
    cluster.run_among(seconds=0.1)
    cluster.engine(1).tombstone_gc.offer(key, cluster.record(1, key).accepted)
    cluster.engine(1).tick(cluster.now)
    cluster.end_iteration(1)
    overwrite(cluster, damaged, earlier, key)
    if restarts:
        cluster.engine(damaged).records.forget_confirmed(key)
        cluster.run_among(seconds=2)
    else:
        cluster.run_among((1, 3), seconds=2)  # Only node 3 drops the tombstone.
    assert not cluster.record(3, key).accepted
    assert cluster.get((damaged, 3), key) is None


def diverged(nodes=3):
    """Return a cluster whose node 1 stores another value than its peers, under the same version."""
    cluster = MovingCluster(nodes, sweeps=True, take_over=True)
    for key in (b"a", b"b", b"c", b"d", KEY, b"z"):
        cluster.put(cluster.up, bytes(2000) + b"=100", key)
    overwrite(cluster, 1, cluster.evict(1).replace(b"=100", b"=900"))
    return cluster


def compare(cluster, node):
    anti_entropy = cluster.engine(node).sweeps.anti_entropy
    anti_entropy.compare_checksums_now()
    cluster.run_among(seconds=0.5)
    return anti_entropy.differences.by_key


def test_every_replica_names_the_one_that_differs_after_ten_minutes():
    cluster = diverged()
    cluster.settle(601)
    for node in ABC:
        assert cluster.engine(node).sweeps.anti_entropy.differences.by_key == {KEY: Difference((1,), True)}


@catches("I3", "one peer decides", COMPARE, "len(minorities) < len(sides)", "True", 3)
@catches("I3", "two of five decide", COMPARE, "not is_quorum(replicas(key), nodes)", "len(nodes) < 2", 5)
@pytest.mark.parametrize("nodes", [3, 5])
def test_only_a_majority_of_all_replicas_outvotes_one(nodes):
    cluster = diverged(nodes)
    for node in cluster.up[nodes // 2 + 1 :]:
        cluster.crash(node)
    assert compare(cluster, 2) == {KEY: Difference(tuple(cluster.up), False)}
    cluster.restart(nodes)
    assert compare(cluster, 2) == {KEY: Difference((1,), True)}


@catches("I3", "versions are ignored", COMPARE, "setdefault((key, version)", "setdefault((key, 0)")
def test_a_replica_that_is_only_behind_is_repaired_and_not_named():
    cluster = MovingCluster(sweeps=True, take_over=True)
    cluster.put(ABC, b"old")
    earlier = cluster.evict(1)
    version = cluster.put(ABC, b"new")
    overwrite(cluster, 1, earlier)
    assert compare(cluster, 2) == {}
    assert cluster.record(1).accepted == version


@pytest.mark.parametrize("is_outvoted", [False, True])
def test_writing_the_key_again_ends_only_an_undecided_difference(is_outvoted):
    cluster = diverged()
    if not is_outvoted:
        cluster.crash(3)
    assert compare(cluster, 2)
    cluster.crash(1)
    assert compare(cluster, 2)
    cluster.restart(1)
    cluster.put(cluster.up, b"again")
    cluster.run_among(seconds=6)
    assert bool(cluster.engine(2).sweeps.anti_entropy.differences.by_key) == is_outvoted


def test_checksums_are_not_requested_until_every_member_understands_them():
    lines = []
    MovingCluster(sweeps=True, trace=lines.append).settle(601)
    assert not [line for line in lines if ChecksumPages.__name__ in line]


@catches("I2", "no step", "paxos.propose.evaluate:_apply_to_draft", "max(draft.version, before + 1)", "draft.version")
def test_a_damaged_lineage_fails_a_write_without_ending_its_coordinator():
    cluster = MovingCluster(take_over=True)
    cluster.put(cluster.up, b"v")
    damaged = register.decode(cluster.record(2).register)
    damaged.lineage[2] = (1 << 62, 1)
    cluster.record(2).register = register.encode(damaged)
    assert OK not in [cluster.call((2, 3), PUT, b"w").status for _ in range(3)]
    assert cluster.call((1, 3), PUT, b"w").status == OK


test_mutant = RULES.mutant_test()
