"""A schedule for each condition on ownership across eviction (O1 to O5). Each fails with each of its mutants."""

import pytest
from harness.moves import KEY, MovingCluster
from harness.mutants import Mutant, planted
from msgspec.structs import replace

from paxoskv.core.limits import Capacity
from paxoskv.core.operations import INCR, OK, PUT, Operation

ABC = (1, 2, 3)
OWNERSHIP = "evicted_ownership:EvictedOwnership."
MUTANTS = []


def catches(rule, where, old, new):
    def register(schedule):
        mutant = Mutant(schedule.__name__, rule, f"paxoskv.paxos.{where}", old, new)
        MUTANTS.append(pytest.param(schedule, mutant, id=f"{rule}-{mutant.name}"))
        return schedule

    return register


def evict(cluster, node=1):
    """Empty the node's cache."""
    records = cluster.engine(node).records
    cluster.checkpoint(node)
    limit, records.cache_bytes = records.cache_bytes, 0
    for _ in range(3):
        cluster.end_iteration(node)
    records.cache_bytes = limit
    assert not records.resident


def prepares(cluster, node=1):
    return cluster.engine(node).proposer.counters["prepares"]


def increment(cluster, nodes=ABC):
    result = cluster.call(nodes, INCR, 1)
    assert result.status == OK
    return result.value


def increment_without_local_vote(cluster):
    """Let node 1 get a step chosen while its own acceptor is stalled, so that its record misses that step."""
    durability = cluster.engine(1).durability
    durability._backlog_bytes += 1 << 40
    operation = Operation(INCR, KEY, 1, deadline=cluster.now + 1)
    cluster.submit(1, operation)
    cluster.exchange(*ABC)
    durability._backlog_bytes -= 1 << 40
    assert cluster.result(operation).version > cluster.record(1).accepted


def test_a_write_after_eviction_needs_no_prepare():
    cluster = MovingCluster()
    increment(cluster)
    before = prepares(cluster)
    for count in (2, 3):
        evict(cluster)
        assert increment(cluster) == count
    assert prepares(cluster) == before


def test_an_owner_that_was_preempted_meanwhile_starts_from_the_new_value():
    cluster = MovingCluster()
    increment(cluster)
    evict(cluster)
    assert increment(cluster, (2, 3)) == 2
    assert increment(cluster) == 3


@catches("O1", "records:Records.decode", " and ownership.looks_owned(", " and (")
def test_a_node_does_not_continue_another_nodes_ballot():
    cluster = MovingCluster()
    increment(cluster)
    increment(cluster, (2, 1, 3))
    evict(cluster)
    before = prepares(cluster)
    assert increment(cluster) == 3
    assert prepares(cluster) == before + 1


@catches("O1", OWNERSHIP + "looks_owned", "promised & NODE_MAX == self.node", "True")
def test_keys_that_another_node_took_do_not_crowd_out_owned_ones():
    cluster = MovingCluster(capacity=Capacity(disowned_bytes=0))
    increment(cluster)
    cluster.put(ABC, b"mine", b"other")
    cluster.put((2, 1, 3), b"taken", b"other")
    evict(cluster)
    before = prepares(cluster)
    assert increment(cluster) == 2
    assert prepares(cluster) == before


@catches("O1", OWNERSHIP + "looks_owned", "accepted >> STEP_BITS == promised", "True")
def test_keys_with_an_unfinished_prepare_do_not_crowd_out_owned_ones():
    cluster = MovingCluster(capacity=Capacity(disowned_bytes=0))
    increment(cluster)
    cluster.put(ABC, b"mine", b"other")
    cluster.put((2, 1, 3), b"taken", b"other")
    assert cluster.call((1,), PUT, b"lost", b"other").status != OK
    evict(cluster)
    before = prepares(cluster)
    assert increment(cluster) == 2
    assert prepares(cluster) == before


@catches("O2", OWNERSHIP + "looks_owned", "last_operation(register, self.node) > self._since", "True")
def test_a_restarted_node_does_not_repeat_a_step_that_only_its_peers_have():
    cluster = MovingCluster()
    increment(cluster)
    evict(cluster)
    cluster.submit(1, Operation(INCR, KEY, 1, deadline=cluster.now + 1))
    cluster.load(1)
    for peer in (2, 3):
        cluster.deliver(cluster.of(1, peer)[0])
        cluster.commit(peer)
    cluster.crash(1)
    cluster.restart(1)
    assert increment(cluster) == 3


@catches("O3", OWNERSHIP + "record_disowned", "self._disowned.add(key)", "pass")
def test_a_step_that_the_evicted_record_missed_is_not_repeated():
    cluster = MovingCluster()
    increment(cluster)
    increment_without_local_vote(cluster)
    evict(cluster)
    assert increment(cluster) == 3


@catches("O3", OWNERSHIP + "give_up_all", "self._since = self._last_number()", "pass")
def test_a_full_list_of_disowned_keys_ends_all_evicted_ownership():
    cluster = MovingCluster(capacity=Capacity(disowned_bytes=0))
    increment(cluster)
    increment_without_local_vote(cluster)
    evict(cluster)
    assert increment(cluster) == 3
    evict(cluster)
    before = prepares(cluster)
    assert increment(cluster) == 4
    assert prepares(cluster) == before


@catches("O4", OWNERSHIP + "reclaim", "key in self.proposing", "False")
def test_a_write_does_not_overtake_one_that_skipped_its_load():
    cluster = MovingCluster()
    # Without the record, the node guesses a ballot that is too low, so its promise does not end the ownership.
    for nodes in ((2, 1, 3), ABC, (2, 1, 3), ABC):
        increment(cluster, nodes)
    evict(cluster)
    first, second = [Operation(INCR, KEY, 1, deadline=cluster.now + 5) for _ in range(2)]
    cluster.submit(1, first)
    while KEY not in cluster.engine(1).proposer.states:
        cluster.tick(0.01, 1)
    cluster.load(1)
    cluster.submit(1, second)
    cluster.run_among(ABC)
    assert [cluster.result(first).value, cluster.result(second).value] == [5, 6]


@catches("O5", "records:Records.disown_all", "self._ownership.give_up_all()", "pass")
def test_an_evicted_key_respects_a_new_version_floor():
    cluster = MovingCluster()
    floor = cluster.put(ABC, b"before") + (1 << 40)
    evict(cluster)
    cluster.propose(ABC, replace(cluster.map(1), epoch=1, version_floor=floor))
    assert cluster.put(ABC, b"after") > floor


@pytest.mark.parametrize(("schedule", "mutant"), MUTANTS)
def test_the_schedule_catches_its_mutant(schedule, mutant):
    with planted(mutant), pytest.raises(AssertionError):
        schedule()
