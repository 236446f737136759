"""Replacing a node preserves linearizability, on schedules that random search rarely finds."""

import pytest
from harness import mutants
from harness.cluster import Cluster
from paxos.move.joining import join, run

from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, DELETE, GET, OK, PUT, Operation
from paxoskv.paxos.messages import Promised, Proposals


def read(cluster, nodes, seconds=1):
    operation = Operation(GET, b"k")
    cluster.submit(nodes[0], operation)
    run(cluster, nodes, seconds=seconds)
    result = cluster.result(operation)
    assert result.status == OK
    return result.value


def is_accept(message):
    return isinstance(message, Proposals) and bool(message.accept_keys)


def replace_after_two_unchosen_writes():
    """Nodes 1 and 2 accept 0x. Nodes 3, 4 and 5 promise a higher ballot, at which only node 4 accepts 0y."""
    cluster = Cluster(5)
    cluster.run(1, Operation(PUT, b"k", b"0"))
    cluster.submit(1, Operation(APPEND, b"k", b"x"))
    run(cluster, (1, 2))
    cluster.submit(4, Operation(APPEND, b"k", b"y"))
    run(cluster, (3, 4, 5), drop=is_accept)
    cluster.replace(5, 6)
    return cluster


def replace_after_a_write_that_node_1_missed():
    cluster = Cluster(3)
    cluster.submit(2, Operation(PUT, b"k", b"v"))
    run(cluster, (2, 3))
    assert read(cluster, (2, 3)) == b"v"
    cluster.replace(3, 4)
    return cluster


def reads_after_the_join():
    cluster = replace_after_two_unchosen_writes()
    join(cluster, 6, (1, 2, 3))
    return read(cluster, (1, 2, 6)), read(cluster, (4, 3, 6))


def read_repair_during_the_join():
    cluster = replace_after_two_unchosen_writes()
    operation = Operation(GET, b"k")
    cluster.submit(1, operation)
    # Node 3 answers the read and is then cut off, so the repair goes to node 6.
    run(cluster, (1, 2, 3), drop=is_accept)
    run(cluster, (1, 2, 6), seconds=1)
    second = read(cluster, (4, 3, 2))
    run(cluster, (1, 2, 3, 4), seconds=4)
    return cluster.result(operation).value, second


def read_without_the_last_old_copy():
    cluster = replace_after_a_write_that_node_1_missed()
    join(cluster, 4, (1, 2))
    return b"v", read(cluster, (1, 4))


def replay_of_a_copy_after_its_tombstone_was_collected():
    cluster = Cluster(3, capacity=Capacity(tombstones=1))
    cluster.run(1, Operation(PUT, b"k", b"old"))
    cluster.replace(3, 4)
    join(cluster, 4, (1, 2))
    cluster.run(1, Operation(DELETE, b"k"))
    home = cluster.engine(cluster.engine(1).context.placement.home(b"k"))
    home.tombstone_gc.offer(b"k", home.records.resident[b"k"].accepted)
    home.tombstone_gc.tick()
    cluster.end_iteration(home.node)
    run(cluster, (1, 2, 4), seconds=3)
    first = read(cluster, (1, 2))
    # Node 4 checkpoints a new promise for the key and crashes before it trims its journal.
    cluster.submit(2, Operation(PUT, b"k", b"new"))
    run(cluster, (2, 4), drop=lambda message: isinstance(message, Promised))
    cluster.crash(2)
    cluster.nodes[4].disk.records[b"k"] = cluster.engine(4).records.resident[b"k"].to_blob()
    cluster.crash(4)
    cluster.restart(4)
    return first, read(cluster, (1, 4), seconds=8)


@pytest.mark.parametrize(
    ("schedule", "mutant"),
    [
        (reads_after_the_join, mutants.COPIES_UNCHOSEN),
        (read_repair_during_the_join, mutants.ACCEPTS_EARLY),
        (read_without_the_last_old_copy, mutants.SKIPS_DISPUTED),
        (replay_of_a_copy_after_its_tombstone_was_collected, mutants.REPLAY_KEEPS_COPY),
    ],
)
def test_a_value_that_was_read_is_lost_only_by_the_mutant(schedule, mutant):
    first, second = schedule()
    assert first == second
    with mutants.planted(mutant):
        first, second = schedule()
    assert first != second


def test_a_join_waits_for_disputed_keys_and_retries_them_after_a_timeout():
    cluster = replace_after_a_write_that_node_1_missed()
    run(cluster, (1, 2, 4), drop=is_accept, seconds=12)
    assert not cluster.engine(4).caught_up
    join(cluster, 4, (1, 2))
    assert read(cluster, (1, 4)) == b"v"


def test_a_chosen_value_is_copied_despite_a_higher_promise():
    def is_copied():
        cluster = Cluster(3)
        version = cluster.run(1, Operation(PUT, b"k", b"v")).version
        cluster.submit(2, Operation(PUT, b"k", b"w"))
        run(cluster, (1, 2), drop=lambda message: isinstance(message, Promised))
        cluster.replace(3, 4)
        join(cluster, 4, (1, 2))
        return cluster.engine(4).records.resident[b"k"].accepted == version

    assert is_copied()
    with mutants.planted(next(each for each in mutants.PAXOS_JOINING if each.where.endswith("adopt"))):
        assert not is_copied()


def test_copying_from_one_replica_would_lose_a_write():
    def join_while_node_2_is_cut_off():
        cluster = replace_after_a_write_that_node_1_missed()
        run(cluster, (1, 4), seconds=5)
        return cluster

    assert not join_while_node_2_is_cut_off().engine(4).caught_up
    with mutants.planted(next(each for each in mutants.PAXOS_JOINING if each.name.endswith("one replica alone"))):
        cluster = join_while_node_2_is_cut_off()
        join(cluster, 4, (1,))
        assert read(cluster, (1, 4)) is None


def joining_mutant(name):
    return mutants.planted(next(each for each in mutants.PAXOS_JOINING if each.name == name))


@pytest.mark.parametrize(
    ("name", "kind", "argument"),
    [("a joining node answers reads", GET, None), ("a joining node promises", APPEND, b"x")],
)
def test_a_joining_node_completes_no_quorum(name, kind, argument):
    def proceeds_without_the_value():
        cluster = replace_after_a_write_that_node_1_missed()
        operation = Operation(kind, b"k", argument)
        cluster.submit(1, operation)
        run(cluster, (1, 4), seconds=1)
        record = cluster.engine(1).records.resident.get(b"k")
        return cluster.result(operation) is not None or bool(record and record.accepted)

    assert not proceeds_without_the_value()
    with joining_mutant(name):
        assert proceeds_without_the_value()
