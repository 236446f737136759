"""Rules N6 and N7, against every state in which a released version can leave a cluster with one edit."""

import itertools

import pytest
from harness.mutants import MethodMutant, planted

from paxoskv.core.cluster.quorum import is_majority
from paxoskv.server.membership.node_lists import NodeLists
from paxoskv.wire.peer import PeerHello

OLD, NEW = (1, 2, 3, 4, 5), (1, 2, 3, 4, 6)


def hello(node, nodes, **fields):
    return PeerHello("paxos", "c", 1, node, 1, node, f"disk {node}", 0, False, nodes, 1024, 1024, **fields)


def edits():
    """Yield the old list, the edited one, and the nodes that took it. The others have pinned the old list."""
    for size in range(2, 7):
        old = tuple(range(1, size + 1))
        for replaced, added in itertools.product(range(3), range(3)):
            staying = old[: size - replaced]
            new = (*staying, *range(size + 1, size + 1 + replaced + added))
            if new != old and is_majority(new, staying):
                for count in range(1, len(staying) + 1):
                    yield old, new, staying[:count]


def takes_list(node, nodes, hellos):
    lists = NodeLists(node, nodes)
    return any([lists.should_take(each, is_trusted=True, is_pinned=True) for each in hellos])


def check_all_edits():
    for old, new, moved in edits():
        pinned = [node for node in old if node not in moved]
        has_quorum = is_majority(new, moved)
        goes_back = takes_list(moved[0], new, [hello(node, old, pinned=True) for node in pinned])
        later = [hello(node, new, joining=node not in old and not has_quorum) for node in new if node not in pinned]
        for node in set(pinned).intersection(new):
            assert takes_list(node, old, later) == has_quorum, (old, new, moved)
        assert not (goes_back and has_quorum), (old, new, moved)
        if len(old) == 3 or max(new) == max(old) + 1:
            assert has_quorum or goes_back, (old, new, moved)


def test_no_node_leaves_a_list_that_may_have_had_a_quorum():
    check_all_edits()


@pytest.mark.parametrize("method", ["has_had_quorum", "blocks_own_list"])
def test_taking_a_list_without_the_evidence_is_caught(method):
    where = f"paxoskv.server.membership.node_lists:NodeLists.{method}"
    with planted(MethodMutant(method, "N6, N7", where, lambda self, hello: True)), pytest.raises(AssertionError):
        check_all_edits()


def test_an_unpinned_node_follows_any_voter_with_a_later_list():
    lists = NodeLists(1, OLD)
    assert not lists.should_take(hello(6, NEW, joining=True), is_trusted=True, is_pinned=False)
    assert not lists.should_take(hello(2, NEW), is_trusted=False, is_pinned=False)
    assert lists.should_take(hello(2, NEW), is_trusted=True, is_pinned=False)
    assert not NodeLists(5, OLD).should_take(hello(2, NEW), is_trusted=True, is_pinned=False)


def test_a_chosen_map_proves_its_list():
    assert takes_list(1, OLD, [hello(2, NEW, map_epoch=1)])
    assert takes_list(1, NEW, [hello(2, OLD, map_epoch=1)])


def test_only_pinned_nodes_of_this_cluster_block_a_list():
    lists = NodeLists(1, NEW)
    assert not lists.should_take(hello(2, OLD, pinned=True), is_trusted=False, is_pinned=True)
    assert not lists.should_take(hello(3, OLD), is_trusted=True, is_pinned=True)
    assert not lists.should_take(hello(4, OLD, pinned=True), is_trusted=True, is_pinned=True)
    assert lists.should_take(hello(3, OLD, pinned=True), is_trusted=True, is_pinned=True)


def test_a_new_voter_of_another_cluster_proves_nothing():
    assert not takes_list(1, OLD, [hello(2, NEW, cluster_id="ours")])
    lists = NodeLists(1, OLD)
    lists.should_take(hello(6, NEW, cluster_id="theirs"), is_trusted=False, is_pinned=True)
    assert not lists.should_take(hello(2, NEW, cluster_id="ours"), is_trusted=True, is_pinned=True)
